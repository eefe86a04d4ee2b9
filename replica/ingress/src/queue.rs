//! The queue that carries the requests of clients to the core thread, and the channels that carry the answers back.
//!
//! The queue is bounded in batches and in bytes. When it is full, it applies backpressure to the streams that feed it.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_machine::operation::{Answer, Operation};
use lockstep_proof::{Frame, Verified};
use lockstep_replica_net::budget::{Account, Charge, Pool};
use lockstep_replica_net::client_limits::ClientLimits;
use lockstep_wire::v1::submit_response::Hint;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

/// The capacity of the queue, in batches.
const BATCHES_QUEUED: usize = 1024;

/// The only way for a request to reach the engine. It cannot be cloned, and the ingress keeps it private.
pub struct ClientQueue {
    batches: mpsc::Sender<ClientBatch>,
    bytes: Arc<Semaphore>,
    limit: usize,
}

/// The core loop's end of the [`ClientQueue`], and the memory that it may hold for signed frames.
pub struct ClientInlet {
    /// The batches, in the order of their arrival.
    pub batches: mpsc::Receiver<ClientBatch>,
    /// The limit on the bytes of frames that wait for a block.
    pub pending_bytes: usize,
}

impl ClientQueue {
    /// Creates the queue and returns both ends.
    pub fn new(limits: &ClientLimits) -> (Self, ClientInlet) {
        let (sender, batches) = mpsc::channel(BATCHES_QUEUED);
        let limit = limits.queued_bytes;
        let queue = ClientQueue { batches: sender, bytes: Arc::new(Semaphore::new(limit)), limit };
        (queue, ClientInlet { batches, pending_bytes: limits.bytes(Pool::Pending) })
    }

    /// Queues client requests. Waits while the queue is full.
    pub(crate) async fn requests(&self, requests: Vec<ClientRequest>, bytes: usize) -> Result<(), CoreStopped> {
        // A frame can be larger than the whole limit.
        let share = share(&self.bytes, bytes.min(self.limit)).await?;
        self.batches.send(ClientBatch { requests, frames: Vec::new(), share }).await.map_err(|_| CoreStopped)
    }

    /// Queues signed frames. Waits while the queue is full.
    pub(crate) async fn frames(&self, frames: Vec<ClientFrame>) -> Result<(), CoreStopped> {
        let bytes: usize = frames.iter().map(|submitted| submitted.frame.as_bytes().len()).sum();
        let share = share(&self.bytes, bytes.min(self.limit)).await?;
        self.batches.send(ClientBatch { requests: Vec::new(), frames, share }).await.map_err(|_| CoreStopped)
    }

    pub(crate) fn queued_bytes(&self) -> usize {
        self.limit - self.bytes.available_permits()
    }
}

/// Waits for a share of a queue's byte limit.
pub async fn share(bytes: &Arc<Semaphore>, count: usize) -> Result<OwnedSemaphorePermit, CoreStopped> {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    Arc::clone(bytes).acquire_many_owned(count).await.map_err(|_| CoreStopped)
}

/// The core loop has stopped, so the process is about to exit.
#[derive(Debug)]
pub struct CoreStopped;

impl From<CoreStopped> for tonic::Status {
    fn from(_: CoreStopped) -> Self {
        tonic::Status::unavailable("this replica is shutting down; try another replica")
    }
}

/// The requests or the signed frames that a client stream has received together.
pub struct ClientBatch {
    /// The requests of the crash model.
    pub requests: Vec<ClientRequest>,
    /// The frames of the Byzantine model.
    pub frames: Vec<ClientFrame>,
    /// The frame's share of the queue's byte limit.
    pub share: OwnedSemaphorePermit,
}

impl ClientBatch {
    /// Returns the number of requests and frames.
    #[inline]
    pub fn count(&self) -> usize {
        self.requests.len() + self.frames.len()
    }
}

/// A client request that is queued for the engine.
pub struct ClientRequest {
    /// What the client asks for.
    pub operation: Operation,
    /// The moment at which the engine gives up.
    pub deadline: Moment,
    /// The destination of the answer.
    pub reply: ReplyTo,
}

/// The destination of a response.
pub enum ReplyTo {
    /// A client stream.
    Stream {
        /// The channel of the stream.
        sink: Arc<Sink>,
        /// The id that the client chose for the request.
        id: u64,
    },
    /// A unary call.
    Call(Box<CallSink>),
}

impl ReplyTo {
    /// Returns whether the client has gone.
    #[inline]
    pub fn is_closed(&self) -> bool {
        match self {
            ReplyTo::Stream { sink, .. } => sink.answers.is_closed(),
            ReplyTo::Call(call) => call.reply.is_closed(),
        }
    }
}

/// The response channel of a unary call.
pub struct CallSink {
    /// Takes the answer and whether an idempotency key has recalled it, or the size of a read's reply that has to wait
    /// for memory.
    pub reply: oneshot::Sender<Result<(Answer, bool), usize>>,
    /// The caller's request id.
    pub id: Option<Box<str>>,
    /// The charge for the request. Its account pays for the response.
    pub charge: Charge,
    /// The bytes that the caller has reserved for the response.
    pub room: usize,
}

/// The response channel of one client stream. The responses of one loop iteration are sent together.
pub struct Sink {
    /// The number that distinguishes the stream from all others.
    pub number: u64,
    /// Takes the answers, each with the id of its request.
    pub answers: mpsc::UnboundedSender<Vec<(u64, Answer)>>,
    /// The charge for the requests that share this value. Its account pays for their responses.
    pub charge: Charge,
}

/// A client's frame that is queued for the engine.
pub struct ClientFrame {
    /// The frame, whose signature is valid.
    pub frame: Box<Verified<Frame>>,
    /// The moment at which the engine gives up.
    pub deadline: Moment,
    /// The destination of the receipts.
    pub reply: FrameReplyTo,
}

/// The destination of a frame's receipts.
pub struct FrameReplyTo {
    /// The channel of the stream.
    pub sink: Arc<FrameSink>,
    /// The id that the client chose.
    pub id: u64,
    /// The stream's slots that the frame occupies.
    pub slots: usize,
    /// The frame's part of its stream's limit on pending bytes.
    pub _share: OwnedSemaphorePermit,
}

/// The response channel of one stream of frames.
pub struct FrameSink {
    /// Takes one answer for each frame.
    pub answers: mpsc::UnboundedSender<FrameAnswer>,
    /// The account that pays for unread responses.
    pub account: Account,
    /// False for a client of release 0.1.1, which refuses a receipt with more than f+1 signatures.
    pub accepts_quorum: bool,
}

/// The encoded receipts of a frame, or the reason why it has none.
pub struct FrameAnswer {
    /// The id that the client chose.
    pub id: u64,
    /// The stream's slots that the frame occupies.
    pub slots: usize,
    /// The receipts, or the reason.
    pub result: Result<Vec<Bytes>, Hint>,
    /// The indices of the requests that got the stored result of their idempotency key.
    pub recalled: Vec<u32>,
}
