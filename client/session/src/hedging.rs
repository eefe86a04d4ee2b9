//! Leaves a silent replica before the attempt timeout, without adding load to a slow service.
//!
//! When the current target has answered nothing for a while, the session sends a *hedge*: a copy of its oldest
//! request, to another replica. If the service is only slow, the hedge waits behind the original and changes nothing.
//! If the leader is silent, the other replica holds the hedge and answers it as soon as there is a new leader. The
//! session moves its other requests only after a hedge has been answered first.
//!
//! A large write may need seconds on a slow link, and each copy would delay it further. While one is in flight, hedges
//! and timeouts wait for a multiple of the time that recent large writes took.

use crate::session::{Attempt, Closing};
use crate::{Action, AttemptId, Micros, Session, Target};

/// The attempt timeout divided by this is the shortest silence before a hedge, and the shortest time between two.
const TIMEOUT_DIVISOR: u64 = 4;
/// The size from which a write is large.
pub(crate) const LARGE_BYTES: usize = 32 << 10;
/// The time for each byte of a session's first large writes, which is that of 2 Mbit/s.
const MICROS_PER_BYTE: Micros = 4;
/// The time for later ones, in recent latencies. They vary widely, because other clients share the link.
const LATENCIES: u64 = 4;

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
    /// The same for large writes, once one has an outcome.
    large_latency: Option<Micros>,
    /// The last attempt at a large write, and the time by which it extends the timers.
    large: Option<(AttemptId, Micros)>,
    /// The hedges that were sent during this silence.
    sent: Vec<AttemptId>,
}

impl Hedging {
    /// Notes that an attempt went to the current target. A session that sent nothing for `idle` knows nothing about it.
    pub(crate) fn on_sent(&mut self, now: Micros, idle: Micros) {
        let since_last_attempt = now.saturating_sub(self.sent_at);
        self.sent_at = now;
        if since_last_attempt > idle {
            self.silent_since = None;
        }
        self.silent_since.get_or_insert(now);
    }

    /// Notes an attempt at a large write. Half of its `timeout` remains for another replica.
    pub(crate) fn on_large(&mut self, id: AttemptId, bytes: usize, timeout: Micros) {
        let time = match self.large_latency {
            Some(latency) => LATENCIES * latency,
            None => bytes as u64 * MICROS_PER_BYTE,
        };
        self.large = Some((id, time.min(timeout / 2)));
    }

    /// Ends the silence, because the target has answered or has been replaced.
    pub(crate) fn reset(&mut self) {
        self.silent_since = None;
        self.sent.clear();
    }
}

impl Session {
    /// Returns the time by which a large write in flight extends the timers.
    pub(crate) fn transfer_time(&self) -> Micros {
        match self.hedging.large {
            Some((id, time)) if self.current.contains(&id) => time,
            Some(_) | None => 0,
        }
    }

    /// Returns the time of the next hedge. A signed session has its own probes.
    pub(crate) fn hedge_at(&self) -> Option<Micros> {
        if self.current.is_empty() || self.is_signed() || self.closing == Closing::Ended {
            return None;
        }
        let silent_since = self.hedging.silent_since?;
        let shortest = self.router.attempt_timeout(&self.options) / TIMEOUT_DIVISOR + self.transfer_time();
        let delay = shortest.max(2 * self.hedging.latency);
        let due_at = silent_since + delay;
        Some(due_at.max(self.router.not_before()))
    }

    /// Sends a hedge if one is due and a replica does not have the oldest request yet.
    pub(crate) fn hedge(&mut self, now: Micros, out: &mut Vec<Action>) {
        let Some(hedge_at) = self.hedge_at() else { return };
        if now < hedge_at {
            return;
        }
        let Some(oldest) = self.current.first() else { return };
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
        let latency = now - attempt.sent_at;
        let peak = |earlier: Micros| latency.max(earlier - earlier / 8);
        self.hedging.latency = peak(self.hedging.latency);
        if attempt.is_large {
            self.hedging.large_latency = Some(peak(self.hedging.large_latency.unwrap_or(0)));
        }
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
            // The next silence starts at once if other attempts are still unanswered.
            if !self.current.is_empty() {
                self.hedging.silent_since = Some(now);
            }
        }
    }
}
