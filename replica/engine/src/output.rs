//! The result of a poll, and the buffer in which it accumulates.

use bytes::Bytes;
use lockstep_bft::Fault;
use lockstep_consensus::{Envelope, Moment, Reject};
use lockstep_machine::reads::Changed;
use lockstep_machine::{Executor, FailedTimer, MachineView};
use lockstep_proof::{Encoding, Receipt};
use lockstep_types::{BlockRef, Digest, Epoch, Height, LogTime, SessionId, Slot, SnapshotRef};
use lockstep_wal::{Compaction, Prepared};

use crate::client::{Answer, FrameRefusal, Token};
use crate::damage::Damage;
use crate::execution::Task;
use crate::jobs::Job;
use crate::links::Lane;
use crate::message::PeerMessage;
use crate::rollback::Rollback;

/// The deadline of a component that has no timer running.
pub(crate) const NEVER: Moment = Moment::from_micros(u64::MAX);

/// The work that the host must carry out after a poll, in the order of the fields.
#[derive(Debug, Default)]
pub struct Output {
    /// Messages for peers. Their order per receiver matters for performance, but not for safety.
    pub send: Vec<Outgoing>,
    /// A batch for the log's writer. At most one batch is in flight at a time.
    pub write: Option<Prepared>,
    /// Log segments to delete once all earlier batches are committed. Those below the writer's segment need not wait.
    pub compaction: Option<Compaction>,
    /// The number of client commands in the batch in flight, for metrics.
    pub write_commands: usize,
    /// Jobs to run on another thread, one at a time and in order.
    pub jobs: Vec<Job>,
    /// A task of blocks to run on a thread of its own. At most one is in flight at a time.
    pub task: Option<Task>,
    /// Tasks of reads, each for yet another thread. At most [`read_threads`](crate::EngineOptions::read_threads) are in
    /// flight at a time.
    pub reads: Vec<Task>,
    /// The machine's events and status, if they have changed. The view includes every block that this replica has
    /// applied. The reply to a forwarded command can arrive before its block is applied here.
    pub view: Option<Box<MachineView>>,
    /// If `task` has the state of a built-in machine: what [`Engine::state`](crate::Engine::state) was before it.
    pub state: Option<Option<Box<Executor>>>,
    /// Answers for clients.
    pub replies: Vec<(Token, Answer)>,
    /// Answers to frames. Together, the receipts of a frame cover all of its requests in order.
    pub receipts: Vec<(Token, Result<Vec<Receipt>, FrameRefusal>)>,
    /// The requests in `replies` and `receipts` that got the stored result of their idempotency key. Each has its index
    /// in its frame, or 0.
    pub recalled: Vec<(Token, u32)>,
    /// A peer's snapshot that replaced the state.
    pub installed: Option<SnapshotRef>,
    /// The height to which the state was reset for a rebuild.
    pub rebuilt: Option<Height>,
    /// The number of blocks in `applied` that were executed before `installed` or `rebuilt`.
    pub applied_before_load: usize,
    /// The blocks that were executed, in order. The simulator checks them.
    pub applied: Vec<AppliedBlock>,
    /// Files that were found damaged, during startup or since. The engine repairs them, and the host only reports them.
    pub damage: Vec<Damage>,
    /// Peer messages that consensus rejected, for metrics and logs.
    pub rejected: Vec<RejectedMessage>,
    /// The same for Byzantine consensus.
    pub faults: Vec<(Slot, Fault)>,
    /// Set if this replica's own data was rolled back. The host must retire the identity and drop the engine, which
    /// ignores all further events.
    pub retired: Option<Rollback>,
    /// The latest time for the next poll.
    pub wake_at: Moment,
}

/// A message for a peer.
#[derive(Clone, Debug)]
pub struct Outgoing {
    /// The receiver.
    pub to: Slot,
    /// The epoch of the sender's configuration.
    pub epoch: Epoch,
    /// The message.
    pub message: PeerMessage,
    /// The way to the receiver.
    pub lane: Lane,
}

impl Outgoing {
    /// Returns a message for the ordered lane.
    #[inline]
    pub fn new(to: Slot, epoch: Epoch, message: PeerMessage) -> Self {
        Outgoing { to, epoch, message, lane: Lane::Ordered }
    }
}

/// A peer's message that consensus rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RejectedMessage {
    /// The sender.
    pub from: Slot,
    /// The reason.
    pub reject: Reject,
}

/// A block that was applied to the state.
#[derive(Clone, Debug)]
pub struct AppliedBlock {
    /// The block.
    pub block: BlockRef,
    /// Its timestamp.
    pub log_time: LogTime,
    /// The encoded commands of the block.
    pub body: Bytes,
    /// The rolling execution digest after the block.
    pub digest: Digest,
    /// The session requests that were executed, as session and sequence number. Duplicates are not included.
    pub executed: Vec<(SessionId, u64)>,
    /// The number of duplicate requests that were answered from the session table or by an idempotency key.
    pub answered_from_table: u32,
    /// The timers whose handlers failed.
    pub failed_timers: Vec<FailedTimer>,
    /// What the block has changed for live queries.
    pub changed: Changed,
}

/// An append-only builder of the next [`Output`].
///
/// Components append to the buffer instead of returning lists, so handling a request does not allocate a list of its
/// own.
#[derive(Debug)]
pub(crate) struct OutputBuffer {
    /// The epoch with which messages are stamped.
    epoch: Epoch,
    output: Output,
}

impl OutputBuffer {
    pub fn new(epoch: Epoch) -> Self {
        OutputBuffer { epoch, output: Output::default() }
    }

    /// Sets the epoch for subsequent messages. Any consensus step can change it.
    pub fn set_epoch(&mut self, epoch: Epoch) {
        self.epoch = epoch;
    }

    #[inline]
    pub fn send(&mut self, to: Slot, message: PeerMessage) {
        self.output.send.push(Outgoing::new(to, self.epoch, message));
    }

    /// Sends a consensus message, which keeps the epoch in which it was created.
    #[inline]
    pub fn send_envelope(&mut self, Envelope { to, epoch, message }: Envelope) {
        self.output.send.push(Outgoing::new(to, epoch, PeerMessage::Consensus(message)));
    }

    pub fn has_messages(&self) -> bool {
        !self.output.send.is_empty()
    }

    #[inline]
    pub fn reply(&mut self, token: Token, answer: Answer) {
        self.output.replies.push((token, answer));
    }

    pub fn mark_recalled(&mut self, token: Token, index: u32) {
        self.output.recalled.push((token, index));
    }

    pub fn answer_frame(&mut self, token: Token, answer: Result<Vec<Receipt>, FrameRefusal>) {
        self.output.receipts.push((token, answer));
    }

    /// Sends a message of Byzantine consensus. All recipients share one encoding.
    pub fn send_byzantine(&mut self, recipients: &[Slot], message: &lockstep_bft::Message) {
        let encoded = message.encode();
        for to in recipients {
            self.send(*to, PeerMessage::Byzantine(encoded.clone()));
        }
    }

    pub fn report_fault(&mut self, from: Slot, fault: Fault) {
        self.output.faults.push((from, fault));
    }

    pub fn start_job(&mut self, job: Job) {
        self.output.jobs.push(job);
    }

    pub fn execute(&mut self, task: Task) {
        self.output.task = Some(task);
    }

    pub fn read(&mut self, task: Task) {
        self.output.reads.push(task);
    }

    pub fn lend_state(&mut self, state: Option<Executor>) {
        self.output.state = Some(state.map(Box::new));
    }

    pub fn publish(&mut self, view: MachineView) {
        self.output.view = Some(Box::new(view));
    }

    pub fn report_damage(&mut self, damage: impl IntoIterator<Item = Damage>) {
        self.output.damage.extend(damage);
    }

    pub fn report_rejected(&mut self, from: Slot, reject: Reject) {
        self.output.rejected.push(RejectedMessage { from, reject });
    }

    pub fn report_applied(&mut self, block: AppliedBlock) {
        self.output.applied.push(block);
    }

    /// Reports that a peer's snapshot replaced the state. This supersedes a rebuild since the last poll.
    pub fn report_installed(&mut self, snapshot: SnapshotRef) {
        self.output.installed = Some(snapshot);
        self.output.rebuilt = None;
        self.output.applied_before_load = self.output.applied.len();
    }

    /// Reports that the state was reset to `height`. This supersedes an installation since the last poll.
    pub fn report_rebuilt(&mut self, height: Height) {
        self.output.installed = None;
        self.output.rebuilt = Some(height);
        self.output.applied_before_load = self.output.applied.len();
    }

    /// Returns everything that has accumulated and empties the buffer.
    #[inline]
    pub fn take(&mut self) -> Output {
        std::mem::take(&mut self.output)
    }
}
