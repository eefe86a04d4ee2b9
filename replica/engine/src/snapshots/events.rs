//! Handles the events of the snapshot component: snapshot points, peer messages and job results.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_consensus::{Chain, Moment};
use lockstep_machine::{Executor, Frozen};
use lockstep_types::{BlockHeader, BlockRef, Digest, Height, Slot, SnapshotRef, planted};

use super::pace::Progress;
use super::transfer::Transfer;
use super::{KEPT_MAX, SkippedRequest, Snapshots, StateHealth};
use crate::consensus::ConsensusView;
use crate::execution::Summary;
use crate::jobs::{Job, RepairOutcome, SnapshotWrite, Sweep, Swept};
use crate::message::PeerMessage;
use crate::output::OutputBuffer;
use crate::snapshot_files::manifest::{Manifest, Snapshot};
use crate::snapshot_files::{Loading, SnapshotError};

/// A state of this many times the least size of a chunk has many of them. That is 8 MiB.
const MANY_CHUNKS: u64 = 32;
/// The most snapshots in a row with which a replica makes up for skipped ones, while none of them is agreed. Replicas
/// that are out of step would each skip the point that the other has asked for.
const MAKE_UPS_MAX: u32 = 2;
/// The failed writes in a row after which a replica asks for no further snapshot only to drop deleted data.
const FAILED_WRITES_MAX: u64 = 3;

// Taking snapshots.
impl Snapshots {
    /// Returns whether a state is large enough that its snapshots, backups and transfers should reuse chunks.
    #[inline]
    pub fn has_many_chunks(&self, state: &Summary) -> bool {
        state.stats.state_bytes / MANY_CHUNKS >= self.spec.chunk_sizes.cut as u64
    }

    /// Counts an applied block toward the next snapshot.
    pub fn on_block_applied(&mut self, body_bytes: usize, steps: u64, has_older_member: bool) {
        self.schedule.on_block(body_bytes, steps, has_older_member);
        self.writer.on_block(body_bytes);
    }

    /// Counts the blocks between the newest snapshot and a checkpoint, which this process does not execute.
    pub fn on_blocks_skipped(&mut self, sizes: impl Iterator<Item = usize>, state: &Executor) {
        self.schedule.skip(sizes, state.stats().snapshot_bytes, state.bytes_since_snapshot_point());
    }

    /// Returns true if the leader must log a snapshot command now.
    pub fn take_due(&mut self, state: &Summary) -> bool {
        // Waiting for agreement lets a quorum finish the previous snapshot, so that none of them skips this one.
        !self.writer.is_busy() && !self.catalog.awaits_agreement() && self.schedule.take_due(state.into())
    }

    /// Returns whether that command should have been applied by now.
    pub fn is_overdue(&self, state: &Summary) -> bool {
        self.schedule.is_overdue(state.into())
    }

    #[inline]
    pub fn observe_runs(&mut self, state: &Summary) {
        self.schedule.observe_runs(state.run_bytes);
    }

    pub fn on_new_base(&mut self) {
        self.schedule.on_new_base();
    }

    /// Returns whether the retained snapshots keep much data that has been deleted. An idle service would never
    /// replace them. It takes two new ones, of which the second reuses the chunks of the first.
    pub fn keep_garbage(&self, state: &Summary) -> bool {
        // This replica would make the others take one snapshot after another. It asks by itself if its disk is tight.
        if self.failed_writes >= FAILED_WRITES_MAX {
            return false;
        }
        // A replica that rebuilds its state has yet to write the data of the later ones.
        let heights = self.catalog.retention_floor()..=state.applied;
        let mut retained = self.catalog.agreed().filter(|snapshot| heights.contains(&snapshot.height()));
        retained.any(|snapshot| self.schedule.is_mostly_garbage(snapshot.bytes, state.into()))
    }

    /// Returns whether a snapshot would be due by now if extra ones had not restarted the interval.
    pub fn has_interval_passed(&self, interval: u64) -> bool {
        self.schedule.since_regular >= interval
    }

    /// Returns whether the last snapshot is agreed, and this many bytes of log have followed it.
    pub fn has_log_grown_by(&self, bytes: u64) -> bool {
        !self.writer.is_busy() && !self.catalog.awaits_agreement() && self.schedule.log_bytes() >= bytes
    }

    /// Keeps the snapshot at `height` from causing a compaction, unless the disk is tight.
    pub fn set_extra(&mut self, height: Height) {
        let (writing, _) = self.last_attempt;
        self.catalog.set_extra(height, writing);
    }

    pub fn on_log_compacted(&mut self, base: Height) {
        self.catalog.on_log_compacted(base);
    }

    /// Prepares a snapshot of `state`, which follows `block`, unless the point is skipped. `requested` says that a
    /// command in the block asked for the snapshot.
    pub fn on_snapshot_point(
        &mut self,
        header: &BlockHeader,
        block: BlockRef,
        requested: bool,
        chain: &Chain,
        state: &Frozen,
    ) {
        let counts = self.schedule.on_point(requested, state.encoded_bytes());
        if !counts {
            return;
        }
        let is_admitted = self.writer.admit(block.height, requested);
        if !is_admitted {
            // Other members can cause an extra point, so it must not give this replica a reason for a regular one.
            if requested && !self.catalog.is_extra(block.height) {
                self.on_request_skipped(block.height);
            }
            return;
        }
        if !self.catalog.is_extra(block.height) {
            self.schedule.since_regular = 0;
        }
        self.last_attempt = (block.height, state.encoded_bytes());

        let height = if planted!("snapshot-old-members") { Height::ZERO } else { block.height };
        let manifest = Manifest {
            service: header.service,
            block,
            log_time: header.log_time,
            configuration: chain.configuration_above(height).clone(),
            digest: state.digest(),
            chunks: Vec::new(),
            sheet_chunks: None,
        };
        let existing = self.catalog.existing(chain.base().height);
        let damaged = self.catalog.damaged_chunks();
        let chunks = state.chunks(self.spec.chunk_sizes);
        let mut write = SnapshotWrite::new(manifest, chunks, existing, damaged.clone(), self.reserve);
        if requested {
            write.verify_reused_chunks();
        }

        let interval = self.schedule.stretch(state.interval());
        let progress = Progress { written: 0, total: state.encoded_bytes(), logged: 0, interval, is_urgent: false };
        self.writer.prepare(write, progress, damaged.clone());
    }

    fn on_request_skipped(&mut self, height: Height) {
        let unmet = self.skipped_request.filter(|earlier| self.newest_agreed() < Some(earlier.height));
        let failures = unmet.map_or(0, |earlier| earlier.failures + u32::from(self.has_attempt_above(earlier.height)));
        self.skipped_request = Some(SkippedRequest { height, failures });
    }

    /// Returns whether this replica has skipped a requested point, could take another one now, and knows of no agreed
    /// snapshot that meets the request. An idle service reaches no further point by itself.
    pub fn owes_snapshot(&self, consensus: &impl ConsensusView) -> bool {
        let Some(SkippedRequest { height: skipped, failures }) = self.skipped_request else { return false };
        if failures >= MAKE_UPS_MAX || self.writer.is_busy() || self.has_attempt_above(skipped) {
            return false;
        }
        self.known_agreed(consensus).iter().all(|snapshot| snapshot.block.height < skipped)
    }

    /// Returns whether this process has started to write a snapshot above `height`.
    pub fn has_attempt_above(&self, height: Height) -> bool {
        self.last_attempt.0 > height
    }

    /// Returns whether the leader may propose a snapshot command now.
    ///
    /// The leader backs off while its last snapshot awaits agreement, because too few replicas are probably up for
    /// another one to help. A halted leader does not: it cannot answer clients until a quorum agrees on a snapshot, so
    /// a longer pause would extend the outage by minutes after its cause, such as a full disk, is resolved.
    pub fn admit_proposal(&mut self, now: Moment, is_halted: bool) -> bool {
        self.proposals.observe_halt(is_halted);
        let backs_off = self.catalog.awaits_agreement() && !is_halted;
        !self.writer.is_busy() && self.proposals.admit(now, backs_off)
    }

    pub fn on_chunk_written(&mut self, mut write: Box<SnapshotWrite>) {
        for error in write.take_found_damaged() {
            self.record_damage(&error);
            self.writer.on_chunk_rewritten(error.damaged_chunk());
        }
        if self.writer.is_cancelled() {
            self.abort_write();
        } else {
            self.writer.on_step(write);
        }
    }

    /// Handles a completed write. Returns whether the snapshot was added and should be announced.
    #[must_use]
    pub fn on_taken(&mut self, snapshot: Arc<Snapshot>) -> bool {
        if self.writer.is_cancelled() {
            self.abort_write();
            return false;
        }
        let report = self.writer.finish();
        // Damage that anything else has found since the write began has not been repaired by it.
        for chunk in report.not_reused.into_iter().filter(|chunk| snapshot.has(*chunk)) {
            self.catalog.mark_chunk_repaired(chunk);
        }
        self.catalog.add_taken(snapshot, report.kept_up);
        self.on_snapshot_added();
        true
    }

    pub fn on_write_failed(&mut self, error: &SnapshotError) {
        if !self.writer.is_cancelled() {
            self.record_error(error);
            self.failed_writes += 1;
            // The disk may be full.
            self.sweeper.set_keep_loose(false);
        }
        self.abort_write();
    }

    fn abort_write(&mut self) {
        self.writer.abort();
        self.sweeper.request();
    }

    fn on_snapshot_added(&mut self) {
        self.last_error = None;
        self.failed_writes = 0;
        self.sweeper.request();
        self.prune();
    }
}

// Answering peers.
impl Snapshots {
    /// Handles the list of snapshots that a peer has on its disk.
    pub fn on_announcement(
        &mut self,
        from: Slot,
        mut announced: Vec<SnapshotRef>,
        wants_reply: bool,
        log_base: Height,
        out: &mut OutputBuffer,
    ) {
        announced.truncate(KEPT_MAX);
        let local = self.announceable();
        let conflicts = |local: &&SnapshotRef| {
            announced.iter().any(|other| other.block.height == local.block.height && other.manifest != local.manifest)
        };
        if let Some(conflict) = local.iter().find(conflicts) {
            self.last_error = Some(format!("{from} has a different state at height {}", conflict.block.height));
        }
        if wants_reply {
            out.send(from, PeerMessage::Snapshots { kept: local, wants_reply: false, wants_snapshot: false });
        }
        if let Some(transfer) = self.fetcher.transfer_mut()
            && announced.contains(&transfer.snapshot())
        {
            transfer.add_source(from);
        }
        self.announcements.record(from, announced, log_base);
    }

    /// The snapshots that this replica lists in its announcements.
    pub(super) fn announceable(&self) -> Vec<SnapshotRef> {
        self.catalog.announceable()
    }

    /// Queues a peer's request for a manifest or a chunk.
    pub fn on_chunk_request(&mut self, now: Moment, from: Slot, digest: Digest) {
        self.server.on_request(now, from, digest, &self.catalog);
    }

    pub fn on_chunk_read(
        &mut self,
        to: Slot,
        digest: Digest,
        bytes: Result<Bytes, SnapshotError>,
        out: &mut OutputBuffer,
    ) {
        // A damaged chunk does not affect the state in memory. An older snapshot is offered until it is repaired.
        if let Err(error) = &bytes {
            self.record_damage(error);
        }
        self.server.send_chunk(to, digest, bytes.ok(), out);
    }
}

// Fetching snapshots.
impl Snapshots {
    /// Extends the timeouts of the transfer in progress by this many microseconds.
    pub fn set_network_delay(&mut self, delay: u64) {
        self.chunks.search.network_delay = delay;
        if let Some(transfer) = self.fetcher.transfer_mut() {
            transfer.network_delay = delay;
        }
    }

    pub fn on_peer_disconnected(&mut self, peer: Slot) {
        self.chunks.search.on_disconnected(peer);
        if let Some(transfer) = self.fetcher.transfer_mut() {
            transfer.on_disconnected(peer);
        }
    }

    /// Handles a manifest or a chunk from a peer. `bytes` is `None` if the peer does not have it.
    pub fn on_chunk(&mut self, now: Moment, from: Slot, digest: Digest, bytes: Option<Bytes>, out: &mut OutputBuffer) {
        self.take_damaged_chunk(from, digest, bytes.as_ref(), out);
        let had_manifest = self.fetcher.transfer().and_then(Transfer::manifest).is_some();
        if self.sweeper.is_running() && !had_manifest {
            // The sweep may be removing chunks that this manifest lists. The manifest is requested again later.
            return;
        }
        if let Some(bytes) = &bytes {
            self.base_fetch.on_reply(now, from, digest, bytes, out);
        }
        let Some(transfer) = self.fetcher.transfer_mut() else { return };
        transfer.on_reply(now, from, digest, bytes, |chunk| self.catalog.has_intact_chunk(chunk));
        if !had_manifest && transfer.manifest().is_some() {
            // It is now known which leftovers of earlier attempts are useless. They are removed before more chunks
            // arrive.
            self.sweeper.set_keep_loose(false);
            self.sweeper.request();
        }
    }

    pub fn on_chunks_stored(
        &mut self,
        now: Moment,
        chunks: &[Digest],
        loading: Loading,
        result: Result<(), SnapshotError>,
    ) {
        self.fetcher.return_loading(loading);
        let is_installing = self.fetcher.is_installing();
        match (result, self.fetcher.transfer_mut()) {
            (Ok(()), transfer) => {
                self.catalog.add_loose(chunks.iter().copied().collect());
                for chunk in chunks {
                    self.catalog.mark_chunk_repaired(*chunk);
                }
                if let Some(transfer) = transfer {
                    transfer.on_stored(chunks);
                }
            }
            (Err(error), Some(_)) if !is_installing => {
                self.abort_fetch(now, Some(&error));
                self.fetcher.back_off(now);
            }
            // The transfer has ended for another reason in the meantime. If the next one is being installed, only that
            // job may end it, because a sweep would then remove its files.
            (Err(_), _) => {}
        }
    }

    pub fn on_installed(&mut self, snapshot: Arc<Snapshot>) {
        self.fetcher.finish();
        self.schedule.restart();
        self.catalog.add_installed(snapshot);
        self.on_snapshot_added();
    }

    pub fn on_install_failed(&mut self, now: Moment, error: &SnapshotError) {
        self.abort_fetch(now, Some(error));
        if error.damaged_chunk().is_some() {
            // The next attempt fetches only this chunk again.
            self.record_damage(error);
        } else if error.is_corruption() {
            // It is not known which chunk is at fault, so the next attempt fetches them all again.
            self.catalog.mark_loose_damaged();
        } else {
            // The failure is local and the chunks are fine. A pending sweep must not remove them.
            self.sweeper.set_keep_loose(true);
            self.fetcher.back_off(now);
        }
    }

    /// Ends the current transfer, because of `error` or else because no source is left.
    pub(super) fn abort_fetch(&mut self, now: Moment, error: Option<&SnapshotError>) {
        let Some(snapshot) = self.fetcher.abort(now) else { return };
        // Its holders may be down while other peers have an older snapshot. Live holders will announce it again.
        self.announcements.clear_holders(snapshot);
        self.last_error = Some(match error {
            Some(error) => error.to_string(),
            None => format!("no peer sends {snapshot}; this replica keeps retrying while it lags"),
        });
    }

    /// Handles the end of a manifest-only fetch. Returns the height up to which the log is to be compacted.
    #[must_use]
    pub fn on_base_stored(
        &mut self,
        snapshot: Arc<Snapshot>,
        result: Result<(), SnapshotError>,
        health: StateHealth,
        chain: &Chain,
    ) -> Option<Height> {
        self.base_fetch.finish();
        if let Err(error) = result {
            self.record_error(&error);
            return None;
        }
        self.sweeper.request();

        // In the meantime the replica may have regained a state, or begun to fetch one, that needs the log below.
        let block = snapshot.reference.block;
        let fetches_older =
            self.fetcher.transfer().is_some_and(|transfer| transfer.snapshot().block.height < block.height);
        if !health.stuck || fetches_older || !chain.holds(block) {
            return None;
        }
        self.catalog.add_base(snapshot);
        Some(block.height)
    }
}

// Maintenance.
impl Snapshots {
    pub fn on_repaired(&mut self, now: Moment, outcome: RepairOutcome) {
        self.repairer.finish(now, &outcome);
        self.on_chunks_repaired(outcome.repaired);
    }

    pub fn on_swept(&mut self, now: Moment, swept: Swept, out: &mut OutputBuffer) {
        let Swept { rest, removed, loose, error, manifests_remain } = swept;
        self.sweeper.on_scanned();
        self.catalog.add_loose(loose);
        // A chunk that was stored after the sweep was planned may be among those that it removes.
        self.catalog.remove_loose(removed);
        if let Some(error) = error {
            self.record_error(&error);
        }
        if manifests_remain {
            // The next startup would use a leftover manifest, whereas leftover chunks only waste space.
            self.sweeper.retry_later(now);
        }
        if rest.is_empty() {
            self.sweeper.finish();
        } else {
            out.start_job(Job::Sweep(Sweep::Remove(rest)));
        }
    }
}
