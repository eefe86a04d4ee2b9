//! The sizes of the leader's recent blocks, which the members' reports and the applied state may not reflect yet.

use std::collections::VecDeque;

use lockstep_consensus::Moment;
use lockstep_types::Height;

/// A running total of the bytes that this replica has proposed.
#[derive(Debug, Default)]
pub(super) struct RecentBlocks {
    /// For each block: its height, the time of its proposal, and the total before it.
    blocks: VecDeque<(Height, Moment, u64)>,
    total: u64,
}

impl RecentBlocks {
    pub fn push(&mut self, now: Moment, height: Height, bytes: u64) {
        if self.blocks.back().is_some_and(|(last, ..)| *last >= height) {
            // A later view has replaced those blocks.
            self.blocks.clear();
        }
        self.blocks.push_back((height, now, self.total));
        self.total += bytes;
    }

    /// Returns the size of the remembered blocks above `height`.
    pub fn bytes_above(&self, height: Height) -> u64 {
        let first_above = self.blocks.partition_point(|(block, ..)| *block <= height);
        let Some((.., total_before)) = self.blocks.get(first_above) else { return 0 };
        self.total - total_before
    }

    /// Forgets the blocks that are older than `age` microseconds.
    pub fn expire(&mut self, now: Moment, age: u64) {
        while self.blocks.pop_front_if(|(_, at, _)| now.since(*at) > age).is_some() {}
    }
}
