//! Named counts that are stored in one cell of a table, such as `power cuts=3; partitions=7`.

use std::fmt;
use std::str::FromStr;

/// Counts by key, in the order in which the keys first appeared. A key's text must not contain `;` or a tab.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts<K = String>(pub(crate) Vec<(K, u64)>);

impl<K: PartialEq> Counts<K> {
    /// Adds `count` to a key.
    fn add(&mut self, key: K, count: u64) {
        match self.0.iter_mut().find(|(known, _)| *known == key) {
            Some((_, sum)) => *sum += count,
            None => self.0.push((key, count)),
        }
    }

    /// Returns the sums of these counts and others, by key.
    pub(crate) fn plus(&self, other: &Self) -> Self
    where
        K: Clone,
    {
        self.0.iter().chain(&other.0).cloned().collect()
    }

    /// Returns the sum of all counts.
    pub(crate) fn total(&self) -> u64 {
        self.0.iter().map(|(_, count)| count).sum()
    }
}

impl<K: PartialEq + FromStr> Counts<K> {
    pub(crate) fn parse(cell: &str) -> Option<Self> {
        let pair = |pair: &str| {
            let (key, count) = pair.rsplit_once('=')?;
            Some((key.parse().ok()?, count.parse().ok()?))
        };
        cell.split_terminator("; ").map(pair).collect()
    }
}

impl Counts<u64> {
    /// Treats the counts as a histogram and returns a percentile by the nearest-rank method, or `None` if it is empty.
    pub fn percentile(&self, percent: u64) -> Option<u64> {
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        let (rank, mut seen) = ((self.total() * percent).div_ceil(100), 0);
        sorted.into_iter().find_map(|(value, count)| {
            seen += count;
            (seen >= rank).then_some(value)
        })
    }
}

impl<K: PartialEq> FromIterator<(K, u64)> for Counts<K> {
    fn from_iter<I: IntoIterator<Item = (K, u64)>>(pairs: I) -> Self {
        let mut counts = Counts(Vec::new());
        pairs.into_iter().for_each(|(key, count)| counts.add(key, count));
        counts
    }
}

impl<K: fmt::Display> fmt::Display for Counts<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs: Vec<String> = self.0.iter().map(|(key, count)| format!("{key}={count}")).collect();
        f.write_str(&pairs.join("; "))
    }
}
