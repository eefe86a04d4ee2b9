//! The search through the states of a model.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;

/// What follows one state.
pub struct Successors<S> {
    /// The states after a step of an operator, or a recovery.
    pub good: Vec<S>,
    /// The states after a fault or an edit.
    pub faults: Vec<S>,
    pub is_final: bool,
}

/// Visits the states that are reachable from `start`, but at most `limit`. If that is all of them, it asserts that each
/// reaches a final state without a further fault, and returns their number.
pub fn search<S: Clone + Debug + Ord>(
    start: S,
    limit: usize,
    mut next: impl FnMut(&S) -> Successors<S>,
) -> Option<usize> {
    let mut visited = BTreeMap::from([(start.clone(), 0)]);
    let mut open = VecDeque::from([(start, 0)]);
    // For each state, its predecessors by fault-free transitions.
    let mut before: Vec<Vec<usize>> = vec![vec![]];
    let mut ends = vec![];
    while let Some((state, number)) = open.pop_front() {
        if number == limit {
            return None;
        }
        let Successors { good, faults, is_final } = next(&state);
        if is_final {
            ends.push(number);
        }
        let faultless = good.len();
        for (index, next) in good.into_iter().chain(faults).enumerate() {
            let known = visited.get(&next).copied();
            let to = known.unwrap_or(before.len());
            if known.is_none() {
                before.push(vec![]);
                visited.insert(next.clone(), to);
                open.push_back((next, to));
            }
            if index < faultless {
                before[to].push(number);
            }
        }
    }
    // Search backwards from the final states. Every state must be reached.
    let mut reached = vec![false; before.len()];
    while let Some(number) = ends.pop() {
        if !std::mem::replace(&mut reached[number], true) {
            ends.extend(&before[number]);
        }
    }
    let stuck = visited.iter().filter(|(_, number)| !reached[**number]).max_by_key(|(_, number)| **number);
    assert_eq!(stuck, None, "no final state is reachable");
    Some(visited.len())
}

/// Follows one random path from `start` to a final state. It gets further than a search of the same cost.
pub fn walk<S: Debug>(mut state: S, seed: u64, mut next: impl FnMut(&S) -> Successors<S>) {
    let mut random = seed;
    let mut below = |bound: usize| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) as usize % bound
    };
    for _ in 0..2_000 {
        let Successors { good, faults, is_final } = next(&state);
        if is_final && faults.is_empty() {
            return;
        }
        assert!(is_final || !good.is_empty(), "seed {seed}: {state:?} is stuck");
        let mut choices = if !faults.is_empty() && (good.is_empty() || below(12) == 0) { faults } else { good };
        state = choices.swap_remove(below(choices.len()));
    }
    panic!("seed {seed}: {state:?} does not come to rest");
}
