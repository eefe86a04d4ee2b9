//! The current status of a `ReplicatedService`. The doc comments become the field descriptions in the CRD.
//!
//! The status holds no value that changes continuously, such as a log height, so a steady service causes no writes to
//! the API server. The exception is the check of a store, every five minutes.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::TlsStatus;
use crate::status::{Member, Operation};

/// The state of the service, as last observed by the operator.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
// Deployment tools take a resource without a status for healthy.
#[schemars(extend("default" = {"observedGeneration": -1}))]
#[non_exhaustive]
pub struct Status {
    /// The generation of the spec that this status reflects, or -1 until the operator has seen the resource.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,

    /// The number of pods.
    #[serde(default)]
    pub replicas: i32,

    /// The number of ready replicas: voters that have caught up and are in contact with a leader. With spec.site, it
    /// counts only this site's.
    #[serde(default)]
    pub ready_replicas: i32,

    /// The number of voters. It differs from spec.replicas during scaling.
    #[serde(default)]
    pub voters: i32,

    /// The label selector of the pods, for the scale subresource.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,

    /// The service's id (32 hexadecimal digits), generated at bootstrap. It is needed to adopt retained volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_id: Option<String>,

    /// The genesis (the service's immutable initial configuration) in hexadecimal. It is recorded once, before any
    /// replica receives it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 4096))]
    pub genesis: Option<String>,

    /// The pod of the current leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,

    /// The voters, and the standbys that are waiting for promotion.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["replicaId".into()]))]
    pub members: Vec<Member>,

    /// The sites of spec.site. The pod of a member at another site appears as SITE/POD.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    pub sites: Vec<super::SiteStatus>,

    /// The operation in progress, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operation: Option<Operation>,

    /// The most recent backups. Absent without spec.backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<super::BackupSummary>,

    /// The progress of spec.restore. It stays after that field is removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<super::RestoreStatus>,

    /// The capacity of the largest volume. spec.storage.size can be reduced to this value, but no further.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    pub volume_size: Option<String>,

    /// The storage class of the volume claims. Absent if they have none, or different ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,

    /// True if the service failed to start and has no volume yet. spec.storage.size and spec.storage.storageClassName
    /// can then be corrected freely.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unprovisioned: bool,

    /// The service's use of TLS. Absent until its replicas have reported it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsStatus>,

    /// The WebAssembly code that executes requests. Absent for a built-in machine, and until the first activation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<CodeStatus>,

    /// The issuers of users' tokens. Absent without spec.web.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub web: Option<super::WebStatus>,

    /// The parts of the spec that are known to work. The operator keeps using them while a change has not taken effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proven: Option<ProvenStatus>,

    /// The service's use of claims and Secrets that it does not own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consent: Option<ConsentStatus>,

    /// Ready: every replica is up to date and ready. Available: requests commit. FaultTolerant: one more replica may
    /// fail. Progressing: the operator is making a change. Degraded: something is wrong, and the message says what to
    /// do. CodeActive, only for WebAssembly: the code and the limits in the spec are active. ReplicaFaulty, only
    /// for a Byzantine service: a member has signed conflicting votes. BackedUp, only with spec.backup: the newest
    /// backup is recent and verified. Spread: no node or zone holds more voters than the service can lose.
    /// LeaderInPreferredZone, only with spec.consensus.preferredLeaderZone: the leader runs in that zone. Delivering,
    /// only with destinations: the worker runs and has what it needs for each of them. WebConfigured, only with
    /// spec.web: the web port has its settings, and the current keys of every issuer. SitesConnected and SitesAgree,
    /// only with spec.site: all sites respond, and they state the same service and settings. Three more are present only
    /// while they are true. Reconciling: a part of the spec is not in force yet. Stalled: that needs an administrator.
    /// SecurityWarning: the service is exposed without authentication, or uses an object without its consent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

impl Status {
    /// Returns the condition of this type.
    pub fn condition(&self, type_: &str) -> Option<&Condition> {
        self.conditions.iter().find(|condition| condition.type_ == type_)
    }
}

/// The parts of the spec that are known to work, in a JSON form that is internal to the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ProvenStatus {
    /// The last image and pod settings with which a replica has become ready. Workers and backup pods use them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_settings: Option<String>,
    /// The destinations of the last spec whose code was active.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destinations: Option<String>,
}

/// The service's use of claims and Secrets that it does not own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ConsentStatus {
    /// The objects, such as secret/s3, that need no label because the service used them under release 0.1.2 or
    /// earlier. An entry ends when its object gets the label.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exempt: Vec<String>,
}

/// The WebAssembly code that executes requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct CodeStatus {
    /// The SHA-256 of the active code.
    pub sha256: String,
    /// The number of activations so far. Every upgrade, return to earlier code or change of limits adds one.
    pub version: i64,
    /// The SHA-256 of the code that was active before. The service still stores it, so going back needs no source.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_sha256: Option<String>,
    /// The SHA-256 that the spec named when a restore brought other code. It is absent once that code is active, or the
    /// spec has named another. spec.restore.keepCode holds back only this code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sha256_at_restore: Option<String>,
}
