//! Sending attempts, and resending them after a failure or a change of target.

use lockstep_types::Command;

use crate::hedging::LARGE_BYTES;
use crate::session::{Attempt, Lifecycle, Subject, TicketState};
use crate::window::Phase;
use crate::{Action, AttemptId, Micros, Operation, RefusalKind, Session, Target};

impl Session {
    /// Sends whatever is due, unless a backoff is in progress: first session commands and retries in sequence order,
    /// then new writes, then reads.
    pub(crate) fn flush(&mut self, now: Micros, out: &mut Vec<Action>) {
        self.open_if_needed(now);
        if !self.wants_to_send() || now < self.router.not_before() {
            return;
        }
        let Some(target) = self.router.target(now) else { return };

        // Session commands and retried writes sort before reads.
        while let Some(subject) = self.due.first().copied() {
            if matches!(subject, Subject::Read(_)) {
                break;
            }
            self.due.pop_first();
            let is_needless_open = subject == Subject::Open && self.waiting.is_empty();
            if !is_needless_open {
                self.send(now, target, subject, out);
            }
        }

        // New writes get their sequence numbers, as far as the window allows.
        if matches!(self.lifecycle, Lifecycle::Open { .. }) {
            while self.window.has_capacity()
                && let Some((_, request)) = self.waiting.pop_first()
            {
                let ticket = request.ticket;
                let sequence = self.window.assign(request);
                self.tickets.insert(ticket, TicketState::Executing { sequence });
                self.send(now, target, Subject::Sequence(sequence), out);
            }
        }

        // Only reads are still due.
        while self.current.len() < self.options.attempts_max
            && let Some(subject) = self.due.pop_first()
        {
            self.send(now, target, subject, out);
        }
    }

    /// Returns true if a subject is due, or if the window has room for a waiting write.
    pub(crate) fn wants_to_send(&self) -> bool {
        !self.due.is_empty() || (!self.waiting.is_empty() && self.window.has_capacity())
    }

    /// Opens a session if a write is waiting. A session that has been idle for long may have been evicted, so it is
    /// opened again with the same nonce. Learning of the eviction from a write would leave that write's outcome
    /// unknown.
    fn open_if_needed(&mut self, now: Micros) {
        if self.waiting.is_empty() {
            return;
        }
        match self.lifecycle {
            Lifecycle::None => self.lifecycle = Lifecycle::Opening { nonce: self.random.nonce(), before: None },
            Lifecycle::Open { nonce, id }
                if self.window.writes.is_empty() && self.used_at + self.options.idle <= now =>
            {
                self.lifecycle = Lifecycle::Opening { nonce, before: Some(id) };
            }
            Lifecycle::Opening { .. } if !self.is_pending(Subject::Open) => {}
            Lifecycle::Open { .. } | Lifecycle::Opening { .. } => return,
        }
        self.due.insert(Subject::Open);
    }

    /// Returns true if `subject` is due or has a current attempt.
    pub(crate) fn is_pending(&self, subject: Subject) -> bool {
        self.due.contains(&subject) || self.current.iter().any(|id| self.attempts[id].subject == subject)
    }

    /// Sends the current attempt for `subject`.
    fn send(&mut self, now: Micros, target: Target, subject: Subject, out: &mut Vec<Action>) {
        let id = self.start_attempt(now, target, subject, out);
        // A session with an attempt in flight has not been idle, however long ago it sent that.
        let idle = if self.current.is_empty() { self.options.attempt_timeout } else { Micros::MAX };
        self.current.insert(id);
        self.hedging.on_sent(now, idle);
    }

    pub(crate) fn start_attempt(
        &mut self,
        now: Micros,
        target: Target,
        subject: Subject,
        out: &mut Vec<Action>,
    ) -> AttemptId {
        // This backs off too. Otherwise a slow service could never open a session, whatever the callers' deadlines.
        let background_timeout = (4 * self.router.attempt_timeout(&self.options)).max(self.repeat_after);
        let mut executes = false;
        let mut bytes = 0;
        let (operation, timeout) = match subject {
            Subject::Open => {
                let Lifecycle::Opening { nonce, .. } = self.lifecycle else {
                    unreachable!("Open is due only while the session is opening")
                };
                (Operation::Command(Command::OpenSession { nonce }), background_timeout)
            }
            Subject::Sequence(sequence) => {
                let session = self.id().expect("sequences belong to an open session");
                let acknowledged = self.window.acknowledged();
                let write = self.window.writes.get_mut(&sequence).expect("a due sequence is in the window");
                write.attempts += 1;
                executes = write.phase == Phase::Executing;
                if executes {
                    let body = write.request.body.clone();
                    bytes = body.len();
                    let command = Command::Execute { session, sequence, acknowledged, body };
                    (Operation::Command(command), write.request.deadline.saturating_sub(now))
                } else {
                    (Operation::Command(Command::Resolve { session, sequence }), background_timeout)
                }
            }
            Subject::Close => {
                let session = self.id().expect("only an open session is closed");
                (Operation::Command(Command::CloseSession { session }), background_timeout)
            }
            Subject::Read(ticket) => {
                let read = self.reads.get_mut(&ticket).expect("a due read is pending");
                read.attempts += 1;
                (Operation::Read { body: read.body.clone() }, read.deadline.saturating_sub(now))
            }
        };
        let id = AttemptId(self.next_attempt);
        self.next_attempt += 1;
        // A signed session tests its replica with small probes instead of copies.
        let is_large = bytes >= LARGE_BYTES && !self.is_signed();
        if is_large && self.router.current() == Some(target) {
            self.hedging.on_large(id, bytes, timeout);
        }
        let attempt = Attempt {
            subject,
            target,
            incarnation: self.incarnation,
            acknowledged: self.window.acknowledged(),
            executes,
            is_large,
            sent_at: now,
        };
        self.attempts.insert(id, attempt);
        out.push(Action::Send { target, id, timeout, operation });
        id
    }

    /// Handles attempts that the caller never sent, and which therefore cannot have reached a log.
    pub(crate) fn unsent(&mut self, ids: Vec<AttemptId>) {
        for id in ids {
            self.end_attempt(id, false);
        }
    }

    pub(crate) fn disconnected(&mut self, now: Micros, target: Target) {
        let to_target = self.attempts.iter().filter(|(_, attempt)| attempt.target == target);
        let lost: Vec<AttemptId> = to_target.map(|(id, _)| *id).collect();
        for id in lost {
            self.end_attempt(id, true);
        }
        if self.router.current() == Some(target) {
            self.router.disconnected(now, target, &self.options, &mut self.random);
            self.resend_all();
        }
    }

    /// Gives up on an attempt, and schedules a retry if it was the current one.
    fn end_attempt(&mut self, id: AttemptId, maybe_proposed: bool) {
        let Some(attempt) = self.attempts.remove(&id) else { return };
        self.release_attempt(&attempt, maybe_proposed);
        if self.current.remove(&id) {
            self.due.insert(attempt.subject);
        }
    }

    /// Decrements the outstanding attempts of the attempt's subject, and records whether it may have reached a log.
    pub(crate) fn release_attempt(&mut self, attempt: &Attempt, maybe_proposed: bool) {
        match attempt.subject {
            Subject::Sequence(sequence) if attempt.incarnation == self.incarnation => {
                if let Some(write) = self.window.writes.get_mut(&sequence) {
                    write.attempts -= 1;
                    write.maybe_proposed |= maybe_proposed && !lockstep_types::planted!("lost-attempt-forgotten");
                }
            }
            Subject::Read(ticket) => {
                if let Some(read) = self.reads.get_mut(&ticket) {
                    read.attempts -= 1;
                }
            }
            Subject::Open | Subject::Close | Subject::Sequence(_) => {}
        }
    }

    /// Schedules everything in flight to be sent again, in order, after a change of target.
    pub(crate) fn resend_all(&mut self) {
        self.hedging.reset();
        for id in std::mem::take(&mut self.current) {
            self.due.insert(self.attempts[&id].subject);
        }
        // Bound the memory used by superseded attempts that are never answered.
        while self.attempts.len() > 4 * self.options.attempts_max {
            let (&oldest, _) = self.attempts.first_key_value().expect("the map is not empty");
            self.end_attempt(oldest, true);
        }
    }

    /// Replaces the current attempt for `subject`, for example because an execute must become a resolve.
    pub(crate) fn supersede(&mut self, subject: Subject) {
        self.stop_sending(subject);
        self.due.insert(subject);
    }

    /// Stops sending `subject`. Its outstanding attempts can still be answered.
    pub(crate) fn stop_sending(&mut self, subject: Subject) {
        let attempts = &self.attempts;
        self.current.retain(|id| attempts[id].subject != subject);
        self.due.remove(&subject);
    }

    /// Stops sending and waiting for `subject`.
    pub(crate) fn drop_subject(&mut self, subject: Subject) {
        self.due.remove(&subject);
        let current = &mut self.current;
        self.attempts.retain(|id, attempt| {
            let keep = attempt.subject != subject;
            if !keep {
                current.remove(id);
            }
            keep
        });
    }

    /// Passes a refusal of the latest attempt to the router, and resends if the target changes.
    pub(crate) fn reroute(&mut self, now: Micros, kind: RefusalKind, leader: Option<Target>) {
        if self.router.refused(now, kind, leader, &self.options, &mut self.random) {
            self.resend_all();
        }
    }
}
