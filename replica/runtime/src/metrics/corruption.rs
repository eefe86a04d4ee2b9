//! The record of corrupt files that the status reports.

use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use lockstep_wire::Corruption;

use super::Metrics;

/// The most recent finding and its time.
#[derive(Debug, Default)]
pub(super) struct LastFinding(Mutex<Option<(String, Instant)>>);

impl Metrics {
    /// Records a file that is damaged, missing or unreadable.
    pub fn observe_damaged_file(&self, description: String) {
        self.damaged_files.inc();
        self.set_finding(description);
    }

    /// Records that the log had lost blocks at startup.
    pub fn observe_damaged_log(&self) {
        self.log_repairs.inc();
        self.set_finding("the log had lost blocks".to_owned());
    }

    /// Returns the corruption found since the process started, if any.
    pub fn corruption(&self) -> Option<Corruption> {
        let (last, found) = self.last_finding.0.lock().unwrap_or_else(PoisonError::into_inner).clone()?;
        let mut corruption = Corruption::default();
        corruption.files = self.damaged_files.get();
        corruption.log = self.log_repairs.get() > 0;
        corruption.last = last;
        corruption.last_found = found.elapsed();
        Some(corruption)
    }

    fn set_finding(&self, description: String) {
        *self.last_finding.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((description, Instant::now()));
    }
}
