//! `spec.backup` and `status.backup`. The doc comments become the field descriptions in the CRD.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Store;
use crate::rules::backup;

/// The label of backup, archive, restore and inspection pods, and of scheduled backups. Its value names the service.
pub const BACKUP_OF_LABEL: &str = "lockstep.dev/backup-of";

/// The backups of a service.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = backup::NEEDS_SCHEDULE)]
#[non_exhaustive]
pub struct BackupSettings {
    /// The place that holds the backups. Nothing in it is deleted with this resource. Deleting the namespace deletes
    /// the claim of a volume, whose data then survives only with the reclaim policy Retain.
    pub store: Store,

    /// A schedule as in a CronJob, in UTC, such as "0 3 * * *", "@daily" or "@every 6h". The first backup starts as
    /// soon as the service is available, and so does one after a change of the store. Without a schedule, only a
    /// ReplicatedServiceBackup starts a backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 128))]
    #[x_kube(validation = backup::SCHEDULE)]
    pub schedule: Option<String>,

    /// The number of verified scheduled backups to keep, from 1 to 1000. Defaults to 7, or to 1 if keepFor is set.
    /// Manual backups are never pruned.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = backup::KEEP)]
    pub keep: Option<i32>,

    /// The age, such as 90min, 12h or 30d, up to which scheduled backups are kept even beyond the number in keep. With
    /// an archive, every moment within this time can be restored. A value such as 3m could mean minutes or months, and
    /// suspends pruning.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8))]
    #[x_kube(validation = backup::KEEP_FOR)]
    pub keep_for: Option<String>,

    /// Copy committed blocks to the store continuously, so that a restore can reach any height or time since the oldest
    /// backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub archive: bool,

    /// Also keep the certified blocks of a Byzantine service in the store, for audits. They are never pruned. Set this
    /// when you create the service, because the replicas soon drop their first blocks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub chain: bool,

    /// The height from which the certified chain must have no gap. Defaults to 1. Raise it to accept a gap or a late
    /// start.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = backup::CHAIN_HEIGHT)]
    pub chain_from_height: Option<i64>,
}

/// The most recent backups of a service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct BackupSummary {
    /// The most recent time in the schedule for which a ReplicatedServiceBackup was created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_schedule_time: Option<Time>,
    /// The name in the store of the newest verified backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<String>,
    /// The time at which that backup started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_backup_time: Option<Time>,
    /// The store, with the settings that a backup has proven. The other fields describe this store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store: Option<Store>,
    /// The age of the archive, which a Job reads from the store every five minutes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveStatus>,
    /// Without an archiver, a Job lists the store every five minutes. This is its result, if that is newer than the
    /// last backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check: Option<StoreCheck>,
}

/// The result of the last check of the store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct StoreCheck {
    /// The time of the check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check_time: Option<Time>,
    /// True if the store can be read, but the newest verified backup is missing or damaged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup_lost: bool,
    /// What is wrong with the store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The result of the last check of the archive.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ArchiveStatus {
    /// The time of the check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check_time: Option<Time>,
    /// The time up to which the archive was last known to have every write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archived_until: Option<Time>,
    /// The seconds from archivedUntil to checkTime.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub age_seconds: Option<i64>,
    /// The height from which the store has the certified chain without a gap. It is 1 if the chain is whole, and
    /// absent if the chain ends before the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chain_from_height: Option<i64>,
    /// True if the store's volume has little space left.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub store_nearly_full: bool,
    /// Why the check found no archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
