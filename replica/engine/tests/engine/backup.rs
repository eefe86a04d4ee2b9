//! Tests of what an engine offers to backups: pinned snapshots and committed blocks.

use lockstep_consensus::Moment;
use lockstep_engine::snapshot_files::manifest::chunk_file;
use lockstep_engine::{BackupRefusal, Engine, Event, Resources, SnapshotPin};
use lockstep_types::Height;

use crate::group::divergence::diverge;
use crate::group::volume::Volume;
use crate::group::{Group, slot};

fn engine(group: &mut Group, number: u32) -> &mut Engine<Volume> {
    &mut group.hosts.get_mut(&slot(number)).and_then(|host| host.up.as_mut()).expect("the replica is up").engine
}

fn is_on_disk(group: &Group, pin: &SnapshotPin) -> impl Fn() -> bool + use<> {
    let files: Vec<_> = pin.manifest().chunks.iter().map(|it| group.folder(1).join(chunk_file(it.digest))).collect();
    move || files.iter().all(|file| file.exists())
}

/// Returns a group, and a pin on a snapshot of replica 1 that newer ones have replaced.
fn outdated_pin() -> (Group, SnapshotPin) {
    let mut group = Group::start(1);
    group.write(30);
    group.until_quiescent();
    let pin = engine(&mut group, 1).pin_snapshot(Height::ZERO).expect("a snapshot is agreed");
    group.write(60);
    group.until_quiescent();
    assert!(!group.manifests(1).contains(pin.manifest()));
    assert!(group.status(1).snapshots.log_begins_above > pin.manifest().block.height, "the log is still compacted");
    (group, pin)
}

#[test]
fn pinned_chunks_stay_until_the_pin_is_dropped() {
    let (mut group, pin) = outdated_pin();
    let is_on_disk = is_on_disk(&group, &pin);
    assert!(is_on_disk() && !pin.is_revoked());
    drop(pin);
    group.until("the chunks are swept", |_| !is_on_disk());
}

#[test]
fn tight_disk_revokes_a_pin() {
    let (mut group, pin) = outdated_pin();
    let is_on_disk = is_on_disk(&group, &pin);
    let full = Resources { disk_total_bytes: 1 << 30, disk_free_bytes: 0, ..Resources::default() };
    group.deliver(1, Event::Measured(full));
    group.until("the chunks are swept", |_| !is_on_disk());
    assert!(pin.is_revoked());
}

#[test]
fn pins_are_limited_and_need_an_agreed_snapshot() {
    let (mut group, first) = outdated_pin();
    let above = group.status(1).head.next();
    let engine = engine(&mut group, 1);
    assert_eq!(engine.pin_snapshot(above).err(), Some(BackupRefusal::NoSnapshot(above)));
    let _others: Vec<_> = (0..3).map(|_| engine.pin_snapshot(Height::ZERO).expect("below the limit")).collect();
    assert_eq!(engine.pin_snapshot(Height::ZERO).err(), Some(BackupRefusal::Busy));
    drop(first);
    assert!(engine.pin_snapshot(Height::ZERO).is_ok());
}

#[test]
fn diverged_replica_serves_nothing() {
    let mut group = Group::start(3);
    group.write(30);
    group.until_quiescent();
    let follower = group.follower();
    let pin = engine(&mut group, follower).pin_snapshot(Height::ZERO).expect("a snapshot is agreed");
    diverge(&mut group, follower, true);
    group.until("the pin is revoked", |_| pin.is_revoked());
    let engine = engine(&mut group, follower);
    assert_eq!(engine.pin_snapshot(Height::ZERO).err(), Some(BackupRefusal::Diverged));
    let page = engine.committed_blocks(Moment::default(), Height::ZERO).expect("the log is readable");
    assert_eq!(page.err(), Some(BackupRefusal::Diverged));
}

#[test]
fn uncommitted_blocks_are_not_served() {
    let mut group = Group::start(3);
    group.write(2);
    group.until_quiescent();
    let leader = group.leader().expect("there is a leader");
    (1..=3).filter(|number| *number != leader).for_each(|number| group.down(number));
    let committed = group.status(leader).committed;
    group.send(leader, crate::group::divergence::put("key".into()));
    group.until("the block is proposed", |group| group.status(leader).head > committed);
    let page = engine(&mut group, leader).committed_blocks(Moment::default(), Height::ZERO).unwrap().unwrap();
    let heights: Vec<u64> = page.blocks.iter().map(|block| block.height().get()).collect();
    assert_eq!((heights, page.committed), ((1..=committed.get()).collect(), committed));
}

#[test]
fn held_blocks_stay_until_the_hold_expires_or_the_disk_is_tight() {
    for is_tight in [false, true] {
        let mut group = Group::start(1);
        let now = group.now;
        engine(&mut group, 1).hold_blocks(now, 7, Height::new(2), 600);
        group.write(90);
        group.until_quiescent();
        assert_eq!(group.status(1).snapshots.log_begins_above, Height::new(2));
        if is_tight {
            group.deliver(
                1,
                Event::Measured(Resources { disk_total_bytes: 1 << 30, disk_free_bytes: 0, ..Resources::default() }),
            );
        } else {
            let now = group.now;
            engine(&mut group, 1).hold_blocks(now, 7, Height::new(2), 1);
        }
        group.until("the log is compacted", |group| group.status(1).snapshots.log_begins_above > Height::new(2));
    }
}
