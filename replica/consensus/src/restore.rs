//! Puts the blocks of a damaged log back on the chain (`docs/internals/protocol.md#log-recovery`).
//!
//! A replica whose log lacks a block starts with the chain below that block. The later blocks are still on its disk.
//! Once the host has a copy of each missing block, it returns all of them at once, and the chain ends where it did
//! before the damage.
//!
//! This is as safe as fetching that chain from a peer. It outranks the local one, so it contains every committed block
//! that the local one does.

use alloc::vec::Vec;

use lockstep_types::{Block, BlockHeader, BlockRef, Digest};

use crate::effects::{Effects, Moment};
use crate::replica::{Replica, Role};

/// Consecutive blocks that the host has on its disk, and that are not on the chain.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RestoredBlocks<Last = Block> {
    /// The header and the hash of each block but the last, lowest first. These blocks are not written again.
    pub headers: Vec<(BlockHeader, Digest)>,
    /// The last block. It is written again, so that the log records its new head.
    pub last: Last,
}

impl Replica {
    /// The lowest block must have its parent on the chain, at or above the commit pointer. `committed` is a block
    /// that the host knows to be committed.
    pub(crate) fn restore(&mut self, now: Moment, blocks: RestoredBlocks, committed: BlockRef, out: &mut Effects) {
        let RestoredBlocks { headers, last } = blocks;
        let lowest = headers.first().map_or(last.height(), |(header, _)| header.height);
        assert!(!matches!(self.role, Role::Leader(_)), "a leader restores block {last}");
        assert!(lowest > self.committed.height, "restored block {lowest} would replace committed {}", self.committed);
        assert!(last.reference().rank() > self.chain.head().rank(), "restored block {last} lowers the rank");

        // Blocks that these replace may still be queued for the disk. Nothing waits for them any longer.
        self.unsynced.retain(|(_, queued, _)| queued.height < lowest);
        for (header, hash) in &headers {
            self.chain.put(header, *hash);
        }
        self.append(now, last, out);
        self.commit_to(committed, out);

        // A catch-up may have staged blocks that branch off the earlier chain.
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.clear_staged();
            catch_up.switch_to(catch_up.peer, now);
        }
        self.continue_catch_up(now, out);
        self.acknowledge(out);
    }
}
