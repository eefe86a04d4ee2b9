//! The clients that wait for the engine's answers, and the delivery of those answers to the main thread.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lockstep_consensus::Moment;
use lockstep_engine::{Answer, Operation, Refusal, Token};
use tokio::sync::{mpsc, oneshot};

use super::{ReplyTo, ResponseBudget, Sink};
use crate::metrics::{Metrics, RequestKind};
use crate::runtime::trace::{self, Trace};

/// The memory of a pending request, apart from its body.
const REQUEST_OVERHEAD: usize = 512;
/// Microseconds between two searches for reads whose client has gone.
const SWEEP_INTERVAL: u64 = 100_000;

/// The clients that are waiting for a response.
pub(super) struct Callers {
    waiting: HashMap<Token, Caller>,
    /// The size of the requests that the engine holds, and its limit.
    pending_bytes: usize,
    pending_bytes_max: usize,
    /// The answers to requests that did not reach the engine.
    refused: Vec<(Token, Answer)>,
    sweep_at: Moment,
    next_token: u64,
    calls: mpsc::UnboundedSender<CallResponses>,
    response_budget: ResponseBudget,
    metrics: Arc<Metrics>,
}

struct Caller {
    reply: ReplyTo,
    kind: RequestKind,
    since: Moment,
    /// The request's part of [`Callers::pending_bytes`].
    bytes: usize,
}

impl Caller {
    /// Returns whether nothing depends on the request any more. A command is never abandoned, because it may already be
    /// in a log.
    fn is_abandoned(&self) -> bool {
        self.kind == RequestKind::Read && self.reply.is_closed()
    }
}

/// The responses to unary calls from one iteration.
type CallResponses = Vec<(oneshot::Sender<Answer>, Answer)>;

/// The responses for one client stream from one iteration.
struct StreamResponses {
    sink: Arc<Sink>,
    list: Vec<(u64, Answer)>,
}

impl Callers {
    /// Creates an empty table. Responses to unary calls are delivered on the caller's runtime.
    pub fn new(pending_bytes_max: usize, response_budget: ResponseBudget, metrics: Arc<Metrics>) -> Self {
        let (calls, responses) = mpsc::unbounded_channel();
        tokio::spawn(deliver(responses));
        Callers {
            waiting: HashMap::new(),
            pending_bytes: 0,
            pending_bytes_max,
            refused: Vec::new(),
            sweep_at: Moment::default(),
            next_token: 0,
            calls,
            response_budget,
            metrics,
        }
    }

    /// Returns a token that this process has not used yet.
    pub fn next_token(&mut self) -> Token {
        let token = Token(self.next_token);
        self.next_token += 1;
        token
    }

    /// Registers a request and returns whether it should go to the engine. If not, it has been refused or dropped.
    pub fn admit(&mut self, now: Moment, token: Token, operation: &Operation, reply: ReplyTo) -> bool {
        let bytes = match operation {
            Operation::Command(body) | Operation::Read(body) => REQUEST_OVERHEAD + body.len(),
            Operation::Barrier => REQUEST_OVERHEAD,
        };
        let fits = self.pending_bytes + bytes <= self.pending_bytes_max;
        let caller =
            Caller { reply, kind: RequestKind::of(operation), since: now, bytes: if fits { bytes } else { 0 } };
        if caller.is_abandoned() {
            return false;
        }
        if !fits {
            self.refused.push((token, Answer::Refused(Refusal::Overloaded)));
        }
        self.pending_bytes += caller.bytes;
        self.waiting.insert(token, caller);
        fits
    }

    /// Returns the reads whose client has gone, if there are any and a search is due.
    pub fn abandoned_reads(&mut self, now: Moment) -> Option<Vec<Token>> {
        if now < self.sweep_at {
            return None;
        }
        self.sweep_at = now.plus(SWEEP_INTERVAL);
        let abandoned = self.waiting.iter().filter(|(_, caller)| caller.is_abandoned());
        Some(abandoned.map(|(token, _)| *token).collect()).filter(|tokens: &Vec<Token>| !tokens.is_empty())
    }

    /// Delivers responses, in one batch per client stream and one batch for all unary calls.
    pub fn answer(&mut self, now: Moment, replies: Vec<(Token, Answer)>, trace: &mut Trace) {
        let traced = trace::is_on();
        let mut streams: HashMap<u64, StreamResponses> = HashMap::new();
        let mut calls = CallResponses::new();
        for (token, answer) in replies.into_iter().chain(self.refused.drain(..)) {
            let caller = self.waiting.remove(&token).expect("the engine answers each request once");
            self.pending_bytes -= caller.bytes;
            if matches!(answer, Answer::Refused(_)) && caller.is_abandoned() {
                continue;
            }
            let answer = match &caller.reply {
                ReplyTo::Stream { sink, .. } => self.response_budget.admit(sink.response_budget.admit(answer)),
                ReplyTo::Call { .. } => self.response_budget.admit(answer),
            };
            if traced {
                trace.answered(token, &answer, now.since(caller.since));
            }
            self.metrics.observe_answer(caller.kind, &answer, Duration::from_micros(now.since(caller.since)));
            match caller.reply {
                ReplyTo::Call { reply, .. } => calls.push((reply, answer)),
                ReplyTo::Stream { sink, id } => {
                    let answers =
                        streams.entry(sink.number).or_insert_with(|| StreamResponses { sink, list: Vec::new() });
                    answers.list.push((id, answer));
                }
            }
        }
        if !calls.is_empty() {
            // The receiver is gone only if the process is exiting.
            let _ = self.calls.send(calls);
        }
        for StreamResponses { sink, list } in streams.into_values() {
            // The client may have disconnected.
            let _ = sink.answers.send(list);
        }
    }
}

/// Delivers responses to unary calls from the thread that serves those calls.
///
/// Waking each call from the core thread would cost more than the response itself. Calls that are woken together also
/// share a socket write.
async fn deliver(mut responses: mpsc::UnboundedReceiver<CallResponses>) {
    while let Some(calls) = responses.recv().await {
        for (reply, answer) in calls {
            // The caller may have gone away.
            let _ = reply.send(answer);
        }
    }
}
