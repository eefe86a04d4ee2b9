//! Leaves a slow or silent replica, without adding load to a slow service.
//!
//! All replicas feed the same leader, and every voter verifies a repeated request again. Repeating requests because the
//! service is slow would make it slower still. So the session first sends a *probe*, which is one small read, through
//! another replica. In a slow service, the probe waits behind the session's requests. The session moves and repeats
//! them only if the probe is twice as fast as they are.

use lockstep_proof::Request;

use super::frames::Sent;
use super::{FrameNumber, SignedSession};
use crate::{Input, Micros, Target};

/// The number of attempt timeouts after which the session repeats a request even though no probe has overtaken it.
pub(super) const REPEAT_TIMEOUTS: u64 = 30;
/// The longest pause between two probes while the latency is high. It starts at `slow`, and doubles with each probe.
const PAUSE_MAX: Micros = 5_000_000;
/// The size of unanswered frames at which a replica stops reading a stream. A probe overtakes such a backlog even if
/// the replica is correct.
const BACKLOG_BYTES: usize = 2 << 20;

/// What the session knows about the speed of its replica.
#[derive(Debug, Default)]
pub(super) struct Pace {
    stay: Option<Stay>,
}

/// An uninterrupted run of frames to one replica.
#[derive(Clone, Copy, Debug)]
struct Stay {
    target: Target,
    first: FrameNumber,
    /// The moving average of the latency.
    latency: Option<Micros>,
    /// The time of the last receipt, or of the first frame.
    heard_at: Micros,
    /// The destination of the last probe, or at first `target`.
    probed: Target,
    /// The time of the last probe, and the pause after it.
    probed_at: Micros,
    pause: Micros,
}

impl Pace {
    pub fn sent(&mut self, now: Micros, target: Target, first: FrameNumber) {
        if self.stay.is_none_or(|stay| stay.target != target) {
            self.stay =
                Some(Stay { target, first, latency: None, heard_at: now, probed: target, probed_at: now, pause: 0 });
        }
    }

    pub fn answered(&mut self, now: Micros, number: FrameNumber, sample: Micros) {
        if let Some(stay) = self.stay.as_mut().filter(|stay| number >= stay.first) {
            stay.latency = Some(stay.latency.map_or(sample, |latency| (3 * latency + sample) / 4));
            stay.heard_at = now;
        }
    }
}

impl SignedSession {
    fn stay(&self) -> Option<Stay> {
        self.pace.stay.filter(|stay| Some(stay.target) == self.session.target())
    }

    /// Iterates over the unanswered frames of a stay, oldest first.
    fn unanswered(&self, stay: Stay) -> impl Iterator<Item = &Sent> {
        self.sent.range(stay.first..).map(|(_, sent)| sent).filter(|sent| sent.verified < sent.attempts.len())
    }

    /// Returns the latency with which a probe through `other` competes.
    fn latency(&self, now: Micros, stay: Stay, other: Target) -> Micros {
        // The age of a frame also exposes a silent replica to callers whose deadlines are shorter than a timeout.
        let oldest = self.unanswered(stay).next().map_or(0, |sent| now - sent.sent_at);
        oldest.max(stay.latency.filter(|_| other != stay.target).unwrap_or(0))
    }

    /// Sends a probe if an attempt is unusually late, or if the session `is_sending` to a replica that is slow.
    pub(super) fn probe_if_needed(&mut self, now: Micros, is_sending: bool) {
        let is_overdue = std::mem::take(&mut self.session.is_overdue);
        let Some(stay) = self.stay().filter(|_| is_overdue || is_sending) else { return };
        // In a slow service, every attempt becomes overdue.
        let is_late = is_overdue && self.latency(now, stay, stay.target) >= 2 * stay.latency.unwrap_or(0);
        let is_due = is_sending && now >= stay.probed_at + stay.pause;
        // A probe through the only replica shows whether that has lost a frame.
        let others = || self.targets.iter().copied().filter(|target| *target != stay.target);
        let next = others().filter(|target| *target > stay.probed).min();
        let probed = next.or_else(|| others().min()).unwrap_or(stay.target);
        if is_late || (is_due && probed != stay.target && self.latency(now, stay, probed) > self.options.slow) {
            let pause = (2 * stay.pause).max(self.options.slow).min(PAUSE_MAX);
            self.pace.stay = Some(Stay { probed, probed_at: now, pause, ..stay });
            self.send_probe(now, probed, Request::MachineStatus.encode());
        }
    }

    /// Moves to the replica that has answered a probe, if the current one is to blame for the latency.
    pub(super) fn on_probe(&mut self, now: Micros, number: FrameNumber, probe: &Sent) {
        let Some(stay) = self.stay().filter(|stay| number > stay.first) else { return };
        let (latency, timeout) = (self.latency(now, stay, probe.target), self.options.session.attempt_timeout);
        let backlog: usize = self.unanswered(stay).map(|sent| sent.frame.as_bytes().len()).sum();
        let is_busy = backlog > BACKLOG_BYTES && now < stay.heard_at + timeout;
        if !is_busy && latency >= self.options.slow.min(timeout) && latency > 2 * (now - probe.sent_at) {
            self.pace.stay = None;
            self.session.router.switch_to(probe.target);
            self.session.resend_all();
            self.advance(now, Input::Tick);
        }
    }
}
