//! Snapshots that cannot be read where the log was cut: the replica starts fenced, its disk and its vote count, and the state is
//! fetched from its peers, with log and identity kept. PROTOCOL §9.

mod group;

use std::fs;

use bytes::Bytes;
use group::{Group, slot};
use lockstep_consensus::RoleName;
use lockstep_engine::snapshots::manifest::{Manifest, is_manifest};
use lockstep_engine::{Answer, Cause, EngineOptions, Event, Operation, PeerMessage, Refusal, StateDoubt};
use lockstep_machine::ChunkSizes;
use lockstep_types::kv::KvRequest;
use lockstep_types::{Command, Digest, Epoch, Height, Slot, SnapshotRef};

/// Three with segments so small that what is cut from the log is gone, and several chunks of state.
fn group() -> Group {
    let mut group = group_of(3, &[]);
    group.quiet();
    group
}

/// The same of `count`; the disks of some are too full for snapshots.
fn group_of(count: u32, full: &[u32]) -> Group {
    let wal = lockstep_wal::Options { segment_bytes: 4 << 20 };
    let mut group = Group::start_with(count, EngineOptions { wal, ..EngineOptions::default() });
    full.iter().for_each(|number| group.hosts.get_mut(&slot(*number)).unwrap().full = true);
    group.write_values(30, 1 << 19);
    group.until_equal();
    group
}

/// Has one more taken, until this replica knows that it is agreed on, and has swept what that makes superfluous.
fn take_snapshot(group: &mut Group, number: u32) {
    // A point that comes while one is written is left out.
    (0..200).for_each(|_| group.turn());
    let before = group.status(number).snapshots.newest;
    group.ask(number, Operation::Command(Command::Snapshot.encode()));
    group.until("it is agreed on", |group| group.status(number).snapshots.agreed > before);
    group.until("two are kept", |group| group.files(number, is_manifest).len() == 2);
}

/// Flips a bit of a chunk that all snapshots of this replica share. Gives the file.
fn rot(group: &Group, number: u32) -> String {
    let all = group.manifests(number);
    let shared = all[0].chunks.iter().find(|chunk| all.iter().all(|manifest| manifest.chunks.contains(chunk)));
    let file = lockstep_engine::snapshots::manifest::chunk_file(shared.expect("a key that stays as it was").digest);
    let path = group.folder(number).join(&file);
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();
    file
}

/// Stops a replica whose log was cut, and lets a chunk rot that its snapshots share.
fn stop_and_rot(group: &mut Group, number: u32) -> String {
    assert!(!group.folder(number).join("wal-000000000001.log").exists(), "the first segment is cut");
    group.down(number);
    rot(group, number)
}

fn doubt(group: &Group, number: u32) -> Option<(StateDoubt, Cause)> {
    group.status(number).divergence.map(|found| (found.state, found.cause))
}

fn is_healed(group: &Group, number: u32) -> bool {
    matches!(doubt(group, number), Some((StateDoubt::Over, Cause::Unreadable { .. })))
}

#[test]
fn replica_whose_snapshots_share_a_rotten_chunk_starts_fenced_and_is_healed() {
    let mut group = group();
    let wrong = group.follower();
    let before = group.status(wrong);
    let file = stop_and_rot(&mut group, wrong);
    group.up(wrong);
    let fenced = group.status(wrong);
    let found = fenced.divergence.clone().expect("it says so");
    assert_eq!(found.state, StateDoubt::Fenced);
    assert!(matches!(&found.cause, Cause::Unreadable { base, why } if why.contains(&file) && *base > Height::ZERO));
    assert_eq!((fenced.head, fenced.applied, fenced.snapshots.newest), (before.head, Height::ZERO, None));
    let why = fenced.not_ready.expect("it is not ready");
    assert!(why.starts_with(&format!("is fenced: its state cannot be read: {file} is damaged")), "{why}");
    let read = Operation::Read(KvRequest::Get { key: Bytes::from_static(b"key 7") }.encode());
    assert_eq!(group.ask(wrong, read), Answer::Refused(Refusal::Fenced));
    group.until("it is healed", |group| is_healed(group, wrong));
    assert_eq!(group.status(wrong).snapshots.log_begins_above, fenced.snapshots.log_begins_above, "the log is kept");
    assert_eq!(group.status(wrong).snapshots.counters.installed, 1);
    assert_eq!(group.status(wrong).divergences.rebuilds, 1);
    group.write_values(10, 1 << 19);
    group.quiet();
    assert_eq!(group.get(wrong, "key 7"), group.get(group.leader().unwrap(), "key 7"));
    // It is healed for good.
    group.down(wrong);
    group.up(wrong);
    assert_eq!(doubt(&group, wrong), None);
    group.quiet();
}

#[test]
fn replica_without_a_state_makes_a_quorum_with_one_other_that_heals_it() {
    // Its own manifest is the second word for a snapshot that only the leader still has.
    let mut group = group();
    let wrong = group.follower();
    let (leader, other) = group.beside(wrong);
    group.down(other);
    stop_and_rot(&mut group, wrong);
    group.up(wrong);
    group.until("the two commit", |group| group.leader() == Some(leader));
    group.write_values(1, 256);
    group.until("it is healed", |group| is_healed(group, wrong));
    group.write_values(3, 256);
    group.until_equal();
}

#[test]
fn replica_without_a_state_acknowledges_and_leads_nobody() {
    let mut group = group();
    let wrong = group.follower();
    stop_and_rot(&mut group, wrong);
    // It loads nothing that comes.
    group.hosts.get_mut(&slot(wrong)).unwrap().busy = true;
    group.up(wrong);
    let (leader, other) = group.beside(wrong);
    group.down(other);
    group.until("the two commit", |group| group.leader() == Some(leader));
    group.write_values(3, 256);
    assert_eq!(group.status(wrong).head, group.status(leader).head);
    assert_eq!(group.status(wrong).applied, Height::ZERO);
    group.up(other);
    group.until("it leads", |group| group.leader() == Some(leader));
    group.down(leader);
    group.until("the other one leads", |group| group.leader() == Some(other));
    assert_ne!(group.status(wrong).role, RoleName::Leader);
    group.write_values(1, 256);
    group.hosts.get_mut(&slot(wrong)).unwrap().busy = false;
    group.up(leader);
    group.until("it is healed", |group| is_healed(group, wrong));
    group.until_equal();
}

#[test]
fn state_of_a_single_voter_is_back_once_its_disk_can_read_it_again() {
    let mut group = group_of(1, &[]);
    group.quiet();
    let file = stop_and_rot(&mut group, 1);
    group.up(1);
    (0..3_000).for_each(|_| group.turn());
    assert!(
        matches!(doubt(&group, 1), Some((StateDoubt::Fenced, Cause::Unreadable { why, .. })) if why.contains(&file))
    );
    // The same bit again.
    assert_eq!(rot(&group, 1), file);
    group.until("its state is back", |group| is_healed(group, 1) && group.leader().is_some());
    group.write_values(3, 256);
    group.quiet();
}

#[test]
fn two_of_three_without_a_state_are_healed_by_the_third() {
    let mut group = group();
    let leader = group.leader().unwrap();
    let others: Vec<u32> = (1..=3).filter(|number| *number != leader).collect();
    for wrong in &others {
        stop_and_rot(&mut group, *wrong);
    }
    others.iter().for_each(|wrong| group.up(*wrong));
    group.until("both are healed", |group| others.iter().all(|wrong| is_healed(group, *wrong)));
    group.until("someone leads", |group| group.leader().is_some());
    group.write_values(3, 256);
    group.until_equal();
}

#[test]
fn replicas_without_a_state_are_healed_though_nobody_writes() {
    // Two of five took no snapshot while their disks were full. Two others lose theirs: one snapshot and one manifest are no quorum.
    let mut group = group_of(5, &[4, 5]);
    for wrong in [1, 2] {
        stop_and_rot(&mut group, wrong);
    }
    [1, 2].iter().for_each(|wrong| group.up(*wrong));
    [4, 5].iter().for_each(|full| group.hosts.get_mut(&slot(*full)).unwrap().full = false);
    group.until("both are healed", |group| [1, 2].iter().all(|wrong| is_healed(group, *wrong)));
    group.until_equal();
    let head = group.status(3).head;
    (0..60_000).for_each(|_| group.turn());
    assert_eq!(
        group.status(3).head,
        head.next(),
        "one more takes the place of the damaged one, and no other is asked for"
    );
}

#[test]
fn replica_that_restarts_before_it_is_healed_starts_fenced_again() {
    let mut group = group();
    let wrong = group.follower();
    let kept = group.files(wrong, is_manifest);
    let file = stop_and_rot(&mut group, wrong);
    let others: Vec<u32> = (1..=3).filter(|number| *number != wrong).collect();
    others.iter().for_each(|number| group.down(*number));
    for _ in 0..2 {
        group.up(wrong);
        // Whatever is swept meanwhile: the log stands on these.
        (0..3_000).for_each(|_| group.turn());
        assert!(matches!(doubt(&group, wrong), Some((StateDoubt::Fenced, Cause::Unreadable { .. }))));
        assert_eq!(group.files(wrong, is_manifest), kept);
        group.down(wrong);
    }
    // A chunk that is gone is as bad as one that rots.
    fs::remove_file(group.folder(wrong).join(&file)).unwrap();
    group.up(wrong);
    assert!(matches!(doubt(&group, wrong), Some((StateDoubt::Fenced, Cause::Unreadable { .. }))));
    others.iter().for_each(|number| group.up(*number));
    group.until("it is healed", |group| is_healed(group, wrong));
    group.until("someone leads", |group| group.leader().is_some());
    group.write_values(1, 256);
    group.until_equal();
}

#[test]
fn replica_without_a_state_asks_for_no_snapshot_below_its_log_or_of_a_minority() {
    let mut group = group();
    let wrong = group.follower();
    let newest = group.manifests(wrong).pop().unwrap();
    stop_and_rot(&mut group, wrong);
    let others: Vec<u32> = (1..=3).filter(|number| *number != wrong).collect();
    others.iter().for_each(|number| group.down(*number));
    group.up(wrong);
    let below = group.status(wrong).snapshots.log_begins_above.prev();
    let named = |height: Height| {
        let block = lockstep_types::BlockRef { height, ..newest.block };
        SnapshotRef { block, manifest: Digest::of(b"a snapshot") }
    };
    let name = |group: &mut Group, from: u32, snapshot: SnapshotRef| {
        let message = PeerMessage::Snapshots { kept: vec![snapshot], asks: false, lacks: false };
        group.take(wrong, Event::Peer { from: Slot::new(from), epoch: Epoch::FIRST, message });
        (0..1_100).for_each(|_| group.turn());
        group.status(wrong).snapshots.fetching.map(|(height, _, _)| height)
    };
    for from in &others {
        assert_eq!(name(&mut group, *from, named(below)), None, "blocks above it are gone");
    }
    assert_eq!(name(&mut group, others[0], named(newest.block.height)), None, "one is no quorum");
    assert_eq!(name(&mut group, others[1], named(newest.block.height)), Some(newest.block.height));
}

#[test]
fn replica_with_neither_a_readable_log_nor_snapshots_has_both_from_the_others() {
    let mut group = group();
    let wrong = group.follower();
    stop_and_rot(&mut group, wrong);
    let segments = group.files(wrong, lockstep_wal::is_segment);
    fs::remove_file(group.folder(wrong).join(&segments[0])).unwrap();
    group.up(wrong);
    assert_eq!(group.status(wrong).applied, Height::ZERO);
    group.until_equal();
}

#[test]
fn replica_whose_log_is_whole_needs_none_of_its_snapshots() {
    let mut group = Group::start(3);
    group.write(60);
    group.quiet();
    let wrong = group.follower();
    let applied = group.status(wrong).applied;
    group.down(wrong);
    for file in group.files(wrong, |file| file.starts_with("chunk-")) {
        fs::write(group.folder(wrong).join(file), b"rot").unwrap();
    }
    group.up(wrong);
    group.until("it executed all again", |group| group.status(wrong).applied >= applied);
    assert_eq!(doubt(&group, wrong), None);
    assert_eq!(group.status(wrong).snapshots.counters.installed, 0);
}

#[test]
fn snapshots_that_a_release_cannot_load_stay_with_the_log_for_the_release_before() {
    let mut group = group();
    group.put(group.leader().unwrap(), "last".to_owned(), 7);
    let value = group.get(1, "last");
    let restart_all = |group: &mut Group, chunks: ChunkSizes| {
        group.options.chunks = chunks;
        (1..=3).for_each(|number| group.down(number));
        (1..=3).for_each(|number| group.up(number));
        (0..2_000).for_each(|_| group.turn());
    };
    // To a release that cuts elsewhere each chunk is sound, and together they make no state.
    restart_all(&mut group, ChunkSizes { cut: usize::MAX, max: usize::MAX });
    assert!((1..=3).all(|number| group.status(number).applied == Height::ZERO));
    restart_all(&mut group, ChunkSizes::default());
    group.until("someone leads", |group| group.leader().is_some());
    assert_eq!(group.get(1, "last"), value);
}

#[test]
fn replica_whose_disk_failed_at_its_start_offers_a_snapshot_to_the_laggard() {
    let mut group = group();
    let away = group.follower();
    let (source, other) = group.beside(away);
    group.down(away);
    // The leader waits for it no more.
    (0..1_000).for_each(|_| group.turn());
    (0..20).for_each(|_| group.put(source, "large".to_owned(), 1 << 19));
    (0..2).for_each(|_| take_snapshot(&mut group, source));
    // Nobody is left to agree on the newest one again: only the one that the log was cut at can be offered.
    group.down(other);
    stop_and_rot(&mut group, source);
    group.up(source);
    // The same bit again.
    rot(&group, source);
    group.until("its state is back", |group| is_healed(group, source));
    group.up(away);
    group.until("it installs", |group| group.status(away).snapshots.counters.installed == 1);
    group.until("the two of them lead", |group| group.leader().is_some());
    group.write(1);
}

#[test]
fn replica_without_a_state_whose_source_is_gone_fetches_an_older_snapshot_of_another() {
    let mut group = group();
    let wrong = group.follower();
    let (gone, living) = group.beside(wrong);
    group.hosts.get_mut(&slot(living)).unwrap().full = true;
    take_snapshot(&mut group, wrong);
    let kept = group.manifests(gone).iter().map(Manifest::reference).collect();
    stop_and_rot(&mut group, wrong);
    group.down(gone);
    group.up(wrong);
    // Its last word.
    let message = PeerMessage::Snapshots { kept, asks: false, lacks: false };
    group.take(wrong, Event::Peer { from: slot(gone), epoch: Epoch::FIRST, message });
    group.until("it is healed", |group| is_healed(group, wrong));
    assert_eq!(group.status(wrong).snapshots.counters.not_installed, 1, "it asked for the newest one, once");
}
