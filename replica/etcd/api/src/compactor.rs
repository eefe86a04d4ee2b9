//! Automatic compaction (`--etcd-compaction`).
//!
//! The leader submits an ordinary compaction, so the option is no part of the replicated state. Every replica samples
//! its revision, so a new leader knows the age of the history too.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use lockstep_consensus::RoleName;
use lockstep_etcd::{Head, Request};
use lockstep_replica_ingress::settings::Retention;
use lockstep_session::Outcome;
use tokio::time::sleep;

use super::EtcdApi;

/// A compaction is due when the history exceeds the retention by one of this many parts.
const PARTS: u32 = 10;
/// The interval at which the number of revisions is checked.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// The time that one compaction may take to commit.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn run(api: Arc<EtcdApi>, retention: Retention) {
    let mut schedule = Schedule { retention, samples: VecDeque::new() };
    loop {
        if let Ok(head) = api.head().await
            && let Some(revision) = schedule.due(&head)
            && api.ingress.running().is_some_and(|running| running.published.summary.borrow().role == RoleName::Leader)
            && let Ok(request) = api.own(&Request::Compact { revision })
        {
            match api.requests.write(&api.ingress.account, request, TIMEOUT).await {
                Ok(Outcome::Committed { .. }) => tracing::debug!(revision, "compacted the history"),
                // A client may have compacted first. Otherwise the next round tries again.
                outcome => tracing::info!(revision, ?outcome, "automatic compaction failed"),
            }
        }
        sleep(schedule.interval()).await;
    }
}

struct Schedule {
    retention: Retention,
    /// The revisions of the latest rounds, oldest first.
    samples: VecDeque<i64>,
}

impl Schedule {
    /// Returns the least time between two rounds.
    fn interval(&self) -> Duration {
        match self.retention {
            Retention::Revisions(_) => COUNT_INTERVAL,
            Retention::Time(time) => time / PARTS,
        }
    }

    /// Records a round, and returns the revision at which to compact.
    fn due(&mut self, head: &Head) -> Option<i64> {
        let (revision, least_gain) = match self.retention {
            Retention::Revisions(count) => (head.revision - i64::from(count), (count / PARTS).max(1)),
            Retention::Time(_) => {
                // The sample from `PARTS` rounds ago is at least as old as the retention.
                self.samples.push_back(head.revision);
                if self.samples.len() <= PARTS as usize {
                    return None;
                }
                (self.samples.pop_front()?, 1)
            }
        };
        let gain = revision - head.compacted.max(1);
        (gain >= i64::from(least_gain)).then_some(revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(revision: i64, compacted: i64) -> Head {
        let mut head = Head::default();
        (head.revision, head.compacted) = (revision, compacted);
        head
    }

    #[test]
    fn count_is_exceeded_by_a_tenth_before_a_compaction() {
        let mut schedule = Schedule { retention: Retention::Revisions(100), samples: VecDeque::new() };
        assert_eq!(schedule.due(&head(1, -1)), None);
        assert_eq!(schedule.due(&head(309, 200)), None);
        assert_eq!(schedule.due(&head(310, 200)), Some(210));
        assert_eq!(schedule.due(&head(310, 300)), None);
    }

    #[test]
    fn time_keeps_the_revision_that_was_current_that_long_ago() {
        let mut schedule = Schedule { retention: Retention::Time(Duration::from_secs(60)), samples: VecDeque::new() };
        assert_eq!(schedule.interval(), Duration::from_secs(6));
        assert!((0..10).all(|round| schedule.due(&head(50 + round, -1)).is_none()));
        assert_eq!(schedule.due(&head(90, -1)), Some(50));
        assert_eq!(schedule.due(&head(90, 50)), Some(51));
        assert_eq!(schedule.due(&head(90, 52)), None);
    }
}
