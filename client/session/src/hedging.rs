//! Leaves a silent replica before the attempt timeout, without adding load to a slow service.
//!
//! When the current target has answered nothing for a while, the session sends a *hedge*: a copy of its oldest
//! request, to another replica. If the service is only slow, the hedge waits behind the original and changes nothing.
//! If the leader is silent, the other replica holds the hedge and answers it as soon as there is a new leader. The
//! session moves its other requests only after a hedge has been answered first.

use crate::session::{Attempt, Closing};
use crate::{Action, AttemptId, Micros, Session, Target};

/// The attempt timeout divided by this is the shortest silence before a hedge, and the shortest time between two.
const TIMEOUT_DIVISOR: u64 = 4;

/// What the session knows about the responsiveness of the service.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hedging {
    /// The start of the current target's silence, or the time of the last hedge. It outlasts the attempts, because the
    /// callers' deadlines may be shorter than the delay of a hedge.
    silent_since: Option<Micros>,
    /// The time of the last attempt that went to the current target.
    sent_at: Micros,
    /// A peak of the recent latencies. It rises at once and falls by an eighth with each outcome.
    latency: Micros,
    /// The hedges that were sent during this silence.
    sent: Vec<AttemptId>,
}

impl Hedging {
    /// Notes that an attempt went to the current target. A session that sent nothing for `idle` knows nothing about it.
    pub(crate) fn on_sent(&mut self, now: Micros, idle: Micros) {
        if now.saturating_sub(std::mem::replace(&mut self.sent_at, now)) > idle {
            self.silent_since = None;
        }
        self.silent_since.get_or_insert(now);
    }

    /// Ends the silence, because the target has answered or has been replaced.
    pub(crate) fn reset(&mut self) {
        self.silent_since = None;
        self.sent.clear();
    }
}

impl Session {
    /// Returns the time of the next hedge. A signed session has its own probes.
    pub(crate) fn hedge_at(&self) -> Option<Micros> {
        let may_hedge = !self.current.is_empty() && self.repeat_after == 0 && self.closing != Closing::Ended;
        let since = self.hedging.silent_since.filter(|_| may_hedge)?;
        let shortest = self.router.attempt_timeout(&self.options) / TIMEOUT_DIVISOR;
        Some((since + shortest.max(2 * self.hedging.latency)).max(self.router.not_before()))
    }

    /// Sends a hedge if one is due and a replica does not have the oldest request yet.
    pub(crate) fn hedge(&mut self, now: Micros, out: &mut Vec<Action>) {
        let Some(oldest) = self.hedge_at().filter(|at| *at <= now).and(self.current.first()) else { return };
        let subject = self.attempts[oldest].subject;
        self.hedging.silent_since = Some(now);
        self.hedging.sent.retain(|id| self.attempts.contains_key(id));
        let has_copy = |target| self.attempts.values().any(|other| other.subject == subject && other.target == target);
        if let Some(target) = self.router.alternative(now, has_copy) {
            let id = self.start_attempt(now, target, subject, out);
            self.hedging.sent.push(id);
        }
    }

    /// Notes that an attempt has an outcome, and moves to its replica if it was a hedge. The attempt's subject must
    /// have been dealt with already, so that it is not sent again.
    pub(crate) fn on_progress(&mut self, now: Micros, id: AttemptId, attempt: &Attempt) {
        self.hedging.latency = (now - attempt.sent_at).max(self.hedging.latency - self.hedging.latency / 8);
        if self.hedging.sent.contains(&id) && self.closing != Closing::Ended {
            self.router.overtaken(now, attempt.target, &self.options);
            self.resend_all();
        } else {
            self.on_heard(now, attempt.target);
        }
    }

    /// Notes that `target` has answered. A refusal counts too, because an overloaded replica is not silent.
    pub(crate) fn on_heard(&mut self, now: Micros, target: Target) {
        if self.router.current() == Some(target) || self.current.is_empty() {
            self.hedging.reset();
            self.hedging.silent_since = (!self.current.is_empty()).then_some(now);
        }
    }
}
