//! The table of requests from this replica's own clients, and the rules for retrying them.
//!
//! A command without a session must not run twice. On a follower, it might take this way:
//!
//! ```text
//! event                          location        attempts
//! it arrives, no leader known    Local           0
//! replica 1 leads                Forwarded to 1  1
//! replica 1 replies NotLeader    Declined by 1   1
//! replica 2 leads                Local           0    the declined attempt had no effect, so a retry is safe
//! the same poll dispatches it    Forwarded to 2  1
//! no reply comes in time         removed              it may be in a log, so the client gets LeaderLost
//! ```

use std::collections::{BTreeMap, BTreeSet};

use lockstep_consensus::Moment;
use lockstep_types::command::is_repeatable;
use lockstep_types::{Outcome, Slot, planted};

use crate::client::{Answer, Operation, Refusal, Token, wire_id};
use crate::message::ForwardResult;
use crate::output::OutputBuffer;

/// The maximum number of pending requests.
pub(super) const PENDING_MAX: usize = 1 << 16;
/// The maximum total size of pending requests.
pub(super) const PENDING_BYTES_MAX: usize = 64 << 20;
/// Microseconds after which an unanswered request to the leader is assumed lost.
pub(super) const RETRY_TIMEOUT: u64 = 1_000_000;
/// The same timeout for a command that cannot be retried, while its receiver still leads. It is longer because giving
/// up fails the request.
const ABANDON_TIMEOUT: u64 = 3_000_000;

/// Requests that have not been answered yet.
#[derive(Debug)]
pub(super) struct Pending {
    boot: u64,
    requests: BTreeMap<Token, Request>,
    /// The total size of `requests`.
    bytes: usize,
    /// Requests without an attempt in progress. The next poll that knows a leader dispatches them.
    undispatched: BTreeSet<Token>,
}

#[derive(Debug)]
struct Request {
    operation: Operation,
    deadline: Moment,
    arrived: Moment,
    /// The number of attempts that may have reached a log.
    attempts: u32,
    location: Location,
}

/// The replica that is responsible for the current attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Location {
    /// This replica: the request is a read, waits for a leader, or is being proposed here.
    Local,
    /// The command was forwarded to `to` at time `since`.
    Forwarded { to: Slot, since: Moment },
    /// The command was forwarded to `by` at time `since` and is known not to have been proposed there.
    Declined { by: Slot, since: Moment },
}

impl Request {
    /// Returns whether submitting the request twice is harmless.
    fn is_idempotent(&self) -> bool {
        match &self.operation {
            Operation::Read(_)
            | Operation::ReadAs(_)
            | Operation::Trace(_)
            | Operation::Inspect(_)
            | Operation::Barrier => true,
            Operation::Command(command) => is_repeatable(command) || planted!("single-repeated"),
        }
    }

    fn is_forwarded_to(&self, slot: Slot) -> bool {
        matches!(self.location, Location::Forwarded { to, .. } if to == slot)
    }

    fn can_retry(&self) -> bool {
        matches!(self.location, Location::Declined { .. }) || self.is_idempotent()
    }

    /// Returns whether the current attempt has timed out, or went to a leader that was replaced and is silent. A
    /// replaced leader that still responds, as after a leadership transfer, reports the outcome.
    fn is_overdue(&self, now: Moment, delay: u64, leader: Option<Slot>, is_silent: impl Fn(Slot) -> bool) -> bool {
        match self.location {
            Location::Local => false,
            Location::Forwarded { to, since } => {
                let was_replaced = leader.is_some_and(|leader| leader != to);
                if was_replaced && is_silent(to) {
                    return true;
                }
                let still_leads = leader == Some(to);
                let timeout = if still_leads && !self.is_idempotent() { ABANDON_TIMEOUT } else { RETRY_TIMEOUT };
                now.since(since) >= timeout + delay
            }
            Location::Declined { since, .. } => now.since(since) >= RETRY_TIMEOUT,
        }
    }
}

impl Pending {
    pub fn new(boot: u64) -> Self {
        Pending { boot, requests: BTreeMap::new(), bytes: 0, undispatched: BTreeSet::new() }
    }

    pub fn len(&self) -> usize {
        self.requests.len()
    }

    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub fn contains(&self, token: Token) -> bool {
        self.requests.contains_key(&token)
    }

    pub fn operation(&self, token: Token) -> Option<&Operation> {
        self.requests.get(&token).map(|request| &request.operation)
    }

    pub fn has_capacity_for(&self, operation: &Operation) -> bool {
        self.requests.len() < PENDING_MAX && self.bytes + operation.size() <= PENDING_BYTES_MAX
    }

    /// The id under which the request is forwarded.
    pub fn wire_id(&self, token: Token) -> u64 {
        wire_id(self.boot, token.0)
    }

    #[inline]
    pub fn insert(&mut self, now: Moment, token: Token, operation: Operation, deadline: Moment) {
        self.bytes += operation.size();
        let request = Request { operation, deadline, arrived: now, attempts: 0, location: Location::Local };
        let previous = self.requests.insert(token, request);
        assert!(previous.is_none(), "token {token:?} was used twice");
    }

    /// Removes a request and returns its operation, if it is still pending. The caller must answer it.
    pub fn close(&mut self, token: Token) -> Option<Operation> {
        let request = self.requests.remove(&token)?;
        self.bytes -= request.operation.size();
        self.undispatched.remove(&token);
        Some(request.operation)
    }

    /// Answers a request, if it is still pending.
    #[inline]
    pub fn answer(&mut self, token: Token, answer: Answer, out: &mut OutputBuffer) {
        if self.close(token).is_some() {
            out.reply(token, answer);
        }
    }

    /// Marks requests to be dispatched once a leader is known.
    pub fn await_leader(&mut self, tokens: impl IntoIterator<Item = Token>) {
        self.undispatched.extend(tokens);
    }

    pub fn take_undispatched(&mut self) -> BTreeSet<Token> {
        std::mem::take(&mut self.undispatched)
    }

    /// Records a new attempt and returns the operation, if the request is still pending. `forward_to` is the leader,
    /// unless that is this replica.
    #[inline]
    pub fn start_attempt(&mut self, now: Moment, token: Token, forward_to: Option<Slot>) -> Option<&Operation> {
        let request = self.requests.get_mut(&token)?;
        if let Operation::Command(_) = request.operation {
            request.attempts += 1;
            if let Some(to) = forward_to {
                request.location = Location::Forwarded { to, since: now };
            }
        }
        Some(&request.operation)
    }

    /// Schedules another attempt. The request must be idempotent, or its last attempt must be known not to commit.
    pub fn retry(&mut self, token: Token) {
        let Some(request) = self.requests.get_mut(&token) else { return };
        if !request.is_idempotent() {
            // Such a request has only one attempt at a time, and that one had no effect.
            request.attempts = 0;
        }
        request.location = Location::Local;
        self.undispatched.insert(token);
    }

    /// Ends an attempt whose outcome will not become known. Retries the request if that is safe, and fails it
    /// otherwise.
    pub fn abandon_attempt(&mut self, token: Token, out: &mut OutputBuffer) {
        match self.requests.get(&token) {
            Some(request) if request.can_retry() => self.retry(token),
            Some(_) => self.answer(token, Answer::Refused(Refusal::LeaderLost), out),
            None => {}
        }
    }

    /// Answers a command whose current attempt this replica, as the leader, does not propose.
    pub fn refuse_attempt(&mut self, token: Token, out: &mut OutputBuffer) {
        let Some(request) = self.requests.get(&token) else { return };
        // `Overloaded` would deny that an earlier attempt may have reached a log.
        let refusal =
            if request.attempts == 1 { Refusal::Overloaded } else { Refusal::Deadline { never_proposed: false } };
        self.answer(token, Answer::Refused(refusal), out);
    }

    /// Retries the commands that were forwarded to a replica other than `leader`, where that is safe.
    pub fn retry_stale(&mut self, leader: Option<Slot>) {
        let stale = self.select(|request| match request.location {
            Location::Local => false,
            Location::Forwarded { to, .. } => Some(to) != leader && request.is_idempotent(),
            Location::Declined { by, .. } => Some(by) != leader,
        });
        for token in stale {
            self.retry(token);
        }
    }

    /// Abandons the attempts that have timed out. The network may add `delay` microseconds to each.
    pub fn abandon_overdue(
        &mut self,
        now: Moment,
        delay: u64,
        leader: Option<Slot>,
        is_silent: impl Fn(Slot) -> bool,
        out: &mut OutputBuffer,
    ) {
        let overdue = self.select(|request| request.is_overdue(now, delay, leader, &is_silent));
        for token in overdue {
            self.abandon_attempt(token, out);
        }
    }

    /// Refuses the requests whose deadline has passed. Returns whether there were any.
    pub fn expire(&mut self, now: Moment, out: &mut OutputBuffer) -> bool {
        let expired = self.select(|request| request.deadline <= now);
        for &token in &expired {
            let never_proposed = self.requests[&token].attempts == 0;
            self.answer(token, Answer::Refused(Refusal::Deadline { never_proposed }), out);
        }
        !expired.is_empty()
    }

    /// Refuses the requests that wait for a leader and arrived at least `timeout` microseconds ago.
    pub fn refuse_undispatched(&mut self, now: Moment, timeout: u64, out: &mut OutputBuffer) {
        let is_old =
            |token: &Token| self.requests.get(token).is_some_and(|request| now.since(request.arrived) >= timeout);
        let old: Vec<Token> = self.undispatched.iter().copied().filter(is_old).collect();
        for token in old {
            let never_proposed = self.requests[&token].attempts == 0;
            self.answer(token, Answer::Refused(Refusal::NoLeader { never_proposed }), out);
        }
    }

    /// Refuses all reads.
    pub fn refuse_reads(&mut self, refusal: Refusal, out: &mut OutputBuffer) {
        let reads = self.select(|request| !matches!(request.operation, Operation::Command(_)));
        for token in reads {
            self.answer(token, Answer::Refused(refusal), out);
        }
    }

    /// Answers a command with the stored result of its idempotency key.
    pub fn answer_recalled(&mut self, token: Token, outcome: Outcome, out: &mut OutputBuffer) {
        out.mark_recalled(token, 0);
        self.answer(token, Answer::Outcome(outcome), out);
    }

    /// Handles the reply to a forwarded command.
    pub fn on_forward_reply(
        &mut self,
        from: Slot,
        id: u64,
        result: ForwardResult,
        leader: Option<Slot>,
        out: &mut OutputBuffer,
    ) {
        let Some((token, request)) = self.find_forwarded(id) else { return };
        let is_command = matches!(request.operation, Operation::Command(_));
        let is_first_attempt = request.attempts == 1;
        let is_current = request.is_forwarded_to(from);
        match result {
            // An outcome is final even if it belongs to an earlier attempt, for example one before a reconnect.
            ForwardResult::Outcome(outcome) if is_command => self.answer(token, Answer::Outcome(outcome), out),
            ForwardResult::Recalled(outcome) if is_command => self.answer_recalled(token, outcome, out),
            ForwardResult::Unknown if is_current => self.abandon_attempt(token, out),
            ForwardResult::Outcome(_) | ForwardResult::Recalled(_) | ForwardResult::Unknown => {}
            // `Overloaded` tells the client that the command was never proposed, which is certain only for a first
            // attempt.
            ForwardResult::Overloaded if is_first_attempt && is_current => {
                self.answer(token, Answer::Refused(Refusal::Overloaded), out);
            }
            ForwardResult::NotLeader | ForwardResult::Overloaded => self.on_declined(from, id, leader),
        }
    }

    /// Records that `by` did not propose the command that was forwarded to it.
    pub fn on_declined(&mut self, by: Slot, id: u64, leader: Option<Slot>) {
        let Some((token, request)) = self.find_forwarded(id) else { return };
        let Location::Forwarded { to, since } = request.location else { return };
        if to != by {
            return;
        }
        request.location = Location::Declined { by, since };
        // The same leader would probably decline again, so a retry with it waits for the timeout.
        if leader != Some(by) {
            self.retry(token);
        }
    }

    /// Returns the pending request that this process forwarded with the wire id `id`.
    fn find_forwarded(&mut self, id: u64) -> Option<(Token, &mut Request)> {
        let token = Token::from_wire_id(id);
        // An earlier process of this replica may have used the same token.
        if id != self.wire_id(token) {
            return None;
        }
        Some((token, self.requests.get_mut(&token)?))
    }

    fn select(&self, matches: impl Fn(&Request) -> bool) -> Vec<Token> {
        self.requests.iter().filter(|(_, request)| matches(request)).map(|(token, _)| *token).collect()
    }
}
