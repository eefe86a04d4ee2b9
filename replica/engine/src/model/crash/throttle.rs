//! Keeps the leader from outrunning the execution of all its followers.
//!
//! Followers acknowledge a block before they execute it. If they execute more slowly than the leader, their backlog
//! grows without bound, and the next leader must work it off before it can answer. The leader therefore proposes only
//! as far as the quickest other voter can execute in half a second.
//!
//! One slow voter must not slow the service, even while the others are down. The limit therefore needs two voters that
//! are behind. A voter that is rebuilding its state or cannot execute does not count.

use std::collections::BTreeMap;

use lockstep_consensus::Moment;
use lockstep_types::{Height, Slot, planted};

use crate::health::HealthReport;

/// The microseconds of execution that the quickest follower may have ahead of it.
const BACKLOG_TIME: u64 = 500_000;
/// The microseconds after which the leader proposes one block anyway, unless two blocks take longer. A large backlog
/// then shrinks while the service keeps answering.
const HOLD_MAX: u64 = 1_000_000;

/// The leader's own figures, in microseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LeaderTimes {
    pub block_time: u64,
    /// The round trip to a quorum.
    pub round_trip: u64,
}

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// The highest block that the leader may propose.
    limit: Option<Height>,
    /// The head of the log, and the time since which it has not moved.
    head: Height,
    head_since: Moment,
}

impl Throttle {
    /// Updates the limit from the reports of the other voters.
    pub fn update(
        &mut self,
        now: Moment,
        head: Height,
        peers: &BTreeMap<Slot, Option<HealthReport>>,
        own: LeaderTimes,
    ) {
        if head != self.head {
            self.head = head;
            self.head_since = now;
        }
        let Some((limit, block_time)) = quickest_follower(peers, own) else {
            self.limit = None;
            return;
        };
        let hold_max = HOLD_MAX.max(block_time.saturating_mul(2));
        let is_overdue = now.since(self.head_since) >= hold_max;
        self.limit = Some(if is_overdue { limit.max(head.next()) } else { limit });
    }

    /// Returns whether the leader may propose a block above `head`.
    #[inline]
    pub fn admits(&self, head: Height) -> bool {
        self.limit.is_none_or(|limit| head < limit) || planted!("followers-outrun")
    }
}

/// Returns the limit that the quickest follower sets, and the time that it needs for a block.
fn quickest_follower(peers: &BTreeMap<Slot, Option<HealthReport>>, own: LeaderTimes) -> Option<(Height, u64)> {
    let mut limits = Vec::new();
    for report in peers.values() {
        // A voter of an earlier release may be quick.
        let report = report.as_ref()?;
        let Some(block_time) = report.block_time else { continue };
        // The report is half a round trip old, and a new block needs the other half. A time of zero sets no limit.
        let waiting = (BACKLOG_TIME + own.round_trip).checked_div(block_time)?;
        // One more block is running. Where blocks are slow everywhere, a spare one bridges the time until the next
        // report.
        let keeps_up = block_time <= own.block_time.saturating_add(own.block_time / 2);
        let spare = if keeps_up { 1 } else { 0 };
        let blocks = waiting + 1 + spare;
        let limit = Height::new(report.applied.get().saturating_add(blocks));
        limits.push((limit, block_time));
    }
    // One slow voter must not slow the service.
    if limits.len() < 2 {
        return None;
    }
    limits.into_iter().max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn follower(applied: u64, block_time: Option<u64>) -> Option<HealthReport> {
        Some(HealthReport { applied: Height::new(applied), block_time, ..HealthReport::default() })
    }

    fn throttle(seconds: u64, head: u64, reports: &[Option<HealthReport>]) -> Throttle {
        let peers = (1..).map(Slot::new).zip(reports.iter().copied()).collect();
        let mut throttle = Throttle::default();
        for now in [0, seconds * 1_000_000] {
            throttle.update(Moment::from_micros(now), Height::new(head), &peers, LeaderTimes::default());
        }
        throttle
    }

    #[test]
    fn quickest_follower_sets_the_limit() {
        let reports = [follower(10, Some(100_000)), follower(3, Some(100_000))];
        assert_eq!(throttle(0, 10, &reports).limit, Some(Height::new(16)));
    }

    #[test]
    fn followers_that_keep_up_with_slow_blocks_always_have_one_waiting() {
        let peers = [1, 2].map(|slot| (Slot::new(slot), follower(10, Some(3_000_000)))).into();
        let limit = |block_time| quickest_follower(&peers, LeaderTimes { block_time, round_trip: 0 });
        assert_eq!([1_000_000, 2_500_000].map(|time| limit(time).map(|(limit, _)| limit.get())), [Some(11), Some(12)]);
    }

    #[test]
    fn one_slow_follower_sets_no_limit() {
        let slow = follower(0, Some(100_000));
        for others in [&[][..], &[follower(0, Some(0))], &[follower(0, None)], &[None]] {
            assert_eq!(throttle(0, 100, &[&[slow], others].concat()).limit, None, "{others:?}");
        }
    }

    #[test]
    fn large_backlog_admits_one_block_each_second() {
        let reports = [follower(0, Some(100_000)); 2];
        let admitted = |seconds| [100, 101].map(|head| throttle(seconds, 100, &reports).admits(Height::new(head)));
        assert_eq!([0, 1].map(admitted), [[false, false], [true, false]]);
    }

    #[test]
    fn extreme_reports_do_not_overflow() {
        assert!(throttle(0, 100, &[follower(u64::MAX, Some(1)), follower(0, Some(u64::MAX))]).admits(Height::new(100)));
    }
}
