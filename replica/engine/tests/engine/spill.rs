//! Tests of states that do not fit in memory.

use std::fs;

use lockstep_engine::log::index::indexed_segment;
use lockstep_engine::snapshot_files::manifest::{chunk_digest, chunk_file};
use lockstep_engine::snapshot_files::packs::pack_number;
use lockstep_engine::{Answer, CHECKPOINT_FILE, EngineOptions, Event, Operation, Resources, SnapshotOptions};
use lockstep_fixtures::{Fixtures, updating};
use lockstep_machine::{ChunkSizes, SpillOptions, VolumeSizes};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{Command, FailureCode, FeatureLevel, Outcome};

use crate::group::volume::Condition;
use crate::group::{Group, machine, slot};

const KEYS: usize = 100;

fn is_pack(file: &str) -> bool {
    pack_number(file).is_some()
}

/// Starts replicas that keep a few entries in memory and cache nothing. The value of key `n` has `100 + n` bytes.
fn filled(replicas: u32) -> Group {
    filled_within(replicas, None)
}

fn filled_within(replicas: u32, memory_bytes: Option<u64>) -> Group {
    let mut group = Group::start_with(replicas, little_memory(memory_bytes));
    fill(&mut group);
    group
}

fn little_memory(memory_bytes: Option<u64>) -> EngineOptions {
    let sizes = VolumeSizes { page: 512, part: 1024, pack: 4096, cache: 0, gap: 1 };
    let spill = SpillOptions { resident_bytes: 2000, mirror_bytes: u64::MAX, recent_bytes: 1000, sizes, memory_bytes };
    let chunks = ChunkSizes { cut: 1024, max: 4096 };
    EngineOptions { spill, chunks, ..EngineOptions::default() }
}

fn fill(group: &mut Group) {
    let leader = group.leader().expect("there is a leader");
    (0..KEYS).for_each(|number| group.put(leader, format!("key {number}"), 100 + number));
    group.until_quiescent();
}

/// Reads every key at a replica, and returns the number of refusals. Any reply must be right.
fn read_all(group: &mut Group, replica: u32) -> usize {
    let mut refusals = 0;
    for number in 0..KEYS {
        let read = Operation::Read(KvRequest::Get { key: format!("key {number}").into() }.encode());
        let reply = loop {
            match group.ask(replica, read.clone()) {
                Answer::Read(reply) => break KvReply::decode(reply).unwrap(),
                answer => assert!(matches!(answer, Answer::Refused(_)) && refusals < 1000, "{answer:?}"),
            }
            refusals += 1;
            group.run_for_ms(20);
        };
        assert!(matches!(&reply, KvReply::Found(found) if found.value == vec![b'x'; 100 + number]), "{reply:?}");
    }
    refusals
}

fn flip_bits(group: &Group, replica: u32, file: &str) {
    let path = group.folder(replica).join(file);
    fs::write(&path, Vec::from_iter(fs::read(&path).unwrap().iter().map(|byte| byte ^ 1))).unwrap();
}

#[test]
fn files_are_bounded_and_a_restart_needs_none_of_the_packs() {
    let mut group = filled(3);
    let follower = group.follower();
    (0..2).for_each(|_| fill(&mut group));
    assert_eq!(read_all(&mut group, follower), 0);
    let before = group.files(follower, is_pack);
    assert!((1..25).contains(&before.len()), "{before:?}");

    group.down(follower);
    before.iter().for_each(|file| flip_bits(&group, follower, file));
    fs::remove_file(group.folder(follower).join(CHECKPOINT_FILE)).unwrap();
    group.up(follower);
    read_all(&mut group, follower);
    group.until("the old packs are gone", |group| !group.files(follower, is_pack).iter().any(|it| before.contains(it)));
    assert_eq!(group.reported(follower), [""; 0]);
}

#[test]
fn replica_fetches_only_the_chunk_that_it_cannot_read() {
    let mut group = filled(3);
    let follower = group.follower();
    let served = |group: &Group| (1..=3).map(|it| group.status(it).snapshots.counters.served).sum::<u64>();
    // Further writes leave the first keys in the base alone.
    let leader = group.leader().expect("there is a leader");
    (0..80).for_each(|_| group.put(leader, "last".into(), 256));
    group.until_quiescent();
    let (before, manifest) = (served(&group), group.manifests(follower).pop().expect("a snapshot"));
    assert!(manifest.chunks.len() > 4);
    let file = chunk_file(manifest.chunks[1].digest);
    flip_bits(&group, follower, &file);

    assert!(read_all(&mut group, follower) > 0);
    assert_eq!((group.reported(follower), served(&group) - before), (vec![file.clone()], 1));
    assert_eq!(
        fs::read(group.folder(follower).join(&file)).unwrap(),
        fs::read(group.folder(leader).join(&file)).unwrap()
    );
}

/// Returns a service whose first keys are only in the base, and the chunks that have those keys.
fn with_settled_base() -> (Group, Vec<String>) {
    let mut group = filled(3);
    let leader = group.leader().expect("there is a leader");
    (0..80).for_each(|_| group.put(leader, "last".into(), 256));
    group.until_quiescent();
    group.run_for_ms(100);
    let manifest = group.manifests(leader).pop().expect("a snapshot");
    (group, manifest.chunks[1..4].iter().map(|chunk| chunk_file(chunk.digest)).collect())
}

#[test]
fn another_damaged_chunk_on_each_replica_costs_no_load_of_a_snapshot() {
    let (mut group, chunks) = with_settled_base();
    (1..=3).zip(&chunks).for_each(|(replica, chunk)| flip_bits(&group, replica, chunk));
    for replica in 1..=3 {
        assert!(read_all(&mut group, replica) > 0);
        let status = group.status(replica);
        assert_eq!((status.divergences.rebuilds, status.snapshots.counters.installed), (1, 0));
    }
    assert_eq!(group.loads, 0);
    fill(&mut group);
    assert_eq!(group.status(1).digest, group.status(2).digest);
}

#[test]
fn chunk_that_fails_again_after_its_repair_costs_the_checkpoint() {
    let (mut group, chunks) = with_settled_base();
    let follower = group.follower();
    for loads in 0..2 {
        flip_bits(&group, follower, &chunks[0]);
        assert!(read_all(&mut group, follower) > 0);
        assert_eq!(group.loads, loads);
        // These writes seal the state, which makes it forget its latest lookups.
        let leader = group.leader().expect("there is a leader");
        (0..2).for_each(|_| group.put(leader, "last".into(), 1000));
        group.run_for_ms(100);
    }
}

#[test]
fn replica_that_loses_its_state_to_a_chunk_looks_for_all_damaged_ones() {
    let mut group = filled(3);
    let follower = group.follower();
    let leader = group.leader().expect("there is a leader");
    (0..80).for_each(|_| group.put(leader, "last".into(), 256));
    group.until_quiescent();
    let chunks = group.manifests(follower).pop().expect("a snapshot").chunks;
    assert!(chunks.len() > 4, "{chunks:?}");
    chunks.iter().for_each(|chunk| flip_bits(&group, follower, &chunk_file(chunk.digest)));
    group.send(follower, Operation::Read(KvRequest::Get { key: "key 1".into() }.encode()));
    group.run_for_ms(500);
    assert_eq!(group.reported(follower).len(), chunks.len());
    assert_eq!(group.status(follower).not_ready, None);
}

#[test]
fn single_voter_rebuilds_lost_packs_from_its_snapshot_and_its_log() {
    let mut group = filled(1);
    group.files(1, is_pack).iter().for_each(|file| fs::remove_file(group.folder(1).join(file)).unwrap());
    assert!(read_all(&mut group, 1) > 0);
    assert!(group.reported(1).iter().any(|file| is_pack(file)));
    fill(&mut group);
}

#[test]
fn view_does_not_go_back_while_a_lost_state_is_rebuilt() {
    let mut group = with_small_segments(1);
    group.up_with_background(1);
    group.until("there is a leader", |group| group.leader().is_some());
    fill(&mut group);
    group.ask(1, machine::plain(machine::EMIT));
    group.run_for_ms(10);
    group.files(1, is_pack).iter().for_each(|file| flip_bits(&group, 1, file));
    group.send(1, Operation::Read(KvRequest::Get { key: "key 1".into() }.encode()));
    for _ in 0..200 {
        group.turn();
        assert_eq!(group.running(1).view.status().last_event, 1);
    }
    assert_eq!(group.status(1).divergences.rebuilds, 1);
}

#[test]
fn write_that_meets_a_damaged_pack_has_the_same_result_everywhere() {
    let mut group = filled(3);
    let follower = group.follower();
    group.files(follower, is_pack).iter().for_each(|file| flip_bits(&group, follower, file));
    fill(&mut group);
    group.until_equal();
    let status = group.status(follower);
    assert!(group.reported(follower).iter().any(|file| is_pack(file)));
    assert_eq!(status.divergences.fences + status.divergences.halts, 0);
}

#[test]
fn writes_continue_while_the_disk_refuses_packs() {
    let mut group = filled(3);
    (1..=3).for_each(|replica| group.set_disk(replica, Condition::FailsOn(is_pack)));
    fill(&mut group);
    let follower = group.follower();
    assert_eq!(read_all(&mut group, follower), 0);
}

#[test]
fn snapshot_of_a_peer_stays_on_the_disk() {
    let mut group = filled(3);
    let laggard = group.follower();
    group.down(laggard);
    (0..1_000).for_each(|_| group.turn());
    (0..2).for_each(|_| fill(&mut group));
    group.up(laggard);
    read_all(&mut group, laggard);
    assert_eq!(group.status(laggard).snapshots.counters.installed, 1);
    assert!(group.running(laggard).engine.state().expect("no task runs").has_spilled());
}

/// Restarts a follower after `meanwhile` has changed its files, and returns whether it has used its checkpoint.
fn resumes_after(meanwhile: impl FnOnce(&Group, u32)) -> (bool, Vec<String>) {
    let mut group = filled(3);
    let follower = group.follower();
    let before = group.status(follower).applied;
    group.down(follower);
    meanwhile(&group, follower);
    group.up(follower);
    let has_resumed = group.running(follower).engine.has_resumed();
    assert!(!has_resumed || before.above(group.status(follower).applied) <= 4);
    read_all(&mut group, follower);
    fill(&mut group);
    group.until_equal();
    (has_resumed, group.reported(follower))
}

#[test]
fn restart_continues_from_the_checkpoint() {
    assert_eq!(resumes_after(|_, _| {}), (true, vec![]));
}

#[test]
fn restart_does_without_a_checkpoint_that_is_damaged_or_lacks_a_file() {
    let damaged = resumes_after(|group, replica| flip_bits(group, replica, CHECKPOINT_FILE));
    assert_eq!(damaged, (false, vec![CHECKPOINT_FILE.to_owned()]));
    let remove_packs = |group: &Group, replica| {
        group.files(replica, is_pack).iter().for_each(|it| fs::remove_file(group.folder(replica).join(it)).unwrap());
    };
    assert_eq!(resumes_after(remove_packs), (false, vec![]));
}

#[test]
fn checkpoint_with_damaged_packs_is_given_up() {
    let (_, reported) = resumes_after(|group, replica| {
        group.files(replica, is_pack).iter().for_each(|file| flip_bits(group, replica, file));
    });
    assert!(reported.iter().any(|file| is_pack(file)), "{reported:?}");
}

#[test]
fn replica_whose_disk_refuses_packs_waits_before_its_memory_is_full() {
    let mut group = filled_within(3, Some(1 << 20));
    let (leader, follower) = (group.leader().expect("there is a leader"), group.follower());
    group.set_disk(follower, Condition::FailsOn(is_pack));
    (0..KEYS).for_each(|number| group.put(leader, format!("key {number}"), 100 + number));
    group.run_for_ms(100);
    let status = group.status(follower);
    assert!(status.spill.resident_bytes < 4000 && status.applied < status.committed, "{status:?}");
    group.set_disk(follower, Condition::Healthy);
    group.until_equal();
}

/// Returns a service of 300 KB, which is many of its chunks, before any replica has measured its disk.
fn with_many_chunks() -> (Group, u32) {
    let mut group = filled(3);
    group.announce_latest_level(1..=3);
    let leader = group.leader().unwrap();
    (0..300).for_each(|number| group.put(leader, format!("large {number}"), 1000));
    (group, leader)
}

fn measure_disks(group: &mut Group, replicas: impl IntoIterator<Item = u32>) {
    let resources = Resources { disk_free_bytes: u64::MAX, active_segment: u64::MAX, ..Resources::default() };
    replicas.into_iter().for_each(|replica| group.deliver(replica, Event::Measured(resources)));
    group.run_for_ms(100);
}

/// Changes one key and takes a snapshot. Returns the leader's reads of its state for that.
fn reads_of_snapshot(group: &mut Group, leader: u32) -> u64 {
    group.put(leader, "large 150".into(), 1);
    group.until_quiescent();
    let before = group.status(leader);
    group.ask(leader, Operation::Command(Command::Snapshot.encode()));
    group.until("the snapshot is agreed", |group| group.status(leader).snapshots.agreed > before.snapshots.newest);
    group.until_quiescent();
    group.status(leader).spill.reads - before.spill.reads
}

#[test]
fn large_state_moves_to_stable_chunks_once_every_member_is_there_and_has_reported_its_space() {
    let (mut group, leader) = with_many_chunks();
    let follower = group.follower();
    let level_after_write = |group: &mut Group| {
        group.put(leader, "key".into(), 1);
        group.status(leader).feature_level
    };
    measure_disks(&mut group, (1..=3).filter(|replica| *replica != follower));
    assert_eq!(level_after_write(&mut group), FeatureLevel::BASE);

    group.deliver(leader, Event::PeerDisconnected(slot(follower)));
    measure_disks(&mut group, 1..=3);
    assert_eq!(level_after_write(&mut group), FeatureLevel::BASE);

    group.announce_latest_level(1..=3);
    assert_eq!(level_after_write(&mut group), FeatureLevel::STABLE_CHUNKS);
}

#[test]
fn snapshots_with_stable_chunks_read_only_what_has_changed() {
    let (mut group, leader) = with_many_chunks();
    reads_of_snapshot(&mut group, leader);
    measure_disks(&mut group, 1..=3);
    let [_, second, third] = [(); 3].map(|()| reads_of_snapshot(&mut group, leader));
    let chunks = group.manifests(leader).last().unwrap().chunks.len() as u64;
    // The first snapshot rewrites all chunks with the new boundaries.
    assert!(second.max(third) < chunks / 4, "{second} and {third} reads for {chunks} chunks");

    // A restart keeps the base, and the other replicas must agree with what it makes of that.
    let follower = group.follower();
    group.down(follower);
    group.up(follower);
    reads_of_snapshot(&mut group, leader);
    let agreed = group.status(leader).snapshots.agreed;
    group.until("the follower has it too", |group| group.status(follower).snapshots.agreed == agreed);
    assert_eq!(read_all(&mut group, follower), 0);
}

#[test]
fn snapshot_on_a_tight_disk_reads_only_what_has_changed() {
    let (mut group, leader) = with_many_chunks();
    measure_disks(&mut group, 1..=3);
    reads_of_snapshot(&mut group, leader);

    // The disk has room for the writes, but not for an older snapshot.
    let disk_free_bytes = 4 * group.options.wal.segment_bytes;
    let tight = Resources { disk_free_bytes, active_segment: u64::MAX, ..Resources::default() };
    group.deliver(leader, Event::Measured(tight));
    group.until("one snapshot is left", |group| group.manifests(leader).len() == 1);
    for _ in 0..2 {
        let reads = reads_of_snapshot(&mut group, leader);
        let chunks = group.manifests(leader).last().unwrap().chunks.len() as u64;
        assert!(reads < chunks / 4, "{reads} reads for {chunks} chunks");
    }
}

fn delete(group: &mut Group, number: usize) -> Answer {
    delete_at(group, group.follower(), format!("key {number}"))
}

fn delete_at(group: &mut Group, replica: u32, key: String) -> Answer {
    let body = KvRequest::Delete { key: key.into() }.encode();
    group.ask(replica, Operation::Command(Command::Plain { body }.encode()))
}

#[test]
fn deletes_that_no_disk_takes_are_refused_and_reads_go_on() {
    let mut group = filled_within(3, Some(1 << 20));
    group.announce_latest_level(1..=3);
    let measure = |group: &mut Group| measure_disks(group, 1..=3);
    measure(&mut group);
    (1..=3).for_each(|replica| group.set_disk(replica, Condition::FailsOn(|file| is_pack(file) || is_chunk(file))));

    // These keys are not adjacent, so each needs a tombstone.
    let disk_full = Answer::Outcome(Outcome::Failed { failure: FailureCode::DiskFull.into() });
    let refused = (10..KEYS).step_by(2).find(|number| delete(&mut group, *number) == disk_full).expect("a refusal");
    for replica in 1..=3 {
        assert!(group.status(replica).usage.disk_exhausted);
        assert!(matches!(group.get(replica, &format!("key {refused}")), KvReply::Found(_)));
    }

    (1..=3).for_each(|replica| group.set_disk(replica, Condition::Healthy));
    (0..15).for_each(|_| measure(&mut group));
    assert_eq!(delete(&mut group, refused), Answer::Outcome(Outcome::Replied { reply: KvReply::Deleted.encode() }));
}

fn is_chunk(file: &str) -> bool {
    chunk_digest(file).is_some()
}

/// Returns three replicas whose log is too short for periodic snapshots.
fn without_periodic_snapshots() -> Group {
    let sizes = VolumeSizes { page: 512, part: 1024, pack: 4096, cache: 0, gap: 1 };
    let spill =
        SpillOptions { resident_bytes: 2000, mirror_bytes: u64::MAX, recent_bytes: 1000, sizes, memory_bytes: None };
    let snapshots = SnapshotOptions { scaling_interval: 4000, ..SnapshotOptions::default() };
    let mut group = Group::stopped(3, EngineOptions { spill, snapshots, ..EngineOptions::default() });
    group.genesis.snapshot_bytes = 1 << 30;
    (1..=3).for_each(|number| group.up(number));
    group.until("there is a leader", |group| group.leader().is_some());
    group
}

#[test]
fn replica_that_cannot_replace_its_deleted_data_does_not_keep_the_others_busy() {
    let mut group = without_periodic_snapshots();
    (0..4).for_each(|_| fill(&mut group));
    group.run_for_ms(1000);
    let leader = group.leader().unwrap();
    group.set_disk(group.follower(), Condition::FailsOn(is_chunk));

    (1..KEYS).for_each(|number| _ = delete_at(&mut group, leader, format!("key {number}")));
    group.run_for_ms(60_000);
    let taken = group.status(leader).snapshots.counters.taken;
    group.run_for_ms(30_000);
    assert_eq!(group.status(leader).snapshots.counters.taken, taken);
}

#[test]
fn runs_cause_snapshots_and_an_idle_service_returns_the_space_of_deleted_data() {
    let mut group = without_periodic_snapshots();
    let stored_bytes = |group: &Group, replica| -> u64 {
        let files = group.files(replica, |file| is_pack(file) || is_chunk(file));
        files.iter().map(|file| fs::metadata(group.folder(replica).join(file)).unwrap().len()).sum()
    };

    (0..4).for_each(|_| fill(&mut group));
    let status = group.status(1);
    assert!(status.spill.run_bytes < status.machine.snapshot_bytes, "{status:?}");
    assert!(stored_bytes(&group, 1) > 15_000);

    (0..KEYS).for_each(|number| _ = delete(&mut group, number));
    group.run_for_ms(30_000);
    assert_eq!([1, 2, 3].map(|replica| stored_bytes(&group, replica) < 4000), [true; 3]);
    let taken = group.status(1).snapshots.counters.taken;
    group.run_for_ms(30_000);
    assert_eq!(group.status(1).snapshots.counters.taken, taken);
}

/// Returns stopped replicas that take no snapshot by themselves.
fn with_small_segments(replicas: u32) -> Group {
    let sizes = VolumeSizes { page: 512, part: 1024, pack: 4096, cache: 0, gap: 1 };
    let spill =
        SpillOptions { resident_bytes: 2000, mirror_bytes: u64::MAX, recent_bytes: 1000, sizes, memory_bytes: None };
    let (wal, chunks) = (lockstep_wal::Options { segment_bytes: 64 << 10 }, ChunkSizes { cut: 1024, max: 4096 });
    let options = EngineOptions { spill, wal, chunks, block_bytes: 8 << 10, ..EngineOptions::default() };
    let mut group = Group::stopped(replicas, options);
    group.genesis.snapshot_bytes = 1 << 30;
    group
}

/// Returns a follower that is down, and whose log has several segments below its checkpoint.
fn with_long_log() -> (Group, u32) {
    let mut group = with_small_segments(3);
    (1..=3).for_each(|number| group.up(number));
    group.until("there is a leader", |group| group.leader().is_some());
    fill(&mut group);
    let follower = group.follower();
    group.down(follower);
    assert!(group.files(follower, is_index).len() >= 5, "{:?}", group.files(follower, |_| true));
    (group, follower)
}

/// A release that raises the format of these files may start without them, but it must never misread them.
#[test]
fn frozen_directories_with_a_checkpoint_and_indexes_have_their_state() {
    for version in ["v8", "v9"] {
        let frozen = Fixtures::of(version, "spilled");
        if updating() && !frozen.folder().exists() {
            let mut group = with_small_segments(1);
            group.up(1);
            group.until("there is a leader", |group| group.leader().is_some());
            // These deletes leave a gap over keys that older runs still have.
            (KEYS..KEYS + 30).for_each(|number| group.put(1, format!("gone {number}"), 10));
            (KEYS..KEYS + 30).for_each(|number| _ = delete_at(&mut group, 1, format!("gone {number}")));
            fill(&mut group);
            group.down(1);
            fs::remove_file(group.folder(1).join("LOCK")).unwrap();
            frozen.freeze_folder("1", group.folder(1));
        }
        let mut group = with_small_segments(1);
        frozen.thaw_folder("1", group.folder(1));
        assert!(!group.files(1, is_index).is_empty() && !group.files(1, is_pack).is_empty());
        group.now = group.now.plus(60_000_000);
        group.up(1);
        assert!(group.running(1).engine.has_resumed());
        read_all(&mut group, 1);
        assert!((KEYS..KEYS + 30).all(|number| !matches!(group.get(1, &format!("gone {number}")), KvReply::Found(_))));
        assert_eq!(group.reported(1), [""; 0]);
    }
}

fn is_index(file: &str) -> bool {
    indexed_segment(file).is_some()
}

/// Overwrites a batch in the middle of the second segment.
fn damage_old_segment(group: &Group, replica: u32) -> String {
    let file = lockstep_wal::segment_file(2);
    let mut bytes = fs::read(group.folder(replica).join(&file)).unwrap();
    bytes[8192..12_288].fill(7);
    fs::write(group.folder(replica).join(&file), bytes).unwrap();
    file
}

#[test]
fn restart_leaves_the_segments_below_its_checkpoint_to_the_scrubber() {
    let (mut group, follower) = with_long_log();
    let file = damage_old_segment(&group, follower);
    group.up(follower);
    let engine = &group.running(follower).engine;
    assert!(engine.has_resumed() && !engine.is_recovering());
    read_all(&mut group, follower);
    group.until("the damage is found", |group| group.reported(follower) == [file.clone()]);
    group.until("the segment and its index are gone", |group| {
        group.files(follower, |_| true).iter().all(|it| *it != file && indexed_segment(it) != Some(2))
    });
    group.until_equal();
}

#[test]
fn restart_without_a_checkpoint_or_an_index_reads_the_segment() {
    for lost in [CHECKPOINT_FILE, "log-index-000000000002"] {
        let (mut group, follower) = with_long_log();
        damage_old_segment(&group, follower);
        flip_bits(&group, follower, lost);
        group.up(follower);
        assert!(group.running(follower).engine.is_recovering(), "{lost}");
        read_all(&mut group, follower);
        group.until_equal();
    }
}

#[test]
fn index_of_a_segment_that_this_process_has_filled_needs_no_read() {
    let mut group = with_small_segments(1);
    group.up(1);
    group.until("there is a leader", |group| group.leader().is_some());
    fill(&mut group);
    let last_indexed = |group: &Group| indexed_segment(group.files(1, is_index).last().unwrap()).unwrap();
    let active = last_indexed(&group) + 1;
    let file = fs::OpenOptions::new().write(true).open(group.folder(1).join(lockstep_wal::segment_file(active)));
    std::os::unix::fs::FileExt::write_all_at(&file.unwrap(), &[7; 4096], 0).unwrap();
    (0..20).for_each(|number| group.put(1, format!("key {number}"), 10));
    group.until("it has an index", |group| group.files(1, |file| indexed_segment(file) == Some(active)).len() == 1);
}

#[test]
fn snapshot_keeps_up_with_the_runs_of_unceasing_writes() {
    let sizes = VolumeSizes { page: 128, part: 128, pack: 512, cache: 0, gap: 1 };
    let spill =
        SpillOptions { resident_bytes: 2000, mirror_bytes: u64::MAX, recent_bytes: 1000, sizes, memory_bytes: None };
    let chunks = ChunkSizes { cut: 128, max: 256 };
    let mut group = Group::start_with(1, EngineOptions { spill, chunks, ..EngineOptions::default() });
    let mut most_run_bytes = 0;
    for number in 0..1500 {
        group.put(1, format!("key {}", number * 7 % 300), 100);
        if number > 300 {
            most_run_bytes = most_run_bytes.max(group.status(1).spill.run_bytes);
        }
    }
    let snapshot_bytes = group.status(1).machine.snapshot_bytes;
    assert!(most_run_bytes < snapshot_bytes / 2, "{most_run_bytes} of {snapshot_bytes}");
}

#[test]
fn damaged_index_is_reported_and_written_again() {
    let (mut group, follower) = with_long_log();
    let file = group.files(follower, is_index).remove(1);
    let intact = fs::read(group.folder(follower).join(&file)).unwrap();
    flip_bits(&group, follower, &file);
    group.up(follower);
    group.until("it is intact", |group| fs::read(group.folder(follower).join(&file)).unwrap() == intact);
    assert_eq!(group.reported(follower), [file]);
}

/// Starts three voters that run their blocks in tasks. The leader's execution then waits for a job or a task, with too
/// many blocks pending to propose another, and with all of its log synced. Returns the leader too.
fn with_waiting_leader(pause: fn(&mut Group, u32, bool), measures_links: bool) -> (Group, u32) {
    let mut group = Group::stopped(3, little_memory(None));
    for number in 1..=3 {
        group.up_with_background(number);
    }
    group.until("there is a leader", |group| group.leader().is_some());
    fill(&mut group);
    if measures_links {
        group.shape(1..=3, 0, 1_000);
        group.run_for_ms(1_000);
    }

    let leader = group.leader().expect("there is a leader");
    pause(&mut group, leader, true);
    for number in 0..10 {
        group.send(leader, large_write(number));
        group.run_for_ms(10);
    }
    let status = group.status(leader);
    assert_eq!((status.committed, status.committed.above(status.applied)), (status.head, 2));
    (group, leader)
}

fn large_write(number: usize) -> Operation {
    let body = KvRequest::Put { key: format!("key {number}").into(), value: vec![7; 2000].into() }.encode();
    Operation::Command(Command::Plain { body }.encode())
}

#[test]
fn leader_hands_over_if_only_its_execution_waits_for_the_hung_disk() {
    for pause in [Group::pause_jobs, Group::pause_task] {
        // Voters of an earlier release do not measure their links, and send no reports of their health.
        for measures_links in [false, true] {
            let (mut group, leader) = with_waiting_leader(pause, measures_links);
            group.hosts.get_mut(&slot(leader)).unwrap().stalled = true;
            let follower = group.follower();
            group.run_for_ms(5_000);
            let successor = group.status(follower).leader;
            assert!(successor.is_some_and(|successor| successor != slot(leader)), "measures links: {measures_links}");
        }
    }
}

#[test]
fn probes_do_not_outrun_slow_tasks() {
    let (mut group, leader) = with_waiting_leader(Group::pause_task, false);
    let before = group.status(leader).head;
    for _ in 0..10 {
        group.run_for_ms(1_500);
        if group.running(leader).task.is_some() {
            group.finish_task(leader);
        }
    }
    let status = group.status(leader);
    assert_eq!(status.applied, status.head, "the log has grown from {before}");
}

#[test]
fn long_job_on_a_working_disk_keeps_the_leader_and_adds_few_blocks() {
    let (mut group, leader) = with_waiting_leader(Group::pause_jobs, false);
    let before = group.status(leader);
    group.run_for_ms(60_000);
    let after = group.status(leader);
    assert_eq!(after.view, before.view);
    assert!(after.head.above(before.head) <= 7, "the log has grown from {} to {}", before.head, after.head);

    group.pause_jobs(leader, false);
    group.until_equal();
}
