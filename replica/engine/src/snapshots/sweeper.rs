//! Schedules sweeps, which remove the files that belong to no retained snapshot.
//!
//! A sweep works from a list of files that is fixed when it starts. Snapshot writes and transfers therefore pause while
//! it runs, because it could remove a chunk that they rely on.

use lockstep_consensus::Moment;

/// Microseconds before a failed sweep is retried.
const RETRY: u64 = 1_000_000;

/// The state of sweeping.
#[derive(Debug)]
pub(super) struct Sweeper {
    /// Unused files may be on the disk.
    requested: bool,
    not_before: Moment,
    running: bool,
    /// Loose chunks are kept, because a fetch may be about to resume with them. This holds after startup and after a
    /// disk error during an install. It ends when a fetch has its manifest, a snapshot is agreed, or space may be
    /// short.
    keep_loose: bool,
}

impl Default for Sweeper {
    fn default() -> Self {
        Sweeper { requested: false, not_before: Moment::default(), running: false, keep_loose: true }
    }
}

impl Sweeper {
    pub fn request(&mut self) {
        self.requested = true;
    }

    pub fn keeps_loose(&self) -> bool {
        self.keep_loose
    }

    pub fn set_keep_loose(&mut self, keep: bool) {
        self.keep_loose = keep;
    }

    pub fn is_running(&self) -> bool {
        self.running
    }

    /// Returns whether no sweep is requested or running.
    pub fn is_idle(&self) -> bool {
        !self.requested && !self.running
    }

    pub fn is_due(&self, now: Moment) -> bool {
        self.requested && !self.running && now >= self.not_before
    }

    pub fn start(&mut self) {
        (self.requested, self.running) = (false, true);
    }

    pub fn finish(&mut self) {
        self.running = false;
    }

    pub fn retry_later(&mut self, now: Moment) {
        (self.requested, self.not_before) = (true, now.plus(RETRY));
    }
}
