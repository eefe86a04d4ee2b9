//! Tests of a value that is corrupted in memory, which only the snapshots reveal. See
//! `docs/internals/protocol.md#divergence`.

use lockstep_consensus::{ChangeRefusal, Reject};
use lockstep_engine::{Answer, EngineOptions, Event, Operation, PeerMessage, StateDoubt};
use lockstep_machine::{ChunkSizes, SpillOptions, VolumeSizes, try_reading};
use lockstep_types::kv::KvRequest;
use lockstep_types::{Change, Command, Digest, Epoch, Height, SnapshotRef};

use crate::group::byzantine::ADMIN;
use crate::group::divergence::{has_state, state};
use crate::group::{Group, slot, small_segments};

const KEY: &str = "account";

/// Returns the stored value of `key`, if the replica offers its state to clients.
fn served(group: &Group, replica: u32, key: &str) -> Option<Vec<u8>> {
    let state = group.running(replica).engine.state()?;
    try_reading(|| state.store().get(key.as_bytes()).expect("the key exists").to_vec()).ok()
}

/// Flips a bit of the value of `key` in a replica's memory, and returns the correct value.
fn flip_bit(group: &mut Group, replica: u32, key: &str) -> Vec<u8> {
    group.until("the state is idle", |group| served(group, replica, key).is_some());
    let correct = served(group, replica, key).unwrap();
    let mut wrong = correct.clone();
    *wrong.last_mut().unwrap() ^= 1;
    group.hosts.get_mut(&slot(replica)).unwrap().up.as_mut().unwrap().engine.corrupt_value(key.as_bytes(), &wrong);
    assert_eq!(served(group, replica, key), Some(wrong));
    correct
}

fn ask_for_snapshot(group: &mut Group, leader: u32) {
    group.send(leader, Operation::Command(Command::Snapshot.encode()));
}

/// Starts `voters` replicas, stores [`KEY`] and stops as many followers as the service tolerates. Returns the running
/// replicas, with the leader first, and the stopped ones.
fn bare_quorum(voters: u32, options: EngineOptions) -> (Group, Vec<u32>, Vec<u32>) {
    let mut group = Group::start_with(voters, options);
    let leader = group.leader().unwrap();
    group.put(leader, KEY.to_owned(), 8);
    group.write(30);
    group.until_quiescent();
    let mut running: Vec<u32> = (1..=voters).collect();
    running.sort_by_key(|replica| *replica != leader);
    let stopped = running.split_off(voters as usize / 2 + 1);
    stopped.iter().for_each(|replica| group.down(*replica));
    (group, running, stopped)
}

fn until_halted(group: &mut Group, replicas: &[u32]) {
    group.until("the replicas halt", |group| {
        replicas.iter().all(|replica| has_state(group, *replica, StateDoubt::Open))
    });
}

/// Waits until `replicas` serve again, and checks that none serves a wrong value in the meantime.
fn until_repaired(group: &mut Group, replicas: &[u32], correct: &[u8]) {
    group.until("the replicas serve again", |group| {
        let values: Vec<_> = replicas.iter().filter_map(|replica| served(group, *replica, KEY)).collect();
        assert!(values.iter().all(|value| value == correct), "a wrong value is served");
        values.len() == replicas.len()
    });
}

#[test]
fn replicas_with_different_snapshots_stop_and_the_correct_value_wins() {
    let sizes = VolumeSizes { page: 512, part: 1024, pack: 4096, cache: 0, gap: 1 };
    let spill =
        SpillOptions { resident_bytes: 2000, mirror_bytes: u64::MAX, recent_bytes: 1000, sizes, memory_bytes: None };
    let on_disk = EngineOptions { spill, chunks: ChunkSizes { cut: 1024, max: 4096 }, ..small_segments() };
    for options in [small_segments(), on_disk] {
        for (voters, wrong) in [(3, 0), (3, 1), (5, 0), (5, 2)] {
            let (mut group, running, stopped) = bare_quorum(voters, options.clone());
            let correct = flip_bit(&mut group, running[wrong], KEY);
            ask_for_snapshot(&mut group, running[0]);
            until_halted(&mut group, &running);
            assert!(running.iter().all(|replica| group.status(*replica).not_ready.is_some()));

            let read = group.send(running[wrong], Operation::Read(KvRequest::Get { key: KEY.into() }.encode()));
            until_repaired(&mut group, &running, &correct);
            group.until("the read is answered", |group| group.answers.contains_key(&read));
            let Answer::Read(reply) = &group.answers[&read] else { panic!("{:?}", group.answers[&read]) };
            assert!(reply.windows(8).any(|bytes| bytes == b"xxxxxxxx"), "{reply:?}");

            // No file brings the wrong value back.
            group.down(running[wrong]);
            group.up(running[wrong]);
            stopped.iter().for_each(|replica| group.up(*replica));
            until_repaired(&mut group, &Vec::from_iter(1..=voters), &correct);
        }
    }
}

#[test]
fn replica_that_restarts_from_its_wrong_snapshot_is_repaired() {
    for (restart_after_ms, restarts) in [(10, 1), (900, 1), (1_010, 1), (1_100, 1), (10, 2), (1_010, 2)] {
        for wrong in [0, 1] {
            let (mut group, mut running, _) = bare_quorum(3, small_segments());
            let correct = flip_bit(&mut group, running[wrong], KEY);
            ask_for_snapshot(&mut group, running[0]);
            until_halted(&mut group, &running);
            group.run_for_ms(restart_after_ms);
            running.swap(0, wrong);
            running[..restarts].iter().for_each(|replica| group.down(*replica));
            // The other replica discards its snapshot meanwhile, unless it is down too.
            group.run_for_ms(2_000);
            running[..restarts].iter().for_each(|replica| group.up(*replica));
            until_repaired(&mut group, &running, &correct);
            group.until("the notes are removed", |group| {
                running.iter().all(|replica| group.files(*replica, |file| file == "disputed").is_empty())
            });
        }
    }
}

#[test]
fn returning_voter_settles_the_dispute_after_the_other_side_has_gone() {
    let (mut group, running, stopped) = bare_quorum(3, small_segments());
    let correct = flip_bit(&mut group, running[1], KEY);
    ask_for_snapshot(&mut group, running[0]);
    until_halted(&mut group, &running);
    group.down(running[1]);
    group.run_for_ms(5_000);
    assert_eq!(served(&group, running[0], KEY), None, "a rebuild alone confirms nothing");
    group.up(stopped[0]);
    until_repaired(&mut group, &[running[0], stopped[0]], &correct);
}

#[test]
fn dispute_ends_soon_after_a_full_disk_has_space_again() {
    for full in [0, 1] {
        let (mut group, running, _) = bare_quorum(3, small_segments());
        let correct = flip_bit(&mut group, running[1], KEY);
        ask_for_snapshot(&mut group, running[0]);
        until_halted(&mut group, &running);
        let set_full = |group: &mut Group, is_full| group.hosts.get_mut(&slot(running[full])).unwrap().full = is_full;
        set_full(&mut group, true);
        // A pause that doubled with each attempt would have grown to 40 seconds.
        group.run_for_ms(35_000);
        assert_eq!(served(&group, running[0], KEY), None, "no snapshot can be agreed");

        set_full(&mut group, false);
        group.run_for_ms(12_000);
        for replica in &running {
            assert_eq!(served(&group, *replica, KEY).as_ref(), Some(&correct), "r{replica}, with disk {full} full");
        }
    }
}

#[test]
fn dispute_about_a_snapshot_that_a_peer_has_wanted_does_not_wait_for_the_pause_after_it() {
    let (mut group, running, _) = bare_quorum(3, small_segments());
    let correct = flip_bit(&mut group, running[1], KEY);
    let message = PeerMessage::Snapshots { kept: Vec::new(), wants_reply: false, wants_snapshot: true };
    group.deliver(running[0], Event::Peer { from: slot(running[1]), epoch: Epoch::FIRST, message });
    until_halted(&mut group, &running);

    group.run_for_ms(4_000);
    for replica in &running {
        assert_eq!(served(&group, *replica, KEY).as_ref(), Some(&correct), "r{replica}");
    }
}

#[test]
fn neither_side_counts_as_healthy_in_a_removal() {
    for wrong in [0, 1] {
        let (mut group, running, stopped) = bare_quorum(3, small_segments());
        group.change(running[0], Change::Remove { slot: slot(stopped[0]) }).unwrap();
        group.until("two voters are left", |group| group.status(running[0]).membership.settled);
        group.until_equal();
        let correct = flip_bit(&mut group, running[wrong], KEY);
        ask_for_snapshot(&mut group, running[0]);
        until_halted(&mut group, &running);
        for leaver in &running {
            let refusal = group.change(running[0], Change::Remove { slot: slot(*leaver) });
            assert!(matches!(refusal, Err(Reject::Change(ChangeRefusal::NoQuorumLeft { .. }))), "{refusal:?}");
        }
        until_repaired(&mut group, &running, &correct);
    }
}

/// Makes `from` announce another snapshot for the newest one of `to`.
fn contradict(group: &mut Group, from: u32, to: u32) {
    let block = group.manifests(to).pop().expect("there is a snapshot").block;
    let kept = vec![SnapshotRef { manifest: Digest::of(b"another"), block }];
    let message = PeerMessage::Snapshots { kept, wants_reply: false, wants_snapshot: false };
    group.deliver(to, Event::Peer { from: slot(from), epoch: Epoch::FIRST, message });
}

#[test]
fn follower_with_a_wrong_snapshot_is_not_healthy_before_it_knows() {
    let mut group = Group::start(3);
    group.write(30);
    group.until_quiescent();
    let wrong = group.follower();
    let (leader, correct) = group.leader_and_other(wrong);
    contradict(&mut group, wrong, leader);
    assert_eq!(state(&group, leader), None, "a quorum has confirmed the leader's snapshot");
    let refusal = group.change(leader, Change::Remove { slot: slot(correct) });
    assert!(matches!(refusal, Err(Reject::Change(ChangeRefusal::NoQuorumLeft { .. }))), "{refusal:?}");
    group.change(leader, Change::Remove { slot: slot(wrong) }).expect("the other two agree");
}

#[test]
fn one_byzantine_voter_cannot_stop_a_replica() {
    let mut group = Group::byzantine(small_segments());
    let mut session = group.open_session(1, ADMIN);
    // No peer confirms the snapshot.
    (2..=4).for_each(|replica| group.pause_jobs(replica, true));
    while group.status(1).snapshots.newest.is_none() {
        group.signed_puts(1, &mut session, 1);
    }
    contradict(&mut group, 4, 1);
    assert_eq!(state(&group, 1), None);
    contradict(&mut group, 3, 1);
    assert_eq!(state(&group, 1), Some(StateDoubt::Open), "one of two voters is correct");
}

#[test]
fn byzantine_replica_with_a_wrong_value_is_repaired_while_a_voter_is_down() {
    for wrong in 1..=3 {
        let mut group = Group::byzantine(small_segments());
        let mut session = group.open_session(1, ADMIN);
        let put = session.next(KvRequest::Put { key: KEY.into(), value: "1000".into() });
        group.signed(1, ADMIN, put).unwrap();
        group.until_equal();
        group.down(4);
        let correct = flip_bit(&mut group, wrong, KEY);
        let other = wrong % 3 + 1;
        let before = group.status(other).snapshots.newest.unwrap_or(Height::ZERO);
        while group.status(other).snapshots.newest.is_none_or(|newest| newest == before) {
            group.signed_puts(other, &mut session, 1);
        }
        group.until("the replica notices", |group| state(group, wrong).is_some());
        until_repaired(&mut group, &[1, 2, 3], &correct);
        assert!((1..=3).all(|replica| replica == wrong || state(&group, replica).is_none()));
    }
}
