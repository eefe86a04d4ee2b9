//! Processes that end at an awkward moment, of a few voters on real disks: what the next start makes of the snapshots and the log
//! that it finds.

mod group;

use std::fs;

use group::{Group, slot};
use lockstep_engine::snapshots::manifest::is_manifest;
use lockstep_engine::{EngineOptions, Event, Job, JobDone};
use lockstep_types::Height;

/// Runs the jobs of a replica up to such a one, which then is the next, and waits.
fn until_job(group: &mut Group, number: u32, what: &str, is_it: impl Fn(&Job) -> bool) {
    group.hosts.get_mut(&slot(number)).unwrap().busy = true;
    for _ in 0..30_000 {
        group.turn();
        let up = group.hosts.get_mut(&slot(number)).unwrap().up.as_mut().expect("it is up");
        match up.jobs.front() {
            Some(job) if is_it(job) => return,
            Some(_) => {
                let done = up.jobs.pop_front().expect("one is at the front").run(&*up.disk);
                group.take(number, Event::Job(done));
            }
            None => {}
        }
    }
    panic!("{what} is never due");
}

/// Ends a replica that fetches a snapshot when that is on its disk, and its log does not say so yet.
fn cut_installation_short(group: &mut Group, away: u32) {
    group.up(away);
    until_job(group, away, "the installation", |job| matches!(job, Job::Install(..)));
    let host = group.hosts.get_mut(&slot(away)).unwrap();
    let mut up = host.up.take().expect("it is up");
    let installed = up.jobs.pop_front().expect("the installation").run(&*up.disk);
    assert!(matches!(installed, JobDone::Installed(..)), "{installed:?}");
    host.busy = false;
}

#[test]
fn installation_cut_short_in_a_quiet_service_is_made_up_for() {
    let mut group = Group::start(3);
    group.write(3);
    group.quiet();
    let away = group.follower();
    group.down(away);
    // The leader waits for it no more.
    (0..1_000).for_each(|_| group.turn());
    group.write(80);
    // The snapshot is of the last block: nothing follows that would be written above it.
    let leader = group.leader().expect("someone leads");
    while group.status(leader).snapshots.agreed != Some(group.status(leader).head) {
        group.write(1);
        group.quiet();
    }
    cut_installation_short(&mut group, away);
    let others: Vec<u32> = (1..=3).filter(|number| *number != away).collect();
    let served = |group: &Group| others.iter().map(|other| group.status(*other).snapshots.counters.served).sum::<u64>();
    let before = served(&group);
    for _ in 0..2 {
        group.up(away);
        (0..2_000).for_each(|_| group.turn());
        assert_eq!(group.hosts[&slot(away)].retired, None);
        assert_eq!(group.status(away).head, group.status(leader).head);
        group.down(away);
    }
    assert_eq!(served(&group), before, "no chunk is fetched again");
    group.up(away);
    group.write(1);
    group.quiet();
    assert_eq!(group.get(away, "key 7"), group.get(leader, "key 7"));
}

#[test]
fn snapshot_of_a_block_that_waits_for_the_disk_waits_too() {
    let mut group = Group::start(3);
    group.write(3);
    group.quiet();
    let slow = group.follower();
    let durable = group.status(slow).head;
    group.hosts.get_mut(&slot(slow)).unwrap().stalled = true;
    let leader = group.leader().unwrap();
    // One, so that nothing is cut from the others' logs.
    while group.status(leader).snapshots.agreed.is_none() {
        group.write(1);
        (0..100).for_each(|_| group.turn());
    }
    let agreed = group.status(leader).snapshots.agreed;
    group.until("it executed the block", |group| Some(group.status(slow).applied) >= agreed);
    (0..2_000).for_each(|_| group.turn());
    // It would claim at its next start what its log does not hold.
    assert_eq!(group.files(slow, is_manifest), Vec::<String>::new());
    group.down(slow);
    group.up(slow);
    let status = group.status(slow);
    assert_eq!((status.head, status.snapshots.newest, status.snapshots.agreed), (durable, None, None));
    group.until("it executed the block again", |group| Some(group.status(slow).applied) >= agreed);
    assert_eq!(group.files(slow, is_manifest), Vec::<String>::new());
    group.hosts.get_mut(&slot(slow)).unwrap().stalled = false;
    group.until("its disk has it", |group| group.status(slow).snapshots.newest.is_some());
    group.write(30);
    group.quiet();
}

#[test]
fn snapshot_that_the_log_begins_with_for_want_of_an_older_one_is_offered_once_a_quorum_agrees() {
    oldest_manifest_is_lost(|file| fs::write(file, b"rot"));
}

#[test]
fn snapshot_above_a_deleted_manifest_is_not_taken_for_agreed() {
    oldest_manifest_is_lost(fs::remove_file);
}

/// With the height of the newest snapshot of the first, and that above which its log begins.
fn down_with_a_cut_log() -> (Group, Option<Height>, Height) {
    let wal = lockstep_wal::Options { segment_bytes: 4 << 20 };
    let mut group = Group::start_with(3, EngineOptions { wal, ..EngineOptions::default() });
    group.write_values(30, 1 << 19);
    group.quiet();
    assert!(!group.folder(1).join("wal-000000000001.log").exists(), "the first segment is cut");
    let (newest, begins) = (group.status(1).snapshots.newest, group.status(1).snapshots.log_begins_above);
    (1..=3).for_each(|number| group.down(number));
    (group, newest, begins)
}

fn oldest_manifest_is_lost(lose: fn(std::path::PathBuf) -> std::io::Result<()>) {
    let (mut group, newest, begins) = down_with_a_cut_log();
    // The log was cut below this one.
    group.up(1);
    assert_eq!(group.status(1).snapshots.agreed, Some(begins));
    group.down(1);
    lose(group.folder(1).join(&group.files(1, is_manifest)[0])).unwrap();
    group.up(1);
    let snapshots = group.status(1).snapshots;
    assert_eq!((snapshots.newest, snapshots.agreed, Some(snapshots.log_begins_above)), (newest, None, newest));
    (2..=3).for_each(|number| group.up(number));
    group.until("a quorum agrees", |group| group.status(1).snapshots.agreed == newest);
}

#[test]
fn snapshot_that_the_log_was_cut_below_stays_agreed_when_a_newer_manifest_is_lost() {
    let (mut group, _, begins) = down_with_a_cut_log();
    fs::remove_file(group.folder(1).join(group.files(1, is_manifest).pop().unwrap())).unwrap();
    group.up(1);
    assert_eq!(group.status(1).snapshots.agreed, Some(begins));
}
