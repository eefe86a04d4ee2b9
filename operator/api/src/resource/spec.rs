//! The current spec of a `ReplicatedService`. The doc comments become the field descriptions in the CRD.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};

use super::{
    ClientLimits, ConsensusSettings, EtcdSettings, FaultModel, NetworkPolicySettings, PodSettings, ServiceSettings,
    Status, TlsSettings, UpgradeSettings, Wasm,
};
use crate::quantity::Amount;
use crate::spec::{ImagePullPolicy, Snapshots, Storage};
use crate::{rules, schema};

/// The desired state of the service.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    attr = "allow(clippy::exhaustive_structs, reason = \"released\")",
    group = "lockstep.dev",
    version = "v1alpha1",
    kind = "ReplicatedService",
    plural = "replicatedservices",
    shortname = "rsvc",
    namespaced,
    status = "Status",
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
#[x_kube(validation = rules::LABELS)]
#[non_exhaustive]
pub struct Spec {
    /// The number of voting replicas: 1, 3, 5 or 7 in the Crash fault model, and 4, 7 or 10 in the Byzantine one. It
    /// can be changed, also with kubectl scale; replicas are added or removed one at a time. A removed replica can
    /// never rejoin, so its volume claim is deleted. 0 stops the service: its pods are deleted, and its members and
    /// volumes are kept. With spec.site, it counts only this site's replicas, and the sum of all sites must be valid.
    pub replicas: i32,

    /// The kind of failure that the service tolerates. Crash: f of 2f+1 replicas may stop, but none is malicious.
    /// Byzantine: f of 3f+1 replicas may behave arbitrarily, and clients sign their requests. Immutable.
    #[serde(default)]
    #[x_kube(validation = rules::FAULT_MODEL_FIXED)]
    pub fault_model: FaultModel,

    /// The state machine that the replicas run: a built-in one, or your own WebAssembly code. The kind of machine is
    /// immutable.
    #[x_kube(validation = rules::MACHINE_FIXED)]
    pub state_machine: StateMachine,

    /// Settings for the built-in machine Etcd. A change restarts the replicas one at a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etcd: Option<EtcdSettings>,

    /// Settings for the protocol between the replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consensus: Option<ConsensusSettings>,

    /// Limits on what the clients of each replica can use. Unset limits scale with the pod's memory limit. A change
    /// restarts the replicas one at a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_limits: Option<ClientLimits>,

    /// Holds a rollout after some replicas, and the feature level at that of an older release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<UpgradeSettings>,

    /// The volumes that hold each replica's log and snapshots.
    pub storage: Storage,

    /// Snapshot frequency and log retention.
    #[serde(default)]
    pub snapshots: Snapshots,

    /// The size above which the state cannot grow, such as 2Gi. Reads and deletes still work above it. By default it is
    /// derived from the replicas' memory limit and volumes. A change takes effect without a restart. Removing the field
    /// restores the automatic quota. The field, or its absence, overrides `lockstep quota set`: the operator applies it
    /// continuously, and `lockstep dev` at each start.
    #[serde(default, deserialize_with = "schema::optional_size", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Size")]
    #[x_kube(validation = rules::QUOTA_QUANTITY)]
    pub quota: Option<String>,

    /// How long idempotency keys and events are kept. The service is Degraded while it lacks the space for a time that
    /// is set here. A change takes effect without a restart. It needs an image of release 0.1.3 or newer, and rules
    /// out a rollback to an older one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention: Option<super::RetentionSettings>,

    /// The id (32 hexadecimal digits) of an earlier service whose retained volumes this resource adopts. Omit it for a
    /// new service. If spec.restore is set too, it applies when no volume holds a service.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    #[x_kube(validation = rules::SERVICE_ID)]
    pub service_id: Option<String>,

    /// The store, the schedule and the retention of backups. A change restarts no replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<super::BackupSettings>,

    /// The buckets, besides that of spec.backup, to which a ReplicatedServiceBackup may write. Its store must equal an
    /// entry in everything but the prefix.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub backup_buckets: Vec<super::S3Store>,

    /// The state with which a new service starts: a backup, a surviving volume, or one that you import yourself. The
    /// service gets a new id, and refuses clients until the restore has completed. It never replaces the data of an
    /// existing service. You can correct the field while the restore is pending or has failed, and remove it once it
    /// has completed. If it names only the store of spec.backup, it can stay, and applies whenever the resource is
    /// created without its volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<super::Restore>,

    /// The replicas' container image, release 0.1.0 or newer. Defaults to the image configured in the operator.
    #[serde(default, deserialize_with = "schema::empty_as_none", skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    pub image: Option<String>,

    /// The image pull policy. Defaults to the Kubernetes default for the image's tag.
    // The API server drops an empty value only if the field is not nullable. Otherwise the enum would reject it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "ImagePullPolicy")]
    pub image_pull_policy: Option<ImagePullPolicy>,

    /// The replicas' log filter: error, warn, info, debug, trace or "off" (YAML needs the quotes), or a list with
    /// per-module levels such as info,lockstep_replica=debug.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::LOG_LEVEL)]
    #[schemars(length(min = 1, max = 256))]
    pub log_level: Option<String>,

    /// Mutual TLS. Without this field, a new service encrypts the traffic of its replicas and of the operator, and
    /// still accepts plaintext from clients. A service that was created without certificates gets them when this field
    /// is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsSettings>,

    /// If set, even to {}, the operator creates a NetworkPolicy that limits who can reach the replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_policy: Option<NetworkPolicySettings>,

    /// Additional labels for every object of the service, including its pods, claims, Secrets and Jobs. The labels in
    /// spec.pod and spec.service take precedence. A change restarts the pods one at a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxProperties" = 32))]
    pub labels: Option<BTreeMap<String, String>>,

    /// Settings for the replicas' pods. The operator manages all other pod fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<PodSettings>,

    /// Settings for the Service that clients connect to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceSettings>,

    /// If set, even to {}, the replicas serve users and guests on port 7403, behind the Service NAME-web. In the
    /// Byzantine model, the operator only writes the ConfigMap NAME-web, for your gateway. It needs a WebAssembly
    /// machine and an image of release 0.1.3 or newer. Adding or removing the field restarts the replicas one at a time
    /// in the crash model. A change within it restarts none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub web: Option<super::WebSettings>,

    /// Makes this resource one site of a service that spans several clusters. `lockstep sites` writes the resources of
    /// all sites. It needs an image of release 0.1.3 or newer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<super::SiteSettings>,
}

impl Spec {
    /// Returns the destinations. A built-in machine has none.
    pub fn destinations(&self) -> &[super::Destination] {
        self.state_machine.wasm.as_ref().map_or(&[], |wasm| &wasm.destinations)
    }

    /// Returns the [seconds](super::RetentionSettings::seconds) of `retention`.
    ///
    /// # Errors
    /// The validation message, if a field is not a duration.
    pub fn retention_seconds(&self) -> Result<(u32, u32), String> {
        let Some(retention) = &self.retention else { return Ok((0, 0)) };
        retention.seconds().map_err(|why| format!("spec.retention: {why}"))
    }

    /// Returns `quota` as a number of bytes, or `None` for the automatic quota.
    ///
    /// # Errors
    /// The validation message, if the field is not a positive quantity that fits in a `u64`.
    pub fn quota_bytes(&self) -> Result<Option<NonZeroU64>, String> {
        let Some(quota) = &self.quota else { return Ok(None) };
        let bytes = Amount::parse(quota).and_then(Amount::bytes).and_then(NonZeroU64::new);
        bytes.map(Some).ok_or_else(|| format!("spec.quota: {}", rules::QUOTA_QUANTITY.1))
    }
}

/// The state machine that the replicas run.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = rules::MACHINE_CHOSEN, validation = rules::MACHINE_SINGLE)]
#[non_exhaustive]
pub struct StateMachine {
    /// The name of a built-in state machine. KeyValue: put, get, delete, compare-and-set, range scans and transactions.
    /// KeyValueWithFaults: the same with fault injection, for drills and tests only. Etcd: etcd's v3 API, for etcdctl
    /// and etcd's client libraries; it needs the Crash fault model. Omit the field if you set wasm. It then defaults to
    /// Wasm, the machine that runs your code. Immutable.
    // The default lets programs for release 0.1.0, in which the field is required, decode every resource.
    #[serde(default = "StateMachine::builtin_default")]
    #[schemars(length(max = 63))]
    #[x_kube(validation = rules::MACHINE_KNOWN)]
    pub builtin: String,

    /// Your own state machine, as a WebAssembly component. Changing the hash or the limits upgrades the service without
    /// restarting its pods. If neither configMap nor oci is set, upload the code with kubectl lockstep machine upload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wasm: Option<Wasm>,
}

impl StateMachine {
    fn builtin_default() -> String {
        super::WASM.to_owned()
    }
}
