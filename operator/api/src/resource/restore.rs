//! `spec.restore` and `status.restore`. The doc comments become the field descriptions in the CRD.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Store;
use crate::rules::{self, backup};

/// The source of a new service's state.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = backup::RESTORE_SOURCE, validation = backup::RESTORE_POINT, validation = backup::RESTORE_VOLUME)]
#[non_exhaustive]
pub struct Restore {
    /// The place that holds the backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store: Option<Store>,

    /// The name of the backup in the store, as in status.backupName of a ReplicatedServiceBackup. Defaults to the
    /// newest that fits the other fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 128))]
    #[x_kube(validation = backup::BACKUP_NAME)]
    pub backup: Option<String>,

    /// The id of the service that was backed up. It is needed if the store holds unrelated services. If the newest
    /// state is restored from the store of spec.backup, a service that was restored from this one takes its place.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    #[x_kube(validation = backup::SOURCE_ID)]
    pub service_id: Option<String>,

    /// The height of the last archived block to apply.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = backup::HEIGHT)]
    pub to_height: Option<i64>,

    /// The time up to which archived blocks are applied, such as 2027-01-15T08:00:00Z.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 40))]
    #[x_kube(validation = backup::TIME)]
    pub to_time: Option<String>,

    /// Accept the nearest earlier state if the store has a gap or damage, or ends before toHeight or toTime. Otherwise
    /// the restore fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_incomplete: bool,

    /// A number that the Job adds to the version of every key of a key-value service, so that a compare-and-set with a
    /// version from the old service fails. It must exceed the number of writes that any key has lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = backup::RAISE_VERSIONS)]
    pub raise_versions: Option<i64>,

    /// A surviving volume of a service that has lost its quorum. kubectl lockstep recover sets this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume: Option<SurvivingVolume>,

    /// Start no Job, and wait until you have imported a state yourself, for example with kubectl lockstep import etcd.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub manual: bool,

    /// Keep the code that the restored state contains, if stateMachine.wasm.sha256 names other code at the time of the
    /// restore. Otherwise that code is activated, and migrates the restored data. The field holds back no other code,
    /// so it can stay. Defaults to false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_code: bool,
}

impl Restore {
    /// Returns the store, if the field asks for its newest state.
    pub fn newest_of(&self) -> Option<&Store> {
        let asks_for_newest = self.backup.is_none() && self.to_height.is_none() && self.to_time.is_none();
        if asks_for_newest { self.store.as_ref() } else { None }
    }
}

/// A replica's volume from which a service is recovered.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct SurvivingVolume {
    /// The name of a PersistentVolumeClaim in this namespace. It is mounted read-only, and needs the label
    /// allow.lockstep.dev/SERVICE=true with the name of this service.
    #[schemars(length(max = 253))]
    #[x_kube(validation = rules::OBJECT_NAME)]
    pub claim_name: String,

    /// The hash of the volume's last block. The restore fails if the volume has changed since it was inspected.
    #[schemars(length(max = 128))]
    #[x_kube(validation = backup::BLOCK)]
    pub block: String,
}

/// The progress of `spec.restore`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct RestoreStatus {
    /// Pending: the import has not started. Running: the state is being imported. Completed: the service serves the
    /// state, and the restore never runs again. Failed: the Job has given up. Refused: the service existed before.
    pub phase: RestorePhase,
    /// What the restore waits for, why it failed, or what the restored state lacks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The id of the service whose state was restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_service_id: Option<String>,
    /// The height in that service at which the state was taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub height: Option<i64>,
    /// That service's clock at this height.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    /// Whether the store had all that was asked for. Absent for other sources, and if the image does not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub complete: Option<bool>,
    /// A hash of the spec.restore that has completed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spec_hash: Option<String>,
}

/// The phase of a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum RestorePhase {
    /// The import has not started.
    #[default]
    Pending,
    /// The state is being imported.
    Running,
    /// The service serves the restored state.
    Completed,
    /// The Job has given up.
    Failed,
    /// The service existed before the resource asked for a restore.
    Refused,
}
