//! Tests of file corruption on one replica of three. The replica must report the damaged file by name, never serve its
//! contents, and repair it with the help of its peers.
//!
//! The random test damages nonzero sectors of a stopped replica that was neither writing nor removing a snapshot, and
//! skips spare segments.
//!
//! To run a longer campaign and print its totals:
//!
//! ```text
//! CORRUPTIONS=1000 cargo test --release -p lockstep-engine --test engine -- --nocapture damage_to_any_file
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::group::{Group, divergence, slot, small_segments};
use lockstep_engine::log::reservation;
use lockstep_engine::snapshot_files::manifest::{Manifest, chunk_digest, chunk_file, is_manifest};
use lockstep_engine::snapshot_files::{agreed, inventory};
use lockstep_engine::{Answer, EngineOptions, Operation, StateDoubt, Token, damage, sealed};
use lockstep_types::Digest;
use lockstep_types::kv::{KvReply, KvRequest, Versioned};
use lockstep_wal::{Disk as _, WalId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The default number of corruptions.
const DEFAULT_COUNT: u32 = 60;

#[derive(Clone, Copy, Debug)]
enum Damage {
    Bit,
    Sector,
    Zeros,
    /// A sector is overwritten with another sector of the same file.
    Misplaced,
    Truncated,
    Removed,
}

const DAMAGES: [Damage; 6] =
    [Damage::Bit, Damage::Sector, Damage::Zeros, Damage::Misplaced, Damage::Truncated, Damage::Removed];

/// Damages a file, choosing among its non-zero sectors. Returns false if the file is unchanged.
fn damage(path: &Path, how: Damage, random: &mut StdRng) -> bool {
    const SECTOR: usize = 512;
    let before = fs::read(path).unwrap();
    let written: Vec<usize> = (0..before.len())
        .step_by(SECTOR)
        .filter(|at| before[*at..].iter().take(SECTOR).any(|byte| *byte != 0))
        .collect();
    if written.is_empty() {
        return false;
    }
    let at = written[random.random_range(0..written.len())];
    let end = before.len().min(at + SECTOR);
    let mut after = before.clone();
    match how {
        Damage::Bit => after[random.random_range(at..end)] ^= 1 << random.random_range(0..8),
        Damage::Sector => random.fill(&mut after[at..end]),
        Damage::Zeros => after[at..end].fill(0),
        Damage::Misplaced => {
            let from = written[random.random_range(0..written.len())];
            let length = (end - at).min(before.len() - from);
            after[at..at + length].copy_from_slice(&before[from..from + length]);
        }
        Damage::Truncated => after.truncate(random.random_range(0..before.len())),
        Damage::Removed => {
            fs::remove_file(path).unwrap();
            return true;
        }
    }
    fs::write(path, &after).unwrap();
    before != after
}

/// Returns options that make replicas scrub their files almost continuously.
fn scrubbing() -> EngineOptions {
    EngineOptions { scrub_pause: 100_000, ..small_segments() }
}

/// Verifies the files of a running replica independently of the engine. Returns those that are corrupt or missing.
fn damaged(group: &Group, number: u32) -> Vec<String> {
    let disk = &group.hosts[&slot(number)].up.as_ref().expect("the replica is running").disk;
    let id = WalId { service: *group.genesis.service.as_bytes(), replica: [number as u8; 16] };
    let log = lockstep_wal::read(&**disk, &id, &mut |_| {}).err().map(|error| error.to_string());
    let is_damaged = |file: &String| {
        let bytes = disk.read(file).unwrap();
        match chunk_digest(file) {
            Some(digest) => Digest::of(&bytes) != digest,
            None => sealed::open(bytes).is_err(),
        }
    };
    let others = group.files(number, |file| file != "LOCK" && !lockstep_wal::is_segment(file));
    let manifests = others.iter().filter(|file| is_manifest(file));
    let manifests = manifests.filter_map(|file| Manifest::from_file(disk.read(file).unwrap()).ok());
    let chunks = manifests.flat_map(|manifest| manifest.chunks).map(|chunk| chunk_file(chunk.digest));
    let with_copies =
        ["identity", reservation::FILE].into_iter().flat_map(|file| [file.to_owned(), sealed::copy_of(file)]);
    // Ignore chunks that no manifest lists. The engine verifies such a chunk before reusing it.
    let rest = others.iter().filter(|file| chunk_digest(file).is_none()).cloned();
    let needed: BTreeSet<String> = chunks.chain(with_copies).chain([inventory::FILE.to_owned()]).chain(rest).collect();
    log.into_iter().chain(needed.into_iter().filter(|file| !others.contains(file) || is_damaged(file))).collect()
}

/// Returns true if every chunk on a replica's disk belongs to one of at most two snapshots, so that none is being
/// written or removed.
fn is_at_rest(group: &Group, number: u32) -> bool {
    let manifests = group.manifests(number);
    let named: BTreeSet<String> =
        manifests.iter().flat_map(|manifest| &manifest.chunks).map(|chunk| chunk_file(chunk.digest)).collect();
    manifests.len() <= 2 && group.files(number, |file| chunk_digest(file).is_some() && !named.contains(file)).is_empty()
}

/// Returns true if a file is a spare segment, which holds only zeros or compacted data.
fn is_spare(folder: &Path, file: &str) -> bool {
    /// The offset of the segment number in a segment header.
    const NUMBER_AT: u64 = 48;
    lockstep_wal::is_segment(file) && {
        let mut number = [0; 8];
        fs::File::open(folder.join(file)).unwrap().read_exact_at(&mut number, NUMBER_AT).unwrap();
        lockstep_wal::segment_file(u64::from_le_bytes(number)) != file
    }
}

/// Returns true if a replica reports log recovery, a snapshot error or unresolved divergence.
fn reports_problem(group: &Group, number: u32) -> bool {
    let status = group.status(number);
    let recovering = group.hosts[&slot(number)].up.as_ref().expect("the replica is running").engine.is_recovering();
    recovering
        || status.snapshots.last_error.is_some()
        || status.divergence.is_some_and(|found| found.state != StateDoubt::Over)
}

/// Starts a replica with a damaged file and waits until it is repaired. Keeps reading every key from it meanwhile, and
/// fails on a wrong value.
fn recover(group: &mut Group, victim: u32, written: &BTreeMap<String, usize>) -> Result<(), String> {
    // All replicas had the same head before the damage.
    let head = group.status(victim % 3 + 1).head;
    group.try_up(victim).map_err(|reason| format!("the replica does not start: {reason}"))?;
    if group.status(victim).head < head && !reports_problem(group, victim) {
        return Err("the replica lost blocks without noticing".to_owned());
    }
    for _ in 0..100 {
        let get = |key: &String| Operation::Read(KvRequest::Get { key: key.clone().into() }.encode());
        let asked: Vec<Token> = written.keys().map(|key| group.send(victim, get(key))).collect();
        let until = group.now.plus(500_000);
        group.until("the reads are answered", |group| {
            group.now >= until && asked.iter().all(|token| group.answers.contains_key(token))
        });
        let mut serves = true;
        for (token, (key, bytes)) in asked.iter().zip(written) {
            match group.answers.remove(token).expect("every read was answered") {
                Answer::Read(reply) => match KvReply::decode(reply) {
                    Ok(KvReply::Found(Versioned { value, .. })) if value == vec![b'x'; *bytes] => {}
                    other => return Err(format!("{key} is served as {other:?}")),
                },
                Answer::Refused(_) | Answer::Outcome(_) => serves = false,
            }
        }
        if serves && !reports_problem(group, victim) && damaged(group, victim).is_empty() {
            return Ok(());
        }
    }
    Err(format!("{:?} stay damaged: {:#?}", damaged(group, victim), group.status(victim)))
}

/// Returns the kind of a file, such as `wal` for `wal-000000000001.log`.
fn kind(file: &str) -> String {
    file.split(['-', '.']).next().unwrap().to_owned()
}

#[test]
fn damage_to_any_file_is_reported_and_repaired() {
    let count = std::env::var("CORRUPTIONS").map_or(DEFAULT_COUNT, |count| count.parse().expect("a number"));
    let mut random = StdRng::seed_from_u64(count.into());
    let wal = lockstep_wal::Options { segment_bytes: 4 << 20 };
    let mut group = Group::start_with(3, EngineOptions { wal, scrub_pause: 30_000_000, ..EngineOptions::default() });
    let mut written = BTreeMap::new();
    // The number of corruptions by kind of file.
    let mut tally: BTreeMap<String, u32> = BTreeMap::new();
    let mut done = 0;
    while done < count {
        let leader = group.leader().expect("there is a leader");
        for _ in 0..random.random_range(1..8) {
            let (key, bytes) = (format!("key {}", random.random_range(0..40)), random.random_range(1..2_000));
            group.put(leader, key.clone(), bytes);
            written.insert(key, bytes);
        }
        group.until_equal();
        let victim = random.random_range(1..=3);
        group.until_quiescent();
        group.until("the victim has no unreferenced chunks", |group| is_at_rest(group, victim));
        group.down(victim);
        // These two may be missing.
        let is_optional = |file: &str| file == "LOCK" || file == lockstep_engine::rollback::origin::FILE;
        let files = group.files(victim, |file| !is_optional(file) && !is_spare(group.folder(victim), file));
        let file = &files[random.random_range(0..files.len())];
        let how = DAMAGES[random.random_range(0..DAMAGES.len())];
        let path = group.folder(victim).join(file);
        // A replica can run without this file, and has none until its first agreement, so it reports no loss.
        let is_optional = file == agreed::FILE && matches!(how, Damage::Removed);
        if !is_optional && damage(&path, how, &mut random) {
            let what = format!("number {done}, {how:?} of {file} on r{victim}");
            recover(&mut group, victim, &written).unwrap_or_else(|reason| panic!("{what}: {reason}"));
            // The findings of the last job are reported by the next poll.
            group.turn();
            let reported = group.reported(victim);
            let is_the_file = |name: &String| name == file || (name == damage::LOG && lockstep_wal::is_segment(file));
            assert!(reported.iter().any(is_the_file), "{what}: the file is not among {reported:?}");
            // Losing the manifest of the log base makes the log unusable too.
            let follows = |name: &String| name == damage::LOG && is_manifest(file);
            assert!(
                reported.iter().all(|name| is_the_file(name) || follows(name)),
                "{what}: intact files are among {reported:?}"
            );
            done += 1;
            *tally.entry(kind(file)).or_default() += 1;
        } else {
            group.up(victim);
        }
        group.until("there is a leader", |group| group.leader().is_some());
        group.until_equal();
        assert!(group.hosts[&slot(victim)].retired.is_none(), "{how:?} of {file}: mistaken for a rollback");
    }
    for (kind, count) in &tally {
        println!("{kind}: {count} reported and repaired");
    }
    let kinds = ["agreed", "chunk", "identity", "inventory", "rounds", "snapshot", "wal"];
    assert!(count < DEFAULT_COUNT || tally.keys().eq(kinds), "not all of {kinds:?} were damaged");
}

/// Flips a bit in a file of a running replica.
fn flip(group: &Group, number: u32, file: &str, at: u64) {
    let disk = &group.hosts[&slot(number)].up.as_ref().expect("the replica is running").disk;
    let mut byte = [0];
    disk.read_at(file, at, &mut byte).unwrap();
    disk.write_at(file, &[(at, &[&[byte[0] ^ 1]])]).unwrap();
}

#[test]
fn scrub_finds_corrupt_chunk() {
    let mut group = Group::start_with(3, scrubbing());
    group.write(40);
    group.until_quiescent();
    let chunk = group.files(2, |file| chunk_digest(file).is_some()).pop().expect("there are snapshots");
    flip(&group, 2, &chunk, 20);
    group.until("the damage is detected", |group| {
        group.status(2).snapshots.last_error.is_some_and(|error| error.contains(&chunk))
    });
    group.until("the error clears without client writes", |group| group.status(2).snapshots.last_error.is_none());
    group.until("the file is repaired or removed", |group| damaged(group, 2).is_empty());
    assert_eq!(group.reported(2), [chunk]);
}

#[test]
fn scrub_rewrites_corrupt_manifest() {
    let mut group = Group::start_with(3, scrubbing());
    group.write(40);
    group.until_quiescent();
    let manifest = group.files(2, is_manifest).pop().expect("there are snapshots");
    flip(&group, 2, &manifest, 20);
    assert_eq!(damaged(&group, 2), [manifest.as_str()]);
    group.until("the manifest is repaired", |group| damaged(group, 2).is_empty());
    group.until("the damage is reported", |group| group.reported(2) == [manifest.as_str()]);
}

#[test]
fn corrupt_manifest_found_at_start_is_replaced_when_idle() {
    let mut group = Group::start(3);
    group.write(40);
    group.until_quiescent();
    (0..100).for_each(|_| group.turn());
    let older = group.files(2, is_manifest).remove(0);
    flip(&group, 2, &older, 20);
    group.down(2);
    group.up(2);
    assert!(reports_problem(&group, 2));
    group.until("the error clears", |group| !reports_problem(group, 2));
    group.until("the manifest is removed", |group| damaged(group, 2).is_empty());
}

#[test]
fn scrub_finds_corrupt_segment_and_compacts_it_away() {
    const SEGMENT: u64 = 4 << 20;
    let wal = lockstep_wal::Options { segment_bytes: SEGMENT };
    let options = EngineOptions { wal, ..scrubbing() };
    let mut group = Group::stopped(3, options);
    // Disable regular snapshots, which would compact the log anyway.
    group.genesis.snapshot_bytes = 1 << 40;
    (1..=3).for_each(|number| group.up(number));
    group.until("there is a leader", |group| group.leader().is_some());
    group.write_values(12, 900_000);
    group.until_equal();
    let follower = group.follower();
    let file = lockstep_wal::segment_file(2);
    flip(&group, follower, &file, SEGMENT / 2);
    group.until("the damage is detected", |group| {
        group.status(follower).snapshots.last_error.is_some_and(|error| error.contains(&file))
    });
    group
        .until("the error clears without client writes", |group| group.status(follower).snapshots.last_error.is_none());
    group.until("the segment is gone", |group| damaged(group, follower).is_empty());
    assert_eq!(group.reported(follower), [file]);
}

#[test]
fn older_snapshot_is_verified_after_start() {
    let mut group = Group::start(3);
    group.write(40);
    group.until_quiescent();
    group.until("two snapshots remain", |group| is_at_rest(group, 2));
    let [older, newer] = group.manifests(2).try_into().expect("there are two snapshots");
    let chunk =
        chunk_file(older.chunks.iter().find(|chunk| !newer.chunks.contains(chunk)).expect("they differ").digest);
    flip(&group, 2, &chunk, 20);
    group.down(2);
    group.up(2);
    group.until("the damage is reported", |group| group.reported(2) == [chunk.as_str()]);
    group.until("the file is repaired or removed", |group| damaged(group, 2).is_empty());
}

#[test]
fn crash_during_snapshot_work_is_not_reported_as_damage() {
    let mut group = Group::start(3);
    let victim = group.follower();
    for turns in 0..40 {
        group.hosts.get_mut(&slot(victim)).unwrap().jobs_paused = true;
        group.write(12);
        group.hosts.get_mut(&slot(victim)).unwrap().jobs_paused = false;
        (0..turns).for_each(|_| group.turn());
        group.down(victim);
        group.up(victim);
        group.until_equal();
        group.until("the startup verification is done", |group| {
            group.hosts[&slot(victim)].up.as_ref().unwrap().jobs.is_empty()
        });
        assert_eq!(group.reported(victim), Vec::<String>::new(), "after {turns} turns");
    }
}

#[test]
fn corrupt_fence_file_is_reported_and_its_copy_used() {
    for file in ["fence", "fence.copy"] {
        let mut group = Group::start(3);
        let diverged = group.follower();
        divergence::diverge(&mut group, diverged, true);
        group.until("the replica is fenced", |group| group.folder(diverged).join("fence.copy").exists());
        flip(&group, diverged, file, 5);
        group.down(diverged);
        group.up(diverged);
        assert!(divergence::divergence_of(&group, diverged).is_some());
        group.turn();
        assert_eq!(group.reported(diverged), [file]);
    }
}

#[test]
fn manifest_that_lost_its_digest_is_repaired() {
    let mut group = Group::start_with(3, scrubbing());
    group.write(40);
    group.until_quiescent();
    group.down(2);
    let manifest = group.manifests(2).pop().expect("there are snapshots");
    fs::write(group.folder(2).join(manifest.file()), manifest.encode()).unwrap();
    group.up(2);
    group.until("the damage is reported", |group| group.reported(2) == [manifest.file()]);
    group.until("the manifest is repaired", |group| damaged(group, 2).is_empty());
}
