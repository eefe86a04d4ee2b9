//! Serves blocks to lagging peers, and compacts the log.

use lockstep_bft::BLOCKS_MAX;
use lockstep_consensus::{FetchRefusal, Message, Moment, Serve};
use lockstep_proof::CertifiedBlock;
use lockstep_types::{Block, Height, block};
use lockstep_wal::Disk;

use super::Engine;
use crate::consensus::ConsensusView;
use crate::log::ReadError;
use crate::message::PeerMessage;
use crate::model::Notice;

/// The size at which a reply to a lagging peer is full. The last block may exceed it.
const SERVE_BYTES: usize = 1 << 20;

impl<D: Disk> Engine<D> {
    /// Sends the blocks that lagging peers have requested.
    pub(super) fn serve_blocks(&mut self, now: Moment) -> Result<(), ReadError> {
        while let Some(Serve { to, after, upto, committed }) = self.to_serve.pop_front() {
            if self.is_byzantine() {
                let blocks = self.certified_blocks(now, after)?;
                self.out.send_byzantine(&[to], &lockstep_bft::Message::Blocks(blocks));
                continue;
            }
            if after < self.model.log_base() {
                // The range was compacted after consensus accepted the request.
                continue;
            }
            let blocks = self.read_blocks(now, after, upto)?;
            // The peer can commit only a block that it has. Naming the last one lets it apply while it fetches the
            // rest.
            let committed = match blocks.last() {
                Some(last) if last.height() < self.model.committed().height => last.reference(),
                _ => committed,
            };
            let blocks = if blocks.is_empty() { Err(FetchRefusal::Nothing) } else { Ok(blocks) };
            self.out.send(to, PeerMessage::Consensus(Message::Fetched { after, blocks, committed }));
        }
        Ok(())
    }

    /// Reads about a megabyte of the blocks above `after`. Returns none if the first one is compacted, undecided or
    /// unreadable, or in the crash model.
    ///
    /// # Errors
    /// The log cannot be read. The process must stop.
    pub fn certified_blocks(&mut self, now: Moment, after: Height) -> Result<Vec<CertifiedBlock>, ReadError> {
        let head = self.model.chain().head().height;
        let is_retained = (self.model.log_base()..head).contains(&after);
        if !self.is_byzantine() || !is_retained {
            return Ok(Vec::new());
        }
        let mut certified = Vec::new();
        let upto = head.min(after.plus(BLOCKS_MAX as u64));
        for block in self.read_blocks(now, after, upto)? {
            // Damage to a later block may have made the replica compact its log.
            if block.height() <= self.model.log_base() {
                break;
            }
            match self.log.certificate(block.height()) {
                Ok(certificate) => certified.push(CertifiedBlock { block, certificate }),
                Err(error) => {
                    self.on_unreadable_block(now, block.height(), &error);
                    break;
                }
            }
        }
        Ok(certified)
    }

    /// Reads one reply's worth of the blocks in `after + 1 ..= upto`. The chain may have changed since the request,
    /// which is safe because the receiver checks every hash.
    ///
    /// An unreadable committed block only ends the reply early, because other replicas have it too. An unreadable
    /// uncommitted block is an error. This replica may hold the only copy, so no replica can build on it until a
    /// restart detaches it.
    pub(super) fn read_blocks(&mut self, now: Moment, after: Height, upto: Height) -> Result<Vec<Block>, ReadError> {
        let last = upto.min(self.model.chain().head().height);
        let mut blocks = Vec::new();
        let mut bytes = 0;
        let mut height = after.next();
        while height <= last && bytes < SERVE_BYTES && blocks.len() < self.limits.serve {
            // One retry absorbs a transient read error.
            let block = match self.log.block(height).or_else(|_| self.log.block(height)) {
                Ok(block) => block,
                Err(error) if height > self.model.committed().height => return Err(error),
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

    /// Handles a committed block that cannot be read. Once the damage is confirmed, the block is fetched from a peer.
    /// The log is also compacted past it if possible, so that peers are offered a snapshot instead.
    pub(super) fn on_unreadable_block(&mut self, now: Moment, height: Height, error: &ReadError) {
        let is_confirmed = self.scrubber.on_unreadable_block(now, height, error, &self.log, &mut self.out);
        if !is_confirmed {
            return;
        }
        self.repair_block(height);
        // If the snapshot turns out to be damaged, a lagging peer may need the intact blocks that it covers.
        if self.snapshots.is_verifying() {
            return;
        }
        if let Some(snapshot) = self.model.offered_snapshot()
            && snapshot.block.height >= height
            && !self.divergence.is_halted()
        {
            self.compact_applied(now, snapshot.block.height);
        }
    }

    /// Compacts the log up to `height`, but not beyond what is durable and applied. A snapshot must cover `height`.
    pub(super) fn compact_applied(&mut self, now: Moment, height: Height) {
        let height = height.min(self.model.durable_height()).min(self.execution.applied());
        if height > self.model.log_base() {
            self.compact(now, height);
        }
    }

    /// Makes `height` the new log base.
    pub(super) fn compact(&mut self, now: Moment, height: Height) {
        self.notify(now, Notice::Compact(height));
        self.log.compact_through(height);
        self.snapshots.on_log_compacted(height);
        self.scrubber.on_log_compacted(height);
    }
}
