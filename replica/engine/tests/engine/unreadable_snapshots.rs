//! Tests of a replica whose snapshots are unreadable and whose log is compacted. It starts fenced but still votes and
//! acknowledges. It fetches the state from its peers and keeps its log and identity. See
//! `docs/internals/protocol.md#divergence`.

use std::fs;

use crate::group::{Group, slot};
use bytes::Bytes;
use lockstep_consensus::RoleName;
use lockstep_engine::snapshot_files::manifest::{Manifest, is_manifest};
use lockstep_engine::{Answer, Cause, EngineOptions, Event, Operation, PeerMessage, Refusal, StateDoubt};
use lockstep_machine::ChunkSizes;
use lockstep_types::kv::KvRequest;
use lockstep_types::{Command, Digest, Epoch, Height, Slot, SnapshotRef};

/// Returns a group of three whose state spans several chunks. The segments are small enough that compaction has removed
/// some.
fn group() -> Group {
    let mut group = group_of(3, &[]);
    group.until_quiescent();
    group
}

/// Like [`group`], with `count` replicas. The disks of those in `full` have no space for snapshots.
fn group_of(count: u32, full: &[u32]) -> Group {
    let wal = lockstep_wal::Options { segment_bytes: 4 << 20 };
    let mut group = Group::start_with(count, EngineOptions { wal, ..EngineOptions::default() });
    full.iter().for_each(|number| group.hosts.get_mut(&slot(*number)).unwrap().full = true);
    group.write_values(30, 1 << 19);
    group.until_equal();
    group
}

/// Requests a snapshot. Waits until this replica knows that it is agreed on and has removed the superseded one.
fn take_snapshot(group: &mut Group, number: u32) {
    // Let any snapshot in progress finish, or the new one would be skipped.
    (0..200).for_each(|_| group.turn());
    let before = group.status(number).snapshots.newest;
    group.ask(number, Operation::Command(Command::Snapshot.encode()));
    group.until("the snapshot is agreed on", |group| group.status(number).snapshots.agreed > before);
    group.until("two snapshots remain", |group| group.files(number, is_manifest).len() == 2);
}

/// Flips a bit in a chunk that all snapshots of this replica share. Returns the file name.
fn corrupt_shared_chunk(group: &Group, number: u32) -> String {
    let all = group.manifests(number);
    let shared = all[0].chunks.iter().find(|chunk| all.iter().all(|manifest| manifest.chunks.contains(chunk)));
    let file =
        lockstep_engine::snapshot_files::manifest::chunk_file(shared.expect("the snapshots share a chunk").digest);
    let path = group.folder(number).join(&file);
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();
    file
}

/// Stops a replica with a compacted log, and corrupts a chunk that its snapshots share.
fn stop_and_corrupt(group: &mut Group, number: u32) -> String {
    assert!(!group.folder(number).join("wal-000000000001.log").exists(), "the first segment is compacted");
    group.down(number);
    corrupt_shared_chunk(group, number)
}

fn divergence(group: &Group, number: u32) -> Option<(StateDoubt, Cause)> {
    group.status(number).divergence.map(|found| (found.state, found.cause))
}

fn is_restored(group: &Group, number: u32) -> bool {
    matches!(divergence(group, number), Some((StateDoubt::Over, Cause::Unreadable { .. })))
}

#[test]
fn corrupt_shared_chunk_fences_replica_until_restored() {
    let mut group = group();
    let diverged = group.follower();
    let before = group.status(diverged);
    let file = stop_and_corrupt(&mut group, diverged);
    group.up(diverged);
    let fenced = group.status(diverged);
    let found = fenced.divergence.clone().expect("the replica reports the problem");
    assert_eq!(found.state, StateDoubt::Fenced);
    assert!(matches!(&found.cause, Cause::Unreadable { base, why } if why.contains(&file) && *base > Height::ZERO));
    assert_eq!((fenced.head, fenced.applied, fenced.snapshots.newest), (before.head, Height::ZERO, None));
    let reason = fenced.not_ready.expect("the replica is not ready");
    assert!(reason.starts_with(&format!("is fenced: its state cannot be read: {file} is damaged")), "{reason}");
    let read = Operation::Read(KvRequest::Get { key: Bytes::from_static(b"key 7") }.encode());
    assert_eq!(group.ask(diverged, read), Answer::Refused(Refusal::Fenced));
    group.until("the state is restored", |group| is_restored(group, diverged));
    assert_eq!(group.status(diverged).snapshots.log_begins_above, fenced.snapshots.log_begins_above, "the log is kept");
    assert_eq!(group.status(diverged).snapshots.counters.installed, 0, "only the chunk is fetched");
    assert_eq!(group.status(diverged).divergences.rebuilds, 1);
    group.write_values(10, 1 << 19);
    group.until_quiescent();
    assert_eq!(group.get(diverged, "key 7"), group.get(group.leader().unwrap(), "key 7"));
    // The repair survives a restart.
    group.down(diverged);
    group.up(diverged);
    assert_eq!(divergence(&group, diverged), None);
    group.until_quiescent();
}

#[test]
fn stateless_replica_is_restored_by_a_single_peer() {
    // Only the leader has the snapshot. The fenced replica's own manifest supplies the second vote for it.
    let mut group = group();
    let diverged = group.follower();
    let (leader, other) = group.leader_and_other(diverged);
    group.down(other);
    stop_and_corrupt(&mut group, diverged);
    group.up(diverged);
    group.until("the two replicas can commit", |group| group.leader() == Some(leader));
    group.write_values(1, 256);
    group.until("the state is restored", |group| is_restored(group, diverged));
    group.write_values(3, 256);
    group.until_equal();
}

#[test]
fn stateless_replica_acknowledges_but_does_not_lead() {
    let mut group = group();
    let diverged = group.follower();
    stop_and_corrupt(&mut group, diverged);
    // Pause its jobs, so that it installs no snapshot.
    group.hosts.get_mut(&slot(diverged)).unwrap().jobs_paused = true;
    group.up(diverged);
    let (leader, other) = group.leader_and_other(diverged);
    group.down(other);
    group.until("the two replicas can commit", |group| group.leader() == Some(leader));
    group.write_values(3, 256);
    assert_eq!(group.status(diverged).head, group.status(leader).head);
    assert_eq!(group.status(diverged).applied, Height::ZERO);
    group.up(other);
    group.until("the leader is ready", |group| group.leader() == Some(leader));
    group.down(leader);
    group.until("the healthy follower leads", |group| group.leader() == Some(other));
    assert_ne!(group.status(diverged).role, RoleName::Leader);
    group.write_values(1, 256);
    group.hosts.get_mut(&slot(diverged)).unwrap().jobs_paused = false;
    group.up(leader);
    group.until("the state is restored", |group| is_restored(group, diverged));
    group.until_equal();
}

#[test]
fn single_voter_recovers_once_snapshot_is_readable() {
    let mut group = group_of(1, &[]);
    group.until_quiescent();
    let file = stop_and_corrupt(&mut group, 1);
    group.up(1);
    (0..3_000).for_each(|_| group.turn());
    let found = divergence(&group, 1);
    assert!(matches!(found, Some((StateDoubt::Fenced, Cause::Unreadable { why, .. })) if why.contains(&file)));
    // Flip the bit back.
    assert_eq!(corrupt_shared_chunk(&group, 1), file);
    group.until("the state is restored", |group| is_restored(group, 1) && group.leader().is_some());
    group.write_values(3, 256);
    group.until_quiescent();
}

#[test]
fn two_stateless_replicas_are_restored_by_the_third() {
    let mut group = group();
    let leader = group.leader().unwrap();
    let others: Vec<u32> = (1..=3).filter(|number| *number != leader).collect();
    for diverged in &others {
        stop_and_corrupt(&mut group, *diverged);
    }
    others.iter().for_each(|diverged| group.up(*diverged));
    group.until("both states are restored", |group| others.iter().all(|diverged| is_restored(group, *diverged)));
    group.until("there is a leader", |group| group.leader().is_some());
    group.write_values(3, 256);
    group.until_equal();
}

#[test]
fn stateless_replicas_are_restored_in_idle_service() {
    // Two of five replicas took no snapshot because their disks were full, and two others lose theirs. One snapshot and
    // one manifest do not form a quorum.
    let mut group = group_of(5, &[4, 5]);
    for diverged in [1, 2] {
        stop_and_corrupt(&mut group, diverged);
    }
    [1, 2].iter().for_each(|diverged| group.up(*diverged));
    [4, 5].iter().for_each(|full| group.hosts.get_mut(&slot(*full)).unwrap().full = false);
    group.until("both states are restored", |group| [1, 2].iter().all(|diverged| is_restored(group, *diverged)));
    group.until_equal();
    let head = group.status(3).head;
    (0..60_000).for_each(|_| group.turn());
    assert_eq!(group.status(3).head, head, "the repaired snapshots need no replacement");
}

#[test]
fn stateless_replica_is_fenced_again_after_restart() {
    let mut group = group();
    let diverged = group.follower();
    let kept = group.files(diverged, is_manifest);
    let file = stop_and_corrupt(&mut group, diverged);
    let others: Vec<u32> = (1..=3).filter(|number| *number != diverged).collect();
    others.iter().for_each(|number| group.down(*number));
    for _ in 0..2 {
        group.up(diverged);
        // Sweeps must keep these manifests, because they are the possible bases of the log.
        (0..3_000).for_each(|_| group.turn());
        assert!(matches!(divergence(&group, diverged), Some((StateDoubt::Fenced, Cause::Unreadable { .. }))));
        assert_eq!(group.files(diverged, is_manifest), kept);
        group.down(diverged);
    }
    // A missing chunk has the same effect as a corrupt one.
    fs::remove_file(group.folder(diverged).join(&file)).unwrap();
    group.up(diverged);
    assert!(matches!(divergence(&group, diverged), Some((StateDoubt::Fenced, Cause::Unreadable { .. }))));
    others.iter().for_each(|number| group.up(*number));
    group.until("the state is restored", |group| is_restored(group, diverged));
    group.until("there is a leader", |group| group.leader().is_some());
    group.write_values(1, 256);
    group.until_equal();
}

#[test]
fn stateless_replica_ignores_old_or_minority_snapshots() {
    let mut group = group();
    let diverged = group.follower();
    let newest = group.manifests(diverged).pop().unwrap();
    stop_and_corrupt(&mut group, diverged);
    let others: Vec<u32> = (1..=3).filter(|number| *number != diverged).collect();
    others.iter().for_each(|number| group.down(*number));
    group.up(diverged);
    let below = group.status(diverged).snapshots.log_begins_above.prev();
    let named = |height: Height| {
        let block = lockstep_types::BlockRef { height, ..newest.block };
        SnapshotRef { block, manifest: Digest::of(b"a snapshot") }
    };
    let name = |group: &mut Group, from: u32, snapshot: SnapshotRef| {
        let message = PeerMessage::Snapshots { kept: vec![snapshot], wants_reply: false, wants_snapshot: false };
        group.deliver(diverged, Event::Peer { from: Slot::new(from), epoch: Epoch::FIRST, message });
        (0..1_100).for_each(|_| group.turn());
        group.status(diverged).snapshots.fetching.map(|(height, _, _)| height)
    };
    for from in &others {
        assert_eq!(name(&mut group, *from, named(below)), None, "the log does not reach back to this snapshot");
    }
    assert_eq!(name(&mut group, others[0], named(newest.block.height)), None, "one replica is not a quorum");
    assert_eq!(name(&mut group, others[1], named(newest.block.height)), Some(newest.block.height));
}

#[test]
fn lost_log_and_snapshots_are_fetched_from_peers() {
    let mut group = group();
    let diverged = group.follower();
    stop_and_corrupt(&mut group, diverged);
    let segments = group.files(diverged, lockstep_wal::is_segment);
    fs::remove_file(group.folder(diverged).join(&segments[0])).unwrap();
    group.up(diverged);
    assert_eq!(group.status(diverged).applied, Height::ZERO);
    group.until_equal();
}

#[test]
fn complete_log_needs_no_snapshot() {
    let mut group = Group::start(3);
    group.write(60);
    group.until_quiescent();
    let diverged = group.follower();
    let applied = group.status(diverged).applied;
    group.down(diverged);
    for file in group.files(diverged, |file| file.starts_with("chunk-")) {
        fs::write(group.folder(diverged).join(file), b"rot").unwrap();
    }
    group.up(diverged);
    group.until("the log is replayed", |group| group.status(diverged).applied >= applied);
    assert_eq!(divergence(&group, diverged), None);
    assert_eq!(group.status(diverged).snapshots.counters.installed, 0);
}

#[test]
fn unloadable_snapshots_are_kept_for_a_downgrade() {
    let mut group = group();
    group.put(group.leader().unwrap(), "last".to_owned(), 7);
    let value = group.get(1, "last");
    let restart_all = |group: &mut Group, chunks: ChunkSizes| {
        group.options.chunks = chunks;
        (1..=3).for_each(|number| group.down(number));
        (1..=3).for_each(|number| group.up(number));
        (0..2_000).for_each(|_| group.turn());
    };
    // For a release with other chunk boundaries, every chunk is intact but together they do not form a valid state.
    restart_all(&mut group, ChunkSizes { cut: usize::MAX, max: usize::MAX });
    assert!((1..=3).all(|number| group.status(number).applied == Height::ZERO));
    restart_all(&mut group, ChunkSizes::default());
    group.until("there is a leader", |group| group.leader().is_some());
    assert_eq!(group.get(1, "last"), value);
}

#[test]
fn replica_restored_after_start_serves_laggard() {
    let mut group = group();
    let laggard = group.follower();
    let (source, other) = group.leader_and_other(laggard);
    group.down(laggard);
    // Wait until the leader stops retaining its log for this follower.
    (0..1_000).for_each(|_| group.turn());
    (0..20).for_each(|_| group.put(source, "large".to_owned(), 1 << 19));
    (0..2).for_each(|_| take_snapshot(&mut group, source));
    // No replica is left to confirm the newest snapshot after the restart, so only the log base can be offered.
    group.down(other);
    stop_and_corrupt(&mut group, source);
    group.up(source);
    // Flip the bit back.
    corrupt_shared_chunk(&group, source);
    group.until("the state is restored", |group| is_restored(group, source));
    group.up(laggard);
    group.until("a snapshot is installed", |group| group.status(laggard).snapshots.counters.installed == 1);
    group.until("the two replicas have a leader", |group| group.leader().is_some());
    group.write(1);
}

#[test]
fn stateless_replica_does_not_wait_for_the_holder_of_the_newest_snapshot() {
    let mut group = group();
    let diverged = group.follower();
    let (gone, living) = group.leader_and_other(diverged);
    group.hosts.get_mut(&slot(living)).unwrap().full = true;
    take_snapshot(&mut group, diverged);
    let kept = group.manifests(gone).iter().map(Manifest::reference).collect();
    stop_and_corrupt(&mut group, diverged);
    group.down(gone);
    group.up(diverged);
    // Deliver the last announcement of the stopped replica.
    let message = PeerMessage::Snapshots { kept, wants_reply: false, wants_snapshot: false };
    group.deliver(diverged, Event::Peer { from: slot(gone), epoch: Epoch::FIRST, message });
    group.until("the state is restored", |group| is_restored(group, diverged));
    assert_eq!(group.status(diverged).snapshots.counters.not_installed, 0, "the living peer has the damaged chunk");
}

#[test]
fn replica_without_manifests_falls_back_to_an_older_snapshot() {
    let mut group = group();
    let diverged = group.follower();
    let (gone, living) = group.leader_and_other(diverged);
    group.hosts.get_mut(&slot(living)).unwrap().full = true;
    take_snapshot(&mut group, diverged);
    let kept = group.manifests(gone).iter().map(Manifest::reference).collect();
    group.down(diverged);
    for manifest in group.files(diverged, is_manifest) {
        fs::write(group.folder(diverged).join(manifest), b"no manifest").unwrap();
    }
    group.down(gone);
    group.up(diverged);
    // Deliver the last announcement of the stopped replica, which alone has the newest snapshot.
    let message = PeerMessage::Snapshots { kept, wants_reply: false, wants_snapshot: false };
    group.deliver(diverged, Event::Peer { from: slot(gone), epoch: Epoch::FIRST, message });
    group.until("the replica is ready", |group| group.status(diverged).not_ready.is_none());
    let snapshots = group.status(diverged).snapshots;
    assert_eq!(snapshots.counters.installed, 1);
    assert_eq!(Some(snapshots.log_begins_above), group.status(living).snapshots.newest);
    assert_eq!(group.get(diverged, "key 7"), group.get(living, "key 7"));
}
