//! Queries on the segments that the log occupies.

use std::ops::Range;

use lockstep_types::Height;
use lockstep_wal::Disk;

use super::Log;

impl<D: Disk> Log<D> {
    /// Returns the segments that are full and durable. While a batch is being synced, the newest full segment is
    /// excluded, because that batch may be the one that seals it.
    pub fn full_segments(&self) -> Range<u64> {
        let in_flight = u64::from(self.syncing.is_some());
        self.wal.first_segment()..self.wal.active_segment() - in_flight
    }

    /// Returns the segment of the block at `height`, which must be above the base. Returns `None` if the block is not
    /// in a batch yet.
    pub fn segment_of(&self, height: Height) -> Option<u64> {
        self.locations.get(self.index(height))?.as_ref().map(|location| location.segment())
    }

    /// Returns the total size of the segments from the first remaining block to the last.
    pub fn bytes(&self) -> u64 {
        let first = self.locations.front().copied().flatten();
        let last = self.locations.iter().rev().find_map(|location| *location);
        match (first, last) {
            (Some(first), Some(last)) => (last.segment() - first.segment() + 1) * self.segment_bytes,
            (Some(_) | None, _) => 0,
        }
    }

    /// Returns the lowest segment, the active segment, and the space that is left in the active segment.
    pub fn extent(&self) -> (u64, u64, u64) {
        (self.wal.first_segment(), self.wal.active_segment(), self.wal.active_segment_space())
    }
}
