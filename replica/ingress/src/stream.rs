//! A client stream: frames of requests in, frames of responses out. Responses may be sent in any order.
//!
//! Without a free [slot](super::slots) the replica stops reading, which applies backpressure to a client that sends too
//! fast or does not read.

use std::collections::VecDeque;
use std::sync::Arc;

use lockstep_consensus::Moment;
use lockstep_machine::operation::Answer;
use lockstep_replica_net::budget::{Account, Pool};
use lockstep_replica_net::framing::Responses;
use lockstep_replica_net::messages::{Message, Messages};
use lockstep_types::{Failure, Outcome};
use lockstep_wire::{Operation, convert, limits, v1};
use prometheus_client::metrics::gauge::Gauge;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use crate::access::{Access, Cancellations, Denial, Screen, Verdict};
use crate::failures::AcceptsFailures;
use crate::queue::{ClientRequest, CoreStopped, ReplyTo, Sink};
use crate::replica::Stage;
use crate::slots::Slots;
use crate::{Ingress, Unprepared, unsigned};

/// The responses for which an idle stream keeps room.
const IDLE_CAPACITY: usize = 32;

/// Starts a task that reads requests, and returns the stream of responses.
pub fn serve(
    ingress: Arc<Ingress>,
    number: u64,
    requests: Messages,
    account: &Account,
    failures: AcceptsFailures,
    access: &Access,
) -> Responses<v1::ServerFrame> {
    let (answers, engine) = mpsc::unbounded_channel();
    let (refusals, refused) = mpsc::unbounded_channel();
    let (end, ended) = oneshot::channel();
    let slots = Arc::new(Slots::new(ingress.settings.max_stream_requests, account));
    // The reader records the requests that the screen cancels, and the writer reports them as denied.
    let screen = Screen::of(access).map(|screen| (screen, Cancellations::default()));
    let cancellations = screen.as_ref().map(|(_, cancellations)| cancellations.clone());
    let reader = Reader {
        ingress: Arc::clone(&ingress),
        number,
        answers,
        account: account.clone(),
        access: access.clone(),
        refusals,
        slots: Arc::clone(&slots),
        screen,
    };
    tokio::spawn(reader.read(requests, end));

    let open = OpenStream::new(&ingress.metrics.streams);
    let writer = Writer {
        ingress,
        failures,
        cancellations,
        engine,
        refused,
        ended: Some(ended),
        slots,
        sending: 0,
        ready: VecDeque::new(),
        _open: open,
    };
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
pub struct OpenStream(Gauge);

impl OpenStream {
    /// Adds one to the gauge.
    pub fn new(gauge: &Gauge) -> Self {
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
    ingress: Arc<Ingress>,
    number: u64,
    answers: mpsc::UnboundedSender<Vec<(u64, Answer)>>,
    account: Account,
    access: Access,
    /// Responses to requests that never reach the engine.
    refusals: mpsc::UnboundedSender<v1::Response>,
    slots: Arc<Slots>,
    /// Set if the client may not write all keys.
    screen: Option<(Box<Screen>, Cancellations)>,
}

impl Reader {
    /// Reads requests until the client closes its side or disconnects, or this replica starts draining. Requests in
    /// flight are still answered.
    async fn read(mut self, mut requests: Messages, end: oneshot::Sender<Status>) {
        let draining = self.ingress.reached(Stage::Draining);
        tokio::pin!(draining);
        loop {
            let frame = tokio::select! {
                frame = requests.next() => frame,
                () = self.answers.closed() => return,
                () = &mut draining => {
                    let _ = end.send(CoreStopped.into());
                    return;
                }
            };
            let result = match frame {
                Ok(Some(message)) => self.take(message).await,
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

    /// Validates the requests of a frame and queues them for the core thread.
    async fn take(&mut self, mut message: Message) -> Result<(), Status> {
        let frame: v1::ClientFrame = lockstep_wire::decode(message.bytes())?;
        let count = frame.requests.len();
        if count > limits::FRAME_REQUESTS_MAX {
            let limit = limits::FRAME_REQUESTS_MAX;
            return Err(lockstep_wire::WireError::TooMany { field: "requests", limit, actual: count }.into());
        }
        // The requests refer to the message's buffer, so it stays charged until all of them are queued.
        let decoded_bytes = message.charge.bytes() + frame.requests.capacity() * size_of::<v1::Request>();
        if let Some((screen, _)) = &mut self.screen {
            screen.start_frame();
        }

        // The requests that are not queued yet, and their size.
        let mut requests = Vec::new();
        let mut bytes = 0;
        // The slots that have been taken for this frame, and that no request occupies yet.
        let mut spare_slots = 0;
        for (index, request) in frame.requests.into_iter().enumerate() {
            while spare_slots == 0 {
                spare_slots = self.slots.take(count - index)?;
                requests.reserve(spare_slots);
                if spare_slots == 0 {
                    // Submit first, because the responses that free slots may belong to this frame.
                    self.submit(&mut requests, &mut bytes).await?;
                    message.charge.raise_to(decoded_bytes)?;
                    self.wait_for_slots().await?;
                }
            }
            spare_slots -= 1;

            let id = request.id;
            if self.ingress.settings.is_byzantine() {
                self.answer(id, unsigned::answer_unsigned(&request));
                continue;
            }
            match self.ingress.prepare(request) {
                Ok((operation, timeout)) => {
                    let Some(operation) = self.screen(id, operation).await.map(crate::canonical) else { continue };
                    let operation = self.access.attribute(&self.ingress, &self.account, operation);
                    bytes += crate::bytes_of(&operation);
                    let deadline = self.ingress.clock.after(timeout);
                    requests.push((id, operation, deadline));
                }
                Err(Unprepared::Refused(refusal)) => self.answer(id, lockstep_wire::Answer::Refused(refusal)),
                Err(Unprepared::Reserved) => {
                    self.answer(id, lockstep_wire::Answer::Invalid { reason: Denial::Reserved.to_string() })
                }
                Err(Unprepared::Invalid(error)) => {
                    self.answer(id, lockstep_wire::Answer::Invalid { reason: error.to_string() })
                }
            }
        }
        self.submit(&mut requests, &mut bytes).await
    }

    /// Returns the operation to submit for a request, or answers the request.
    async fn screen(&mut self, id: u64, operation: Operation) -> Option<Operation> {
        let Some((screen, cancellations)) = &mut self.screen else { return Some(operation) };
        let answer = match screen.screen(operation).await {
            Verdict::Submit(operation) => return Some(operation),
            Verdict::Cancel(resolve, denial) => {
                cancellations.insert(id, denial);
                return Some(resolve);
            }
            Verdict::Denied(denial) => lockstep_wire::Answer::Outcome(Outcome::Failed { failure: denial.into() }),
            // A failure would be final. After this answer, the library opens a new session.
            Verdict::Foreign(denial) => lockstep_wire::Answer::Invalid { reason: Failure::from(denial).to_string() },
            Verdict::Decided(outcome) => lockstep_wire::Answer::Outcome(outcome),
            Verdict::Refused(refusal) => lockstep_wire::Answer::Refused(refusal),
        };
        self.answer(id, answer);
        None
    }

    async fn wait_for_slots(&self) -> Result<(), Status> {
        tokio::select! {
            () = self.slots.released() => Ok(()),
            () = self.answers.closed() => Err(Status::cancelled("the client disconnected")),
        }
    }

    fn answer(&self, id: u64, answer: lockstep_wire::Answer) {
        // The client may have disconnected.
        let _ = self.refusals.send(convert::response(id, answer));
    }

    /// Charges the collected requests and queues them for the core thread. Resets `requests` and `bytes`.
    async fn submit(
        &self,
        requests: &mut Vec<(u64, lockstep_machine::operation::Operation, Moment)>,
        bytes: &mut usize,
    ) -> Result<(), Status> {
        if requests.is_empty() {
            return Ok(());
        }
        let requests = std::mem::take(requests);
        let bytes = std::mem::take(bytes);
        let charge = self.account.wait(Pool::Pending, bytes).await?;
        let sink = Arc::new(Sink { number: self.number, answers: self.answers.clone(), charge });
        let with_reply = |(id, operation, deadline)| ClientRequest {
            operation,
            deadline,
            reply: ReplyTo::Stream { sink: Arc::clone(&sink), id },
        };
        let requests = requests.into_iter().map(with_reply).collect();
        self.ingress.queue.requests(requests, bytes).await.map_err(Status::from)
    }
}

/// The response half of a stream.
struct Writer {
    ingress: Arc<Ingress>,
    failures: AcceptsFailures,
    cancellations: Option<Cancellations>,
    engine: mpsc::UnboundedReceiver<Vec<(u64, Answer)>>,
    refused: mpsc::UnboundedReceiver<v1::Response>,
    /// The status to end the stream with after the last response. None is sent if the client closed its side normally.
    ended: Option<oneshot::Receiver<Status>>,
    slots: Arc<Slots>,
    /// The responses in the last frame. They keep their slots until the connection asks for the next one.
    sending: usize,
    ready: VecDeque<v1::Response>,
    _open: OpenStream,
}

impl Writer {
    /// Returns the next frame, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<Result<v1::ServerFrame, Status>> {
        self.slots.release(std::mem::take(&mut self.sending));
        if self.ready.is_empty() {
            self.ready.shrink_to(IDLE_CAPACITY);
        }
        while self.ready.is_empty() {
            // Both channels close after the reader ends. The engine's stays open until all requests are answered.
            tokio::select! {
                Some(answers) = self.engine.recv() => self.take(answers),
                Some(response) = self.refused.recv() => self.ready.push_back(response),
                else => return self.end().await,
            }
        }
        // Whatever else has arrived can share the frame.
        while let Ok(answers) = self.engine.try_recv() {
            self.take(answers);
        }
        while let Ok(response) = self.refused.try_recv() {
            self.ready.push_back(response);
        }
        Some(Ok(self.frame()))
    }

    /// Converts the engine's answers to ready responses.
    fn take(&mut self, answers: Vec<(u64, Answer)>) {
        for (id, mut answer) in answers {
            if let Some(cancellations) = &self.cancellations {
                answer = cancellations.explain(id, answer);
            }
            let answer = match answer {
                Answer::Outcome(outcome) => Answer::Outcome(self.failures.adapt(outcome)),
                answer => answer,
            };
            self.ready.push_back(convert::response(id, self.ingress.answer(answer)));
        }
    }

    /// Builds a frame from the ready responses.
    fn frame(&mut self) -> v1::ServerFrame {
        let mut bytes = 0;
        let mut responses = Vec::new();
        while let Some(response) = self.ready.front() {
            bytes += response.encoded_len();
            let is_full = responses.len() == limits::FRAME_RESPONSES_MAX || bytes > limits::FRAME_BYTES_TARGET;
            // A response that exceeds the target by itself gets a frame of its own.
            if is_full && !responses.is_empty() {
                break;
            }
            if let Some(response) = self.ready.pop_front() {
                responses.push(response);
            }
        }
        self.sending = responses.len();
        v1::ServerFrame { responses }
    }

    async fn end(&mut self) -> Option<Result<v1::ServerFrame, Status>> {
        let status = self.ended.take()?.await.ok()?;
        Some(Err(status))
    }
}
