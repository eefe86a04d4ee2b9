//! Counts lost and duplicated writes from the versions of keys, independently of the linearizability checker.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Operation, Outcome};

/// The numbers of lost and duplicated writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Count {
    /// Writes that were acknowledged but are missing.
    pub(crate) lost: u64,
    /// Executions beyond those that clients requested.
    pub(crate) duplicated: u64,
}

/// Compares the acknowledged writes of a history with `last`, the final version of each key.
pub(crate) fn count(history: &[Operation], last: &BTreeMap<u32, u64>) -> Count {
    let mut sum = Count::default();
    for (&key, &last) in last {
        let writes = || history.iter().filter(|operation| operation.key == key);
        let acknowledged: Vec<u64> = writes()
            .filter_map(|operation| match operation.outcome {
                Outcome::Written { version } => Some(version),
                Outcome::Found { .. } | Outcome::Rejected | Outcome::Unknown => None,
            })
            .collect();
        let unknown = writes().filter(|operation| operation.outcome == Outcome::Unknown).count() as u64;
        // Each version belongs to exactly one write.
        let present = acknowledged.iter().filter(|&&version| version <= last).collect::<BTreeSet<_>>().len() as u64;
        sum.lost += acknowledged.len() as u64 - present;
        sum.duplicated += last.saturating_sub(present + unknown);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Call;

    fn counted(outcomes: &[Outcome], last: u64) -> (u64, u64) {
        let of = |outcome: &Outcome| Operation {
            client: 0,
            key: 3,
            begin: 0,
            end: 0,
            call: Call::Put { value: 1 },
            outcome: outcome.clone(),
        };
        let history: Vec<Operation> = outcomes.iter().map(of).collect();
        let Count { lost, duplicated } = count(&history, &BTreeMap::from([(3, last)]));
        (lost, duplicated)
    }

    #[test]
    fn writes_applied_once_are_not_counted() {
        let written = |version| Outcome::Written { version };
        assert_eq!(counted(&[written(1), written(2)], 2), (0, 0));
        assert_eq!(counted(&[written(1), Outcome::Unknown], 1), (0, 0));
        assert_eq!(counted(&[written(1), Outcome::Unknown], 2), (0, 0));
    }

    #[test]
    fn lost_and_duplicated_writes_are_counted() {
        let written = |version| Outcome::Written { version };
        assert_eq!(counted(&[written(1), written(2)], 1), (1, 0), "the last write is missing");
        assert_eq!(counted(&[written(1), written(1)], 1), (1, 0), "two writes got the same version");
        assert_eq!(counted(&[written(1), written(3)], 3), (0, 1));
        assert_eq!(counted(&[Outcome::Unknown, Outcome::Rejected], 2), (0, 1));
    }
}
