//! A rate limit for log lines that a peer or a state machine could cause thousands of times per second.

use lockstep_consensus::Moment;

/// The minimum time between two log lines of the same kind.
pub(super) const LOG_INTERVAL_MICROS: u64 = 10_000_000;

/// The rate limiter's state for one kind of line.
#[derive(Debug, Default)]
pub(super) struct RateLimit {
    /// The time from which the next line may be logged.
    ends: Moment,
    /// The occurrences since the last line.
    suppressed: u64,
}

impl RateLimit {
    /// Decides whether to log an occurrence. If so, returns the number that were suppressed since the previous line.
    pub fn admit(&mut self, now: Moment) -> Option<u64> {
        if now < self.ends {
            self.suppressed += 1;
            return None;
        }
        self.ends = now.plus(LOG_INTERVAL_MICROS);
        Some(std::mem::take(&mut self.suppressed))
    }
}
