//! Removes users' data from the status for a caller that may not read all keys.

use bytes::Bytes;
use lockstep_tls::Role;
use lockstep_wire::StatusReport;

use super::{Access, Need};

impl Access {
    /// Removes the text that comes from the state machine.
    pub(crate) fn redact_machine(&self, report: &mut StatusReport) {
        if self.reads_all_keys() {
            return;
        }
        report.timer_failure = None;
        report.outbox = None;
        if let Some(failed) = report.machine.as_mut().and_then(|machine| machine.deployment.failed.as_mut()) {
            failed.failure.detail = Bytes::new();
        }
    }

    /// Returns whether the caller may also see the key on which replicas diverged.
    pub(crate) fn reads_all_keys(&self) -> bool {
        self.lacking(Need::AllKeys(Role::Read)).is_none()
    }
}
