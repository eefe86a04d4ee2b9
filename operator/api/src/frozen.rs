//! The types of release 0.1.0 that have a successor in [`resource`]. Programs construct and match them exhaustively, so
//! they cannot change. [`spec`](crate::spec) and [`status`](crate::status) export them at their released paths.

#![expect(clippy::exhaustive_structs, clippy::exhaustive_enums, reason = "released")]

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::{Affinity, LocalObjectReference, Toleration, TopologySpreadConstraint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::spec::{ImagePullPolicy, Resources, Snapshots, Storage};
use crate::status::{Member, Operation};
use crate::{resource, rules, schema};

/// The fields of [`resource::Spec`] that release 0.1.0 had. They are documented there.
#[allow(missing_docs)]
#[derive(CustomResource, JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "lockstep.dev",
    version = "v1alpha1",
    kind = "ReplicatedService",
    plural = "replicatedservices",
    shortname = "rsvc",
    namespaced,
    status = "ReplicatedServiceStatus",
    derive = "PartialEq",
    doc = "A replicated, deterministic state machine. Every replica executes the same requests in the same \
           order, so the service survives the loss of a minority of replicas.",
    scale(
        spec_replicas_path = ".spec.replicas",
        status_replicas_path = ".status.replicas",
        label_selector_path = ".status.selector"
    ),
    printcolumn(
        name = "Ready",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].status",
        description = "Whether every replica is up to date and ready"
    ),
    printcolumn(
        name = "Replicas",
        type_ = "integer",
        json_path = ".spec.replicas",
        description = "The desired number of voters"
    ),
    printcolumn(
        name = "Voters",
        type_ = "integer",
        json_path = ".status.voters",
        description = "The current number of voters"
    ),
    printcolumn(
        name = "Leader",
        type_ = "string",
        json_path = ".status.leader",
        description = "The pod of the current leader"
    ),
    printcolumn(
        name = "Fault model",
        type_ = "string",
        json_path = ".spec.faultModel",
        description = "The kind of failure that the service tolerates"
    ),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(
        name = "Why",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].message",
        description = "The reason why the service is not ready",
        priority = 1
    ),
    validation = rules::NAME_LENGTH,
    validation = rules::NAME_DNS,
    validation = rules::GENESIS_ONCE,
    validation = rules::backup::RESTORE_AT_CREATION,
    validation = rules::backup::RESTORE_FIXED,
    validation = rules::backup::RESTORE_KEPT,
    validation = rules::backup::CHAIN,
    validation = rules::on_replicas(rules::REPLICAS_ODD),
    validation = rules::on_replicas(rules::REPLICAS_BYZANTINE),
    validation = rules::on_field(rules::ETCD_CRASH_ONLY, ".spec.faultModel"),
    validation = rules::on_field(rules::ETCD_SETTINGS, ".spec.etcd"),
    validation = rules::on_field(rules::ETCD_CERTIFICATES, ".spec.etcd"),
    validation = rules::on_field(rules::LEADER_ZONE_CRASH_ONLY, ".spec.consensus.preferredLeaderZone"),
    validation = rules::on_field(rules::web::WASM_ONLY, ".spec.web"),
    validation = rules::on_field(rules::site::GENESIS, ".spec.site"),
    validation = rules::on_field(rules::site::TLS, ".spec.site"),
    validation = rules::on_field(rules::site::LISTED, ".spec.site"),
    validation = rules::on_field(rules::site::OTHERS_KEPT, ".spec.site"),
    validation = rules::on_field(rules::site::ADDRESSES_KEPT, ".spec.site"),
    validation = rules::on_field(rules::site::NO_LEADER_ZONE, ".spec.site"),
    validation = rules::SIZE_GROWS,
    validation = rules::storage_class_fixed()
)]
#[serde(rename_all = "camelCase")]
#[schemars(with = "resource::Spec", description = "")]
pub struct ReplicatedServiceSpec {
    pub replicas: i32,
    #[serde(default)]
    pub fault_model: FaultModel,
    pub state_machine: StateMachine,
    pub storage: Storage,
    #[serde(default)]
    pub snapshots: Snapshots,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_id: Option<String>,
    #[serde(default, deserialize_with = "schema::empty_as_none", skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_pull_policy: Option<ImagePullPolicy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_level: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<PodOptions>,
}

/// The kind of failure that a service tolerates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum FaultModel {
    /// f of 2f+1 replicas may stop, but none is malicious.
    #[default]
    Crash,
}

impl fmt::Display for FaultModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FaultModel::Crash => f.write_str("Crash"),
        }
    }
}

/// The fields of [`resource::StateMachine`] that release 0.1.0 had.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[schemars(with = "resource::StateMachine", description = "")]
pub struct StateMachine {
    /// The name of a built-in state machine, or [`resource::WASM`].
    pub builtin: String,
}

/// Settings for the replicas' pods.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = rules::POD_LABELS, validation = rules::POD_ANNOTATIONS)]
pub struct PodOptions {
    /// The CPU and memory requests and limits of each replica. Defaults to a small request of both, with more memory
    /// for a WebAssembly state machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,

    /// The labels that a node must have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<BTreeMap<String, String>>,

    /// The node taints that the pods tolerate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tolerations: Option<Vec<Toleration>>,

    /// The pods' affinity and anti-affinity rules. Any rule other than a required node affinity replaces the default
    /// preference for separate zones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,

    /// The spread of the pods over zones and nodes. Replaces the default, a best-effort spread over both. A constraint
    /// without a label selector selects this service's pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topology_spread_constraints: Option<Vec<TopologySpreadConstraint>>,

    /// The priority class of the pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub priority_class_name: Option<String>,

    /// Image pull secrets in this namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_pull_secrets: Option<Vec<LocalObjectReference>>,

    /// Additional pod labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxProperties" = 32))]
    pub labels: Option<BTreeMap<String, String>>,

    /// Additional pod annotations.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxProperties" = 32))]
    pub annotations: Option<BTreeMap<String, String>>,
}

/// The fields of [`resource::Status`] that release 0.1.0 had. They are documented there.
#[allow(missing_docs)]
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[schemars(with = "resource::Status", description = "")]
pub struct ReplicatedServiceStatus {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    #[serde(default)]
    pub replicas: i32,
    #[serde(default)]
    pub ready_replicas: i32,
    #[serde(default)]
    pub voters: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub genesis: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<Member>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operation: Option<Operation>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_size: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

impl ReplicatedServiceStatus {
    /// Returns the condition of this type.
    pub fn condition(&self, type_: &str) -> Option<&Condition> {
        self.conditions.iter().find(|condition| condition.type_ == type_)
    }
}
