//! Progress and traffic on links with a delay and a rate. All times are simulated.

use lockstep_bft::Message;
use lockstep_engine::{Answer, EngineOptions, Event, Operation, Token};
use lockstep_types::kv::KvRequest;
use lockstep_types::{Change, Command, Outcome};

use crate::group::byzantine::ADMIN;
use crate::group::{Group, slot};

const MB: usize = 1_000_000;
const FAST: u64 = 1_000;

fn start(mut group: Group, round_trip_ms: u64, mbit: u64) -> (Group, u32) {
    let replicas: Vec<u32> = (1..=group.genesis.voters.len() as u32).collect();
    replicas.iter().for_each(|number| group.up(*number));
    group.announce_latest_level(replicas.clone());
    group.shape(replicas.clone(), round_trip_ms, mbit);
    group.until_ready(&replicas);
    idle(&mut group, 1_500);
    let leader = group.leader().expect("the leader stays");
    (group, leader)
}

fn crash(round_trip_ms: u64, mbit: u64) -> (Group, u32) {
    let mut group = Group::stopped(3, EngineOptions::default());
    group.genesis.snapshot_bytes = 1 << 30;
    start(group, round_trip_ms, mbit)
}

fn byzantine(round_trip_ms: u64, mbit: u64) -> (Group, u32) {
    start(Group::stopped_byzantine(EngineOptions::default()), round_trip_ms, mbit)
}

fn idle(group: &mut Group, millis: u64) {
    (0..millis).for_each(|_| group.turn());
}

/// Returns the simulated milliseconds that `work` takes.
fn timed(group: &mut Group, work: impl FnOnce(&mut Group)) -> u64 {
    let began = group.now;
    work(group);
    group.now.since(began) / 1_000
}

fn put(bytes: usize) -> KvRequest {
    KvRequest::Put { key: "k".into(), value: vec![7; bytes].into() }
}

fn write(bytes: usize) -> Operation {
    Operation::Command(Command::Plain { body: put(bytes).encode() }.encode())
}

fn read() -> Operation {
    Operation::Read(KvRequest::Get { key: "other".into() }.encode())
}

fn succeed(group: &mut Group, tokens: &[Token]) {
    group.until("all are answered", |group| tokens.iter().all(|token| group.answers.contains_key(token)));
    for answer in tokens.iter().map(|token| &group.answers[token]) {
        assert!(matches!(answer, Answer::Read(_) | Answer::Outcome(Outcome::Replied { .. })), "{answer:?}");
    }
}

/// Sends one request in each of 300 milliseconds, and returns the highest latency.
fn worst_latency(group: &mut Group, at: u32, operation: &Operation) -> usize {
    let (mut tokens, mut worst) = (Vec::new(), 0);
    for _ in 0..300 {
        tokens.push(group.send(at, operation.clone()));
        group.turn();
        worst = worst.max(tokens.iter().skip_while(|token| group.answers.contains_key(token)).count());
    }
    succeed(group, &tokens);
    worst
}

#[test]
fn large_writes_fill_a_slow_link_once_and_cause_no_election() {
    for (mbit, count) in [(10, 8), (100, 16)] {
        let (mut group, leader) = crash(40, mbit);
        let view = group.status(leader).view;
        // A follower's first write must reach the leader before the link to the quorum has work.
        for (at, copies, transfers) in [(group.follower(), 3, count + 1), (leader, 2, count)] {
            group.network.bulk_bytes = 0;
            let tokens: Vec<Token> = (0..count).map(|_| group.send(at, write(MB))).collect();
            let took = timed(&mut group, |group| succeed(group, &tokens));
            assert!(took * mbit * 8 / 10 <= 8_000 * transfers as u64, "{took} ms at {mbit} Mbit/s");
            group.until_equal();
            assert_eq!((group.network.bulk_bytes / MB, group.status(leader).view), (copies * count, view));
        }
    }
}

#[test]
fn reply_to_a_forwarded_write_does_not_wait_behind_the_next_block() {
    const IN_FLIGHT: usize = 2;
    const WRITES: usize = 20;
    const TRANSFER_MS: u64 = 320;
    let (mut group, _) = crash(40, 10);
    let follower = group.follower();
    let took = timed(&mut group, |group| {
        let mut tokens = Vec::new();
        let mut answered = 0;
        while answered < WRITES {
            tokens.resize_with(IN_FLIGHT, || group.send(follower, write(400_000)));
            group.turn();
            tokens.retain(|token| !group.answers.contains_key(token));
            answered += IN_FLIGHT - tokens.len();
        }
    });
    // A write crosses the link twice. Waiting for the other client's block would make that three times.
    assert!(took < (WRITES / IN_FLIGHT) as u64 * 3 * TRANSFER_MS, "{took} ms");
}

#[test]
fn reads_do_not_wait_behind_blocks() {
    let (mut group, leader) = crash(40, 2);
    let large = group.send(leader, write(MB));
    idle(&mut group, 10);
    let reads = [leader, group.follower()].map(|at| group.send(at, read()));
    assert!(timed(&mut group, |group| succeed(group, &reads)) < 400);
    assert!(timed(&mut group, |group| succeed(group, &[large])) > 3_000);
}

#[test]
fn requests_under_load_take_one_round_trip_at_the_leader_and_two_at_a_follower() {
    let (mut group, leader) = crash(60, FAST);
    for (at, limit) in [(leader, 69), (group.follower(), 132)] {
        for operation in [read(), write(10)] {
            let worst = worst_latency(&mut group, at, &operation);
            assert!(worst <= limit, "{worst} ms for {operation:?}");
        }
    }
}

#[test]
fn distant_voters_elect_a_leader_and_replace_it() {
    for round_trip_ms in [600, 1_000] {
        let (mut group, leader) = crash(round_trip_ms, FAST);
        let (view, follower) = (group.status(leader).view, group.follower());
        let tokens = [write(10), read()].map(|operation| group.send(follower, operation));
        succeed(&mut group, &tokens);
        assert_eq!(group.status(leader).view, view);

        group.down(leader);
        let took = timed(&mut group, |group| group.until("there is a leader", |group| group.leader().is_some()));
        assert!(took < 10 * round_trip_ms, "{took} ms");
        group.write(1);
    }
}

#[test]
fn timeout_allows_for_a_distant_voter_until_its_removal_is_committed() {
    let (mut group, leader) = crash(1_000, FAST);
    let view = group.status(leader).view;
    // The second removal needs the vote of the replica that it removes.
    for follower in (1..=3).filter(|number| *number != leader) {
        group.change(leader, Change::Remove { slot: slot(follower) }).unwrap();
        idle(&mut group, 900);
        let timeout = group.status(leader).election_timeout_us;
        assert!(timeout > 2_000_000, "{timeout} µs");
        let token = group.send(leader, write(10));
        succeed(&mut group, &[token]);
        assert_eq!(group.status(leader).view, view);
    }
}

#[test]
fn timeout_follows_a_change_of_the_round_trip_without_an_election() {
    let (mut group, leader) = crash(0, FAST);
    let view = group.status(leader).view;
    for (round_trip_ms, seconds) in [(600, 2), (0, 0)] {
        group.shape(1..=3, round_trip_ms, FAST);
        idle(&mut group, 5_000);
        let status = group.status(leader);
        assert_eq!((status.view, status.election_timeout_us / 1_000_000), (view, seconds));
    }
    assert_eq!(group.status(leader).election_timeout_us, group.options.consensus.election);
}

#[test]
fn slow_follower_delays_nobody_and_catches_up() {
    let (mut group, leader) = crash(0, FAST);
    let (view, slow) = (group.status(leader).view, group.follower());
    group.shape([slow], 300, 5);
    idle(&mut group, 1_500);
    assert!(timed(&mut group, |group| group.write_values(40, MB / 10)) < 400);
    assert!(worst_latency(&mut group, leader, &write(10)) < 10);
    let (_, near) = group.leader_and_other(slow);
    assert_eq!(group.status(near).election_timeout_us, group.options.consensus.election);
    group.until_equal();
    assert_eq!((group.network.bulk_bytes / MB, group.status(leader).view), (2 * 4, view));
}

#[test]
fn slow_disks_on_a_fast_network_get_a_full_window() {
    let (mut group, leader) = crash(0, 10 * FAST);
    let head = group.status(leader).head;
    group.hosts.values_mut().for_each(|host| host.stalled = true);
    for _ in 0..6 {
        group.send(leader, write(MB));
        idle(&mut group, 100);
    }
    assert_eq!(group.status(leader).head.above(head), 6);
}

#[test]
fn transfer_to_a_slow_follower_ends_soon_after_its_death() {
    let (mut group, leader) = crash(0, FAST);
    let slow = group.follower();
    group.shape([slow], 0, 1);
    group.write_values(1, MB);
    idle(&mut group, 4_000);
    group.deliver(leader, Event::HandOver(Some(slot(slow))));
    group.down(slow);
    assert!(timed(&mut group, |group| group.write(1)) < 2_000);
}

#[test]
fn returning_follower_fetches_each_block_once() {
    let (mut group, _) = crash(40, FAST);
    let follower = group.follower();
    group.down(follower);
    group.write_values(8, MB);
    group.up(follower);
    group.shape([follower], 40, 10);
    group.network.bulk_bytes = 0;
    group.until_equal();
    assert_eq!(group.network.bulk_bytes / MB, 8);
}

#[test]
fn byzantine_leader_stays_while_it_delivers_large_blocks() {
    for (mbit, is_forwarded) in [(4, false), (10, false), (10, true), (100, true)] {
        let (mut group, leader) = byzantine(40, mbit);
        let (at, copies) = if is_forwarded { (group.follower(), 4) } else { (leader, 3) };
        let (mut session, view) = (group.open_session(at, ADMIN), group.status(leader).view);
        let frames = [(); 6].map(|()| group.frame(ADMIN, &[session.next(put(MB))]));
        let tokens = frames.map(|frame| group.submit(at, &frame));
        let took = timed(&mut group, |group| {
            // A small request makes every voter wait for a block.
            idle(group, 10);
            group.open_session(leader % 4 + 1, ADMIN);
            for token in tokens {
                assert!(matches!(group.outcomes(at, token).unwrap()[..], [Outcome::Replied { .. }]));
            }
        });
        // The leader's links have nothing to carry until the first frame has reached it.
        let took = took - if is_forwarded { 20 + 8_000 / mbit } else { 0 };
        assert!(took * mbit / 2 <= 6 * 8_000, "{took} ms at {mbit} Mbit/s");
        // Each follower tests its links to the two others.
        let sent = group.network.bulk_bytes / MB;
        assert!(sent <= 6 * copies + 3 * 2, "{sent} MB at {mbit} Mbit/s");
        assert_eq!(group.status(leader).view, view);
    }
}

#[test]
fn distant_byzantine_voters_keep_their_leader_until_it_fails() {
    let (mut group, leader) = byzantine(1_000, FAST);
    let (view, follower) = (group.status(leader).view, group.follower());
    let mut session = group.open_session(follower, ADMIN);
    group.signed_puts(follower, &mut session, 2);
    assert_eq!(group.status(leader).view, view);
    group.down(leader);
    group.signed_puts(follower, &mut session, 1);
}

#[test]
fn byzantine_leader_gains_no_time_by_feigning_a_slow_link() {
    let (mut group, leader) = byzantine(2, FAST);
    let follower = group.follower();
    group.network.liar = Some(slot(leader));
    idle(&mut group, 3_000);
    group.byzantine.drops = Some(|message| matches!(message, Message::Proposal(it) if it.signed.ballot.round == 0));
    assert!(timed(&mut group, |group| _ = group.open_session(follower, ADMIN)) < 1_000);
    assert_ne!(group.status(follower).view.leader, slot(leader));
}
