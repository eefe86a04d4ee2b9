//! The source of the monotonic time and the wall-clock time that the engine receives.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lockstep_consensus::Moment;
use lockstep_types::LogTime;

/// A monotonic clock that counts from the start of the process.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: Instant,
}

impl Clock {
    /// Starts a clock at zero.
    pub fn start() -> Self {
        Clock { start: Instant::now() }
    }

    /// Returns the current moment.
    #[inline]
    pub fn now(&self) -> Moment {
        Moment::from_micros(micros(self.uptime()))
    }

    /// Returns the time since the start.
    #[inline]
    pub fn uptime(&self) -> Duration {
        self.start.elapsed()
    }

    /// Returns the moment that lies `duration` in the future.
    #[inline]
    pub fn after(&self, duration: Duration) -> Moment {
        self.now().plus(micros(duration))
    }

    /// Converts a moment for a timer.
    pub fn instant(&self, moment: Moment) -> Instant {
        // The engine uses `u64::MAX` for "never", which could overflow an `Instant`. No timer is as long as this.
        const FAR: Duration = Duration::from_secs(3600);
        let limit = self.start.elapsed() + FAR;
        self.start + Duration::from_micros(moment.as_micros()).min(limit)
    }

    /// Returns the wall-clock time. Blocks and queries get their time from it, but agreement never depends on it.
    pub fn wall() -> LogTime {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        LogTime::from_millis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}

#[inline]
fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
