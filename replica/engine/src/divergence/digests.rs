//! A window of rolling execution digests at consecutive heights.
//!
//! Each digest covers all earlier ones. Once two executions differ, they differ at every later height, so a binary
//! search finds the first difference.
//!
//! ```text
//! height   3  4  5  6  7  8
//! local    a  b  c  d  e
//! peer        b  c  X  Y  Z
//! ```
//!
//! These windows share the heights 4 to 7. They differ at the newest of those, so the search runs and finds block 6.

use std::collections::VecDeque;

use lockstep_types::{Digest, Height};

/// The number of digests that are kept. Replicas that are further apart than this cannot compare their states.
const KEPT: usize = 4096;

/// The newest [`KEPT`] digests of one execution.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Digests {
    /// The height of the first digest.
    first: Height,
    list: VecDeque<Digest>,
}

impl Digests {
    /// Starts a window with one digest.
    pub fn starting_at(height: Height, digest: Digest) -> Self {
        Digests { first: height, list: VecDeque::from([digest]) }
    }

    /// Appends a digest. If its height does not follow the last one, the window restarts with it.
    pub fn push(&mut self, height: Height, digest: Digest) {
        if self.list.is_empty() || height != self.last().next() {
            *self = Digests::starting_at(height, digest);
            return;
        }
        self.list.push_back(digest);
        if self.list.len() > KEPT {
            self.list.pop_front();
            self.first = self.first.next();
        }
    }

    /// Appends consecutive digests that start at `first`. Heights that are already known are skipped.
    pub fn extend(&mut self, first: Height, digests: &[Digest]) {
        let mut height = first;
        for digest in digests {
            if self.list.is_empty() || height > self.last() {
                self.push(height, *digest);
            }
            height = height.next();
        }
    }

    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// The lowest height, or zero if the window is empty.
    pub fn first(&self) -> Height {
        self.first
    }

    /// The highest height, or zero if the window is empty.
    pub fn last(&self) -> Height {
        Height::new(self.first.get() + (self.list.len() as u64).saturating_sub(1))
    }

    pub fn get(&self, height: Height) -> Option<Digest> {
        let index = height.get().checked_sub(self.first.get())?;
        self.list.get(usize::try_from(index).ok()?).copied()
    }

    /// Returns at most `limit` digests above `height`, and the height of the first one.
    pub fn above(&self, height: Height, limit: usize) -> (Height, Vec<Digest>) {
        let first = height.next().max(self.first);
        let skip = usize::try_from(first.above(self.first)).expect("a height difference fits into usize");
        (first, self.list.iter().skip(skip).take(limit).copied().collect())
    }

    /// The highest height that both windows contain.
    pub fn newest_common(&self, other: &Digests) -> Option<Height> {
        let height = self.last().min(other.last());
        let is_in_both = self.get(height).is_some() && other.get(height).is_some();
        if is_in_both { Some(height) } else { None }
    }

    /// The lowest height that both windows contain and at which they differ.
    pub fn first_difference(&self, other: &Digests) -> Option<Height> {
        let differ = |height: u64| self.get(Height::new(height)) != other.get(Height::new(height));
        let newest = self.newest_common(other)?.get();
        let oldest = self.first.max(other.first).get();
        if !differ(newest) {
            return None;
        }
        // The windows differ at `high`, and at no common height below `low`.
        let mut low = oldest;
        let mut high = newest;
        while low < high {
            let middle = low + (high - low) / 2;
            if differ(middle) { high = middle } else { low = middle + 1 }
        }
        Some(Height::new(high))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns digests from height `first` on. Each letter stands for the result of one block. `before` holds the
    /// blocks below `first`.
    pub fn digests(first: u64, before: &str, blocks: &str) -> Digests {
        let mut digests = Digests::default();
        let mut history = before.to_owned();
        for (height, block) in (first..).zip(blocks.chars()) {
            history.push(block);
            digests.push(Height::new(height), Digest::of(history.as_bytes()));
        }
        digests
    }

    #[test]
    fn first_difference_is_the_exact_block() {
        let (local, remote) = (digests(1, "", "aaaaaaaaaa"), digests(1, "", "aaaaaabaaaaaa"));
        assert_eq!(local.first_difference(&remote), Some(Height::new(7)));
        assert_eq!(local.first_difference(&local), None);
        assert_eq!(local.newest_common(&remote), Some(Height::new(10)));
    }

    #[test]
    fn earlier_difference_shows_at_lowest_common_height() {
        let remote = digests(9, "aaabaaaa", "aa");
        assert_eq!(digests(1, "", "aaaaaaaaaa").first_difference(&remote), Some(Height::new(9)));
        assert_eq!(digests(1, "", "aaa").first_difference(&remote), None, "they have no height in common");
    }

    #[test]
    fn digests_of_one_execution_are_received_in_once_and_a_gap_begins_anew() {
        let whole = digests(1, "", "aaaaaaaa");
        let mut received = digests(1, "", "aaa");
        let (first, more) = whole.above(Height::new(2), 3);
        assert_eq!((first, more.len()), (Height::new(3), 3));
        received.extend(first, &more);
        assert_eq!(received, digests(1, "", "aaaaa"));
        let (first, more) = whole.above(Height::new(6), 100);
        received.extend(first, &more);
        assert_eq!((received.first(), received.last()), (Height::new(7), Height::new(8)));
    }

    #[test]
    fn oldest_digests_are_evicted_first() {
        let mut digests = Digests::starting_at(Height::ZERO, Digest::ZERO);
        (1..=KEPT as u64).for_each(|height| digests.push(Height::new(height), Digest::ZERO));
        assert_eq!((digests.first(), digests.last()), (Height::new(1), Height::new(KEPT as u64)));
    }
}
