//! The clients that wait for the engine's answers, and the delivery of those answers to the main thread.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_engine::{Answer, Operation, Refusal, Token};
use lockstep_replica_ingress::queue::{CallSink, ReplyTo, Sink};
use lockstep_types::{Failure, Outcome};
use tokio::sync::mpsc;

use crate::metrics::{Metrics, RequestKind};
use crate::trace::{self, Trace};

/// Microseconds between two searches for reads whose client has gone.
const SWEEP_INTERVAL: u64 = 100_000;

/// The clients that are waiting for a response.
pub(super) struct Callers {
    waiting: HashMap<Token, Caller>,
    /// The time of the next search for abandoned reads.
    sweep_at: Moment,
    next_token: u64,
    calls: mpsc::UnboundedSender<CallResponses>,
    metrics: Arc<Metrics>,
}

struct Caller {
    reply: ReplyTo,
    kind: RequestKind,
    /// The time at which the core loop took the request.
    since: Moment,
    /// Whether the answer is the stored result of the request's idempotency key.
    is_recalled: bool,
}

impl Caller {
    /// Returns whether nothing depends on the request any more. A command is never abandoned, because it may already be
    /// in a log.
    fn is_abandoned(&self) -> bool {
        self.kind == RequestKind::Read && self.reply.is_closed()
    }
}

/// The responses to unary calls from one iteration. [`CallSink::reply`] explains the result.
type CallResponses = Vec<(Box<CallSink>, Result<(Answer, bool), usize>)>;

/// The responses for one client stream from one iteration.
struct StreamResponses {
    sink: Arc<Sink>,
    list: Vec<(u64, Answer)>,
}

impl Callers {
    /// Creates an empty table. Responses to unary calls are delivered on the caller's runtime.
    pub fn new(metrics: Arc<Metrics>) -> Self {
        let (calls, responses) = mpsc::unbounded_channel();
        tokio::spawn(deliver(responses));
        Callers { waiting: HashMap::new(), sweep_at: Moment::default(), next_token: 0, calls, metrics }
    }

    /// Returns a token that this process has not used yet.
    pub fn next_token(&mut self) -> Token {
        let token = Token(self.next_token);
        self.next_token += 1;
        token
    }

    /// Registers a request and returns whether it should go to the engine.
    pub fn admit(&mut self, now: Moment, token: Token, operation: &Operation, reply: ReplyTo) -> bool {
        let caller = Caller { reply, kind: RequestKind::of(operation), since: now, is_recalled: false };
        if caller.is_abandoned() {
            return false;
        }
        let previous = self.waiting.insert(token, caller);
        assert!(previous.is_none(), "each request has a token of its own");
        true
    }

    /// Returns the reads whose client has gone, if there are any and a search is due.
    pub fn abandoned_reads(&mut self, now: Moment) -> Option<Vec<Token>> {
        if now < self.sweep_at {
            return None;
        }
        self.sweep_at = now.plus(SWEEP_INTERVAL);
        let abandoned = self.waiting.iter().filter(|(_, caller)| caller.is_abandoned());
        let tokens: Vec<Token> = abandoned.map(|(token, _)| *token).collect();
        if tokens.is_empty() { None } else { Some(tokens) }
    }

    /// Notes that a request is about to get the stored result of its idempotency key.
    pub fn mark_recalled(&mut self, token: Token) {
        if let Some(caller) = self.waiting.get_mut(&token) {
            caller.is_recalled = true;
        }
    }

    /// Delivers responses, in one batch per client stream and one batch for all unary calls.
    pub fn answer(&mut self, now: Moment, replies: Vec<(Token, Answer)>, trace: &mut Trace) {
        let is_traced = trace::is_on();
        let mut streams: HashMap<u64, StreamResponses> = HashMap::new();
        let mut calls = CallResponses::new();
        for (token, answer) in replies {
            let caller = self.waiting.remove(&token).expect("the engine answers each request once");
            if matches!(answer, Answer::Refused(_)) && caller.is_abandoned() {
                continue;
            }

            let answer = match (charge_answer(&caller, answer), caller.kind) {
                (Ok(answer), _) => answer,
                (Err(bytes), RequestKind::Read) => match caller.reply {
                    ReplyTo::Call(call) => {
                        // The call gets only the size of the reply, so that it can wait for that much memory.
                        calls.push((call, Err(bytes)));
                        continue;
                    }
                    ReplyTo::Stream { .. } => Answer::Refused(Refusal::Overloaded),
                },
                // It was executed. Only a stream gets here, and its client asks again in its session.
                (Err(_), RequestKind::Command) => Answer::Refused(Refusal::Deadline { never_proposed: false }),
            };

            let micros = now.since(caller.since);
            if is_traced {
                trace.answered(token, &answer, micros);
            }
            self.metrics.observe_answer(caller.kind, &answer, Duration::from_micros(micros));

            match caller.reply {
                ReplyTo::Call(call) => calls.push((call, Ok((answer, caller.is_recalled)))),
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

/// Charges an answer to its client. Returns its size instead if it does not fit.
fn charge_answer(caller: &Caller, answer: Answer) -> Result<Answer, usize> {
    let is_read = caller.kind == RequestKind::Read;
    let hold = |reply: Bytes| {
        let bytes = reply.len();
        let held = match &caller.reply {
            // A call always gets the reply to a command, and that to a read for which it has reserved at least half.
            ReplyTo::Call(call) if !is_read || bytes <= 2 * call.room => Some(call.charge.account().hold(reply)),
            ReplyTo::Call(call) => call.charge.account().hold_in_turn(reply),
            ReplyTo::Stream { sink, .. } => sink.charge.account().hold_within_share(reply),
        };
        held.ok_or(bytes)
    };

    match answer {
        Answer::Read(reply) => hold(reply).map(Answer::Read),
        Answer::Outcome(Outcome::Replied { reply }) => {
            let reply = hold(reply)?;
            Ok(Answer::Outcome(Ok(reply).into()))
        }
        Answer::Outcome(Outcome::Failed { failure: Failure { code, detail } }) => {
            let failure = Failure { code, detail: hold(detail)? };
            Ok(Answer::Outcome(Err(failure).into()))
        }
        Answer::Outcome(_) | Answer::Refused(_) => Ok(answer),
    }
}

/// Delivers responses to unary calls from the thread that serves those calls.
///
/// Waking each call from the core thread would cost more than the response itself. Calls that are woken together also
/// share a socket write.
async fn deliver(mut responses: mpsc::UnboundedReceiver<CallResponses>) {
    while let Some(calls) = responses.recv().await {
        for (call, answer) in calls {
            // The caller may have gone away.
            let _ = call.reply.send(answer);
        }
    }
}
