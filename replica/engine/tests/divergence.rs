//! Divergence among a few voters: who differs from a quorum is fenced at that very block and built anew, and a machine that is not
//! deterministic shows itself. PROTOCOL §9, schedule S11. Not here: differences where no side has a quorum (`undecided`).

mod group;

use std::collections::BTreeMap;
use std::fs;

use bytes::Bytes;
use group::doubt::{found, go_wrong, is, key, parts, put, state};
use group::volume::Condition;
use group::{Group, slot};
use lockstep_consensus::{ChangeRefusal, Reject, RoleName};
use lockstep_engine::snapshots::manifest::{Manifest, is_manifest};
use lockstep_engine::{Answer, EngineOptions, Event, Job, Operation, PeerMessage, Refusal, StateDoubt};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{Change, Digest, Epoch, Height, Slot, SnapshotRef};

#[test]
fn replica_with_a_flipped_bit_is_fenced_at_the_block_and_built_anew() {
    let mut group = Group::start(3);
    group.write(3);
    let wrong = group.follower();
    let (block, key) = go_wrong(&mut group, wrong, false);
    group.until("it is built anew", |group| is(group, wrong, StateDoubt::Over));
    assert_eq!(parts(found(&group, wrong).unwrap()), (block, true, Some(key)));
    let counters = group.status(wrong).divergences;
    assert_eq!((counters.fences, counters.rebuilds), (1, 1));
    group.write(5);
    group.quiet();
    for number in (1..=3).filter(|number| *number != wrong) {
        assert_eq!(state(&group, number), None, "r{number} was never in doubt");
    }
    // The identity and the log are the same: it counts at once, and again after a restart.
    group.down(wrong);
    group.up(wrong);
    group.write(1);
    group.quiet();
    assert_eq!(state(&group, wrong), None);
}

#[test]
fn snapshot_of_a_wrong_state_that_is_still_being_written_does_not_outlive_it() {
    let mut group = Group::start(3);
    group.write(3);
    let wrong = group.follower();
    group.hosts.get_mut(&slot(wrong)).unwrap().busy = true;
    go_wrong(&mut group, wrong, false);
    group.write(12);
    let jobs = &group.hosts[&slot(wrong)].up.as_ref().unwrap().jobs;
    assert!(jobs.iter().any(|job| matches!(job, Job::Write(_))), "a snapshot is on its way: {jobs:?}");
    group.until("it is fenced", |group| is(group, wrong, StateDoubt::Fenced));
    group.hosts.get_mut(&slot(wrong)).unwrap().busy = false;
    group.until("it is built anew", |group| is(group, wrong, StateDoubt::Over));
    group.write(40);
    group.quiet();
    let right = group.leader().unwrap();
    let manifests = |number: u32| -> BTreeMap<String, Vec<u8>> {
        let files = group.files(number, is_manifest).into_iter();
        files.map(|file| (file.clone(), fs::read(group.folder(number).join(file)).unwrap())).collect()
    };
    let rights = manifests(right);
    for (file, bytes) in manifests(wrong) {
        assert!(rights.get(&file).is_none_or(|right| *right == bytes), "{file} is of another state");
    }
}

#[test]
fn fence_that_could_not_be_taken_away_goes_later() {
    let mut group = Group::start(3);
    group.write(3);
    let wrong = group.follower();
    let fence = group.folder(wrong).join("fence");
    go_wrong(&mut group, wrong, false);
    group.until("the fence is on the disk", |group| !group.files(wrong, |file| file == "fence").is_empty());
    // What cannot be removed like a file.
    fs::remove_file(&fence).unwrap();
    fs::create_dir(&fence).unwrap();
    group.until("it is built anew", |group| is(group, wrong, StateDoubt::Over));
    group.until("it is said", |group| group.status(wrong).snapshots.trouble.is_some());
    fs::remove_dir(&fence).unwrap();
    fs::write(&fence, "").unwrap();
    group.until("the fence is gone", |group| group.files(wrong, |file| file.starts_with("fence")).is_empty());
}

#[test]
fn leader_with_a_flipped_bit_hands_over_and_its_clients_are_served() {
    let mut group = Group::start(3);
    group.write(3);
    let wrong = group.leader().unwrap();
    // Several replies may precede the detection; none of them is of the key that went wrong.
    let (_, key) = go_wrong(&mut group, wrong, false);
    group.until("it is built anew", |group| is(group, wrong, StateDoubt::Over));
    group.until("another one leads", |group| group.leader().is_some_and(|leader| leader != wrong));
    group.quiet();
    let KvReply::Found(value) = group.get(wrong, std::str::from_utf8(&key).unwrap()) else {
        panic!("the key is there")
    };
    assert_eq!(value.value, "value");
    assert!(group.status(wrong).divergences.fences == 1);
}

#[test]
fn replica_is_built_anew_from_a_snapshot_below_the_block_where_the_log_is_cut() {
    let mut group = Group::start(3);
    group.write(60);
    group.quiet();
    let wrong = group.follower();
    let begins = group.status(wrong).snapshots.log_begins_above;
    assert!(begins > Height::ZERO, "the genesis is out of reach");
    let (block, _) = go_wrong(&mut group, wrong, false);
    group.until("it is built anew", |group| is(group, wrong, StateDoubt::Over));
    assert_eq!(parts(found(&group, wrong).unwrap()).0, block);
    group.write(60);
    group.quiet();
    assert!(group.status(wrong).snapshots.log_begins_above > begins, "snapshots go on");
}

#[test]
fn replica_that_differs_again_stays_fenced_and_reads_nothing_but_votes() {
    let mut group = Group::start(3);
    group.write(3);
    let wrong = group.follower();
    let (block, key) = go_wrong(&mut group, wrong, true);
    group.until("it differs again", |group| is(group, wrong, StateDoubt::FencedAgain));
    let (first, exact, _) = parts(found(&group, wrong).unwrap());
    assert_eq!((first, exact), (block, true));
    group.until("the key is known", |group| self::key(group, wrong).as_ref() == Some(&key));
    let why = group.status(wrong).not_ready.expect("it is not ready");
    assert!(why.contains("not deterministic") && why.contains("fault/always"), "{why}");
    let read = Operation::Read(KvRequest::Get { key: key.clone() }.encode());
    assert_eq!(group.ask(wrong, read), Answer::Refused(Refusal::Fenced));
    // Its vote and its disk count: with one of the two others down the service goes on.
    let (leader, other) = group.beside(wrong);
    group.down(other);
    group.write(3);
    assert_eq!(group.status(wrong).head, group.status(leader).head);
    assert!(group.status(wrong).applied <= block);
    // The one that is left leads, whoever is fenced does not.
    group.up(other);
    group.quiet_but(wrong);
    group.down(leader);
    group.until("the other one leads", |group| group.leader() == Some(other));
    assert_ne!(group.status(wrong).role, RoleName::Leader);
    group.write(1);
    // A restart finds the fence, and tries once more.
    group.up(leader);
    group.down(wrong);
    group.up(wrong);
    assert_eq!(state(&group, wrong), Some(StateDoubt::Fenced));
    group.until("it differs again", |group| is(group, wrong, StateDoubt::FencedAgain));
    assert_eq!(parts(found(&group, wrong).unwrap()).0, block);
}

#[test]
fn voters_whose_states_are_sound_are_not_removed_from_beside_one_that_is_fenced() {
    let mut group = Group::start(3);
    group.write(3);
    let wrong = group.follower();
    go_wrong(&mut group, wrong, true);
    group.until("it differs again", |group| is(group, wrong, StateDoubt::FencedAgain));
    let (leader, other) = group.beside(wrong);
    for slot in [leader, other].map(group::slot) {
        let refused = group.change(leader, Change::Remove { slot });
        assert_eq!(refused, Err(Reject::Change(ChangeRefusal::NoQuorumLeft { slot, left: 1, needed: 2 })));
    }
    // The one in doubt may go, and then any other.
    for number in [wrong, other] {
        group.change(leader, Change::Remove { slot: group::slot(number) }).expect("it can go");
        group.until("it is gone", |group| {
            let membership = group.status(leader).membership;
            membership.settled && membership.committed.voter(group::slot(number)).is_none()
        });
    }
    group.put(leader, "alone".to_owned(), 7);
}

#[test]
fn restart_behind_a_fence_ends_it_once_the_state_is_that_of_the_quorum() {
    let mut group = Group::start(3);
    group.write(3);
    let wrong = group.follower();
    go_wrong(&mut group, wrong, false);
    // Fenced, and down before anything is built anew.
    group.until("it is fenced", |group| group.status(wrong).divergences.fences == 1);
    group.down(wrong);
    group.write(2);
    group.up(wrong);
    group.write(2);
    group.quiet();
    assert!(group.files(wrong, |file| file == "fence").is_empty());
}

#[test]
fn snapshots_of_a_state_that_parted_nobody_knows_where_are_all_gone() {
    // Nobody compares for so long that two snapshots of the wrong state are written.
    let mut group = Group::start_with(3, EngineOptions { compare: 3_600_000_000, ..EngineOptions::default() });
    group.write(3);
    let wrong = group.follower();
    let (block, _) = go_wrong(&mut group, wrong, false);
    let manifests = |group: &Group, number: u32| -> BTreeMap<String, Vec<u8>> {
        let files = group.files(number, is_manifest).into_iter();
        files.map(|file| (file.clone(), fs::read(group.folder(number).join(file)).unwrap())).collect()
    };
    let above = |group: &Group| {
        let all = manifests(group, wrong).into_values().map(|bytes| Manifest::from_file(bytes).unwrap());
        all.filter(|manifest| manifest.block.height >= block).count()
    };
    while above(&group) < 2 {
        group.write(1);
    }
    // It forgets what it executed below the newest one: where it parted from the others cannot be found any more.
    group.down(wrong);
    group.up(wrong);
    let others: Vec<u32> = (1..=3).filter(|number| *number != wrong).collect();
    for number in &others {
        group.down(*number);
        group.up(*number);
    }
    group.until("it is built anew", |group| is(group, wrong, StateDoubt::Over));
    let (named, exact, _) = parts(found(&group, wrong).unwrap());
    assert!(named > block && !exact, "{named}");
    let right = manifests(&group, others[0]);
    for (file, bytes) in manifests(&group, wrong) {
        assert!(right.get(&file).is_none_or(|right| *right == bytes), "{file} is of the state that was wrong");
    }
}

/// Bytes of the log's files.
fn log_bytes(group: &Group, replica: u32) -> u64 {
    let files = group.files(replica, lockstep_wal::is_segment).into_iter();
    files.map(|file| fs::metadata(group.folder(replica).join(file)).unwrap().len()).sum()
}

const SEGMENT_BYTES: u64 = 4 << 20;

/// Three of which one stays fenced until its log is cut. Gives that one, and the block that went wrong.
fn fenced_for_long() -> (Group, u32, Height) {
    let mut options =
        EngineOptions { wal: lockstep_wal::Options { segment_bytes: SEGMENT_BYTES }, ..EngineOptions::default() };
    options.snapshots.retain_bytes = 2 * SEGMENT_BYTES;
    let mut group = Group::start_with(3, options);
    group.write(3);
    let wrong = group.follower();
    let (block, _) = go_wrong(&mut group, wrong, true);
    group.until("it differs again", |group| is(group, wrong, StateDoubt::FencedAgain));
    group.write_values(100, 1 << 19);
    group.until("its log is cut", |group| group.status(wrong).snapshots.log_begins_above > block);
    (group, wrong, block)
}

#[test]
fn log_of_a_fenced_replica_without_room_for_a_state_is_cut() {
    let (mut group, wrong, _) = fenced_for_long();
    group.down(wrong);
    group.set_disk(wrong, Condition::Tight);
    group.up(wrong);
    group.until("it fetches in vain", |group| group.status(wrong).snapshots.counters.not_installed > 0);
    let base = group.status(wrong).snapshots.log_begins_above;
    group.write_values(60, 1 << 19);
    group.until("its log is cut again", |group| group.status(wrong).snapshots.log_begins_above > base);
    assert!(is(&group, wrong, StateDoubt::Fenced));
    group.set_disk(wrong, Condition::Well);
    group.until("it has the state of the others", |group| is(group, wrong, StateDoubt::Over));
}

#[test]
fn log_of_a_replica_that_stays_fenced_is_cut_and_a_restart_fetches_the_state() {
    let (mut group, wrong, block) = fenced_for_long();
    // What is retained, the segment that is written, and those that are ready to be.
    assert!(log_bytes(&group, wrong) <= 6 * SEGMENT_BYTES, "{} bytes", log_bytes(&group, wrong));
    assert_eq!(group.status(wrong).applied, block, "its state is as it was");
    assert!(is(&group, wrong, StateDoubt::FencedAgain));
    // Its vote and its disk count all the same.
    let (leader, other) = group.beside(wrong);
    group.down(other);
    group.write(3);
    assert_eq!(group.status(wrong).head, group.status(leader).head);
    // A restart finds the fence and a log that leads from no state that is there.
    group.down(wrong);
    group.up(wrong);
    assert_eq!(state(&group, wrong), Some(StateDoubt::Fenced));
    assert!(group.status(wrong).snapshots.log_begins_above > block);
    group.up(other);
    group.until("it has the state of the others", |group| is(group, wrong, StateDoubt::Over));
    group.until("someone leads", |group| group.leader().is_some());
    let equal = |group: &Group| {
        let all: Vec<_> = (1..=3).map(|number| group.status(number)).map(|one| (one.applied, one.digest)).collect();
        all.windows(2).all(|two| two[0] == two[1])
    };
    group.write_values(10, 1 << 19);
    group.until("all are equal", equal);
    let left = |group: &Group| group.files(wrong, |file| file == "fence" || file.starts_with("beginning-"));
    group.until("nothing is left of it", |group| left(group).is_empty());
    group.down(wrong);
    group.up(wrong);
    group.until("all are equal again", equal);
    assert_eq!(state(&group, wrong), None);
}

#[test]
fn beginning_of_a_fenced_log_that_is_damaged_or_gone_is_reported_and_made_good() {
    for deleted in [false, true] {
        let (mut group, wrong, _) = fenced_for_long();
        group.quiet_but(wrong);
        group.down(wrong);
        let beginnings = |group: &Group| group.files(wrong, |file| file.starts_with("beginning-"));
        let file = beginnings(&group).pop().expect("its log is cut");
        let path = group.folder(wrong).join(&file);
        if deleted {
            fs::remove_file(path).unwrap();
        } else {
            let mut bytes = fs::read(&path).unwrap();
            bytes[20] ^= 1;
            fs::write(path, bytes).unwrap();
        }
        group.up(wrong);
        group.until("it is reported", |group| group.reported(wrong).contains(&file));
        group.until("it has the state of the others", |group| is(group, wrong, StateDoubt::Over));
        group.until_equal();
        group.until("the file is gone", |group| beginnings(group).is_empty());
        group.quiet();
        group.down(wrong);
        group.up(wrong);
        group.until_equal();
        assert_eq!((state(&group, wrong), group.reported(wrong)), (None, vec![]));
    }
}

#[test]
fn snapshot_that_a_quorum_has_otherwise_fences_a_state_that_rotted_at_rest() {
    // Its execution is known to be that of the others by then.
    let mut group = Group::start_with(3, EngineOptions { compare: 1_000, ..EngineOptions::default() });
    group.write(60);
    group.quiet();
    let wrong = group.follower();
    // The peers' next snapshot is another one than this replica's, as if a bit of a value had flipped that nobody writes.
    let before = group.status(wrong).snapshots.newest;
    let leader = group.leader().unwrap();
    let mut number = 0;
    while group.status(wrong).snapshots.newest == before {
        number += 1;
        group.send(leader, put(Bytes::from(format!("key {number}"))));
        group.turn();
    }
    let file = group.files(wrong, is_manifest).pop().expect("it was just written");
    let manifest = Manifest::from_file(fs::read(group.folder(wrong).join(file)).unwrap()).unwrap();
    let other = SnapshotRef { manifest: Digest::of(b"another"), block: manifest.block };
    for from in (1..=3).filter(|number| *number != wrong).map(Slot::new) {
        let message = PeerMessage::Snapshots { kept: vec![other], asks: false, lacks: false };
        group.take(wrong, Event::Peer { from, epoch: Epoch::FIRST, message });
    }
    assert_eq!(state(&group, wrong), Some(StateDoubt::Fenced));
    group.until("it is built anew", |group| is(group, wrong, StateDoubt::Over));
    let (block, exact, _) = parts(found(&group, wrong).unwrap());
    assert_eq!((block, exact), (manifest.block.height, false));
    group.write(30);
    group.quiet();
}

/// One that installed a snapshot, which its log stands on, beside an older one that all agreed on: that one, who else follows, and
/// the block that the log begins with.
fn installed() -> (Group, u32, u32, Height) {
    let mut group = Group::start(3);
    group.write(60);
    group.quiet();
    let away = group.follower();
    let (leader, other) = group.beside(away);
    group.cut = [leader, other].map(|number| (Slot::new(away), Slot::new(number))).into();
    // The leader waits for it no more.
    (0..1_000).for_each(|_| group.turn());
    group.write(80);
    group.cut.clear();
    group.until("it installs", |group| group.status(away).snapshots.counters.installed == 1);
    let begins = group.status(away).snapshots.log_begins_above;
    assert!(begins > Height::ZERO);
    assert_eq!(group.status(away).snapshots.newest, Some(begins));
    (group, away, other, begins)
}

/// These tell a replica that they executed the block otherwise.
fn differ(group: &mut Group, replica: u32, from: &[u32], block: Height) {
    for number in from {
        let digests = vec![Digest::of(b"another state")];
        let message = PeerMessage::Digests { round: 1 << 62, first: block, digests, have: (0, Height::ZERO) };
        group.take(replica, Event::Peer { from: Slot::new(*number), epoch: Epoch::FIRST, message });
    }
}

#[test]
fn difference_at_the_block_that_the_log_begins_with_stops_nobody() {
    // A quorum agreed on the snapshot that was installed.
    let (mut group, away, other, begins) = installed();
    let leader = group.leader().expect("someone leads");
    group.down(other);
    differ(&mut group, away, &[leader], begins);
    group.turn();
    assert_eq!(state(&group, away), None);
    group.up(other);
    group.write(1);
    group.until("it goes on", |group| group.status(away).applied == group.status(leader).applied);
}

#[test]
fn replica_that_was_right_is_believed_once_the_others_have_begun_anew() {
    let mut group = Group::start(3);
    group.write(3);
    group.quiet();
    let right = group.follower();
    let (leader, other) = group.beside(right);
    let block = group.status(right).applied;
    differ(&mut group, right, &[leader, other], block);
    group.until("executed again it differs again", |group| is(group, right, StateDoubt::FencedAgain));
    // The fence on the disk goes on naming what was wrong; the others say something else now.
    group.down(right);
    group.up(right);
    group.until("it is believed", |group| is(group, right, StateDoubt::Over));
    group.write(3);
    group.quiet();
}

#[test]
fn fence_at_the_block_that_the_log_begins_with_keeps_nobody_from_starting() {
    let (mut group, away, other, begins) = installed();
    let leader = group.leader().expect("someone leads");
    differ(&mut group, away, &[leader, other], begins);
    group.until("it is written down", |group| !group.files(away, |file| file == "fence").is_empty());
    assert!(is(&group, away, StateDoubt::Fenced));
    for _ in 0..2 {
        group.down(away);
        group.up(away);
        assert!(is(&group, away, StateDoubt::Fenced));
    }
    group.until("it is healed", |group| found(group, away).is_none_or(|found| found.state == StateDoubt::Over));
    group.write(1);
    group.until("it goes on", |group| group.status(away).applied == group.status(leader).applied);
    assert_eq!(group.status(away).digest, group.status(leader).digest);
}

#[test]
fn difference_seen_first_at_a_later_block_names_the_key_of_the_block_where_it_began() {
    // They compare for the first time once somebody differs.
    let mut group = Group::start_with(5, EngineOptions { compare: 3_600_000_000, ..EngineOptions::default() });
    group.write(3);
    let wrong = group.follower();
    let (block, key) = go_wrong(&mut group, wrong, false);
    let leader = group.leader().unwrap();
    group.put(leader, "a key before the one that went wrong".to_owned(), 1);
    let later = group.status(leader).applied;
    group.until("it has executed both", |group| group.status(wrong).applied == later);
    // Who knows the later block only says the first word.
    let witness = (1..=5).find(|number| *number != wrong && *number != leader).unwrap();
    differ(&mut group, wrong, &[witness], later);
    group.turn();
    assert_eq!(parts(found(&group, wrong).unwrap()), (later, false, None));
    group.until("it is built anew", |group| is(group, wrong, StateDoubt::Over));
    assert_eq!(parts(found(&group, wrong).unwrap()), (block, true, Some(key)));
}

#[test]
fn digests_are_not_repeated_to_who_has_them() {
    let mut group = Group::start_with(3, EngineOptions { compare: 10_000, ..EngineOptions::default() });
    group.write(3);
    group.quiet();
    (0..200).for_each(|_| group.turn());
    let sent = group.sent_digests;
    (0..2_000).for_each(|_| group.turn());
    assert_eq!(group.sent_digests, sent);
    let down = group.follower();
    group.down(down);
    group.write(1);
    (0..1_000).for_each(|_| group.turn());
    assert!(group.sent_digests > sent, "who is away is told again and again");
    assert_eq!(group.status(group.leader().unwrap()).slot, Slot::new(group.leader().unwrap()));
}
