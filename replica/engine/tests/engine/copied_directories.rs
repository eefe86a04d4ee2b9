//! Tests of data directories that are copied or restored. A copy of the files must cost no write. A rollback that keeps
//! the identity of the files can cost writes, which must then be kept and reported.

use std::fs;
use std::path::PathBuf;

use lockstep_consensus::RoleName;
use lockstep_engine::rollback::origin;
use lockstep_types::kv::KvReply;
use lockstep_types::{Change, Height, NotReadyCode};

use crate::group::byzantine::ADMIN;
use crate::group::divergence::put;
use crate::group::volume::Condition;
use crate::group::{Group, slot, small_segments};
use crate::piece_repair::damage_log;

/// Copies the files of a replica, and returns the directory of the copy.
fn copy_files(group: &Group, replica: u32) -> PathBuf {
    let copy = group.folder(replica).with_extension("copy");
    fs::create_dir(&copy).unwrap();
    for file in group.files(replica, |_| true) {
        fs::copy(group.folder(replica).join(&file), copy.join(&file)).unwrap();
    }
    copy
}

/// Replaces the directory of a stopped replica.
fn restore(group: &Group, replica: u32, copy: PathBuf) {
    fs::remove_dir_all(group.folder(replica)).unwrap();
    fs::rename(copy, group.folder(replica)).unwrap();
}

/// Stops a replica, and moves its files to a new directory.
fn move_files(group: &mut Group, replica: u32) {
    group.down(replica);
    restore(group, replica, copy_files(group, replica));
}

fn waits_as_copy(group: &Group, replica: u32) -> bool {
    group.status(replica).rollback.copy_awaits.is_some()
}

fn until_leader(group: &mut Group) -> u32 {
    group.until("there is a leader", |group| group.leader().is_some());
    group.leader().unwrap()
}

fn assert_no_leader(group: &mut Group, replicas: &[u32]) {
    for _ in 0..5_000 {
        group.turn();
        assert!(replicas.iter().all(|replica| group.running(*replica).engine.progress().role != RoleName::Leader));
    }
}

fn has_key(group: &mut Group, at: u32, key: &str) -> bool {
    matches!(group.get(at, key), KvReply::Found(_))
}

fn lost_files(group: &Group, replica: u32) -> Vec<String> {
    group.status(replica).rollback.lost_block_files
}

/// A stopped service in which only a bare quorum has acknowledged the keys `late 0` and so on. One of its followers,
/// `restored`, has then been restored from an earlier copy.
struct AfterRestore {
    group: Group,
    leader: u32,
    restored: u32,
    /// The voters that have missed the writes.
    laggards: Vec<u32>,
}

fn after_restore(voters: u32, writes: u32, snapshot_bytes: u64) -> AfterRestore {
    let mut group = Group::stopped(voters, small_segments());
    group.genesis.snapshot_bytes = snapshot_bytes;
    (1..=voters).for_each(|replica| group.up(replica));
    let leader = until_leader(&mut group);
    group.write(3);
    group.until_equal();
    let mut helpers: Vec<u32> = (1..=voters).filter(|replica| *replica != leader).collect();
    let laggards = helpers.split_off(voters as usize / 2);
    let restored = helpers[0];
    let copy = copy_files(&group, restored);
    laggards.iter().for_each(|replica| group.down(*replica));
    for number in 0..writes {
        group.put(leader, format!("late {number}"), 8);
        group.run_for_ms(60);
    }
    helpers.iter().chain([&leader]).for_each(|replica| group.down(*replica));
    restore(&group, restored, copy);
    AfterRestore { group, leader, restored, laggards }
}

/// A snapshot interval that the tests do not reach.
const NO_SNAPSHOTS: u64 = 1 << 20;

#[test]
fn old_copy_elects_no_leader_that_lacks_a_write() {
    // No log has a record of the last acknowledgement, so with one write no peer can prove the rollback.
    for (voters, writes) in [(3, 1), (3, 10), (5, 1), (5, 10)] {
        let AfterRestore { mut group, leader, restored, laggards } = after_restore(voters, writes, NO_SNAPSHOTS);
        let quorum = [&[restored], &laggards[..]].concat();
        quorum.iter().for_each(|replica| group.up(*replica));
        assert_no_leader(&mut group, &quorum);
        let status = group.status(restored);
        assert_eq!(status.not_ready_code, Some(NotReadyCode::RecoveringLog));
        assert!(status.rollback.copy_awaits.unwrap().contains(&slot(leader)));

        // A restart does not end the wait.
        group.down(restored);
        group.up(restored);
        assert_no_leader(&mut group, &quorum);

        group.up(leader);
        let next = until_leader(&mut group);
        assert!(has_key(&mut group, next, &format!("late {}", writes - 1)));
        assert_eq!(lost_files(&group, leader), [""; 0]);
    }
}

#[test]
fn old_copy_does_not_trust_the_head_of_a_damaged_log() {
    let AfterRestore { mut group, leader, .. } = after_restore(3, 1, NO_SNAPSHOTS);
    damage_log(&group, leader, "late 0");
    (1..=3).for_each(|replica| group.up(replica));
    assert_no_leader(&mut group, &[1, 2, 3]);
}

#[test]
fn old_copy_confirms_no_deposed_leader() {
    let mut group = Group::start(3);
    group.write(3);
    group.until_equal();
    let restored = group.follower();
    let (deposed, other) = group.leader_and_other(restored);
    let copy = copy_files(&group, restored);
    // The leader is frozen, while the others start a view and commit a write.
    let frozen = group.hosts.get_mut(&slot(deposed)).unwrap().up.take();
    let leader = until_leader(&mut group);
    group.put(leader, "late".to_owned(), 8);
    group.down(restored);
    group.down(other);
    restore(&group, restored, copy);
    group.hosts.get_mut(&slot(deposed)).unwrap().up = frozen;
    group.up(restored);

    let write = group.send(deposed, put("stale".into()));
    let committed = group.status(deposed).committed;
    group.run_for_ms(5_000);
    assert_eq!(group.status(deposed).committed, committed, "{:?}", group.answers.get(&write));
    assert!(waits_as_copy(&group, restored));
}

#[test]
fn service_starts_after_all_its_directories_were_copied() {
    for voters in [1, 3, 5] {
        let mut group = Group::start(voters);
        group.write(30);
        let leader = group.leader().unwrap();
        // The logs end at different heights.
        if voters > 1 {
            group.down(group.follower());
        }
        group.put(leader, "late".to_owned(), 8);
        group.send(leader, put("uncommitted".into()));
        group.turn();
        (1..=voters).for_each(|replica| move_files(&mut group, replica));
        (1..=voters).for_each(|replica| group.up(replica));
        assert!((1..=voters).all(|replica| waits_as_copy(&group, replica)));
        group.until_ready(&Vec::from_iter(1..=voters));
        assert!(has_key(&mut group, leader, "late"));

        // The copies are now the originals.
        group.run_for_ms(100);
        (1..=voters).for_each(|replica| group.down(replica));
        (1..=voters).for_each(|replica| group.up(replica));
        assert!((1..=voters).all(|replica| !waits_as_copy(&group, replica)));
    }
}

#[test]
fn directories_are_moved_one_at_a_time() {
    for (voters, running) in [(3, 3), (5, 4)] {
        let mut group = Group::start(voters);
        (running + 1..=voters).for_each(|replica| group.down(replica));
        for replica in 1..=running {
            move_files(&mut group, replica);
            until_leader(&mut group);
            group.write(30);
            group.up(replica);
            assert!(waits_as_copy(&group, replica));
            group.until_ready(&[replica]);
        }
    }
}

#[test]
fn one_of_two_voters_is_moved() {
    let mut group = Group::start(3);
    let removed = group.follower();
    let (leader, moved) = group.leader_and_other(removed);
    group.change(leader, Change::Remove { slot: slot(removed) }).unwrap();
    group.until("two voters are left", |group| group.status(moved).membership.settled);
    group.down(removed);
    group.write(3);
    move_files(&mut group, moved);
    group.up(moved);
    group.until_ready(&[leader, moved]);
}

#[test]
fn quorum_of_copies_waits_for_the_last_voter_until_their_files_are_deleted() {
    let mut group = Group::start(3);
    group.write(3);
    group.down(3);
    for replica in [1, 2] {
        move_files(&mut group, replica);
        group.up(replica);
    }
    assert_no_leader(&mut group, &[1, 2]);
    for replica in [1, 2] {
        group.down(replica);
        fs::remove_file(group.folder(replica).join(origin::FILE)).unwrap();
        group.up(replica);
    }
    group.until_ready(&[1, 2]);
    assert_eq!(group.reported(1), [""; 0]);
}

#[test]
fn damaged_origin_is_reported_and_costs_no_vote() {
    let mut group = Group::start(3);
    group.down(3);
    group.down(2);
    fs::write(group.folder(2).join(origin::FILE), "rot").unwrap();
    group.up(2);
    group.until_ready(&[1, 2]);
    assert_eq!(group.reported(2), [origin::FILE]);
}

#[test]
fn copies_do_not_wait_for_a_voter_that_has_retired() {
    // The volumes are copied one after the other while the service runs.
    let AfterRestore { mut group, leader, restored, laggards } = after_restore(3, 10, NO_SNAPSHOTS);
    for replica in [leader, laggards[0]] {
        move_files(&mut group, replica);
    }
    [leader, restored].into_iter().for_each(|replica| group.up(replica));
    assert!(group.hosts[&slot(restored)].retired.is_some());
    group.up(laggards[0]);
    let next = until_leader(&mut group);
    assert!(has_key(&mut group, next, "late 9"));
}

#[test]
fn byzantine_service_starts_after_all_its_directories_were_copied() {
    let mut group = Group::byzantine(small_segments());
    let mut session = group.open_session(1, ADMIN);
    group.signed_puts(1, &mut session, 3);
    (1..=4).for_each(|replica| move_files(&mut group, replica));
    (1..=3).for_each(|replica| group.up(replica));
    group.until_ready(&[1, 2, 3]);
    assert_eq!(group.version(1), 3);
}

/// Lets the restored replica elect a leader, as after the restore of a block device, and commits `writes`.
fn lose_writes(after: &mut AfterRestore, writes: u32) {
    let AfterRestore { group, restored, laggards, .. } = after;
    fs::remove_file(group.folder(*restored).join(origin::FILE)).unwrap();
    laggards.iter().chain([&*restored]).for_each(|replica| group.up(*replica));
    until_leader(group);
    group.write(writes);
}

/// Waits until a replica has written one file with lost blocks, and returns its name and its text.
fn kept_blocks(group: &mut Group, replica: u32) -> (String, String) {
    let on_disk = |group: &Group| group.files(replica, |file| file.starts_with("lost-blocks-"));
    group.until("the blocks are kept", |group| !on_disk(group).is_empty());
    assert_eq!(lost_files(group, replica), on_disk(group));
    let [name] = &on_disk(group)[..] else { panic!("{:?}", on_disk(group)) };
    (name.clone(), fs::read_to_string(group.folder(replica).join(name)).unwrap())
}

#[test]
fn replaced_writes_are_kept_and_reported_until_their_file_is_deleted() {
    let mut after = after_restore(3, 10, NO_SNAPSHOTS);
    lose_writes(&mut after, 1);
    let AfterRestore { mut group, leader, .. } = after;
    group.up(leader);
    let (name, text) = kept_blocks(&mut group, leader);
    assert!(name.starts_with("lost-blocks-5-to-14-view-"), "{name}");
    for number in 0..10 {
        assert!(text.contains(&format!("request: Put {{ key: b\"late {number}\", value: b\"xxxxxxxx\" }}")), "{text}");
    }

    until_leader(&mut group);
    group.write(1);
    group.down(leader);
    group.up(leader);
    assert_eq!(lost_files(&group, leader), [&*name]);
    fs::remove_file(group.folder(leader).join(name)).unwrap();
    group.until("the report ends", |group| lost_files(group, leader).is_empty());
}

#[test]
fn replaced_writes_above_a_damaged_block_are_kept() {
    let mut after = after_restore(3, 10, NO_SNAPSHOTS);
    lose_writes(&mut after, 1);
    let AfterRestore { mut group, leader, .. } = after;
    damage_log(&group, leader, "late 0");
    group.up(leader);
    let (_, text) = kept_blocks(&mut group, leader);
    assert!((1..10).all(|number| text.contains(&format!("late {number}"))), "{text}");
}

#[test]
fn replaced_writes_are_kept_although_no_peer_can_prove_the_rollback() {
    for voters in [3, 5] {
        let mut after = after_restore(voters, 10, NO_SNAPSHOTS);
        lose_writes(&mut after, 1);
        let AfterRestore { mut group, leader, restored, .. } = after;
        // The next boot report covers all that the old leader remembers.
        group.down(restored);
        group.up(restored);
        group.run_for_ms(3_000);
        group.up(leader);
        assert!(kept_blocks(&mut group, leader).1.contains("late 9"));
        assert_eq!(group.hosts[&slot(restored)].retired, None);
    }
}

#[test]
fn replaced_write_is_kept_if_the_proof_of_the_rollback_comes_later() {
    let mut after = after_restore(3, 1, NO_SNAPSHOTS);
    lose_writes(&mut after, 1);
    let AfterRestore { mut group, leader, restored, laggards } = after;
    group.up(leader);
    group.until_equal();
    assert_eq!(lost_files(&group, leader), [""; 0], "no log has a record of the acknowledgement");

    let mut report = group.running(restored).engine.boot_report();
    report.boot = 0;
    report.at_boot = Default::default();
    let id = group.genesis.voters[restored as usize - 1];
    let now = group.now;
    group.hosts.get_mut(&slot(leader)).unwrap().up.as_mut().unwrap().engine.admit_peer(now, id, report).unwrap_err();
    assert!(kept_blocks(&mut group, leader).1.contains("late 0"));
    assert_eq!(lost_files(&group, laggards[0]), [""; 0]);
}

#[test]
fn writes_that_a_snapshot_replaces_are_kept() {
    let mut after = after_restore(3, 5, 4096);
    lose_writes(&mut after, 0);
    let AfterRestore { mut group, leader, .. } = after;
    group.run_for_ms(1_000);
    group.write(80);
    group.up(leader);
    assert!(kept_blocks(&mut group, leader).1.contains("late 4"));
    assert_eq!(group.status(leader).snapshots.counters.installed, 1);
}

#[test]
fn log_keeps_the_writes_until_their_file_is_written_unless_that_fails() {
    let mut after = after_restore(3, 10, NO_SNAPSHOTS);
    lose_writes(&mut after, 1);
    let AfterRestore { mut group, leader, restored, .. } = after;
    // The rollback stays unknown, so that the others keep their quorum.
    group.down(restored);
    group.up(restored);
    group.run_for_ms(3_000);
    group.pause_jobs(leader, true);
    group.up(leader);
    group.until("the blocks are replaced", |group| !lost_files(group, leader).is_empty());
    group.run_for_ms(100);
    group.down(leader);

    group.pause_jobs(leader, false);
    group.set_disk(leader, Condition::FailsOn(|file| file.starts_with("lost-blocks-")));
    group.up(leader);
    assert_eq!(group.status(leader).head, Height::new(14));
    group.until_ready(&[leader]);
    assert_eq!(lost_files(&group, leader).len(), 1);
    group.set_disk(leader, Condition::Healthy);
    assert!(kept_blocks(&mut group, leader).1.contains("late 9"));
}

#[test]
fn replica_that_knows_its_lost_writes_to_be_committed_keeps_its_data_and_serves_nothing() {
    // The other chain is shorter than the snapshots of the old leader, or longer.
    for (lost, later) in [(60, 1), (25, 12)] {
        let mut after = after_restore(3, lost, 4096);
        lose_writes(&mut after, 0);
        let AfterRestore { mut group, leader, restored, .. } = after;
        let next = group.leader().unwrap();
        (0..later * 3).for_each(|_| group.put(next, "k".to_owned(), 1));
        group.down(restored);
        group.up(restored);
        group.run_for_ms(3_000);
        group.up(leader);
        let head = group.status(leader).head;
        let (name, _) = kept_blocks(&mut group, leader);
        assert!(name.starts_with("lost-blocks-up-to-"), "{name}");
        group.run_for_ms(3_000);
        let status = group.status(leader);
        assert_eq!((status.head, status.not_ready_code), (head, Some(NotReadyCode::Diverged)));
        assert!(group.running(leader).engine.state().is_none());
    }
}

#[test]
fn ordinary_replacement_of_uncommitted_blocks_is_not_reported() {
    let mut group = Group::start(3);
    group.write(3);
    let deposed = group.leader().unwrap();
    group.partitions.extend((1..=3).map(|replica| (slot(deposed), slot(replica))));
    group.send(deposed, put("uncommitted".into()));
    group.run_for_ms(10);
    group.down(deposed);
    group.partitions.clear();
    let leader = until_leader(&mut group);
    group.up(deposed);
    group.until_equal();
    group.run_for_ms(3_000);
    assert!(!has_key(&mut group, leader, "uncommitted"));
    assert_eq!(lost_files(&group, deposed), [""; 0]);
}
