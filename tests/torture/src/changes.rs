//! The writes that a watcher has seen. They must arrive in order, once each, and agree with the clients' history.

use std::collections::BTreeMap;
use std::time::Instant;

use lockstep_bench::BenchError;
use serde::Deserialize;
use tokio::sync::watch;

use crate::history::{Call, Operation, Outcome};

/// The event of one write.
#[derive(Debug, Deserialize)]
pub(crate) struct Change {
    pub(crate) key: String,
    pub(crate) version: u64,
    pub(crate) value: u64,
}

/// All changes since the start of the service. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Changes(watch::Sender<Seen>);

#[derive(Default)]
struct Seen {
    count: u64,
    /// The value of each version of each key, and the time at which its event arrived.
    keys: BTreeMap<String, Vec<(u64, Instant)>>,
}

impl Changes {
    pub(crate) fn count(&self) -> u64 {
        self.0.borrow().count
    }

    /// Adds the event with this `number`, which counts from 1.
    ///
    /// # Errors
    /// The event does not follow the last one of the service, or the last one of its key.
    pub(crate) fn record(&self, number: u64, change: Change) -> Result<(), BenchError> {
        let (count, version) = (self.count(), self.0.borrow().version(&change.key));
        if (number, change.version) != (count + 1, version + 1) {
            return Err(BenchError::Failed(format!(
                "a watch delivered event {number}, {change:?}, after event {count} and version {version}"
            )));
        }
        self.0.send_modify(|seen| {
            seen.count = number;
            seen.keys.entry(change.key).or_default().push((change.value, Instant::now()));
        });
        Ok(())
    }

    /// Waits for the versions of a key up to `last`, and returns their values and times of arrival.
    pub(crate) async fn versions(&self, key: &str, last: u64) -> Vec<(u64, Instant)> {
        let mut receiver = self.0.subscribe();
        let seen = receiver.wait_for(|seen| seen.version(key) >= last).await.expect("`self` holds the sender");
        (0..last).zip(seen.keys.get(key).into_iter().flatten()).map(|(_, version)| *version).collect()
    }
}

impl Seen {
    fn version(&self, key: &str) -> u64 {
        self.keys.get(key).map_or(0, |versions| versions.len() as u64)
    }
}

/// Compares an operation with the `versions` of its key, each a value and the time at which its event arrived.
///
/// A write with an unknown outcome gets the one that the events show. Clients without a session leave so many unknown
/// outcomes that no linearizability checker could otherwise finish.
///
/// # Errors
/// The client and the watcher saw different values in one version.
pub(crate) fn reconcile(operation: &mut Operation, versions: &[(u64, u64)]) -> Result<(), BenchError> {
    let written = match operation.call {
        Call::Put { value } | Call::CompareAndSet { value, .. } => Some(value),
        Call::Get => None,
    };
    let (version, value) = match operation.outcome {
        Outcome::Rejected | Outcome::Found { version: 0, .. } => return Ok(()),
        Outcome::Written { version } => (version, written),
        Outcome::Found { version, found } => (version, Some(found)),
        Outcome::Unknown => {
            match (1..).zip(versions).find(|(_, (value, _))| Some(*value) == written) {
                Some((version, (_, arrived))) => {
                    (operation.outcome, operation.end) = (Outcome::Written { version }, *arrived);
                }
                None => operation.outcome = Outcome::Rejected,
            }
            return Ok(());
        }
    };
    let index = usize::try_from(version).ok().and_then(|version| version.checked_sub(1));
    let watched = index.and_then(|index| versions.get(index)).map(|(value, _)| *value);
    if watched == value {
        Ok(())
    } else {
        Err(BenchError::Failed(format!("the watch shows the value {watched:?} for {operation:?}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_and_duplicates_are_refused() {
        let changes = Changes::default();
        let accepts = |number, version| changes.record(number, Change { key: "k".into(), version, value: 0 }).is_ok();
        assert!(accepts(1, 1));
        for (number, version) in [(1, 1), (3, 2), (2, 1), (2, 3)] {
            assert!(!accepts(number, version), "event {number} with version {version}");
        }
        assert!(accepts(2, 2));
    }

    #[test]
    fn events_settle_unknown_outcomes_and_expose_wrong_ones() {
        let reconciled = |value, outcome| {
            let mut put = Operation { client: 0, key: 0, begin: 1, end: 2, call: Call::Put { value }, outcome };
            reconcile(&mut put, &[(7, 10), (8, 20)]).ok().map(|()| (put.outcome, put.end))
        };
        let written = |version| Outcome::Written { version };
        assert_eq!(reconciled(8, Outcome::Unknown), Some((written(2), 20)));
        assert_eq!(reconciled(9, Outcome::Unknown), Some((Outcome::Rejected, 2)));
        assert_eq!(reconciled(7, written(1)), Some((written(1), 2)));
        assert_eq!(reconciled(7, written(2)), None);
        assert_eq!(reconciled(9, written(3)), None);
    }
}
