//! Returns the memory of deleted data to the system. The allocator does that by itself only while it is busy.

use lockstep_engine::Status;

/// The least shrinkage of the state that is worth a pass over the heap.
const SHRINKAGE_MIN: u64 = 4 << 20;

/// Decides when to release memory. Released pages are costly to use again, so it happens only after deletes.
#[derive(Debug, Default)]
pub(super) struct Trimmer {
    /// The largest size of the state since the last release.
    peak_bytes: u64,
    /// After a release, the number of snapshots that had ended. A snapshot in progress still holds the deleted data, so
    /// the end of the next one causes another release.
    snapshots_at_release: Option<u64>,
}

impl Trimmer {
    pub fn is_due(&mut self, status: &Status) -> bool {
        let counters = &status.snapshots.counters;
        // A state on the disk frees its recent writes all the time, and uses that memory again.
        let state_bytes = if status.spill.has_spilled { 0 } else { status.machine.state_bytes };
        self.observe(state_bytes, counters.taken + counters.skipped)
    }

    fn observe(&mut self, state_bytes: u64, snapshots: u64) -> bool {
        self.peak_bytes = self.peak_bytes.max(state_bytes);
        let shrinkage = self.peak_bytes - state_bytes;
        if shrinkage >= (self.peak_bytes / 4).max(SHRINKAGE_MIN) {
            self.peak_bytes = state_bytes;
            self.snapshots_at_release = Some(snapshots);
            return true;
        }
        let has_snapshot_ended = self.snapshots_at_release.is_some_and(|before| before != snapshots);
        if has_snapshot_ended {
            self.snapshots_at_release = None;
        }
        has_snapshot_ended
    }
}

/// Releases the free pages of the heap.
pub(super) fn release_free_memory() {
    #[allow(unsafe_code, reason = "there is no safe wrapper for this function")]
    // SAFETY: `mi_collect` has no preconditions and is thread-safe.
    unsafe {
        libmimalloc_sys::mi_collect(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_released_after_large_deletes_and_after_the_next_snapshot() {
        let mut trimmer = Trimmer::default();
        let steps = [(100, 0), (80, 1), (75, 1), (75, 1), (75, 2), (75, 3), (3, 3), (0, 3)];
        let due = steps.map(|(mib, snapshots): (u64, u64)| trimmer.observe(mib << 20, snapshots));
        assert_eq!(due, [false, false, true, false, true, false, true, false]);
    }
}
