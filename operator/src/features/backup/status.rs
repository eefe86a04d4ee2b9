//! Adds backups and a restore to the status.

use lockstep_api::reason::Reason;
use lockstep_api::resource::RestorePhase;

use crate::conditions::{AVAILABLE, BACKED_UP, DEGRADED, Draft, PROGRESSING, READY, Report};
use crate::features::backup::{self, restore};

/// Backups affect no condition but BackedUp.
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
            RestorePhase::Completed => return,
            RestorePhase::Failed => Reason::RestoreFailed,
            RestorePhase::Refused => Reason::RestoreRefused,
            _ if self.is_stuck => Reason::RestoreStuck,
            _ => Reason::Restoring,
        };
        let message = self.status.message.as_deref().unwrap_or("a Job is importing the state");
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
