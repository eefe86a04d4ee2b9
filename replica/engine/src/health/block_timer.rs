//! Measures the time that this replica needs to execute a block.

use lockstep_consensus::Moment;
use lockstep_types::Height;

/// The microseconds without a finished block after which execution counts as stuck.
const STUCK_AFTER: u64 = 10_000_000;

/// The measurement. It includes the time for which committed blocks wait for anything else, such as the disk.
#[derive(Debug, Default)]
pub(super) struct BlockTimer {
    applied: Height,
    /// The time since which a block has been waiting and none has finished.
    working_since: Option<Moment>,
    /// The microseconds and the blocks of the measurement in progress.
    time: u64,
    blocks: u64,
    block_time: u64,
}

impl BlockTimer {
    #[inline]
    pub fn observe(&mut self, now: Moment, committed: Height, applied: Height) {
        if applied != self.applied {
            if let Some(since) = self.working_since.take() {
                self.time += now.since(since);
            }
            self.blocks += applied.above(self.applied);
            self.applied = applied;
        }
        let has_work = committed > applied;
        if !has_work {
            self.working_since = None;
        } else if self.working_since.is_none() {
            self.working_since = Some(now);
        }
    }

    /// Ends the measurement in progress, unless no block has finished in it.
    pub fn sample(&mut self) {
        let Some(block_time) = self.time.checked_div(self.blocks) else { return };
        self.block_time = block_time;
        self.time = 0;
        self.blocks = 0;
    }

    /// Returns the microseconds that a recent block has taken.
    pub fn block_time(&self) -> u64 {
        self.block_time
    }

    pub fn is_stuck(&self, now: Moment) -> bool {
        self.working_since.is_some_and(|since| now.since(since) >= STUCK_AFTER)
    }
}
