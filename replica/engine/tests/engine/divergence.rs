//! Tests of divergence from a quorum. The replica that differs is fenced at the exact block and rebuilds its state. If
//! it diverges again, the state machine is not deterministic. See `docs/internals/protocol.md#divergence`.
//!
//! `divergence_without_quorum.rs` covers the cases in which no side has a quorum.

use std::collections::BTreeMap;
use std::fs;

use crate::group::divergence::{difference, diverge, divergence_of, has_state, key, put, state};
use crate::group::volume::Condition;
use crate::group::{Group, slot, small_segments};
use bytes::Bytes;
use lockstep_consensus::{ChangeRefusal, Reject, RoleName};
use lockstep_engine::snapshot_files::manifest::{Manifest, is_manifest};
use lockstep_engine::{Answer, EngineOptions, Event, Job, Operation, PeerMessage, Refusal, StateDoubt};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{Change, Digest, Epoch, Height, Slot, SnapshotRef};

#[test]
fn diverged_replica_is_fenced_at_the_block_and_rebuilt() {
    let mut group = Group::start(3);
    group.write(3);
    let diverged = group.follower();
    let (block, key) = diverge(&mut group, diverged, false);
    group.until("the state is rebuilt", |group| has_state(group, diverged, StateDoubt::Over));
    assert_eq!(difference(divergence_of(&group, diverged).unwrap()), (block, true, Some(key)));
    let counters = group.status(diverged).divergences;
    assert_eq!((counters.fences, counters.rebuilds), (1, 1));
    group.write(5);
    group.until_quiescent();
    for number in (1..=3).filter(|number| *number != diverged) {
        assert_eq!(state(&group, number), None, "r{number} was never suspect");
    }
    // The replica keeps its identity and its log, so it counts as a voter at once and after a restart.
    group.down(diverged);
    group.up(diverged);
    group.write(1);
    group.until_quiescent();
    assert_eq!(state(&group, diverged), None);
}

#[test]
fn unfinished_snapshot_of_diverged_state_is_discarded() {
    let mut group = Group::start(3);
    group.write(3);
    let diverged = group.follower();
    group.hosts.get_mut(&slot(diverged)).unwrap().jobs_paused = true;
    diverge(&mut group, diverged, false);
    group.write(12);
    let jobs = &group.hosts[&slot(diverged)].up.as_ref().unwrap().jobs;
    assert!(jobs.iter().any(|job| matches!(job, Job::Write(_))), "a snapshot is being written: {jobs:?}");
    group.until("the replica is fenced", |group| has_state(group, diverged, StateDoubt::Fenced));
    group.hosts.get_mut(&slot(diverged)).unwrap().jobs_paused = false;
    group.until("the state is rebuilt", |group| has_state(group, diverged, StateDoubt::Over));
    group.write(40);
    group.until_quiescent();
    let correct = group.leader().unwrap();
    let manifests = |number: u32| -> BTreeMap<String, Vec<u8>> {
        let files = group.files(number, is_manifest).into_iter();
        files.map(|file| (file.clone(), fs::read(group.folder(number).join(file)).unwrap())).collect()
    };
    let correct_manifests = manifests(correct);
    for (file, bytes) in manifests(diverged) {
        assert!(correct_manifests.get(&file).is_none_or(|correct| *correct == bytes), "{file} is of another state");
    }
}

#[test]
fn failed_fence_removal_is_retried() {
    let mut group = Group::start(3);
    group.write(3);
    let diverged = group.follower();
    let fence = group.folder(diverged).join("fence");
    diverge(&mut group, diverged, false);
    group.until("the fence is on the disk", |group| !group.files(diverged, |file| file == "fence").is_empty());
    // A directory in place of the file makes the removal fail.
    fs::remove_file(&fence).unwrap();
    fs::create_dir(&fence).unwrap();
    group.until("the state is rebuilt", |group| has_state(group, diverged, StateDoubt::Over));
    group.until("the error is reported", |group| group.status(diverged).snapshots.last_error.is_some());
    fs::remove_dir(&fence).unwrap();
    fs::write(&fence, "").unwrap();
    group.until("the fence is gone", |group| group.files(diverged, |file| file.starts_with("fence")).is_empty());
}

#[test]
fn diverged_leader_transfers_leadership() {
    let mut group = Group::start(3);
    group.write(3);
    let diverged = group.leader().unwrap();
    // Several replies may be sent before the divergence is detected, but none of them returns the corrupted key.
    let (_, key) = diverge(&mut group, diverged, false);
    group.until("the state is rebuilt", |group| has_state(group, diverged, StateDoubt::Over));
    group.until("another replica leads", |group| group.leader().is_some_and(|leader| leader != diverged));
    group.until_quiescent();
    let KvReply::Found(value) = group.get(diverged, std::str::from_utf8(&key).unwrap()) else {
        panic!("the key is missing")
    };
    assert_eq!(value.value, "value");
    assert!(group.status(diverged).divergences.fences == 1);
}

#[test]
fn rebuild_uses_snapshot_when_log_is_compacted() {
    let mut group = Group::start(3);
    group.write(60);
    group.until_quiescent();
    let diverged = group.follower();
    let base = group.status(diverged).snapshots.log_begins_above;
    assert!(base > Height::ZERO, "the log is compacted");
    let (block, _) = diverge(&mut group, diverged, false);
    group.until("the state is rebuilt", |group| has_state(group, diverged, StateDoubt::Over));
    assert_eq!(difference(divergence_of(&group, diverged).unwrap()).0, block);
    group.write(60);
    group.until_quiescent();
    assert!(group.status(diverged).snapshots.log_begins_above > base, "snapshots and compaction continue");
}

#[test]
fn repeated_divergence_stays_fenced_but_votes() {
    let mut group = Group::start(3);
    group.write(3);
    let diverged = group.follower();
    let (block, key) = diverge(&mut group, diverged, true);
    group.until("the replica diverges again", |group| has_state(group, diverged, StateDoubt::FencedAgain));
    let (first, exact, _) = difference(divergence_of(&group, diverged).unwrap());
    assert_eq!((first, exact), (block, true));
    group.until("the key is known", |group| self::key(group, diverged).as_ref() == Some(&key));
    let reason = group.status(diverged).not_ready.expect("the replica is not ready");
    assert!(reason.contains("not deterministic") && reason.contains("fault/always"), "{reason}");
    let read = Operation::Read(KvRequest::Get { key: key.clone() }.encode());
    assert_eq!(group.ask(diverged, read), Answer::Refused(Refusal::Fenced));
    // The fenced replica still votes and acknowledges, so the service survives the loss of another replica.
    let (leader, other) = group.leader_and_other(diverged);
    group.down(other);
    group.write(3);
    assert_eq!(group.status(diverged).head, group.status(leader).head);
    assert!(group.status(diverged).applied <= block);
    // The remaining healthy replica becomes the leader, not the fenced one.
    group.up(other);
    group.until_quiescent_except(diverged);
    group.down(leader);
    group.until("the healthy follower leads", |group| group.leader() == Some(other));
    assert_ne!(group.status(diverged).role, RoleName::Leader);
    group.write(1);
    // After a restart, the replica finds its fence and tries one more rebuild.
    group.up(leader);
    group.down(diverged);
    group.up(diverged);
    assert_eq!(state(&group, diverged), Some(StateDoubt::Fenced));
    group.until("the replica diverges again", |group| has_state(group, diverged, StateDoubt::FencedAgain));
    assert_eq!(difference(divergence_of(&group, diverged).unwrap()).0, block);
}

#[test]
fn healthy_voter_cannot_be_removed_while_another_is_fenced() {
    let mut group = Group::start(3);
    group.write(3);
    let diverged = group.follower();
    diverge(&mut group, diverged, true);
    group.until("the replica diverges again", |group| has_state(group, diverged, StateDoubt::FencedAgain));
    let (leader, other) = group.leader_and_other(diverged);
    for slot in [leader, other].map(crate::group::slot) {
        let refused = group.change(leader, Change::Remove { slot });
        assert_eq!(refused, Err(Reject::Change(ChangeRefusal::NoQuorumLeft { slot, left: 1, needed: 2 })));
    }
    // The fenced replica can be removed, and after that any other.
    for number in [diverged, other] {
        group.change(leader, Change::Remove { slot: crate::group::slot(number) }).expect("the removal is accepted");
        group.until("the removal is settled", |group| {
            let membership = group.status(leader).membership;
            membership.settled && membership.committed.voter(crate::group::slot(number)).is_none()
        });
    }
    group.put(leader, "alone".to_owned(), 7);
}

#[test]
fn fence_is_lifted_after_restart_once_state_matches() {
    let mut group = Group::start(3);
    group.write(3);
    let diverged = group.follower();
    diverge(&mut group, diverged, false);
    // Stop the replica after it is fenced but before it has rebuilt its state.
    group.until("the replica is fenced", |group| group.status(diverged).divergences.fences == 1);
    group.down(diverged);
    group.write(2);
    group.up(diverged);
    group.write(2);
    group.until_quiescent();
    assert!(group.files(diverged, |file| file == "fence").is_empty());
}

#[test]
fn divergence_at_unknown_block_discards_suspect_snapshots() {
    // Digests are compared so rarely that two snapshots of the diverged state are written first.
    let mut group = Group::start_with(3, EngineOptions { digest_interval: 3_600_000_000, ..small_segments() });
    group.write(3);
    let diverged = group.follower();
    let (block, _) = diverge(&mut group, diverged, false);
    let manifests = |group: &Group, number: u32| -> BTreeMap<String, Vec<u8>> {
        let files = group.files(number, is_manifest).into_iter();
        files.map(|file| (file.clone(), fs::read(group.folder(number).join(file)).unwrap())).collect()
    };
    let above = |group: &Group| {
        let all = manifests(group, diverged).into_values().map(|bytes| Manifest::from_file(bytes).unwrap());
        all.filter(|manifest| manifest.block.height >= block).count()
    };
    // The others write no snapshots yet, which would reveal the difference too.
    let others: Vec<u32> = (1..=3).filter(|number| *number != diverged).collect();
    others.iter().for_each(|number| group.pause_jobs(*number, true));
    while above(&group) < 2 {
        group.write(1);
    }
    // A restart discards the digests below the newest snapshot, so the first diverged block can no longer be found.
    group.down(diverged);
    group.up(diverged);
    for number in &others {
        group.down(*number);
        group.pause_jobs(*number, false);
        group.up(*number);
    }
    group.until("the state is rebuilt", |group| has_state(group, diverged, StateDoubt::Over));
    let (named, exact, _) = difference(divergence_of(&group, diverged).unwrap());
    assert!(named > block && !exact, "{named}");
    let correct = manifests(&group, others[0]);
    for (file, bytes) in manifests(&group, diverged) {
        assert!(correct.get(&file).is_none_or(|correct| *correct == bytes), "{file} holds the diverged state");
    }
}

/// Returns the total size of a replica's segment files.
fn log_bytes(group: &Group, replica: u32) -> u64 {
    let files = group.files(replica, lockstep_wal::is_segment).into_iter();
    files.map(|file| fs::metadata(group.folder(replica).join(file)).unwrap().len()).sum()
}

const SEGMENT_BYTES: u64 = 4 << 20;

/// Returns a group of three in which one replica has stayed fenced until its log was compacted. Also returns that
/// replica and the block at which it diverged.
fn fenced_with_compacted_log() -> (Group, u32, Height) {
    let mut options =
        EngineOptions { wal: lockstep_wal::Options { segment_bytes: SEGMENT_BYTES }, ..EngineOptions::default() };
    options.snapshots.retain_bytes = 2 * SEGMENT_BYTES;
    let mut group = Group::start_with(3, options);
    group.write(3);
    let diverged = group.follower();
    let (block, _) = diverge(&mut group, diverged, true);
    group.until("the replica diverges again", |group| has_state(group, diverged, StateDoubt::FencedAgain));
    group.write_values(100, 1 << 19);
    group.until("the log is compacted", |group| group.status(diverged).snapshots.log_begins_above > block);
    (group, diverged, block)
}

#[test]
fn fenced_replica_without_space_still_compacts() {
    let (mut group, diverged, _) = fenced_with_compacted_log();
    group.down(diverged);
    group.set_disk(diverged, Condition::LowSpace);
    group.up(diverged);
    group.until("an installation has failed", |group| group.status(diverged).snapshots.counters.not_installed > 0);
    let base = group.status(diverged).snapshots.log_begins_above;
    group.write_values(60, 1 << 19);
    group.until("the log is compacted again", |group| group.status(diverged).snapshots.log_begins_above > base);
    assert!(has_state(&group, diverged, StateDoubt::Fenced));
    group.set_disk(diverged, Condition::Healthy);
    group.until("the state is restored", |group| has_state(group, diverged, StateDoubt::Over));
}

#[test]
fn fenced_replica_compacts_and_fetches_state_on_restart() {
    let (mut group, diverged, block) = fenced_with_compacted_log();
    // The retained segments, the active one and the spares.
    assert!(log_bytes(&group, diverged) <= 6 * SEGMENT_BYTES, "{} bytes", log_bytes(&group, diverged));
    assert_eq!(group.status(diverged).applied, block, "the state is unchanged");
    assert!(has_state(&group, diverged, StateDoubt::FencedAgain));
    // The fenced replica still votes and acknowledges.
    let (leader, other) = group.leader_and_other(diverged);
    group.down(other);
    group.write(3);
    assert_eq!(group.status(diverged).head, group.status(leader).head);
    // After a restart, the replica finds its fence and a log whose base has no local snapshot.
    group.down(diverged);
    group.up(diverged);
    assert_eq!(state(&group, diverged), Some(StateDoubt::Fenced));
    assert!(group.status(diverged).snapshots.log_begins_above > block);
    group.up(other);
    group.until("the state is restored", |group| has_state(group, diverged, StateDoubt::Over));
    group.until("there is a leader", |group| group.leader().is_some());
    let equal = |group: &Group| {
        let all: Vec<_> = (1..=3).map(|number| group.status(number)).map(|one| (one.applied, one.digest)).collect();
        all.windows(2).all(|two| two[0] == two[1])
    };
    group.write_values(10, 1 << 19);
    group.until("all states are equal", equal);
    let left = |group: &Group| group.files(diverged, |file| file == "fence" || file.starts_with("beginning-"));
    group.until("the fence and the log base file are removed", |group| left(group).is_empty());
    group.down(diverged);
    group.up(diverged);
    group.until("all states are equal again", equal);
    assert_eq!(state(&group, diverged), None);
}

#[test]
fn damaged_log_base_file_is_reported_and_repaired() {
    for deleted in [false, true] {
        let (mut group, diverged, _) = fenced_with_compacted_log();
        group.until_quiescent_except(diverged);
        group.down(diverged);
        let bases = |group: &Group| group.files(diverged, |file| file.starts_with("beginning-"));
        let file = bases(&group).pop().expect("the log is compacted");
        let path = group.folder(diverged).join(&file);
        if deleted {
            fs::remove_file(path).unwrap();
        } else {
            let mut bytes = fs::read(&path).unwrap();
            bytes[20] ^= 1;
            fs::write(path, bytes).unwrap();
        }
        group.up(diverged);
        group.until("the damage is reported", |group| group.reported(diverged).contains(&file));
        group.until("the state is restored", |group| has_state(group, diverged, StateDoubt::Over));
        group.until_equal();
        group.until("the file is gone", |group| bases(group).is_empty());
        // The restored replica may have taken a snapshot point that the others skipped.
        group.until_quiescent_except(diverged);
        group.down(diverged);
        group.up(diverged);
        group.until_equal();
        assert_eq!((state(&group, diverged), group.reported(diverged)), (None, vec![]));
    }
}

#[test]
fn snapshot_mismatch_with_quorum_fences_replica() {
    // Compare often, so that the execution digests have been confirmed before the snapshots differ.
    let mut group = Group::start_with(3, EngineOptions { digest_interval: 1_000, ..small_segments() });
    group.write(60);
    group.until_quiescent();
    let diverged = group.follower();
    // The peers report a different snapshot for the same block, as if a bit had flipped in a value that is never
    // rewritten.
    let before = group.status(diverged).snapshots.newest;
    let leader = group.leader().unwrap();
    let mut number = 0;
    while group.status(diverged).snapshots.newest == before {
        number += 1;
        group.send(leader, put(Bytes::from(format!("key {number}"))));
        group.turn();
    }
    let file = group.files(diverged, is_manifest).pop().expect("a snapshot was just written");
    let manifest = Manifest::from_file(fs::read(group.folder(diverged).join(file)).unwrap()).unwrap();
    let other = SnapshotRef { manifest: Digest::of(b"another"), block: manifest.block };
    for from in (1..=3).filter(|number| *number != diverged).map(Slot::new) {
        let message = PeerMessage::Snapshots { kept: vec![other], wants_reply: false, wants_snapshot: false };
        group.deliver(diverged, Event::Peer { from, epoch: Epoch::FIRST, message });
    }
    assert_eq!(state(&group, diverged), Some(StateDoubt::Fenced));
    group.until("the state is rebuilt", |group| has_state(group, diverged, StateDoubt::Over));
    let (block, exact, _) = difference(divergence_of(&group, diverged).unwrap());
    assert_eq!((block, exact), (manifest.block.height, false));
    group.write(30);
    group.until_quiescent();
}

/// Returns a group in which one follower has just installed a snapshot as its log base and also has an older agreed
/// snapshot. Also returns that follower, the other follower and the height of the base.
fn installed() -> (Group, u32, u32, Height) {
    let mut group = Group::start(3);
    group.write(60);
    group.until_quiescent();
    let laggard = group.follower();
    let (leader, other) = group.leader_and_other(laggard);
    group.partitions = [leader, other].map(|number| (Slot::new(laggard), Slot::new(number))).into();
    // Wait until the leader stops retaining its log for this follower.
    (0..1_000).for_each(|_| group.turn());
    group.write(80);
    group.partitions.clear();
    group.until("a snapshot is installed", |group| group.status(laggard).snapshots.counters.installed == 1);
    let base = group.status(laggard).snapshots.log_begins_above;
    assert!(base > Height::ZERO);
    assert_eq!(group.status(laggard).snapshots.newest, Some(base));
    (group, laggard, other, base)
}

/// Delivers to `replica` a different digest for `block` from each replica in `from`.
fn report_other_digest(group: &mut Group, replica: u32, from: &[u32], block: Height) {
    for number in from {
        let digests = vec![Digest::of(b"another state")];
        let message =
            PeerMessage::Digests { generation: 1 << 62, first: block, digests, acknowledged: (0, Height::ZERO) };
        group.deliver(replica, Event::Peer { from: Slot::new(*number), epoch: Epoch::FIRST, message });
    }
}

#[test]
fn single_mismatch_at_log_base_is_ignored() {
    // A quorum has agreed on the installed snapshot, so one dissenting digest is no reason for suspicion.
    let (mut group, laggard, other, base) = installed();
    let leader = group.leader().expect("there is a leader");
    group.down(other);
    report_other_digest(&mut group, laggard, &[leader], base);
    group.turn();
    assert_eq!(state(&group, laggard), None);
    group.up(other);
    group.write(1);
    group.until("the replica catches up", |group| group.status(laggard).applied == group.status(leader).applied);
}

#[test]
fn wrongly_fenced_replica_recovers_once_peers_agree() {
    let mut group = Group::start(3);
    group.write(3);
    group.until_quiescent();
    let correct = group.follower();
    let (leader, other) = group.leader_and_other(correct);
    let block = group.status(correct).applied;
    report_other_digest(&mut group, correct, &[leader, other], block);
    group.until("the rebuilt state diverges again", |group| has_state(group, correct, StateDoubt::FencedAgain));
    // The stored fence still describes the old difference, but the peers now report their real digests.
    group.down(correct);
    group.up(correct);
    group.until("the fence is lifted", |group| has_state(group, correct, StateDoubt::Over));
    group.write(3);
    group.until_quiescent();
}

#[test]
fn fence_at_log_base_does_not_prevent_start() {
    let (mut group, laggard, other, base) = installed();
    let leader = group.leader().expect("there is a leader");
    report_other_digest(&mut group, laggard, &[leader, other], base);
    group.until("the fence is on the disk", |group| !group.files(laggard, |file| file == "fence").is_empty());
    assert!(has_state(&group, laggard, StateDoubt::Fenced));
    for _ in 0..2 {
        group.down(laggard);
        group.up(laggard);
        assert!(has_state(&group, laggard, StateDoubt::Fenced));
    }
    group.until("the state is restored", |group| {
        divergence_of(group, laggard).is_none_or(|found| found.state == StateDoubt::Over)
    });
    group.write(1);
    group.until("the replica catches up", |group| group.status(laggard).applied == group.status(leader).applied);
    assert_eq!(group.status(laggard).digest, group.status(leader).digest);
}

#[test]
fn late_detection_reports_first_diverged_block_and_key() {
    // The replicas do not compare digests until a difference is reported.
    let mut group = Group::start_with(5, EngineOptions { digest_interval: 3_600_000_000, ..small_segments() });
    group.write(3);
    let diverged = group.follower();
    let (block, key) = diverge(&mut group, diverged, false);
    let leader = group.leader().unwrap();
    group.put(leader, "a key before the one that went wrong".to_owned(), 1);
    let later = group.status(leader).applied;
    group.until("both blocks are applied", |group| group.status(diverged).applied == later);
    // The first report comes from a replica that names only the later block.
    let reporter = (1..=5).find(|number| *number != diverged && *number != leader).unwrap();
    report_other_digest(&mut group, diverged, &[reporter], later);
    group.turn();
    assert_eq!(difference(divergence_of(&group, diverged).unwrap()), (later, false, None));
    group.until("the state is rebuilt", |group| has_state(group, diverged, StateDoubt::Over));
    assert_eq!(difference(divergence_of(&group, diverged).unwrap()), (block, true, Some(key)));
}

#[test]
fn acknowledged_digests_are_not_resent() {
    let mut group = Group::start_with(3, EngineOptions { digest_interval: 10_000, ..small_segments() });
    group.write(3);
    group.until_quiescent();
    (0..200).for_each(|_| group.turn());
    let sent = group.sent_digests;
    (0..2_000).for_each(|_| group.turn());
    assert_eq!(group.sent_digests, sent);
    let down = group.follower();
    group.down(down);
    group.write(1);
    (0..1_000).for_each(|_| group.turn());
    assert!(group.sent_digests > sent, "digests are resent to a replica that is down");
    assert_eq!(group.status(group.leader().unwrap()).slot, Slot::new(group.leader().unwrap()));
}
