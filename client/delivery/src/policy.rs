//! The limits and delays of one destination.

use std::time::Duration;

use lockstep_api::resource::Destination;

/// The longest `Retry-After` that is obeyed.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
/// The longest time between two attempts at a failing destination that has messages due.
const SPACING_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub struct Policy {
    pub concurrency: usize,
    pub timeout: Duration,
    pub initial_delay: Duration,
    pub max_delay: Duration,
    pub max_attempts: Option<u32>,
}

impl Policy {
    pub fn of(destination: &Destination) -> Result<Self, String> {
        Ok(Policy {
            concurrency: destination.concurrency.max(1) as usize,
            timeout: destination.timeout()?,
            initial_delay: destination.retry.initial_delay()?,
            max_delay: destination.retry.max_delay()?,
            max_attempts: destination.retry.max_attempts.map(i32::unsigned_abs),
        })
    }

    /// Returns the wait after this many attempts. `jitter` is from 0 to 1, and takes off up to a quarter.
    pub fn delay(&self, attempts: u32, retry_after: Option<Duration>, jitter: f64) -> Duration {
        let backoff = self.initial_delay.saturating_mul(2_u32.saturating_pow(attempts - 1)).min(self.max_delay);
        backoff.mul_f64(1.0 - jitter / 4.0).max(retry_after.unwrap_or_default().min(RETRY_AFTER_MAX))
    }

    /// Returns the time between attempts while all of them fail. It stays short, because the fault may lie with the
    /// messages so far, and the next one may succeed.
    pub fn spacing(&self, retry_after: Option<Duration>) -> Duration {
        (self.initial_delay / self.concurrency as u32).max(retry_after.unwrap_or_default()).min(SPACING_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_its_limit_unless_the_destination_asks_for_more() {
        let policy = Policy::of(&Destination::new("a", "http://127.0.0.1")).unwrap();
        assert_eq!([1, 2, 9, 10, u32::MAX].map(|it| policy.delay(it, None, 0.0).as_secs()), [1, 2, 256, 300, 300]);
        assert_eq!(policy.delay(3, None, 1.0).as_secs(), 3);
        let asked = |seconds| policy.delay(3, Some(Duration::from_secs(seconds)), 1.0).as_secs();
        assert_eq!([0, 400, u64::MAX].map(asked), [3, 400, 3600]);
    }
}
