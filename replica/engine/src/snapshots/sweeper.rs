//! Schedules sweeps, which remove the files that belong to no retained snapshot.
//!
//! A sweep works from a list of files that is fixed when it starts. Snapshot writes and transfers therefore pause while
//! it runs, because it could remove a chunk that they rely on.
//!
//! A restart takes the lowest snapshot that the log continues from for an agreed one. A snapshot that was dropped
//! without agreement must therefore leave the disk before the log below it does.

use lockstep_consensus::Moment;
use lockstep_types::Height;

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
    /// The lowest snapshot that was dropped without agreement since the last sweep started.
    unagreed: Option<Height>,
    /// The same for the snapshots that the running sweep removes.
    unagreed_in_sweep: Option<Height>,
}

impl Default for Sweeper {
    fn default() -> Self {
        Sweeper {
            requested: false,
            not_before: Moment::default(),
            running: false,
            keep_loose: true,
            unagreed: None,
            unagreed_in_sweep: None,
        }
    }
}

impl Sweeper {
    pub fn request(&mut self) {
        self.requested = true;
    }

    /// Notes a snapshot that was dropped without agreement.
    pub fn add_unagreed(&mut self, height: Height) {
        self.unagreed = Some(self.unagreed.map_or(height, |lowest| lowest.min(height)));
    }

    /// Returns whether such a snapshot may still be on the disk below this height.
    pub fn has_unagreed_below(&self, height: Height) -> bool {
        self.unagreed.into_iter().chain(self.unagreed_in_sweep).any(|unagreed| unagreed < height)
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
        self.requested = false;
        self.running = true;
        self.unagreed_in_sweep = self.unagreed.take();
    }

    /// Notes the end of the first step, which removes the manifests.
    pub fn on_scanned(&mut self) {
        self.unagreed_in_sweep = None;
    }

    pub fn finish(&mut self) {
        self.running = false;
    }

    pub fn retry_later(&mut self, now: Moment) {
        self.requested = true;
        self.not_before = now.plus(RETRY);
    }
}
