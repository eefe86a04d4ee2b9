//! Tests of restarts after a crash during snapshot work, and after the loss of a manifest.

use std::fs;

use crate::group::volume::Condition;
use crate::group::{Group, slot, with_laggard};
use lockstep_engine::snapshot_files::manifest::{Snapshot, chunk_digest, chunk_file, is_manifest};
use lockstep_engine::snapshot_files::{agreed, inventory};
use lockstep_engine::{EngineOptions, Event, Job, JobDone, PeerMessage, SnapshotError};
use lockstep_types::{Epoch, Height};

/// Runs a replica's jobs until the next one matches `is_target`. Leaves that job queued and the job runner paused.
fn until_job(group: &mut Group, number: u32, what: &str, is_target: impl Fn(&Job) -> bool) {
    group.hosts.get_mut(&slot(number)).unwrap().jobs_paused = true;
    for _ in 0..30_000 {
        group.turn();
        let up = group.hosts.get_mut(&slot(number)).unwrap().up.as_mut().expect("the replica is running");
        match up.jobs.front() {
            Some(job) if is_target(job) => return,
            Some(_) => {
                let done = up.jobs.pop_front().expect("the queue is not empty").run(&*up.disk);
                group.deliver(number, Event::Job(done));
            }
            None => {}
        }
    }
    panic!("{what} was never scheduled");
}

/// Crashes a replica after a fetched snapshot has reached its disk, but before its log has the base record.
fn crash_during_installation(group: &mut Group, laggard: u32) {
    group.up(laggard);
    until_job(group, laggard, "the installation", |job| matches!(job, Job::Install(..)));
    let host = group.hosts.get_mut(&slot(laggard)).unwrap();
    let mut up = host.up.take().expect("the replica is running");
    let installed = up.jobs.pop_front().expect("the installation").run(&*up.disk);
    assert!(matches!(installed, JobDone::Installed(..)), "{installed:?}");
    host.jobs_paused = false;
}

#[test]
fn interrupted_installation_completes_in_idle_service() {
    let (mut group, laggard) = with_laggard();
    // Make the snapshot cover the last block, so that no later block is written above it.
    let leader = group.leader().expect("there is a leader");
    while group.status(leader).snapshots.agreed != Some(group.status(leader).head) {
        group.write(1);
        group.until_quiescent();
    }
    crash_during_installation(&mut group, laggard);
    let others: Vec<u32> = (1..=3).filter(|number| *number != laggard).collect();
    let served = |group: &Group| others.iter().map(|other| group.status(*other).snapshots.counters.served).sum::<u64>();
    let before = served(&group);
    for _ in 0..2 {
        group.up(laggard);
        (0..2_000).for_each(|_| group.turn());
        assert_eq!(group.hosts[&slot(laggard)].retired, None);
        assert_eq!(group.status(laggard).head, group.status(leader).head);
        group.down(laggard);
    }
    assert_eq!(served(&group), before, "no chunk is fetched again");
    group.up(laggard);
    group.write(1);
    group.until_quiescent();
    assert_eq!(group.get(laggard, "key 7"), group.get(leader, "key 7"));
}

#[test]
fn snapshot_of_an_interrupted_installation_stays_until_a_newer_one_is_agreed() {
    let (mut group, laggard) = with_laggard();
    group.until_quiescent();
    let before = group.files(laggard, is_manifest);
    crash_during_installation(&mut group, laggard);
    let installed = group.files(laggard, is_manifest).into_iter().find(|file| !before.contains(file)).unwrap();
    let others: Vec<u32> = (1..=3).filter(|number| *number != laggard).collect();
    others.iter().for_each(|other| group.down(*other));
    group.up(laggard);
    (0..2_000).for_each(|_| group.turn());
    assert!(group.files(laggard, is_manifest).contains(&installed), "the peers may have lost their copies");

    // The peers move on, so the replica never installs that snapshot.
    group.down(laggard);
    others.iter().for_each(|other| group.up(*other));
    group.until("there is a leader", |group| group.leader().is_some());
    group.write(200);
    group.until_quiescent();
    group.up(laggard);
    group.until_equal();
    group.until("the snapshot is removed", |group| !group.files(laggard, is_manifest).contains(&installed));
}

#[test]
fn late_failure_of_an_earlier_transfer_leaves_an_installation_its_files() {
    let (mut group, laggard) = with_laggard();
    group.until_quiescent();
    group.up(laggard);
    until_job(&mut group, laggard, "a store", |job| matches!(job, Job::StoreChunks { .. }));
    group.set_disk(laggard, Condition::LowSpace);
    let mut up = group.hosts.get_mut(&slot(laggard)).unwrap().up.take().expect("the replica is running");
    let failure = up.jobs.pop_front().expect("the store").run(&*up.disk);
    assert!(matches!(failure, JobDone::ChunksStored(_, _, Err(_))), "{failure:?}");
    drop(up);
    group.set_disk(laggard, Condition::default());

    // A transfer that finds all its chunks on the disk installs at once, behind the jobs of its predecessor.
    for _ in 0..2 {
        group.down(laggard);
        group.up(laggard);
        until_job(&mut group, laggard, "the installation", |job| matches!(job, Job::Install(..)));
    }
    group.deliver(laggard, Event::Job(failure));
    group.turn();
    group.hosts.get_mut(&slot(laggard)).unwrap().jobs_paused = false;
    group.until_equal();
    (0..100).for_each(|_| group.turn());

    let installed = group.status(laggard).snapshots.newest;
    (1..=3).for_each(|number| group.down(number));
    group.up(laggard);
    assert!(installed.is_some() && group.status(laggard).snapshots.newest == installed);
}

#[test]
fn block_of_an_interrupted_installation_is_logged_before_it_is_acknowledged() {
    let wal = lockstep_wal::Options { segment_bytes: 4 << 20 };
    let mut group = Group::start_with(3, EngineOptions { wal, ..EngineOptions::default() });
    group.write_values(20, 1 << 19);
    group.until_quiescent();
    let laggard = group.follower();
    group.down(laggard);
    (0..1_000).for_each(|_| group.turn());
    group.write(80);
    let leader = group.leader().expect("there is a leader");
    while group.status(leader).snapshots.agreed != Some(group.status(leader).head) {
        group.write(1);
        group.until_quiescent();
    }
    crash_during_installation(&mut group, laggard);
    for file in group.files(laggard, is_manifest).iter().rev().skip(1) {
        fs::remove_file(group.folder(laggard).join(file)).unwrap();
    }
    // A replica that finds any trace of the loss would recover its log instead.
    fs::remove_file(group.folder(laggard).join(inventory::FILE)).unwrap();
    let installed = group.manifests(laggard).pop().unwrap();
    let used: Vec<String> = installed.chunks.iter().map(|chunk| chunk_file(chunk.digest)).collect();
    for file in group.files(laggard, |file| chunk_digest(file).is_some() && !used.iter().any(|name| name == file)) {
        fs::remove_file(group.folder(laggard).join(file)).unwrap();
    }

    let head = group.status(leader).head;
    let acknowledged = |group: &Group| group.status(leader).members[laggard as usize - 1].acknowledged;
    group.hosts.get_mut(&slot(laggard)).unwrap().stalled = true;
    group.up(laggard);
    assert_eq!(group.status(laggard).head, head, "the snapshot is the only base");
    (0..1_000).for_each(|_| group.turn());
    assert!(acknowledged(&group) < Some(head), "the log has written nothing");
    group.hosts.get_mut(&slot(laggard)).unwrap().stalled = false;
    group.until("the block is acknowledged", |group| acknowledged(group) == Some(head));
    group.down(laggard);
    group.up(laggard);
    group.write(1);
    group.until_quiescent();
}

#[test]
fn snapshot_waits_until_its_block_is_durable() {
    let mut group = Group::start(3);
    group.write(3);
    group.until_quiescent();
    let slow = group.follower();
    let durable = group.status(slow).head;
    group.hosts.get_mut(&slot(slow)).unwrap().stalled = true;
    let leader = group.leader().unwrap();
    // Stop at one snapshot, so that the others do not compact their logs.
    while group.status(leader).snapshots.agreed.is_none() {
        group.write(1);
        (0..100).for_each(|_| group.turn());
    }
    let agreed = group.status(leader).snapshots.agreed;
    group.until("the block is applied", |group| Some(group.status(slow).applied) >= agreed);
    (0..2_000).for_each(|_| group.turn());
    // With a snapshot ahead of its log, the replica would report more at its next start than the log holds.
    assert_eq!(group.files(slow, is_manifest), Vec::<String>::new());
    group.down(slow);
    group.up(slow);
    let status = group.status(slow);
    assert_eq!((status.head, status.snapshots.newest, status.snapshots.agreed), (durable, None, None));
    group.until("the block is applied again", |group| Some(group.status(slow).applied) >= agreed);
    assert_eq!(group.files(slow, is_manifest), Vec::<String>::new());
    group.hosts.get_mut(&slot(slow)).unwrap().stalled = false;
    group.until("the snapshot is written", |group| group.status(slow).snapshots.newest.is_some());
    group.write(30);
    group.until_quiescent();
}

#[test]
fn snapshot_above_corrupt_manifest_needs_new_agreement() {
    check_loss_of_oldest_manifest(|file| fs::write(file, b"rot"));
}

#[test]
fn snapshot_above_deleted_manifest_needs_new_agreement() {
    check_loss_of_oldest_manifest(fs::remove_file);
}

#[test]
fn snapshot_above_manifest_that_is_lost_with_the_inventory_needs_new_agreement() {
    check_loss_of_oldest_manifest(|file| {
        fs::remove_file(file.with_file_name(inventory::FILE)).and(fs::remove_file(file))
    });
}

#[test]
fn replica_that_has_lost_only_its_inventory_restores_the_quorum() {
    let wal = lockstep_wal::Options { segment_bytes: 4 << 20 };
    let mut group = Group::start_with(3, EngineOptions { wal, ..EngineOptions::default() });
    group.until_quiescent();
    let laggard = group.follower();
    let (survivor, lost) = group.leader_and_other(laggard);
    group.down(laggard);
    (0..1_000).for_each(|_| group.turn());
    group.write_values(30, 1 << 19);
    group.until_quiescent();
    (0..100).for_each(|_| group.turn());
    [survivor, lost].into_iter().for_each(|number| group.down(number));
    fs::remove_file(group.folder(survivor).join(inventory::FILE)).unwrap();

    [survivor, laggard].into_iter().for_each(|number| group.up(number));
    group.until("the two replicas have a leader", |group| group.leader().is_some());
    assert_eq!(group.status(laggard).snapshots.counters.installed, 1);
    group.write(1);
}

#[test]
fn snapshot_without_agreement_does_not_become_the_base_before_its_removal() {
    let wal = lockstep_wal::Options { segment_bytes: 4 << 20 };
    let mut group = Group::start_with(3, EngineOptions { wal, ..EngineOptions::default() });
    let take_snapshot = |group: &mut Group, writes: u32, takers: &[u32]| {
        let before = group.status(1).snapshots.newest;
        (1..=3).for_each(|number| group.hosts.get_mut(&slot(number)).unwrap().full = true);
        group.write_values(writes, 1 << 19);
        group.until_equal();
        (0..200).for_each(|_| group.turn());
        takers.iter().for_each(|number| group.hosts.get_mut(&slot(*number)).unwrap().full = false);
        group.write_values(1, 1 << 13);
        group.until("r1 has a new snapshot", |group| group.status(1).snapshots.newest > before);
        group.status(1).snapshots.newest
    };
    take_snapshot(&mut group, 0, &[1, 2, 3]);
    // Only r1 takes the second one, which is in a later segment.
    let lone = take_snapshot(&mut group, 10, &[1]);
    take_snapshot(&mut group, 0, &[1, 2, 3]);
    group.until_quiescent();
    // The agreement on the fourth one outdates the first two. r1 stops before it has removed them.
    let newest = take_snapshot(&mut group, 0, &[1]);
    assert_eq!(group.files(1, is_manifest).len(), 4);
    (0..200).for_each(|_| group.turn());
    group.hosts.get_mut(&slot(1)).unwrap().jobs_paused = true;
    let kept = group.manifests(1).pop().map(|manifest| Snapshot::new(manifest).reference).into_iter().collect();
    let message = PeerMessage::Snapshots { kept, wants_reply: false, wants_snapshot: false };
    group.deliver(1, Event::Peer { from: slot(2), epoch: Epoch::FIRST, message });
    (0..200).for_each(|_| group.turn());
    assert_eq!(group.status(1).snapshots.agreed, newest);

    (1..=3).for_each(|number| group.down(number));
    group.up(1);
    assert_ne!(group.status(1).snapshots.agreed, lone);

    group.hosts.get_mut(&slot(1)).unwrap().jobs_paused = false;
    (2..=3).for_each(|number| group.hosts.get_mut(&slot(number)).unwrap().full = false);
    (2..=3).for_each(|number| group.up(number));
    group.until("the log is compacted", |group| Some(group.status(1).snapshots.log_begins_above) > lone);
}

/// Returns a stopped group with compacted logs, and the heights of r1's newest snapshot and log base.
fn stopped_with_compacted_log() -> (Group, Option<Height>, Height) {
    let wal = lockstep_wal::Options { segment_bytes: 4 << 20 };
    let mut group = Group::start_with(3, EngineOptions { wal, ..EngineOptions::default() });
    group.write_values(30, 1 << 19);
    group.until_quiescent();
    assert!(!group.folder(1).join("wal-000000000001.log").exists(), "the first segment is compacted");
    let (newest, base) = (group.status(1).snapshots.newest, group.status(1).snapshots.log_begins_above);
    (1..=3).for_each(|number| group.down(number));
    (group, newest, base)
}

fn check_loss_of_oldest_manifest(lose: fn(std::path::PathBuf) -> std::io::Result<()>) {
    let (mut group, newest, base) = stopped_with_compacted_log();
    group.up(1);
    assert_eq!(group.status(1).snapshots.agreed, newest);
    group.down(1);
    // Without the list, the compaction of the log up to a snapshot still implies that a quorum agreed on it.
    fs::remove_file(group.folder(1).join(agreed::FILE)).unwrap();
    group.up(1);
    assert_eq!(group.status(1).snapshots.agreed, Some(base));
    group.down(1);
    lose(group.folder(1).join(&group.files(1, is_manifest)[0])).unwrap();
    for start in 0..4 {
        group.down(1);
        if start == 3 {
            // The record of the loss is lost with it.
            fs::remove_file(group.folder(1).join(inventory::FILE)).unwrap();
        }
        group.up(1);
        assert_eq!(group.status(1).snapshots.agreed, None);
        // The replica keeps the blocks between the two snapshots for its peers.
        assert_eq!(group.status(1).snapshots.log_begins_above, Height::ZERO);
        // A failed write makes the replica remove the files that it does not need.
        let error = SnapshotError::Missing { file: "a chunk".to_owned() };
        group.deliver(1, Event::Job(JobDone::NotTaken(error)));
        (0..100).for_each(|_| group.turn());
    }
    (2..=3).for_each(|number| group.up(number));
    group.until("a quorum agrees", |group| group.status(1).snapshots.agreed == newest);
    (0..100).for_each(|_| group.turn());
    (1..=3).for_each(|number| group.down(number));
    group.up(1);
    assert!(group.status(1).snapshots.agreed.is_some(), "the agreement outlasts a restart");
}

#[test]
fn base_snapshot_stays_agreed_when_newer_manifest_is_lost() {
    let (mut group, _, base) = stopped_with_compacted_log();
    fs::remove_file(group.folder(1).join(group.files(1, is_manifest).pop().unwrap())).unwrap();
    group.up(1);
    assert_eq!(group.status(1).snapshots.agreed, Some(base));
}

#[test]
fn fetch_loads_chunks_early_and_frees_them_in_a_job_if_it_fails() {
    let (mut group, laggard) = with_laggard();
    group.write_values(25, 1 << 19);
    for _ in 0..2 {
        group.until_quiescent_except(laggard);
        group.write_values(25, 1 << 19);
    }
    group.until_quiescent_except(laggard);
    group.up(laggard);
    until_job(&mut group, laggard, "an early load", |job| matches!(job, Job::StoreChunks { loadable: 1.., .. }));
    group.set_disk(laggard, Condition::LowSpace);
    until_job(&mut group, laggard, "the release of the loaded part", |job| matches!(job, Job::Discard(_)));
    group.set_disk(laggard, Condition::default());
    group.hosts.get_mut(&slot(laggard)).unwrap().jobs_paused = false;
    group.until_equal();
}
