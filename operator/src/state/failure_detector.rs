//! The failure detector, which decides when a pod that does not respond counts as down.
//!
//! A single response can get lost, so a pod counts as down only after several consecutive misses. The counts are kept
//! in memory, and a restarted operator starts from zero.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The number of consecutive reconciles in which a pod must be unreachable.
const MIN_MISSES: u32 = 3;
/// The time that the misses must span. Watch events can trigger several reconciles within milliseconds.
const MIN_DURATION: Duration = Duration::from_secs(5);

/// The consecutive misses of one service's pods, by pod UID.
#[derive(Debug, Default)]
pub struct FailureDetector(BTreeMap<String, Misses>);

#[derive(Debug)]
struct Misses {
    count: u32,
    since: Instant,
}

impl FailureDetector {
    /// Counts a miss for each of the `unreachable` pods, and resets all other pods.
    pub fn record(&mut self, unreachable: BTreeSet<String>, now: Instant) {
        self.0.retain(|pod, _| unreachable.contains(pod));
        for pod in unreachable {
            let misses = self.0.entry(pod).or_insert(Misses { count: 0, since: now });
            misses.count = misses.count.saturating_add(1);
        }
    }

    /// Returns the UIDs of the pods that count as down.
    pub fn down(&self, now: Instant) -> BTreeSet<String> {
        let is_down = |misses: &Misses| misses.count >= MIN_MISSES && now.duration_since(misses.since) >= MIN_DURATION;
        self.0.iter().filter(|(_, misses)| is_down(misses)).map(|(pod, _)| pod.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_is_down_after_enough_misses_and_enough_time() {
        let (start, mut detector) = (Instant::now(), FailureDetector::default());
        let mut reconcile = |second: u64, unreachable: &[&str]| -> Vec<String> {
            let now = start + Duration::from_secs(second);
            detector.record(unreachable.iter().map(|pod| (*pod).to_owned()).collect(), now);
            detector.down(now).into_iter().collect()
        };
        let none: Vec<String> = vec![];
        for second in [0, 1, 2, 3] {
            assert_eq!(reconcile(second, &["a"]), none, "not enough time");
        }
        assert_eq!(reconcile(5, &["a", "b"]), ["a"]);
        assert_eq!(reconcile(60, &["b"]), none, "only two misses");
        assert_eq!(reconcile(61, &["a", "b"]), ["b"]);
        assert_eq!(reconcile(70, &["a"]), none, "it responded in between");
        assert_eq!(reconcile(71, &[]), none);
        assert_eq!(reconcile(99, &["a"]), none);
        assert_eq!(reconcile(100, &[]), none);
        assert!(detector.0.is_empty());
    }
}
