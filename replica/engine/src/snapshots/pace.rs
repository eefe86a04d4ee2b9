//! Paces the writing of a snapshot, so that it delays few commits.
//!
//! All replicas reach a snapshot point together, but a commit needs only a quorum. While the log is in use, the
//! replicas therefore write in turns, which they derive from the time of day. Short turns let all of them finish at
//! about the same time. If they wrote whole snapshots one after another, agreement would be no earlier, and each would
//! saturate its disk for long. Clocks that differ make turns overlap, which costs only latency.
//!
//! A replica ignores the turns while it would not finish within half of the snapshot interval. It also starts no step
//! while a sync of its log is slow. A snapshot that is late or must free disk space waits for nothing.

use lockstep_consensus::Moment;
use lockstep_types::{Configuration, LogTime, Slot};

/// The length of a turn in milliseconds.
const TURN_MS: u64 = 100;
/// The least number of turns in a round. Even a single replica leaves most of the time to its log.
const TURNS_MIN: usize = 3;
/// The chunks at the start of a snapshot that never wait. A small snapshot is not worth a delay.
const UNPACED_CHUNKS: u64 = 16;
/// The microseconds without a sync after which the log counts as idle.
const IDLE_AFTER: u64 = 200_000;
/// The microseconds after which a sync counts as slow.
const SLOW_AFTER: u64 = 20_000;
/// The microseconds after which a sync is not waited for. It may need the space that only a snapshot can free.
const STUCK_AFTER: u64 = 2_000_000;

/// The place of a replica in a round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    index: u64,
    count: u64,
}

impl Turn {
    /// Puts no more voters into one turn than a quorum can do without. A standby gets the first turn.
    pub fn of(me: Slot, configuration: &Configuration) -> Self {
        let voters = configuration.voters();
        let position = voters.keys().position(|slot| *slot == me).unwrap_or(0);
        Turn::new(position, voters.len(), configuration.quorum())
    }

    fn new(position: usize, voters: usize, quorum: usize) -> Self {
        let voters_per_turn = voters.saturating_sub(quorum).max(1);
        let count = voters.div_ceil(voters_per_turn).max(TURNS_MIN);
        Turn { index: (position % count) as u64, count: count as u64 }
    }

    /// Returns the microseconds until this turn, which are zero within it.
    fn wait(self, time: LogTime) -> u64 {
        let round_ms = self.count * TURN_MS;
        let start_ms = self.index * TURN_MS;
        let into_round_ms = time.as_millis() % round_ms;
        let since_start_ms = (into_round_ms + round_ms - start_ms) % round_ms;
        if since_start_ms < TURN_MS { 0 } else { (round_ms - since_start_ms) * 1000 }
    }
}

/// How far a snapshot and the log after it have come, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    pub written: u64,
    pub total: u64,
    pub logged: u64,
    pub interval: u64,
    /// The snapshot is late, or needed to free disk space.
    pub is_urgent: bool,
}

impl Progress {
    /// Returns whether the snapshot would not finish within half of the interval at its present speed.
    pub fn is_behind(&self) -> bool {
        // This is `written / total < logged / (interval / 2)` without the rounding of the divisions.
        let product = |a, b| u128::from(a) * u128::from(b);
        product(self.written, self.interval / 2) < product(self.logged, self.total)
    }
}

/// Decides when the next step of a snapshot's write may start, from the activity of the log.
#[derive(Debug)]
pub(crate) struct WritePacer {
    unpaced_bytes: u64,
    syncing_since: Option<Moment>,
    /// The time from which the log is idle, unless it is being synced.
    idle_at: Moment,
}

impl WritePacer {
    pub(super) fn new(chunk_bytes: usize) -> Self {
        let unpaced_bytes = UNPACED_CHUNKS.saturating_mul(chunk_bytes as u64);
        WritePacer { unpaced_bytes, syncing_since: None, idle_at: Moment::default() }
    }

    pub fn on_sync_started(&mut self, now: Moment) {
        self.syncing_since = Some(now);
    }

    pub fn on_synced(&mut self, now: Moment) {
        self.syncing_since = None;
        self.idle_at = now.plus(IDLE_AFTER);
    }

    /// Returns `now` if the next step may start, and otherwise the time at which to ask again at the latest.
    pub(super) fn next_step(&self, now: Moment, time: LogTime, turn: Turn, progress: &Progress) -> Moment {
        let is_unpaced = progress.written < self.unpaced_bytes;
        let is_late = progress.logged >= progress.interval;
        if is_unpaced || is_late || progress.is_urgent {
            return now;
        }

        // A slow sync goes first, until it counts as stuck.
        if let Some(since) = self.syncing_since
            && now.since(since) >= SLOW_AFTER
        {
            return since.plus(STUCK_AFTER).max(now);
        }

        let is_log_idle = self.syncing_since.is_none() && now >= self.idle_at;
        if is_log_idle || progress.is_behind() {
            return now;
        }
        now.plus(turn.wait(time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALF_DONE: Progress = Progress { written: 500, total: 1000, logged: 200, interval: 800, is_urgent: false };

    /// Returns the milliseconds that the third of three replicas waits at a time. Its turn is from 200 to 300.
    fn wait_ms(pace: &WritePacer, at_ms: u64, progress: Progress) -> u64 {
        let now = Moment::from_micros(at_ms * 1000);
        pace.next_step(now, LogTime::from_millis(at_ms), Turn::new(2, 3, 2), &progress).since(now) / 1000
    }

    #[test]
    fn a_quorum_is_free_at_any_time_and_every_wait_ends_in_a_turn() {
        for (voters, quorum) in [(3, 2), (4, 3), (5, 3), (7, 4), (7, 5), (10, 7)] {
            let wait = |position, ms| Turn::new(position, voters, quorum).wait(LogTime::from_millis(ms)) / 1000;
            for ms in 0..1000 {
                assert!((0..voters).filter(|voter| wait(*voter, ms) > 0).count() >= quorum, "{voters} at {ms}");
                assert!((0..voters).all(|voter| wait(voter, ms + wait(voter, ms)) == 0), "{voters} at {ms}");
            }
        }
    }

    #[test]
    fn only_a_large_snapshot_on_schedule_waits_for_its_turn_beside_a_busy_log() {
        let mut pace = WritePacer::new(10);
        pace.on_synced(Moment::from_micros(150_000));
        assert_eq!([150, 200, 300, 350].map(|ms| wait_ms(&pace, ms, HALF_DONE)), [50, 0, 200, 0]);
        let small = Progress { written: 159, logged: 0, ..HALF_DONE };
        for progress in [small, Progress { logged: 201, ..HALF_DONE }, Progress { is_urgent: true, ..HALF_DONE }] {
            assert_eq!(wait_ms(&pace, 150, progress), 0, "{progress:?}");
        }
    }

    #[test]
    fn slow_sync_goes_first_but_cannot_stop_the_snapshot() {
        let mut pace = WritePacer::new(10);
        let behind = Progress { logged: 799, ..HALF_DONE };
        pace.on_sync_started(Moment::default());
        assert_eq!([19, 20, 2000, 9000].map(|ms| wait_ms(&pace, ms, behind)), [0, 1980, 0, 0]);
        for late in [Progress { logged: 800, ..HALF_DONE }, Progress { is_urgent: true, ..HALF_DONE }] {
            assert_eq!(wait_ms(&pace, 20, late), 0, "{late:?}");
        }
    }
}
