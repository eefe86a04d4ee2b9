//! Tests of states that fit in memory, and are large enough to be written to the disk too.

use std::fs;

use lockstep_engine::snapshot_files::packs::pack_number;
use lockstep_engine::{CHECKPOINT_FILE, EngineOptions, Event, Operation, Resources};
use lockstep_machine::{ChunkSizes, SpillOptions, VolumeSizes};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{Command, FeatureLevel};

use crate::group::volume::Condition;
use crate::group::{Group, slot};

const KEYS: usize = 100;
/// A hundred keys take about 30,000 bytes.
const RESIDENT_BYTES: u64 = 60_000;

fn is_pack(file: &str) -> bool {
    pack_number(file).is_some()
}

/// Starts three replicas whose mirrors are complete. Each value has 100 bytes.
fn mirrored() -> Group {
    let sizes = VolumeSizes { page: 128, part: 128, pack: 256, cache: 0, gap: 1 };
    let spill = SpillOptions {
        resident_bytes: RESIDENT_BYTES,
        mirror_bytes: 10_000,
        recent_bytes: 4000,
        sizes,
        memory_bytes: None,
    };
    let chunks = ChunkSizes { cut: 128, max: 512 };
    let mut group = Group::start_with(3, EngineOptions { spill, chunks, ..EngineOptions::default() });
    write(&mut group, 0..KEYS, 100);
    take_snapshot(&mut group);
    assert!((1..=3).all(|replica| is_mirrored(&group, replica) && has_checkpoint(&group, replica)));
    group
}

fn key(number: usize) -> String {
    format!("key {number:03}")
}

fn write(group: &mut Group, numbers: impl IntoIterator<Item = usize>, bytes: usize) {
    let leader = group.leader().expect("there is a leader");
    numbers.into_iter().for_each(|number| group.put(leader, key(number), bytes));
}

fn put(number: usize) -> Operation {
    let body = KvRequest::Put { key: key(number % KEYS).into(), value: vec![b'x'; 50].into() }.encode();
    Operation::Command(Command::Plain { body }.encode())
}

fn delete(group: &mut Group, numbers: impl IntoIterator<Item = usize>) {
    let leader = group.leader().expect("there is a leader");
    for number in numbers {
        let body = KvRequest::Delete { key: key(number).into() }.encode();
        group.ask(leader, Operation::Command(Command::Plain { body }.encode()));
    }
}

/// Returns once all replicas that are up agree on a new snapshot.
fn take_snapshot(group: &mut Group) {
    let leader = group.leader().expect("there is a leader");
    let before = group.status(leader).applied;
    // A replica skips a point while it writes an earlier snapshot.
    let is_agreed = (0..10).any(|_| {
        group.ask(leader, Operation::Command(Command::Snapshot.encode()));
        group.run_for_ms(1000);
        group.status(leader).snapshots.agreed > Some(before)
    });
    assert!(is_agreed);
}

fn is_mirrored(group: &Group, replica: u32) -> bool {
    let spill = group.status(replica).spill;
    spill.has_complete_layers && !spill.has_spilled
}

fn has_checkpoint(group: &Group, replica: u32) -> bool {
    group.folder(replica).join(CHECKPOINT_FILE).exists()
}

/// Returns the size of each value, as a replica reads it.
fn value_sizes(group: &mut Group, replica: u32) -> Vec<Option<usize>> {
    let size = |number| match group.get(replica, &key(number)) {
        KvReply::Found(found) => Some(found.value.len()),
        _ => None,
    };
    (0..3 * KEYS).map(size).collect()
}

fn assert_equals_leader(group: &mut Group, replica: u32) {
    group.until_equal();
    let leader = group.leader().expect("there is a leader");
    assert_eq!(value_sizes(group, replica), value_sizes(group, leader));
}

#[test]
fn mirrored_state_reads_no_file() {
    let mut group = mirrored();
    let follower = group.follower();
    let before = group.status(follower).spill.reads;
    value_sizes(&mut group, follower);
    assert_eq!(group.status(follower).spill.reads, before);
}

#[test]
fn restart_continues_from_the_checkpoint_and_returns_to_memory_under_writes() {
    let mut group = mirrored();
    let follower = group.follower();
    delete(&mut group, (10..60).step_by(3));
    write(&mut group, 70..KEYS, 7);
    group.run_for_ms(1000);
    let before = group.status(follower).applied;
    group.down(follower);
    group.up(follower);
    assert!(group.running(follower).engine.has_resumed() && group.status(follower).spill.has_spilled);
    assert!(before.above(group.status(follower).applied) < 20, "{before}, {:?}", group.status(follower));

    // These keys lie on both sides of the one that the warm-up has reached.
    for round in 0..10 {
        write(&mut group, [round, KEYS + round], 33);
        delete(&mut group, [20 + round, 80 + round]);
    }
    group.until("the state is in memory", |group| is_mirrored(group, follower));
    assert_equals_leader(&mut group, follower);

    // The layers of the checkpoint have become the mirror.
    write(&mut group, 0..30, 44);
    group.run_for_ms(1000);
    group.down(follower);
    group.up(follower);
    assert!(group.running(follower).engine.has_resumed());
    assert_equals_leader(&mut group, follower);
}

#[test]
fn warm_up_ends_although_writes_never_pause() {
    let mut group = mirrored();
    let leader = group.leader().expect("there is a leader");
    let follower = group.follower();
    group.down(follower);
    group.up(follower);
    let has_ended = (0..2000).any(|number| {
        group.send(leader, put(number));
        group.turn();
        is_mirrored(&group, follower)
    });
    assert!(has_ended);
}

#[test]
fn restart_without_a_checkpoint_loads_the_state_and_needs_no_new_snapshot_for_its_mirror() {
    let mut group = mirrored();
    let follower = group.follower();
    group.down(follower);
    fs::remove_file(group.folder(follower).join(CHECKPOINT_FILE)).unwrap();
    group.up(follower);
    assert!(!group.running(follower).engine.has_resumed() && is_mirrored(&group, follower));
    group.until("there is a checkpoint", |group| has_checkpoint(group, follower));
    assert_eq!(group.status(follower).snapshots.counters.taken, 0);

    group.down(follower);
    group.up(follower);
    assert!(group.running(follower).engine.has_resumed());
    assert_equals_leader(&mut group, follower);
}

/// A replica that restarts needs several tasks for a few dozen blocks.
fn mirrored_with_short_tasks() -> Group {
    let mut group = mirrored();
    group.options.batch_limits.apply = 16;
    group
}

/// The jobs of the follower are paused, and it has blocks to apply.
fn assert_blocks_wait_for_warm_up(group: &mut Group, follower: u32) {
    group.run_for_ms(1000);
    let status = group.status(follower);
    assert!(status.spill.has_spilled && status.head > status.applied, "{status:?}");

    group.hosts.get_mut(&slot(follower)).unwrap().jobs_paused = false;
    assert_equals_leader(group, follower);
    assert!(is_mirrored(group, follower));
}

#[test]
fn long_replay_waits_for_the_warm_up() {
    let mut group = mirrored_with_short_tasks();
    let follower = group.follower();
    group.down(follower);
    write(&mut group, 0..60, 45);
    group.up(follower);
    group.hosts.get_mut(&slot(follower)).unwrap().jobs_paused = true;
    assert_blocks_wait_for_warm_up(&mut group, follower);
}

#[test]
fn backlog_that_outlasts_the_replay_waits_for_the_warm_up_too() {
    let mut group = mirrored_with_short_tasks();
    let follower = group.follower();
    group.down(follower);
    group.up(follower);
    group.hosts.get_mut(&slot(follower)).unwrap().jobs_paused = true;
    group.until("the replica is ready", |group| group.status(follower).not_ready.is_none());

    // Writes that change nothing fill neither the journal nor the recent tree.
    group.hosts.get_mut(&slot(follower)).unwrap().task_paused = true;
    let blocks = 4 * group.options.consensus.window as usize;
    delete(&mut group, KEYS..KEYS + blocks);
    group.hosts.get_mut(&slot(follower)).unwrap().task_paused = false;
    assert_blocks_wait_for_warm_up(&mut group, follower);
}

#[test]
fn mirror_gives_way_to_a_lasting_load_and_returns_after_it() {
    let mut group = mirrored();
    let leader = group.leader().expect("there is a leader");
    let follower = group.follower();
    group.hosts.get_mut(&slot(follower)).unwrap().job_interval = 20;
    let mut has_layers = Vec::new();
    for number in 0..400 {
        group.send(leader, put(number));
        group.run_for_ms(20);
        has_layers.push(group.status(follower).spill.has_complete_layers);
    }
    assert!(has_layers[0] && !has_layers[300..].contains(&true));

    group.hosts.get_mut(&slot(follower)).unwrap().job_interval = 1;
    group.until("the mirror is back", |group| is_mirrored(group, follower) && has_checkpoint(group, follower));
    assert_equals_leader(&mut group, follower);
}

#[test]
fn mirror_outlasts_a_tight_disk_but_not_a_full_one() {
    let mut group = mirrored();
    let follower = group.follower();
    let segment_bytes = group.options.wal.segment_bytes;
    for (free_segments, keeps_mirror) in [(3, true), (0, false)] {
        let disk_free_bytes = free_segments * segment_bytes;
        let resources = Resources { disk_free_bytes, active_segment: u64::MAX, ..Resources::default() };
        group.deliver(follower, Event::Measured(resources));
        group.run_for_ms(100);
        assert_eq!(is_mirrored(&group, follower), keeps_mirror);
    }
}

#[test]
fn state_spills_when_it_outgrows_the_memory_and_returns_when_it_has_shrunk() {
    let mut group = mirrored();
    let follower = group.follower();
    write(&mut group, KEYS..3 * KEYS, 100);
    group.run_for_ms(1000);
    assert!(group.status(follower).spill.has_spilled);

    delete(&mut group, 190..3 * KEYS);
    group.run_for_ms(1000);
    assert!(group.status(follower).spill.has_spilled, "it fits again, but only just");
    delete(&mut group, KEYS..190);
    group.until("the state is in memory", |group| is_mirrored(group, follower));

    delete(&mut group, 5..KEYS);
    group.until("the files are gone", |group| {
        !has_checkpoint(group, follower) && group.files(follower, is_pack).is_empty()
    });
    assert_eq!(value_sizes(&mut group, follower).into_iter().flatten().count(), 5);
}

#[test]
fn disk_that_refuses_the_runs_costs_only_the_mirror() {
    let mut group = mirrored();
    let follower = group.follower();
    group.set_disk(follower, Condition::FailsOn(is_pack));
    write(&mut group, 0..KEYS, 101);
    assert_equals_leader(&mut group, follower);
    assert!(!group.status(follower).spill.has_complete_layers && !has_checkpoint(&group, follower));

    group.set_disk(follower, Condition::Healthy);
    // The next mirror asks for the snapshot that it needs as its base.
    group.run_for_ms(70_000);
    assert!(is_mirrored(&group, follower) && has_checkpoint(&group, follower));
}

#[test]
fn damaged_runs_cost_only_the_mirror() {
    let mut group = mirrored();
    let follower = group.follower();
    for _ in 0..3 {
        write(&mut group, 0..KEYS / 2, 102);
        group
            .files(follower, is_pack)
            .iter()
            .for_each(|file| fs::write(group.folder(follower).join(file), "").unwrap());
        take_snapshot(&mut group);
    }
    assert_eq!(group.status(follower).divergences.rebuilds, 0);
    assert_equals_leader(&mut group, follower);
    take_snapshot(&mut group);
    let leader = group.leader().expect("there is a leader");
    group.until("all have that snapshot", |group| {
        group.status(follower).snapshots.agreed == group.status(leader).snapshots.agreed
    });
}

#[test]
fn snapshot_finds_a_flipped_bit_in_a_chunk_that_it_would_skip() {
    let mut group = at_latest_level();
    (0..2).for_each(|_| take_snapshot(&mut group));
    let follower = group.follower();
    let engine = &mut group.hosts.get_mut(&slot(follower)).unwrap().up.as_mut().unwrap().engine;
    let mut value = engine.state().unwrap().store().get(key(50).as_bytes()).unwrap().to_vec();
    *value.last_mut().unwrap() ^= 1;
    engine.corrupt_value(key(50).as_bytes(), &value);
    take_snapshot(&mut group);
    group.until("the state is rebuilt", |group| group.status(follower).divergences.rebuilds == 1);
    assert_equals_leader(&mut group, follower);
}

fn at_latest_level() -> Group {
    let mut group = mirrored();
    group.announce_latest_level(1..=3);
    let resources = Resources { disk_free_bytes: u64::MAX, active_segment: u64::MAX, ..Resources::default() };
    (1..=3).for_each(|replica| group.deliver(replica, Event::Measured(resources)));
    group.run_for_ms(100);
    write(&mut group, 0..KEYS, 103);
    assert_eq!(group.status(1).feature_level, FeatureLevel::SHEETS);
    group
}

#[test]
fn peer_fetches_a_manifest_in_sheets_and_reads_its_state_into_memory() {
    let mut group = at_latest_level();
    let laggard = group.follower();
    group.down(laggard);
    // Wait until the others stop retaining their logs for it.
    group.run_for_ms(5_000);
    (0..3).for_each(|round| write(&mut group, 0..KEYS, 104 + round));
    group.up(laggard);
    group.until("the snapshot is installed", |group| group.status(laggard).snapshots.counters.installed == 1);
    let manifest = group.manifests(laggard).pop().expect("a snapshot");
    assert!(manifest.chunks.len() > 2 * manifest.sheet_chunks.expect("it has sheets").get() as usize);
    group.until("the state is in memory", |group| is_mirrored(group, laggard));
    assert_equals_leader(&mut group, laggard);
}
