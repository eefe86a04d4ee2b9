//! The spec of a `ReplicatedService` in release 0.1.0. These types cannot change: new fields go into [`resource`],
//! which shares the nested types. Their doc comments become the field descriptions in the CRD.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::{
    Affinity, LocalObjectReference, ResourceRequirements, Toleration, TopologySpreadConstraint,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::quantity::Amount;
use crate::status::ReplicatedServiceStatus;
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
    validation = rules::backup::RESTORE_OR_ADOPT,
    validation = rules::backup::RESTORE_AT_CREATION,
    validation = rules::backup::RESTORE_FIXED,
    validation = rules::backup::RESTORE_KEPT,
    validation = rules::backup::CHAIN,
    validation = rules::on_replicas(rules::REPLICAS_ODD),
    validation = rules::on_replicas(rules::REPLICAS_BYZANTINE),
    validation = rules::on_field(rules::ETCD_CRASH_ONLY, ".spec.faultModel"),
    validation = rules::on_field(rules::ETCD_SETTINGS, ".spec.etcd"),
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

/// The volumes that hold each replica's log and snapshots.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Storage {
    /// The size of each replica's volume, such as 1Gi. It can grow if the storage class allows expansion. It cannot
    /// shrink, but an increase that no volume has received can be reverted. Any size is accepted while
    /// status.unprovisioned is true.
    #[serde(deserialize_with = "schema::size")]
    #[schemars(with = "schema::Size")]
    #[x_kube(validation = rules::SIZE_QUANTITY)]
    pub size: String,

    /// The storage class of the volumes. Defaults to the cluster's default class. As in a claim, the empty string
    /// selects volumes without a class. It can change only while status.unprovisioned is true.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,

    /// How long to wait, such as 10m, before replacing a replica whose volume is on an unreachable node. If unset, such
    /// a replica is never replaced. Set it for node-local volumes. It applies only if the PersistentVolume's node
    /// affinity names a host (kubernetes.io/hostname) that is gone or not ready, and the replica responds to neither
    /// the operator nor the leader. Zonal and other network volumes never qualify. The wait starts when the operator
    /// first observes this and records it on the claim. Afterwards, if the other replicas form a quorum, the operator
    /// deletes the claim, force-deletes the pod and adds a new replica. Requires an operator that watches all
    /// namespaces, because it must read nodes and persistent volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8))]
    #[x_kube(validation = rules::REPLACE_AFTER)]
    pub replace_after: Option<String>,

    /// What happens to the volumes when this resource is deleted. Keep: they are retained, and a new resource of the
    /// same name can adopt them through spec.serviceId. Delete: they are deleted permanently. A change takes effect
    /// within seconds, provided that the operator is running.
    #[serde(default)]
    pub on_delete: OnDelete,
}

/// Snapshot frequency and log retention.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Snapshots {
    /// The amount of log between two snapshots, from 4Ki to 1Ti. Smaller values cause more disk writes, and larger
    /// values keep more log on each volume. In the crash model, the default of 64Mi is a minimum: the interval grows to
    /// 1.5 times the size of the state if the volume has the space. Any other value is fixed. Immutable.
    #[serde(default = "Snapshots::every_bytes_default", deserialize_with = "schema::size")]
    #[schemars(with = "schema::Size")]
    #[x_kube(validation = rules::EVERY_BYTES_QUANTITY, validation = rules::EVERY_BYTES_FIXED)]
    pub every_bytes: String,

    /// How much log the leader retains below its snapshots for a lagging but responsive replica, from 0 to 1Pi. A
    /// replica that lags further must install a snapshot. With a very small value, it may never catch up under heavy
    /// writes. With a large state, the amount grows by the same factor as the default snapshot interval. Changing this
    /// causes a rolling restart.
    #[serde(default = "Snapshots::retain_log_bytes_default", deserialize_with = "schema::size")]
    #[schemars(with = "schema::Size")]
    #[x_kube(validation = rules::RETAIN_LOG_BYTES_QUANTITY)]
    pub retain_log_bytes: String,
}

impl Snapshots {
    /// Returns `every_bytes` as a number of bytes.
    ///
    /// # Errors
    /// The validation message, if the field is not a quantity that fits in a `u64`.
    pub fn every(&self) -> Result<u64, String> {
        let bytes = Amount::parse(&self.every_bytes).and_then(Amount::bytes);
        bytes.ok_or_else(|| format!("spec.snapshots.everyBytes: {}", rules::EVERY_BYTES_QUANTITY.1))
    }

    /// Returns `retain_log_bytes` as a number of bytes.
    ///
    /// # Errors
    /// As for [`Self::every`].
    pub fn retain_log(&self) -> Result<u64, String> {
        let bytes = Amount::parse(&self.retain_log_bytes).and_then(Amount::bytes);
        bytes.ok_or_else(|| format!("spec.snapshots.retainLogBytes: {}", rules::RETAIN_LOG_BYTES_QUANTITY.1))
    }

    fn every_bytes_default() -> String {
        "64Mi".to_owned()
    }

    fn retain_log_bytes_default() -> String {
        "256Mi".to_owned()
    }
}

impl Default for Snapshots {
    fn default() -> Self {
        Snapshots { every_bytes: Self::every_bytes_default(), retain_log_bytes: Self::retain_log_bytes_default() }
    }
}

/// What happens to the volumes when the resource is deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum OnDelete {
    /// The volumes are retained.
    #[default]
    Keep,
    /// The volumes are deleted permanently.
    Delete,
}

/// The image pull policy, as in a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ImagePullPolicy {
    /// Pull whenever a pod starts.
    Always,
    /// Pull only if the node does not have the image.
    IfNotPresent,
    /// Never pull. The image must already be on the node.
    Never,
}

impl fmt::Display for ImagePullPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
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

    /// The pods' affinity and anti-affinity rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,

    /// The spread of the pods over zones and nodes. Replaces the default, a best-effort spread over nodes. A constraint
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

/// The CPU and memory of each replica.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Resources {
    /// The resources that the scheduler reserves for each replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<BTreeMap<String, schema::ResourceAmount>>")]
    pub requests: Option<BTreeMap<String, Quantity>>,

    /// The resource limits of each replica. A replica that exceeds its memory limit is killed and restarted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<BTreeMap<String, schema::ResourceAmount>>")]
    pub limits: Option<BTreeMap<String, Quantity>>,
}

impl From<Resources> for ResourceRequirements {
    fn from(Resources { requests, limits }: Resources) -> Self {
        ResourceRequirements { requests, limits, claims: None }
    }
}
