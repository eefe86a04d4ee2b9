//! Repairs damaged chunks with a peer's copy, and replaces a block that no peer has with a snapshot.
//!
//! The local manifest has the digest of each chunk, so one peer's word is enough for it in both fault models, and that
//! peer need not have the same snapshot. A replica therefore serves and fetches chunks in every condition, also while
//! it has no state. Replicas whose snapshots are all damaged repair each other as long as each chunk has one copy.
//!
//! A replica needs no block that it has applied, but a lagging peer does, and the quorum may need that peer. Each
//! replica therefore keeps a *way in* for such peers: an agreed snapshot and all blocks above it, or its whole log. If
//! damage closes that way, the replica fetches a snapshot that opens it again, although its own state is newer. The
//! source may be the lagging peer itself, which does not use a snapshot whose installation a crash has interrupted.

use std::collections::BTreeSet;

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_types::{BlockRef, Digest, Height, Slot, SnapshotRef, planted};
use lockstep_wal::Disk;

use super::Snapshots;
use crate::consensus::{ConsensusView, CrashConsensus};
use crate::jobs::Job;
use crate::message::PeerMessage;
use crate::output::OutputBuffer;
use crate::search::Search;
use crate::snapshot_files::agreed::LISTED_MAX;
use crate::snapshot_files::{SnapshotError, read_chunk};

/// The damaged chunks that are being fetched.
#[derive(Debug, Default)]
pub(super) struct ChunkSearch {
    pub search: Search,
    /// The snapshot that was last tried in place of a lost block.
    last_covering: Option<SnapshotRef>,
}

// Damaged chunks.
impl Snapshots {
    /// Sends the requests for damaged chunks that are due.
    #[inline]
    pub fn fetch_damaged(&mut self, now: Moment, consensus: &impl ConsensusView, out: &mut OutputBuffer) {
        if now < self.chunks.search.deadline() {
            return;
        }
        let damaged = self.catalog.damaged_chunks().iter().copied();
        let wanted: BTreeSet<Digest> = damaged.filter(|chunk| self.catalog.uses_chunk(*chunk)).collect();
        let steps = self.chunks.search.poll(now, &wanted, consensus.peers());
        if planted!("chunk-not-fetched") {
            return;
        }
        for (peer, digest) in steps.requests {
            out.send(peer, PeerMessage::FetchChunk { digest });
        }
    }

    /// Starts to store a peer's reply if it is a damaged chunk. Anything else in its place counts as a refusal.
    pub(super) fn take_damaged_chunk(
        &mut self,
        from: Slot,
        digest: Digest,
        bytes: Option<&Bytes>,
        out: &mut OutputBuffer,
    ) {
        if !self.chunks.search.wants(digest) {
            return;
        }
        let is_authentic = |bytes: &&Bytes| Digest::of(bytes) == digest;
        let Some(bytes) = bytes.filter(is_authentic) else {
            self.chunks.search.on_refusal(from, digest);
            return;
        };
        self.chunks.search.on_found(from, digest);
        out.start_job(Job::ReplaceChunk { digest, bytes: bytes.clone(), reserve: self.reserve });
    }

    /// Handles the end of that job. Returns whether the last damaged chunk of some snapshot is now repaired.
    #[must_use]
    pub fn on_chunk_replaced(&mut self, now: Moment, digest: Digest, result: Result<(), SnapshotError>) -> bool {
        self.chunks.search.on_stored(now, digest, result.is_ok());
        if let Err(error) = result {
            self.record_error(&error);
            return false;
        }
        let intact_before = self.catalog.intact().count();
        self.on_chunks_repaired([digest]);
        self.catalog.intact().count() > intact_before
    }

    pub(super) fn on_chunks_repaired(&mut self, chunks: impl IntoIterator<Item = Digest>) {
        for chunk in chunks {
            self.catalog.mark_chunk_repaired(chunk);
        }
        if !self.catalog.has_damaged_chunk() {
            self.last_error = None;
        }
        self.chunks.search.wake();
        // The snapshots of the rewritten chunks may have been dropped in the meantime.
        self.sweeper.request();
    }

    /// Returns whether the peers' copies of the damaged chunks may still make it unnecessary to fetch a snapshot.
    pub(super) fn awaits_chunks(&self) -> bool {
        self.catalog.has_damaged_chunk() && !self.chunks.search.has_failed()
    }

    /// Returns whether all peers have been asked for this damaged chunk in vain.
    pub fn has_failed_to_fetch(&self, chunk: Digest) -> bool {
        self.chunks.search.has_failed_for(chunk)
    }

    /// Returns whether the snapshots have damage that no peer's copy repairs. New snapshots then replace them.
    pub fn has_lasting_damage(&self) -> bool {
        self.catalog.has_lost_manifest() || (self.catalog.has_damaged_chunk() && self.chunks.search.has_failed())
    }

    pub fn on_peer_connected(&mut self, peer: Slot) {
        self.chunks.search.on_connected(peer);
    }
}

// Agreement, as far as a single peer can tell of it.
impl Snapshots {
    /// Tells a peer that wants a snapshot which ones are agreed.
    pub fn send_offer(&self, to: Slot, out: &mut OutputBuffer) {
        let agreed: Vec<SnapshotRef> = self.catalog.agreements().iter().copied().collect();
        if !agreed.is_empty() {
            out.send(to, PeerMessage::Offer { kept: self.announceable(), agreed });
        }
    }

    /// Takes a peer's word for these agreements, which only the crash model may do.
    pub fn on_offer(&mut self, agreed: &[SnapshotRef], _: &CrashConsensus) {
        for snapshot in agreed {
            self.catalog.add_agreement(*snapshot);
        }
    }

    /// Counts a Byzantine peer's list of agreements like an earlier announcement of those snapshots. The peer thus
    /// vouches for a snapshot that it has lost, and a liar gains nothing that a false announcement would not give it.
    pub fn on_untrusted_offer(&mut self, from: Slot, agreed: &[SnapshotRef], log_base: Height) {
        let listed = &agreed[..agreed.len().min(LISTED_MAX)];
        self.announcements.add_supporter(from, listed, log_base);
    }
}

// Lost blocks.
impl Snapshots {
    /// Returns whether the snapshot of `block` is known to be agreed, and all of its chunks are intact. It reads them.
    pub fn may_replace_blocks(&self, disk: &impl Disk, block: BlockRef) -> bool {
        let mut agreed = self.catalog.agreed();
        let Some(snapshot) = agreed.find(|snapshot| snapshot.manifest.block == block) else { return false };
        snapshot.manifest.chunks.iter().all(|chunk| read_chunk(disk, chunk.digest).is_ok())
    }

    /// Returns whether a manifest below all others is lost, so that the log may have been compacted for that one.
    pub fn has_lost_base(&self) -> bool {
        let oldest = self.catalog.manifests().next();
        oldest.is_some_and(|(manifest, _)| self.catalog.has_lost_manifest_below(manifest.block.height))
    }

    /// Uses the snapshots again whose blocks have rejoined the chain. Returns the highest such block, or the genesis.
    pub fn take_back_set_aside(&mut self, is_on_chain: impl Fn(BlockRef) -> bool) -> BlockRef {
        self.catalog.take_back_set_aside(is_on_chain)
    }

    /// Starts to fetch an agreed snapshot that covers the lost block at `height`, unless a fetch is running.
    pub fn fetch_covering(&mut self, height: Height, applied: Height, consensus: &impl ConsensusView) {
        let is_ahead = |block: BlockRef| block.height > applied || !consensus.chain().holds(block);
        let mut agreed = self.known_agreed(consensus);
        agreed.retain(|snapshot| snapshot.block.height >= height && is_ahead(snapshot.block));
        self.fetch_next_of(&agreed, consensus);
    }

    /// Returns whether a lagging peer has a way in, if the log can serve only the blocks above `served_above`.
    pub fn has_way_in(&self, served_above: Height) -> bool {
        served_above == Height::ZERO || self.catalog.offer(served_above).is_some()
    }

    /// Starts to fetch an agreed snapshot that opens the way in again, unless other work may still do that.
    pub fn fetch_way_in(&mut self, served_above: Height, applied: Height, consensus: &impl ConsensusView) {
        if self.awaits_chunks() || self.writer.is_busy() {
            return;
        }
        let mut agreed = self.known_agreed(consensus);
        agreed.retain(|snapshot| (served_above..=applied).contains(&snapshot.block.height));
        // A complete local snapshot lacks only single chunks or its agreement. Or else it differs from the agreed one,
        // and must stay as the evidence of a divergence.
        agreed.retain(|snapshot| !self.catalog.has_complete(snapshot.block.height));
        self.fetch_next_of(&agreed, consensus);
    }

    /// Returns the snapshots that are known to be agreed, whether or not any replica still has them.
    pub(super) fn known_agreed(&self, consensus: &impl ConsensusView) -> BTreeSet<SnapshotRef> {
        let announced = self.announcements.known().filter(|snapshot| self.is_trusted(*snapshot, consensus));
        let mut agreed: BTreeSet<SnapshotRef> = announced.collect();
        agreed.extend(self.catalog.agreements());
        agreed
    }

    /// Starts to fetch one of the `agreed` snapshots, unless a fetch is running. Each attempt takes the next older one,
    /// since the newest may have no intact copy.
    fn fetch_next_of(&mut self, agreed: &BTreeSet<SnapshotRef>, consensus: &impl ConsensusView) {
        if !self.fetcher.is_idle() {
            return;
        }
        // After the oldest snapshot, the attempts start again with the newest.
        let older = self.chunks.last_covering.and_then(|last| agreed.range(..last).next_back());
        if let Some(snapshot) = older.or(agreed.last()).copied() {
            self.chunks.last_covering = Some(snapshot);
            self.fetch_from_anyone(snapshot, consensus);
        }
    }

    /// Returns the other members and the connected peers. A chain that lacks blocks may not show the current members.
    pub(super) fn known_peers(&self, consensus: &impl ConsensusView) -> BTreeSet<Slot> {
        let mut peers = consensus.peers();
        peers.extend(self.chunks.search.peers());
        peers
    }

    /// Starts to fetch an agreed snapshot. A peer with damage of its own does not announce it, but may have all that
    /// this replica lacks of it.
    pub(super) fn fetch_from_anyone(&mut self, snapshot: SnapshotRef, consensus: &impl ConsensusView) {
        let holders: Vec<Slot> = self.announcements.holders(snapshot).collect();
        let sources = if holders.is_empty() { self.known_peers(consensus).into_iter().collect() } else { holders };
        self.fetcher.start(snapshot, self.spec.genesis.service, sources);
        // With a local manifest, the transfer can start with the chunks.
        if let Some(manifest) = self.catalog.complete_manifest(snapshot)
            && let Some(transfer) = self.fetcher.transfer_mut()
        {
            transfer.on_manifest(manifest.clone(), |chunk| self.catalog.has_intact_chunk(chunk));
        }
    }
}
