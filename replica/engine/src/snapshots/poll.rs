//! The work that the snapshot component does in a poll. The engine calls these methods in the order of this file.

use std::collections::BTreeSet;
use std::sync::Arc;

use lockstep_consensus::Moment;
use lockstep_machine::Executor;
use lockstep_types::{FaultModel, Height, LogTime, Slot, SnapshotRef, planted};
use lockstep_wal::Disk;

use super::pace::{Progress, Turn};
use super::repairer::RepairMethod;
use super::server::BYZANTINE_BYTES_PER_SECOND;
use super::transfer::{Transfer, TransferStep};
use super::{Snapshots, StateHealth};
use crate::consensus::ConsensusView;
use crate::jobs::{ChunkRepair, Job, Sweep};
use crate::log::Log;
use crate::message::PeerMessage;
use crate::output::OutputBuffer;
use crate::snapshot_files::Loading;

/// The members that receive an announcement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    /// The members that are not known to have the newest local snapshot.
    Unconfirmed,
    /// All members. A new snapshot is announced this way, because a faster member has asked for it too early and would
    /// not learn of it otherwise.
    All,
}

impl Snapshots {
    pub fn is_announcement_due(&self, now: Moment) -> bool {
        now >= self.announcements.deadline()
    }

    /// Rereads the damaged chunks that could not be repaired from the state.
    pub fn reread_damaged(&mut self, now: Moment, health: StateHealth, log_base: Height, out: &mut OutputBuffer) {
        self.start_repair(now, None, health, log_base, out);
    }

    /// Announces the local snapshots. With `wants_new`, this also asks the leader to have a new snapshot taken.
    pub fn announce(
        &mut self,
        now: Moment,
        audience: Audience,
        wants_new: bool,
        health: StateHealth,
        consensus: &impl ConsensusView,
        out: &mut OutputBuffer,
    ) {
        self.announcements.schedule(now.plus(self.options.announce_interval));
        let local = self.announceable();
        let has_no_source = health.needs_snapshot && !self.is_fetching() && self.fetchable(consensus).is_none();
        let doubts_peers = self.doubted_up_to.is_some() && !self.has_peers_with_a_state(consensus);
        let wants_new = wants_new || has_no_source || doubts_peers;

        let members = consensus.config().members().map(|(slot, _)| slot);
        let mut receivers: BTreeSet<Slot> = members.filter(|slot| *slot != consensus.me()).collect();
        if consensus.is_recovering() {
            receivers.extend(self.known_peers(consensus));
        }

        for to in receivers {
            let lacks = |newest: &SnapshotRef| self.announcements.holders(*newest).all(|holder| holder != to);
            let wants_reply = health.needs_snapshot || local.last().is_some_and(lacks);
            if wants_reply || wants_new || audience == Audience::All {
                out.send(to, PeerMessage::Snapshots { kept: local.clone(), wants_reply, wants_snapshot: wants_new });
            }
        }
    }

    /// Marks the snapshots that a quorum has announced as agreed. Returns whether there were new ones.
    #[must_use]
    pub fn update_agreement(&mut self, consensus: &impl ConsensusView) -> bool {
        let (agreed, kept_up) = self.catalog.mark_agreed(|snapshot| {
            let supporters = self.announcements.supporters(snapshot).chain([consensus.me()]);
            consensus.config().is_quorum(supporters) || planted!("snapshot-unagreed")
        });
        if agreed == 0 {
            return false;
        }
        for _ in 0..kept_up {
            self.writer.speed_up();
        }
        // This replica is up to date, so no fetch is going to resume.
        self.sweeper.set_keep_loose(false);
        if self.catalog.take_confirmed_stand_in() {
            // The sweep removes its mark from the inventory.
            self.sweeper.request();
        }
        self.prune();
        true
    }

    /// Serves the requests of peers and releases the snapshots that they and backups have stopped reading. `busy` is
    /// the time for which a state that has spilled has executed blocks.
    pub fn serve(&mut self, now: Moment, health: StateHealth, busy: Option<u64>, out: &mut OutputBuffer) {
        // A tight disk will soon compact the log that the peer needs after this snapshot.
        let load = if self.catalog.is_disk_tight() { None } else { busy };
        self.server.observe_load(now, load);

        let is_byzantine = self.spec.genesis.fault_model == FaultModel::Byzantine;
        let default_rate = is_byzantine.then_some(BYZANTINE_BYTES_PER_SECOND);
        let rate = self.options.serve_bytes_per_second.or(default_rate);
        if planted!("fenced-serves-nothing") && health.fenced {
            self.server.serve(now, &super::Catalog::default(), rate, out);
        } else {
            self.server.serve(now, &self.catalog, rate, out);
        }

        if self.server.expire_idle(now) {
            self.prune();
        }
        if !self.pins.is_empty() {
            self.release_pins(health);
        }
    }

    /// Returns true when consensus must be informed that a fetch has failed.
    #[must_use]
    pub fn take_failed_fetch(&mut self, now: Moment) -> bool {
        self.fetcher.take_failure(now)
    }

    /// Advances the transfer and starts the jobs that are due. `executor` is `None` while a task has it.
    pub fn start_work(
        &mut self,
        now: Moment,
        health: StateHealth,
        consensus: &impl ConsensusView,
        log: &Log<impl Disk>,
        executor: Option<&Executor>,
        out: &mut OutputBuffer,
    ) {
        if self.catalog.has_unrecorded_agreement() {
            self.sweeper.request();
        }
        self.fetch_damaged(now, consensus, out);
        let is_state_in_doubt = health.halted || health.fenced;
        for loading in self.fetcher.take_abandoned(is_state_in_doubt) {
            out.start_job(Job::Discard(Box::new(loading)));
        }
        if !self.sweeper.is_running() {
            self.advance_transfer(now, consensus, executor.filter(|_| !is_state_in_doubt), out);
        }

        let is_write_waiting = self.writer.awaits_block(consensus.durable_height());
        if is_write_waiting && self.delays_compaction() && self.is_log_too_long(log) {
            // The sweep waits for the write, the write for the log, and the log perhaps for the compaction.
            self.writer.cancel();
        }
        // Until the log has durably recorded its new base, a restart needs the snapshots of the old one.
        if self.sweeper.is_due(now) && log.is_base_durable() {
            self.start_sweep(out);
        }

        if executor.is_some() {
            self.start_repair(now, executor, health, consensus.log_base(), out);
        }
        self.update_doubt(health, consensus);
        if self.base_fetch.poll_idle(now)
            && health.stuck
            && self.is_log_too_long(log)
            && self.may_give_up_pieces(health, consensus)
        {
            self.fetch_base(now, consensus, out);
        }
    }

    /// Returns whether the local snapshots and blocks may go on the peers' word that they have a newer snapshot.
    ///
    /// Whatever has damaged this replica may have hit the peers too, which announce a snapshot until they notice. The
    /// local pieces may then be the last intact ones, so they stay until a whole snapshot has arrived. A tight disk
    /// has no room for that. It waits for a snapshot from after the damage, which only peers with a state can take.
    fn may_give_up_pieces(&self, health: StateHealth, consensus: &impl ConsensusView) -> bool {
        !self.needs_pieces(health, consensus.log_base()) || self.has_peers_with_a_state(consensus)
    }

    fn needs_pieces(&self, health: StateHealth, log_base: Height) -> bool {
        let may_have_damage =
            self.is_verifying() || self.catalog.has_damaged_chunk() || self.catalog.has_lost_manifest();
        // The last chunk of a local snapshot has been repaired, and the state is about to be loaded from it.
        let awaits_load = health.has_no_state && self.catalog.offer(log_base).is_some();
        may_have_damage || awaits_load
    }

    /// Notes how high the peers' snapshots from before the damage may be, while a tight disk has to keep its pieces.
    #[inline]
    fn update_doubt(&mut self, health: StateHealth, consensus: &impl ConsensusView) {
        if !health.stuck || !self.catalog.is_disk_tight() || !self.needs_pieces(health, consensus.log_base()) {
            self.doubted_up_to = None;
            return;
        }
        if self.doubted_up_to.is_none() {
            // The log of a replica that lags can end below those snapshots. A Byzantine peer could name any height.
            let is_crash_model = self.spec.genesis.fault_model == FaultModel::Crash;
            let is_credible = |snapshot: &SnapshotRef| is_crash_model || self.is_trusted(*snapshot, consensus);
            let newest = self.announcements.known().rfind(is_credible);
            let head = consensus.chain().head();
            self.doubted_up_to = newest.map(|snapshot| snapshot.block.height.max(head.height));
        }
    }

    /// Returns whether the peers have agreed on a snapshot since this replica has begun to doubt their old ones.
    fn has_peers_with_a_state(&self, consensus: &impl ConsensusView) -> bool {
        let Some(doubted) = self.doubted_up_to else { return false };
        self.newest_on_peers(consensus, |snapshot| snapshot.block.height > doubted).is_some()
    }

    /// Starts the next step of the snapshot that is being written, unless it must wait.
    pub fn continue_write(
        &mut self,
        now: Moment,
        time: LogTime,
        consensus: &impl ConsensusView,
        out: &mut OutputBuffer,
    ) {
        let not_before = |progress: Progress| {
            self.pace.next_step(now, time, Turn::of(consensus.me(), consensus.config()), &progress)
        };
        let is_disk_tight = self.catalog.is_disk_tight();
        if !self.sweeper.is_running()
            && let Some(write) = self.writer.start(now, consensus.durable_height(), is_disk_tight, not_before)
        {
            out.start_job(Job::Write(write));
        }
    }

    fn advance_transfer(
        &mut self,
        now: Moment,
        consensus: &impl ConsensusView,
        state: Option<&Executor>,
        out: &mut OutputBuffer,
    ) {
        if let Some(transfer) = self.fetcher.transfer_mut() {
            transfer.look_ahead(|chunk| self.catalog.has_intact_chunk(chunk));
        }
        while let Some(step) = self.fetcher.next_step(now, || consensus.leader(now)) {
            let start_loading = |manifest| match state.and_then(Executor::known_base) {
                Some(base) => Loading::knowing(manifest, &self.spec, base, self.catalog.existing(consensus.log_base())),
                None => Loading::new(manifest, &self.spec),
            };
            match step {
                TransferStep::Request(peer, digest) => out.send(peer, PeerMessage::FetchChunk { digest }),
                TransferStep::Store(chunks) => {
                    let (loading, loadable) = self.fetcher.take_loading(start_loading);
                    out.start_job(Job::StoreChunks { chunks, reserve: self.reserve, loading, loadable });
                }
                TransferStep::Install => {
                    let (loading, _) = self.fetcher.take_loading(start_loading);
                    out.start_job(Job::Install(loading));
                }
                TransferStep::Fail => self.abort_fetch(now, None),
            }
        }
    }

    /// Starts a sweep, unless some operation needs files that the sweep would not know about.
    fn start_sweep(&mut self, out: &mut OutputBuffer) {
        let transfer = self.fetcher.transfer();
        let fetching = transfer.and_then(Transfer::manifest);
        let awaits_manifest = transfer.is_some() && fetching.is_none();
        if awaits_manifest || self.writer.is_busy() || self.fetcher.is_installing() || self.base_fetch.is_storing() {
            return;
        }
        let mut retained = self.catalog.start_sweep(fetching.cloned(), self.sweeper.keeps_loose());
        retained.snapshots.extend(self.pins.iter().map(|pin| Arc::clone(&pin.snapshot)));
        retained.volume = self.spec.spill.as_ref().map(|(volume, _)| Arc::clone(volume));
        self.sweeper.start();
        out.start_job(Job::Sweep(Sweep::Scan(retained)));
    }

    /// Starts to repair damaged chunks from `state`, or only to reread them if it is `None`.
    ///
    /// Normally a peer's copy or the next snapshot repairs them. This is for the case that no peer has one and no
    /// snapshot is left to offer: on an idle service, a lagging peer would wait for the next one indefinitely.
    pub fn start_repair(
        &mut self,
        now: Moment,
        state: Option<&Executor>,
        health: StateHealth,
        log_base: Height,
        out: &mut OutputBuffer,
    ) {
        let damaged = self.catalog.damaged_chunks();
        let is_busy = self.repairer.is_running() || self.writer.is_busy();
        let is_state_suspect = health.halted && state.is_some();
        if damaged.is_empty() || is_state_suspect || is_busy || self.catalog.offer(log_base).is_some() {
            return;
        }
        if !self.chunks.search.has_failed() {
            return;
        }
        let method = if state.is_some() { RepairMethod::FromState } else { RepairMethod::Reread };
        let in_use = damaged.iter().copied().filter(|chunk| self.catalog.uses_chunk(*chunk));
        if let Some(chunks) = self.repairer.start(now, method, in_use) {
            let state = state.map(|executor| executor.freeze().chunks(self.spec.chunk_sizes));
            out.start_job(Job::Repair(Box::new(ChunkRepair::new(state, chunks, self.reserve))));
        }
    }

    /// Requests the manifest of the newest agreed snapshot up to which the log could be compacted.
    fn fetch_base(&mut self, now: Moment, consensus: &impl ConsensusView, out: &mut OutputBuffer) {
        let highest = consensus.durable_height().min(consensus.committed().height);
        let heights = consensus.log_base().next()..=highest;
        let suitable =
            |snapshot: SnapshotRef| heights.contains(&snapshot.block.height) && consensus.chain().holds(snapshot.block);
        if let Some((snapshot, holders)) = self.newest_on_peers(consensus, suitable) {
            self.base_fetch.request(now, snapshot, self.spec.genesis.service, &holders, out);
        }
    }

    /// Returns the height up to which the log can be compacted: that of the oldest retained snapshot. Within the
    /// retention limit, the blocks also stay that archivers or a leader's responsive followers still need.
    pub fn compaction_height(
        &self,
        now: Moment,
        health: StateHealth,
        consensus: &impl ConsensusView,
        log: &Log<impl Disk>,
    ) -> Option<Height> {
        // A rebuild replays the log from an older snapshot. `base_fetch` bounds the log of a replica that stays halted.
        if health.halted {
            return None;
        }
        let floor = self.catalog.retention_floor();
        if floor <= consensus.log_base() || self.delays_compaction() {
            return None;
        }
        // If the snapshots turn out to be damaged, the log is the only way back to a state.
        let can_keep_log = !self.catalog.is_disk_tight() && !self.schedule.exceeds_memory(log.blocks());
        if self.is_verifying() && can_keep_log {
            return None;
        }
        if self.is_log_too_long(log) {
            return Some(floor);
        }

        let mut height = self.holds.heights(now).fold(floor, Height::min);
        for (slot, _) in consensus.config().members() {
            if let Some((acknowledged, is_responsive)) = consensus.acknowledged(slot, now)
                && is_responsive
            {
                height = height.min(acknowledged);
            }
        }
        Some(height)
    }

    /// Returns whether a sweep must first remove a snapshot that was dropped without agreement. After the compaction, a
    /// restart could take that snapshot for an agreed base.
    fn delays_compaction(&self) -> bool {
        self.sweeper.has_unagreed_below(self.catalog.retention_floor())
    }

    /// Returns whether the log must be compacted even if a replica could still use it.
    fn is_log_too_long(&self, log: &Log<impl Disk>) -> bool {
        self.catalog.is_disk_tight()
            || self.schedule.exceeds_retention(self.options.retain_bytes, log.bytes(), log.blocks())
    }

    /// Passes newly found damage on to the host.
    pub fn report_damage(&mut self, out: &mut OutputBuffer) {
        out.report_damage(self.unreported.drain(..));
    }
}
