//! Decides how many compacted log segments to keep for reuse.
//!
//! A new segment is zero-filled first, which doubles the writes of the log. Each compaction of a large state frees a
//! whole snapshot interval, and keeping it serves the next one. Snapshots cannot use that space, so they come first.

use lockstep_engine::scaled_interval;
use lockstep_wal::SPARES;

/// The free space that further spares must leave: this many snapshots, and this many segments.
const FREE_SNAPSHOTS: u64 = 2;
const FREE_SEGMENTS: u64 = 4;

/// Returns the limit on spare segments, given the current number of them.
pub(super) fn limit(spares: u64, segment_bytes: u64, snapshot_bytes: u64, free_bytes: u64) -> usize {
    let useful = scaled_interval(snapshot_bytes, u64::MAX) / segment_bytes + SPARES as u64;
    let needed = FREE_SNAPSHOTS * snapshot_bytes + FREE_SEGMENTS * segment_bytes;
    let free_without_spares = free_bytes.saturating_add(spares * segment_bytes);
    let fitting = free_without_spares.saturating_sub(needed) / segment_bytes;
    useful.min(fitting) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spares_cover_an_interval_and_yield_to_snapshots() {
        assert_eq!(limit(0, 10, 0, u64::MAX), SPARES);
        assert_eq!(limit(0, 10, 1000, u64::MAX), 70 + SPARES);
        assert_eq!(limit(60, 10, 1000, 2040), 60);
        assert_eq!(limit(100, 10, 1000, 1540), 50, "the missing space comes from the spares");
        assert_eq!(limit(100, 10, 1000, 0), 0);
    }
}
