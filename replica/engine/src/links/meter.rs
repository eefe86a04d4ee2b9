//! The measurements of one link. All durations are in microseconds, and the two clocks are never compared.
//!
//! In this example, the clocks of A and B differ by seconds, and A measures a round trip of 20 ms:
//!
//! ```text
//! A's clock   B's clock
//! 1000 ms                 A sends a probe with sent = 1000
//!             7010 ms     it arrives
//!             7050 ms     B sends its next probe, with echo = 1000 + (7050 - 7010) = 1040
//! 1060 ms                 it arrives, and the round trip is 1060 - 1040 = 20
//! ```

use std::collections::VecDeque;

use lockstep_consensus::Moment;
use lockstep_types::planted;

use crate::health::HealthReport;

/// The interval between two probes.
pub(super) const PROBE_INTERVAL: u64 = 100_000;
/// The highest lag is remembered for at least this long, and at most twice as long.
pub(super) const LAG_MEMORY: u64 = 15_000_000;
/// The longest round trip and the longest lag that count.
pub(super) const DELAY_MAX: u64 = 15_000_000;
/// The number of probes that can wait for their markers.
const UNMATCHED_MAX: usize = (DELAY_MAX / PROBE_INTERVAL) as usize;
/// A shorter lag is only the jitter between two connections.
const LAG_MIN: u64 = PROBE_INTERVAL / 2;
/// A link is down after this time and two round trips without a probe.
const SILENCE: u64 = 1_000_000;
/// A replica whose probe is late by more than this was stopped.
const STOPPED: u64 = 2 * PROBE_INTERVAL;
/// The number of round trips that are remembered.
const SAMPLES: usize = 32;
/// The number of those from which the distance is taken.
const DISTANCE_SAMPLES: usize = 8;

/// The message that measures a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The sender's clock. Its marker has the same value.
    pub sent: Moment,
    /// The `sent` of the receiver's last probe, plus the time since that arrived. `None` if it is not recent.
    pub echo: Option<Moment>,
    /// The `sent` of the receiver's last marker.
    pub marker: Moment,
    /// The microseconds by which the receiver's markers trail its probes.
    pub lag: u64,
    /// The sender's delays. An earlier release sends none.
    pub health: Option<HealthReport>,
}

#[derive(Debug, Default)]
pub(super) struct Meter {
    /// The peer's last probe, and the time of its arrival.
    last: Option<(Probe, Moment)>,
    /// The peer's last marker.
    marker: Moment,
    /// The peer's probes whose markers have not arrived: when each was sent, and when it arrived.
    unmatched: VecDeque<(Moment, Moment)>,
    /// The lag of the incoming direction, as of the last probe to the peer.
    incoming_lag: u64,
    /// The recent round trips, newest first.
    samples: VecDeque<u64>,
    /// The time of the last probe to the peer.
    probed_at: Option<Moment>,
    /// The last time at which either process was seen to resume after a stop.
    resumed_at: Moment,
    /// The longest of the round trips, as of the last probe to the peer.
    settled: u64,
    /// The highest lag of the previous and of the current period, and the start of the latter.
    previous_peak: u64,
    current_peak: u64,
    period_start: Moment,
}

impl Meter {
    /// Returns whether probes pass in both directions.
    #[inline]
    pub fn is_live(&self, now: Moment) -> bool {
        self.recent_probe(now).is_some_and(|(probe, _)| probe.echo.is_some())
    }

    /// Returns whether the peer's probes arrive.
    pub fn is_heard(&self, now: Moment) -> bool {
        self.recent_probe(now).is_some()
    }

    /// Returns the longest recent round trip. Timeouts follow it.
    pub fn round_trip(&self) -> u64 {
        self.samples.iter().copied().max().unwrap_or(0)
    }

    /// Returns the shortest recent round trip, which excludes the time that a busy process adds. Windows follow it.
    pub fn distance(&self) -> u64 {
        self.samples.iter().take(DISTANCE_SAMPLES).copied().min().unwrap_or(0)
    }

    /// Returns whether a round trip has been measured.
    pub fn is_measured(&self) -> bool {
        !self.samples.is_empty()
    }

    /// Returns the peer's last report on its delays.
    pub fn health(&self) -> Option<HealthReport> {
        self.last.and_then(|(probe, _)| probe.health)
    }

    /// Returns the current lag from this replica to the peer.
    #[inline]
    pub fn outgoing_lag(&self) -> u64 {
        self.last.map_or(0, |(probe, _)| probe.lag.min(DELAY_MAX))
    }

    /// Returns the current lag of the slower direction.
    pub fn lag(&self) -> u64 {
        self.incoming_lag.max(self.outgoing_lag())
    }

    /// Returns the highest recent lag. A request and its reply cross the link in turn, so a timeout must not shrink as
    /// soon as the first has arrived.
    pub fn peak_lag(&self) -> u64 {
        self.lag().max(self.previous_peak).max(self.current_peak)
    }

    pub fn on_probe(&mut self, now: Moment, probe: Probe) {
        // The peer's clock tells a stop from a link that has become slower, on which probes only arrive later.
        let was_peer_stopped = self.last.is_some_and(|(previous, _)| is_late(probe.sent, previous.sent));
        if was_peer_stopped {
            self.resumed_at = now;
        }
        self.notice_own_stop(now);

        let has_clock_gone_back = self.last.is_some_and(|(previous, _)| probe.sent < previous.sent);
        self.last = Some((probe, now));
        if has_clock_gone_back {
            // The peer has restarted with another clock.
            self.unmatched.clear();
            self.marker = self.marker.min(probe.sent);
        }
        let awaits_marker = probe.sent > self.marker;
        if awaits_marker && self.unmatched.len() < UNMATCHED_MAX {
            // A marker removes only a prefix, so a probe out of order would count as lag for too long.
            assert!(self.unmatched.back().is_none_or(|(last, _)| *last <= probe.sent), "probes are out of order");
            self.unmatched.push_back((probe.sent, now));
        }

        let Some(echo) = probe.echo else { return };
        // A round trip that spans a stop of either process says nothing about the link.
        let spans_stop = echo < self.resumed_at;
        if spans_stop && !planted!("freeze-counts-as-distance") {
            return;
        }
        // A busy process yields large samples for an instant. Only a lasting delay may raise the timeouts far.
        let highest = (2 * (self.settled + PROBE_INTERVAL)).min(DELAY_MAX);
        self.samples.truncate(SAMPLES - 1);
        self.samples.push_front(now.since(echo).min(highest));
    }

    fn notice_own_stop(&mut self, now: Moment) {
        if self.probed_at.is_some_and(|previous| is_late(now, previous)) {
            self.resumed_at = now;
        }
    }

    pub fn on_marker(&mut self, sent: Moment) {
        self.marker = sent;
        while self.unmatched.pop_front_if(|(probe, _)| *probe <= sent).is_some() {}
    }

    /// Updates the measurements and returns the probe for the peer, without a report.
    pub fn next_probe(&mut self, now: Moment) -> Probe {
        self.notice_own_stop(now);
        self.probed_at = Some(now);

        // The number of probes bounds the lag, so a peer that falls silent does not look slow.
        let waited = self.unmatched.front().map_or(0, |(_, arrived)| now.since(*arrived));
        let lag = waited.min(self.unmatched.len() as u64 * PROBE_INTERVAL);
        self.incoming_lag = if lag < LAG_MIN { 0 } else { lag };
        if now.since(self.period_start) >= LAG_MEMORY {
            self.previous_peak = self.current_peak;
            self.current_peak = 0;
            self.period_start = now;
        }
        self.current_peak = self.current_peak.max(self.lag());
        self.settled = self.round_trip();
        assert!(self.settled.max(self.current_peak) <= DELAY_MAX, "a peer has raised a measurement beyond its bound");

        // Adding the time for which the peer's probe has been here keeps that time out of the peer's round trip.
        let echo = self.recent_probe(now).map(|(probe, arrived)| probe.sent.plus(now.since(arrived)));
        Probe { sent: now, echo, marker: self.marker, lag: self.incoming_lag, health: None }
    }

    /// Panics unless the measurements are consistent and bounded, whatever the peer has sent.
    pub fn check(&self) {
        assert!(self.unmatched.len() <= UNMATCHED_MAX && self.samples.len() <= SAMPLES, "a history is too long");
        assert!(self.unmatched.iter().is_sorted_by_key(|(sent, _)| sent), "probes are out of order");
        let is_awaited = |sent| sent > self.marker && self.last.is_some_and(|(last, _)| sent <= last.sent);
        assert!(self.unmatched.iter().all(|(sent, _)| is_awaited(*sent)), "a probe waits for no marker");
        assert!(self.round_trip().max(self.peak_lag()) <= DELAY_MAX, "a measurement is beyond its bound");
        assert!(self.incoming_lag == 0 || self.incoming_lag >= LAG_MIN, "jitter counts as lag");
    }

    #[inline]
    fn recent_probe(&self, now: Moment) -> Option<(Probe, Moment)> {
        self.last.filter(|(_, arrived)| now.since(*arrived) < SILENCE + 2 * self.settled)
    }
}

/// Returns whether a probe at `time` is so long after the `previous` one that its sender must have been stopped.
fn is_late(time: Moment, previous: Moment) -> bool {
    time.since(previous) > PROBE_INTERVAL + STOPPED
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(tick: u64) -> Moment {
        Moment::from_micros(tick * PROBE_INTERVAL)
    }

    fn probe(sent: u64, echo: u64) -> Probe {
        Probe { sent: at(sent), echo: Some(at(echo)), marker: at(0), lag: 0, health: None }
    }

    #[test]
    fn only_a_lasting_delay_raises_the_round_trip_far() {
        let mut meter = Meter::default();
        (1..=20).for_each(|tick| meter.on_probe(at(100), probe(tick, tick)));
        assert_eq!(meter.round_trip(), 2 * PROBE_INTERVAL, "the probes waited for a paused process");
        for tick in 101..104 {
            meter.next_probe(at(tick));
            meter.on_probe(at(tick), probe(tick - 80, tick - 10));
        }
        assert_eq!(meter.round_trip(), 10 * PROBE_INTERVAL);
    }

    #[test]
    fn round_trips_that_span_a_stop_of_the_peer_do_not_count() {
        let mut meter = Meter::default();
        meter.on_probe(at(1), probe(1, 1));
        (1..=9).for_each(|tick| _ = meter.next_probe(at(tick)));
        meter.on_probe(at(9), probe(9, 2));
        meter.on_probe(at(10), probe(10, 3));
        assert_eq!(meter.round_trip(), 0);
        meter.on_probe(at(11), probe(11, 10));
        assert_eq!(meter.round_trip(), PROBE_INTERVAL);
    }

    #[test]
    fn round_trips_that_span_a_stop_of_this_replica_do_not_count() {
        let mut meter = Meter::default();
        meter.next_probe(at(1));
        (1..=4).for_each(|tick| meter.on_probe(at(9), probe(tick, tick)));
        meter.next_probe(at(9));
        (5..=8).for_each(|tick| meter.on_probe(at(10), probe(tick, tick)));
        assert!(!meter.is_measured());
    }

    #[test]
    fn lag_grows_only_while_probes_arrive_and_is_forgotten_later() {
        let mut meter = Meter::default();
        (1..=8).for_each(|tick| meter.on_probe(at(tick), probe(tick, tick)));
        assert_eq!([8, 50].map(|tick| meter.next_probe(at(tick)).lag / PROBE_INTERVAL), [7, 8]);
        assert!(!meter.is_live(at(50)));
        meter.on_marker(at(8));
        let peaks = [51, 150, 300].map(|tick| (meter.next_probe(at(tick)).lag, meter.peak_lag() / PROBE_INTERVAL));
        assert_eq!(peaks, [(0, 8), (0, 8), (0, 0)]);
    }

    #[test]
    fn restarted_peer_does_not_look_slow() {
        let mut meter = Meter::default();
        meter.on_probe(at(1), probe(1_000, 1));
        meter.on_probe(at(5), probe(1, 5));
        meter.on_marker(at(1));
        assert_eq!(meter.next_probe(at(6)).lag, 0);
    }

    #[test]
    fn no_order_of_probes_and_markers_breaks_an_invariant() {
        let times = [0, 1, 2, u64::MAX].map(Moment::from_micros);
        // Each digit of a sequence chooses a probe or a marker, and its time.
        for sequence in 0..8_usize.pow(5) {
            let mut meter = Meter::default();
            for step in 0..5 {
                let (now, digit) = (at(step), sequence >> (3 * step) & 7);
                let sent = times[digit % 4];
                match digit / 4 {
                    0 => meter.on_probe(
                        now,
                        Probe { sent, echo: Some(sent), marker: sent, lag: sent.as_micros(), health: None },
                    ),
                    _ => meter.on_marker(sent),
                }
                meter.next_probe(now);
                meter.check();
            }
        }
    }

    #[test]
    fn extreme_numbers_are_bounded() {
        let mut meter = Meter::default();
        for tick in 1..1_000 {
            meter.on_probe(at(tick), Probe { sent: Moment::from_micros(u64::MAX), lag: u64::MAX, ..probe(0, 0) });
            meter.next_probe(at(tick + 1));
        }
        assert_eq!((meter.round_trip(), meter.peak_lag(), meter.unmatched.len()), (DELAY_MAX, DELAY_MAX, 150));
    }
}
