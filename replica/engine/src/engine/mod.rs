//! The event loop of one replica.
//!
//! The [`Engine`] owns consensus, the log and the components, and it is the only code that changes more
//! than one of them. [`Engine::handle`] routes an event to its owner. [`Engine::poll`] runs each component's due work
//! in a fixed order and returns what the host must do.
//!
//! In the crash model, a write passes through the engine like this:
//!
//! 1. `handle` gives the request to the `requests` component. On the leader, that queues the command.
//! 2. `poll` packs the queued commands into a block and steps consensus, which emits the block as a log record and as
//!    messages to the followers. The same poll returns the messages and a log batch.
//! 3. [`Event::Written`] and the followers' acknowledgements step consensus until the block is committed.
//! 4. The next `poll` starts a task that applies the block. Its outcomes go to `requests`, which replies to the client.
//!
//! | Module | Contents |
//! |---|---|
//! | `options`, `start` | Configuration, and startup from the data directory |
//! | `step` | The only place that steps consensus and applies its effects |
//! | `events` | The routing of peer messages and job results |
//! | `propose` | Packing commands into blocks, with ticks and feature levels |
//! | `byzantine` | Frames, signed messages and the effects of Byzantine consensus, in place of `requests` and `propose` |
//! | `markers` | The snapshots that a Byzantine leader asks for |
//! | `resources` | Measurements of the memory and the disk |
//! | `execute` | Applying blocks and answering reads |
//! | `blocks` | Serving and compacting blocks |
//! | `backup` | Snapshots and blocks for backups |
//! | `state` | Actions that span snapshots, divergence and the executor |
//! | `status` | Status and readiness |

mod backup;
mod blocks;
mod byzantine;
mod events;
mod execute;
mod markers;
mod options;
mod propose;
mod resources;
mod start;
mod state;
mod status;
mod step;

use std::collections::VecDeque;

use lockstep_consensus::{Input, Moment, Reject, Serve};
use lockstep_types::{Change, Epoch, FeatureLevel, Height, LogTime, ReplicaId, Slot};
use lockstep_wal::{Disk, Writer};

use crate::clock::Clock;
use crate::consensus::{Consensus, ConsensusView, Protocol};
use crate::divergence::Divergence;
use crate::execution::Execution;
use crate::features::Features;
use crate::jobs::Job;
use crate::log::{Log, ReadError};
use crate::message::PeerMessage;
use crate::output::{NEVER, Outbox, Output};
use crate::receipts::Receipts;
use crate::recovery::LogRecovery;
use crate::requests::Requests;
use crate::rollback::{BootReport, Rollback, RollbackDetector};
use crate::scrubbing::Scrubber;
use crate::snapshots::Snapshots;
use crate::space::Space;
use crate::symptoms::Observer;
use crate::ticker::Ticker;

pub use backup::CommittedBlocks;
use byzantine::SignedState;
pub use events::Event;
pub use options::{BatchLimits, EngineOptions};
pub use start::StartError;
use step::HeldMessages;

/// One replica of one service.
pub struct Engine<D: Disk> {
    consensus: Protocol,
    log: Log<D>,
    /// The log's writer, until the host takes it.
    writer: Option<Writer<D>>,

    execution: Execution,
    requests: Requests,
    /// The counterpart of `requests` in the Byzantine model.
    receipts: Option<Box<Receipts>>,
    snapshots: Snapshots,
    divergence: Divergence,
    scrubber: Scrubber,
    rollback: RollbackDetector,
    recovery: LogRecovery,
    clock: Clock,
    ticker: Ticker,
    features: Features,
    space: Space,
    observer: Observer,

    outbox: Outbox,
    /// Consensus messages that wait for a record to become durable.
    held: HeldMessages,
    /// Ranges of blocks that lagging peers have requested.
    to_serve: VecDeque<Serve>,
    /// The last committed height that this replica has announced as the leader, if it announces commits.
    announced: Option<Height>,
    /// Whether the last poll deferred applying blocks.
    apply_deferred: bool,
    /// Whether a peer announced its snapshots while a task was running.
    snapshots_unchecked: bool,
    /// The last value that consensus received in [`Input::Fence`].
    is_fenced: bool,
    /// Whether reads were being refused at the last poll.
    refuses_reads: bool,
    signed_state: SignedState,

    limits: BatchLimits,
    /// The number of blocks by which a follower may lag and still be ready.
    ready_lag_max: u64,
}

impl<D: Disk> Engine<D> {
    /// Runs all due work and returns what the host must do about the events since the last poll.
    ///
    /// # Errors
    /// A block that this replica needs cannot be read back from the log. The process must stop.
    pub fn poll(&mut self, now: Moment, wall: LogTime) -> Result<Output, ReadError> {
        if let Some(rollback) = self.rollback.own_rollback() {
            // Nothing that has accumulated may leave a replica whose data was rolled back.
            self.outbox.take();
            return Ok(Output { retired: Some(rollback), wake_at: NEVER, ..Output::default() });
        }

        self.poll_clock(now, wall);

        // 1. Consensus timers come first, because they can change the leader that the other phases act on.
        if now >= self.consensus.deadline() {
            self.step(now, Input::Tick);
        }

        // 2. Requests are dispatched before blocks are proposed, so that they make it into this poll's block.
        if self.is_byzantine() {
            self.poll_byzantine(now);
        } else {
            if let Some(read) = self.requests.poll(now, &self.consensus, &mut self.outbox) {
                self.step(now, Input::Read(read));
            }
            self.propose(now);
            self.announce_commit(now);
        }

        // 3. Digests from peers are evaluated before anything is applied, because applying a block sends replies.
        self.poll_divergence(now);

        // 4. Blocks are applied, and reads that waited for them are answered.
        let applied = self.execution.applied();
        let mut more_to_execute = self.poll_execution(now)?;
        // Byzantine consensus may have waited for these blocks, or need a timer because of them.
        more_to_execute |= self.is_byzantine() && self.execution.applied() != applied;

        // 5. Background work. Blocks are served before the snapshot phase can compact them. The scrubber then chooses
        //    among the files that remain.
        self.serve_blocks(now)?;
        self.poll_snapshots(now);
        self.observe_progress(now);
        self.scrubber.poll(now, &self.log, &self.snapshots, &mut self.outbox);
        if !self.is_byzantine() {
            self.poll_rollback(now);
        }
        if self.recovery.poll(now, self.consensus.is_recovering(), &self.log, &mut self.outbox) {
            self.snapshots.drop_set_aside();
        }

        // 6. The log batch is sealed last, so that one sync covers the records of all phases.
        let mut output = self.outbox.take();
        self.flush_log(now, &mut output);
        output.wake_at = if more_to_execute { now } else { self.deadline() };
        Ok(output)
    }

    /// Proposes a membership change and returns the height of its block. The change is complete once
    /// [`Engine::membership`] reports it as committed and settled.
    ///
    /// # Errors
    /// This replica is not the leader, the current epoch is not `expected`, or the change is not possible now. In the
    /// Byzantine model this always fails, because a change needs a frame from the admin.
    pub fn change(&mut self, now: Moment, change: Change, expected: Epoch) -> Result<Height, Reject> {
        let suspects = self.divergence.suspects(self.consensus.me());
        let stepped = self.step(now, Input::Change { change, expected, suspects });
        match stepped.rejected {
            Some(reject) => Err(reject),
            None => Ok(stepped.proposed.expect("consensus either proposes or rejects a change").height),
        }
    }

    /// Checks a peer's boot report. The host must call this before it passes in any message from that process.
    ///
    /// # Errors
    /// The peer's data was rolled back. The host must refuse the connection. The Byzantine model tolerates such a peer.
    pub fn admit_peer(&mut self, now: Moment, replica: ReplicaId, report: BootReport) -> Result<(), Rollback> {
        if self.is_byzantine() {
            return Ok(());
        }
        let (admitted, distrusted) = self.rollback.admit(now, replica, report, &self.consensus);
        self.discard_votes(now, distrusted);
        admitted
    }

    /// Takes the log's writer, for the thread that commits batches.
    ///
    /// # Panics
    /// The writer has already been taken.
    pub fn take_writer(&mut self) -> Writer<D> {
        self.writer.take().expect("the writer is taken only once")
    }

    fn poll_clock(&mut self, now: Moment, wall: LogTime) {
        let Some(time) = self.clock.poll(now, wall, self.consensus.me(), self.consensus.config()) else { return };
        self.send_to_supporters(FeatureLevel::CLOCKS, &PeerMessage::Clock(time));
    }

    /// Sends a message to the peers that know it. An older release would close the stream.
    fn send_to_supporters(&mut self, level: FeatureLevel, message: &PeerMessage) {
        for peer in self.consensus.peers() {
            if self.features.supports(peer, level) {
                self.outbox.send(peer, message.clone());
            }
        }
    }

    fn poll_rollback(&mut self, now: Moment) {
        let Some(gossip) = self.rollback.poll(now, self.log.durable_watermark(), &self.consensus) else { return };
        for to in gossip.recipients {
            self.outbox.send(to, PeerMessage::PeerRecords(gossip.records.clone()));
        }
    }

    /// Makes consensus discard the votes of members whose data was rolled back.
    fn discard_votes(&mut self, now: Moment, members: Vec<Slot>) {
        for member in members {
            self.step(now, Input::RolledBack(member));
        }
    }

    /// Adds the log's pending work to `output`: the next batch, a compaction and a round reservation.
    fn flush_log(&mut self, now: Moment, output: &mut Output) {
        // A replica that lost its log may not know the current members. Recovery starts only if the others were a
        // quorum without it, so it stays dispensable until it has caught up.
        let is_dispensable = || self.recovery.is_fetching() || self.consensus.is_dispensable();
        output.write = self.log.next_batch(self.rollback.records(), is_dispensable);
        output.compaction = self.log.next_compaction();
        output.jobs.extend(self.log.next_reservation(now).map(Job::ReserveRounds));
        output.write_commands = self.log.syncing_commands();
    }

    /// The time of the earliest timer.
    fn deadline(&self) -> Moment {
        // The end of a running task causes a poll, and the divergence component waits for it.
        let divergence = if self.execution.is_busy() { NEVER } else { self.divergence.deadline() };
        let of_model = self.receipts.as_ref().map_or_else(|| self.rollback.deadline(), |receipts| receipts.deadline());
        self.consensus
            .deadline()
            .min(self.requests.deadline())
            .min(self.snapshots.deadline())
            .min(divergence)
            .min(self.execution.deadline())
            .min(self.idle_tick_at().unwrap_or(NEVER))
            .min(of_model)
            .min(self.scrubber.deadline())
    }
}

#[cfg(test)]
mod tests;
