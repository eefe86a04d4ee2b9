//! Degraded replicas in situations that the simulator's runs with `--pauses` do not have. All times are simulated.

use lockstep_consensus::RoleName;
use lockstep_engine::{Answer, Bottleneck, EngineOptions, Event, Operation, Refusal, Token};
use lockstep_types::kv::KvRequest;
use lockstep_types::{Command, NotReadyCode};

use crate::group::{Group, machine, slot};

const FAST: u64 = 1_000;

/// Starts three voters that run their blocks in tasks and measure their links. Returns the leader too.
fn start() -> (Group, u32) {
    let (mut group, _) = machine::start();
    group.shape(1..=3, 0, FAST);
    group.run_for_ms(1_000);
    let leader = group.leader().expect("the leader stays");
    (group, leader)
}

fn write(bytes: usize) -> Operation {
    let body = KvRequest::Put { key: "k".into(), value: vec![7; bytes].into() }.encode();
    Operation::Command(Command::Plain { body }.encode())
}

/// Sends a write every 100 ms.
fn load(group: &mut Group, at: u32, seconds: u64) -> Vec<Token> {
    let send = |_| {
        let token = group.send(at, write(10));
        group.run_for_ms(100);
        token
    };
    (0..10 * seconds).map(send).collect()
}

fn bottleneck(group: &Group, number: u32) -> Option<Bottleneck> {
    group.status(number).degradation.map(|degradation| degradation.bottleneck)
}

#[test]
fn block_that_is_slow_everywhere_moves_no_leader() {
    let (mut group, leader) = start();
    let view = group.status(leader).view;
    (1..=3).for_each(|number| group.pause_task(number, true));
    group.send(leader, write(10));
    group.run_for_ms(6_000);
    // The leader needs half as long again as the others.
    (1..=3).for_each(|number| group.pause_task(number, number == leader));
    group.run_for_ms(3_000);
    assert_eq!((group.status(leader).view, bottleneck(&group, leader)), (view, None));
}

#[test]
fn follower_whose_execution_hangs_is_not_ready_until_it_resumes() {
    let (mut group, leader) = start();
    let follower = group.follower();
    group.pause_task(follower, true);
    group.send(leader, write(10));
    group.run_for_ms(4_000);
    let status = group.status(follower);
    assert_eq!((status.not_ready_code, status.refuses_reads), (Some(NotReadyCode::Lagging), true));
    assert_eq!(bottleneck(&group, follower), Some(Bottleneck::Execution));

    group.pause_task(follower, false);
    group.run_for_ms(1_500);
    assert_eq!(group.status(follower).not_ready, None);
    // Its history does not make it pass leadership on.
    group.deliver(leader, Event::HandOver(Some(slot(follower))));
    group.run_for_ms(3_000);
    assert_eq!((group.leader(), bottleneck(&group, follower)), (Some(follower), None));
}

#[test]
fn former_leader_whose_execution_hangs_keeps_no_client_waiting() {
    let (mut group, leader) = start();
    let follower = group.follower();
    group.pause_task(leader, true);
    let tokens = [leader, follower].map(|at| group.send(at, write(10)));
    group.run_for_ms(4_000);
    assert!(group.leader().is_some_and(|new| new != leader));
    // Without a session, the writes cannot be sent again.
    for token in tokens {
        let answer = group.answers.get(&token);
        assert!(matches!(answer, Some(Answer::Refused(Refusal::LeaderLost))), "{answer:?}");
    }
}

#[test]
fn only_follower_does_not_slow_the_leader_down() {
    let (mut group, leader) = start();
    let slow = group.follower();
    let (_, other) = group.leader_and_other(slow);
    group.down(other);
    for _ in 0..10 {
        group.pause_task(slow, true);
        let tokens = load(&mut group, leader, 1);
        assert!(tokens.iter().all(|token| group.answers.contains_key(token)));
        group.finish_task(slow);
    }
}

#[test]
fn leader_whose_disk_hangs_before_its_first_block_is_replaced() {
    let (mut group, old) = start();
    let next = group.follower();
    group.deliver(old, Event::HandOver(Some(slot(next))));
    group.until("the view begins", |group| group.status(next).role == RoleName::Leader);
    group.hosts.get_mut(&slot(next)).unwrap().stalled = true;
    load(&mut group, old, 5);
    let tokens = load(&mut group, old, 1);
    assert!(tokens.iter().all(|token| group.answers.contains_key(token)));
    assert_ne!(group.status(old).leader, Some(slot(next)));
}

#[test]
fn leader_stays_behind_a_slow_link_only_if_an_admin_has_put_it_there() {
    let (mut group, distant) = start();
    group.shape([distant], 200, FAST);
    group.run_for_ms(8_000);
    let near = group.leader().expect("there is a leader");
    assert_ne!(near, distant);
    assert_eq!(bottleneck(&group, distant), Some(Bottleneck::Link));

    group.run_for_ms(25_000);
    group.deliver(near, Event::HandOver(Some(slot(distant))));
    // This is longer than the wait after the first hand-over.
    group.run_for_ms(45_000);
    assert_eq!(group.leader(), Some(distant));

    group.shape([distant], 480, FAST);
    group.run_for_ms(8_000);
    assert!(group.leader().is_some_and(|leader| leader != distant), "the link has become slower again");
}

#[test]
fn accepted_distance_hides_no_other_fault() {
    let (mut group, distant) = start();
    group.shape([distant], 400, FAST);
    group.run_for_ms(35_000);
    let near = group.leader().expect("there is a leader");
    group.deliver(near, Event::HandOver(Some(slot(distant))));
    group.run_for_ms(5_000);
    assert_eq!(group.leader(), Some(distant));

    group.pause_task(distant, true);
    load(&mut group, near, 6);
    assert!(group.leader().is_some_and(|leader| leader != distant));
    assert_eq!(bottleneck(&group, distant), Some(Bottleneck::Execution));
}

#[test]
fn leader_that_hangs_after_a_block_that_was_slow_everywhere_hands_over() {
    let (mut group, leader) = start();
    let follower = group.follower();
    (1..=3).for_each(|number| group.pause_task(number, true));
    group.send(leader, write(10));
    group.run_for_ms(9_000);
    (1..=3).for_each(|number| group.pause_task(number, false));
    group.run_for_ms(1_000);
    assert_eq!(group.leader(), Some(leader));

    group.pause_task(leader, true);
    group.send(follower, write(10));
    group.run_for_ms(5_000);
    assert!(group.leader().is_some_and(|next| next != leader));
}

/// Keeps this many writes in flight for `millis`, and returns the longest latency of the last second in milliseconds.
fn saturate(group: &mut Group, at: u32, (in_flight, bytes): (usize, usize), millis: u64) -> u64 {
    let end = group.now.plus(millis * 1_000);
    let mut sent = Vec::new();
    let mut longest = 0;
    while group.now < end {
        sent.retain(|(token, _)| group.answers.remove(token).is_none());
        while sent.len() < in_flight {
            sent.push((group.send(at, write(bytes)), group.now));
        }
        if end.since(group.now) < 1_000_000 {
            longest = longest.max(group.now.since(sent[0].1) / 1_000);
        }
        group.run_for_ms(10);
    }
    longest
}

#[test]
fn loaded_leader_hands_over_if_only_its_own_links_are_slow() {
    // A low rate with a short round trip, and a long round trip that the data in transit could explain.
    for (round_trip_ms, mbit, load) in [(0, 1, (1, 100_000)), (0, 1, (30, 4_000)), (400, FAST, (8, 40_000))] {
        let (mut group, slow) = start();
        let follower = group.follower();
        group.shape([slow], round_trip_ms, mbit);
        let latency = saturate(&mut group, follower, load, 10_000);
        assert!(group.leader().is_some_and(|leader| leader != slow), "{mbit} Mbit/s");
        assert!(latency < 100, "{latency} ms at {mbit} Mbit/s");
    }
}

#[test]
fn leader_that_fills_the_queues_of_a_slow_network_stays() {
    for (mbit, bytes) in [(1, 2_000), (10, 2_000), (10, 400_000)] {
        let mut group = Group::stopped(3, EngineOptions::default());
        group.genesis.snapshot_bytes = 1 << 40;
        (1..=3).for_each(|number| group.up(number));
        group.shape(1..=3, 2, mbit);
        group.until_ready(&[1, 2, 3]);
        group.run_for_ms(1_000);
        let leader = group.leader().expect("the leader stays");
        let view = group.status(leader).view;
        // These writes keep a queue of a quarter of a second, or else two of them are in flight.
        let in_flight = (mbit as usize * 1_000_000 / 8 / 4 / bytes).max(2);
        let mut tokens = Vec::new();
        for _ in 0..7_000 {
            tokens.retain(|token| group.answers.remove(token).is_none());
            while tokens.len() < in_flight {
                tokens.push(group.send(leader, write(bytes)));
            }
            group.turn();
        }
        assert_eq!((group.status(leader).view, bottleneck(&group, leader)), (view, None), "{mbit} Mbit/s, {bytes} B");
    }
}
