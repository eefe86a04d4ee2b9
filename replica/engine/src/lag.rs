//! Notices that a follower stays behind its leader for so long that clients had better read elsewhere.
//!
//! A number of blocks cannot show that: a busy follower applies dozens within milliseconds, and one block can take
//! seconds on all replicas. The follower therefore notes the leader's head, and measures how long it needs to apply
//! that.

use lockstep_consensus::Moment;
use lockstep_types::Height;

/// The microseconds between two checks.
const CHECK_INTERVAL: u64 = 50_000;
/// The microseconds for which a follower that is many blocks behind still holds reads.
const CATCH_UP_WAIT: u64 = 1_000_000;

/// Where a follower stands.
pub(crate) struct FollowerProgress {
    /// The leader's head as last reported.
    pub leader_head: Height,
    /// The height of the last block in the follower's log.
    pub head: Height,
    /// The height of the last block that the follower has applied.
    pub applied: Height,
    /// The number of unapplied blocks that a slow block or a slow quorum can explain.
    pub usual_lag: u64,
    /// The microseconds within which any block should arrive.
    pub arrival_wait: u64,
}

/// The measurement.
#[derive(Debug, Default)]
pub(crate) struct Lag {
    /// A head of the leader that is not applied yet, and the time at which it was noted.
    goal: Option<(Height, Moment)>,
    check_at: Moment,
    is_lasting: bool,
}

impl Lag {
    #[inline]
    pub fn is_due(&self, now: Moment) -> bool {
        now >= self.check_at
    }

    /// Returns whether a read would wait for long here, and probably not on the leader.
    #[inline]
    pub fn is_lasting(&self) -> bool {
        self.is_lasting
    }

    /// Updates the result. A replica that follows no leader has no `follower_progress`.
    pub fn check(&mut self, now: Moment, follower_progress: Option<FollowerProgress>) {
        self.check_at = now.plus(CHECK_INTERVAL);
        let Some(FollowerProgress { leader_head, head, applied, usual_lag, arrival_wait }) = follower_progress else {
            self.goal = None;
            self.is_lasting = false;
            return;
        };

        // The measurement starts again when the goal is reached, or when a new leader has a lower head.
        if let Some((goal, _)) = self.goal
            && (goal <= applied || goal > leader_head)
        {
            self.goal = None;
            self.is_lasting = false;
        }
        let (goal, noted_at) = *self.goal.get_or_insert((leader_head, now));

        let waited = now.since(noted_at);
        let stays_far_behind = leader_head.above(applied) > usual_lag && waited >= CATCH_UP_WAIT;
        let is_block_overdue = head < goal && waited >= arrival_wait;
        // The result holds until the goal is reached, although the limits change with the network.
        if stays_far_behind || is_block_overdue {
            self.is_lasting = true;
        }
    }
}
