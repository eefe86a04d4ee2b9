//! The clients that wait for the engine's answers, and the delivery of those answers to the main thread.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lockstep_consensus::Moment;
use lockstep_engine::{Answer, Token};
use tokio::sync::{mpsc, oneshot};

use super::{ReplyTo, ResponseBudget, Sink};
use crate::metrics::{Metrics, RequestKind};
use crate::trace::{self, Trace};

/// The clients that are waiting for a response.
pub(super) struct Callers {
    waiting: HashMap<Token, Caller>,
    next_token: u64,
    calls: mpsc::UnboundedSender<CallResponses>,
    response_budget: ResponseBudget,
    metrics: Arc<Metrics>,
}

pub(super) struct Caller {
    pub reply: ReplyTo,
    pub kind: RequestKind,
    pub since: Moment,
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
    pub fn new(response_budget: ResponseBudget, metrics: Arc<Metrics>) -> Self {
        let (calls, responses) = mpsc::unbounded_channel();
        tokio::spawn(deliver(responses));
        Callers { waiting: HashMap::new(), next_token: 0, calls, response_budget, metrics }
    }

    /// Returns a token that this process has not used yet.
    pub fn next_token(&mut self) -> Token {
        let token = Token(self.next_token);
        self.next_token += 1;
        token
    }

    pub fn insert(&mut self, token: Token, caller: Caller) {
        self.waiting.insert(token, caller);
    }

    /// Delivers responses, in one batch per client stream and one batch for all unary calls.
    pub fn answer(&mut self, now: Moment, replies: Vec<(Token, Answer)>, trace: &mut Trace) {
        let traced = trace::is_on();
        let mut streams: HashMap<u64, StreamResponses> = HashMap::new();
        let mut calls = CallResponses::new();
        for (token, answer) in replies {
            let caller = self.waiting.remove(&token).expect("the engine answers each request once");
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
