//! Connects the repair of single blocks with the log, consensus and the snapshots.

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_proof::CertifiedBlock;
use lockstep_types::{Block, BlockRef, Digest, Height, Slot, planted};
use lockstep_wal::Disk;

use super::Engine;
use crate::consensus::ConsensusView;
use crate::jobs::{BlockCheck, FileError, Job};
use crate::log::RepairStep;
use crate::log::copies::{BlockCopy, BlockId};
use crate::message::PeerMessage;
use crate::model::{Model, Notice};

impl<D: Disk> Engine<D> {
    /// Fetches, restores and serves the blocks that are due.
    #[inline]
    pub(super) fn poll_block_repair(&mut self, now: Moment) {
        if self.log.has_detached() {
            self.rejoin_detached(now);
        }
        let applied = self.execution.applied();
        if now >= self.block_repair.search.deadline() {
            self.block_repair.fetch(now, self.model.chain(), applied, self.model.peers(), &mut self.out);
        }
        // The peers may have compacted the lost block, in which case a snapshot covers it.
        if let Some(height) = self.block_repair.take_snapshot_attempt(now, applied)
            && !planted!("no-snapshot-for-lost-block")
        {
            self.snapshots.fetch_covering(height, applied, &self.model);
            // The local record may also be the last copy.
            self.log.retry_unreadable_detached();
        }
        while let Some((peer, block)) = self.block_repair.next_request(now) {
            self.serve_block(now, peer, block);
        }
        let unneeded = self.log.take_unneeded_copies();
        if !unneeded.is_empty() {
            self.out.start_job(Job::RemoveBlockCopies(unneeded));
        }
    }

    /// Returns the height above which the log can serve every applied block, itself or with a peer's copy.
    pub(super) fn served_above(&self) -> Height {
        let highest_lost = self.block_repair.highest_lost(self.execution.applied());
        highest_lost.unwrap_or_default().max(self.model.log_base())
    }

    /// Fetches a snapshot for lagging peers, if this replica has none that its log continues from without a gap.
    pub(super) fn reopen_way_in(&mut self) {
        // A replica that cannot go on fetches what it needs itself first.
        let is_held_up =
            self.divergence.is_halted() || self.model.is_recovering() || self.block_repair.not_found().is_some();
        let served_above = self.served_above();
        if !is_held_up && !self.snapshots.has_way_in(served_above) {
            self.snapshots.fetch_way_in(served_above, self.execution.applied(), &self.model);
        }
    }

    /// Takes the next step toward the chain that the replica had before its log was damaged.
    fn rejoin_detached(&mut self, now: Moment) {
        if !self.model.is_recovering() {
            // The replica has caught up in another way.
            self.block_repair.set_missing(None);
            if let Model::Crash(crash) = &mut self.model {
                crash.check_detached(now, &self.log);
            }
            self.log.drop_detached();
            return;
        }
        loop {
            match self.log.repair_step(self.model.chain(), self.model.committed().height) {
                Some(RepairStep::Fetch(block)) => {
                    let further = self.log.gaps_below(block, self.model.chain());
                    return self.block_repair.set_missing([block].into_iter().chain(further));
                }
                Some(RepairStep::Restore) => self.restore_detached(now),
                None => return self.block_repair.set_missing(None),
            }
        }
    }

    /// Gives consensus the detached blocks that continue its chain again.
    fn restore_detached(&mut self, now: Moment) {
        let Some((blocks, certificate)) = self.log.restore(self.model.chain()) else { return };
        // The snapshots above the gap were set aside. Each proves that its block is committed.
        let is_restored = |block: BlockRef| {
            block == blocks.last.reference() || blocks.headers.iter().any(|(_, hash)| *hash == block.hash)
        };
        let chain = self.model.chain();
        let committed = self.snapshots.take_back_set_aside(|block| chain.holds(block) || is_restored(block));
        self.notify(now, Notice::Restored { blocks: Box::new(blocks), certificate, committed });
    }

    /// Answers a [`PeerMessage::FetchBlock`] with a copy of the block, or with a refusal.
    fn serve_block(&mut self, now: Moment, peer: Slot, block: BlockId) {
        let is_withheld = planted!("recovering-serves-nothing") && self.model.is_recovering();
        let found = self.log.find(block, self.model.chain(), self.is_byzantine()).filter(|_| !is_withheld);
        let served_bytes = found.as_ref().map_or(0, |copy| copy.block.body().len());
        self.block_repair.on_served(now, peer, served_bytes);
        match found {
            Some(BlockCopy { block, certificate: Some(certificate) }) => {
                let message = lockstep_bft::Message::Blocks(vec![CertifiedBlock { block, certificate }]);
                self.out.send_byzantine(&[peer], &message);
            }
            Some(BlockCopy { block, certificate: None }) => {
                let bytes = Bytes::from(block.encode_parts().concat());
                self.out.send(peer, PeerMessage::Block { hash: block.hash(), bytes: Some(bytes) });
            }
            None => self.out.send(peer, PeerMessage::Block { hash: block.hash, bytes: None }),
        }
    }

    /// Handles a [`PeerMessage::Block`]. Anything but the requested block counts as a refusal.
    pub(super) fn on_block_reply(&mut self, from: Slot, hash: Digest, bytes: Option<Bytes>) {
        // A Byzantine replica needs the block's certificate too, which only `take_certified_reply` receives.
        let is_wanted = self.block_repair.wanted_height(hash).is_some() && !self.is_byzantine();
        if is_wanted
            && let Some(bytes) = bytes
            && let Ok(block) = Block::decode(bytes)
            && block.hash() == hash
        {
            self.block_repair.on_block(from, BlockCopy { block, certificate: None }, &mut self.out);
        } else {
            self.block_repair.search.on_refusal(from, hash);
        }
    }

    /// Takes a message with valid signatures if it is the reply to a [`PeerMessage::FetchBlock`], and returns whether
    /// it was.
    pub(super) fn take_certified_reply(&mut self, from: Slot, message: &lockstep_bft::Message) -> bool {
        let lockstep_bft::Message::Blocks(blocks) = message else { return false };
        let [CertifiedBlock { block, certificate }] = &blocks[..] else { return false };
        if self.block_repair.wanted_height(block.hash()).is_none() {
            return false;
        }
        // The hash proves the block. The certificate must be valid too, because this replica will pass it on.
        let voters = self.history().and_then(|history| history.configuration(block.header().epoch));
        let is_certified = voters.is_some_and(|voters| certificate.check_decides(block.header(), voters).is_ok());
        if is_certified {
            let copy = BlockCopy { block: block.clone(), certificate: Some(certificate.clone()) };
            self.block_repair.on_block(from, copy, &mut self.out);
        } else {
            self.block_repair.search.on_refusal(from, block.hash());
        }
        true
    }

    pub(super) fn on_block_stored(&mut self, now: Moment, block: &Block, result: Result<(), FileError>) {
        let id = BlockId::of(block);
        self.block_repair.on_stored(now, id, result.is_ok());
        match result {
            Ok(()) => self.log.on_copy_stored(id, *block.header(), self.model.chain()),
            Err(error) => self.snapshots.record_error(&error),
        }
    }

    /// Has a peer's copy fetched for the block of the chain at `height`.
    pub(super) fn repair_block(&mut self, height: Height) {
        if let Some(block) = self.model.chain().at(height) {
            self.block_repair.add_unreadable(BlockId { height, hash: block.hash });
        }
    }

    /// Looks for the lost blocks of the segments that have turned out to be damaged, one segment at a time.
    #[inline]
    pub(super) fn examine_damaged_segments(&mut self) {
        if !self.block_repair.is_examining
            && let Some(segment) = self.scrubber.take_segment_to_examine()
        {
            self.block_repair.is_examining = true;
            let blocks = self.log.blocks_to_verify(segment, self.model.chain(), self.model.durable_height());
            self.out.start_job(Job::CheckBlocks(BlockCheck::new(self.log.id(), blocks)));
            // A new segment takes space, which a tight disk needs for its next snapshot.
            if !self.snapshots.is_disk_tight() {
                self.log.leave_segment(segment);
            }
        }
    }

    /// Handles one step of a segment's examination. `rest` holds the blocks that are still to be checked.
    pub(super) fn on_blocks_checked(&mut self, lost: &[BlockId], rest: Option<BlockCheck>) {
        for block in lost {
            if self.model.chain().holds_hash(block.height, block.hash) {
                self.repair_block(block.height);
            }
        }
        self.block_repair.is_examining = rest.is_some();
        if let Some(rest) = rest {
            self.out.start_job(Job::CheckBlocks(rest));
        }
    }
}
