//! Disk errors. A replica stops when its log fails, because the contents of the disk are then unknown. The next process
//! reads them again.

use std::fmt::Display;

use super::*;
use crate::disk::DiskFailure;

/// The failure of a running process's disk begins within this many calls.
pub(super) const CALLS: u64 = 40;

impl World {
    /// Makes the victim's disk full, or makes one of its next `calls` calls fail, or all calls from that one on.
    pub(super) fn fail_disk(&mut self, victim: usize, calls: u64) {
        let failure = match self.random.below(100) {
            0..25 => DiskFailure::Full,
            25..40 => DiskFailure::All(self.random.below(calls)),
            _ => DiskFailure::Call(self.random.below(calls)),
        };
        self.trace.line(self.now, format_args!("disk of {} fails: {failure:?}", slot(victim)));
        let random = Random::new(self.random.number());
        self.hosts[victim].disk_faulted = true;
        self.hosts[victim].disk.fail(failure, random);
    }

    /// Stops a process that has reported a fatal error. An injected disk fault must explain the error.
    pub(super) fn stop(&mut self, replica: usize, error: &dyn Display) -> Result<(), Violation> {
        let failed = self.hosts[replica].disk.explains(error);
        require!(failed, "no errors on a healthy disk", "{}: {error}", slot(replica));
        self.counters.add(Kind::DiskFailed);
        self.trace.line(self.now, format_args!("{} stops: {error}", slot(replica)));
        self.end(replica, false)
    }

    /// Handles a start that failed because of a disk error, and schedules another attempt.
    pub(super) fn start_failed(&mut self, replica: usize, error: &StartError) {
        self.counters.add(Kind::StartFailed);
        let repaired = self.random.percent(DISK_REPAIR_PERCENT);
        self.abort_start(replica, error);
        if repaired {
            self.hosts[replica].disk.heal();
        }
        let downtime = self.random.around(self.plan.downtime);
        self.after(downtime, Event::Restart { replica });
    }
}
