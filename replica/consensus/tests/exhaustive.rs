//! Every state that a few replicas can reach, within bounds: the real rules, a network that delivers in any order, twice or
//! never, disks that write when they like, power cuts, leaders that are given up, one change of membership.
//!
//! Checked in each state: one block per height is committed, and stays; what a majority acknowledged in its view, or a leader
//! took for committed, is on the chain of every leader of a later view; one chain a view; and the rules' own assertions.
//! What a majority acknowledged is counted from what was sent and written, not asked of the rules.
//!
//! # Why a search of our own, and not stateright
//!
//! What makes the states few is how they are compared and stepped. A clock counts by what is still to come, so two
//! moments make one state. A message that should change nothing any more is tried once, and taken away if it does not.
//! And a replica is pure: what an event does to it is worked out once (`steps`), which is most of the speed. States are
//! told apart by 64 bits of a hash.
//!
//! # How the bounds are kept small
//!
//! - The network is a set that only grows: a message may arrive at any time, again, or never, and none of that is a choice
//!   that needs a state.
//! - Each replica has a clock of its own, which moves only to let a timer run out.
//! - A disk writes all that is queued, or the power fails with any part of it written. Whose power will fail is
//!   chosen before, a search each; all other disks write at once, since a slow one does nothing there that a slow network does not.
//!
//! # What is not explored
//!
//! Questions that promise nothing, whether to leave a view and for blocks, have their answers at once: none is late. Snapshots
//! and reads are left out. In an ordinary test run the large searches end at a number of states, nearest first, and say how many
//! steps they reached; `make exhaustive` takes each to its end.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use lockstep_types::Slot;

#[path = "exhaustive/host.rs"]
mod host;
#[path = "exhaustive/steps.rs"]
mod steps;
#[path = "exhaustive/world.rs"]
mod world;

use host::{Event, Fault, Setting};
use steps::Steps;
use world::{Action, Bounds, World};

/// Of two voters.
const STANDBY: Slot = Slot::new(3);

#[derive(Debug)]
struct Explored {
    states: usize,
    /// The most views that had a leader on the way to one state.
    views: usize,
    /// All states within so many steps were explored; none: all that there are.
    within: Option<u32>,
}

/// Explores what can follow, nearest first, up to so many states. Fails with the shortest way to a violation.
fn explore(steps: &mut Steps, start: &World, most: usize) -> Result<Explored, String> {
    let print = |world: &World| BuildHasherDefault::<DefaultHasher>::default().hash_one(world);
    let mut seen = HashSet::from([print(start)]);
    // How each state but the first was reached: from which, and by what.
    let mut ways: Vec<(u32, Action)> = Vec::new();
    let mut next = VecDeque::from([(0, 0, start.clone())]);
    let mut views = 0;
    while let Some((from, depth, world)) = next.pop_front() {
        if seen.len() >= most {
            return Ok(Explored { states: seen.len(), views, within: Some(depth) });
        }
        for action in world.actions(steps) {
            let wrong = match world.after(steps, action) {
                Ok(Some(after)) if seen.insert(print(&after)) => {
                    views = views.max(after.members.iter().map(|member| steps.host(*member).decided.len()).sum());
                    let wrong = after.violation(steps);
                    next.push_back((u32::try_from(ways.len() + 1).expect("memory ends before"), depth + 1, after));
                    wrong
                }
                Ok(_) => continue,
                Err(wrong) => Some(wrong),
            };
            ways.push((from, action));
            if let Some(wrong) = wrong {
                return Err(format!("{}{wrong}", way(steps, &ways)));
            }
        }
    }
    Ok(Explored { states: seen.len(), views, within: None })
}

/// What happened on the way to the last state, a line each.
fn way(steps: &Steps, ways: &[(u32, Action)]) -> String {
    let before = |(from, _): &&(u32, Action)| ways.get((*from as usize).checked_sub(1)?);
    let line = |(_, action): &(u32, Action)| match action {
        Action::Deliver(letter) => format!("{}{}\n", steps.letter(*letter).0, steps.letter(*letter).1),
        other => format!("{other:?}\n"),
    };
    let lines: Vec<String> = std::iter::successors(ways.last(), before).map(line).collect();
    lines.into_iter().rev().collect()
}

/// Three voters, the first of which leads.
fn three_voters(fault: Fault, left: Bounds, most: usize) -> Result<Explored, String> {
    let mut steps = Steps::new(Setting::new(3, fault));
    let start = World { left, ..World::led(&mut steps) };
    explore(&mut steps, &start, most)
}

/// Two voters and a standby that is about to become the third: afterwards it makes a quorum with either.
fn two_voters_and_a_standby(left: Bounds, most: usize) -> Result<Explored, String> {
    let mut steps = Steps::new(Setting::new(2, Fault::None));
    let mut start = World::led(&mut steps);
    start.prepare(&mut steps, Event::AddStandby);
    start.prepare(&mut steps, Event::Timer);
    explore(&mut steps, &World { left, ..start }, most)
}

/// States of a large search at most: as many as an ordinary test run has time for, or all with `LOCKSTEP_TO_THE_END`.
fn most() -> usize {
    if std::env::var_os("LOCKSTEP_TO_THE_END").is_some() { usize::MAX } else { 30_000 }
}

/// Says what was explored. Who came to the end must have seen so many views, each with a leader, one after the other.
fn report(left: Bounds, views: usize, explored: Result<Explored, String>) {
    let explored = explored.unwrap_or_else(|wrong| panic!("{wrong}"));
    let reach = explored.within.map_or("to the end".to_owned(), |steps| format!("all within {steps} steps"));
    println!("{} states, {reach}, up to {} views: {left:?}", explored.states, explored.views);
    assert!(explored.within.is_some() || explored.views >= views, "it never came to {views} views");
}

/// The power of each replica in turn, and the views that there can be then: a leader that comes back calls for one more.
const POWER_CUTS: [(Option<u8>, usize); 3] = [(Some(0), 3), (Some(1), 2), (Some(2), 2)];

#[test]
fn request_and_a_new_leader_are_safe_to_the_end() {
    let left = Bounds { requests: 1, departures: 1, ..Bounds::default() };
    report(left, 2, three_voters(Fault::None, left, usize::MAX));
}

#[test]
fn two_requests_a_new_leader_and_a_power_cut_are_safe() {
    for (power_cut, views) in POWER_CUTS {
        let left = Bounds { requests: 2, departures: 1, power_cut, ..Bounds::default() };
        report(left, views, three_voters(Fault::None, left, most()));
    }
}

#[test]
fn request_and_two_new_leaders_are_safe() {
    let left = Bounds { requests: 1, departures: 2, ..Bounds::default() };
    report(left, 3, three_voters(Fault::None, left, most()));
}

#[test]
fn third_voter_and_a_new_leader_are_safe_to_the_end() {
    let left = Bounds { departures: 1, promotion: Some(STANDBY), ..Bounds::default() };
    report(left, 2, two_voters_and_a_standby(left, usize::MAX));
}

#[test]
fn third_voter_a_request_a_new_leader_and_a_power_cut_are_safe() {
    for (power_cut, views) in POWER_CUTS {
        let left = Bounds { requests: 1, departures: 1, power_cut, promotion: Some(STANDBY) };
        report(left, views, two_voters_and_a_standby(left, most()));
    }
}

/// What a host does wrong is found, when the power of a follower fails.
fn found_out(fault: Fault) {
    let left = Bounds { requests: 1, power_cut: Some(1), departures: 1, ..Bounds::default() };
    let wrong = three_voters(fault, left, usize::MAX).expect_err("a power cut takes back what was said");
    assert!(wrong.contains("lacks"), "{wrong}");
}

#[test]
fn promise_that_is_sent_before_the_disk_has_it_is_found_out() {
    found_out(Fault::Hasty);
}

#[test]
fn promise_that_a_power_cut_takes_is_found_out() {
    found_out(Fault::Forgetful);
}
