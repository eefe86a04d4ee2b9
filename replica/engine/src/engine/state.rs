//! Carries out what the snapshot and divergence components request from each other, from consensus and from the
//! executor.
//!
//! The state is replaced here if a peer's snapshot is installed, a suspect state is rebuilt, or a replica without a
//! state can read a local snapshot. The module `lost_state` handles a file that fails.

use std::sync::Arc;

use lockstep_consensus::Moment;
use lockstep_machine::{Executor, VolumeEvents};
use lockstep_wal::Disk;

use super::Engine;
use crate::client::Refusal;
use crate::consensus::ConsensusView;
use crate::divergence::{Action, LoadPurpose};
use crate::jobs::Job;
use crate::model::{Model, Notice};
use crate::snapshot_files::SnapshotError;
use crate::snapshot_files::manifest::{Manifest, Snapshot};
use crate::snapshots::Audience;
use crate::spill::Situation;

impl<D: Disk> Engine<D> {
    /// Runs the due work of the snapshot component.
    pub(super) fn poll_snapshots(&mut self, now: Moment) {
        let health = self.divergence.health();

        if !self.is_reading_state_back() {
            self.snapshots.continue_verification(&mut self.out);
        }
        self.snapshots.observe_runs(self.execution.summary());
        if self.needs_vouched_snapshot() {
            self.snapshots.fetch_vouched(&self.model);
        }
        if self.snapshots.is_announcement_due(now) {
            // A difference may have appeared during another dispute, or on a peer that has since become a voter.
            self.check_snapshots(now);
            if self.wants_snapshots(now) {
                self.propose_snapshot(now);
            }
            self.snapshots.reread_damaged(now, health, self.model.log_base(), &mut self.out);
            self.reopen_way_in();
            self.announce_snapshots(now, Audience::Unconfirmed);
        }

        // Agreement determines which snapshot is offered and how far the log is compacted.
        if self.snapshots.update_agreement(&self.model) {
            self.divergence.on_snapshot_agreed();
        }
        let offer = self.snapshots.catalog().offer(self.model.log_base());
        if offer != self.model.offered_snapshot() {
            self.notify(now, Notice::Offer(offer));
        }

        let has_spilled = self.execution.summary().has_spilled;
        let busy_time = if has_spilled { Some(self.execution.busy_time()) } else { None };
        self.snapshots.serve(now, health, busy_time, &mut self.out);
        if self.snapshots.take_failed_fetch(now) {
            self.notify(now, Notice::InstallFailed);
        }
        self.snapshots.start_work(now, health, &self.model, &self.log, self.execution.executor(), &mut self.out);
        if self.snapshots.is_writing() {
            self.snapshots.continue_write(now, self.clock.read(now).time, &self.model, &mut self.out);
        }

        if let Some(height) = self.snapshots.compaction_height(now, health, &self.model, &self.log) {
            self.compact_applied(now, height);
        }
        self.snapshots.report_damage(&mut self.out);
    }

    /// Returns whether the state is known to be rebuilding, or is still catching up with the writes of that time.
    #[inline]
    pub(super) fn is_replaying(&self) -> bool {
        let is_below_floor = self.execution.blocks_to_rebuild().is_some_and(|blocks| blocks > 0);
        is_below_floor || self.backlog() > self.ready_lag_max()
    }

    /// Returns whether a warm-up or a replay reads the state's files, and needs the disk more urgently than a
    /// verification does.
    #[inline]
    fn is_reading_state_back(&self) -> bool {
        let replays_on_disk = self.is_replaying() && self.execution.summary().has_spilled && self.execution.is_busy();
        replays_on_disk || self.spill.is_warming_up()
    }

    /// Returns whether the replica fetches a snapshot to catch up, and not just to serve it to its peers.
    #[inline]
    pub(super) fn awaits_newer_state(&self) -> bool {
        self.snapshots.is_fetching_above(self.execution.applied())
    }

    /// Returns whether the peers of a Byzantine replica have compacted the blocks that it lacks.
    fn needs_vouched_snapshot(&self) -> bool {
        let Model::Byzantine(byzantine) = &self.model else { return false };
        byzantine.replica().needs_snapshot() && byzantine.replica().trusts_epoch()
    }

    /// Returns whether new snapshots are overdue or owed, or needed to replace damaged files, to return space or to
    /// complete a mirror. A halted replica does not compact its log, so it wants them only for a comparison.
    pub(super) fn wants_snapshots(&self, now: Moment) -> bool {
        if self.divergence.awaits_snapshot() {
            return true;
        }
        if self.divergence.is_halted() {
            return false;
        }
        // In the crash model, the space report carries this wish.
        let needs_space = self.is_byzantine() && self.space.wants_snapshot();
        let is_overdue = self.snapshots.is_overdue(self.execution.summary());
        let keeps_garbage = self.snapshots.keep_garbage(self.execution.summary());
        // One attempt is enough. A mirror is not worth snapshots of the whole service that keep failing here.
        let needs_base = self.spill.lacks_base_since().is_some_and(|since| !self.snapshots.has_attempt_above(since));
        needs_space
            || is_overdue
            || keeps_garbage
            || needs_base
            || self.snapshots.owes_snapshot(&self.model)
            || self.scrubber.wants_snapshots(now, &self.log, &self.snapshots)
    }

    /// Tells the peers which snapshots this replica keeps, and whether it wants a new one.
    pub(super) fn announce_snapshots(&mut self, now: Moment, audience: Audience) {
        let health = self.divergence.health();
        let wants_snapshot =
            self.wants_snapshots(now) || (self.needs_vouched_snapshot() && !self.snapshots.is_fetching());
        self.snapshots.announce(now, audience, wants_snapshot, health, &self.model, &mut self.out);
    }

    /// On the leader, queues a command that makes all replicas take a snapshot. An idle service would otherwise never
    /// reach the next snapshot point.
    pub(super) fn propose_snapshot(&mut self, now: Moment) {
        let is_halted = self.divergence.is_halted();
        let may_propose = self.model.is_leader() && (!is_halted || self.divergence.awaits_snapshot());
        if !may_propose {
            return;
        }
        // A halted leader does not queue the command, so it must not start the pause while consensus takes no block.
        if is_halted && matches!(&self.model, Model::Crash(crash) if !crash.consensus.can_propose()) {
            return;
        }
        let is_admitted = self.has_log_outgrown_snapshot() || self.snapshots.admit_proposal(now, is_halted);
        if !is_admitted {
            return;
        }
        match self.split() {
            (Model::Byzantine(byzantine), _) => byzantine.request_snapshot(),
            (Model::Crash(crash), mut cx) if is_halted => crash.propose_only_snapshot(now, &mut cx),
            (Model::Crash(crash), _) => crash.requests.queue_snapshot_command(),
        }
    }

    /// Acts on what has happened to the files of the state, and runs the due work of the spill component.
    #[inline]
    pub(super) fn poll_spill(&mut self, now: Moment) {
        if self.execution.is_busy() {
            return;
        }
        if let Some(events) = self.spill.volume().take_events() {
            self.on_volume_events(now, events);
        }
        self.poll_lost_state(now);
        if self.spill.has_new_base() {
            self.snapshots.on_new_base();
        }
        let situation = Situation {
            consensus: &self.model,
            is_disk_tight: self.snapshots.is_disk_tight(),
            is_disk_full: self.space.is_disk_full(),
            is_halted: self.divergence.is_halted(),
            is_rebuilding: self.execution.is_rebuilding(),
            is_replaying: self.is_replaying(),
            busy_time: self.execution.busy_time(),
        };
        self.execution.rearrange(|executor| self.spill.poll(now, executor, &situation, &mut self.out));

        // The rest of the memory could be gone before the host measures again.
        if self.spill.is_exhausted(self.execution.summary())
            && let Some(resources) = self.space.measurement_before_exhaustion()
        {
            self.on_measured(now, resources);
        }
    }

    /// Returns whether the current poll has itself released a file of the state or found one unreadable, so that
    /// [`Self::poll_spill`] should run again.
    pub(super) fn has_spill_work(&self) -> bool {
        self.spill.volume().has_events() && !self.execution.is_busy()
    }

    fn on_volume_events(&mut self, now: Moment, VolumeEvents { released, faults }: VolumeEvents) {
        self.spill.on_released(&released);
        self.snapshots.on_released(&released);
        for fault in faults {
            // The reader may have had an older copy of the state.
            let is_needed = self.execution.executor().is_some_and(|executor| executor.reads_from(fault.file));
            let error = fault.into();
            self.spill.on_fault();
            self.snapshots.record_damage(&error);
            if is_needed {
                self.give_up_state(now, &error);
            }
        }
    }

    /// Runs the due work of the divergence component. Each part sees the results of the previous part's action.
    pub(super) fn poll_divergence(&mut self, now: Moment) {
        if self.execution.is_busy() {
            return;
        }
        self.check_digests(now);
        let action = self.divergence.advance(now, &self.model, &self.snapshots, &mut self.out);
        self.perform(now, action);
        self.divergence.retry_load(now, &self.snapshots, &mut self.out);
        self.divergence.send_messages(now, &self.model, &mut self.out);
    }

    /// Compares the local execution digests with those of the peers.
    pub(super) fn check_digests(&mut self, now: Moment) {
        let applied = self.execution.applied();
        let action = self.divergence.check_digests(now, applied, &self.model, &self.snapshots, &mut self.out);
        self.perform(now, action);
    }

    /// Compares the local snapshots with those that the peers have announced.
    pub(super) fn check_snapshots(&mut self, now: Moment) {
        if self.execution.is_busy() {
            self.snapshots_unchecked = true;
            return;
        }
        let action = self.divergence.check_snapshots(now, &self.model, &self.snapshots, &mut self.out);
        self.perform(now, action);
    }

    /// Carries out a request of the divergence component.
    pub(super) fn perform(&mut self, now: Moment, action: Option<Action>) {
        let Some(action) = action else { return };
        match action {
            Action::Fence { discard } => {
                self.update_fence(now);
                if let Some(requests) = self.model.requests() {
                    requests.refuse_reads(Refusal::Fenced, &mut self.out);
                }
                if let Some(suspect) = discard {
                    self.perform(now, Some(Action::DiscardSnapshots(suspect)));
                }
            }
            Action::Unfence => self.update_fence(now),
            Action::DiscardSnapshots(suspect) => {
                self.snapshots.discard(suspect, self.model.log_base());
                // The peers would otherwise keep comparing their snapshots with the discarded ones.
                self.announce_snapshots(now, Audience::All);
            }
            Action::FetchSnapshot => self.snapshots.fetch_agreed(&self.model),
            Action::ResetState(executor) => {
                self.set_state(now, *executor);
                self.out.report_rebuilt(self.execution.applied());
                self.step_applied(now);
            }
        }
    }

    /// Adopts a peer's snapshot, which is now durable on the local disk.
    pub(super) fn on_snapshot_installed(&mut self, now: Moment, installed: Arc<Snapshot>, executor: Executor) {
        let snapshot = installed.reference;
        let block = snapshot.block;
        let log_time = installed.manifest.log_time;
        let configuration = installed.manifest.configuration.clone();
        self.snapshots.on_installed(installed);

        // The replica may have applied blocks beyond the snapshot during the transfer, or fetched it for its peers.
        let replaces_state = block.height > self.execution.applied() || self.divergence.health().needs_snapshot;
        if replaces_state {
            self.replace_state(now, executor);
            self.out.report_installed(snapshot);
        }
        // The log is of use only if it contains the snapshot's block, or starts at or above it.
        let keeps_log = self.model.chain().holds(block) || self.model.log_base() >= block.height;
        if !keeps_log {
            if let Model::Crash(crash) = &mut self.model {
                crash.check_dropped(block, &self.log);
            }
            self.log.start_above(block.height);
        }
        self.notify(now, Notice::Installed { snapshot, log_time, configuration });
        self.step_applied(now);
        if replaces_state {
            self.restart_comparison(now);
        }
    }

    /// Handles the result of loading a local snapshot for the divergence component.
    pub(super) fn on_snapshot_loaded(
        &mut self,
        now: Moment,
        manifest: &Manifest,
        loaded: Result<Box<Executor>, SnapshotError>,
    ) {
        let height = manifest.block.height;
        let purpose = self.divergence.on_load_finished(now, height);
        match (purpose, loaded) {
            (Some(LoadPurpose::Rebuild), Ok(executor)) => {
                let action = self.divergence.replay_from(executor);
                self.perform(now, Some(action));
            }
            (Some(LoadPurpose::Rebuild), Err(error)) => {
                self.snapshots.mark_unreadable(manifest, &error);
                let action = self.divergence.load_trusted_state(now, &self.model, &self.snapshots, &mut self.out);
                self.perform(now, action);
            }
            (Some(LoadPurpose::Restore), Ok(executor)) => {
                if self.snapshots.mark_readable(manifest) {
                    self.restore_state(now, *executor);
                }
            }
            (Some(LoadPurpose::Restore), Err(_)) | (None, _) => {}
        }
    }

    /// Gives a replica without a state one from its own disk.
    pub(super) fn restore_state(&mut self, now: Moment, executor: Executor) {
        self.replace_state(now, executor);
        self.out.report_rebuilt(self.execution.applied());
        self.step_applied(now);
        self.restart_comparison(now);
    }

    /// Handles the end of a manifest-only fetch, which lets a fenced replica compact its log.
    pub(super) fn on_base_stored(&mut self, now: Moment, snapshot: Arc<Snapshot>, stored: Result<(), SnapshotError>) {
        let health = self.divergence.health();
        if let Some(height) = self.snapshots.on_base_stored(snapshot, stored, health, self.model.chain()) {
            self.compact(now, height);
            self.divergence.on_log_compacted(height);
        }
    }

    /// Replaces the state with that of a snapshot. The blocks that it covers are not executed here, so their outcomes
    /// are unknown.
    fn replace_state(&mut self, now: Moment, executor: Executor) {
        self.set_state(now, executor);
        if let Some(requests) = self.model.requests() {
            requests.on_outcomes_lost(self.execution.applied(), &mut self.out);
        }
    }

    /// Puts a state in the place of the current one. A job frees that, which takes seconds for a large state.
    pub(super) fn set_state(&mut self, now: Moment, executor: Executor) {
        let previous = self.execution.replace(now, executor);
        self.out.start_job(Job::Discard(previous));
    }

    /// Changes a stored value without executing a request, as a flipped bit in memory would. This is for tests of
    /// divergence detection. It does nothing while a task has the state.
    #[doc(hidden)]
    pub fn corrupt_value(&mut self, key: &[u8], value: &[u8]) {
        self.execution
            .rearrange(|executor| lockstep_machine::try_reading(|| executor.corrupt_value(key, value)).is_ok());
    }

    /// Restarts digest comparison from a replaced state, which may end a halt.
    pub(super) fn restart_comparison(&mut self, now: Moment) {
        let action = self.divergence.on_state_replaced(now, self.execution.summary(), &mut self.out);
        self.perform(now, action);
    }
}
