//! Leaves a slow or silent replica, without adding load to a slow service.
//!
//! All replicas feed the same leader, and every voter verifies a repeated request again. Repeating requests because the
//! service is slow would make it slower still. So the session first sends a *probe*, which is one small read, through
//! another replica. In a slow service, the probe waits behind the session's requests. The session moves and repeats
//! them only if the probe is twice as fast as they are.
//!
//! For example, `slow` is 100 ms, and requests through replica A take 300 ms. The session sends a probe through B:
//!
//! | The probe takes | Conclusion | The session |
//! |---|---|---|
//! | 280 ms | The service is slow | Stays with A, and doubles the pause with each further probe |
//! | 20 ms | A is slow | Moves to B, and repeats its requests there |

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
pub(super) struct LatencyTracker {
    run: Option<Run>,
}

/// An uninterrupted run of frames to one replica.
#[derive(Clone, Copy, Debug)]
struct Run {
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

impl LatencyTracker {
    /// Notes that the frame `first` went to `target`. A change of target starts a new run.
    pub fn sent(&mut self, now: Micros, target: Target, first: FrameNumber) {
        let continues_run = self.run.is_some_and(|run| run.target == target);
        if !continues_run {
            self.run =
                Some(Run { target, first, latency: None, heard_at: now, probed: target, probed_at: now, pause: 0 });
        }
    }

    /// Notes that the first receipt of a frame took the time `sample`.
    pub fn answered(&mut self, now: Micros, number: FrameNumber, sample: Micros) {
        let Some(run) = &mut self.run else { return };
        // A frame from before the run says nothing about its replica.
        if number < run.first {
            return;
        }
        run.latency = match run.latency {
            Some(average) => Some((3 * average + sample) / 4),
            None => Some(sample),
        };
        run.heard_at = now;
    }
}

impl SignedSession {
    /// Returns the run of frames to the current target, if one has begun.
    fn current_run(&self) -> Option<Run> {
        self.latency_tracker.run.filter(|run| Some(run.target) == self.session.target())
    }

    /// Iterates over the unanswered frames of a run, oldest first.
    fn unanswered(&self, run: Run) -> impl Iterator<Item = &Sent> {
        let frames = self.sent.range(run.first..).map(|(_, sent)| sent);
        frames.filter(|sent| sent.verified < sent.attempts.len())
    }

    /// Returns the latency with which a probe through `other` competes.
    fn latency(&self, now: Micros, run: Run, other: Target) -> Micros {
        // The age of a frame also exposes a silent replica to callers whose deadlines are shorter than a timeout.
        let oldest_age = match self.unanswered(run).next() {
            Some(oldest) => now - oldest.sent_at,
            None => 0,
        };
        match run.latency {
            Some(average) if other != run.target => oldest_age.max(average),
            Some(_) | None => oldest_age,
        }
    }

    /// Sends a probe if an attempt is unusually late, or if the session `is_sending` to a replica that is slow.
    pub(super) fn probe_if_needed(&mut self, now: Micros, is_sending: bool) {
        let is_overdue = std::mem::take(&mut self.session.is_overdue);
        if !is_overdue && !is_sending {
            return;
        }
        let Some(run) = self.current_run() else { return };

        // In a slow service, every attempt becomes overdue.
        let usual_latency = run.latency.unwrap_or(0);
        let is_late = is_overdue && self.latency(now, run, run.target) >= 2 * usual_latency;
        let is_due = is_sending && now >= run.probed_at + run.pause;
        let probed = self.next_to_probe(run);
        let seeks_faster_replica = is_due && probed != run.target && self.latency(now, run, probed) > self.options.slow;
        if is_late || seeks_faster_replica {
            let pause = (2 * run.pause).max(self.options.slow).min(PAUSE_MAX);
            self.latency_tracker.run = Some(Run { probed, probed_at: now, pause, ..run });
            self.send_probe(now, probed, Request::MachineStatus.encode());
        }
    }

    /// Returns the destination of the next probe. The other replicas take turns.
    fn next_to_probe(&self, run: Run) -> Target {
        let others = || self.targets.iter().copied().filter(|target| *target != run.target);
        if let Some(next) = others().filter(|target| *target > run.probed).min() {
            return next;
        }
        // A probe through the only replica shows whether that has lost a frame.
        others().min().unwrap_or(run.target)
    }

    /// Moves to the replica that has answered a probe, if the current one is to blame for the latency.
    pub(super) fn on_probe(&mut self, now: Micros, number: FrameNumber, probe: &Sent) {
        let Some(run) = self.current_run() else { return };
        // A probe from before the run did not compete with its frames.
        if number <= run.first {
            return;
        }

        let timeout = self.options.session.attempt_timeout;
        let backlog: usize = self.unanswered(run).map(|sent| sent.frame.as_bytes().len()).sum();
        let is_busy = backlog > BACKLOG_BYTES && now < run.heard_at + timeout;
        if is_busy {
            return;
        }

        let latency = self.latency(now, run, probe.target);
        let is_slow = latency >= self.options.slow.min(timeout);
        let probe_latency = now - probe.sent_at;
        if is_slow && latency > 2 * probe_latency {
            self.latency_tracker.run = None;
            self.session.router.switch_to(probe.target);
            self.session.resend_all();
            self.advance(now, Input::Tick);
        }
    }
}
