//! Applies committed blocks, serves blocks to lagging peers, and compacts the log.

use lockstep_consensus::{FetchRefusal, Input, Message, Moment, Serve};
use lockstep_types::{Block, Height, Outcome, block, planted};
use lockstep_wal::Disk;

use super::Engine;
use crate::consensus::Consensus;
use crate::log::ReadError;
use crate::message::PeerMessage;
use crate::output::AppliedBlock;

/// The size at which a reply to a lagging peer is full. The last block may exceed it.
const SERVE_BYTES: usize = 1 << 20;
/// The bytes applied per poll. The limit keeps the replica responsive while it replays a long log.
const APPLY_BYTES: usize = 8 << 20;

impl<D: Disk, C: Consensus> Engine<D, C> {
    /// The highest block that may be applied.
    fn apply_limit(&self) -> Height {
        let committed = self.consensus.committed().height;
        let committed = if planted!("committed-too-far") { self.consensus.chain().head().height } else { committed };
        self.divergence.apply_limit().map_or(committed, |limit| committed.min(limit))
    }

    pub(super) fn has_blocks_to_apply(&self) -> bool {
        self.apply_limit() > self.executor.applied()
    }

    /// Applies a bounded number of committed blocks.
    pub(super) fn apply_committed(&mut self, now: Moment) -> Result<(), ReadError> {
        let (before, limit) = (self.executor.applied(), self.apply_limit());
        let mut bytes = 0;
        for _ in 0..self.limits.apply {
            let height = self.executor.applied().next();
            if height > limit || bytes >= APPLY_BYTES {
                break;
            }
            let block = self.log.block(height)?;
            bytes += block.body().len();
            self.apply_block(height, &block);
        }

        // A halt can last indefinitely. Blocks that wait for its end are dropped from memory and read from the disk
        // later.
        let applied = self.executor.applied();
        let evict_up_to = if self.divergence.is_halted() { self.consensus.chain().head().height } else { applied };
        self.log.evict_blocks(evict_up_to);
        if applied > before {
            self.step_applied(now);
        }
        Ok(())
    }

    fn apply_block(&mut self, height: Height, block: &Block) {
        let chain = self.consensus.chain();
        let reference = chain.at(height).expect("a committed block is on the chain");
        assert!(block.hash() == reference.hash, "the log and the chain disagree on the block at height {height}");
        let commands = block::decode_body(&**block.body()).expect("the body was validated when the block was decoded");

        let applied = self.executor.apply(block.header(), block.hash(), &commands);
        self.outbox.report_applied(AppliedBlock {
            block: reference,
            digest: self.executor.digest(),
            executed: applied.executed,
            answered_from_table: applied.answered_from_table,
        });
        self.divergence.on_applied(height, self.executor.digest(), self.executor.writes());

        if self.divergence.is_halted() {
            // The block ran only for its digest. A suspect state yields neither replies nor snapshots.
            self.requests.on_outcomes_lost(height, &mut self.outbox);
            return;
        }
        if applied.snapshot_point {
            let requested = applied.outcomes.iter().any(|outcome| matches!(outcome, Outcome::SnapshotPoint { .. }));
            self.snapshots.on_snapshot_point(block.header(), reference, requested, chain, &self.executor);
        }
        self.requests.on_applied(reference, applied.outcomes, &mut self.outbox);
    }

    /// Reports the executor's height and digest to consensus.
    pub(super) fn step_applied(&mut self, now: Moment) {
        self.step(now, Input::Applied { height: self.executor.applied(), digest: self.executor.digest() });
    }

    /// Sends the blocks that lagging peers have requested.
    pub(super) fn serve_blocks(&mut self, now: Moment) -> Result<(), ReadError> {
        while let Some(Serve { to, after, upto, committed }) = self.to_serve.pop_front() {
            if after < self.consensus.log_base() {
                // The range was compacted after consensus accepted the request.
                continue;
            }
            let blocks = self.read_blocks(now, after, upto)?;
            let blocks = if blocks.is_empty() { Err(FetchRefusal::Nothing) } else { Ok(blocks) };
            self.outbox.send(to, PeerMessage::Consensus(Message::Fetched { after, blocks, committed }));
        }
        Ok(())
    }

    /// Reads one reply's worth of the blocks in `after + 1 ..= upto`. The chain may have changed since the request,
    /// which is safe because the receiver checks every hash.
    ///
    /// An unreadable committed block only ends the reply early, because other replicas have it too. An unreadable
    /// uncommitted block is an error. This replica may hold the only copy, so no replica can build on it until a
    /// restart truncates it.
    fn read_blocks(&mut self, now: Moment, after: Height, upto: Height) -> Result<Vec<Block>, ReadError> {
        let last = upto.min(self.consensus.chain().head().height);
        let (mut blocks, mut bytes, mut height) = (Vec::new(), 0, after.next());
        while height <= last && bytes < SERVE_BYTES && blocks.len() < self.limits.serve {
            // One retry absorbs a transient read error.
            let block = match self.log.block(height).or_else(|_| self.log.block(height)) {
                Ok(block) => block,
                Err(error) if height > self.consensus.committed().height => return Err(error),
                Err(error) => {
                    self.on_unreadable_block(now, height, &error);
                    break;
                }
            };
            self.scrubber.on_block_read(height);
            bytes += block::HEADER_BYTES_MAX + block.body().len();
            blocks.push(block);
            height = height.next();
        }
        Ok(blocks)
    }

    /// Handles a committed block that cannot be read. Once the damage is confirmed, the log is compacted past the block
    /// if possible, so that peers are offered a snapshot instead.
    fn on_unreadable_block(&mut self, now: Moment, height: Height, error: &ReadError) {
        let confirmed = self.scrubber.on_unreadable_block(now, height, error, &self.log, &mut self.outbox);
        if confirmed
            && let Some(snapshot) = self.consensus.offered_snapshot()
            && snapshot.block.height >= height
            && !self.divergence.is_halted()
        {
            self.compact_applied(now, snapshot.block.height);
        }
    }

    /// Compacts the log up to `height`, but not beyond what is durable and applied. A snapshot must cover `height`.
    pub(super) fn compact_applied(&mut self, now: Moment, height: Height) {
        let height = height.min(self.consensus.durable_height()).min(self.executor.applied());
        if height > self.consensus.log_base() {
            self.compact(now, height);
        }
    }

    /// Makes `height` the new log base.
    pub(super) fn compact(&mut self, now: Moment, height: Height) {
        self.step(now, Input::Compact(height));
        self.log.compact_through(height);
        self.scrubber.on_log_compacted(height);
    }
}
