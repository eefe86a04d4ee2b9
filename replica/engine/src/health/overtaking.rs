//! Compares replicas on the one block that this replica is waiting to execute.
//!
//! A peer reports its highest recent delay, which only further work replaces. After a slow block, such as a migration,
//! a leader that hangs would give its followers no such work, and they would seem as slow as it for a long time.

use std::collections::BTreeMap;

use lockstep_types::{Height, Slot};

/// The microseconds for which a block must wait before it alone says anything.
const WAIT_MIN: u64 = 2_000_000;

/// The peers that have executed the block.
#[derive(Debug, Default)]
pub(super) struct Overtaking {
    /// The block, and the microseconds for which it has waited here.
    block: Option<u64>,
    wait: u64,
    /// The part of that wait after which each peer reported the block as applied.
    finished_after: BTreeMap<Slot, u64>,
}

impl Overtaking {
    /// Notes the height of the waiting block, its wait, and how far the peers have executed.
    pub fn observe(&mut self, block: Option<u64>, wait: u64, applied: impl Iterator<Item = (Slot, Height)>) {
        if block != self.block {
            self.block = block;
            self.finished_after.clear();
        }
        self.wait = wait;
        let Some(block) = block else { return };
        for (peer, height) in applied {
            if height.get() >= block {
                self.finished_after.entry(peer).or_insert(wait);
            }
        }
    }

    /// Returns the time that a peer has needed for the block, if this replica has waited `factor` times as long.
    pub fn lead_of(&self, peer: Slot, factor: u64) -> Option<u64> {
        let needed = *self.finished_after.get(&peer)?;
        let is_far_ahead = self.wait >= WAIT_MIN && needed < self.wait / factor;
        if is_far_ahead { Some(needed) } else { None }
    }
}
