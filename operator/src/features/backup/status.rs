//! Adds backups and a restore to the status of a service, and conditions to that of a backup.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use lockstep_api::backup::{BackupStatus, Phase, ReplicatedServiceBackup as Backup};
use lockstep_api::reason::Reason;
use lockstep_api::resource::RestorePhase;

use crate::conditions::{AVAILABLE, BACKED_UP, DEGRADED, Draft, List, PROGRESSING, READY, Report, STALLED};
use crate::features::backup::{self, restore};

/// Returns the next `status` of a backup, with the conditions that follow from its phase.
pub fn with_conditions(backup: &Backup, mut status: BackupStatus, now: &Time) -> BackupStatus {
    let (reason, default_message) = match status.phase {
        Phase::Completed => (Reason::BackupVerified, "the backup is stored and verified"),
        Phase::Failed if status.digest.is_some() => (Reason::BackupUnverified, "the verification failed"),
        Phase::Failed => (Reason::BackupFailed, "the backup failed"),
        _ => (Reason::BackupUnfinished, "the backup has not completed yet"),
    };
    let previous = backup.status.as_ref().map_or(&[][..], |previous| &previous.conditions);
    let mut list = List::new(previous, backup.metadata.generation, now);
    let message = status.message.as_deref().unwrap_or(default_message);
    list.push(READY, status.phase == Phase::Completed, reason, message);
    if status.phase == Phase::Failed {
        list.push(STALLED, true, reason, message);
    }
    status.observed_generation = backup.metadata.generation;
    status.conditions = list.finish();
    status
}

/// Backups do not affect Ready, Available or Degraded.
impl Report for backup::Report {
    fn write(&self, Draft { status, list, .. }: &mut Draft<'_>) {
        status.backup = self.summary.clone();
        let Some(health) = &self.health else { return };
        list.push(BACKED_UP, health.is_good(), health.reason, &health.message);
    }
}

/// Problems of the pods and the members take precedence in the conditions, because the restore cannot make progress
/// without them.
impl Report for restore::Report {
    fn write(&self, Draft { service, status, list, .. }: &mut Draft<'_>) {
        status.restore = Some(self.status.clone());
        let reason = match self.status.phase {
            RestorePhase::Completed | RestorePhase::Refused if !self.is_unsatisfied => return,
            RestorePhase::Failed => Reason::RestoreFailed,
            RestorePhase::Completed | RestorePhase::Refused => Reason::RestoreRefused,
            _ if self.is_stuck => Reason::RestoreStuck,
            _ => Reason::Restoring,
        };
        let message = if self.is_unsatisfied { Some(restore::REFUSED) } else { self.status.message.as_deref() };
        let message = message.unwrap_or("a Job is importing the state");
        if list.holds(READY) {
            list.push(READY, false, reason, message);
        }
        if self.is_unfinished() && list.holds(AVAILABLE) {
            list.push(
                AVAILABLE,
                false,
                Reason::Restoring,
                "the replicas refuse requests until the restore has completed",
            );
        }
        if !list.holds(PROGRESSING) && !list.holds(DEGRADED) && !service.is_stopped() {
            list.push(PROGRESSING, reason == Reason::Restoring, reason, message);
        }
        if reason != Reason::Restoring && !list.holds(DEGRADED) {
            list.push(DEGRADED, true, reason, message);
        }
    }
}
