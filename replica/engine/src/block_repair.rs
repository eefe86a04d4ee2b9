//! Fetches the blocks that the log has lost from any peer, and serves intact blocks to peers that do the same.
//!
//! A block is lost in one of two ways:
//!
//! - The start found a gap. The chain then ends below the gap, and the log names the highest block that it lacks. Each
//!   fetched block names its parent, until the detached blocks join the chain again.
//! - A read failed while the replica was running. The block is on the chain, which has its hash.
//!
//! Either way the hash is known, so the block needs no quorum and no leader. A replica serves every block that it can
//! read, also while it is recovering or fenced. Replicas whose logs are all damaged can therefore repair each other
//! (Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", 2018).
//!
//! Unlike in that paper, a replica never drops a lost block because a quorum has not seen it. That quorum elects a
//! leader without this replica, and the new leader's first block outranks the lost one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockstep_consensus::{Chain, Moment};
use lockstep_types::{Digest, Height, Slot};

use crate::jobs::Job;
use crate::log::copies::{BlockCopy, BlockId};
use crate::message::PeerMessage;
use crate::output::{NEVER, OutputBuffer};
use crate::search::{IN_FLIGHT, Search};

/// The rate at which each peer is served. It bounds the reads that a faulty one can cause.
const SERVE_BYTES_PER_SECOND: u64 = 16 << 20;
/// The bytes that each request counts in addition to its block.
const REQUEST_BYTES: u64 = 4096;

/// The microseconds between two attempts to get a snapshot in place of a block that no peer has.
const SNAPSHOT_INTERVAL: u64 = 500_000;

/// The requests of one peer.
#[derive(Debug, Default)]
struct Requests {
    queue: VecDeque<BlockId>,
    /// The earliest time for the next reply.
    next_at: Moment,
}

/// The component that repairs single blocks.
#[derive(Debug, Default)]
pub(crate) struct BlockRepair {
    pub search: Search,
    /// Whether a job is looking for the lost blocks of a damaged segment.
    pub is_examining: bool,
    /// The blocks that separate the detached ones from the chain, highest first. Only the first is certain to be
    /// needed.
    missing: Vec<BlockId>,
    /// The block that the replica cannot go on without and no peer has supplied, and when to try a snapshot instead.
    snapshot_due: Option<(BlockId, Moment)>,
    /// The blocks of the chain that cannot be read.
    unreadable: BTreeSet<BlockId>,
    requests: BTreeMap<Slot, Requests>,
}

// Fetching.
impl BlockRepair {
    /// Sets the blocks that the chain lacks, highest first.
    pub fn set_missing(&mut self, missing: impl IntoIterator<Item = BlockId>) {
        // With no more than these, the first never waits for its turn behind the others.
        let missing: Vec<BlockId> = missing.into_iter().take(IN_FLIGHT).collect();
        if missing != self.missing {
            self.missing = missing;
            self.search.wake();
        }
    }

    pub fn add_unreadable(&mut self, block: BlockId) {
        if self.unreadable.insert(block) {
            self.search.wake();
        }
    }

    /// Returns the height of a block, if it is wanted.
    pub fn wanted_height(&self, hash: Digest) -> Option<Height> {
        if !self.search.wants(hash) {
            return None;
        }
        self.missing.iter().chain(&self.unreadable).find(|block| block.hash == hash).map(|block| block.height)
    }

    /// Sends the requests that are due.
    pub fn fetch(
        &mut self,
        now: Moment,
        chain: &Chain,
        applied: Height,
        members: BTreeSet<Slot>,
        out: &mut OutputBuffer,
    ) {
        self.unreadable.retain(|block| block.is_stored_in(chain));
        let lost = self.missing.iter().chain(&self.unreadable);
        let heights: BTreeMap<Digest, Height> = lost.map(|block| (block.hash, block.height)).collect();
        let wanted: BTreeSet<Digest> = heights.keys().copied().collect();
        let steps = self.search.poll(now, &wanted, members);
        for (peer, hash) in steps.requests {
            out.send(peer, PeerMessage::FetchBlock { height: heights[&hash], hash });
        }

        // If no peer has supplied the block that holds the replica up, a snapshot must take its place.
        if let Some(block) = self.awaited(applied)
            && steps.not_found.contains(&block.hash)
            && self.snapshot_due.is_none()
        {
            self.snapshot_due = Some((block, now));
        }
    }

    /// Returns the lost block that keeps the replica from voting, or else from executing.
    fn awaited(&self, applied: Height) -> Option<BlockId> {
        if let Some(highest_missing) = self.missing.first() {
            return Some(*highest_missing);
        }
        self.unreadable.iter().copied().find(|block| block.height == applied.next())
    }

    /// Returns the height of the awaited block if every running peer has been asked for it in vain.
    pub fn not_found(&self) -> Option<Height> {
        self.snapshot_due.map(|(block, _)| block.height)
    }

    /// Returns the height of the highest applied block that cannot be read, and that no peer has supplied. The replica
    /// can go on without it, but a lagging peer cannot.
    pub fn highest_lost(&self, applied: Height) -> Option<Height> {
        let is_lost = |block: &&BlockId| block.height <= applied && self.search.has_failed_for(block.hash);
        self.unreadable.iter().filter(is_lost).map(|block| block.height).max()
    }

    /// Returns the height of the awaited block, if no peer has supplied it and it is time to try a snapshot instead.
    #[inline]
    pub fn take_snapshot_attempt(&mut self, now: Moment, applied: Height) -> Option<Height> {
        let (block, due) = self.snapshot_due?;
        if self.awaited(applied) != Some(block) {
            self.snapshot_due = None;
            return None;
        }
        if now < due {
            return None;
        }
        self.snapshot_due = Some((block, now.plus(SNAPSHOT_INTERVAL)));
        Some(block.height)
    }

    /// Starts to store a wanted block, which the caller has verified.
    pub fn on_block(&mut self, from: Slot, copy: BlockCopy, out: &mut OutputBuffer) {
        self.search.on_found(from, copy.block.hash());
        out.start_job(Job::StoreBlock(Box::new(copy)));
    }

    pub fn on_stored(&mut self, now: Moment, block: BlockId, is_durable: bool) {
        self.search.on_stored(now, block.hash, is_durable);
        if is_durable {
            self.unreadable.remove(&block);
        }
    }
}

// Serving.
impl BlockRepair {
    /// Queues a peer's request. A correct peer has no more in flight than fit.
    pub fn on_request(&mut self, from: Slot, block: BlockId) {
        let queue = &mut self.requests.entry(from).or_default().queue;
        if queue.len() < IN_FLIGHT && !queue.contains(&block) {
            queue.push_back(block);
        }
    }

    /// Takes a request that may be answered now. The caller must then call [`Self::on_served`].
    #[inline]
    pub fn next_request(&mut self, now: Moment) -> Option<(Slot, BlockId)> {
        // A peer with an empty queue keeps its entry until its pause is over, or it could evade the rate limit.
        self.requests.retain(|_, requests| !requests.queue.is_empty() || now < requests.next_at);
        for (peer, requests) in &mut self.requests {
            if now >= requests.next_at
                && let Some(block) = requests.queue.pop_front()
            {
                return Some((*peer, block));
            }
        }
        None
    }

    /// Counts a reply against the peer's rate.
    pub fn on_served(&mut self, now: Moment, peer: Slot, bytes: usize) {
        let pause = (REQUEST_BYTES + bytes as u64) * 1_000_000 / SERVE_BYTES_PER_SECOND;
        self.requests.entry(peer).or_default().next_at = now.plus(pause);
    }

    pub fn deadline(&self) -> Moment {
        let waiting = self.requests.values().filter(|requests| !requests.queue.is_empty());
        let next_reply = waiting.map(|requests| requests.next_at).min().unwrap_or(NEVER);
        let next_snapshot = self.snapshot_due.map_or(NEVER, |(_, due)| due);
        next_reply.min(self.search.deadline()).min(next_snapshot)
    }
}
