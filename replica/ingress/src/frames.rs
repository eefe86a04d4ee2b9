//! A stream of signed frames and their receipts.
//!
//! A frame occupies one [slot](crate::slots) for each request and one for the proof. Without enough free
//! slots, or with too many pending bytes, the replica stops reading the stream.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use lockstep_consensus::Moment;
use lockstep_proof::{Frame, History, Verified};
use lockstep_replica_net::budget::Account;
use lockstep_replica_net::framing::Responses;
use lockstep_replica_net::messages::{Message, Messages};
use lockstep_tls::Role;
use lockstep_wire::v1::submit_response::{Hint, Result as Answer};
use lockstep_wire::v1::{self, SubmitRequest, SubmitResponse};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tonic::Status;

use crate::access::Access;
use crate::queue::{ClientFrame, CoreStopped, FrameAnswer, FrameReplyTo, FrameSink};
use crate::replica::Stage;
use crate::slots::Slots;
use crate::stream::OpenStream;
use crate::{Ingress, restoring, timeout_of};

/// The most frames of one stream that are verified together.
const BATCH_FRAMES: usize = 64;
/// The bytes of one stream's frames that wait for a block. This leaves room for other streams in the pool of consensus.
const PENDING_BYTES_MAX: usize = 2 << 20;

const _: () = assert!(lockstep_proof::FRAME_BYTES_MAX <= PENDING_BYTES_MAX);

/// Starts a task that reads frames, and returns the stream of responses. They announce each change of `history`.
pub fn serve(
    ingress: Arc<Ingress>,
    access: &Access,
    requests: Messages,
    account: &Account,
    accepts_quorum: bool,
    history: Option<watch::Receiver<Arc<History>>>,
) -> Result<Responses<SubmitResponse>, Status> {
    access.check_all_keys(Role::Write)?;
    let (sender, answers) = mpsc::unbounded_channel();
    let (end, ended) = oneshot::channel();
    let slots = Arc::new(Slots::new(ingress.settings.max_stream_requests, account));
    let open = OpenStream::new(&ingress.metrics.streams);
    let reader = Reader {
        sink: Arc::new(FrameSink { answers: sender, account: account.clone(), accepts_quorum }),
        ingress,
        account: account.clone(),
        slots: Arc::clone(&slots),
        pending: Arc::new(Semaphore::new(PENDING_BYTES_MAX)),
        batch: Vec::new(),
    };
    tokio::spawn(async move {
        if let Err(status) = reader.read(requests).await {
            tracing::debug!(%status, "client stream ended");
            let _ = end.send(status);
        }
    });
    let writer =
        Writer { answers, history, ended: Some(ended), slots, sending: 0, ready: VecDeque::new(), _open: open };
    Ok(Box::pin(futures::stream::unfold(writer, |mut writer| async move {
        let response = writer.next().await?;
        Some((response, writer))
    })))
}

impl Ingress {
    /// Follows the membership changes of a Byzantine service. The current history counts as a change.
    pub fn history(&self) -> Result<watch::Receiver<Arc<History>>, Status> {
        // A removed replica can prove its removal, and so leads a client to the new members.
        self.check_running(None).map_err(crate::errors::status)?;
        let crash_model = || Status::failed_precondition("this service has the crash fault model and signs nothing");
        self.replica.history().ok_or_else(crash_model)
    }

    /// Makes this replica of a Byzantine service compile stored code, before a signed frame activates it.
    pub fn prepare_code(&self, request: v1::PrepareCodeRequest) -> Result<v1::PrepareCodeResponse, Status> {
        self.history()?;
        self.replica.prepare_code(request)
    }
}

/// The request half of a stream.
struct Reader {
    ingress: Arc<Ingress>,
    account: Account,
    sink: Arc<FrameSink>,
    slots: Arc<Slots>,
    /// One permit for each byte of frames that may wait for a block.
    pending: Arc<Semaphore>,
    /// The frames that have not been queued for the core thread yet.
    batch: Vec<ClientFrame>,
}

impl Reader {
    /// Reads frames until the client closes its side or disconnects, or this replica starts draining. Frames in flight
    /// are still answered.
    async fn read(mut self, requests: Messages) -> Result<(), Status> {
        let next = |mut requests: Messages| async move {
            let message = requests.next().await?;
            Ok::<_, Status>(message.map(|message| (message, requests)))
        };
        // A batch has the frames that have already arrived, so it never waits to fill up.
        let mut batches = pin!(futures::stream::try_unfold(requests, next).ready_chunks(BATCH_FRAMES));
        let mut draining = pin!(self.ingress.reached(Stage::Draining));
        loop {
            let batch = tokio::select! {
                batch = batches.next() => batch,
                () = self.sink.answers.closed() => None,
                () = &mut draining => return Err(CoreStopped.into()),
            };
            let Some(batch) = batch else { return Ok(()) };
            let messages: Vec<Message> = batch.into_iter().collect::<Result<_, _>>()?;
            self.take(messages).await?;
        }
    }

    /// Verifies frames and queues them for the core thread. The messages stay charged until then.
    async fn take(&mut self, messages: Vec<Message>) -> Result<(), Status> {
        let decode = |message: &Message| lockstep_wire::decode(message.bytes());
        let requests: Vec<SubmitRequest> = messages.iter().map(decode).collect::<Result<_, _>>()?;
        let deadline = |request: &SubmitRequest| self.ingress.clock.after(timeout_of(request.timeout_ms));
        let deadlines: Vec<Moment> = requests.iter().map(deadline).collect();
        let frames = self.verify(&requests).await;
        for ((request, deadline), frame) in requests.iter().zip(deadlines).zip(frames) {
            let id = request.id;
            let request_count = frame.as_ref().map_or(0, |frame| frame.requests().len());
            let slots = 1 + request_count;
            self.take_slots(slots).await?;
            match frame {
                Ok(frame) => {
                    let share = self.take_bytes(frame.as_bytes().len()).await?;
                    let reply = FrameReplyTo { sink: Arc::clone(&self.sink), id, slots, _share: share };
                    self.batch.push(ClientFrame { frame: Box::new(frame), deadline, reply });
                }
                Err(hint) => {
                    self.ingress.replica.count_hint(hint);
                    // The client may have disconnected.
                    let _ = self.sink.answers.send(FrameAnswer { id, slots, result: Err(hint), recalled: Vec::new() });
                }
            }
        }
        self.flush().await
    }

    /// Returns each request's verified frame, or the reason why the request is refused.
    async fn verify(&self, requests: &[SubmitRequest]) -> Vec<Result<Verified<Frame>, Hint>> {
        let refuse_all = |hint: Hint| requests.iter().map(|_| Err(hint)).collect();
        let Some(running) = self.ingress.running() else { return refuse_all(Hint::Unavailable) };
        if self.ingress.replica.has_lost_key() {
            return refuse_all(Hint::Unavailable);
        }
        let Some(verifier) = &running.frame_verifier else { return refuse_all(Hint::WrongService) };

        let is_ours = |request: &SubmitRequest| request.service_id[..] == running.genesis.service.as_bytes()[..];
        // An empty frame costs nothing, and keeps the results in line with the requests.
        let frame = |request: &SubmitRequest| if is_ours(request) { request.frame.clone() } else { Bytes::new() };
        let frames = verifier.verify(&self.account, requests.iter().map(frame).collect()).await;

        let is_restoring = restoring::is_restoring(&self.ingress, running);
        let admit = |(request, frame): (_, Option<Verified<Frame>>)| match frame {
            Some(frame) if is_restoring && restoring::uses_machine(&frame) => Err(Hint::Unavailable),
            Some(frame) => Ok(frame),
            None if is_ours(request) => Err(Hint::Invalid),
            None => Err(Hint::WrongService),
        };
        requests.iter().zip(frames).map(admit).collect()
    }

    async fn take_slots(&mut self, count: usize) -> Result<(), Status> {
        while !self.slots.take_all(count)? {
            // Flush first, because the responses that free slots may belong to this batch.
            self.flush().await?;
            tokio::select! {
                () = self.slots.released() => {}
                () = self.sink.answers.closed() => return Err(Status::cancelled("the client disconnected")),
            }
        }
        Ok(())
    }

    /// Waits until the stream's pending bytes leave room for a frame.
    async fn take_bytes(&mut self, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
        // Flush before waiting, because the frames that hold the permits may belong to this batch.
        if self.pending.available_permits() < bytes {
            self.flush().await?;
        }
        let bytes = u32::try_from(bytes).expect("a frame's size fits in u32");
        Ok(Arc::clone(&self.pending).acquire_many_owned(bytes).await.expect("the semaphore is never closed"))
    }

    /// Queues the batch for the core thread.
    async fn flush(&mut self) -> Result<(), Status> {
        if self.batch.is_empty() {
            return Ok(());
        }
        self.ingress.queue.frames(std::mem::take(&mut self.batch)).await.map_err(Status::from)
    }
}

/// The response half of a stream.
struct Writer {
    answers: mpsc::UnboundedReceiver<FrameAnswer>,
    history: Option<watch::Receiver<Arc<History>>>,
    /// The status to end the stream with after the last response. None is sent if the client closed its side normally.
    ended: Option<oneshot::Receiver<Status>>,
    slots: Arc<Slots>,
    /// The slots of the frame whose responses are being sent.
    sending: usize,
    ready: VecDeque<SubmitResponse>,
    _open: OpenStream,
}

impl Writer {
    /// Returns the next response, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<Result<SubmitResponse, Status>> {
        while self.ready.is_empty() {
            self.slots.release(std::mem::take(&mut self.sending));
            let answer = tokio::select! {
                biased;
                Some(announcement) = announcement(self.history.as_mut()) => return Some(Ok(announcement)),
                answer = self.answers.recv() => answer,
            };
            // The channel closes once the reader has ended and all frames are answered.
            let Some(FrameAnswer { id, slots, result, mut recalled }) = answer else {
                let status = self.ended.take()?.await.ok()?;
                return Some(Err(status));
            };
            // Only the first response of a frame carries the recalled indices.
            let mut response =
                |answer| SubmitResponse { id, result: Some(answer), recalled: std::mem::take(&mut recalled) };
            match result {
                Ok(receipts) => self.ready.extend(receipts.into_iter().map(Answer::Receipt).map(response)),
                Err(hint) => self.ready.push_back(response(Answer::Hint(hint.into()))),
            }
            self.sending = slots;
        }
        self.ready.pop_front().map(Ok)
    }
}

/// Waits for a new epoch. A client that reads slowly gets only the newest one, so announcements need no budget.
async fn announcement(history: Option<&mut watch::Receiver<Arc<History>>>) -> Option<SubmitResponse> {
    let history = history?;
    history.changed().await.ok()?;
    let epoch = history.borrow_and_update().newest().epoch();
    Some(SubmitResponse { result: Some(Answer::Epoch(epoch.get())), ..SubmitResponse::default() })
}
