//! The session state machine: its state, its inputs, deadlines and shutdown.
//!
//! For example, a write whose first attempt is lost, in an open session:
//!
//! | Event | `tickets` | `attempts` | `current` | Action |
//! |---|---|---|---|---|
//! | The application submits it | `Executing`, sequence 7 | 1 | 1 | Send an execute |
//! | The connection breaks | `Executing` | 2 | 2 | Send the execute to another replica |
//! | Its deadline passes | `Resolving` | 2, 3 | 3 | Complete as unknown, and send a resolve |
//! | The resolve returns the reply | `Known` | | | None, until an [`Input::Resolve`] asks |

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use lockstep_types::{RequestId, SessionId};

use crate::hedging::Hedging;
use crate::random::Random;
use crate::router::Router;
use crate::window::{Phase, Request, Window};
use crate::{Action, AttemptId, Input, Micros, Options, Outcome, Rejection, Target, Ticket, UnknownReason};

/// A client session. It is opened when the first write needs it, and replaced if the service evicts it.
///
/// Invariants:
/// - An unanswered subject is either in `due` or has exactly one attempt in `current`.
/// - Attempts outside `current` are superseded or hedges. Their outcomes count, but their failures cause no retry.
/// - `deadlines` has an entry for every ticket whose state has a deadline.
#[derive(Clone, Debug)]
pub struct Session {
    pub(crate) options: Options,
    pub(crate) random: Random,
    pub(crate) router: Router,
    pub(crate) hedging: Hedging,
    pub(crate) lifecycle: Lifecycle,
    /// Increases whenever the session is replaced. Attempts of an earlier incarnation are ignored.
    pub(crate) incarnation: u64,
    pub(crate) window: Window,
    /// Writes that have no sequence number yet, in submission order.
    pub(crate) waiting: BTreeMap<u64, Request>,
    pub(crate) reads: BTreeMap<Ticket, Read>,
    pub(crate) tickets: BTreeMap<Ticket, TicketState>,
    /// Tickets with a stored outcome, oldest first.
    remembered: VecDeque<Ticket>,
    pub(crate) deadlines: BTreeSet<(Micros, Ticket)>,
    /// Subjects that need a new attempt.
    pub(crate) due: BTreeSet<Subject>,
    /// All unanswered attempts.
    pub(crate) attempts: BTreeMap<AttemptId, Attempt>,
    /// The latest attempt of each subject in flight.
    pub(crate) current: BTreeSet<AttemptId>,
    pub(crate) next_attempt: u64,
    next_order: u64,
    /// The time of the last answer to a session command.
    pub(crate) used_at: Micros,
    /// The age below which an attempt that times out is not repeated. It sets `is_overdue` instead, and the signed
    /// session looks for the cause. It is 0 in the crash model.
    pub(crate) repeat_after: Micros,
    pub(crate) is_overdue: bool,
    /// The time at which the signed session needs a tick of its own.
    pub(crate) alarm: Option<Micros>,
    /// The time at which `is_overdue` was last set.
    overdue_at: Micros,
    wake_at: Option<Micros>,
    pub(crate) closing: Closing,
}

/// The state of the session in the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    /// No session is open, and none is needed yet.
    None,
    /// An `OpenSession` command with this nonce is outstanding.
    Opening {
        nonce: [u8; 16],
        /// The session that this nonce opened earlier, if any.
        before: Option<SessionId>,
    },
    /// The session is usable.
    Open { nonce: [u8; 16], id: SessionId },
}

/// The progress of a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Closing {
    /// No shutdown was requested.
    No,
    /// New requests are rejected, and the session ends by this time.
    Until(Micros),
    /// The session has ended.
    Ended,
}

/// A pending read.
#[derive(Clone, Debug)]
pub(crate) struct Read {
    pub(crate) body: Bytes,
    pub(crate) deadline: Micros,
    pub(crate) attempts: u32,
    /// The time since which the current replica has refused this read as overloaded.
    pub(crate) refused_since: Option<Micros>,
}

/// The state of a ticket.
#[derive(Clone, Debug)]
pub(crate) enum TicketState {
    /// The write is queued for a sequence number.
    Waiting { order: u64 },
    /// The write is in the window, and the application is waiting.
    Executing { sequence: u64 },
    /// The read is pending, and the application is waiting.
    Reading,
    /// The write is in the window, and its outcome was reported as unknown. If `watched` is set, the application is
    /// waiting for the result until then.
    Resolving { sequence: u64, watched: Option<Micros> },
    /// The outcome is stored for a later [`Input::Resolve`].
    Known(Outcome),
}

/// The purpose of an attempt. Due subjects are sent in the order of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// Opening the session.
    Open,
    /// Executing or resolving a sequence number.
    Sequence(u64),
    /// Closing the session.
    Close,
    /// A read.
    Read(Ticket),
}

/// An unanswered attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    pub(crate) subject: Subject,
    pub(crate) target: Target,
    pub(crate) incarnation: u64,
    /// The acknowledged sequence number at the time of sending.
    pub(crate) acknowledged: u64,
    /// True for an execute, false for a resolve.
    pub(crate) executes: bool,
    /// Whether the attempt carries a write that is costly to repeat.
    pub(crate) is_large: bool,
    pub(crate) sent_at: Micros,
}

impl Session {
    /// Creates a session that is not open yet and has no targets.
    pub fn new(options: Options) -> Self {
        Session {
            random: Random::new(options.seed),
            options,
            router: Router::new(),
            hedging: Hedging::default(),
            lifecycle: Lifecycle::None,
            incarnation: 0,
            window: Window::new(),
            waiting: BTreeMap::new(),
            reads: BTreeMap::new(),
            tickets: BTreeMap::new(),
            remembered: VecDeque::new(),
            deadlines: BTreeSet::new(),
            due: BTreeSet::new(),
            attempts: BTreeMap::new(),
            current: BTreeSet::new(),
            next_attempt: 1,
            next_order: 0,
            used_at: 0,
            repeat_after: 0,
            is_overdue: false,
            alarm: None,
            overdue_at: 0,
            wake_at: None,
            closing: Closing::No,
        }
    }

    /// Handles one input and returns the actions to carry out, in order. `now` must never decrease.
    pub fn step(&mut self, now: Micros, input: Input) -> Vec<Action> {
        let mut out = Vec::new();
        if self.closing == Closing::Ended {
            if let Input::Submit { ticket, .. } | Input::SubmitRead { ticket, .. } = input {
                complete(&mut out, ticket, Outcome::Rejected { reason: Rejection::Closed });
            } else if let Input::Resolve { ticket, .. } = input {
                complete(&mut out, ticket, Outcome::Unknown { reason: UnknownReason::Closed });
            }
            return out;
        }
        match input {
            Input::Targets(targets) => self.router.set_targets(targets, &mut self.random),
            Input::Prefer { target } => {
                if self.router.prefer(now, target) {
                    self.resend_all();
                }
            }
            Input::Submit { ticket, body, deadline } => self.submit(ticket, body, deadline, &mut out),
            Input::SubmitRead { ticket, body, deadline } => self.submit_read(ticket, body, deadline, &mut out),
            Input::Resolve { ticket, deadline } => self.resolve(ticket, deadline, &mut out),
            Input::Forget { ticket } => self.forget(ticket),
            Input::Answered { id, answer } => self.answered(now, id, answer, &mut out),
            Input::Unsent { ids } => self.unsent(ids),
            Input::Disconnected { target, unsent } => {
                self.unsent(unsent);
                self.disconnected(now, target);
            }
            Input::Close { deadline } => {
                if self.closing == Closing::No {
                    self.closing = Closing::Until(deadline);
                }
            }
            Input::Expire => {
                while let Some((_, ticket)) = self.deadlines.pop_first() {
                    self.expire_ticket(ticket, &mut out);
                }
            }
            Input::Tick => {}
        }
        self.expire(now, &mut out);
        self.flush(now, &mut out);
        self.hedge(now, &mut out);
        self.advance_shutdown(now, &mut out);
        self.schedule_wake(now, &mut out);
        out
    }

    /// Returns the session's identity once it is open.
    pub fn id(&self) -> Option<SessionId> {
        match self.lifecycle {
            Lifecycle::Open { id, .. } => Some(id),
            Lifecycle::None | Lifecycle::Opening { .. } => None,
        }
    }

    /// Returns the id under which replicas log this ticket's request, while it has a sequence number and no known
    /// outcome.
    pub fn request_id(&self, ticket: Ticket) -> Option<RequestId> {
        match self.tickets.get(&ticket)? {
            TicketState::Executing { sequence } | TicketState::Resolving { sequence, .. } => {
                Some(RequestId { session: self.id()?, sequence: *sequence })
            }
            TicketState::Waiting { .. } | TicketState::Reading | TicketState::Known(_) => None,
        }
    }

    /// Returns the current target.
    pub fn target(&self) -> Option<Target> {
        self.router.current()
    }

    /// Returns the number of writes and reads that the application is waiting for.
    pub fn pending(&self) -> usize {
        let executing = self.window.writes.values().filter(|write| write.phase == Phase::Executing).count();
        self.waiting.len() + executing + self.reads.len()
    }

    /// Returns the number of sequence numbers that are being resolved in the background.
    pub fn resolving(&self) -> usize {
        self.window.writes.values().filter(|write| write.phase != Phase::Executing).count()
    }

    /// Returns true if a [`SignedSession`](crate::signed::SignedSession) drives this session.
    pub(crate) fn is_signed(&self) -> bool {
        self.repeat_after != 0
    }

    fn submit(&mut self, ticket: Ticket, body: Bytes, deadline: Micros, out: &mut Vec<Action>) {
        if self.closing != Closing::No {
            return complete(out, ticket, Outcome::Rejected { reason: Rejection::Closed });
        }
        let order = self.next_order;
        self.next_order += 1;
        let before = self.tickets.insert(ticket, TicketState::Waiting { order });
        assert!(before.is_none(), "ticket {ticket} was used before");
        self.deadlines.insert((deadline, ticket));
        self.waiting.insert(order, Request { ticket, order, body, deadline });
    }

    fn submit_read(&mut self, ticket: Ticket, body: Bytes, deadline: Micros, out: &mut Vec<Action>) {
        if self.closing != Closing::No {
            return complete(out, ticket, Outcome::Rejected { reason: Rejection::Closed });
        }
        let before = self.tickets.insert(ticket, TicketState::Reading);
        assert!(before.is_none(), "ticket {ticket} was used before");
        self.deadlines.insert((deadline, ticket));
        self.reads.insert(ticket, Read { body, deadline, attempts: 0, refused_since: None });
        self.due.insert(Subject::Read(ticket));
    }

    fn resolve(&mut self, ticket: Ticket, deadline: Micros, out: &mut Vec<Action>) {
        match self.tickets.get_mut(&ticket) {
            Some(TicketState::Known(outcome)) => {
                let outcome = outcome.clone();
                complete(out, ticket, outcome);
            }
            // Concurrent resolves of one ticket complete together, at the latest of their deadlines.
            Some(TicketState::Resolving { watched, .. }) if watched.is_none_or(|before| before < deadline) => {
                if let Some(before) = watched.replace(deadline) {
                    self.deadlines.remove(&(before, ticket));
                }
                self.deadlines.insert((deadline, ticket));
            }
            Some(TicketState::Resolving { .. }) => {}
            // The ticket has not completed yet, and its completion answers this resolve too.
            Some(TicketState::Waiting { .. } | TicketState::Executing { .. } | TicketState::Reading) => {}
            None => complete(out, ticket, Outcome::Unknown { reason: UnknownReason::Forgotten }),
        }
    }

    fn forget(&mut self, ticket: Ticket) {
        match self.tickets.get(&ticket) {
            Some(TicketState::Known(_)) => {
                self.tickets.remove(&ticket);
                // The ticket stays in `remembered` until it ages out.
            }
            Some(TicketState::Resolving { sequence, watched }) => {
                if let Some(deadline) = watched {
                    self.deadlines.remove(&(*deadline, ticket));
                }
                if let Some(write) = self.window.writes.get_mut(sequence) {
                    write.phase = Phase::Discarding;
                }
                self.tickets.remove(&ticket);
            }
            // A ticket in flight still completes by its deadline.
            Some(TicketState::Waiting { .. } | TicketState::Executing { .. } | TicketState::Reading) | None => {}
        }
    }

    /// Stores an outcome for [`Input::Resolve`].
    pub(crate) fn remember(&mut self, ticket: Ticket, outcome: Outcome) {
        self.tickets.insert(ticket, TicketState::Known(outcome));
        self.remembered.push_back(ticket);
        while self.remembered.len() > self.options.remembered_max {
            let oldest = self.remembered.pop_front().expect("the queue is not empty");
            if let Some(TicketState::Known(_)) = self.tickets.get(&oldest) {
                self.tickets.remove(&oldest);
            }
        }
    }

    /// Completes the tickets whose deadline has passed, and switches targets if the oldest attempt has timed out.
    fn expire(&mut self, now: Micros, out: &mut Vec<Action>) {
        while let Some((deadline, ticket)) = self.deadlines.first().copied()
            && deadline <= now
        {
            self.deadlines.pop_first();
            self.expire_ticket(ticket, out);
        }

        let Some(id) = self.current.first() else { return };
        let oldest = self.attempts[id];
        if now < self.timeout_of(&oldest) {
            return;
        }
        if now < oldest.sent_at + self.repeat_after {
            // The signed session looks for the cause before it repeats anything.
            self.is_overdue = true;
            self.overdue_at = now;
        } else {
            self.router.timed_out(now, oldest.target, &self.options);
            self.resend_all();
        }
    }

    /// Returns the time at which an attempt times out. One that was overdue times out again after half of its age.
    fn timeout_of(&self, attempt: &Attempt) -> Micros {
        let age = self.overdue_at.saturating_sub(attempt.sent_at);
        let wait = self.router.attempt_timeout(&self.options).max(age / 2);
        attempt.sent_at + age + wait + self.transfer_time()
    }

    fn expire_ticket(&mut self, ticket: Ticket, out: &mut Vec<Action>) {
        let state = self.tickets.get_mut(&ticket).expect("every deadline belongs to a ticket");
        match state {
            TicketState::Waiting { order } => {
                self.waiting.remove(order);
                self.tickets.remove(&ticket);
                complete(out, ticket, Outcome::Rejected { reason: Rejection::NeverProposed });
            }
            TicketState::Executing { sequence } => {
                let sequence = *sequence;
                let write = self.window.writes.get_mut(&sequence).expect("an executing ticket is in the window");
                if write.is_unproposed() || lockstep_types::planted!("doubt-is-refusal") {
                    write.phase = Phase::Discarding;
                    self.tickets.remove(&ticket);
                    complete(out, ticket, Outcome::Rejected { reason: Rejection::NeverProposed });
                } else {
                    write.phase = Phase::Resolving;
                    *state = TicketState::Resolving { sequence, watched: None };
                    complete(out, ticket, Outcome::Unknown { reason: UnknownReason::Unconfirmed });
                }
                // Resolve the sequence number in either case. Otherwise it would leave a gap that blocks later writes.
                write.request.body = Bytes::new();
                self.supersede(Subject::Sequence(sequence));
            }
            TicketState::Reading => {
                self.tickets.remove(&ticket);
                self.drop_subject(Subject::Read(ticket));
                self.reads.remove(&ticket);
                complete(out, ticket, Outcome::Rejected { reason: Rejection::Unanswered });
            }
            TicketState::Resolving { watched, .. } => {
                *watched = None;
                complete(out, ticket, Outcome::Unknown { reason: UnknownReason::Unconfirmed });
            }
            TicketState::Known(_) => unreachable!("an outcome has no deadline"),
        }
    }

    /// Advances a shutdown: waits for requests in flight, then closes the session, or gives up at the deadline.
    fn advance_shutdown(&mut self, now: Micros, out: &mut Vec<Action>) {
        let Closing::Until(deadline) = self.closing else { return };
        let is_late = deadline <= now;
        if !is_late && self.pending() > 0 {
            return;
        }
        if is_late {
            self.abandon(out);
        } else if let Lifecycle::Open { .. } = self.lifecycle {
            if !self.is_pending(Subject::Close) {
                self.due.insert(Subject::Close);
                self.flush(now, out);
            }
            return;
        }
        self.closing = Closing::Ended;
        out.push(Action::Closed);
    }

    /// Completes every pending ticket, as rejected where that is certain and as unknown otherwise.
    pub(crate) fn abandon(&mut self, out: &mut Vec<Action>) {
        for (_, request) in std::mem::take(&mut self.waiting) {
            complete(out, request.ticket, Outcome::Rejected { reason: Rejection::Closed });
        }
        for (ticket, _) in std::mem::take(&mut self.reads) {
            complete(out, ticket, Outcome::Rejected { reason: Rejection::Unanswered });
        }
        for write in self.window.writes.values().filter(|write| write.phase == Phase::Executing) {
            let outcome = if write.is_unproposed() {
                Outcome::Rejected { reason: Rejection::Closed }
            } else {
                Outcome::Unknown { reason: UnknownReason::Closed }
            };
            complete(out, write.request.ticket, outcome);
        }
        for (ticket, state) in &self.tickets {
            if let TicketState::Resolving { watched: Some(_), .. } = state {
                complete(out, *ticket, Outcome::Unknown { reason: UnknownReason::Closed });
            }
        }
    }

    pub(crate) fn schedule_wake(&mut self, now: Micros, out: &mut Vec<Action>) {
        if self.closing == Closing::Ended {
            return;
        }
        let deadline = self.deadlines.first().map(|(deadline, _)| *deadline);
        let attempt = self.current.first().map(|id| self.timeout_of(&self.attempts[id]));
        let backoff_end = self.router.not_before();
        let resume = if self.wants_to_send() && backoff_end > now { Some(backoff_end) } else { None };
        let closing = match self.closing {
            Closing::Until(deadline) => Some(deadline),
            Closing::No | Closing::Ended => None,
        };
        let alarm = self.alarm.filter(|at| *at > now);
        let wake_at = [deadline, attempt, self.hedge_at(), resume, closing, alarm].into_iter().flatten().min();
        if let Some(at) = wake_at
            && wake_at != self.wake_at
        {
            out.push(Action::WakeAt(at));
        }
        self.wake_at = wake_at;
    }
}

pub(crate) fn complete(out: &mut Vec<Action>, ticket: Ticket, outcome: Outcome) {
    out.push(Action::Complete { ticket, outcome });
}
