//! Handling of the replicas' answers.
//!
//! An outcome from the log is always valid, even if it answers an attempt that has been superseded. A refusal triggers
//! a retry only if it answers the latest attempt.

use lockstep_types::{Outcome as LogOutcome, SessionId};

use crate::session::{Attempt, Closing, Lifecycle, Subject, TicketState, complete};
use crate::window::{Phase, Window};
use crate::{
    Action, Answer, AttemptId, Micros, Outcome, Refusal, RefusalKind, Rejection, Session, Ticket, UnknownReason,
};

/// How long one replica may refuse a read as overloaded before the read moves to another replica. This client's own
/// earlier reads have finished by then, so they cannot be the cause.
const OVERLOADED_MAX: Micros = 2_000_000;

impl Session {
    /// Handles the answer to an attempt. Answers to attempts that are not tracked any more are ignored.
    pub(crate) fn answered(&mut self, now: Micros, id: AttemptId, answer: Answer, out: &mut Vec<Action>) {
        let Some(attempt) = self.attempts.remove(&id) else { return };
        let is_latest = self.current.remove(&id);
        let refusal = match answer {
            Answer::Refused(refusal) => refusal,
            Answer::Outcome(outcome) => {
                self.router.answered();
                self.on_outcome(now, &attempt, is_latest, outcome, out);
                return self.on_progress(now, id, &attempt);
            }
            Answer::Invalid { reason } => {
                self.router.answered();
                self.on_heard(now, attempt.target);
                return self.invalid(now, &attempt, is_latest, reason, out);
            }
        };
        let Refusal { kind, never_proposed, leader } = refusal;
        self.on_heard(now, attempt.target);
        self.release_attempt(&attempt, !never_proposed);
        if is_latest {
            self.due.insert(attempt.subject);
            let kind = self.escalate_overload(now, kind, attempt.subject);
            self.reroute(now, kind, leader);
        }
    }

    /// Turns a persistent `Overloaded` refusal of a read into `Unavailable`, so that another replica is tried. A
    /// replica can lack the memory budget for large responses for a long time while it serves everything else.
    fn escalate_overload(&mut self, now: Micros, kind: RefusalKind, subject: Subject) -> RefusalKind {
        let Subject::Read(ticket) = subject else { return kind };
        if kind != RefusalKind::Overloaded {
            return kind;
        }
        let Some(read) = self.reads.get_mut(&ticket) else { return kind };
        let refused_since = *read.refused_since.get_or_insert(now);
        if now < refused_since + OVERLOADED_MAX {
            return kind;
        }

        // The next replica gets the full time for every read.
        for read in self.reads.values_mut() {
            read.refused_since = None;
        }
        RefusalKind::Unavailable
    }

    fn on_outcome(
        &mut self,
        now: Micros,
        attempt: &Attempt,
        is_latest: bool,
        outcome: LogOutcome,
        out: &mut Vec<Action>,
    ) {
        match attempt.subject {
            Subject::Open => match outcome {
                LogOutcome::SessionOpened { session } => self.opened(now, session),
                LogOutcome::SessionClosed
                | LogOutcome::Replied { .. }
                | LogOutcome::Failed { .. }
                | LogOutcome::Cancelled
                | LogOutcome::Gap { .. }
                | LogOutcome::OverWindow { .. }
                | LogOutcome::AlreadyAcknowledged
                | LogOutcome::Evicted
                | LogOutcome::Invalid { .. }
                | LogOutcome::SnapshotPoint { .. } => self.retry_later(now, attempt, is_latest),
            },
            Subject::Close => self.closed(out),
            Subject::Read(ticket) => match outcome {
                LogOutcome::Replied { reply } => self.read_done(ticket, Outcome::Committed { reply }, out),
                LogOutcome::Failed { failure } => {
                    self.read_done(ticket, Outcome::Rejected { reason: Rejection::Failed { failure } }, out)
                }
                LogOutcome::SessionOpened { .. }
                | LogOutcome::SessionClosed
                | LogOutcome::Cancelled
                | LogOutcome::Gap { .. }
                | LogOutcome::OverWindow { .. }
                | LogOutcome::AlreadyAcknowledged
                | LogOutcome::Evicted
                | LogOutcome::Invalid { .. }
                | LogOutcome::SnapshotPoint { .. } => self.retry_later(now, attempt, is_latest),
            },
            Subject::Sequence(sequence) => {
                if attempt.incarnation == self.incarnation {
                    self.used_at = now;
                    self.on_sequence_outcome(now, attempt, sequence, is_latest, outcome, out);
                }
            }
        }
    }

    fn on_sequence_outcome(
        &mut self,
        now: Micros,
        attempt: &Attempt,
        sequence: u64,
        is_latest: bool,
        outcome: LogOutcome,
        out: &mut Vec<Action>,
    ) {
        match outcome {
            LogOutcome::Replied { reply } => self.settle(sequence, Outcome::Committed { reply }, out),
            LogOutcome::Failed { failure } => {
                self.settle(sequence, Outcome::Rejected { reason: Rejection::Failed { failure } }, out)
            }
            LogOutcome::Cancelled => {
                self.settle(sequence, Outcome::Rejected { reason: Rejection::Cancelled }, out);
            }
            LogOutcome::Gap { expected } => {
                // A sequence number that was acknowledged before this attempt cannot be missing. If it is, the service
                // has lost this session's state.
                if expected <= attempt.acknowledged {
                    self.session_lost(UnknownReason::Evicted, out);
                } else {
                    self.retry_later(now, attempt, is_latest);
                }
            }
            LogOutcome::OverWindow { limit } => {
                self.window.shrink(limit);
                self.retry_later(now, attempt, is_latest);
            }
            LogOutcome::AlreadyAcknowledged => {
                self.settle(sequence, Outcome::Unknown { reason: UnknownReason::Forgotten }, out);
            }
            LogOutcome::Evicted => {
                self.release_attempt(attempt, true);
                self.session_lost(UnknownReason::Evicted, out);
            }
            LogOutcome::Invalid { reason } => self.invalid(now, attempt, is_latest, reason.to_string(), out),
            LogOutcome::SessionOpened { .. } | LogOutcome::SessionClosed | LogOutcome::SnapshotPoint { .. } => {
                self.retry_later(now, attempt, is_latest);
            }
        }
    }

    /// Retries after a backoff, because the answer did not settle the attempt's subject.
    fn retry_later(&mut self, now: Micros, attempt: &Attempt, is_latest: bool) {
        self.release_attempt(attempt, true);
        if is_latest {
            self.due.insert(attempt.subject);
            self.reroute(now, RefusalKind::Overloaded, None);
        }
    }

    fn invalid(&mut self, now: Micros, attempt: &Attempt, is_latest: bool, reason: String, out: &mut Vec<Action>) {
        match attempt.subject {
            Subject::Open => self.retry_later(now, attempt, is_latest),
            Subject::Close => self.closed(out),
            Subject::Read(ticket) => {
                let outcome = Outcome::Rejected { reason: Rejection::Invalid { reason } };
                self.read_done(ticket, outcome, out);
            }
            Subject::Sequence(_) if attempt.incarnation != self.incarnation => {}
            Subject::Sequence(_) if !attempt.executes => self.session_lost(UnknownReason::Evicted, out),
            Subject::Sequence(sequence) => {
                self.release_attempt(attempt, false);
                let Some(write) = self.window.writes.get_mut(&sequence) else { return };
                if write.phase != Phase::Executing {
                    return;
                }
                let ticket = write.request.ticket;
                self.deadlines.remove(&(write.request.deadline, ticket));
                if write.attempts > 0 && !write.maybe_proposed {
                    // A copy is at another replica, which will probably find it invalid too. Wait briefly for that.
                    write.request.deadline = write.request.deadline.min(now + self.options.attempt_timeout);
                    self.deadlines.insert((write.request.deadline, ticket));
                    return self.stop_sending(Subject::Sequence(sequence));
                }
                if write.is_unproposed() {
                    write.phase = Phase::Discarding;
                    self.tickets.remove(&ticket);
                    complete(out, ticket, Outcome::Rejected { reason: Rejection::Invalid { reason } });
                } else {
                    // An earlier attempt may have reached a log, so rejecting the request could be wrong.
                    write.phase = Phase::Resolving;
                    self.tickets.insert(ticket, TicketState::Resolving { sequence, watched: None });
                    complete(out, ticket, Outcome::Unknown { reason: UnknownReason::Unconfirmed });
                }
                self.supersede(Subject::Sequence(sequence));
            }
        }
    }

    fn opened(&mut self, now: Micros, session: SessionId) {
        let Lifecycle::Opening { nonce, before } = self.lifecycle else { return };
        self.drop_subject(Subject::Open);
        // The same nonce opens another session if the earlier one was evicted. Sequence numbers then start over.
        if before.is_some_and(|before| before != session) {
            self.window = Window::new();
            self.incarnation += 1;
        }
        self.lifecycle = Lifecycle::Open { nonce, id: session };
        self.used_at = now;
    }

    fn closed(&mut self, out: &mut Vec<Action>) {
        self.abandon(out);
        self.closing = Closing::Ended;
        out.push(Action::Closed);
    }

    pub(crate) fn read_done(&mut self, ticket: Ticket, outcome: Outcome, out: &mut Vec<Action>) {
        let Some(read) = self.reads.remove(&ticket) else { return };
        self.deadlines.remove(&(read.deadline, ticket));
        self.tickets.remove(&ticket);
        // The answered attempt was already removed. Scan for others only if there can be any.
        if read.attempts > 1 || self.due.contains(&Subject::Read(ticket)) {
            self.drop_subject(Subject::Read(ticket));
        }
        complete(out, ticket, outcome);
    }

    /// Records the final outcome of a sequence number.
    fn settle(&mut self, sequence: u64, outcome: Outcome, out: &mut Vec<Action>) {
        let Some(write) = self.window.settle(sequence) else { return };
        // The answered attempt was already removed. Scan for others only if there can be any.
        if write.attempts > 1 || self.due.contains(&Subject::Sequence(sequence)) {
            self.drop_subject(Subject::Sequence(sequence));
        }
        let ticket = write.request.ticket;
        match write.phase {
            Phase::Executing => {
                self.deadlines.remove(&(write.request.deadline, ticket));
                self.tickets.remove(&ticket);
                complete(out, ticket, outcome);
            }
            Phase::Resolving => self.resolved(ticket, outcome, out),
            Phase::Discarding => {}
        }
    }

    /// Records the result of resolving a ticket, and reports it if the application is waiting.
    fn resolved(&mut self, ticket: Ticket, outcome: Outcome, out: &mut Vec<Action>) {
        if let Some(TicketState::Resolving { watched: Some(deadline), .. }) = self.tickets.get(&ticket) {
            self.deadlines.remove(&(*deadline, ticket));
            complete(out, ticket, outcome.clone());
        }
        self.remember(ticket, outcome);
    }

    /// Handles the loss of the session. Requests that may have reached a log remain unknown permanently. The others are
    /// queued for the next session.
    pub(crate) fn session_lost(&mut self, reason: UnknownReason, out: &mut Vec<Action>) {
        let window = std::mem::replace(&mut self.window, Window::new());
        self.incarnation += 1;
        self.lifecycle = Lifecycle::None;
        self.due.retain(|subject| !matches!(subject, Subject::Sequence(_) | Subject::Close));
        self.attempts.retain(|_, attempt| !matches!(attempt.subject, Subject::Sequence(_) | Subject::Close));
        let attempts = &self.attempts;
        self.current.retain(|id| attempts.contains_key(id));

        for write in window.writes.into_values() {
            let unproposed = write.is_unproposed() || lockstep_types::planted!("eviction-reissued");
            let ticket = write.request.ticket;
            let unknown = Outcome::Unknown { reason };
            match write.phase {
                Phase::Executing if unproposed => {
                    self.tickets.insert(ticket, TicketState::Waiting { order: write.request.order });
                    self.waiting.insert(write.request.order, write.request);
                }
                Phase::Executing => {
                    self.deadlines.remove(&(write.request.deadline, ticket));
                    complete(out, ticket, unknown.clone());
                    self.remember(ticket, unknown);
                }
                Phase::Resolving => self.resolved(ticket, unknown, out),
                Phase::Discarding => {}
            }
        }
    }
}
