//! Removes users' data from the status for a caller that may not read all keys.

use bytes::Bytes;
use lockstep_engine::{Cause, Status};
use lockstep_tls::Role;
use lockstep_types::NotReadyCode;
use lockstep_wire::StatusReport;

use super::{Access, Need};

impl Access {
    /// Removes the key on which replicas diverged, also from the reason why this one is not ready.
    pub fn redact_status(&self, status: &mut Status) {
        if !self.reads_all_keys()
            && let Some(divergence) = &mut status.divergence
            && let Cause::Differs { key, .. } = &mut divergence.cause
        {
            *key = None;
            if status.not_ready_code == Some(NotReadyCode::Diverged) {
                status.not_ready = Some(divergence.to_string());
            }
        }
    }

    /// Removes the text that comes from the state machine.
    pub fn redact_machine(&self, report: &mut StatusReport) {
        if self.reads_all_keys() {
            return;
        }
        (report.timer_failure, report.outbox) = (None, None);
        if let Some(failed) = report.machine.as_mut().and_then(|machine| machine.deployment.failed.as_mut()) {
            failed.failure.detail = Bytes::new();
        }
    }

    fn reads_all_keys(&self) -> bool {
        self.lacking(Need::AllKeys(Role::Read)).is_none()
    }
}
