//! A linearizability checker for histories of versioned keys.
//!
//! A history is linearizable if each operation can be given a point in time between its start and its end, such that
//! executing the operations in that order gives the observed outcomes.
//!
//! The algorithm follows Wing and Gong, and Lowe. It walks through the history in time order and keeps a set of
//! candidates. A candidate is a state of the key, together with the pending operations that have already taken effect.
//! The search branches only when an operation ends, because that operation must have taken effect by then.
//!
//! Versions keep the set small: a key's version counts its writes, and nearly every outcome includes one.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use crate::history::{Call, Operation, Outcome};

/// The number of candidates at which the checker gives up.
const CANDIDATES_MAX: usize = 1 << 17;

/// The reason why a history did not pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// No order explains this operation together with all that ended before it.
    Illegal(Operation),
    /// There were too many candidates when this operation ended.
    Undecided(Operation),
}

/// The state of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    version: u64,
    value: u64,
}

/// One way to linearize the history so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Candidate {
    state: State,
    /// The pending operations that have taken effect, in ascending order.
    done: Vec<usize>,
}

/// Checks each key of a history separately. That is sufficient, because linearizability is compositional.
pub(crate) fn check(history: &[Operation]) -> Vec<Flaw> {
    let mut keys: BTreeMap<u32, Vec<&Operation>> = BTreeMap::new();
    for operation in history.iter().filter(|operation| operation.outcome != Outcome::Rejected) {
        keys.entry(operation.key).or_default().push(operation);
    }
    keys.values().filter_map(|operations| check_key(operations).err()).collect()
}

fn check_key(operations: &[&Operation]) -> Result<(), Flaw> {
    // Within one microsecond, starts sort before ends, because the two operations may have overlapped.
    let mut events: Vec<(u64, bool, usize)> = Vec::new();
    for (index, operation) in operations.iter().enumerate() {
        events.push((operation.begin, false, index));
        if operation.outcome != Outcome::Unknown {
            events.push((operation.end, true, index));
        }
    }
    events.sort_unstable();
    let mut pending = BTreeSet::new();
    let mut candidates = HashSet::from([Candidate::default()]);
    for (_, is_end, index) in events {
        if !is_end {
            pending.insert(index);
            continue;
        }
        let ending = operations[index];
        candidates =
            candidates_after(candidates, index, operations, &pending).ok_or_else(|| Flaw::Undecided(ending.clone()))?;
        if candidates.is_empty() {
            return Err(Flaw::Illegal(ending.clone()));
        }
        pending.remove(&index);
    }
    Ok(())
}

/// Returns the candidates that remain after operation `ending` has ended, or `None` if there are too many.
fn candidates_after(
    candidates: HashSet<Candidate>,
    ending: usize,
    operations: &[&Operation],
    pending: &BTreeSet<usize>,
) -> Option<HashSet<Candidate>> {
    let mut stack: Vec<Candidate> = candidates.iter().cloned().collect();
    let mut seen = candidates;
    let mut next = HashSet::new();
    while let Some(mut candidate) = stack.pop() {
        if let Ok(position) = candidate.done.binary_search(&ending) {
            candidate.done.remove(position);
            next.insert(candidate);
            continue;
        }
        // Versions never decrease, so this candidate can no longer explain the operation.
        if version_before(operations[ending]).is_some_and(|version| candidate.state.version > version) {
            continue;
        }
        for &index in pending {
            let Err(position) = candidate.done.binary_search(&index) else { continue };
            let Some(state) = step(candidate.state, operations[index]) else { continue };
            let mut done = candidate.done.clone();
            done.insert(position, index);
            let further = Candidate { state, done };
            if seen.insert(further.clone()) {
                stack.push(further);
            }
        }
        if seen.len() > CANDIDATES_MAX {
            return None;
        }
    }
    Some(next)
}

/// Returns the version that the key had just before an operation, according to its outcome.
fn version_before(operation: &Operation) -> Option<u64> {
    match operation.outcome {
        Outcome::Written { version } => version.checked_sub(1),
        Outcome::Found { version, .. } => Some(version),
        Outcome::Rejected | Outcome::Unknown => None,
    }
}

/// Applies an operation to a state. Returns `None` if the operation would have had a different outcome.
fn step(state: State, operation: &Operation) -> Option<State> {
    let written = |value| State { version: state.version + 1, value };
    let next = match operation.call {
        Call::Get => None,
        Call::Put { value } => Some(written(value)),
        Call::CompareAndSet { expected, value } => (expected == state.version).then(|| written(value)),
    };
    match operation.outcome {
        Outcome::Written { version } => next.filter(|next| next.version == version),
        Outcome::Found { version, found } => {
            (next.is_none() && state == State { version, value: found }).then_some(state)
        }
        // An unknown operation that changes nothing is equivalent to one that never executes.
        Outcome::Unknown => next,
        Outcome::Rejected => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(begin: u64, end: u64, call: Call, outcome: Outcome) -> Operation {
        Operation { client: 0, key: 0, begin, end, call, outcome }
    }

    fn put(begin: u64, end: u64, value: u64, version: u64) -> Operation {
        at(begin, end, Call::Put { value }, Outcome::Written { version })
    }

    fn unknown_put(begin: u64, value: u64) -> Operation {
        at(begin, begin, Call::Put { value }, Outcome::Unknown)
    }

    fn get(begin: u64, end: u64, version: u64, found: u64) -> Operation {
        at(begin, end, Call::Get, Outcome::Found { version, found })
    }

    fn cas(begin: u64, end: u64, expected: u64, value: u64, outcome: Outcome) -> Operation {
        at(begin, end, Call::CompareAndSet { expected, value }, outcome)
    }

    #[track_caller]
    fn legal(history: &[Operation]) {
        assert_eq!(check(history), []);
    }

    #[track_caller]
    fn illegal(history: &[Operation], at: usize) {
        assert_eq!(check(history), [Flaw::Illegal(history[at].clone())]);
    }

    #[test]
    fn concurrent_operations_may_take_either_order() {
        legal(&[get(0, 9, 0, 0), put(1, 5, 7, 1), get(2, 8, 1, 7), get(6, 7, 1, 7)]);
        legal(&[put(0, 9, 7, 2), put(0, 9, 8, 1), get(10, 11, 2, 7)]);
        legal(&[put(0, 5, 7, 1), get(5, 6, 0, 0)]);
    }

    #[test]
    fn stale_read_is_illegal() {
        illegal(&[put(0, 1, 7, 1), put(2, 3, 8, 2), get(4, 5, 1, 7)], 2);
        illegal(&[put(0, 1, 7, 1), get(2, 3, 0, 0)], 1);
    }

    #[test]
    fn reads_that_go_back_in_time_are_illegal() {
        illegal(&[put(0, 9, 7, 1), get(1, 2, 1, 7), get(3, 4, 0, 0)], 2);
    }

    #[test]
    fn lost_write_is_illegal() {
        illegal(&[put(0, 1, 7, 1), put(2, 3, 8, 1)], 1);
        illegal(&[put(0, 1, 7, 1), put(2, 3, 8, 2), get(4, 5, 1, 8)], 2);
    }

    #[test]
    fn duplicated_write_is_illegal() {
        illegal(&[put(0, 1, 7, 1), get(2, 3, 2, 7)], 1);
        illegal(&[put(0, 1, 7, 1), put(2, 3, 8, 3)], 1);
    }

    #[test]
    fn visible_rejected_write_is_illegal() {
        illegal(&[at(0, 1, Call::Put { value: 7 }, Outcome::Rejected), get(2, 3, 1, 7)], 1);
        legal(&[at(0, 1, Call::Put { value: 7 }, Outcome::Rejected), get(2, 3, 0, 0)]);
    }

    #[test]
    fn unknown_write_applies_at_most_once_at_any_time() {
        legal(&[unknown_put(0, 7), get(5, 6, 0, 0), get(7, 8, 1, 7)]);
        legal(&[unknown_put(0, 7), put(5, 6, 8, 1), get(7, 8, 1, 8)]);
        legal(&[unknown_put(0, 7), unknown_put(0, 9), put(5, 6, 8, 3), get(7, 8, 3, 8)]);
        illegal(&[unknown_put(0, 7), get(5, 6, 1, 7), put(7, 8, 8, 2), get(9, 10, 3, 7)], 3);
        illegal(&[get(0, 1, 1, 7), unknown_put(2, 7)], 0);
    }

    #[test]
    fn compare_and_set_outcome_must_match_the_state() {
        legal(&[
            cas(0, 1, 0, 7, Outcome::Written { version: 1 }),
            cas(2, 3, 0, 8, Outcome::Found { version: 1, found: 7 }),
        ]);
        illegal(&[put(0, 1, 7, 1), cas(2, 3, 0, 8, Outcome::Written { version: 2 })], 1);
        illegal(&[put(0, 1, 7, 1), cas(2, 3, 1, 8, Outcome::Found { version: 1, found: 7 })], 1);
        let both = [1, 2].map(|value| cas(0, 9, 0, value, Outcome::Written { version: 1 }));
        assert_eq!(check(&both).len(), 1, "only one of them can have found the key missing");
        legal(&[cas(0, 1, 4, 7, Outcome::Unknown), get(2, 3, 0, 0)]);
    }

    #[test]
    fn keys_are_checked_independently() {
        let mut other = put(2, 3, 8, 1);
        other.key = 1;
        legal(&[put(0, 1, 7, 1), other]);
    }

    #[test]
    fn history_with_too_many_orders_is_undecided() {
        let mut history: Vec<Operation> = (0..40).map(|value| unknown_put(0, value + 1)).collect();
        history.push(put(1, 2, 99, 21));
        assert!(matches!(check(&history)[..], [Flaw::Undecided(_)]));
    }
}
