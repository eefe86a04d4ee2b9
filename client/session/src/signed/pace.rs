//! Leaves a replica that answers just fast enough to avoid a timeout.
//!
//! A client cannot tell a slow replica from a slow service without trying another one. A move repeats all requests in
//! flight, so the session moves only to a replica that it has not measured recently, or that was twice as fast.

use std::collections::BTreeMap;

use super::{FrameNumber, SignedSession};
use crate::{Input, Micros, Target};

/// How long a replica's latency is remembered.
const MEMORY: Micros = 30_000_000;

/// The latencies of the replicas.
#[derive(Debug, Default)]
pub(super) struct Pace {
    stay: Option<Stay>,
    /// Each replica's latency, and the time of its measurement.
    known: BTreeMap<Target, (Micros, Micros)>,
}

/// An uninterrupted run of frames to one replica.
#[derive(Clone, Copy, Debug)]
struct Stay {
    target: Target,
    first: FrameNumber,
    /// The moving average of the latency.
    latency: Option<Micros>,
}

impl Pace {
    pub fn sent(&mut self, target: Target, number: FrameNumber) {
        if self.stay.is_none_or(|stay| stay.target != target) {
            self.stay = Some(Stay { target, first: number, latency: None });
        }
    }

    pub fn answered(&mut self, now: Micros, number: FrameNumber, sample: Micros) {
        if let Some(stay) = self.stay.as_mut().filter(|stay| number >= stay.first) {
            let latency = stay.latency.map_or(sample, |latency| (3 * latency + sample) / 4);
            stay.latency = Some(latency);
            self.known.insert(stay.target, (latency, now));
        }
    }
}

impl SignedSession {
    pub(super) fn leave_slow_replica(&mut self, now: Micros) {
        let Some(stay) = self.pace.stay.filter(|stay| Some(stay.target) == self.session.target()) else { return };
        // The age of a frame also exposes a silent replica to callers whose deadlines are shorter than a timeout.
        let oldest = self.sent.range(stay.first..).next().map_or(0, |(_, sent)| now - sent.sent_at);
        let latency = oldest.max(stay.latency.unwrap_or(0));
        if latency <= self.options.slow {
            return;
        }
        let known = &mut self.pace.known;
        known.retain(|_, (_, measured_at)| now < *measured_at + MEMORY);
        known.insert(stay.target, (latency, now));
        let candidates = self.targets.iter().map(|target| (known.get(target).map_or(0, |known| known.0), *target));
        if let Some((_, target)) = candidates.min().filter(|(fastest, _)| 2 * fastest < latency) {
            // Until it answers, the other replica counts as no faster. A silent one would attract the session forever.
            known.insert(target, (latency, now));
            self.advance(now, Input::Prefer { target });
        }
    }
}
