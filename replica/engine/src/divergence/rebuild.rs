//! The transitions that rebuild a suspect state or replace a missing one. [`Stage`] lists the steps of a rebuild.

use lockstep_consensus::Moment;
use lockstep_machine::Executor;
use lockstep_types::{BlockRef, Height, Slot};

use super::halt::{Dispute, Halt, NoState, Stage, Subject};
use super::verdict::Mismatch;
use super::writes::KeySearch;
use super::{Action, Divergence};
use crate::consensus::ConsensusView;
use crate::execution::Summary;
use crate::fence::Fence;
use crate::jobs::Job;
use crate::output::OutputBuffer;
use crate::snapshot_files::manifest::Manifest;
use crate::snapshots::{Snapshots, SuspectRange};

/// Microseconds between two searches for a snapshot to fetch.
const FETCH_RETRY: u64 = 1_000_000;
/// The initial and the maximum microseconds between two attempts to load an unreadable snapshot.
const LOAD_PAUSE: u64 = 1_000_000;
const LOAD_PAUSE_MAX: u64 = 64_000_000;

/// The reason why a local snapshot was loaded.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LoadPurpose {
    /// It is the starting point of a replay.
    Rebuild,
    /// It was unreadable at startup and would give the replica a state again.
    Restore,
}

impl Divergence {
    /// Restarts the rebuild of an earlier process that left a fence file.
    pub fn start_fenced(&mut self, now: Moment, Fence { block, exact, digest }: Fence, me: Slot) -> Action {
        // The file does not name the peer that differed.
        let mismatch = Mismatch { block, exact, peer: me, digest };
        let key_search = KeySearch::new(now, None);
        let dispute =
            Dispute { mismatch, subject: Subject::Execution, fenced: true, stage: Stage::Discarding, key_search };
        self.halt = Some(Halt::Disputed(dispute));
        Action::Fence { discard: self.start_rebuild() }
    }

    /// Fences a replica that has an intact log but no readable snapshot for it. This needs no fence file, because the
    /// next startup would find the same situation.
    pub fn start_without_state(&mut self, now: Moment, log_base: Height, why: String) -> Action {
        self.halt = Some(Halt::NoState(NoState {
            log_base,
            why,
            fetch_at: now,
            load_at: Some(now.plus(LOAD_PAUSE)),
            load_pause: LOAD_PAUSE,
            last_loaded: None,
        }));
        self.exchange.clear_local();
        Action::Fence { discard: None }
    }

    /// Handles the loss of the state to a file that cannot be read, in the way that a restart would.
    pub fn on_state_lost(&mut self, now: Moment, log_base: Height, why: String) -> Action {
        match self.halt {
            Some(Halt::Disputed(Dispute { fenced: true, .. })) => Action::Fence { discard: self.start_rebuild() },
            _ => self.start_without_state(now, log_base, why),
        }
    }

    /// Moves a halt to its next stage if that is due.
    #[must_use]
    pub fn advance(
        &mut self,
        now: Moment,
        consensus: &impl ConsensusView,
        snapshots: &Snapshots,
        out: &mut OutputBuffer,
    ) -> Option<Action> {
        if self.fence_retry_at.is_some_and(|retry_at| now >= retry_at) {
            self.fence_retry_at = None;
            let fence = self.halt.as_ref().and_then(Halt::fence);
            out.start_job(Job::UpdateFence(fence));
        }

        match self.halt.as_mut()? {
            // A local snapshot or the checkpoint is on its way, and the memory may not hold a second state.
            Halt::NoState(NoState { load_at: None, fetch_at, .. }) if now >= *fetch_at => {
                *fetch_at = now.plus(FETCH_RETRY);
                None
            }
            Halt::NoState(NoState { fetch_at, .. })
            | Halt::Disputed(Dispute { stage: Stage::Fetching { fetch_at }, .. })
                if now >= *fetch_at =>
            {
                *fetch_at = now.plus(FETCH_RETRY);
                Some(Action::FetchSnapshot)
            }
            // No quorum has formed. A replay may settle the dispute, if there is a state to start it from.
            Halt::Disputed(Dispute { stage: Stage::Waiting { until }, mismatch, .. }) if now >= *until => {
                let base = consensus.chain().base();
                let can_replay = base == BlockRef::GENESIS
                    || snapshots.catalog().trusted_below(mismatch.block, base.height).is_some();
                if can_replay {
                    self.start_rebuild().map(Action::DiscardSnapshots)
                } else {
                    self.fetch_state(now);
                    None
                }
            }
            Halt::Disputed(Dispute { stage: Stage::Discarding, .. }) if snapshots.is_clean() => {
                self.load_trusted_state(now, consensus, snapshots, out)
            }
            Halt::Disputed(_) | Halt::NoState(_) => None,
        }
    }

    /// Gives up on the current state and returns the range of snapshots that must be discarded with it.
    pub(super) fn start_rebuild(&mut self) -> Option<SuspectRange> {
        let Some(Halt::Disputed(dispute)) = &mut self.halt else { return None };
        dispute.stage = Stage::Discarding;
        self.exchange.next_generation();
        if dispute.fenced {
            self.exchange.clear_local();
        }
        Some(SuspectRange { from: dispute.mismatch.block, exact: dispute.mismatch.exact })
    }

    /// Chooses the starting point of the replay: the newest agreed snapshot below the disputed block, or else the
    /// genesis. If the log has been compacted past both, the state is fetched instead.
    #[must_use]
    pub fn load_trusted_state(
        &mut self,
        now: Moment,
        consensus: &impl ConsensusView,
        snapshots: &Snapshots,
        out: &mut OutputBuffer,
    ) -> Option<Action> {
        let dispute = self.dispute()?;
        let base = consensus.chain().base();
        if let Some(manifest) = snapshots.catalog().trusted_below(dispute.mismatch.block, base.height) {
            dispute.stage = Stage::Loading;
            out.start_job(load_job(manifest, snapshots));
            None
        } else if base == BlockRef::GENESIS {
            Some(self.replay_from(Box::new(snapshots.spec().initial_state())))
        } else {
            self.fetch_state(now);
            None
        }
    }

    /// Starts to replay the log on `executor`, up to the disputed block.
    pub fn replay_from(&mut self, executor: Box<Executor>) -> Action {
        self.exchange.restart_local(executor.applied(), executor.digest());
        self.counters.rebuilds += 1;
        if let Some(dispute) = self.dispute() {
            dispute.stage = Stage::Replaying;
        }
        Action::ResetState(executor)
    }

    /// Switches to fetching the state from the peers. [`Self::advance`] then requests the fetch.
    pub(super) fn fetch_state(&mut self, now: Moment) {
        if let Some(dispute) = self.dispute() {
            dispute.stage = Stage::Fetching { fetch_at: now };
            self.exchange.send_soon(now);
            self.needs_verdict = true;
        }
    }

    /// Returns whether the replica has no state, and can start again from the genesis.
    pub fn may_start_over(&self) -> bool {
        matches!(self.halt, Some(Halt::NoState(NoState { log_base: Height::ZERO, .. })))
    }

    /// On a replica without a state, tries to load one of its snapshots, because the disk error may have been
    /// transient or elsewhere. A fetch in progress takes precedence.
    pub fn retry_load(&mut self, now: Moment, snapshots: &Snapshots, out: &mut OutputBuffer) {
        let Some(Halt::NoState(halt)) = &mut self.halt else { return };
        let is_due = halt.load_at.is_some_and(|load_at| now >= load_at);
        if !is_due || snapshots.is_fetching() {
            return;
        }
        let Some(manifest) = snapshots.catalog().next_to_load(halt.log_base, halt.last_loaded) else { return };
        halt.load_at = None;
        halt.last_loaded = Some(manifest.block.height);
        out.start_job(load_job(manifest, snapshots));
    }

    /// Keeps a replica without a state from loading or fetching a snapshot, because it has a quicker way to one.
    pub fn suspend_loads(&mut self) {
        if let Some(Halt::NoState(halt)) = &mut self.halt {
            halt.load_at = None;
        }
    }

    /// Ends that suspension, because the quicker way has failed.
    pub fn resume_loads(&mut self, now: Moment) {
        if let Some(Halt::NoState(halt)) = &mut self.halt {
            halt.load_at = Some(now.plus(LOAD_PAUSE));
        }
    }

    /// Ends the pause between two attempts to load, because a snapshot has become intact.
    pub fn on_snapshot_repaired(&mut self, now: Moment) {
        if let Some(Halt::NoState(halt)) = &mut self.halt {
            halt.load_pause = LOAD_PAUSE;
            halt.last_loaded = None;
            let is_loading = halt.load_at.is_none();
            if !is_loading {
                halt.load_at = Some(now);
            }
        }
    }

    /// Handles the end of a load job for the snapshot at `height`. Returns its purpose, if the result is still wanted.
    pub fn on_load_finished(&mut self, now: Moment, height: Height) -> Option<LoadPurpose> {
        match self.halt.as_mut()? {
            Halt::Disputed(Dispute { stage: Stage::Loading, .. }) => Some(LoadPurpose::Rebuild),
            Halt::Disputed(_) => None,
            Halt::NoState(halt) => {
                halt.load_pause = (2 * halt.load_pause).min(LOAD_PAUSE_MAX);
                halt.load_at = Some(now.plus(halt.load_pause));
                // The log may have been compacted past the snapshot while it was loading.
                if height >= halt.log_base { Some(LoadPurpose::Restore) } else { None }
            }
        }
    }

    /// Handles the replacement of the state by an installed or a restored snapshot.
    #[must_use]
    pub fn on_state_replaced(&mut self, now: Moment, state: &Summary, out: &mut OutputBuffer) -> Option<Action> {
        self.exchange.next_generation();
        self.exchange.restart_local(state.applied, state.digest);
        match self.halt.as_mut()? {
            Halt::Disputed(dispute) => {
                let Mismatch { block, exact, .. } = dispute.mismatch;
                // A replica that was not fenced has kept the snapshots of its old state, and a restart could load one.
                let discard = if dispute.fenced {
                    None
                } else {
                    Some(Action::DiscardSnapshots(SuspectRange { from: block, exact }))
                };
                if state.applied < block {
                    dispute.stage = Stage::Replaying;
                    return discard;
                }
                // At most one of the two is set, because only a fenced replica has to be unfenced.
                let unfence = self.resume(now, out);
                unfence.or(discard)
            }
            Halt::NoState(_) => {
                self.counters.rebuilds += 1;
                self.resume(now, out)
            }
        }
    }

    /// Records that a replica without a state now needs one at `log_base` or above.
    pub fn on_log_compacted(&mut self, log_base: Height) {
        if let Some(Halt::NoState(halt)) = &mut self.halt {
            halt.log_base = log_base;
        }
    }
}

fn load_job(manifest: &Manifest, snapshots: &Snapshots) -> Job {
    Job::Load(Box::new(manifest.clone()), Box::new(snapshots.spec().clone()))
}
