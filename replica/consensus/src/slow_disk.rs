//! Distinguishes a disk that hangs from one that is as slow as all the others (counterexample "contact-vs-progress").
//!
//! A leader whose disk hangs transfers leadership. That helps only if the other voters have clearly faster disks.
//! Replicas often share their storage, and then all disks stall together and recover at slightly different times. A
//! view change would only add syncs to such a stall. The leader therefore watches how quickly the other voters commit
//! the blocks that it has not synced itself.
//!
//! A stall of shared storage can still cause an election in a nearly idle service, or if the leader must read an old
//! block that is not cached.

use lockstep_types::Height;

use crate::effects::Moment;
use crate::replica::{Replica, Role};

/// The multiple of `slow_disk` that no working disk needs.
const HUNG: u64 = 8;
/// A commit is prompt if it takes no longer than `slow_disk` divided by this.
const PROMPT: u64 = 4;

impl Replica {
    /// Returns the microseconds for which the oldest unsynced block has been waiting, if the disk appears to hang.
    ///
    /// The threshold is [`Options::slow_disk`](crate::Options::slow_disk) if other replicas have committed the block in
    /// the meantime. Otherwise all disks may be equally slow, and a much higher threshold applies.
    pub fn disk_hangs_for(&self, now: Moment) -> Option<u64> {
        let (_, block, since) = self.unsynced.front()?;
        let factor = if block.height <= self.committed.height { 1 } else { HUNG };
        let waited = now.since(*since);
        if waited > factor * self.options.slow_disk { Some(waited) } else { None }
    }

    /// Returns the lowest height that is not durable on this replica.
    pub(crate) fn first_unsynced(&self) -> Height {
        self.durable_height().next()
    }

    /// Returns the first unsynced block above `height`, and the time at which it was appended.
    fn unsynced_above(&self, height: Height) -> Option<(Height, Moment)> {
        let index = self.unsynced.partition_point(|(_, block, _)| block.height <= height);
        self.unsynced.get(index).map(|(_, block, appended)| (block.height, *appended))
    }

    /// Notes the time if the other voters were slow to commit the blocks above `previous`.
    pub(crate) fn record_commit_delay(&mut self, now: Moment, previous: Height) {
        let Some((oldest, appended)) = self.unsynced_above(previous) else { return };
        if let Role::Leader(leader) = &mut self.role
            && oldest <= self.committed.height
            && now.since(appended) > self.options.slow_disk / PROMPT
        {
            leader.last_slow_commit = Some(now);
        }
    }

    /// Returns the time at which the leader transfers leadership because its own disk is too slow.
    pub(crate) fn slow_disk_deadline(&self) -> Moment {
        let Role::Leader(leader) = &self.role else { return Moment::NEVER };
        let Some((_, first, since)) = self.unsynced.front() else { return Moment::NEVER };
        // A transfer helps only if another voter has synced the block for which the leader still waits.
        let voters = leader.progress.iter().filter(|(slot, _)| self.config().voter(**slot).is_some());
        if voters.map(|(_, progress)| progress.acknowledged).all(|acknowledged| acknowledged < first.height) {
            return Moment::NEVER;
        }

        let hung = since.plus(HUNG * self.options.slow_disk);
        // The wait starts again after a slow commit, because the leader's disk may be about to recover too.
        let waiting_since = match leader.last_slow_commit {
            Some(committed_at) => committed_at.max(*since),
            None => *since,
        };
        let overdue = waiting_since.plus(self.options.slow_disk);
        let pending = self.unsynced_above(self.committed.height);
        // If a block stays uncommitted, the others have stalled too, or the leader cannot reach enough of them.
        let has_stalled = pending.is_some_and(|(_, at)| at.plus(self.options.slow_disk / PROMPT) < overdue);
        if has_stalled { hung } else { overdue.min(hung) }
    }
}
