//! The limit on concurrent rollouts across services.
//!
//! A new default image or pod template makes every service outdated at once. Rolling out a few services at a time
//! limits the load on nodes and storage, and exposes a bad template before it has reached all of them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A rollout without progress for this long stops counting toward the limit, so that it cannot block other services.
const STALLED: Duration = Duration::from_secs(300);

/// The services that have a rollout in progress.
#[derive(Debug)]
pub struct RolloutLimiter {
    limit: usize,
    /// The time of the last progress, by resource UID.
    last_progress: HashMap<String, Instant>,
}

impl RolloutLimiter {
    /// Creates a limiter that admits `limit` rollouts.
    pub fn new(limit: usize) -> Self {
        RolloutLimiter { limit, last_progress: HashMap::new() }
    }

    /// Returns true if the rollouts of services other than `uid` exhaust the limit.
    pub fn is_full(&self, uid: &str, now: Instant) -> bool {
        let others = self.last_progress.iter().filter(|(other, _)| *other != uid);
        let moving = others.filter(|(_, progress)| now.duration_since(**progress) < STALLED);
        moving.count() >= self.limit
    }

    /// Admits the rollout of `uid`, or confirms that it is admitted. Returns false if the limit is reached.
    pub fn try_admit(&mut self, uid: &str, now: Instant) -> bool {
        if self.is_full(uid, now) {
            return false;
        }
        // Asking again is not progress, so a rollout whose eviction stays blocked eventually stalls.
        let is_moving = self.last_progress.get(uid).is_some_and(|progress| now.duration_since(*progress) < STALLED);
        if !is_moving {
            self.record_progress(uid, now);
        }
        true
    }

    /// Records that the rollout of `uid` completed a step.
    pub fn record_progress(&mut self, uid: &str, now: Instant) {
        self.last_progress.insert(uid.to_owned(), now);
    }

    /// Records that the rollout of `uid` has finished.
    pub fn release(&mut self, uid: &str) {
        self.last_progress.remove(uid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finished_rollout_admits_the_next() {
        let now = Instant::now();
        let mut limiter = RolloutLimiter::new(2);
        assert!(limiter.try_admit("a", now) && limiter.try_admit("b", now));
        assert!(limiter.is_full("c", now) && !limiter.try_admit("c", now));
        assert!(!limiter.is_full("a", now) && limiter.try_admit("a", now));
        limiter.release("b");
        assert!(limiter.try_admit("c", now));
    }

    #[test]
    fn stalled_rollout_does_not_block_others() {
        let now = Instant::now();
        let mut limiter = RolloutLimiter::new(1);
        assert!(limiter.try_admit("bad", now));
        assert!(limiter.is_full("good", now + STALLED - Duration::from_secs(1)));
        assert!(limiter.try_admit("good", now + STALLED));
        assert!(limiter.is_full("bad", now + STALLED));
        // Only progress keeps a rollout admitted. Asking again does not.
        let later = now + STALLED + Duration::from_secs(200);
        assert!(limiter.try_admit("good", later));
        assert!(!limiter.is_full("bad", now + 2 * STALLED));
        limiter.record_progress("good", later);
        assert!(limiter.is_full("bad", now + 2 * STALLED));
    }
}
