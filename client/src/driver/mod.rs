//! The background task that connects the pure [`Session`] to the network.
//!
//! The driver owns the session and the connection pool. It takes calls and events in batches, so that concurrent
//! requests share a frame.

mod census;
mod leader_watch;
mod signed;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockstep_session::signed::{Obstacle, Proof, SignedSession, Submission};
use lockstep_session::{
    Action, Answer, AttemptId, Input, Micros, Operation, Options, Outcome, Refusal, RefusalKind, Session, Target,
    Ticket, UnknownReason,
};
use lockstep_types::RequestId;
use lockstep_wire::v1::refusal::Reason;
use lockstep_wire::{convert, limits, v1};
use tokio::sync::{mpsc, oneshot};
use tracing::debug;

use self::census::Census;
use self::leader_watch::LeaderWatch;
use crate::ClientOptions;
use crate::connection::{Event, Located};
use crate::pool::Pool;
use crate::rotation::Replicas;
use crate::signed::Signing;

/// The maximum number of calls or events per batch.
const BATCH: usize = 1024;
/// How often an active client asks for the current leader.
const LOCATE_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for the session to close after the last handle is dropped.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A message from a client handle to the driver.
#[derive(Debug)]
pub(crate) enum Call {
    Execute {
        ticket: Ticket,
        body: Bytes,
        deadline: Instant,
        reply: oneshot::Sender<Reply>,
    },
    Read {
        ticket: Ticket,
        body: Bytes,
        deadline: Instant,
        reply: oneshot::Sender<Reply>,
    },
    Signed {
        ticket: Ticket,
        submission: Box<Submission>,
        needs_proof: bool,
        deadline: Instant,
        reply: oneshot::Sender<Reply>,
    },
    Resolve {
        ticket: Ticket,
        deadline: Instant,
        reply: oneshot::Sender<Reply>,
    },
    Replicas {
        reply: oneshot::Sender<Replicas>,
    },
    AwaitReplacement {
        leader: Target,
        reply: oneshot::Sender<()>,
    },
    Close {
        deadline: Instant,
        reply: oneshot::Sender<()>,
    },
}

/// The result of a call.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) outcome: Outcome,
    /// Each endpoint and its last response or error. Empty if the call succeeded.
    pub(crate) tried: String,
    /// The id under which replicas log the request, if its outcome is unknown.
    pub(crate) request: Option<RequestId>,
    /// The proof of the outcome, if the call asked for it.
    pub(crate) proof: Option<Box<Proof>>,
    /// True if a replica of a Byzantine service has reported that the call's idempotency key already had this outcome.
    pub(crate) is_recalled: bool,
    /// True if the call ended before its deadline, because TLS failed with every replica or their histories fork.
    pub(crate) is_denied: bool,
    /// The start of such a call. The handle sets it.
    pub(crate) started: Option<Instant>,
}

/// The session for the service's fault model.
enum Protocol {
    Plain(Box<Session>),
    Signed(Box<SignedSession>, Arc<Signing>),
}

impl Protocol {
    fn session(&self) -> &Session {
        match self {
            Protocol::Plain(session) => session,
            Protocol::Signed(signed, _) => signed.session(),
        }
    }
}

/// The state of the background task.
pub(crate) struct Driver {
    protocol: Protocol,
    /// The origin of the session's time.
    started: Instant,
    /// The time at which the session has asked for a tick.
    wake_at: Option<Instant>,
    pool: Pool,
    calls: mpsc::UnboundedReceiver<Call>,
    events: mpsc::UnboundedReceiver<Event>,
    waiting: HashMap<Ticket, oneshot::Sender<Reply>>,
    /// Callers of `resolve`. Several may wait for the same ticket.
    resolving: HashMap<Ticket, Vec<oneshot::Sender<Reply>>>,
    /// Callers of `close`, which wait until the driver ends.
    closers: Vec<oneshot::Sender<()>>,
    closed: bool,
    /// True if responses have arrived since the last `Locate` call.
    active: bool,
    locate_at: Instant,
    leader_watch: LeaderWatch,
    census: Census,
}

impl Driver {
    pub(crate) fn new(
        options: &ClientOptions,
        signing: Option<Arc<Signing>>,
        calls: mpsc::UnboundedReceiver<Call>,
    ) -> Self {
        let now = Instant::now();
        let (sender, events) = mpsc::unbounded_channel();
        let pool = Pool::new(options, signing.is_some(), sender, now);
        let session_options = Options::new(rand::random());
        let protocol = match signing {
            None => Protocol::Plain(Box::new(Session::new(session_options))),
            Some(signing) => Protocol::Signed(Box::new(signing.session(session_options)), signing),
        };
        Driver {
            protocol,
            started: now,
            wake_at: None,
            pool,
            calls,
            events,
            waiting: HashMap::new(),
            resolving: HashMap::new(),
            closers: Vec::new(),
            closed: false,
            active: false,
            locate_at: now + LOCATE_INTERVAL,
            leader_watch: LeaderWatch::default(),
            census: Census::default(),
        }
    }

    /// Runs until the session is closed.
    pub(crate) async fn run(mut self) {
        let mut calls = Vec::new();
        let mut events = Vec::new();
        let mut has_handles = true;
        while !self.closed {
            // Start the work that is due.
            let now = Instant::now();
            for event in self.census.decide(&mut self.pool, now) {
                self.on_event(event);
                self.pool.flush();
            }
            let pool_at = self.pool.maintain(now);
            if self.active && self.locate_at <= now {
                self.locate(now);
            }
            let locate_at = self.active.then_some(self.locate_at);
            let ask_at = self.leader_watch.poll(now, &self.pool);

            // Wait for calls, events or the earliest timer.
            let timers = [self.wake_at, pool_at, locate_at, ask_at, self.census.deadline(now)];
            let earliest = timers.into_iter().flatten().min();
            let sleep = tokio::time::sleep_until(earliest.unwrap_or(now + Duration::from_secs(60)).into());
            tokio::select! {
                count = self.calls.recv_many(&mut calls, BATCH), if has_handles => {
                    // The queue returns no call only after the last handle has been dropped.
                    if count == 0 {
                        has_handles = false;
                        let deadline = self.micros(Instant::now() + CLOSE_TIMEOUT);
                        self.step(Input::Close { deadline });
                    }
                }
                _ = self.events.recv_many(&mut events, BATCH) => {}
                () = sleep => {}
            }

            // Handle what has arrived.
            for event in events.drain(..) {
                let concerns_pool = !matches!(event, Event::Signed { .. } | Event::Answers { .. });
                self.on_event(event);
                if concerns_pool {
                    self.describe_endpoints();
                }
            }
            if !calls.is_empty() && matches!(self.protocol, Protocol::Signed(..)) {
                self.gather(&mut calls).await;
            }
            for call in calls.drain(..) {
                self.on_call(call);
            }
            if self.wake_at.is_some_and(|at| at <= Instant::now()) {
                self.wake_at = None;
                self.step(Input::Tick);
            }

            // Send only at the end of the batch, so that its requests share frames.
            self.pool.flush();
            self.with_signed(SignedSession::flush);
            self.seek_quorum();
        }

        // The closed session still answers the calls that are left in the queue.
        self.calls.close();
        while let Ok(call) = self.calls.try_recv() {
            self.on_call(call);
        }
        for closer in self.closers {
            let _ = closer.send(());
        }
    }

    /// Converts an instant to the session's time.
    fn micros(&self, at: Instant) -> Micros {
        u64::try_from(at.saturating_duration_since(self.started).as_micros()).unwrap_or(u64::MAX)
    }

    fn on_call(&mut self, call: Call) {
        match call {
            Call::Execute { ticket, body, deadline, reply } => {
                self.waiting.insert(ticket, reply);
                let deadline = self.micros(deadline);
                self.step(Input::Submit { ticket, body, deadline });
            }
            Call::Read { ticket, body, deadline, reply } => {
                self.waiting.insert(ticket, reply);
                let deadline = self.micros(deadline);
                self.step(Input::SubmitRead { ticket, body, deadline });
            }
            Call::Signed { ticket, submission, needs_proof, deadline, reply } => {
                self.waiting.insert(ticket, reply);
                let deadline = self.micros(deadline);
                self.with_signed(|session, now| session.submit(now, ticket, *submission, deadline, needs_proof));
            }
            Call::Resolve { ticket, deadline, reply } => {
                self.resolving.entry(ticket).or_default().push(reply);
                let deadline = self.micros(deadline);
                self.step(Input::Resolve { ticket, deadline });
            }
            Call::Replicas { reply } => {
                self.active = true;
                // A client that is closing drops the sender, which rejects the call.
                if self.closers.is_empty() {
                    let _ = reply.send(self.pool.replicas());
                }
            }
            Call::AwaitReplacement { leader, reply } => self.leader_watch.add(leader, reply),
            Call::Close { deadline, reply } => {
                self.closers.push(reply);
                let deadline = self.micros(deadline);
                self.step(Input::Close { deadline });
            }
        }
    }

    fn on_event(&mut self, event: Event) {
        let now = Instant::now();
        let Some(event) = self.census.screen(event, &mut self.pool, now) else { return };
        match event {
            Event::Resolved { name, addresses } => self.pool.resolved(&name, addresses, now),
            Event::Up { target, link, located } => {
                if self.pool.up(target, link, &located, now) {
                    self.step(Input::Targets(self.pool.targets()));
                    self.on_located(target, &located);
                }
            }
            Event::Located { target, located } => self.on_located(target, &located),
            Event::Leader { address, silent } => {
                // A replica that has not heard of the new leader must not undo the answer of one that has.
                if !address.is_empty() && self.pool.connected_at(&address) != Some(silent) {
                    self.pool.hinted(&address, now);
                }
            }
            Event::Down { target, cause } => {
                let unsent = self.pool.down(target, cause, now);
                // Update the targets first, so that the retry does not go to the lost replica.
                self.step(Input::Targets(self.pool.targets()));
                self.step(Input::Disconnected { target, unsent });
                // Calls fail only after a new attempt, which has reread the certificates. That also paces their
                // retries.
                if self.pool.is_denied() {
                    self.step(Input::Expire);
                }
                // The replica may have been replaced. An idle client would not otherwise learn of its successor.
                if let Some(other) = self.pool.targets().first() {
                    self.pool.locate(*other);
                }
            }
            Event::Signed { target, response, status, permit: _permit } => self.on_response(target, response, status),
            Event::Answers { target, responses } => {
                self.active = true;
                let before = self.protocol.session().target();
                for response in responses {
                    let id = AttemptId(response.id);
                    let answer = self.answer(target, response.result, now);
                    self.step(Input::Answered { id, answer });
                }
                // The session has moved to a replica that overtook a silent one, so there may be a new leader.
                if before != Some(target) && self.protocol.session().target() == Some(target) {
                    self.locate(now);
                }
            }
        }
    }

    /// Switches to the leader if it is connected. Otherwise the current replica forwards the requests.
    fn on_located(&mut self, target: Target, located: &Located) {
        if let Protocol::Signed(..) = self.protocol {
            self.pool.suggested(target, located, Instant::now());
            return;
        }
        // A newly connected replica may have older information than the current target.
        let trusted = self.protocol.session().target().is_none_or(|current| current == target);
        self.pool.located(located, trusted, Instant::now());

        let Some(leader) = self.pool.leader() else { return };
        if trusted || leader == target {
            self.step(Input::Prefer { target: leader });
        }
    }

    /// Asks the session's current replica for the leader and the voters.
    fn locate(&mut self, now: Instant) {
        self.active = false;
        self.locate_at = now + LOCATE_INTERVAL;
        if let Some(target) = self.protocol.session().target() {
            self.pool.locate(target);
        }
    }

    /// Converts a response for the session, and tells the pool the replica's status and its hint at the leader.
    fn answer(&mut self, target: Target, result: Option<v1::response::Result>, now: Instant) -> Answer {
        let refusal = match convert::answer(result) {
            Ok(convert::Answer::Outcome(outcome)) => {
                self.pool.answered(target);
                return Answer::Outcome(outcome);
            }
            Ok(convert::Answer::Invalid { reason }) => {
                self.pool.record_status(target, &format!("invalid request: {reason}"));
                return Answer::Invalid { reason };
            }
            Ok(convert::Answer::Refused(refusal)) => refusal,
            Err(error) => {
                self.pool.record_status(target, &format!("invalid response: {error}"));
                let kind = RefusalKind::Foreign;
                return Answer::Refused(Refusal { kind, never_proposed: false, leader: None });
            }
        };
        debug!(?target, reason = refusal.reason.as_str_name(), refusal.message, "request refused");
        let status = if refusal.message.is_empty() { refusal.reason.as_str_name() } else { &refusal.message };
        self.pool.record_status(target, status);

        let kind = match refusal.reason {
            Reason::Overloaded => RefusalKind::Overloaded,
            Reason::WrongService => RefusalKind::Foreign,
            Reason::Unspecified
            | Reason::NoLeader
            | Reason::LeaderLost
            | Reason::Deadline
            | Reason::NotStarted
            | Reason::Stopping
            | Reason::Fenced => RefusalKind::Unavailable,
        };
        let hint = refusal.leader.map(|leader| leader.address).filter(|address| !address.is_empty());
        if let Some(address) = &hint {
            self.pool.hinted(address, now);
        }
        let leader = hint.and_then(|address| self.pool.connected_at(&address));
        Answer::Refused(Refusal { kind, never_proposed: refusal.never_proposed, leader })
    }

    /// Passes an input to the session of either fault model, and carries out its actions.
    fn step(&mut self, input: Input) {
        let now = self.micros(Instant::now());
        let Protocol::Plain(session) = &mut self.protocol else {
            return self.with_signed(|session, now| session.step(now, input));
        };

        let mut unsent = Vec::new();
        let mut forgotten = Vec::new();
        for action in session.step(now, input) {
            match action {
                Action::Send { target, id, timeout, operation } => {
                    let request = self.request(id, timeout, operation);
                    if !self.pool.push(target, request) {
                        unsent.push((target, id));
                    }
                }
                Action::Complete { ticket, outcome } => {
                    if let Some(abandoned) = self.complete(ticket, outcome, None, false) {
                        forgotten.push(abandoned);
                    }
                }
                Action::WakeAt(at) => self.wake_at = Some(self.started + Duration::from_micros(at)),
                Action::Closed => self.closed = true,
            }
        }

        // Sending fails only if the target went down just now.
        for (target, id) in unsent {
            self.step(Input::Disconnected { target, unsent: vec![id] });
        }
        for ticket in forgotten {
            self.step(Input::Forget { ticket });
        }
    }

    fn request(&self, id: AttemptId, timeout: Micros, operation: Operation) -> v1::Request {
        let operation = match operation {
            Operation::Command(command) => convert::Operation::Command(command),
            Operation::Read { body } => convert::Operation::Read { body },
        };
        v1::Request {
            id: id.0,
            service_id: self.pool.service().map(|id| convert::id_bytes(id.as_bytes())).unwrap_or_default(),
            timeout_ms: timeout_ms(timeout),
            operation: Some(operation.try_into().expect("a session sends only client commands")),
        }
    }

    /// Delivers an outcome to its callers. Returns the ticket if the outcome is unknown and every caller has gone, so
    /// that the session can discard it.
    fn complete(
        &mut self,
        ticket: Ticket,
        outcome: Outcome,
        mut proof: Option<Box<Proof>>,
        is_recalled: bool,
    ) -> Option<Ticket> {
        let tried = match outcome {
            Outcome::Committed { .. } => String::new(),
            Outcome::Rejected { .. } | Outcome::Unknown { .. } => match self.obstacle() {
                Some(obstacle) => format!("{}; {obstacle}", self.pool.tried()),
                None => self.pool.tried(),
            },
        };
        let has_failed = !tried.is_empty();
        let is_denied = has_failed && (self.pool.is_denied() || matches!(self.obstacle(), Some(Obstacle::Fork(_))));
        let resolvable = matches!(outcome, Outcome::Unknown { reason: UnknownReason::Unconfirmed });
        let request = if resolvable { self.protocol.session().request_id(ticket) } else { None };

        let resolvers = self.resolving.remove(&ticket);
        // A caller of `resolve` holds the ticket and may ask again, even if it has stopped waiting.
        let mut delivered = resolvers.is_some();
        let callers = resolvers.into_iter().flatten().chain(self.waiting.remove(&ticket));
        for caller in callers {
            let reply = Reply {
                outcome: outcome.clone(),
                tried: tried.clone(),
                request,
                // Only the first caller gets the proof.
                proof: proof.take(),
                is_recalled,
                is_denied,
                started: None,
            };
            if caller.send(reply).is_ok() {
                delivered = true;
            }
        }
        if resolvable && !delivered { Some(ticket) } else { None }
    }
}

fn timeout_ms(timeout: Micros) -> u32 {
    u32::try_from(timeout / 1000).unwrap_or(u32::MAX).clamp(1, limits::TIMEOUT_MS_MAX)
}
