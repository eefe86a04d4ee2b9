//! The rule by which tools believe the statuses of a Byzantine service.

use std::cmp::Reverse;

use lockstep_types::{Configuration, ReplicaId};

/// The reports whose agreement establishes a fact. Of any f+1 of them, at least one comes from a correct replica.
///
/// Statuses are not signed, so the caller must know by other means which replica has sent a report.
///
/// With f = 1, and four voters that report the heights 7, 7, 8 and 99:
///
/// ```text
/// agree(height)          7       two reports have it
/// reach(height)          8       two reports are at or above it
/// confirm(height > 50)   false   only one report says so
/// ```
#[derive(Debug)]
pub struct ReportSet<'a, R> {
    reports: Vec<&'a R>,
    liars_max: usize,
}

impl<'a, R> ReportSet<'a, R> {
    /// Takes one report from each voter. Standbys and removed replicas do not count, because f does not bound their
    /// faults.
    pub fn voters(configuration: &Configuration, report_of: impl FnMut(ReplicaId) -> Option<&'a R>) -> Self {
        Self::assuming(configuration.liars_max(), configuration.voters().values().copied().filter_map(report_of))
    }

    /// Takes all reports, for a caller that does not know the voters.
    pub fn assuming(liars_max: usize, reports: impl IntoIterator<Item = &'a R>) -> Self {
        ReportSet { reports: reports.into_iter().collect(), liars_max }
    }

    /// Returns the number of reports that say so.
    pub fn count(&self, says: impl Fn(&'a R) -> bool) -> usize {
        self.reports.iter().filter(|report| says(report)).count()
    }

    /// Returns true if f+1 reports say so.
    pub fn confirm(&self, says: impl Fn(&'a R) -> bool) -> bool {
        self.count(says) > self.liars_max
    }

    /// Returns the most common value, if f+1 reports have it.
    pub fn agree<T: PartialEq>(&self, value: impl Fn(&'a R) -> Option<T>) -> Option<T> {
        let with_support = |candidate: T| {
            let support = self.count(|report| value(report).as_ref() == Some(&candidate));
            (support, candidate)
        };
        let candidates = self.reports.iter().filter_map(|report| value(report)).map(with_support);
        let (support, most_common) = candidates.max_by_key(|(support, _)| *support)?;
        if support > self.liars_max { Some(most_common) } else { None }
    }

    /// Returns the highest value that f+1 reports have reached.
    pub fn reach<T: Ord + Copy>(&self, value: impl Fn(&'a R) -> Option<T>) -> Option<T> {
        self.representative(value, |_| (), |value| value)
    }

    /// Chooses among values that have a part that must match (`key`) and a part that changes all the time (`rank`).
    /// Of those with the [agreed](Self::agree) key, it returns the one of the highest rank that f+1 have reached.
    pub fn representative<T: Copy, K: PartialEq, N: Ord>(
        &self,
        value: impl Fn(&'a R) -> Option<T>,
        key: impl Fn(T) -> K,
        rank: impl Fn(T) -> N,
    ) -> Option<T> {
        let agreed = self.agree(|report| value(report).map(&key))?;
        let values = self.reports.iter().filter_map(|report| value(report));
        let mut group: Vec<T> = values.filter(|value| key(*value) == agreed).collect();
        group.sort_by_key(|value| Reverse(rank(*value)));
        // The f highest values may all be lies.
        group.get(self.liars_max).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn liars_establish_nothing() {
        let reports = [("a", 5), ("a", 7), ("b", 99), ("a", 6), ("b", 98)];
        let reports = ReportSet::assuming(2, &reports);
        assert!(reports.confirm(|it| it.0 == "a") && !reports.confirm(|it| it.0 == "b"));
        assert_eq!((reports.agree(|it| Some(it.0)), reports.agree(|it| Some(it.1))), (Some("a"), None));
        assert_eq!(reports.reach(|it| Some(it.1)), Some(7));
        assert_eq!(reports.representative(Some, |it| it.0, |it| it.1), Some(&("a", 5)));
    }
}
