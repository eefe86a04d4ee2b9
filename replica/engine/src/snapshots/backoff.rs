//! Chooses the snapshot points to take when writing a snapshot takes longer than the interval between points.
//!
//! Replicas write at different speeds. If each simply took the next point once it was free, two replicas could take
//! different points forever. No snapshot would be agreed, and the log would never be compacted.
//!
//! Each point therefore has a pseudo-random level that all replicas compute alike, and each level has half as many
//! points as the one below. A replica that cannot keep up takes only the points of a higher level. Faster replicas take
//! those points too, unless they are busy at that moment.

use lockstep_types::{Digest, Height};

/// The limit for raising the minimum level. At this level, one snapshot point in 64 is taken.
const LEVEL_MAX: u32 = 6;

/// The minimum level of the points that this replica takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Backoff(u32);

impl Backoff {
    /// Returns whether to take the point at this height.
    pub fn takes(self, point: Height) -> bool {
        level(point) >= self.0
    }

    /// Halves the share of points that are taken.
    pub fn increase(&mut self) {
        self.0 = (self.0 + 1).min(LEVEL_MAX);
    }

    /// Doubles the share of points that are taken.
    pub fn decrease(&mut self) {
        self.0 = self.0.saturating_sub(1);
    }
}

/// Returns the number of trailing zero bits in the hash of a height. The heights themselves are not evenly distributed.
fn level(point: Height) -> u32 {
    let hash = Digest::of(&point.get().to_le_bytes());
    let low = hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes);
    low.trailing_zeros()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taken(backoff: Backoff) -> Vec<u64> {
        (1..=10_000).filter(|height| backoff.takes(Height::new(*height))).collect()
    }

    #[test]
    fn higher_backoff_takes_a_subset_of_points() {
        let mut backoff = Backoff::default();
        assert_eq!(taken(backoff).len(), 10_000);
        for _ in 0..LEVEL_MAX {
            let before = taken(backoff);
            backoff.increase();
            let after = taken(backoff);
            assert!(after.iter().all(|height| before.contains(height)));
            assert!(after.len() * 3 < before.len() * 2 && after.len() * 3 > before.len(), "about half are left");
        }
        let highest = backoff;
        backoff.increase();
        assert_eq!(backoff, highest, "the backoff is capped");
    }

    #[test]
    fn backoff_returns_to_taking_all_points() {
        let mut backoff = Backoff::default();
        backoff.increase();
        backoff.decrease();
        backoff.decrease();
        assert_eq!(backoff, Backoff::default());
    }
}
