//! Turns proven outcomes and hints into the answers that are safe to give to the inner session.

use bytes::Bytes;
use lockstep_proof::Receipt;
use lockstep_types::{Epoch, Failure, FailureCode, Outcome as LogOutcome};

use super::{FrameNumber, Hint, Proof, SignedSession, not_authorized};
use crate::session::{Attempt, Closing, Subject, complete};
use crate::{Answer, AttemptId, Input, Micros, Outcome, Refusal, RefusalKind, Target, Ticket, UnknownReason};

impl SignedSession {
    /// Answers the attempts that an accepted receipt covers.
    pub(super) fn on_proven(&mut self, now: Micros, number: FrameNumber, receipt: Receipt) {
        let mut sent = self.sent.remove(&number).expect("the receipt was checked against its frame");
        self.unauthorized_by.clear();
        self.seen = receipt.statement.height;
        let proof = sent.alone.map(|ticket| (ticket, self.proof(sent.frame.requests()[0].clone(), &receipt)));
        for reply in receipt.replies {
            let id = sent.attempts[sent.answered];
            sent.answered += 1;
            let Some(answer) = self.answer(id, sent.admin_sequence, reply.outcome) else { continue };
            let is_provable = matches!(answer, Answer::Outcome(LogOutcome::Replied { .. } | LogOutcome::Failed { .. }));
            if is_provable
                && let Some((ticket, proof)) = &proof
                && let Some(extra) = self.extras.get_mut(ticket)
                && extra.needs_proof
            {
                extra.proof = Some(Box::new(proof.clone()));
            }
            self.advance(now, Input::Answered { id, answer });
        }
        if sent.answered < sent.attempts.len() {
            self.sent.insert(number, sent);
        }
    }

    fn proof(&self, request: Bytes, receipt: &Receipt) -> Proof {
        let all_changes = self.history.changes_from(Epoch::FIRST);
        let earlier = all_changes.iter().take_while(|change| change.header.epoch < receipt.statement.epoch);
        let changes = earlier.cloned().collect();
        Proof { request, receipt: receipt.clone(), changes }
    }

    /// Returns the answer that an outcome justifies, or `None` if the session does not wait for the attempt any more.
    fn answer(&mut self, id: AttemptId, admin_sequence: u64, outcome: LogOutcome) -> Option<Answer> {
        if self.session.closing == Closing::Ended {
            return None;
        }
        let &Attempt { subject, acknowledged, .. } = self.session.attempts.get(&id)?;
        let failure = match &outcome {
            LogOutcome::Failed { failure } => Some(failure.code),
            _ => None,
        };
        Some(match (subject, failure) {
            (Subject::Read(ticket), _) if admin_sequence > 0 => self.admin_answer(ticket, admin_sequence, outcome),
            (Subject::Read(_), Some(FailureCode::Busy)) => refused(RefusalKind::Overloaded),
            (Subject::Read(_), _) => read_answer(outcome),
            // The session table does not record this failure, so another execution may have had another outcome.
            (Subject::Sequence(_), Some(FailureCode::NotAuthorized)) => {
                self.lose_session();
                refused(RefusalKind::Unavailable)
            }
            // The block had too many repeated replies. A faulty leader could arrange that for every attempt.
            (Subject::Sequence(_), _) if matches!(outcome, LogOutcome::OverWindow { .. }) => {
                refused(RefusalKind::Unavailable)
            }
            // All later writes in flight meet the same gap, so they are repeated together. Single retries would stay
            // out of order with new writes, and each of those would be sent twice.
            (Subject::Sequence(_), _) if matches!(outcome, LogOutcome::Gap { expected } if expected > acknowledged) => {
                refused(RefusalKind::Unavailable)
            }
            // The session table is full, and takes only a frame that shows a recent block. The next one does.
            (Subject::Open, _) if matches!(outcome, LogOutcome::OverWindow { .. }) => refused(RefusalKind::Unavailable),
            (Subject::Open, Some(FailureCode::NotAuthorized)) => {
                self.reject_unsent_writes();
                refused(RefusalKind::Unavailable)
            }
            (Subject::Open | Subject::Sequence(_) | Subject::Close, _) => Answer::Outcome(outcome),
        })
    }

    fn admin_answer(&mut self, ticket: Ticket, signed_with: u64, outcome: LogOutcome) -> Answer {
        // Only a receipt for the request's highest number shows that none of its frames can be executed later.
        let extra = match self.extras.get_mut(&ticket) {
            Some(extra) if extra.admin_sequence == signed_with => extra,
            Some(_) | None => return refused(RefusalKind::Unavailable),
        };
        match outcome {
            LogOutcome::Failed { failure: Failure { code: FailureCode::Superseded, detail } } => {
                let last = str::from_utf8(&detail).ok().and_then(|last| last.parse().ok()).unwrap_or(0);
                self.admin_sequence = self.admin_sequence.max(last).saturating_add(1);
                extra.admin_sequence = self.admin_sequence;
                // A faulty replica could execute every frame twice, and always show the second receipt.
                refused(RefusalKind::Unavailable)
            }
            LogOutcome::SnapshotPoint { .. } => Answer::Outcome(LogOutcome::Replied { reply: Bytes::new() }),
            outcome => read_answer(outcome),
        }
    }

    pub(super) fn on_recalled(&mut self, target: Target, number: FrameNumber, indices: &[u32]) {
        let Some(sent) = self.sent.get(&number) else { return };
        if sent.target != target {
            return;
        }
        // The indices are not trusted, so there may be too many, and any may be out of range.
        for &index in indices.iter().take(sent.attempts.len()) {
            let Some(&id) = sent.attempts.get(index as usize) else { continue };
            let Some(ticket) = self.ticket_of(id) else { continue };
            if let Some(extra) = self.extras.get_mut(&ticket) {
                extra.is_recalled = extra.key.is_some();
            }
        }
    }

    pub(super) fn on_hint(&mut self, now: Micros, target: Target, number: FrameNumber, hint: Hint) {
        if !self.is_outstanding(number, target) {
            return;
        }
        let kind = if hint == Hint::Unavailable { RefusalKind::Unavailable } else { RefusalKind::Foreign };
        self.refuse_frame(now, number, kind);
        if hint == Hint::Unauthorized && self.session.closing != Closing::Ended {
            self.on_unauthorized(now, target);
        }
    }

    /// Gives up once all replicas, or more than f, have called the key unauthorized.
    fn on_unauthorized(&mut self, now: Micros, target: Target) {
        self.unauthorized_by.insert(target);
        let are_all = !self.is_connecting && self.targets.iter().all(|target| self.unauthorized_by.contains(target));
        // Suggested targets may all be aliases of one replica.
        let configured_count = self.unauthorized_by.difference(&self.suggested).count();
        // An earlier epoch may have a smaller f.
        let includes_correct_replica =
            configured_count > self.history.newest().liars_max() && self.survey.is_current(now);
        if are_all || includes_correct_replica {
            self.give_up(now);
        }
    }

    /// Ends the unanswered attempts of a frame. If they are the latest ones, the session moves to another replica.
    pub(super) fn refuse_frame(&mut self, now: Micros, number: FrameNumber, kind: RefusalKind) {
        let Some(sent) = self.sent.remove(&number) else { return };
        for &id in &sent.attempts[sent.answered..] {
            self.advance(now, Input::Answered { id, answer: refused(kind) });
        }
    }

    /// Completes every request, because the key is not authorized. Later requests ask the replicas again.
    fn give_up(&mut self, now: Micros) {
        self.unauthorized_by.clear();
        self.lose_session();
        self.reject_unsent_writes();
        let mut actions = Vec::new();
        let reads: Vec<Ticket> = self.session.reads.keys().copied().collect();
        for ticket in reads {
            // No answer has ended the read's attempt.
            self.session.drop_subject(Subject::Read(ticket));
            self.session.read_done(ticket, Outcome::Rejected { reason: not_authorized() }, &mut actions);
        }
        self.carry_out(actions);
        self.session.router.answered();
        self.advance(now, Input::Tick);
    }

    /// Gives up the session, which a key cannot use after a revocation even if it is authorized again.
    fn lose_session(&mut self) {
        let mut actions = Vec::new();
        // A late receipt for the old nonce must not be taken for the next session.
        self.session.drop_subject(Subject::Open);
        self.session.session_lost(UnknownReason::Unauthorized, &mut actions);
        self.carry_out(actions);
    }

    fn reject_unsent_writes(&mut self) {
        let mut actions = Vec::new();
        for request in std::mem::take(&mut self.session.waiting).into_values() {
            self.session.deadlines.remove(&(request.deadline, request.ticket));
            self.session.tickets.remove(&request.ticket);
            complete(&mut actions, request.ticket, Outcome::Rejected { reason: not_authorized() });
        }
        self.carry_out(actions);
    }
}

fn read_answer(outcome: LogOutcome) -> Answer {
    match outcome {
        LogOutcome::Invalid { reason } => Answer::Invalid { reason: reason.to_string() },
        outcome => Answer::Outcome(outcome),
    }
}

fn refused(kind: RefusalKind) -> Answer {
    Answer::Refused(Refusal { kind, never_proposed: false, leader: None })
}
