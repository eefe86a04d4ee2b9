//! The `ReplicatedServiceBackup` resource. The doc comments become the field descriptions in its CRD.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::resource::Store;
use crate::rules;
pub use crate::validate::validate_backup as validate;

/// The resource kind.
pub const KIND: &str = "ReplicatedServiceBackup";

/// The backup to take.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    attr = "allow(clippy::exhaustive_structs, reason = \"released\")",
    group = "lockstep.dev",
    version = "v1alpha1",
    kind = "ReplicatedServiceBackup",
    plural = "replicatedservicebackups",
    shortname = "rsbackup",
    namespaced,
    status = "BackupStatus",
    derive = "PartialEq",
    doc = "One backup of a ReplicatedService. The operator takes it, verifies it and records the result. Deleting \
           this resource does not delete the stored backup.",
    printcolumn(name = "Service", type_ = "string", json_path = ".spec.service", description = "The service"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase", description = "The progress"),
    printcolumn(
        name = "Verified",
        type_ = "boolean",
        json_path = ".status.verified",
        description = "Whether a trial restore gave the agreed digest"
    ),
    printcolumn(
        name = "Height",
        type_ = "integer",
        json_path = ".status.height",
        description = "The last block that the backup includes"
    ),
    printcolumn(name = "Bytes", type_ = "integer", json_path = ".status.bytes", description = "The backup's size"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(
        name = "Stored as",
        type_ = "string",
        json_path = ".status.backupName",
        description = "The name for `spec.restore.backup`",
        priority = 1
    ),
    printcolumn(
        name = "Message",
        type_ = "string",
        json_path = ".status.message",
        description = "What the backup waits for, or why it failed",
        priority = 1
    ),
    validation = rules::backup::SPEC_FIXED,
    validation = rules::backup::NAME_LENGTH
)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct BackupSpec {
    /// The name of a ReplicatedService in this namespace.
    #[schemars(length(max = 50))]
    #[x_kube(validation = rules::OBJECT_NAME)]
    pub service: String,

    /// The place that holds the backup. Defaults to the service's spec.backup.store. A bucket must be that one, or
    /// be in the service's spec.backupBuckets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store: Option<Store>,
}

impl BackupSpec {
    /// Returns the spec of a backup to the service's own store.
    pub fn of(service: &str) -> Self {
        BackupSpec { service: service.to_owned(), store: None }
    }
}

/// The progress and the result of the backup.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
// Deployment tools take a resource without a status for healthy.
#[schemars(extend("default" = {"observedGeneration": -1}))]
#[non_exhaustive]
pub struct BackupStatus {
    /// The generation of the spec that this status reflects, or -1 until the operator has seen the resource.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Pending, Running, Verifying, Pruning (only for a scheduled backup), and then Completed or Failed.
    #[serde(default)]
    pub phase: Phase,
    /// What the backup waits for, or why a step failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The place that holds the backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store: Option<Store>,
    /// The name of the backup in the store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_name: Option<String>,
    /// The id of the service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_id: Option<String>,
    /// The time at which the backup started. It includes every write that was acknowledged before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_time: Option<Time>,
    /// The time at which the backup completed or failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub completion_time: Option<Time>,
    /// The height of the last block that the backup includes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub height: Option<i64>,
    /// The time of the backup, as the store records it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    /// The digest of the snapshot on which the replicas agreed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// The size of the backup in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<i64>,
    /// The bytes that were uploaded. The store already held the rest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uploaded_bytes: Option<i64>,
    /// True if the store's volume had little space left after the upload.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub store_nearly_full: bool,
    /// True once a Job has rebuilt the backup's state and obtained the same digest.
    #[serde(default)]
    pub verified: bool,
    /// The verification of the archive since the previous backup. Absent if the service has no archive in this store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay: Option<ReplayStatus>,
    /// Ready: the backup has completed. Stalled, present only if true: it has failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

/// The replay of the archived blocks between two backups.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ReplayStatus {
    /// The name in the store of the previous backup. Absent for the first backup of an archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_backup: Option<String>,
    /// The earliest time at which the replay starts. The archiver must upload the last blocks first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_time: Option<Time>,
    /// The height that the replay reached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub height: Option<i64>,
    /// Why the archive does not lead from the previous backup to this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The phase of a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum Phase {
    /// The backup waits for its service, or for an earlier backup.
    #[default]
    Pending,
    /// A Job takes the backup.
    Running,
    /// Jobs verify the backup, and the archive since the previous one.
    Verifying,
    /// A Job removes the scheduled backups that are no longer kept.
    Pruning,
    /// The backup is stored and verified.
    Completed,
    /// The backup was not taken, or could not be verified.
    Failed,
}

impl ReplicatedServiceBackup {
    /// Returns the phase, which is `Pending` until the operator has seen the resource.
    pub fn phase(&self) -> Phase {
        self.status.as_ref().map_or(Phase::Pending, |status| status.phase)
    }

    /// Returns true if the backup has completed or failed.
    pub fn is_finished(&self) -> bool {
        matches!(self.phase(), Phase::Completed | Phase::Failed)
    }
}
