//! Judges a replica's round trip to a quorum, or to the leader. All durations are in microseconds.
//!
//! A long round trip is not always a fault, because an admin may want the leader in a distant site. It counts only if
//! it is much longer than it used to be, or longer than any distance on earth explains.

use std::collections::VecDeque;

use lockstep_consensus::Moment;
use lockstep_types::Epoch;

use super::gauge::Gauge;
use crate::links::RoundTrip;

/// The shortest time between two samples.
const SAMPLE_INTERVAL: u64 = 90_000;
/// The number of samples for which a round trip must stay long. They take about 4 s.
const SAMPLES: usize = 40;
/// A round trip is long if it exceeds twice the usual one by this much.
const MARGIN: u64 = 50_000;
/// The longest round trip that counts as usual. With the margin, that allows for 350 ms.
const USUAL_MAX: u64 = 150_000;
/// The usual round trip is the shortest of at least this time, and at most twice as long.
const USUAL_MEMORY: u64 = 1_800_000_000;
/// The same for the round trip that an admin can have known of.
const KNOWN_MEMORY: u64 = 15_000_000;

/// The history of a round trip.
#[derive(Debug, Default)]
pub(super) struct Distance {
    /// The epoch of the voters to which the history refers.
    epoch: Epoch,
    /// The recent samples, newest first.
    samples: VecDeque<RoundTrip>,
    sample_at: Moment,
    /// The history of [`RoundTrip::avoidable`], which falls to nothing between two large messages.
    avoidable: Gauge,
    usual: Shortest,
    known: Shortest,
    /// The round trip that this replica had when leadership was transferred to it.
    accepted: u64,
    /// The time of the last sample that was long.
    long_at: Option<Moment>,
}

impl Distance {
    /// Notes the round trip, which is `None` while its links are down.
    pub fn observe(&mut self, now: Moment, epoch: Epoch, round_trip: Option<RoundTrip>) {
        if epoch != self.epoch {
            *self = Distance { epoch, accepted: self.accepted, ..Distance::default() };
        }
        let Some(round_trip) = round_trip else {
            self.samples.clear();
            return;
        };
        if now < self.sample_at {
            return;
        }

        self.sample_at = now.plus(SAMPLE_INTERVAL);
        self.samples.truncate(SAMPLES - 1);
        self.samples.push_front(round_trip);
        self.usual.record(now, round_trip.dependable, USUAL_MEMORY);
        self.known.record(now, round_trip.measured, KNOWN_MEMORY);
        self.avoidable.record(now, round_trip.avoidable);
        if self.is_unusual(round_trip.unloaded.max(round_trip.avoidable)) {
            self.long_at = Some(now);
        }
    }

    fn is_unusual(&self, round_trip: u64) -> bool {
        is_long(round_trip, self.usual.get().min(USUAL_MAX))
    }

    /// Returns whether a sample after `start` has been long, even if that has not lasted yet.
    pub fn was_long_after(&self, start: Moment) -> bool {
        self.long_at > Some(start)
    }

    /// Returns the longest recent round trip. Other replicas compare theirs with it.
    pub fn highest(&self) -> u64 {
        self.samples.iter().map(|sample| sample.measured).max().unwrap_or(u64::MAX)
    }

    /// Returns the round trip if it has stayed long, or keeps becoming long under the load. Otherwise returns zero.
    pub fn lasting(&self) -> u64 {
        if self.samples.len() < SAMPLES {
            return 0;
        }
        let shortest = self.samples.iter().map(|sample| sample.unloaded).min().unwrap_or(0);
        let delay = shortest.max(self.avoidable.lasting(self.sample_at));
        if self.is_unusual(delay) { delay } else { 0 }
    }

    /// Notes that leadership is being transferred to this replica. Whoever asked for that has accepted its distance.
    pub fn accept(&mut self) {
        self.accepted = self.known.get();
    }

    pub fn withdraw_acceptance(&mut self) {
        self.accepted = 0;
    }

    /// Returns whether the round trip is about the one that was [accepted](Self::accept).
    pub fn is_accepted(&self) -> bool {
        !is_long(self.lasting(), self.accepted)
    }
}

fn is_long(round_trip: u64, usual: u64) -> bool {
    round_trip > 2 * usual + MARGIN
}

/// The shortest round trip of the current and of the previous period.
#[derive(Debug, Default)]
struct Shortest {
    previous: Option<u64>,
    current: Option<u64>,
    period_end: Moment,
}

impl Shortest {
    fn record(&mut self, now: Moment, round_trip: u64, period: u64) {
        if now >= self.period_end {
            self.previous = self.current.take();
            self.period_end = now.plus(period);
        }
        let shortest = self.current.unwrap_or(round_trip);
        self.current = Some(shortest.min(round_trip));
    }

    fn get(&self) -> u64 {
        match (self.previous, self.current) {
            (Some(previous), Some(current)) => previous.min(current),
            (Some(only), None) | (None, Some(only)) => only,
            (None, None) => 0,
        }
    }
}
