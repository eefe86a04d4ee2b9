//! Gets a state back after one of its files has failed.
//!
//! The failed read has left a block unfinished, so the state in memory is gone. The way back depends on the file:
//!
//! | File | Way back | Cost |
//! |---|---|---|
//! | A chunk that a peer has | Fetch it, and reopen the checkpoint | A replay of a few seconds |
//! | Any other chunk, or a pack | Load or fetch a snapshot | The whole state, and the log after the snapshot |
//!
//! The replica is halted without a state in both cases, as after a start without a readable snapshot.

use std::collections::BTreeSet;

use lockstep_consensus::Moment;
use lockstep_machine::Executor;
use lockstep_types::Digest;
use lockstep_wal::Disk;

use super::Engine;
use crate::consensus::ConsensusView;
use crate::jobs::Job;
use crate::snapshot_files::SnapshotError;

/// The microseconds for which a replica waits for a chunk although its peers fail to send it, for each
/// [`cut`](lockstep_machine::ChunkSizes::cut) of its state. That is a second for each GiB. The peers may only be busy,
/// and the long way takes several times as long.
const PATIENCE_PER_CUT: u64 = 250;

/// The progress on the way back to the checkpoint.
#[derive(Debug, Default)]
pub(super) struct Shortcut {
    stage: Option<Stage>,
    /// The chunks for which it has been taken. If one fails again, its index may be wrong, which only a load replaces.
    tried: BTreeSet<Digest>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Fetching { chunk: Digest, patient_until: Moment },
    Reopening,
}

impl<D: Disk> Engine<D> {
    /// Continues without a state, and starts on the way back.
    pub(super) fn give_up_state(&mut self, now: Moment, cause: &SnapshotError) {
        let chunk = cause.damaged_chunk();
        if chunk.is_some() {
            self.snapshots.verify_all(&mut self.out);
        }
        if !self.divergence.is_halted() {
            // The state was correct, and watchers must not see it go back while it is rebuilt.
            self.execution.keep_view();
            self.choose_way_back(now, chunk);
        }

        self.set_state(now, self.snapshots.spec().initial_state());
        let action = self.divergence.on_state_lost(now, self.model.log_base(), cause.to_string());
        self.perform(now, Some(action));
        self.out.report_rebuilt(self.execution.applied());
        if self.shortcut.stage.is_some() {
            self.divergence.suspend_loads();
        } else {
            self.start_over_if_possible(now);
        }
    }

    /// Takes the shortcut if a peer's copy of the damaged chunk may make the checkpoint usable again.
    fn choose_way_back(&mut self, now: Moment, damaged_chunk: Option<Digest>) {
        self.shortcut.stage = None;
        self.spill.checkpoints.release(None);
        let Some(chunk) = damaged_chunk.filter(|chunk| self.snapshots.catalog().uses_chunk(*chunk)) else { return };
        let has_failed_before = self.shortcut.tried.remove(&chunk);
        let state = self.execution.executor().expect("a state is lost between two tasks");
        if has_failed_before || !self.spill.checkpoints.keep_for_repair(state) {
            return;
        }

        let cuts = self.execution.summary().stats.snapshot_bytes / self.snapshots.spec().chunk_sizes.cut as u64;
        let patient_until = now.plus(cuts * PATIENCE_PER_CUT);
        self.shortcut.tried.insert(chunk);
        self.shortcut.stage = Some(Stage::Fetching { chunk, patient_until });
    }

    /// Replays the whole log, if the replica still has it.
    fn start_over_if_possible(&mut self, now: Moment) {
        if self.divergence.may_start_over() {
            self.step_applied(now);
            self.restart_comparison(now);
        }
    }

    /// Reopens the checkpoint once its chunk is repaired, or gives up on that. The catalog must know of the damage.
    #[inline]
    pub(super) fn poll_lost_state(&mut self, now: Moment) {
        let Some(stage) = self.shortcut.stage else { return };
        if !self.divergence.health().has_no_state {
            // A fetch that was already running has brought a state.
            self.leave_shortcut(now);
            return;
        }
        let Stage::Fetching { chunk, patient_until } = stage else { return };
        if self.snapshots.catalog().has_intact_chunk(chunk) {
            self.shortcut.stage = Some(Stage::Reopening);
            self.out.start_job(Job::ReopenCheckpoint(Box::new(self.snapshots.spec().clone())));
            return;
        }
        let has_waited_in_vain = now >= patient_until && self.snapshots.has_failed_to_fetch(chunk);
        if has_waited_in_vain || !self.snapshots.catalog().uses_chunk(chunk) {
            self.leave_shortcut(now);
        }
    }

    fn leave_shortcut(&mut self, now: Moment) {
        self.shortcut.stage = None;
        self.spill.checkpoints.release(None);
        self.divergence.resume_loads(now);
        self.start_over_if_possible(now);
    }

    pub(super) fn on_checkpoint_reopened(&mut self, now: Moment, state: Option<Box<Executor>>) {
        if self.shortcut.stage != Some(Stage::Reopening) {
            return;
        }
        // The log may have been compacted past the checkpoint.
        let log_base = self.model.log_base();
        let continues = |state: &Executor| state.applied() >= log_base;
        let is_wanted = self.divergence.health().has_no_state;
        let Some(state) = state.filter(|state| is_wanted && continues(state)) else {
            self.leave_shortcut(now);
            return;
        };

        self.shortcut.stage = None;
        self.spill.checkpoints.release(Some(&state));
        self.restore_state(now, *state);
    }
}
