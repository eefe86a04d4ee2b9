//! The loop of one replica: an event changes the state, a poll says what to do about it.
//!
//! | module | what it does |
//! |---|---|
//! | `start` | how it is started, and why it does not |
//! | `effects` | carrying out what the rules say: a promise leaves once its record is durable |
//! | `blocks` | applying what is committed, reading what peers ask for |

mod blocks;
mod effects;
mod start;

use std::collections::VecDeque;

use lockstep_consensus::{Input, Moment, RecordSeq, Reject, Replica, Serve};
use lockstep_machine::Executor;
use lockstep_types::{BlockRef, Change, Digest, Epoch, Height, LogTime, ReplicaId, Slot, SnapshotRef};
use lockstep_wal::{BatchSeq, Cut, Disk, Prepared, TornTail, Writer};

use crate::damage::Damage;
use crate::divergence::Divergence;
use crate::log::{Log, ReadError};
use crate::message::PeerMessage;
use crate::requests::{Answer, Operation, Requests, Token};
use crate::scrubbing::Scrubbing;
use crate::snapshots::Snapshots;
use crate::snapshots::job::{Job, JobDone};
use crate::witness::{Amnesia, Claim, Witnessing};

use effects::Promised;
pub use start::{EngineOptions, Portions, StartError};

/// Microseconds after which what was kept of a damaged log is removed once more, if that failed.
const SETTLE_AGAIN: u64 = 1_000_000;

/// What happened.
#[derive(Debug)]
pub enum Event {
    /// Time passed.
    Tick,
    /// A peer's message. Nothing about it is believed.
    Peer {
        /// The voter that sent it, as the transport knows it.
        from: Slot,
        /// The configuration that the sender named.
        epoch: Epoch,
        /// What it says.
        message: PeerMessage,
    },
    /// A client's request. It is answered once, in an [`Output`].
    Request {
        /// Names it.
        token: Token,
        /// What it wants.
        operation: Operation,
        /// Until when the client waits.
        deadline: Moment,
    },
    /// This batch is on the disk.
    Written(BatchSeq),
    /// A job of an [`Output`] is done.
    Job(JobDone),
    /// The connection on which this voter's messages came is gone, and its last message was handed in.
    Parted(Slot),
    /// The request with this number could not be forwarded to this replica.
    Unsent(Slot, u64),
    /// Make another voter lead; none: whoever is caught up best.
    HandOver(Option<Slot>),
}

/// What to do, in the order of the fields.
#[derive(Debug, Default)]
pub struct Output {
    /// Messages for peers. The order per receiver matters for speed, not for safety.
    pub send: Vec<Outgoing>,
    /// A batch for the log's writer. There is never more than one under way.
    pub write: Option<Prepared>,
    /// Segments of the log to let go, once all batches so far are committed.
    pub cut: Option<Cut>,
    /// Client commands in that batch, for metrics.
    pub write_commands: usize,
    /// Work for another thread, one after the other.
    pub jobs: Vec<Job>,
    /// Answers for clients.
    pub replies: Vec<(Token, Answer)>,
    /// The snapshot of a peer that took the place of the state, for those who check. Before what was applied.
    pub installed: Option<SnapshotRef>,
    /// The state was built anew and is that of this height, for those who check. Before what was applied.
    pub rebuilt: Option<Height>,
    /// What was executed, for those who check: block and commands that ran, in order.
    pub applied: Vec<AppliedBlock>,
    /// Files that were found damaged, by the start or since: for whoever looks after the disk. The engine repairs them.
    pub damage: Vec<Damage>,
    /// Peer messages that consensus rejected, for metrics and logs.
    pub rejected: Vec<RejectedMessage>,
    /// This replica forgot what it had promised: its identity must be retired, and this engine dropped. It does nothing more.
    pub retired: Option<Amnesia>,
    /// When to come back at the latest.
    pub wake_at: Moment,
}

/// A message on its way.
#[derive(Clone, Debug)]
pub struct Outgoing {
    /// The receiver.
    pub to: Slot,
    /// The configuration of this replica.
    pub epoch: Epoch,
    /// What it says.
    pub message: PeerMessage,
}

/// A peer's message that consensus rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RejectedMessage {
    /// The sender.
    pub from: Slot,
    /// The reason.
    pub reject: Reject,
}

/// A block that was applied.
#[derive(Clone, Debug)]
pub struct AppliedBlock {
    /// The block.
    pub block: BlockRef,
    /// The rolling digest after it.
    pub digest: Digest,
    /// Session requests that were executed, not answered from the table.
    pub executed: Vec<(lockstep_types::SessionId, u64)>,
    /// Requests that the session table answered.
    pub answered_from_table: u32,
}

/// One replica of one service, from its genesis on.
pub struct Engine<D: Disk> {
    pub(crate) core: Replica,
    pub(crate) executor: Executor,
    pub(crate) snapshots: Snapshots,
    pub(crate) divergence: Divergence,
    pub(crate) scrubbing: Scrubbing,
    pub(crate) log: Log<D>,
    writer: Option<Writer<D>>,
    /// Promises that wait for their record.
    promised: Promised,
    /// Blocks to read and send.
    serve: VecDeque<Serve>,
    /// Clients' requests that are held.
    pub(crate) requests: Requests,
    pub(crate) me: ReplicaId,
    /// What the others are told of this start.
    pub(crate) claim: Claim,
    pub(crate) witnessing: Witnessing,
    pub(crate) boot: u64,
    pub(crate) out: Output,
    pub(crate) election: u64,
    pub(crate) window: u64,
    pub(crate) block_bytes: usize,
    portions: Portions,
    /// What was lost to a damaged log, if it was.
    debt: Option<Debt>,
    /// The last poll executed nothing, so that others could begin.
    put_off: bool,
}

/// How far a replica is with getting back what its damaged log had held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Debt {
    /// Some of it is missing.
    Open,
    /// It is in the log, up to this record. What was kept of it may go from then on.
    Paid(RecordSeq, Moment),
}

impl<D: Disk> Engine<D> {
    /// Takes one event. Events must come in the order in which they happened.
    pub fn handle(&mut self, now: Moment, event: Event) {
        if self.witnessing.retired.is_some() {
            return;
        }
        match event {
            Event::Tick => {
                let effects = self.core.step(now, Input::Tick);
                self.absorb(effects);
            }
            Event::Peer { from, epoch, message } => self.on_peer(now, from, epoch, message),
            Event::Request { token, operation, deadline } => self.open_request(now, token, operation, deadline),
            Event::Written(batch) => {
                let seq = self.log.written(batch);
                let effects = self.core.step(now, Input::Durable(seq));
                // What was promised before leaves first: no acknowledgement follows a Timeout that the rules repeat now.
                self.release(seq);
                self.absorb(effects);
            }
            Event::Job(done) => self.on_job_done(now, done),
            Event::Parted(member) => {
                self.on_source_parted(member);
                let effects = self.core.step(now, Input::Parted(member));
                self.absorb(effects);
            }
            Event::Unsent(to, id) => self.on_returned(to, id),
            Event::HandOver(target) => {
                let effects = self.core.step(now, Input::HandOver { target });
                self.absorb(effects);
            }
        }
    }

    /// Says what to do about all events since the last poll.
    ///
    /// # Errors
    /// A block that was written cannot be read: the process must stop.
    pub fn poll(&mut self, now: Moment, wall: LogTime) -> Result<Output, ReadError> {
        if let Some(amnesia) = self.witnessing.retired {
            self.out = Output { retired: Some(amnesia), wake_at: Moment::from_micros(u64::MAX), ..Output::default() };
            return Ok(std::mem::take(&mut self.out));
        }
        if now >= self.core.deadline() {
            self.handle(now, Event::Tick);
        }
        self.drive_requests(now);
        self.propose_queued(now, wall);
        self.drive_divergence(now);
        self.put_off = self.puts_off();
        if !self.put_off {
            self.apply_committed(now)?;
            self.judge_state(now);
        }
        let to_apply = self.appliable() > self.executor.applied();
        let to_read = self.answer_reads();
        self.serve_blocks(now)?;
        self.drive_snapshots(now);
        self.drive_scrubbing(now);
        self.drive_witness(now);
        self.settle_debt(now);
        // Who lost its log may not even know the others: while it lacks something, they have it.
        let owes = self.debt == Some(Debt::Open);
        self.out.write = self.log.next_batch(&self.witnessing.witness, || owes || self.core.is_dispensable());
        self.out.cut = self.log.next_cut();
        self.out.jobs.extend(self.log.next_rounds(now).map(Job::Note));
        self.out.write_commands = self.log.syncing_commands();
        let due = self.core.deadline().min(self.requests.deadline()).min(self.snapshots.deadline());
        let due = due.min(self.divergence.deadline()).min(self.tell_at()).min(self.scrubbing.deadline());
        self.out.wake_at = if to_apply || to_read { now } else { due };
        Ok(std::mem::take(&mut self.out))
    }

    /// Whether execution waits for the next poll: what the disk and the other replicas are given now they work on meanwhile. Not twice
    /// in a row, for there may always be something to give.
    fn puts_off(&self) -> bool {
        let gives = !self.out.send.is_empty() || self.log.is_ready();
        gives && !self.put_off && self.appliable() > self.executor.applied()
    }

    fn on_peer(&mut self, now: Moment, from: Slot, epoch: Epoch, message: PeerMessage) {
        match message {
            _ if self.is_deaf_to(from) => {}
            PeerMessage::Consensus(message) => {
                let effects = self.core.step(now, Input::Receive { from, epoch, message });
                self.out.rejected.extend(effects.rejected.map(|reject| RejectedMessage { from, reject }));
                self.absorb(effects);
            }
            // The rules check the sender of their messages; these must come from a member too.
            _ if !self.core.hears(from, epoch) => {}
            PeerMessage::Forward { id, command } => self.on_forward(from, id, command),
            PeerMessage::ForwardReply { id, result } => self.on_forward_reply(from, id, result),
            PeerMessage::ReadIndex { id } => self.on_read_index(now, from, id),
            PeerMessage::ReadIndexReply { id, height } => self.on_read_index_reply(now, from, id, height),
            PeerMessage::Remembered(all) => self.on_remembered(now, all),
            PeerMessage::Snapshots { kept, asks, lacks } => {
                self.on_snapshots_named(from, kept, asks);
                if lacks {
                    self.let_one_be_taken(now);
                }
                self.judge_snapshots(now);
            }
            PeerMessage::FetchChunk { digest } => self.on_chunk_asked(now, from, digest),
            PeerMessage::Chunk { digest, bytes } => self.on_chunk(now, from, digest, bytes),
            PeerMessage::Digests { round, first, digests, have } => self.on_digests(from, round, first, digests, have),
            PeerMessage::FetchWrites { height } => self.on_writes_asked(from, height),
            PeerMessage::Writes { height, writes } => self.on_writes(height, writes),
        }
    }

    /// Proposes a change of the members of this epoch. Gives the height of its block; it is done once [`Status::membership`] says that it is
    /// committed and settled.
    ///
    /// # Errors
    /// This replica does not lead, the members are of another epoch, or the change cannot be made, or not now.
    pub fn change(&mut self, now: Moment, change: Change, expected: Epoch) -> Result<Height, Reject> {
        let doubted = self.divergence.doubted(self.core.me());
        let effects = self.core.step(now, Input::Change { change, expected, doubted });
        let answer = match (&effects.rejected, &effects.proposed) {
            (Some(reject), _) => Err(*reject),
            (None, Some(block)) => Ok(block.height),
            (None, None) => unreachable!("a change is proposed or refused"),
        };
        self.absorb(effects);
        answer
    }

    /// Once the log holds again what it lost, on the disk, nothing more need be remembered of that.
    fn settle_debt(&mut self, now: Moment) {
        match self.debt {
            Some(Debt::Open) if !self.owes() => self.debt = Some(Debt::Paid(self.log.queued(), now)),
            Some(Debt::Paid(record, from)) if now >= from && self.log.durable() >= record && self.log.repeats() => {
                self.debt = None;
                self.out.jobs.push(Job::Settle);
                self.snapshots.let_aside_go();
            }
            Some(Debt::Open | Debt::Paid(..)) | None => {}
        }
    }

    /// What was kept of a damaged log could not be removed. It would count at the next start, so that is tried again.
    pub(crate) fn on_not_settled(&mut self, now: Moment) {
        self.debt = Some(Debt::Paid(self.log.queued(), now.plus(SETTLE_AGAIN)));
    }

    /// What this start cut from the end of the log: a batch that was never synced.
    pub fn torn_tail(&self) -> Option<TornTail> {
        self.log.torn_tail()
    }

    /// Whether this replica lacks blocks that it had acknowledged before its log was damaged.
    pub fn owes(&self) -> bool {
        self.core.owed().is_some()
    }

    /// The leader, if it has been heard within the election time.
    pub fn leader(&self, now: Moment) -> Option<Slot> {
        match self.core.leader_heard() {
            Some((heard, _)) if now.since(heard) > self.election => None,
            Some(_) | None => self.core.leader(),
        }
    }
}
