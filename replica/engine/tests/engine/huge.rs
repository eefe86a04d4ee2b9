//! Tests of a state with as many chunks as a huge one has. Each of them is a single key.
//!
//! The tests count what a snapshot, a restart and a replacement read and write. The long one also prints the real time
//! of each phase, which depends on the number of chunks and not on their size.

use std::ops::Range;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use lockstep_engine::snapshot_files::manifest::chunk_digest;
use lockstep_engine::{Answer, EngineOptions, Event, Operation, Resources};
use lockstep_machine::{ChunkSizes, SpillOptions, VolumeSizes};
use lockstep_types::kv::{KvOperation, KvReply, KvRequest, Transaction};
use lockstep_types::{Command, Digest, FeatureLevel, Outcome};

use crate::group::volume::MemoryChunks;
use crate::group::{Group, slot};

/// The chunks of 512 KiB in 1 TiB.
const TEBIBYTE_CHUNKS: usize = 1 << 21;
const PUTS_PER_REQUEST: usize = 100;
/// The chunks that a start verifies.
const SAMPLE_CHUNKS: usize = 2048;
/// The simulated milliseconds that a phase may take for each chunk.
const TURNS_PER_CHUNK: usize = 20;

struct Huge {
    group: Group,
    chunks: usize,
    leader: u32,
    follower: u32,
    /// This replica is down from before the first key.
    laggard: u32,
}

fn key(number: usize) -> String {
    format!("{number:07}")
}

impl Huge {
    /// Returns a service whose keys are in two agreed snapshots.
    fn filled(chunks: usize) -> Self {
        let spill = SpillOptions {
            resident_bytes: 0,
            mirror_bytes: u64::MAX,
            recent_bytes: 8 << 20,
            sizes: VolumeSizes::default(),
            memory_bytes: None,
        };
        let sizes = ChunkSizes { cut: 1, ..ChunkSizes::default() };
        let mut group = Group::stopped(3, EngineOptions { spill, chunks: sizes, ..EngineOptions::default() });
        group.genesis.snapshot_bytes = 1 << 40;
        group.hosts.values_mut().for_each(|host| host.chunks = Some(Arc::default()));
        (1..=3).for_each(|number| group.up(number));
        group.until("there is a leader", |group| group.leader().is_some());
        let laggard = group.follower();
        let (leader, follower) = group.leader_and_other(laggard);

        group.announce_latest_level(1..=3);
        let resources = Resources { disk_free_bytes: u64::MAX, active_segment: u64::MAX, ..Resources::default() };
        (1..=3).for_each(|replica| group.deliver(replica, Event::Measured(resources)));
        group.run_for_ms(100);
        (0..2).for_each(|_| group.put(leader, key(0), 1));
        assert_eq!(group.status(leader).feature_level, FeatureLevel::SHEETS);
        // The new level causes a snapshot of its own.
        group.until("its snapshot is agreed", |group| group.status(follower).snapshots.agreed.is_some());
        group.until_quiescent();
        group.down(laggard);

        let mut huge = Huge { group, chunks, leader, follower, laggard };
        huge.put(0..chunks, "first");
        huge.take_snapshot("the first snapshot");
        huge.take_snapshot("the second snapshot");
        huge
    }

    fn put(&mut self, numbers: Range<usize>, value: &'static str) {
        for batch in Vec::from_iter(numbers).chunks(PUTS_PER_REQUEST) {
            let put = |number: &usize| KvOperation::Put { key: key(*number).into(), value: value.into() };
            let then = batch.iter().map(put).collect();
            let body = KvRequest::Transaction(Transaction { compares: Vec::new(), then, otherwise: Vec::new() });
            let answer =
                self.group.ask(self.leader, Operation::Command(Command::Plain { body: body.encode() }.encode()));
            assert!(matches!(answer, Answer::Outcome(Outcome::Replied { .. })), "{answer:?}");
        }
    }

    fn take_snapshot(&mut self, what: &str) {
        let before = self.group.status(self.leader).snapshots.agreed;
        self.group.send(self.leader, Operation::Command(Command::Snapshot.encode()));
        let replicas = [self.leader, self.follower];
        self.run(what, |group| {
            let has_agreed = replicas.iter().all(|replica| group.status(*replica).snapshots.agreed > before);
            has_agreed && is_idle(group)
        });
    }

    /// Runs until `holds` is true, and prints how long that took.
    fn run(&mut self, what: &str, holds: impl Fn(&Group) -> bool) {
        let began = Instant::now();
        let mut longest_jobs = Duration::ZERO;
        let mut longest_polls = Duration::ZERO;
        for turn in 1..TURNS_PER_CHUNK * self.chunks {
            let turn_began = Instant::now();
            self.group.turn();
            let background_time = std::mem::take(&mut self.group.background_time);
            longest_jobs = longest_jobs.max(background_time);
            longest_polls = longest_polls.max(turn_began.elapsed().saturating_sub(background_time));
            if turn % 100 == 0 && holds(&self.group) {
                let elapsed = began.elapsed();
                println!("{what}: {elapsed:.1?}; longest turn: jobs {longest_jobs:.1?}, consensus {longest_polls:.1?}");
                return;
            }
        }
        panic!("{what} did not end: {:#?}", self.group.status(self.leader));
    }

    fn disk(&self, replica: u32) -> MutexGuard<'_, MemoryChunks> {
        self.group.hosts[&slot(replica)].chunks.as_ref().expect("the chunks are in memory").lock().unwrap()
    }

    /// Returns the reads and the writes of chunks, and the listings, since the last call.
    fn take_counts(&self, replica: u32) -> [usize; 3] {
        let MemoryChunks { reads, writes, listings, .. } = &mut *self.disk(replica);
        [reads, writes, listings].map(std::mem::take)
    }

    fn assert_value(&mut self, replica: u32, number: usize, expected: &str) {
        let reply = self.group.get(replica, &key(number));
        assert!(matches!(&reply, KvReply::Found(found) if found.value == expected), "{reply:?}");
    }
}

fn is_idle(group: &Group) -> bool {
    group.hosts.values().filter_map(|host| host.up.as_ref()).all(|up| up.jobs.is_empty())
}

fn check_costs(chunks: usize) {
    let mut huge = Huge::filled(chunks);
    let Huge { leader, follower, laggard, .. } = huge;
    assert!(huge.disk(follower).files.len() > chunks);

    let changed = chunks / 2..chunks / 2 + chunks / 1000;
    huge.put(changed.clone(), "second");
    huge.take_counts(follower);
    huge.take_snapshot("a snapshot after a small change");
    let [reads, writes, _] = huge.take_counts(follower);
    assert!(writes >= changed.len() && reads + writes <= chunks / 50, "{reads} reads and {writes} writes");

    huge.group.down(follower);
    let began = Instant::now();
    huge.group.up(follower);
    println!("a start: {:.1?}", began.elapsed());
    let [reads, _, listings] = huge.take_counts(follower);
    assert!(reads <= 2 && listings <= 5, "{reads} reads and {listings} listings");
    huge.run("the work after a start", is_ready_and_idle(follower));
    let [reads, ..] = huge.take_counts(follower);
    let scrubbed =
        huge.group.hosts[&slot(follower)].up.as_ref().expect("it runs").engine.progress().scrubbing.checked as usize;
    assert!((SAMPLE_CHUNKS..SAMPLE_CHUNKS + scrubbed + 10).contains(&reads), "{reads} reads");
    huge.assert_value(follower, changed.start, "second");

    huge.group.up(laggard);
    huge.run("a replacement", |group| {
        group.status(laggard).applied == group.status(leader).applied && is_ready_and_idle(laggard)(group)
    });
    let [reads, writes, _] = huge.take_counts(laggard);
    assert!(reads <= chunks / 50 && writes <= chunks + 10, "{reads} reads and {writes} writes");
    assert_eq!(huge.group.status(laggard).snapshots.counters.installed, 1);
    assert_eq!(huge.group.status(laggard).digest, huge.group.status(leader).digest);
    huge.assert_value(laggard, changed.start, "second");
    huge.assert_value(laggard, chunks - 1, "first");
}

#[test]
fn snapshot_restart_and_replacement_cost_what_they_must() {
    check_costs(5 * SAMPLE_CHUNKS);
}

#[test]
#[ignore = "takes minutes and 6 GiB of memory: tests/run tebibyte"]
fn long_tebibyte_has_the_same_costs() {
    check_costs(TEBIBYTE_CHUNKS);
}

#[test]
fn replica_that_has_fallen_behind_reads_only_what_has_changed() {
    let chunks = 2 * SAMPLE_CHUNKS;
    let mut huge = Huge::filled(chunks);
    let Huge { leader, follower, laggard, .. } = huge;
    let has_caught_up = |group: &Group| {
        group.status(laggard).applied == group.status(leader).applied && is_ready_and_idle(laggard)(group)
    };
    huge.group.up(laggard);
    huge.run("a replacement", has_caught_up);

    // The changes lie at the start, in the middle and beyond the end.
    huge.group.partitions.extend([leader, follower].map(|peer| (slot(laggard), slot(peer))));
    huge.group.run_for_ms(5_000);
    for changed in [0..3, chunks / 2..chunks / 2 + 10, chunks..chunks + 3] {
        huge.put(changed, "second");
        huge.take_snapshot("a snapshot without the laggard");
    }
    huge.take_counts(laggard);
    huge.group.partitions.clear();
    huge.run("a catch-up", has_caught_up);
    let [reads, writes, _] = huge.take_counts(laggard);
    assert_eq!(huge.group.status(laggard).snapshots.counters.installed, 2);
    assert!(reads + writes <= chunks / 50, "{reads} reads and {writes} writes");

    assert_eq!(huge.group.status(laggard).machine, huge.group.status(leader).machine);
    for number in 0..chunks + 3 {
        let is_changed = number < 3 || (chunks / 2..chunks / 2 + 10).contains(&number) || number >= chunks;
        huge.assert_value(laggard, number, if is_changed { "second" } else { "first" });
    }
    // Its next snapshot starts from the skipped parts, and must equal that of the others.
    huge.put(1..2, "third");
    huge.take_snapshot("a snapshot of all three");
    let agreed = huge.group.status(leader).snapshots.agreed;
    huge.group.until("the laggard agrees", |group| group.status(laggard).snapshots.agreed == agreed);
}

/// A snapshot replaces the older one and the log from which a fresh chunk could be rebuilt.
#[test]
fn snapshot_verifies_each_fresh_chunk_with_one_read() {
    // Writes that were still in memory at a snapshot are encoded again by the next one. It skips the others.
    for recent_bytes in [8 << 20, 100] {
        check_fresh_chunks(recent_bytes);
    }
}

fn check_fresh_chunks(recent_bytes: u64) {
    let changed = 100..600;
    let mut huge = Huge::filled(SAMPLE_CHUNKS);
    let follower = huge.follower;
    huge.group.down(follower);
    huge.group.options.spill.recent_bytes = recent_bytes;
    huge.group.up(follower);
    huge.run("a restart", is_ready_and_idle(follower));
    huge.put(changed.clone(), "second");
    huge.take_snapshot("a snapshot with fresh chunks");
    huge.take_counts(follower);
    huge.take_snapshot("a snapshot that verifies them");
    let [reads, ..] = huge.take_counts(follower);
    assert!((changed.len()..changed.len() * 5 / 4).contains(&reads), "{reads} reads");

    huge.put(changed, "third");
    huge.take_snapshot("a snapshot with a chunk that rots");
    let is_rotten = |contents: &[u8]| {
        let has = |text: &str| contents.windows(text.len()).any(|window| window == text.as_bytes());
        has(&key(300)) && has("third")
    };
    let rotten = huge.disk(follower).files.iter().find(|(_, contents)| is_rotten(contents)).unwrap().0.clone();
    // No read of a record would notice this byte.
    huge.disk(follower).files.get_mut(&rotten).unwrap()[0] ^= 1;
    huge.group.send(huge.leader, Operation::Command(Command::Snapshot.encode()));
    huge.group.until("the snapshot finds the damage", |group| group.reported(follower).contains(&rotten));
    let disk = huge.group.hosts[&slot(follower)].chunks.clone().unwrap();
    let is_repaired = || Some(Digest::of(&disk.lock().unwrap().files[&rotten])) == chunk_digest(&rotten);
    huge.group.until("the chunk is repaired", |group| is_repaired() && is_ready_and_idle(follower)(group));
    huge.assert_value(follower, 300, "third");
}

#[test]
fn restarts_verify_one_sample_after_another() {
    let mut huge = Huge::filled(2 * SAMPLE_CHUNKS);
    let follower = huge.follower;
    let damaged = Vec::from_iter(huge.disk(follower).files.keys().take(16).cloned());
    for file in &damaged {
        huge.disk(follower).files.get_mut(file).expect("a chunk").push(0);
    }

    // Each start reads half of the chunks.
    let mut unreported = damaged;
    for _ in 0..20 {
        huge.group.down(follower);
        huge.group.up(follower);
        huge.group.until("the sample is verified", is_ready_and_idle(follower));
        let reported = huge.group.reported(follower);
        unreported.retain(|file| !reported.contains(file));
    }
    assert_eq!(unreported, [""; 0]);
}

#[test]
fn replica_waits_for_a_chunk_from_a_slow_peer_instead_of_loading_its_state() {
    let mut huge = Huge::filled(SAMPLE_CHUNKS);
    let Huge { leader, follower, .. } = huge;
    huge.group.run_for_ms(100);
    for contents in huge.disk(follower).files.values_mut() {
        if contents.windows(key(7).len()).any(|window| window == key(7).as_bytes()) {
            contents.reverse();
        }
    }

    huge.group.hosts.get_mut(&slot(leader)).unwrap().jobs_paused = true;
    huge.group.send(follower, Operation::Read(KvRequest::Get { key: key(7).into() }.encode()));
    huge.group.run_for_ms(3000);
    assert!(huge.group.status(follower).divergence.is_some());

    huge.group.hosts.get_mut(&slot(leader)).unwrap().jobs_paused = false;
    huge.group.until("the replica has its state again", is_ready_and_idle(follower));
    huge.assert_value(follower, 7, "first");
    assert_eq!((huge.group.loads, huge.group.status(follower).snapshots.counters.installed), (0, 0));
}

fn is_ready_and_idle(replica: u32) -> impl Fn(&Group) -> bool {
    move |group| group.status(replica).not_ready.is_none() && is_idle(group)
}
