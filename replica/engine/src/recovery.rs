//! The last step of log recovery, which [`crate::log::recovery`] describes.
//!
//! If startup finds that the log has lost blocks, it stores a recovery target in a file. The replica then fetches them.
//!
//! This component removes the file afterwards, with any quarantined segments. It waits until the log's head and the
//! hard state are durable again, because until then a restart still needs the file.

use lockstep_consensus::{Moment, RecordSeq};
use lockstep_wal::Disk;

use crate::jobs::Job;
use crate::log::Log;
use crate::output::OutputBuffer;

/// Microseconds before a failed cleanup is retried.
const CLEANUP_RETRY: u64 = 1_000_000;

/// The progress of log recovery.
#[derive(Debug)]
pub(crate) struct LogRecovery {
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// No recovery is in progress, or the cleanup job is running.
    Idle,
    /// Acknowledged blocks are still missing.
    Fetching,
    /// All blocks are queued for the log. Cleanup can start once `record` is durable, but not before `not_before`.
    Syncing { record: RecordSeq, not_before: Moment },
}

impl LogRecovery {
    /// Creates the component. `has_target` says whether the data directory holds a recovery target.
    pub fn new(has_target: bool) -> Self {
        LogRecovery { stage: if has_target { Stage::Fetching } else { Stage::Idle } }
    }

    /// Returns whether acknowledged blocks were still missing at the last poll.
    pub fn is_fetching(&self) -> bool {
        self.stage == Stage::Fetching
    }

    /// Advances recovery. Returns true when it starts the cleanup.
    #[must_use]
    pub fn poll(&mut self, now: Moment, blocks_missing: bool, log: &Log<impl Disk>, out: &mut OutputBuffer) -> bool {
        match self.stage {
            Stage::Fetching if !blocks_missing => {
                self.stage = Stage::Syncing { record: log.queued(), not_before: now };
                false
            }
            Stage::Syncing { record, not_before }
                if now >= not_before && log.durable() >= record && log.holds_hard_state() =>
            {
                self.stage = Stage::Idle;
                out.start_job(Job::FinishRecovery);
                true
            }
            Stage::Idle | Stage::Fetching | Stage::Syncing { .. } => false,
        }
    }

    /// Schedules another cleanup. A recovery target that stays on the disk would take effect again at the next start.
    pub fn on_cleanup_failed(&mut self, now: Moment, log: &Log<impl Disk>) {
        self.stage = Stage::Syncing { record: log.queued(), not_before: now.plus(CLEANUP_RETRY) };
    }
}
