//! Services in which every replica has damage, and each block and chunk still has one intact copy.

use std::fs;
use std::sync::Arc;

use lockstep_consensus::RoleName;
use lockstep_engine::log::copies::{BlockCopy, BlockId};
use lockstep_engine::salvage::{Caveat, Salvage};
use lockstep_engine::snapshot_files::manifest::{Manifest, chunk_digest, is_base_manifest, is_manifest};
use lockstep_engine::{EngineOptions, Event, Operation, Resources};
use lockstep_machine::ChunkSizes;
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{Change, Command, Digest, NotReadyCode};
use lockstep_wal::{FileDisk, is_segment};

use crate::group::byzantine::ADMIN;
use crate::group::volume::Condition;
use crate::group::{Group, slot};

const KEYS: u32 = 12;

fn key(number: u32) -> String {
    format!("the key number {number}.")
}

fn options() -> EngineOptions {
    let wal = lockstep_wal::Options { segment_bytes: 256 << 10 };
    let chunks = ChunkSizes { cut: 512, max: 1024 };
    EngineOptions { wal, chunks, block_bytes: 32 << 10, ..EngineOptions::default() }
}

/// Starts a group that takes snapshots only on request.
fn start(count: u32, options: EngineOptions) -> Group {
    let mut group = Group::stopped(count, options);
    group.genesis.snapshot_bytes = 1 << 30;
    (1..=count).for_each(|replica| group.up(replica));
    group
}

fn write_keys(group: &mut Group, numbers: impl IntoIterator<Item = u32>) {
    group.until("there is a leader", |group| group.leader().is_some());
    for number in numbers {
        group.put(group.leader().unwrap(), key(number), 200);
    }
    group.until_equal();
}

/// Has a snapshot taken, and waits until all running replicas know that it is agreed.
fn take_snapshot(group: &mut Group) {
    let leader = group.leader().unwrap();
    let before = group.status(leader).snapshots.agreed;
    group.ask(leader, Operation::Command(Command::Snapshot.encode()));
    group.until("the snapshot is agreed", |group| group.status(leader).snapshots.agreed > before);
    group.until_quiescent();
    group.run_for_ms(50);
}

/// Flips a bit of `text` in a file. Returns false if the file does not have it.
fn flip_in_file(group: &Group, replica: u32, file: &str, text: &str) -> bool {
    let path = group.folder(replica).join(file);
    let mut bytes = fs::read(&path).unwrap();
    let Some(at) = bytes.windows(text.len()).position(|window| window == text.as_bytes()) else { return false };
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
    true
}

/// Damages the block that has `text`.
pub fn damage_log(group: &Group, replica: u32, text: &str) {
    let segments = group.files(replica, is_segment);
    assert!(segments.iter().any(|segment| flip_in_file(group, replica, segment, text)));
}

fn damage_block(group: &Group, replica: u32, number: u32) {
    damage_log(group, replica, &key(number));
}

/// Damages the chunk that has this key in all snapshots.
fn damage_chunk(group: &Group, replica: u32, number: u32) {
    for file in group.files(replica, |file| chunk_digest(file).is_some()) {
        flip_in_file(group, replica, &file, &key(number));
    }
}

fn has_intact_chunks(group: &Group, replica: u32) -> bool {
    let is_intact = |file: &String| {
        let bytes = fs::read(group.folder(replica).join(file));
        bytes.is_ok_and(|bytes| chunk_digest(file) == Some(Digest::of(&bytes)))
    };
    group.files(replica, |file| chunk_digest(file).is_some()).iter().all(is_intact)
}

fn copies(group: &Group, replica: u32) -> usize {
    group.files(replica, |file| BlockId::from_file(file).is_some()).len()
}

fn restart(group: &mut Group, replicas: &[u32], damage: impl FnOnce(&Group)) {
    replicas.iter().for_each(|replica| group.down(*replica));
    damage(group);
    replicas.iter().for_each(|replica| group.up(*replica));
}

fn assert_whole(group: &mut Group, replicas: &[u32]) {
    group.until("all are ready", |group| replicas.iter().all(|replica| group.status(*replica).not_ready.is_none()));
    for replica in replicas {
        for number in 0..KEYS {
            assert!(matches!(group.get(*replica, &key(number)), KvReply::Found(_)), "r{replica} lacks key {number}");
        }
    }
}

/// Returns a stopped group whose logs start at a snapshot that covers all keys.
fn compacted(options: EngineOptions) -> Group {
    let mut group = start(3, options);
    write_keys(&mut group, 0..KEYS);
    for _ in 0..2 {
        (0..70).for_each(|_| group.put(group.leader().unwrap(), "z".to_owned(), 1));
        take_snapshot(&mut group);
    }
    assert!(!group.folder(1).join(lockstep_wal::segment_file(1)).exists());
    (1..=3).for_each(|replica| group.down(replica));
    group
}

#[test]
fn logs_with_different_lost_blocks_fetch_only_those() {
    let mut group = start(3, options());
    write_keys(&mut group, 0..KEYS);
    restart(&mut group, &[1, 2, 3], |group| {
        for (replica, lost) in [(1, [2, 7]), (2, [4, 7]), (3, [2, 11])] {
            lost.into_iter().for_each(|number| damage_block(group, replica, number));
        }
    });
    assert_whole(&mut group, &[1, 2, 3]);
    for replica in 1..=3 {
        assert_eq!(group.reported(replica), [lockstep_wal::segment_file(1)]);
        assert_eq!(copies(&group, replica), 2);
    }

    // The copies make the next start complete, without any peer.
    group.until("the recoveries end", |group| (1..=3).all(|replica| !group.folder(replica).join("owed").exists()));
    let head = group.status(1).head;
    (1..=3).for_each(|replica| group.down(replica));
    group.up(1);
    assert_eq!((group.status(1).head, group.folder(1).join("owed").exists()), (head, false));

    // Two snapshots later, neither the damage nor the copies are left.
    (2..=3).for_each(|replica| group.up(replica));
    group.until("the damage is compacted", |group| {
        (1..=3).all(|replica| copies(group, replica) == 0 && group.status(replica).snapshots.last_error.is_none())
    });
    restart(&mut group, &[1, 2, 3], |_| {});
    assert_whole(&mut group, &[1, 2, 3]);
    assert!((1..=3).all(|replica| group.reported(replica).is_empty()));
}

#[test]
fn last_copy_of_a_block_outlives_its_replacement_by_a_stale_chain() {
    let mut group = start(3, options());
    write_keys(&mut group, 2..KEYS);
    let first = group.leader().unwrap();
    let others: Vec<u32> = (1..=3).filter(|replica| *replica != first).collect();

    // The first leader appends two blocks alone. Its successor appends its no-op alone, at the height of the first.
    group.partitions.extend(others.iter().map(|other| (slot(first), slot(*other))));
    for number in 0..2 {
        let body = KvRequest::Put { key: key(number).into(), value: "value".into() }.encode();
        group.send(first, Operation::Command(Command::Plain { body }.encode()));
        group.run_for_ms(10);
    }
    let leads = |group: &Group, replica: u32| group.status(replica).role == RoleName::Leader;
    group.until("another replica leads", |group| others.iter().any(|other| leads(group, *other)));
    let (stale, holder) = if leads(&group, others[0]) { (others[0], others[1]) } else { (others[1], others[0]) };
    group.partitions.insert((slot(stale), slot(holder)));
    group.run_for_ms(10);
    let stale_head = group.status(stale).head;
    assert_eq!(group.status(holder).head.next(), stale_head);

    // The first leader returns, and commits its blocks.
    group.down(stale);
    group.partitions.clear();
    group.until("the blocks are committed", |group| group.status(holder).applied > stale_head.next());
    [first, holder].into_iter().for_each(|replica| group.down(replica));
    damage_block(&group, first, 0);
    damage_block(&group, holder, 1);

    // The holder's chain now ends with the last copy of the first block, which the stale no-op outranks.
    [stale, holder].into_iter().for_each(|replica| group.up(replica));
    group.run_for_ms(2_000);
    group.up(first);
    assert_whole(&mut group, &[1, 2, 3]);
}

#[test]
fn block_without_any_copy_is_waited_for() {
    let mut group = start(3, options());
    write_keys(&mut group, 0..KEYS);
    group.down(3);
    restart(&mut group, &[1, 2], |group| (1..=2).for_each(|replica| damage_block(group, replica, 5)));
    group.run_for_ms(20_000);
    assert_eq!(group.leader(), None);
    let why = group.status(1).not_ready.unwrap();
    assert!(why.contains("no running replica has an intact copy of block"), "{why}");
    group.up(3);
    assert_whole(&mut group, &[1, 2, 3]);
}

#[test]
fn agreed_snapshot_replaces_a_block_without_any_copy() {
    for keeps_agreement in [true, false] {
        let mut group = start(3, options());
        write_keys(&mut group, 0..6);
        take_snapshot(&mut group);
        write_keys(&mut group, 6..KEYS);
        restart(&mut group, &[1, 2, 3], |group| {
            for replica in 1..=3 {
                damage_block(group, replica, 3);
                damage_block(group, replica, 7 + replica);
                if !keeps_agreement {
                    fs::remove_file(group.folder(replica).join("agreed")).unwrap();
                }
            }
        });
        assert_whole(&mut group, &[1, 2, 3]);
    }
}

#[test]
fn sole_voter_starts_if_a_snapshot_covers_its_damage() {
    let mut group = start(1, options());
    write_keys(&mut group, 0..6);
    take_snapshot(&mut group);
    write_keys(&mut group, 6..KEYS);
    restart(&mut group, &[1], |group| damage_block(group, 1, 3));
    assert_whole(&mut group, &[1]);
}

#[test]
fn two_voters_repair_each_other() {
    let mut group = start(3, options());
    write_keys(&mut group, 0..6);
    let removed = group.follower();
    let (leader, other) = group.leader_and_other(removed);
    group.change(leader, Change::Remove { slot: slot(removed) }).unwrap();
    group.until("two voters are left", |group| group.status(other).membership.settled);
    group.down(removed);
    write_keys(&mut group, 6..KEYS);
    restart(&mut group, &[leader, other], |group| {
        damage_block(group, leader, 3);
        damage_block(group, other, 8);
    });
    assert_whole(&mut group, &[leader, other]);

    // The recovery has not made either believe that the other is a quorum.
    group.down(other);
    for segment in group.files(other, is_segment) {
        fs::remove_file(group.folder(other).join(segment)).unwrap();
    }
    assert!(group.try_up(other).unwrap_err().to_string().contains("is gone"));
}

/// Returns a group, and a follower that has stored all keys and has yet to read them from its log to execute them.
fn with_backlog() -> (Group, u32) {
    let mut group = Group::stopped(3, options());
    group.genesis.snapshot_bytes = 1 << 30;
    (1..=3).for_each(|replica| _ = group.up_with_background(replica));
    write_keys(&mut group, []);
    let follower = group.follower();
    group.pause_task(follower, true);
    let leader = group.leader().unwrap();
    group.put(leader, "the task that is paused".to_owned(), 1);
    (0..KEYS).for_each(|number| group.put(leader, key(number), 200));
    // A long backlog leaves the memory.
    (0..40).for_each(|_| group.put(leader, "z".to_owned(), 1));
    group.run_for_ms(50);
    (group, follower)
}

#[test]
fn replica_that_meets_a_damaged_block_while_executing_waits_for_a_copy() {
    let (mut group, follower) = with_backlog();
    let (leader, other) = group.leader_and_other(follower);
    group.down(other);
    damage_block(&group, follower, 5);
    damage_block(&group, leader, 5);
    group.pause_task(follower, false);
    group.run_for_ms(3_000);
    let status = group.status(follower);
    assert_eq!(status.not_ready_code, Some(NotReadyCode::ExecutionStalled));
    assert!(status.not_ready.unwrap().contains("is damaged on its disk"));
    assert_eq!(group.reported(follower), [lockstep_wal::segment_file(1)]);

    group.up(other);
    assert_whole(&mut group, &[1, 2, 3]);
}

#[test]
fn snapshot_replaces_a_damaged_block_that_is_next_to_execute() {
    let (mut group, follower) = with_backlog();
    let leader = group.leader().unwrap();
    group.ask(leader, Operation::Command(Command::Snapshot.encode()));
    group.until("the snapshot is agreed", |group| group.status(leader).snapshots.agreed.is_some());
    (1..=3).for_each(|replica| damage_block(&group, replica, 5));
    group.pause_task(follower, false);
    group.until("the follower has a snapshot", |group| group.status(follower).snapshots.counters.installed == 1);
    assert_whole(&mut group, &[1, 2, 3]);
}

#[test]
fn replicas_without_a_state_exchange_their_intact_chunks() {
    for running in [&[1, 2, 3][..], &[1, 2]] {
        let mut group = compacted(options());
        for (replica, number) in [(1, 0), (2, 4), (3, 8)] {
            damage_chunk(&group, replica, number);
        }
        running.iter().for_each(|replica| group.up(*replica));
        assert!(running.iter().all(|replica| group.status(*replica).divergence.is_some()));
        assert_whole(&mut group, running);
        for replica in running {
            assert!(has_intact_chunks(&group, *replica));
            assert_eq!(group.status(*replica).snapshots.counters.installed, 0, "only the chunk is fetched");
        }
    }
}

#[test]
fn replica_on_a_tight_disk_gives_up_its_chunks_only_for_a_snapshot_from_after_its_damage() {
    let mut group = compacted(options());
    let newest_before = group.manifests(2).last().unwrap().block.height;
    [2, 3].into_iter().for_each(|replica| group.up(replica));
    // The peers announce their snapshots, and do not know that replica 1 has the last copy of a chunk.
    [2, 3].into_iter().for_each(|replica| damage_chunk(&group, replica, 4));
    damage_chunk(&group, 1, 0);
    group.set_disk(1, Condition::LowSpace);
    group.up(1);
    let tight = Resources { disk_free_bytes: 0, active_segment: u64::MAX, ..Resources::default() };
    group.deliver(1, Event::Measured(tight));

    group.until("the log has a new base", |group| !group.files(1, is_base_manifest).is_empty());
    let base = fs::read(group.folder(1).join(&group.files(1, is_base_manifest)[0])).unwrap();
    assert!(Manifest::from_file(base).unwrap().block.height > newest_before);

    group.set_disk(1, Condition::Healthy);
    group.deliver(1, Event::Measured(Resources { disk_free_bytes: u64::MAX, ..tight }));
    assert_whole(&mut group, &[1, 2, 3]);
}

#[test]
fn flipped_bit_in_both_copies_of_the_small_files_is_corrected() {
    let mut group = start(3, options());
    write_keys(&mut group, 0..KEYS);
    restart(&mut group, &[1, 2, 3], |group| {
        for replica in 1..=3 {
            for file in ["identity", "identity.copy", "rounds", "rounds.copy"] {
                let path = group.folder(replica).join(file);
                let mut bytes = fs::read(&path).unwrap();
                bytes[20] ^= 8;
                fs::write(path, bytes).unwrap();
            }
        }
    });
    assert_whole(&mut group, &[1, 2, 3]);
    assert!(group.reported(1).contains(&"identity".to_owned()));
    restart(&mut group, &[1], |_| {});
    assert_eq!(group.reported(1), [""; 0]);
}

#[test]
fn requested_snapshot_rewrites_a_damaged_chunk_that_it_would_reuse() {
    let mut group = compacted(options());
    (1..=3).for_each(|replica| group.up(replica));
    assert_whole(&mut group, &[1, 2, 3]);
    (1..=3).for_each(|replica| damage_chunk(&group, replica, 4));
    take_snapshot(&mut group);
    assert!((1..=3).all(|replica| group.reported(replica).len() == 1));
    restart(&mut group, &[1, 2, 3], |_| {});
    assert_whole(&mut group, &[1, 2, 3]);
}

#[test]
fn one_intact_manifest_is_enough() {
    let mut group = compacted(options());
    for replica in 1..=2 {
        for file in group.files(replica, is_manifest) {
            fs::remove_file(group.folder(replica).join(file)).unwrap();
        }
    }
    damage_chunk(&group, 3, 1);
    (1..=3).for_each(|replica| group.up(replica));
    assert_whole(&mut group, &[1, 2, 3]);
}

#[test]
fn chunks_outlive_their_lost_manifests() {
    let mut group = compacted(options());
    for file in group.files(1, is_manifest) {
        fs::remove_file(group.folder(1).join(file)).unwrap();
    }
    damage_chunk(&group, 1, 1);
    damage_chunk(&group, 2, 7);
    // The start then asks for a sweep, which writes this file again.
    fs::write(group.folder(1).join("agreed"), "damaged").unwrap();
    // Replica 1 has the only copy of a chunk, and no manifest that names it.
    let chunks = |group: &Group| group.files(1, |file| chunk_digest(file).is_some());
    let before = chunks(&group);
    for _ in 0..2 {
        group.up(1);
        (0..500).for_each(|_| group.turn());
        group.down(1);
    }
    assert_eq!(chunks(&group), before, "chunks were swept");

    (1..=2).for_each(|replica| group.up(replica));
    assert_whole(&mut group, &[1, 2]);
}

#[cfg(planted)]
#[test]
#[should_panic(expected = "chunks were swept")]
fn planted_sweep_of_a_lost_manifests_chunks_is_seen() {
    assert!(lockstep_types::planted::plant("chunks-of-lost-manifest-swept"));
    chunks_outlive_their_lost_manifests();
}

#[test]
fn repair_that_a_restart_completes_records_its_head() {
    let mut group = start(3, options());
    write_keys(&mut group, 0..5);
    group.down(2);
    write_keys(&mut group, 5..KEYS);
    let head = group.status(1).head;
    [1, 3].into_iter().for_each(|replica| group.down(replica));
    damage_block(&group, 1, 2);
    damage_block(&group, 1, 9);

    // Replica 1 catches up with replica 2, which lags. That leaves a lower head in its log.
    (1..=2).for_each(|replica| group.up(replica));
    group.until("the first gap is closed", |group| group.status(1).head == group.status(2).head);
    group.run_for_ms(100);
    // It stops with a copy of the other block, and before it has written its log again.
    let earlier_copies = copies(&group, 1);
    group.down(1);
    group.partitions.insert((slot(2), slot(3)));
    [3, 1].into_iter().for_each(|replica| group.up(replica));
    group.hosts.get_mut(&slot(1)).unwrap().stalled = true;
    group.until("the last block has a copy", |group| copies(group, 1) > earlier_copies);
    (1..=3).for_each(|replica| group.down(replica));
    group.hosts.get_mut(&slot(1)).unwrap().stalled = false;

    for _ in 0..2 {
        group.up(1);
        group.run_for_ms(100);
        assert_eq!(group.status(1).head, head, "blocks were lost");
        group.down(1);
    }
}

#[cfg(planted)]
#[test]
#[should_panic(expected = "blocks were lost")]
fn planted_unrecorded_head_is_seen() {
    assert!(lockstep_types::planted::plant("repaired-head-unrecorded"));
    repair_that_a_restart_completes_records_its_head();
}

#[test]
fn scrub_repairs_the_active_segments_before_a_restart_needs_them() {
    let mut group = start(3, EngineOptions { scrub_pause: 100_000, ..options() });
    // No snapshot can be written, so only the copies can repair the logs.
    (1..=3).for_each(|replica| group.hosts.get_mut(&slot(replica)).unwrap().full = true);
    write_keys(&mut group, 0..KEYS);
    (1..=3).for_each(|replica| damage_block(&group, replica, replica));
    group.until("each has fetched its block", |group| (1..=3).all(|replica| copies(group, replica) == 1));
    assert!((1..=3).all(|replica| group.reported(replica) == [lockstep_wal::segment_file(1)]));

    let head = group.status(1).head;
    restart(&mut group, &[1, 2, 3], |_| {});
    assert!((1..=3).all(|replica| group.status(replica).head >= head));
    assert_whole(&mut group, &[1, 2, 3]);
}

#[test]
fn byzantine_logs_with_different_lost_blocks_repair_each_other() {
    let mut group = Group::byzantine(options());
    let mut session = group.open_session(1, ADMIN);
    for number in 0..6 {
        let put = KvRequest::Put { key: "k".into(), value: key(number).into() };
        group.signed(1, ADMIN, session.next(put)).unwrap();
    }
    group.run_for_ms(50);
    restart(&mut group, &[1, 2, 3, 4], |group| {
        for replica in 1..=4 {
            // Each block is intact on only one replica.
            (2..6).filter(|number| *number != replica + 1).for_each(|number| damage_block(group, replica, number));
        }
    });
    group.until_ready(&[1, 2, 3, 4]);
    assert!((1..=4).all(|replica| group.version(replica) == 6));
}

#[test]
fn recovery_combines_the_directories() {
    let mut group = compacted(EngineOptions { chunks: ChunkSizes::default(), ..options() });
    (1..=3).for_each(|replica| group.up(replica));
    write_keys(&mut group, KEYS..KEYS + 4);
    let before = group.status(1);
    (1..=3).for_each(|replica| group.down(replica));
    damage_chunk(&group, 1, 0);
    for replica in 1..=2 {
        damage_block(&group, replica, KEYS + replica);
    }
    for manifest in group.manifests(2) {
        fs::remove_file(group.folder(2).join(manifest.file())).unwrap();
    }
    let open = |replica: u32| Arc::new(FileDisk::open(group.folder(replica)).unwrap());

    for replica in 1..=2 {
        let alone = Salvage::open(open(replica)).map(|salvage| salvage.head());
        assert!(alone.unwrap_err().to_string().contains("no snapshot that is readable"));
    }
    for salvage in Salvage::open_all(vec![open(1), open(2)]) {
        let salvage = salvage.unwrap();
        assert_eq!((salvage.head().height, &salvage.caveats[..]), (before.head, &[] as &[Caveat]));
        let state = salvage.replay(Arc::clone(&group.hosts[&slot(1)].machine), None).unwrap();
        assert_eq!(state.digest(), before.digest);
    }
}

#[test]
fn recovery_passes_over_a_lender_with_a_false_certificate() {
    let mut group = Group::byzantine(options());
    let mut session = group.open_session(1, ADMIN);
    group.signed(1, ADMIN, session.next(KvRequest::Put { key: "k".into(), value: key(0).into() })).unwrap();
    group.run_for_ms(50);
    let head = group.status(1).head;
    let now = group.now;
    let engine = &mut group.hosts.get_mut(&slot(1)).unwrap().up.as_mut().unwrap().engine;
    let mut last = engine.certified_blocks(now, head.prev()).unwrap().remove(0);
    last.certificate.ballot.round += 1;
    (1..=4).for_each(|replica| group.down(replica));
    (1..=2).for_each(|replica| damage_block(&group, replica, 0));
    let open = |replica: u32| Arc::new(FileDisk::open(group.folder(replica)).unwrap());
    BlockCopy { block: last.block, certificate: Some(last.certificate) }.store(&*open(2)).unwrap();

    let salvages = Salvage::open_all(vec![open(1), open(2), open(3)]);
    assert_eq!(salvages[0].as_ref().map(|salvage| salvage.head().height), Ok(head));
    assert!(salvages[1].as_ref().err().unwrap().to_string().contains("is invalid"));
}
