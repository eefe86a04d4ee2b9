//! Tests of the automatic quota, and of the leader's reactions to disks that run out of space.

use std::num::NonZeroU64;

use bytes::Bytes;
use lockstep_engine::{
    Answer, DiskLevel, EngineOptions, Event, Operation, PeerMessage, Refusal, ReplicaCapacity, Resources, SpaceReport,
};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{Command, FailureCode, FeatureLevel, Outcome};

use crate::group::{Group, machine, slot};

const MIB: u64 = 1 << 20;
const SEGMENT_BYTES: u64 = 256 << 10;
/// A host with a capacity of 1 MiB.
const SMALL: Resources = Resources { memory_bytes: Some(MIB / 32), ..LARGE };
/// A host with a capacity of 10 MiB.
const LARGE: Resources = Resources {
    memory_bytes: Some(10 * MIB / 32),
    disk_total_bytes: 1 << 30,
    disk_free_bytes: 1 << 30,
    active_segment: u64::MAX,
    spare_segments: 0,
    free_inodes: None,
};
/// A host that has only its reserve left.
const FULL: Resources = Resources { disk_free_bytes: 2 * SEGMENT_BYTES, ..LARGE };

/// Starts a group of three whose members have announced `level` to each other.
fn group_of(level: FeatureLevel) -> Group {
    let wal = lockstep_wal::Options { segment_bytes: SEGMENT_BYTES };
    let options = EngineOptions { wal, block_bytes: 128 << 10, ..EngineOptions::default() };
    let mut group = Group::stopped(3, options);
    group.genesis.snapshot_bytes = 1 << 30;
    (1..=3).for_each(|number| group.up(number));
    group.until("there is a leader", |group| group.leader().is_some());
    announce(&mut group, level);
    group
}

fn announce(group: &mut Group, level: FeatureLevel) {
    for (at, peer) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
        group.deliver(at, Event::PeerConnected(slot(peer), level.into()));
    }
}

/// Runs for `milliseconds` while one follower measures `resources` and the others are large.
fn measure(group: &mut Group, resources: Resources, milliseconds: u64) {
    let follower = group.follower();
    for _ in 0..milliseconds / 100 {
        (1..=3).for_each(|at| group.deliver(at, Event::Measured(if at == follower { resources } else { LARGE })));
        group.run_for_ms(100);
    }
}

/// Runs for `milliseconds` while all replicas measure `resources`.
fn measure_all(group: &mut Group, resources: Resources, milliseconds: u64) {
    for _ in 0..milliseconds / 100 {
        (1..=3).for_each(|at| group.deliver(at, Event::Measured(resources)));
        group.run_for_ms(100);
    }
}

fn put(key: u32) -> Bytes {
    KvRequest::Put { key: key.to_string().into(), value: vec![b'x'; 50_000].into() }.encode()
}

fn delete(key: u32) -> Bytes {
    KvRequest::Delete { key: key.to_string().into() }.encode()
}

fn plain(body: Bytes) -> Operation {
    Operation::Command(Command::Plain { body }.encode())
}

fn ask(group: &mut Group, command: Command) -> Answer {
    group.ask(group.follower(), Operation::Command(command.encode()))
}

fn failed(code: FailureCode) -> Answer {
    Answer::Outcome(Outcome::Failed { failure: code.into() })
}

fn replied(reply: &KvReply) -> Answer {
    Answer::Outcome(Outcome::Replied { reply: reply.encode() })
}

/// Writes these keys and returns how many were accepted.
fn fill(group: &mut Group, keys: std::ops::Range<u32>) -> usize {
    let answers = keys.map(|key| ask(group, Command::Plain { body: put(key) }));
    answers.filter(|answer| *answer != failed(FailureCode::QuotaExceeded)).count()
}

#[test]
fn smallest_voter_sets_the_quota_once_the_state_approaches_it() {
    let mut group = group_of(FeatureLevel::LATEST);
    measure(&mut group, SMALL, 100);
    fill(&mut group, 0..1);
    let status = group.status(group.leader().unwrap());
    assert_eq!((status.feature_level, status.usage.quota_bytes), (FeatureLevel::BASE, Some(MIB)));

    // The leader has applied none of these writes when it proposes most of them.
    let leader = group.leader().unwrap();
    let tokens: Vec<_> = (1..30).map(|key| group.send(leader, plain(put(key)))).collect();
    group.until("all are answered", |group| tokens.iter().all(|token| group.answers.contains_key(token)));
    assert_eq!(group.status(leader).machine.keys, 20);

    assert_eq!(ask(&mut group, Command::Plain { body: delete(0) }), replied(&KvReply::Deleted));
    assert_eq!(fill(&mut group, 30..32), 1);
    measure(&mut group, LARGE, 100);
    assert_eq!((fill(&mut group, 32..34), group.status(leader).usage.quota_bytes), (2, Some(10 * MIB)));
}

#[test]
fn upgraded_service_above_its_capacity_can_still_grow() {
    let mut group = group_of(FeatureLevel::MACHINES);
    assert_eq!(fill(&mut group, 0..23), 23);
    measure_all(&mut group, SMALL, 100);
    assert_eq!(ask(&mut group, Command::Plain { body: put(23) }), replied(&KvReply::Written { version: 1 }));
    announce(&mut group, FeatureLevel::LATEST);
    measure(&mut group, SMALL, 100);
    assert_eq!(fill(&mut group, 24..32), 5, "the state may grow by a quarter");
}

/// Restarts two members and leaves the third down. Returns the leader, which has never heard from the third.
fn restart_without_third(group: &mut Group) -> u32 {
    (1..=3).for_each(|number| group.down(number));
    (1..=2).for_each(|number| group.up(number));
    group.until("there is a leader", |group| group.leader().is_some());
    for (at, peer) in [(1, 2), (2, 1)] {
        group.deliver(at, Event::PeerConnected(slot(peer), FeatureLevel::LATEST.into()));
        group.deliver(at, Event::Measured(SMALL));
    }
    group.run_for_ms(100);
    group.leader().unwrap()
}

#[test]
fn leader_enforces_the_quota_itself_while_a_member_is_silent() {
    let mut group = group_of(FeatureLevel::LATEST);
    let leader = restart_without_third(&mut group);
    let tokens: Vec<_> = (0..30).map(|key| group.send(leader, plain(put(key)))).collect();
    group.until("all are answered", |group| tokens.iter().all(|token| group.answers.contains_key(token)));
    let status = group.status(leader);
    assert_eq!(status.machine.keys, 22, "the last block of two puts crosses the quota");
    assert_eq!((status.feature_level, status.usage.quota_bytes), (FeatureLevel::BASE, Some(MIB)));

    assert_eq!(group.ask(3 - leader, plain(put(30))), Answer::Refused(Refusal::Overloaded));
    (0..2).for_each(|key| assert_eq!(group.ask(leader, plain(delete(key))), replied(&KvReply::Deleted)));
    assert_eq!(group.ask(leader, plain(put(30))), replied(&KvReply::Written { version: 1 }));
}

#[test]
fn state_above_its_capacity_can_grow_by_a_quarter_while_a_member_is_silent() {
    let mut group = group_of(FeatureLevel::BASE);
    fill(&mut group, 0..22);
    let leader = restart_without_third(&mut group);
    let answers = (22..32).map(|key| group.ask(leader, plain(put(key))));
    assert_eq!(answers.filter(|answer| *answer != Answer::Refused(Refusal::Overloaded)).count(), 6);
}

#[test]
fn silent_member_does_not_keep_the_quota_out_of_the_log_at_level_2() {
    let mut group = group_of(FeatureLevel::LATEST);
    ask(&mut group, Command::Idempotent { key: "key".into(), body: put(0) });
    let leader = restart_without_third(&mut group);
    (1..20).for_each(|key| _ = group.ask(leader, plain(put(key))));
    assert_eq!(group.ask(leader, plain(put(20))), failed(FailureCode::QuotaExceeded));
}

#[test]
fn explicit_quota_raises_the_level() {
    let mut group = group_of(FeatureLevel::LATEST);
    ask(&mut group, Command::SetQuota { bytes: NonZeroU64::new(120_000) });
    assert_eq!(fill(&mut group, 0..3), 2);
    let usage = group.status(group.leader().unwrap()).usage;
    assert_eq!((usage.quota_bytes, usage.quota_automatic), (Some(120_000), false));
}

#[test]
fn tight_disk_gets_one_snapshot_and_compacts_up_to_it() {
    let mut group = group_of(FeatureLevel::LATEST);
    (0..12).for_each(|_| _ = fill(&mut group, 0..1));
    measure(&mut group, Resources { disk_free_bytes: 4 * SEGMENT_BYTES, ..LARGE }, 3_000);
    let status = group.status(group.follower());
    assert_eq!((status.snapshots.counters.taken, status.snapshots.log_begins_above), (1, status.head));
    assert_eq!(status.feature_level, FeatureLevel::BASE);
}

#[test]
fn write_waits_for_space_that_is_freed_soon() {
    let mut group = group_of(FeatureLevel::LATEST);
    measure(&mut group, FULL, 100);
    let token = group.send(group.follower(), plain(put(0)));
    measure(&mut group, FULL, 1_000);
    assert_eq!(group.answers.get(&token), None);
    measure(&mut group, LARGE, 100);
    assert_eq!(group.answers.get(&token), Some(&replied(&KvReply::Written { version: 1 })));
}

#[test]
fn held_writes_are_an_outage_for_timers_and_for_the_status() {
    let (mut group, _) = machine::start();
    group.announce_latest_level(1..=3);
    let leader = group.leader().unwrap();
    group.ask(leader, machine::plain(machine::SET_TIMER));
    // A voter reports so while it writes the snapshot that will free its disk.
    let report = |group: &mut Group, writable_bytes| {
        let head = group.status(leader).head;
        let capacity = ReplicaCapacity { state_bytes: 1 << 30, table_bytes: 1 << 30 };
        let report = SpaceReport { capacity, head, writable_bytes, level: DiskLevel::Normal, wants_snapshot: None };
        let (from, epoch) = (slot(group.follower()), group.status(leader).epoch);
        group.deliver(leader, Event::Peer { from, epoch, message: PeerMessage::Space(report) });
        group.run_for_ms(100);
    };
    report(&mut group, 0);
    let renewal = group.send(leader, machine::plain(machine::SET_TIMER));
    (0..35).for_each(|_| report(&mut group, 0));
    assert_eq!((group.answers.get(&renewal), group.topics(leader)), (None, Vec::new()));
    assert!(group.status(leader).symptoms.held_for >= Some(3_000_000));

    report(&mut group, u64::MAX);
    assert!(matches!(group.answers[&renewal], Answer::Outcome(Outcome::Replied { .. })));
    assert_eq!((group.status(leader).symptoms.held_for, group.topics(leader)), (None, Vec::new()));

    // The timer also continues after a hold during which no request arrived.
    (0..20).for_each(|_| report(&mut group, 0));
    report(&mut group, u64::MAX);
    group.until("the timer fires", |group| group.topics(leader) == ["fired"]);
}

#[test]
fn full_disk_accepts_only_deletes_and_keeps_other_writes_out_of_the_log() {
    let mut group = group_of(FeatureLevel::LATEST);
    fill(&mut group, 0..1);
    measure_all(&mut group, FULL, 2_200);
    assert!(group.status(group.follower()).usage.disk_low);
    let Answer::Outcome(Outcome::SessionOpened { session }) = ask(&mut group, Command::OpenSession { nonce: [1; 16] })
    else {
        panic!("the session opens");
    };
    let execute = |sequence, body| Command::Execute { session, sequence, acknowledged: 0, body };
    for command in
        [Command::Plain { body: put(0) }, Command::Idempotent { key: "key".into(), body: put(0) }, execute(1, put(0))]
    {
        assert_eq!(ask(&mut group, command), failed(FailureCode::DiskFull));
    }
    assert_eq!(ask(&mut group, execute(2, delete(0))), replied(&KvReply::Deleted));
    measure(&mut group, LARGE, 100);
    assert_eq!(ask(&mut group, execute(3, put(0))), replied(&KvReply::Written { version: 1 }));
}

#[test]
fn full_disk_declines_writes_while_a_member_has_no_quotas() {
    let mut group = group_of(FeatureLevel::MACHINES);
    let leader = group.leader().unwrap();
    for _ in 0..22 {
        group.deliver(leader, Event::Measured(FULL));
        group.run_for_ms(100);
    }
    for at in [leader, group.follower()] {
        assert_eq!(group.ask(at, plain(put(0))), Answer::Refused(Refusal::Overloaded));
        assert_eq!(group.ask(at, plain(delete(0))), replied(&KvReply::Missing));
    }
}

#[test]
fn one_full_disk_only_pauses_writes_if_the_others_have_space() {
    let mut group = group_of(FeatureLevel::LATEST);
    measure(&mut group, FULL, 2_200);
    assert!(group.status(group.follower()).usage.disk_low);
    assert_eq!(ask(&mut group, Command::Plain { body: put(0) }), replied(&KvReply::Written { version: 1 }));
    assert_eq!(group.status(group.leader().unwrap()).feature_level, FeatureLevel::BASE);

    // Once the disk has recovered, it counts again.
    measure(&mut group, LARGE, 100);
    measure(&mut group, FULL, 100);
    let token = group.send(group.follower(), plain(put(0)));
    measure(&mut group, FULL, 500);
    assert_eq!(group.answers.get(&token), None);
}

#[test]
fn full_disk_counts_again_when_the_quorum_needs_it() {
    let mut group = group_of(FeatureLevel::LATEST);
    measure(&mut group, FULL, 2_200);
    let (leader, full) = (group.leader().unwrap(), group.follower());
    group.down(6 - leader - full);
    for _ in 0..22 {
        group.deliver(leader, Event::Measured(LARGE));
        group.deliver(full, Event::Measured(FULL));
        group.run_for_ms(100);
    }
    assert_eq!(group.ask(leader, plain(put(0))), failed(FailureCode::DiskFull));
}

#[test]
fn first_full_disk_stops_writes_if_the_others_are_nearly_full() {
    let mut group = group_of(FeatureLevel::LATEST);
    let (follower, nearly_full) = (group.follower(), Resources { disk_free_bytes: 3 * SEGMENT_BYTES, ..LARGE });
    for _ in 0..22 {
        (1..=3).for_each(|at| group.deliver(at, Event::Measured(if at == follower { FULL } else { nearly_full })));
        group.run_for_ms(100);
    }
    assert!(!group.status(group.leader().unwrap()).usage.disk_low);
    assert_eq!(ask(&mut group, Command::Plain { body: put(0) }), failed(FailureCode::DiskFull));
}

#[test]
fn full_disk_of_a_stopped_replica_does_not_hold_up_the_others() {
    let mut group = group_of(FeatureLevel::LATEST);
    measure(&mut group, FULL, 100);
    group.down(group.follower());
    group.run_for_ms(2_100);
    group.write(1);
}

#[test]
fn leader_drops_forwarded_commands_that_only_a_leader_creates() {
    let mut group = group_of(FeatureLevel::LATEST);
    let (leader, from) = (group.leader().unwrap(), slot(group.follower()));
    let before = group.status(leader);
    for (id, command) in
        (0..).zip([Command::SetFeatureLevel { level: FeatureLevel::new(99) }, Command::Tick { elapsed: 1 }])
    {
        let message = PeerMessage::Forward { id, command: command.encode() };
        group.deliver(leader, Event::Peer { from, epoch: before.epoch, message });
    }
    group.run_for_ms(10);
    assert_eq!(group.status(leader).head, before.head);
    group.write(1);
}
