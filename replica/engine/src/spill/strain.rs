//! Decides when the writes are too many for a mirror.
//!
//! A mirror sorts and writes every change once more. That costs a replica nothing while it has a processor and a disk
//! to spare, but a third of its rate once it has not. A faster restart is not worth that. The time that the runs take
//! shows both kinds of shortage, on any machine.
//!
//! A short burst does not end a mirror, because the next one would need a snapshot of the whole state as its base.

use lockstep_consensus::Moment;

/// The microseconds over which the writes are judged.
const PERIOD: u64 = 2_000_000;
/// A period is costly if runs were being written for this percentage of it.
const COSTLY_PERCENT: u64 = 15;
/// The mirror ends once costly periods have written this fraction of the state.
const STATE_DIVISOR: u64 = 4;
/// The periods in a row with at most half as many writes, after which a mirror may start again. Each mirror costs a
/// snapshot, so the number doubles with each overload that follows another within [`RETRY`].
const CALM_PERIODS_MIN: u32 = 2;
const CALM_PERIODS_MAX: u32 = 256;
/// Microseconds after which a mirror may start whatever the writes. Something else may have slowed the runs.
const RETRY: u64 = 1_800_000_000;

/// What the state is doing at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Activity {
    /// The size of all its writes so far.
    pub written_bytes: u64,
    pub snapshot_bytes: u64,
    /// Whether a run of its mirror is being written.
    pub is_flushing: bool,
}

#[derive(Debug, Default)]
pub(super) struct Strain {
    /// The last observation and its time.
    last: Option<(Moment, Activity)>,
    period: Period,
    /// The writes of the latest costly periods. Each other period halves them.
    costly_bytes: u64,
    is_overloaded: bool,
    last_overload: Option<Overload>,
}

#[derive(Debug, Default)]
struct Period {
    time: u64,
    flushing_time: u64,
    written_bytes: u64,
}

/// The load that has ended a mirror.
#[derive(Debug)]
struct Overload {
    bytes_per_second: u64,
    retry_at: Moment,
    calm_periods: u32,
    calm_periods_needed: u32,
}

impl Strain {
    /// Returns whether the state should do without a mirror.
    pub fn is_overloaded(&self) -> bool {
        self.is_overloaded
    }

    pub fn observe(&mut self, now: Moment, activity: Activity) {
        let Some((last_at, last)) = self.last.replace((now, activity)) else { return };
        let elapsed = now.since(last_at);
        self.period.time += elapsed;
        if last.is_flushing {
            self.period.flushing_time += elapsed;
        }
        // A state that has replaced another one counts from zero.
        self.period.written_bytes += activity.written_bytes.saturating_sub(last.written_bytes);

        if self.period.time >= PERIOD {
            let period = std::mem::take(&mut self.period);
            self.judge(now, &period, activity.snapshot_bytes);
        }
    }

    fn judge(&mut self, now: Moment, period: &Period, snapshot_bytes: u64) {
        let bytes_per_second = period.written_bytes * 1000 / (period.time / 1000);
        if self.is_overloaded
            && let Some(overload) = &mut self.last_overload
        {
            let is_calm = bytes_per_second <= overload.bytes_per_second / 2;
            overload.calm_periods = if is_calm { overload.calm_periods + 1 } else { 0 };
            self.is_overloaded = overload.calm_periods < overload.calm_periods_needed && now < overload.retry_at;
            return;
        }

        let is_costly = period.flushing_time * 100 >= period.time * COSTLY_PERCENT;
        if !is_costly {
            self.costly_bytes /= 2;
            return;
        }
        self.costly_bytes += period.written_bytes;
        if self.costly_bytes > snapshot_bytes / STATE_DIVISOR {
            self.start_overload(now, bytes_per_second);
        }
    }

    fn start_overload(&mut self, now: Moment, bytes_per_second: u64) {
        let calm_periods_needed = match &self.last_overload {
            Some(last) if now < last.retry_at => CALM_PERIODS_MAX.min(2 * last.calm_periods_needed),
            _ => CALM_PERIODS_MIN,
        };
        let retry_at = now.plus(RETRY);
        self.last_overload = Some(Overload { bytes_per_second, retry_at, calm_periods: 0, calm_periods_needed });
        self.is_overloaded = true;
        self.costly_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: u64 = 100_000;

    /// A state of 1,000 MB, which is observed ten times a second.
    #[derive(Default)]
    struct Replica {
        strain: Strain,
        ticks: u64,
        written_bytes: u64,
    }

    impl Replica {
        /// Writes at a rate whose runs take some tenths of the time. Returns the seconds without a mirror.
        fn write(&mut self, seconds: u64, megabytes_per_second: u64, flushing_tenths: u64) -> u64 {
            let mut overloaded_ticks = 0;
            for _ in 0..10 * seconds {
                self.ticks += 1;
                self.written_bytes += megabytes_per_second * 100_000;
                let is_flushing = !self.strain.is_overloaded() && self.ticks % 10 < flushing_tenths;
                let activity =
                    Activity { written_bytes: self.written_bytes, snapshot_bytes: 1_000_000_000, is_flushing };
                self.strain.observe(Moment::from_micros(self.ticks * TICK), activity);
                overloaded_ticks += u64::from(self.strain.is_overloaded());
            }
            overloaded_ticks / 10
        }
    }

    #[test]
    fn mirror_outlasts_cheap_writes_short_bursts_and_a_stalled_disk() {
        let mut replica = Replica::default();
        assert_eq!(replica.write(600, 100, 1), 0);
        for _ in 0..10 {
            assert_eq!(replica.write(10, 20, 5) + replica.write(10, 1, 0), 0);
        }
        assert_eq!(replica.write(60, 1, 10), 0);
    }

    #[test]
    fn lasting_load_ends_the_mirror_until_it_has_halved() {
        let mut replica = Replica::default();
        assert_eq!(replica.write(60, 20, 5), 46);
        assert_eq!(replica.write(60, 11, 1), 60);
        assert_eq!(replica.write(60, 9, 1), 4);
    }

    #[test]
    fn recurring_bursts_do_not_start_a_mirror_in_each_pause() {
        let mut replica = Replica::default();
        let mut mirrors = 0;
        for _ in 0..30 {
            replica.write(30, 20, 5);
            replica.write(20, 0, 0);
            mirrors += u32::from(!replica.strain.is_overloaded());
        }
        assert_eq!(mirrors, 3);
    }

    #[test]
    fn mirror_is_tried_again_under_the_same_load() {
        let mut replica = Replica::default();
        replica.write(60, 20, 5);
        assert_eq!(replica.write(3600, 20, 1), 1754);
    }
}
