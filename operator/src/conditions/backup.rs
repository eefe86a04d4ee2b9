//! Adds backups and a restore to the status.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use lockstep_api::resource::{RestorePhase, Status};

use super::{AVAILABLE, DEGRADED, List, PROGRESSING, READY};
use crate::backup::{self, restore};
use crate::validate::Service;

/// The condition that the newest backup is recent and verified.
pub const BACKED_UP: &str = "BackedUp";
/// The reason while that condition holds.
pub const BACKUP_VERIFIED: &str = "BackupVerified";
/// The reason before the first verified backup.
pub const NO_BACKUP: &str = "NoBackup";
/// The reason while a scheduled backup is late.
pub const BACKUP_OVERDUE: &str = "BackupOverdue";
/// The reason while a backup's Job does not start or is retrying.
pub const BACKUP_STUCK: &str = "BackupStuck";
/// The reason after a backup could not be taken.
pub const BACKUP_FAILED: &str = "BackupFailed";
/// The reason after a verification has failed.
pub const BACKUP_UNVERIFIED: &str = "BackupUnverified";
/// The reason after pruning has failed.
pub const PRUNE_FAILED: &str = "PruneFailed";
/// The reason while blocks are not archived.
pub const ARCHIVER_DOWN: &str = "ArchiverDown";
/// The reason while the archive in the store is old or unreadable.
pub const ARCHIVE_STALE: &str = "ArchiveStale";
/// The reason after the replay between two backups has failed.
pub const ARCHIVE_UNVERIFIED: &str = "ArchiveUnverified";
/// The reason while the store lacks certified blocks.
pub const CHAIN_INCOMPLETE: &str = "ChainIncomplete";
/// The reason while the store's volume has little space left.
pub const STORE_NEARLY_FULL: &str = "StoreNearlyFull";
/// The reason while pruning is suspended.
pub const AMBIGUOUS_RETENTION: &str = "AmbiguousRetention";
/// The reason while the schedule cannot be used.
pub const INVALID_SCHEDULE: &str = "InvalidSchedule";
/// The reason while a request to the API server fails.
pub const BACKUPS_UNAVAILABLE: &str = "BackupsUnavailable";
/// The reason while a restore takes its normal course.
pub const RESTORING: &str = "Restoring";
/// The reason while a restore's Job does not start or is retrying.
pub const RESTORE_STUCK: &str = "RestoreStuck";
/// The reason after a restore's Job has given up.
pub const RESTORE_FAILED: &str = "RestoreFailed";
/// The reason while a resource asks to restore into an existing service.
pub const RESTORE_REFUSED: &str = "RestoreRefused";

/// Adds `status.backup` and the BackedUp condition. Backups affect no other condition.
pub fn add_backups(status: &mut Status, service: &Service, report: &backup::Report, now: &Time) {
    status.backup = report.summary.clone();
    let Some(health) = &report.health else { return };
    let conditions = std::mem::take(&mut status.conditions);
    let mut list = List { previous: &service.status.conditions, generation: service.generation, now, conditions };
    list.push(BACKED_UP, health.is_good(), health.reason, &health.message);
    status.conditions = list.conditions;
}

/// Adds `status.restore`. Problems of the pods and the members take precedence in the conditions, because the restore
/// cannot make progress without them.
pub fn add_restore(status: &mut Status, service: &Service, report: Option<&restore::Report>, now: &Time) {
    status.restore = report.map(|report| report.status.clone());
    let Some(report) = report else { return };
    let reason = match report.status.phase {
        RestorePhase::Completed => return,
        RestorePhase::Failed => RESTORE_FAILED,
        RestorePhase::Refused => RESTORE_REFUSED,
        _ if report.is_stuck => RESTORE_STUCK,
        _ => RESTORING,
    };
    let message = report.status.message.as_deref().unwrap_or("a Job is importing the state");
    let conditions = std::mem::take(&mut status.conditions);
    let mut list = List { previous: &service.status.conditions, generation: service.generation, now, conditions };
    if list.holds(READY).is_some() {
        list.push(READY, false, reason, message);
    }
    if report.is_unfinished() && list.holds(AVAILABLE).is_some() {
        list.push(AVAILABLE, false, RESTORING, "the replicas refuse requests until the restore has completed");
    }
    if list.holds(PROGRESSING).is_none() && list.holds(DEGRADED).is_none() && !service.is_stopped() {
        list.push(PROGRESSING, reason == RESTORING, reason, message);
    }
    if reason != RESTORING && list.holds(DEGRADED).is_none() {
        list.push(DEGRADED, true, reason, message);
    }
    status.conditions = list.conditions;
}

/// Returns the reason and the message of a warning, if BackedUp has a new problem.
pub fn new_problem(before: &Status, after: &Status) -> Option<(String, String)> {
    let problem = after.condition(BACKED_UP).filter(|it| it.status != "True" && it.reason != NO_BACKUP)?;
    let is_known = before.condition(BACKED_UP).is_some_and(|known| known.reason == problem.reason);
    (!is_known).then(|| (problem.reason.clone(), problem.message.clone()))
}
