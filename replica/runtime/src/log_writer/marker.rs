//! Decides when an idle log syncs the marker of its last batch.
//!
//! Until that sync, a power cut can make corruption of the batch look like a torn write, so it should come early. But
//! a batch that arrives during the sync must wait for it. A single client whose round trip is a little longer than the
//! delay would wait with every request. The delay therefore doubles whenever a batch had to wait, and halves again
//! after [`CALM_BATCHES`] that did not. About one batch in that many waits, for a part of one sync.

use std::time::{Duration, Instant};

/// The normal idle time before the marker is synced.
const DELAY_MIN: Duration = Duration::from_millis(10);
/// The longest delay. Only a disk whose syncs take about this long reaches it.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// The number of batches that must arrive without waiting before the delay halves.
const CALM_BATCHES: u32 = 100;

/// The timer for the sync of the last marker.
#[derive(Debug)]
pub(super) struct MarkerTimer {
    delay: Duration,
    /// The end of the last commit.
    idle_since: Instant,
    /// The number of batches since the delay last changed.
    calm_batches: u32,
}

impl MarkerTimer {
    pub fn new(now: Instant) -> Self {
        MarkerTimer { delay: DELAY_MIN, idle_since: now, calm_batches: 0 }
    }

    /// Returns the time at which the marker of the last batch must be synced.
    pub fn deadline(&self) -> Instant {
        self.idle_since + self.delay
    }

    /// Restarts the timer after a commit that ran from `started` to `finished`.
    pub fn on_commit(&mut self, started: Instant, finished: Instant) {
        let was_quiet = started.saturating_duration_since(self.idle_since) > 2 * DELAY_MAX;
        self.idle_since = finished;
        self.calm_batches += 1;
        if was_quiet {
            // The load that raised the delay is over, and a quiet service would take long to reach the count.
            self.set_delay(DELAY_MIN);
        } else if self.calm_batches >= CALM_BATCHES {
            self.set_delay(self.delay / 2);
        }
    }

    /// Records that a batch arrived while a marker was being synced.
    pub fn on_batch_delayed(&mut self) {
        self.set_delay(self.delay * 2);
    }

    fn set_delay(&mut self, delay: Duration) {
        self.delay = delay.clamp(DELAY_MIN, DELAY_MAX);
        self.calm_batches = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a series of batches has caused.
    #[derive(Default)]
    struct Totals {
        /// The time for which batches waited for the sync of a marker.
        waited: Duration,
        /// The time that the commits themselves took.
        committed: Duration,
    }

    /// Commits one batch after each of the `pauses`, on a disk that takes `sync` for each sync.
    fn run(timer: &mut MarkerTimer, sync: Duration, pauses: impl Iterator<Item = Duration>) -> Totals {
        let mut totals = Totals::default();
        for pause in pauses {
            let arrived = timer.idle_since + pause;
            let marker_sync = timer.deadline()..timer.deadline() + sync;
            let mut started = arrived;
            if marker_sync.contains(&arrived) {
                started = marker_sync.end;
                timer.on_batch_delayed();
            }
            totals.waited += started - arrived;
            totals.committed += sync;
            timer.on_commit(started, started + sync);
        }
        totals
    }

    #[test]
    fn sequential_client_waits_little_whatever_its_round_trip() {
        for sync in [100, 1_000, 8_000].map(Duration::from_micros) {
            for round_trip in (0..200_000).step_by(500).map(Duration::from_micros) {
                let mut timer = MarkerTimer::new(Instant::now());
                let totals = run(&mut timer, sync, std::iter::repeat_n(round_trip, 2_000));
                assert!(totals.waited * 50 < totals.committed, "syncs of {sync:?}, round trips of {round_trip:?}");
            }
        }
    }

    #[test]
    fn irregular_requests_wait_little() {
        for sync in [100, 1_000, 8_000].map(Duration::from_micros) {
            for longest_pause in [15_000, 50_000, 300_000] {
                let pauses = (0..5_000).map(|request| Duration::from_micros(request * 7_919 % longest_pause));
                let totals = run(&mut MarkerTimer::new(Instant::now()), sync, pauses);
                assert!(totals.waited * 50 < totals.committed, "syncs of {sync:?}, pauses up to {longest_pause} µs");
            }
        }
    }

    #[test]
    fn delay_returns_to_its_minimum_under_another_load_and_after_a_pause() {
        let sync = Duration::from_millis(1);
        let busy = vec![Duration::ZERO; CALM_BATCHES as usize];
        let quiet = vec![3 * DELAY_MAX];
        for pauses in [busy, quiet] {
            let mut timer = MarkerTimer::new(Instant::now());
            run(&mut timer, sync, std::iter::once(DELAY_MIN));
            assert_eq!(timer.delay, 2 * DELAY_MIN);
            run(&mut timer, sync, pauses.into_iter());
            assert_eq!(timer.delay, DELAY_MIN);
        }
    }
}
