//! The intact blocks of a damaged log, by their hashes.
//!
//! A hash names a block's whole ancestry, so the order of the records does not matter here. Following the parents from
//! the last head yields exactly the chain that the replica had, or else the highest block that is missing from it.
//!
//! For example, blocks 3 and 5 are damaged, and the last batch names block 7 as the head:
//!
//! ```text
//! on the chain   1  2
//! detached             4     6  7
//! ```
//!
//! The walk from 7 stops at 5, whose hash is in the header of 6. Once a peer has supplied 5, the walk continues to 3.
//! With that block it reaches the chain, and blocks 3 to 7 are restored together. Until then, peers can fetch 4, 6
//! and 7 from this replica.
//!
//! The header of 4 already names 3. That block is probably on the way, so it is fetched with 5 to save a round trip.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_consensus::Chain;
use lockstep_types::{BlockHeader, BlockRef, Digest, Height};
use lockstep_wal::Location;

use super::copies::BlockId;

/// The records of a block in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Records {
    /// The record with the block.
    pub block: Location,
    /// The record with its certificate, in the Byzantine model.
    pub commit: Option<Location>,
}

/// A block that can be read from the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stored {
    pub header: BlockHeader,
    /// `None` if only a [copy](super::copies) has the block.
    pub records: Option<Records>,
}

/// The next step toward the chain that the replica had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairStep {
    /// This block must come from a peer.
    Fetch(BlockId),
    /// No block is missing any longer.
    Restore,
}

/// Blocks that are not on the chain, or may leave it before the repair ends.
#[derive(Debug, Default)]
pub(super) struct Detached {
    blocks: BTreeMap<Digest, Stored>,
    /// The parents of those blocks that are not among them.
    absent_parents: BTreeSet<BlockId>,
    /// The head to restore, and the ancestor at which the walk from it has stopped.
    goal: Option<(BlockRef, BlockId)>,
    /// That head, also after the walk has been given up.
    former_head: Option<BlockRef>,
    /// The block that was intact at the start, but has failed to read since.
    unreadable: Option<(Digest, Stored)>,
}

impl Detached {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.goal.is_none()
    }

    pub fn get(&self, id: BlockId) -> Option<&Stored> {
        self.blocks.get(&id.hash).filter(|stored| stored.header.height == id.height)
    }

    /// Adds a block. One that is already here keeps its earlier records.
    pub fn insert(&mut self, hash: Digest, stored: Stored) {
        self.blocks.entry(hash).or_insert(stored);
        self.absent_parents.remove(&BlockId { height: stored.header.height, hash });
        if let Some(parent) = parent_of(&stored.header)
            && self.get(parent).is_none()
        {
            self.absent_parents.insert(parent);
        }
    }

    /// Returns the blocks below `block` at which the walk will probably stop next, highest first.
    pub fn gaps_below(&self, block: BlockId, chain: &Chain) -> impl Iterator<Item = BlockId> {
        let lower = self.absent_parents.range(..block).rev().copied();
        lower.filter(|parent| parent.is_detached_from(chain))
    }

    /// Takes out a block that has turned out to be unreadable, so that the walk finds it missing.
    pub fn mark_unreadable(&mut self, hash: Digest) {
        self.unreadable = self.blocks.remove(&hash).map(|stored| (hash, stored));
        self.restart_walk();
    }

    /// Puts that block back, so that the next restore reads it again.
    pub fn retry_unreadable(&mut self) {
        if let Some((hash, stored)) = self.unreadable.take() {
            self.insert(hash, stored);
        }
    }

    /// Forgets the blocks for which `is_needed` does not hold.
    pub fn retain(&mut self, is_needed: impl Fn(BlockId) -> bool) {
        self.blocks.retain(|hash, stored| is_needed(BlockId { height: stored.header.height, hash: *hash }));
        self.restart_walk();
    }

    pub fn set_goal(&mut self, head: BlockRef) {
        self.goal = Some((head, id_of(head)));
        self.former_head = Some(head);
    }

    fn restart_walk(&mut self) {
        if let Some((head, _)) = self.goal {
            self.set_goal(head);
        }
    }

    /// Returns the lowest segment that holds one of the blocks.
    pub fn first_segment(&self) -> Option<u64> {
        let unreadable = self.unreadable.iter().map(|(_, stored)| stored);
        let records = self.blocks.values().chain(unreadable).filter_map(|stored| stored.records);
        records.map(|records| records.block.segment()).min()
    }

    /// Returns `from` and its ancestors, highest first. The last item is the first block that is not here.
    pub fn ancestry(&self, from: BlockId) -> impl Iterator<Item = BlockId> {
        std::iter::successors(Some(from), |id| self.get(*id).and_then(|stored| parent_of(&stored.header)))
    }

    /// Returns the last blocks of the former chain that are here and not on `chain`, lowest first.
    pub fn replaced_by(&self, chain: &Chain) -> Vec<BlockId> {
        let Some(head) = self.former_head else { return Vec::new() };
        let ancestry = self.ancestry(id_of(head));
        let mut replaced: Vec<BlockId> = ancestry.take_while(|id| id.is_detached_from(chain)).collect();
        replaced.reverse();
        replaced
    }

    /// Continues the walk from the goal. Returns `None` once the chain has no use for the goal: it has reached that
    /// rank in another way, or it has committed a different block in the place of one of the goal's ancestors.
    pub fn next_step(&mut self, chain: &Chain, committed: Height) -> Option<RepairStep> {
        let (head, mut stopped_at) = self.goal?;
        if stopped_at.height < committed {
            // The chain has passed the walk, perhaps on another branch.
            stopped_at = id_of(head);
        }
        let mut reached = stopped_at;
        for id in self.ancestry(stopped_at) {
            reached = id;
            if id.height <= committed || chain.holds_hash(id.height, id.hash) {
                break;
            }
        }

        let joins_chain = chain.holds_hash(reached.height, reached.hash);
        let is_abandoned = reached.height < committed || (reached.height == committed && !joins_chain);
        if is_abandoned || head.rank() <= chain.head().rank() {
            self.goal = None;
            return None;
        }
        self.goal = Some((head, reached));
        Some(if joins_chain { RepairStep::Restore } else { RepairStep::Fetch(reached) })
    }

    /// Returns the blocks from the chain up to the goal, lowest first. The last step must have been
    /// [`RepairStep::Restore`].
    pub fn path_from(&self, chain: &Chain) -> Vec<(Digest, Stored)> {
        let (head, _) = self.goal.expect("there is a goal to restore");
        let off_chain = self.ancestry(id_of(head)).take_while(|id| !chain.holds_hash(id.height, id.hash));
        let mut path: Vec<_> = off_chain.map(|id| (id.hash, self.blocks[&id.hash])).collect();
        path.reverse();
        path
    }
}

pub(super) fn id_of(block: BlockRef) -> BlockId {
    BlockId { height: block.height, hash: block.hash }
}

fn parent_of(header: &BlockHeader) -> Option<BlockId> {
    let height = Height::new(header.height.get().checked_sub(1)?);
    Some(BlockId { height, hash: header.parent })
}
