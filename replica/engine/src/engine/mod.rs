//! The event loop of one replica.
//!
//! The [`Engine`] owns the fault model, the log and the components, and it is the only code that changes more
//! than one of them. [`Engine::handle`] routes an event to its owner. [`Engine::poll`] runs each component's due work
//! in a fixed order and returns what the host must do.
//!
//! | Module | Contents |
//! |---|---|
//! | `options`, `start`, `open_log` | Configuration, and startup from the data directory |
//! | `events` | The routing of peer messages and job results |
//! | `markers` | The snapshots that a Byzantine leader asks for |
//! | `network` | Timeouts and windows that follow the links |
//! | `health` | Keeping a degraded replica from leading |
//! | `disk_probe` | Finding out whether a leader's execution waits for a hung disk |
//! | `resources` | Measurements of the memory and the disk |
//! | `execute` | Applying blocks and answering reads |
//! | `blocks` | Serving and compacting blocks |
//! | `repair` | Fetching, serving and restoring the blocks of a damaged log |
//! | `backup` | Snapshots and blocks for backups |
//! | `state` | Actions that span snapshots, divergence and the executor |
//! | `lost_state` | The way back to a state after one of its files has failed |
//! | `status` | Status and readiness |

mod backup;
mod blocks;
mod disk_probe;
mod events;
mod execute;
mod health;
mod lost_state;
mod markers;
mod network;
mod open_log;
mod options;
mod repair;
mod resources;
mod start;
mod state;
mod status;

use std::collections::VecDeque;

use lockstep_consensus::{Moment, Reject, Serve};
use lockstep_proof::{EpochChange, History, ProofError, Verified};
use lockstep_types::{Change, Epoch, FeatureLevel, Height, LogTime, ReplicaId, Slot};
use lockstep_wal::{Disk, Writer};

use crate::block_repair::BlockRepair;
use crate::clock::Clock;
use crate::consensus::ConsensusView;
use crate::divergence::Divergence;
use crate::execution::Execution;
use crate::features::Features;
use crate::health::Health;
use crate::jobs::Job;
use crate::lag::Lag;
use crate::links::Links;
use crate::log::index::Indexer;
use crate::log::{Log, ReadError};
use crate::message::PeerMessage;
use crate::model::{Context, Model, Notice};
use crate::output::{NEVER, Output, OutputBuffer};
use crate::recovery::LogRecovery;
use crate::rollback::{BootReport, PeerRecords, Rollback, RollbackDetector};
use crate::scrubbing::Scrubber;
use crate::snapshots::Snapshots;
use crate::space::Space;
use crate::spill::Spill;
use crate::symptoms::Observer;

pub use backup::CommittedBlocks;
pub use events::Event;
pub use options::{BatchLimits, EngineOptions};
pub use start::StartError;

/// One replica of one service.
pub struct Engine<D: Disk> {
    model: Model,
    log: Log<D>,
    /// The log's writer, until the host takes it.
    writer: Option<Writer<D>>,

    execution: Execution,
    spill: Spill,
    snapshots: Snapshots,
    divergence: Divergence,
    scrubber: Scrubber,
    indexer: Indexer,
    block_repair: BlockRepair,
    shortcut: lost_state::Shortcut,
    recovery: LogRecovery,
    clock: Clock,
    links: Links,
    health: Health,
    features: Features,
    space: Space,
    observer: Observer,

    out: OutputBuffer,
    /// Ranges of blocks that lagging peers have requested.
    to_serve: VecDeque<Serve>,
    /// Whether the last poll deferred applying blocks.
    apply_deferred: bool,
    /// Whether a peer announced its snapshots while a task was running.
    snapshots_unchecked: bool,
    /// The last value that consensus received in [`Notice::Fence`].
    is_fenced: bool,
    /// Whether reads were being refused at the last poll.
    refuses_reads: bool,
    lag: Lag,
    /// Whether this replica hears a leader that does not hear it.
    is_leader_unreachable: bool,
    /// Whether the host's last test write has failed or hangs.
    has_failed_disk_test: bool,
    disk_wait: Option<disk_probe::DiskWait>,
    /// Whether a peer has reported this replica's removal, which its own log may never show.
    is_dismissed: bool,

    boot_report: BootReport,
    limits: BatchLimits,
    /// The election timeout and the window of blocks, as adapted to the network.
    election_timeout: u64,
    window: u64,
}

impl<D: Disk> Engine<D> {
    /// Runs all due work and returns what the host must do about the events since the last poll.
    ///
    /// # Errors
    /// Reading the log has failed in a way that no peer's copy repairs. The process must stop.
    pub fn poll(&mut self, now: Moment, wall: LogTime) -> Result<Output, ReadError> {
        if let Some(rollback) = self.own_rollback() {
            // Nothing that has accumulated may leave a replica whose data was rolled back.
            self.out.take();
            return Ok(Output { retired: Some(rollback), wake_at: NEVER, ..Output::default() });
        }

        self.poll_clock(now, wall);
        if self.links.is_due(now) {
            self.poll_links(now);
        }

        // 1. Consensus timers come first, because they can change the leader that the other phases act on.
        if now >= self.model.deadline() {
            self.notify(now, Notice::Tick);
        }

        // A repaired log ends a recovery, which all later phases may wait for.
        self.poll_block_repair(now);

        // 2. Requests become blocks.
        match self.split() {
            (Model::Crash(crash), mut cx) => crash.poll(now, &mut cx),
            (Model::Byzantine(byzantine), mut cx) => byzantine.poll(now, &mut cx),
        }
        self.probe_disk(now);

        // 3. Digests from peers are evaluated before anything is applied, because applying a block sends replies.
        //    A state that has lost a file is given up before that.
        self.poll_spill(now);
        self.poll_divergence(now);

        // 4. Blocks are applied, and reads that waited for them are answered.
        let applied_before = self.execution.applied();
        let mut more_to_execute = self.poll_execution(now)?;
        // Byzantine consensus may have waited for these blocks, or need a timer because of them.
        more_to_execute |= self.is_byzantine() && self.execution.applied() != applied_before;

        // 5. Background work. Blocks are served before the snapshot phase can compact them. The scrubber then chooses
        //    among the files that remain.
        self.serve_blocks(now)?;
        self.poll_snapshots(now);
        self.observe_progress(now);
        self.scrubber.poll(now, &self.log, &self.snapshots, &mut self.out);
        self.examine_damaged_segments();
        let wants_indexes = self.execution.summary().has_complete_layers && !self.space.is_disk_full();
        self.indexer.poll(wants_indexes, &mut self.log, &mut self.out);
        if let (Model::Crash(crash), mut cx) = self.split() {
            crash.poll_rollback(now, &mut cx);
        }
        let has_recovered = self.recovery.poll(now, self.model.is_recovering(), &self.log, &mut self.out);
        if has_recovered {
            self.snapshots.drop_set_aside_up_to(self.model.chain().head().height);
        }

        // 6. The log batch is sealed last, so that one sync covers the records of all phases.
        let mut output = self.out.take();
        self.flush_log(now, &mut output);
        self.links.route(now, &mut output.send);
        let has_more_work = more_to_execute || self.has_spill_work();
        output.wake_at = if has_more_work { now } else { self.deadline() };
        self.measure_health(now, output.wake_at);
        Ok(output)
    }

    /// Proposes a membership change and returns the height of its block. The change is complete once
    /// [`Engine::membership`] reports it as committed and settled. Returns `None` in the Byzantine model, where a
    /// change needs a frame from the admin.
    ///
    /// # Errors
    /// This replica is not the leader, the current epoch is not `expected`, or the change is not possible now.
    pub fn change(&mut self, now: Moment, change: Change, expected: Epoch) -> Option<Result<Height, Reject>> {
        let (Model::Crash(crash), mut cx) = self.split() else { return None };
        let result = crash.change(now, change, expected, &mut cx);
        // Only a new snapshot clears such a member, and an idle service would never take one.
        if result.is_err() && self.has_member_awaiting_confirmation(now) {
            self.propose_snapshot(now);
        }
        Some(result)
    }

    /// Returns whether a running member counts as unfit only because no quorum has confirmed its snapshots.
    fn has_member_awaiting_confirmation(&self, now: Moment) -> bool {
        let diverged = self.divergence.suspects(self.model.me());
        let is_responsive = |peer: Slot| self.model.acknowledged(peer, now).is_some_and(|(_, responsive)| responsive);
        let unconfirmed = self.snapshots.unconfirmed_peers(&self.model);
        unconfirmed.difference(&diverged).any(|peer| is_responsive(*peer))
    }

    /// Checks a peer's boot report. The host must call this before it passes in any message from that process.
    ///
    /// # Errors
    /// The peer's data was rolled back. The host must refuse the connection. The Byzantine model tolerates such a peer.
    pub fn admit_peer(&mut self, now: Moment, replica: ReplicaId, report: BootReport) -> Result<(), Rollback> {
        let (Model::Crash(crash), mut cx) = self.split() else { return Ok(()) };
        crash.admit_peer(now, replica, report, &mut cx)
    }

    /// Returns true if the service has the Byzantine fault model.
    pub fn is_byzantine(&self) -> bool {
        matches!(self.model, Model::Byzantine(_))
    }

    /// Returns the certificates of all membership changes, in the Byzantine model.
    pub fn history(&self) -> Option<&History> {
        let Model::Byzantine(byzantine) = &self.model else { return None };
        Some(byzantine.replica().history())
    }

    /// Passes in a membership change that the host has obtained. It does nothing in the crash model.
    ///
    /// # Errors
    /// The change does not continue [`Engine::history`].
    pub fn learn_epoch(&mut self, now: Moment, change: &Verified<EpochChange>) -> Result<(), ProofError> {
        let (Model::Byzantine(byzantine), mut cx) = self.split() else { return Ok(()) };
        byzantine.learn_epoch(now, change, &mut cx)
    }

    /// Takes the log's writer, for the thread that commits batches.
    ///
    /// # Panics
    /// The writer has already been taken.
    pub fn take_writer(&mut self) -> Writer<D> {
        self.writer.take().expect("the writer is taken only once")
    }

    /// Borrows the model together with the components that it uses.
    #[inline]
    fn split(&mut self) -> (&mut Model, Context<'_, D>) {
        let Engine { model, log, out, to_serve, execution, snapshots, space, divergence, features, clock, .. } = self;
        (model, Context { log, out, to_serve, execution, snapshots, space, divergence, features, clock })
    }

    /// Gives a notice to consensus, and applies the effects.
    #[inline]
    fn notify(&mut self, now: Moment, notice: Notice) {
        match self.split() {
            (Model::Crash(crash), mut cx) => crash.notify(now, notice, &mut cx),
            (Model::Byzantine(byzantine), mut cx) => byzantine.notify(now, notice, &mut cx),
        }
    }

    /// The number of blocks by which a follower may lag and still be ready.
    fn ready_lag_max(&self) -> u64 {
        2 * self.window
    }

    /// The evidence that this replica's own data was rolled back.
    fn own_rollback(&self) -> Option<Rollback> {
        self.model.rollback()?.own_rollback()
    }

    fn poll_clock(&mut self, now: Moment, wall: LogTime) {
        let Some(time) = self.clock.poll(now, wall, self.model.me(), self.model.config()) else { return };
        self.send_to_supporters(FeatureLevel::CLOCKS, &PeerMessage::Clock(time));
    }

    /// Sends a message to the peers that know it. An older release would close the stream.
    fn send_to_supporters(&mut self, level: FeatureLevel, message: &PeerMessage) {
        for peer in self.model.peers() {
            if self.features.supports(peer, level) {
                self.out.send(peer, message.clone());
            }
        }
    }

    /// Adds the log's pending work to `output`: the next batch, a compaction and a round reservation.
    fn flush_log(&mut self, now: Moment, output: &mut Output) {
        // A replica that has lost blocks may not know the current members, so it keeps the answer from before.
        let was_dispensable = self.log.was_dispensable();
        let is_dispensable = || if self.recovery.is_fetching() { was_dispensable } else { self.model.is_dispensable() };
        let records = self.model.rollback().map_or(PeerRecords::NONE, RollbackDetector::records);
        // Blocks that a rollback has lost go to a file before the log replaces them, so that a crash cannot lose them.
        let must_wait = matches!(&self.model, Model::Crash(crash) if crash.lost_blocks.holds_log());
        if !must_wait {
            output.write = self.log.next_batch(records, is_dispensable);
        }
        if output.write.is_some() {
            self.snapshots.pace.on_sync_started(now);
        }
        output.compaction = self.log.next_compaction();
        if let Some(reservation) = self.log.next_reservation(now) {
            output.jobs.push(Job::ReserveRounds(reservation));
        }
        output.write_commands = self.log.syncing_commands();
    }

    /// The time of the earliest timer.
    fn deadline(&mut self) -> Moment {
        // The end of a running task causes a poll, and these components wait for it.
        let state_deadline =
            if self.execution.is_busy() { NEVER } else { self.divergence.deadline().min(self.spill.deadline()) };
        let model_deadline = match self.split() {
            (Model::Crash(crash), cx) => crash.deadline(&cx),
            (Model::Byzantine(byzantine), _) => byzantine.deadline(),
        };
        model_deadline
            .min(self.snapshots.deadline())
            .min(state_deadline)
            .min(self.execution.deadline())
            .min(self.scrubber.deadline())
            .min(self.block_repair.deadline())
            .min(self.links.deadline())
    }
}

#[cfg(test)]
mod tests;
