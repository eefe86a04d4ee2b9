//! Tests of log recovery. A replica whose log is damaged fetches the lost blocks from its peers, and no acknowledged
//! write is lost. See `docs/internals/protocol.md#log-recovery`, counterexample "corrupt-tail" and counterexample
//! "vote-after-log-loss".

use std::fs;
use std::sync::Arc;

use crate::group::volume::{Condition, is_quarantined};
use crate::group::{Group, slot, with_laggard};
use lockstep_engine::snapshot_files::manifest::is_manifest;
use lockstep_engine::{Engine, Identity, Status, sealed};
use lockstep_types::Change;
use lockstep_types::kv::KvReply;
use lockstep_wal::{FileDisk, is_segment};

/// Flips a bit in the last block of a stopped replica's log.
fn damage_last_batch(group: &Group, number: u32) {
    let file = group.files(number, is_segment).into_iter().next().expect("one segment is in use");
    let path = group.folder(number).join(file);
    let mut bytes = fs::read(&path).unwrap();
    let last = bytes.chunks(4096).rposition(|block| block.starts_with(b"LSTEPBAT")).expect("there is a batch");
    let batch = &mut bytes[last * 4096..];
    let len = u32::from_le_bytes(batch[32..36].try_into().unwrap());
    batch[len as usize - 1] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Also flips a bit in each sync marker, so that the log has no known end and its segment is quarantined.
fn damage_last_batch_and_marker(group: &Group, number: u32) {
    damage_last_batch(group, number);
    let path = group.folder(number).join(&group.files(number, is_segment)[0]);
    let mut bytes = fs::read(&path).unwrap();
    bytes.chunks_mut(4096).filter(|block| block.starts_with(b"LSTEPIDN")).for_each(|marker| marker[80] ^= 1);
    fs::write(path, bytes).unwrap();
}

fn is_recovering(group: &Group, number: u32) -> bool {
    group.folder(number).join("owed").exists()
}

/// Returns a group of three in which one replica has just started with a corrupt log. Also returns that replica and its
/// status before the damage.
fn start_recovery(damage: impl FnOnce(&Group, u32)) -> (Group, u32, Status) {
    let mut group = Group::start(3);
    group.write(3);
    group.until_quiescent();
    let victim = group.follower();
    let before = group.status(victim);
    group.down(victim);
    damage(&group, victim);
    group.up(victim);
    (group, victim, before)
}

fn until_recovered(group: &mut Group, victim: u32) {
    group.until("the recovery target and the quarantine are removed", |group| {
        !is_recovering(group, victim) && group.files(victim, is_quarantined).is_empty()
    });
}

#[test]
fn corrupt_log_is_recovered_from_peers() {
    let (mut group, victim, before) = start_recovery(damage_last_batch);
    assert!(group.status(victim).head < before.head, "the last block is gone");
    group.until_quiescent();
    let after = group.status(victim);
    assert!(after.head >= before.head && group.hosts[&slot(victim)].retired.is_none());
    group.write(1);
    until_recovered(&mut group, victim);
}

#[test]
fn failed_quarantine_removal_is_retried() {
    let (mut group, victim, _) = start_recovery(damage_last_batch_and_marker);
    group.set_disk(victim, Condition::FailsOn(is_quarantined));
    group.until("the removal fails", |group| group.status(victim).snapshots.last_error.is_some());
    assert!(is_recovering(&group, victim));
    group.set_disk(victim, Condition::Healthy);
    until_recovered(&mut group, victim);
}

#[test]
fn quarantine_is_removed_to_fit_fetched_snapshot() {
    let (mut group, laggard) = with_laggard();
    damage_last_batch_and_marker(&group, laggard);
    group.up(laggard);
    assert_eq!(group.files(laggard, is_quarantined).len(), 1);
    group.set_disk(laggard, Condition::FullUntilQuarantineRemoved);
    group.until("a snapshot is installed", |group| group.status(laggard).snapshots.counters.installed == 1);
    group.until_equal();
}

#[test]
fn quarantine_is_removed_to_fit_recovery_target() {
    let (mut group, victim, _) = start_recovery(damage_last_batch_and_marker);
    group.down(victim);
    group.set_disk(victim, Condition::FullUntilQuarantineRemoved);
    group.up(victim);
    assert_eq!(group.files(victim, is_quarantined).len(), 1, "an existing recovery target is rewritten in place");
    group.down(victim);
    // Without its copy, storing the recovery target needs a new file.
    fs::remove_file(group.folder(victim).join(sealed::copy_of("owed"))).unwrap();
    group.up(victim);
    assert!(is_recovering(&group, victim) && group.files(victim, is_quarantined).is_empty());
    until_recovered(&mut group, victim);
}

/// Destroys both copies of a stopped replica's latest batch metadata, by removing or truncating its last segment.
fn lose_log_tail(group: &Group, number: u32, how: &str) {
    let in_use = |name: &str| is_segment(name) && fs::read(group.folder(number).join(name)).unwrap()[..8] != [0; 8];
    let last = group.folder(number).join(group.files(number, in_use).pop().expect("one segment is in use"));
    match how {
        "removed" => fs::remove_file(last).unwrap(),
        _ => fs::OpenOptions::new().write(true).open(last).unwrap().set_len(5000).unwrap(),
    }
}

#[test]
fn majority_without_its_log_tails_elects_no_leader() {
    let mut group = Group::start(3);
    group.write(3);
    group.until_quiescent();
    (1..=3).for_each(|number| group.down(number));
    (1..=2).for_each(|number| lose_log_tail(&group, number, "removed"));
    (1..=3).for_each(|number| group.up(number));
    group.run_for_ms(5_000);
    assert_eq!(group.leader(), None);
}

#[test]
fn lost_tail_and_hard_state_recover_via_round_reservation() {
    for how in ["removed", "truncated"] {
        let mut group = Group::start(3);
        group.write(3);
        group.until_quiescent();
        let (victim, view) = (group.follower(), group.status(group.leader().unwrap()).view);
        group.down(victim);
        lose_log_tail(&group, victim, how);
        group.up(victim);
        assert!(is_recovering(&group, victim), "{how}: the replica does not vote until it has a block of a later view");
        group.until("a later view begins", |group| {
            group.leader().is_some_and(|leader| group.status(leader).view > view) && !is_recovering(group, victim)
        });
        group.until_equal();
        // The victim votes again, so the group survives the loss of another replica.
        let laggard = (1..=3).find(|number| *number != victim).unwrap();
        group.down(laggard);
        group.until("there is a leader", |group| group.leader().is_some_and(|leader| leader != laggard));
        group.write(1);
        assert!(group.hosts[&slot(victim)].retired.is_none());
    }
}

#[test]
fn lost_log_is_detected_despite_leftover_spare() {
    let mut group = Group::start(3);
    group.write(3);
    group.until_quiescent();
    let victim = group.follower();
    let before = group.status(victim);
    group.down(victim);
    group.files(victim, is_segment).iter().for_each(|file| fs::remove_file(group.folder(victim).join(file)).unwrap());
    let spare = fs::File::create(group.folder(victim).join(lockstep_wal::segment_file(2))).unwrap();
    spare.set_len(group.options.wal.segment_bytes).unwrap();
    group.up(victim);
    assert!(is_recovering(&group, victim), "the replica knows that it lost a log");
    group.until("recovery ends", |group| !is_recovering(group, victim));
    assert!(group.status(victim).head >= before.head && group.hosts[&slot(victim)].retired.is_none());
}

#[test]
fn snapshots_stay_when_the_logs_of_all_are_gone() {
    let mut group = Group::start(3);
    group.write(60);
    group.until_quiescent();
    let manifests = |group: &Group| (1..=3).map(|number| group.files(number, is_manifest)).collect::<Vec<_>>();
    let before = manifests(&group);
    assert!(before.iter().all(|files| !files.is_empty()));
    for number in 1..=3 {
        group.down(number);
        let logs = group.files(number, is_segment);
        logs.iter().for_each(|file| fs::remove_file(group.folder(number).join(file)).unwrap());
    }
    (1..=3).for_each(|number| group.up(number));
    (0..5_000).for_each(|_| group.turn());
    assert_eq!(group.leader(), None, "blocks above the snapshots may have been acknowledged");
    assert_eq!(manifests(&group), before);
}

/// Two replicas acknowledge a write. One then stops and the other's log is damaged. The third replica, which lacks the
/// write, must not be elected.
fn check_no_leader_without_acknowledged_write(damage_log: impl FnOnce(&Group, u32)) {
    let mut group = Group::start(3);
    group.write(1);
    group.until_quiescent();
    let laggard = group.follower();
    let (leader, victim) = group.leader_and_other(laggard);
    group.down(laggard);
    group.put(leader, "only".to_owned(), 7);
    group.down(victim);
    damage_log(&group, victim);
    group.down(leader);
    group.up(laggard);
    group.up(victim);
    (0..5_000).for_each(|_| group.turn());
    assert_eq!(group.leader(), None, "the two running replicas lack an acknowledged write");
    group.up(leader);
    group.until("there is a leader", |group| group.leader().is_some());
    group.until_equal();
    for number in 1..=3 {
        assert!(matches!(group.get(number, "only"), KvReply::Found(_)), "r{number}");
    }
}

#[test]
fn lost_tail_does_not_elect_leader_missing_a_write() {
    check_no_leader_without_acknowledged_write(|group, victim| lose_log_tail(group, victim, "removed"));
}

#[test]
fn corrupt_batch_does_not_elect_leader_missing_a_write() {
    check_no_leader_without_acknowledged_write(damage_last_batch);
}

#[test]
fn corrupt_log_of_sole_voter_is_left_untouched() {
    let mut group = Group::start(1);
    group.write(3);
    group.down(1);
    damage_last_batch(&group, 1);
    let files = |group: &Group| {
        let read = |name: String| fs::read(group.folder(1).join(&name)).unwrap();
        group.files(1, is_segment).into_iter().map(read).collect::<Vec<_>>()
    };
    let before = files(&group);
    let disk = Arc::new(FileDisk::open(group.folder(1)).unwrap());
    let identity = Identity::start(&*disk, [1; 16]).unwrap();
    let refused = Engine::start(disk, &identity, group.options.clone(), group.now).map(|_| ());
    let error = refused.expect_err("the log is damaged").to_string();
    assert!(error.contains("is damaged") && error.contains("keeps its data"), "{error}");
    assert!(files(&group) == before && !is_recovering(&group, 1));
}

#[test]
fn corrupt_log_of_last_remaining_voter_is_left_untouched() {
    let mut group = Group::start(3);
    group.write(1);
    let last = group.leader().unwrap();
    for gone in (1..=3).filter(|number| *number != last) {
        group.change(last, Change::Remove { slot: slot(gone) }).expect("the removal is accepted");
        group.until("the removal is settled", |group| {
            let membership = group.status(last).membership;
            membership.settled && membership.committed.voter(slot(gone)).is_none()
        });
    }
    // The replica forgets its former peers within a second.
    group.run_for_ms(1_000);
    group.put(last, "alone".to_owned(), 7);
    group.down(last);
    damage_last_batch(&group, last);
    let error = group.try_up(last).expect_err("the log is the only copy").to_string();
    assert!(error.contains("keeps its data") && !is_recovering(&group, last), "{error}");
}

#[test]
fn leader_offers_snapshot_in_place_of_unreadable_block() {
    let mut group = Group::start(3);
    group.write(30);
    group.until_quiescent();
    let laggard = group.follower();
    let (leader, other) = group.leader_and_other(laggard);
    group.down(laggard);
    group.put(leader, "this one rots".to_owned(), 256);
    let held = group.status(leader).head;
    // The log is kept back to the second newest snapshot, so it still holds this block.
    group.until("the follower has applied the block", |group| {
        group.status(leader).applied == group.status(other).applied
    });
    while group.status(leader).snapshots.agreed.is_none_or(|agreed| agreed < held) {
        group.write(1);
        (0..50).for_each(|_| group.turn());
    }
    assert!(group.status(leader).snapshots.log_begins_above < held);
    let corrupt_block = |number: u32| {
        let path = group.folder(number).join("wal-000000000001.log");
        let mut log = fs::read(&path).unwrap();
        let at = log.windows(13).position(|bytes| bytes == b"this one rots").expect("the key is in the log");
        log[at] ^= 1;
        fs::write(path, log).unwrap();
    };
    corrupt_block(leader);
    group.down(other);
    group.up(laggard);
    group.until("the replica catches up", |group| {
        group.leader().is_some() && group.status(laggard).applied == group.status(leader).applied
    });
    assert_eq!(group.status(laggard).snapshots.counters.installed, 1);
    group.write(3);
}

#[test]
fn corrupt_recovery_target_is_reported_and_its_copy_used() {
    for file in ["owed", "owed.copy"] {
        let (mut group, victim, _) = start_recovery(damage_last_batch);
        group.down(victim);
        fs::write(group.folder(victim).join(file), b"rot").unwrap();
        group.up(victim);
        group.until_quiescent();
        assert_eq!(group.reported(victim), [file, "wal-000000000001.log"]);
        group.write(1);
        until_recovered(&mut group, victim);
    }
}
