//! Turns single measurements of a delay into figures that one outlier cannot move. All durations are in microseconds.
//!
//! A gauge keeps the peak of each recent period. The delay that counts as lasting is the fourth highest of those:
//!
//! ```text
//! peaks in ms                          highest   lasting
//!   5    5  900    5    5    5    5    900       5
//! 200    5  300    5  250    5  400    400       200
//! ```

use std::collections::VecDeque;

use lockstep_consensus::Moment;

use super::{NOTICEABLE, SEVERE};

/// The time for which measurements are combined into their highest.
const PERIOD: u64 = 500_000;
/// The number of periods that are remembered. Periods without work do not count, so an idle replica forgets nothing.
const PERIODS: usize = 8;
/// The number of those periods in which a delay must occur to count as lasting.
const LASTING_PERIODS: usize = 4;
/// The time after its last occurrence for which a noticeable delay is still current.
const NOTICEABLE_FOR: u64 = 3_000_000;
/// The same for a severe delay. It is shorter, because the replica is not ready meanwhile.
const SEVERE_FOR: u64 = 1_000_000;

/// The recent history of one kind of delay.
#[derive(Debug, Default)]
pub(super) struct Gauge {
    /// The highest delay of each finished period, newest first.
    peaks: VecDeque<u64>,
    /// The end of the current period, and its highest delay so far.
    period: Option<(Moment, u64)>,
    noticeable_at: Option<Moment>,
    severe_at: Option<Moment>,
}

impl Gauge {
    #[inline]
    pub fn record(&mut self, now: Moment, delay: u64) {
        let finished_period = self.period.take_if(|(end, _)| now >= *end);
        if let Some((_, peak)) = finished_period {
            self.peaks.truncate(PERIODS - 1);
            self.peaks.push_front(peak);
        }
        let (_, peak) = self.period.get_or_insert((now.plus(PERIOD), 0));
        *peak = delay.max(*peak);
        if delay >= NOTICEABLE {
            self.noticeable_at = Some(now);
        }
        if delay >= SEVERE {
            self.severe_at = Some(now);
        }
    }

    /// Returns the highest recent delay. Other replicas compare theirs with it.
    pub fn highest(&self) -> u64 {
        let current = self.period.map_or(0, |(_, peak)| peak);
        self.peaks.iter().copied().fold(current, u64::max)
    }

    /// Returns the delay that recurs, or zero if there has been no noticeable one lately.
    pub fn lasting(&self, now: Moment) -> u64 {
        if !self.is_noticeable(now) {
            return 0;
        }
        let mut peaks: Vec<u64> = self.peaks.iter().copied().collect();
        peaks.sort_unstable();
        peaks.into_iter().nth_back(LASTING_PERIODS - 1).unwrap_or(0)
    }

    pub fn is_noticeable(&self, now: Moment) -> bool {
        self.noticeable_at.is_some_and(|at| now.since(at) < NOTICEABLE_FOR)
    }

    pub fn is_severe(&self, now: Moment) -> bool {
        self.severe_at.is_some_and(|at| now.since(at) < SEVERE_FOR)
    }

    /// Returns whether a noticeable delay has occurred after `start`.
    pub fn was_noticeable_after(&self, start: Moment) -> bool {
        self.noticeable_at > Some(start)
    }
}

/// Measures how long numbered work waits, such as blocks for their execution. It follows one item at a time.
#[derive(Debug, Default)]
pub(super) struct Queue {
    pub gauge: Gauge,
    /// The number of the item that is being followed, and the time at which it was the newest.
    followed: Option<(u64, Moment)>,
}

impl Queue {
    /// Notes the number of the newest item, and of the last one that is done.
    #[inline]
    pub fn observe(&mut self, now: Moment, newest: u64, done: u64) {
        if let Some((item, since)) = self.followed {
            self.gauge.record(now, now.since(since));
            // An item can also be withdrawn.
            if item <= done || item > newest {
                self.followed = None;
            }
        }
        if self.followed.is_none() && newest > done {
            self.followed = Some((newest, now));
        }
    }

    /// Returns the number of the followed item.
    pub fn item(&self) -> Option<u64> {
        self.followed.map(|(item, _)| item)
    }

    /// Returns the time for which the followed item has been waiting.
    pub fn wait(&self, now: Moment) -> u64 {
        self.followed.map_or(0, |(_, since)| now.since(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(period: u64) -> Moment {
        Moment::from_micros(period * PERIOD)
    }

    #[test]
    fn one_long_delay_is_not_lasting() {
        let mut gauge = Gauge::default();
        (0..8).for_each(|period| gauge.record(at(period), if period == 6 { 9 * SEVERE } else { 10 }));
        assert_eq!((gauge.highest(), gauge.lasting(at(8))), (9 * SEVERE, 10));
    }

    #[test]
    fn delay_in_every_other_period_is_lasting_until_it_stops() {
        let mut gauge = Gauge::default();
        (0..9).for_each(|period| gauge.record(at(period), period % 2 * NOTICEABLE));
        assert_eq!([9, 14].map(|period| gauge.lasting(at(period))), [NOTICEABLE, 0]);
    }

    #[test]
    fn idle_time_erases_no_history() {
        let mut gauge = Gauge::default();
        (0..5).for_each(|request| gauge.record(at(100 * request), NOTICEABLE));
        assert_eq!(gauge.lasting(at(400)), NOTICEABLE);
    }

    #[test]
    fn work_that_never_ends_counts_while_it_waits() {
        let mut queue = Queue::default();
        (0..8).for_each(|period| queue.observe(at(period), 5 + period, 4));
        assert_eq!((queue.wait(at(7)), queue.gauge.lasting(at(7))), (7 * PERIOD, 3 * PERIOD));
    }
}
