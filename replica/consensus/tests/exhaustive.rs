//! A bounded model check of the real consensus core. It explores every state that three replicas can reach with
//! reordered, duplicated and lost messages, delayed writes, a power cut, elections and one membership change.
//!
//! In each state it checks the core's own assertions and these properties:
//!
//! - Replicas commit the same block at each height, and never change a committed block.
//! - Every leader has the blocks that an earlier leader committed, or that a majority acknowledged in their own view.
//!   Acknowledgements are counted from the messages sent and the records written, independently of the core.
//! - Each view has one chain.
//!
//! # Why this does not use stateright
//!
//! The search is feasible only because of custom state reduction. Timers are compared by their remaining time, so
//! states that differ only in absolute time are equal. A message that should have no further effect is tried once and
//! then removed. The result of each step on each replica state is memoized (`steps`), which provides most of the speed.
//! States are identified by a 64-bit hash.
//!
//! # Bounds
//!
//! - The network is a set of messages, each of which may be delivered any number of times. Loss, duplication and
//!   reordering therefore add no states.
//! - Each replica has its own clock, which advances only to fire a timer.
//! - A sync writes all queued records, and a power cut keeps any prefix of them. Each search fixes in advance which
//!   replica loses power. The other disks write at once, since without a crash a slow disk looks like a slow network.
//!
//! # Not explored
//!
//! Pre-votes and fetches are answered immediately, never late. Snapshots and reads are omitted. In a normal test run,
//! the large searches stop after a fixed number of states and print the depth that they covered. `make exhaustive` runs
//! them to completion.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use lockstep_types::Slot;

#[path = "exhaustive/host.rs"]
mod host;
#[path = "exhaustive/steps.rs"]
mod steps;
#[path = "exhaustive/world.rs"]
mod world;

use host::{Event, Fault, Settings};
use steps::Steps;
use world::{Action, Bounds, World};

/// The standby that joins two voters.
const STANDBY: Slot = Slot::new(3);

#[derive(Debug)]
struct Explored {
    states: usize,
    /// The highest number of views with a leader in any one execution.
    views: usize,
    /// The depth that was fully explored, or `None` if the search is complete.
    within: Option<u32>,
}

/// Explores up to `state_limit` states breadth-first. On a violation, returns the shortest trace that leads to it.
fn explore(steps: &mut Steps, start: &World, state_limit: usize) -> Result<Explored, String> {
    let fingerprint = |world: &World| BuildHasherDefault::<DefaultHasher>::default().hash_one(world);
    let mut seen = HashSet::from([fingerprint(start)]);
    // The predecessor of each state except the first, and the action that led from it.
    let mut edges: Vec<(u32, Action)> = Vec::new();
    let mut next = VecDeque::from([(0, 0, start.clone())]);
    let mut views = 0;
    while let Some((from, depth, world)) = next.pop_front() {
        if seen.len() >= state_limit {
            return Ok(Explored { states: seen.len(), views, within: Some(depth) });
        }
        for action in world.actions(steps) {
            let violation = match world.after(steps, action) {
                Ok(Some(after)) if seen.insert(fingerprint(&after)) => {
                    views = views.max(after.members.iter().map(|member| steps.host(*member).decided.len()).sum());
                    let violation = after.violation(steps);
                    let id = u32::try_from(edges.len() + 1).expect("the number of states fits in u32");
                    next.push_back((id, depth + 1, after));
                    violation
                }
                Ok(_) => continue,
                Err(violation) => Some(violation),
            };
            edges.push((from, action));
            if let Some(violation) = violation {
                return Err(format!("{}{violation}", trace(steps, &edges)));
            }
        }
    }
    Ok(Explored { states: seen.len(), views, within: None })
}

/// Formats the trace to the most recent state, one action per line.
fn trace(steps: &Steps, edges: &[(u32, Action)]) -> String {
    let before = |(from, _): &&(u32, Action)| edges.get((*from as usize).checked_sub(1)?);
    let line = |(_, action): &(u32, Action)| match action {
        Action::Deliver(message) => format!("{}{}\n", steps.message(*message).0, steps.message(*message).1),
        other => format!("{other:?}\n"),
    };
    let lines: Vec<String> = std::iter::successors(edges.last(), before).map(line).collect();
    lines.into_iter().rev().collect()
}

/// Explores three voters, starting with the first as leader.
fn three_voters(fault: Fault, remaining: Bounds, state_limit: usize) -> Result<Explored, String> {
    let mut steps = Steps::new(Settings::new(3, fault));
    let start = World { remaining, ..World::with_leader(&mut steps) };
    explore(&mut steps, &start, state_limit)
}

/// Explores two voters and a standby. Once promoted, the standby forms a quorum with either voter.
fn two_voters_and_a_standby(remaining: Bounds, state_limit: usize) -> Result<Explored, String> {
    let mut steps = Steps::new(Settings::new(2, Fault::None));
    let mut start = World::with_leader(&mut steps);
    start.prepare(&mut steps, Event::AddStandby);
    start.prepare(&mut steps, Event::Timer);
    explore(&mut steps, &World { remaining, ..start }, state_limit)
}

/// Returns the state limit of the large searches. `LOCKSTEP_TO_THE_END` removes it.
fn state_limit() -> usize {
    if std::env::var_os("LOCKSTEP_TO_THE_END").is_some() { usize::MAX } else { 30_000 }
}

/// Prints the result. A complete search must have reached at least `views` successive leaders.
fn report(remaining: Bounds, views: usize, explored: Result<Explored, String>) {
    let explored = explored.unwrap_or_else(|violation| panic!("{violation}"));
    let reach = explored.within.map_or("complete".to_owned(), |steps| format!("all within {steps} steps"));
    println!("{} states, {reach}, up to {} views: {remaining:?}", explored.states, explored.views);
    assert!(explored.within.is_some() || explored.views >= views, "the search did not reach {views} views");
}

/// Each replica that can lose power, with the number of views to expect. A restarted leader causes one more view.
const POWER_CUTS: [(Option<u8>, usize); 3] = [(Some(0), 3), (Some(1), 2), (Some(2), 2)];

#[test]
fn request_and_election_are_safe() {
    let remaining = Bounds { requests: 1, elections: 1, ..Bounds::default() };
    report(remaining, 2, three_voters(Fault::None, remaining, usize::MAX));
}

#[test]
fn two_requests_election_and_power_cut_are_safe() {
    for (power_cut, views) in POWER_CUTS {
        let remaining = Bounds { requests: 2, elections: 1, power_cut, ..Bounds::default() };
        report(remaining, views, three_voters(Fault::None, remaining, state_limit()));
    }
}

#[test]
fn request_and_two_elections_are_safe() {
    let remaining = Bounds { requests: 1, elections: 2, ..Bounds::default() };
    report(remaining, 3, three_voters(Fault::None, remaining, state_limit()));
}

#[test]
fn promotion_and_election_are_safe() {
    let remaining = Bounds { elections: 1, promotion: Some(STANDBY), ..Bounds::default() };
    report(remaining, 2, two_voters_and_a_standby(remaining, usize::MAX));
}

#[test]
fn promotion_request_election_and_power_cut_are_safe() {
    for (power_cut, views) in POWER_CUTS {
        let remaining = Bounds { requests: 1, elections: 1, power_cut, promotion: Some(STANDBY) };
        report(remaining, views, two_voters_and_a_standby(remaining, state_limit()));
    }
}

/// Checks that the search detects a faulty host when a follower loses power.
fn assert_detected(fault: Fault) {
    let remaining = Bounds { requests: 1, power_cut: Some(1), elections: 1, ..Bounds::default() };
    let violation = three_voters(fault, remaining, usize::MAX).expect_err("the search finds a violation");
    assert!(violation.contains("lacks"), "{violation}");
}

#[test]
fn search_detects_send_before_sync() {
    assert_detected(Fault::SendsBeforeSync);
}

#[test]
fn search_detects_lost_hard_state() {
    assert_detected(Fault::LosesHardState);
}
