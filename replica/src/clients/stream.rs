//! A client stream: frames of requests in, frames of responses out. Responses may be sent in any order.
//!
//! Each request holds a permit from the time it is read until the connection takes its response. Without a free permit
//! the replica stops reading, which applies backpressure to a client that sends too fast or does not read. The frame
//! that is blocked in this way is charged to a budget that all clients share.

use std::collections::VecDeque;
use std::sync::Arc;

use lockstep_engine::Answer;
use lockstep_wire::{convert, limits, v1};
use prometheus_client::metrics::gauge::Gauge;
use prost::Message as _;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};
use tonic::Status;

use crate::clients::framing::{Frames, Incoming};
use crate::clients::{self, Prepared};
use crate::core::{ClientRequest, ReplyTo, ResponseBudget, Sink};
use crate::process::{Process, Stage};

/// The budget for frames that are blocked on permits. Only clients that leave responses unread run out of permits.
pub(crate) const BLOCKED_BYTES_MAX: usize = 32 << 20;

/// Starts a task that reads requests, and returns the stream of responses.
pub(super) fn serve(process: Arc<Process>, number: u64, requests: Incoming) -> Frames {
    let (answers, engine) = mpsc::unbounded_channel();
    let (refusals, refused) = mpsc::unbounded_channel();
    let (end, ended) = oneshot::channel();
    let permits = Arc::new(Semaphore::new(process.args.max_stream_requests));
    let reader = Reader {
        process: Arc::clone(&process),
        sink: Arc::new(Sink { number, answers, response_budget: ResponseBudget::per_stream() }),
        refusals,
        permits: Arc::clone(&permits),
    };
    tokio::spawn(reader.read(requests, end));
    let open = OpenStream::new(&process.metrics.client_streams);
    let writer = Writer { process, engine, refused, ended: Some(ended), permits, ready: VecDeque::new(), _open: open };
    Box::pin(futures::stream::unfold(Some(writer), |writer| async move {
        let mut writer = writer?;
        match writer.next().await {
            Some(Ok(frame)) => Some((Ok(frame), Some(writer))),
            Some(Err(status)) => Some((Err(status), None)),
            None => None,
        }
    }))
}

/// Counts a stream in a gauge until it is dropped.
struct OpenStream(Gauge);

impl OpenStream {
    fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        OpenStream(gauge.clone())
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// The request half of a stream.
struct Reader {
    process: Arc<Process>,
    sink: Arc<Sink>,
    /// Responses to requests that never reach the engine.
    refusals: mpsc::UnboundedSender<v1::Response>,
    permits: Arc<Semaphore>,
}

impl Reader {
    /// Reads requests until the client closes its side or disconnects, or this replica starts draining. Requests in
    /// flight are still answered.
    async fn read(self, mut requests: Incoming, end: oneshot::Sender<Status>) {
        let draining = self.process.reached(Stage::Draining);
        tokio::pin!(draining);
        loop {
            let frame = tokio::select! {
                frame = requests.next() => frame,
                () = self.sink.answers.closed() => return,
                () = &mut draining => {
                    let _ = end.send(Status::unavailable("this replica is shutting down; try another replica"));
                    return;
                }
            };
            let result = match frame {
                Ok(Some((frame, length))) => self.take(frame, length).await,
                Ok(None) => return,
                Err(status) => Err(status),
            };
            if let Err(status) = result {
                tracing::debug!(%status, "client stream ended");
                let _ = end.send(status);
                return;
            }
        }
    }

    /// Validates the requests of a frame of `length` bytes and queues them for the core thread.
    async fn take(&self, frame: v1::ClientFrame, length: usize) -> Result<(), Status> {
        let count = frame.requests.len();
        if count > limits::FRAME_REQUESTS_MAX {
            let (limit, field) = (limits::FRAME_REQUESTS_MAX, "requests");
            return Err(lockstep_wire::WireError::TooMany { field, limit, actual: count }.into());
        }
        let mut share = None;
        let mut requests = Vec::with_capacity(count);
        let mut bytes = 0;
        for request in frame.requests {
            if self.permits.available_permits() == 0 {
                // Submit first, because the responses that free permits may belong to this frame.
                self.submit(&mut requests, &mut bytes).await?;
                if share.is_none() {
                    // Each request keeps the whole frame's buffer alive, including unknown fields.
                    share = Some(self.reserve_blocked(length)?);
                }
            }
            let disconnected = |_| Status::cancelled("the client disconnected");
            self.permits.acquire().await.map_err(disconnected)?.forget();
            let id = request.id;
            match clients::prepare(&self.process, request) {
                Prepared::Submit { operation, timeout } => {
                    bytes += clients::bytes_of(&operation);
                    let deadline = clients::deadline(&self.process, timeout);
                    let reply = ReplyTo::Stream { sink: Arc::clone(&self.sink), id };
                    requests.push(ClientRequest { operation, deadline, reply });
                }
                Prepared::Refused(refusal) => self.answer(id, lockstep_wire::Answer::Refused(refusal)),
                Prepared::Invalid(reason) => self.answer(id, lockstep_wire::Answer::Invalid { reason }),
            }
        }
        self.submit(&mut requests, &mut bytes).await
    }

    fn reserve_blocked(&self, bytes: usize) -> Result<SemaphorePermit<'_>, Status> {
        let bytes = u32::try_from(bytes).expect("a frame's length fits in u32");
        self.process.blocked_frames.try_acquire_many(bytes).map_err(|_| {
            Status::resource_exhausted(
                "too many requests are blocked behind unread responses; read your responses, or retry later",
            )
        })
    }

    fn answer(&self, id: u64, answer: lockstep_wire::Answer) {
        // The client may have disconnected.
        let _ = self.refusals.send(convert::response(id, answer));
    }

    async fn submit(&self, requests: &mut Vec<ClientRequest>, bytes: &mut usize) -> Result<(), Status> {
        if requests.is_empty() {
            return Ok(());
        }
        let stopping = || Status::unavailable("this replica is shutting down; try another replica");
        let running = self.process.running().ok_or_else(stopping)?;
        let (requests, bytes) = (std::mem::take(requests), std::mem::take(bytes));
        running.core.requests(requests, bytes).await.map_err(|_| stopping())
    }
}

/// The response half of a stream.
struct Writer {
    process: Arc<Process>,
    engine: mpsc::UnboundedReceiver<Vec<(u64, Answer)>>,
    refused: mpsc::UnboundedReceiver<v1::Response>,
    /// The status to end the stream with after the last response. None is sent if the client closed its side normally.
    ended: Option<oneshot::Receiver<Status>>,
    permits: Arc<Semaphore>,
    ready: VecDeque<v1::Response>,
    _open: OpenStream,
}

impl Drop for Writer {
    fn drop(&mut self) {
        // Wake the reader, which may be waiting for a permit that will never be released.
        self.permits.close();
    }
}

impl Writer {
    /// Returns the next frame, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<Result<v1::ServerFrame, Status>> {
        while self.ready.is_empty() {
            // Both channels close after the reader ends. The engine's stays open until all requests are answered.
            tokio::select! {
                Some(answers) = self.engine.recv() => self.take(answers),
                Some(response) = self.refused.recv() => self.ready.push_back(response),
                else => return self.end().await,
            }
        }
        while let Ok(answers) = self.engine.try_recv() {
            self.take(answers);
        }
        while let Ok(response) = self.refused.try_recv() {
            self.ready.push_back(response);
        }
        Some(Ok(self.frame()))
    }

    fn take(&mut self, answers: Vec<(u64, Answer)>) {
        for (id, answer) in answers {
            self.ready.push_back(convert::response(id, clients::answer(&self.process, answer)));
        }
    }

    /// Builds a frame from the ready responses and releases their permits.
    fn frame(&mut self) -> v1::ServerFrame {
        let mut bytes = 0;
        let mut responses = Vec::new();
        while let Some(response) = self.ready.front() {
            bytes += response.encoded_len();
            let full = responses.len() == limits::FRAME_RESPONSES_MAX || bytes > limits::FRAME_BYTES_TARGET;
            if full && !responses.is_empty() {
                break;
            }
            responses.extend(self.ready.pop_front());
        }
        self.permits.add_permits(responses.len());
        v1::ServerFrame { responses }
    }

    async fn end(&mut self) -> Option<Result<v1::ServerFrame, Status>> {
        let status = self.ended.take()?.await.ok()?;
        Some(Err(status))
    }
}
