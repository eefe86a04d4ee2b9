//! Derives the automatic quota from the volumes of the voters.
//!
//! The automatic quota uses the size of the file system, not that of the claim. A size that the storage does not
//! enforce is no risk, and applying it would restrict services that work today.
//!
//! # Why a state gets only a third
//!
//! The agreed snapshot stays whole until a quorum has agreed on the next, because it is what repairs the disks and
//! replaces the replicas meanwhile. Scattered writes change every chunk, so that makes two. The last third is for the
//! log and the runs. Each way to a half would cost more than the space is worth:
//!
//! - **Rewriting range by range, in place.** Until that ended, no replica would have a complete snapshot. Their states
//!   would depend on runs, which differ between them, so one bad sector on each disk could lose data.
//! - **Deltas that the replicas agree on.** A state would no longer determine its snapshot. The comparison of replicas,
//!   the repair of chunks and the verification of backups all rely on that.
//! - **Granting the overhead of each key, which takes no space.** The capacity would depend on the state. A voter that
//!   has lost its own would cut the quota of all, and a backup might not fit into an empty service of the same size.

use lockstep_types::quota::{MEMORY_PER_TABLE_BYTE, STATE_BYTES_MAX, STATE_PER_MEMORY_BYTE, UNSHEETED_STATE_BYTES_MAX};
use lockstep_types::{Capacity, FeatureLevel};

use super::Resources;
use crate::execution::Summary;

const MIB: u64 = 1 << 20;
/// The log segments that a volume needs beside its snapshots: the active one and the reserve.
pub(super) const LOG_SEGMENTS: u64 = 1 + super::disk::RESERVE_SEGMENTS;
/// The lower bound of [`Capacity::table_bytes`]. It fits the replies of one block of the built-in machine.
const TABLE_BYTES_MIN: u64 = 8 * MIB;
/// The limit of the idempotency keys and of the cached replies while no capacity is logged.
const TABLE_BYTES_USUAL: u64 = 64 * MIB;
/// The size to which young idempotency keys can grow their table.
const TABLE_BYTES_MAX: u64 = lockstep_machine::KEY_GROWTH_MAX * TABLE_BYTES_USUAL;
/// The factor by which the state is assumed to grow faster than the log. Small keys cause the most growth.
pub(super) const GROWTH_PER_LOG_BYTE: u64 = 8;

/// What one replica can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaCapacity {
    /// The largest state.
    pub state_bytes: u64,
    /// The largest table of idempotency keys or of cached replies.
    pub table_bytes: u64,
}

impl ReplicaCapacity {
    /// The state gets a third of the volume. That leaves room for the next snapshot, and for the log and the runs
    /// until then.
    pub(super) fn of(resources: &Resources, segment_bytes: u64, has_large_writes: bool) -> Self {
        let memory = resources.memory_bytes.unwrap_or(u64::MAX);
        let disk = if resources.disk_total_bytes == 0 { u64::MAX } else { resources.disk_total_bytes };
        let unreserved = disk.saturating_sub(LOG_SEGMENTS * segment_bytes);
        let by_disk = (unreserved / 3).max(disk / 16);
        let by_memory = memory.saturating_mul(STATE_PER_MEMORY_BYTE);
        let state_bytes = by_disk.min(by_memory);

        // With large writes, the table's size depends on the memory alone: `memory_ceiling` reads it from there.
        let mut table_bytes = memory / MEMORY_PER_TABLE_BYTE;
        if !has_large_writes {
            table_bytes = table_bytes.min(disk / 12).min(TABLE_BYTES_MAX);
        }
        ReplicaCapacity {
            state_bytes: (state_bytes / MIB * MIB).clamp(MIB, STATE_BYTES_MAX),
            table_bytes: (table_bytes / MIB * MIB).max(TABLE_BYTES_MIN),
        }
    }

    /// Returns the part of this capacity that the snapshots of a state can hold.
    ///
    /// The limit of the earlier levels applies only to a state that is near it. A new service may be about to import
    /// more, which raises its level, and a replica that has lost its state does not know the level.
    pub(super) fn for_snapshots_of(self, level: FeatureLevel, state_bytes: u64) -> Self {
        if level >= FeatureLevel::SHEETS || state_bytes < UNSHEETED_STATE_BYTES_MAX / 2 {
            return self;
        }
        ReplicaCapacity { state_bytes: self.state_bytes.min(UNSHEETED_STATE_BYTES_MAX), ..self }
    }

    /// Like [`Self::for_snapshots_of`].
    pub(super) fn for_state(self, state: &Summary) -> Self {
        self.for_snapshots_of(state.level, state.stats.state_bytes)
    }

    /// Returns the size at which a state must stop, once it is near that size. The ceiling applies below
    /// [`FeatureLevel::LARGE_STATES`], where one request of a machine with large writes can hold the whole state in
    /// memory.
    pub(super) fn memory_ceiling(&self, state: &Summary) -> Option<u64> {
        let memory = self.table_bytes.saturating_mul(MEMORY_PER_TABLE_BYTE);
        let must_fit_in_memory = state.level < FeatureLevel::LARGE_STATES;
        let is_near_ceiling = state.stats.state_bytes >= memory / 4;
        (must_fit_in_memory && is_near_ceiling).then_some(memory / 3)
    }

    pub(super) fn min(self, other: Self) -> Self {
        ReplicaCapacity {
            state_bytes: self.state_bytes.min(other.state_bytes),
            table_bytes: self.table_bytes.min(other.table_bytes),
        }
    }

    /// Returns whether the state may soon reach this capacity. `pending_bytes` are the commands that are not applied.
    pub(super) fn is_near(&self, state: &Summary, pending_bytes: u64) -> bool {
        let expected_bytes = state.stats.state_bytes + GROWTH_PER_LOG_BYTE * pending_bytes;
        let is_state_near = expected_bytes >= self.state_bytes / 2;
        let larger_table = state.stats.key_bytes.max(state.stats.reply_bytes);
        let is_small_table_near = self.table_bytes < TABLE_BYTES_USUAL && larger_table >= self.table_bytes / 2;
        let are_keys_near = state.level >= FeatureLevel::MORE_KEYS && state.stats.key_bytes >= TABLE_BYTES_USUAL / 2;
        is_state_near || is_small_table_near || are_keys_near
    }

    /// Returns the first quota of a state of this size.
    pub(super) fn first_quota_bytes(self, state_bytes: u64) -> u64 {
        self.to_log(None, state_bytes, true, false).quota_bytes()
    }

    /// Returns the capacity that the log should have, given the one that it has and the size of the state.
    ///
    /// Unless the capacity `is_complete`, a smaller voter may be missing from it, so it never raises the logged one.
    pub(super) fn to_log(
        self,
        logged: Option<Capacity>,
        state_bytes: u64,
        is_complete: bool,
        disk_low: bool,
    ) -> Capacity {
        let ReplicaCapacity { state_bytes: capacity, table_bytes } = self;
        let Some(logged) = logged else {
            // A state that grew without a quota keeps space to grow. Its service is at an early level.
            let floor_bytes = (state_bytes + state_bytes / 4).min(UNSHEETED_STATE_BYTES_MAX);
            let floor_bytes = if floor_bytes > capacity { floor_bytes } else { 0 };
            return Capacity { state_bytes: capacity, floor_bytes, table_bytes, disk_low };
        };
        // The size of some file systems changes all the time.
        let follow = |logged: u64, current: u64| {
            let is_significant = logged.abs_diff(current) > logged / 32;
            let is_allowed = is_complete || current < logged;
            if is_significant && is_allowed { current } else { logged }
        };
        Capacity {
            state_bytes: follow(logged.state_bytes, capacity),
            floor_bytes: if state_bytes <= capacity / 2 { 0 } else { logged.floor_bytes },
            table_bytes: follow(logged.table_bytes, table_bytes),
            disk_low,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_mib(memory: Option<u64>, disk: u64, segment: u64) -> (u64, u64) {
        let resources = Resources {
            memory_bytes: memory.map(|mib| mib * MIB),
            disk_total_bytes: disk * MIB,
            ..Resources::default()
        };
        let capacity = ReplicaCapacity::of(&resources, segment * MIB, false);
        (capacity.state_bytes / MIB, capacity.table_bytes / MIB)
    }

    #[test]
    fn smaller_resource_decides() {
        assert_eq!(in_mib(None, 1024, 64), (256, 85));
        assert_eq!(in_mib(Some(256), 1024, 64), (256, 32));
        assert_eq!(in_mib(Some(512), 30_976, 64), (10_240, 64));
        assert_eq!(in_mib(Some(4096), 100, 8), (22, 8));
        assert_eq!(in_mib(Some(64), 30_976, 64), (2048, 8));
    }

    #[test]
    fn table_of_a_machine_with_large_writes_tells_its_memory() {
        let resources = Resources { memory_bytes: Some(16 << 30), disk_total_bytes: 3 << 30, ..Resources::default() };
        let expected = ReplicaCapacity { state_bytes: 1 << 30, table_bytes: 2 << 30 };
        assert_eq!(ReplicaCapacity::of(&resources, 0, true), expected);
    }

    #[test]
    fn earlier_level_limits_only_a_state_that_is_near_its_limit() {
        let in_gib = |disk: u64, level, state: u64| {
            let resources = Resources { disk_total_bytes: disk << 30, ..Resources::default() };
            ReplicaCapacity::of(&resources, 0, false).for_snapshots_of(level, state << 30).state_bytes >> 30
        };
        assert_eq!(in_gib(300, FeatureLevel::BASE, 0), 100);
        assert_eq!(in_gib(300, FeatureLevel::LARGE_STATES, 8), 15);
        assert_eq!(in_gib(300, FeatureLevel::SHEETS, 8), 100);
        assert_eq!(in_gib(300 << 10, FeatureLevel::SHEETS, 8), 1024);
    }

    #[test]
    fn large_state_keeps_space_to_grow_until_it_has_shrunk() {
        let own = ReplicaCapacity { state_bytes: 1000, table_bytes: 100 };
        assert_eq!(own.to_log(None, 500, true, false).quota_bytes(), 1000);
        let first = own.to_log(None, 2000, true, false);
        assert_eq!(first.quota_bytes(), 2500);
        assert_eq!(own.first_quota_bytes(UNSHEETED_STATE_BYTES_MAX - 1), UNSHEETED_STATE_BYTES_MAX);
        assert_eq!(own.to_log(Some(first), 2500, true, false), first, "the quota does not follow the state");
        assert_eq!(own.to_log(Some(first), 501, true, false), first);
        assert_eq!(own.to_log(Some(first), 500, true, false).quota_bytes(), 1000);
    }

    #[test]
    fn quota_rises_only_if_every_voter_is_known() {
        let with = |state_bytes| ReplicaCapacity { state_bytes, table_bytes: 100 };
        let logged = Some(with(1000).to_log(None, 0, true, false));
        let next = |capacity, is_complete| with(capacity).to_log(logged, 0, is_complete, false).quota_bytes();
        assert_eq!([next(2000, true), next(2000, false), next(500, false), next(1010, true)], [2000, 1000, 500, 1000]);
    }
}
