//! One damaged file after the other, of any kind, on one replica of three at a time: noticed, never served, and made good by the
//! others. `CORRUPTIONS=1000 cargo test --release -p lockstep-engine --test corruption -- --nocapture` prints the tally of a campaign.

mod group;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use group::{Group, slot};
use lockstep_engine::log::rounds;
use lockstep_engine::snapshots::manifest::{Manifest, chunk_digest, chunk_file, is_manifest};
use lockstep_engine::{Answer, EngineOptions, Operation, StateDoubt, Token, sealed};
use lockstep_types::Digest;
use lockstep_types::kv::{KvReply, KvRequest, Versioned};
use lockstep_wal::{Disk as _, WalId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// How many files are damaged in an ordinary run.
const ORDINARY: u32 = 60;

#[derive(Clone, Copy, Debug)]
enum Damage {
    Bit,
    Sector,
    Zeros,
    /// A block of the same file, in another's place.
    Misplaced,
    Truncated,
    Removed,
}

const DAMAGES: [Damage; 6] =
    [Damage::Bit, Damage::Sector, Damage::Zeros, Damage::Misplaced, Damage::Truncated, Damage::Removed];

/// Damages a file where something is written. Gives false if that changed nothing.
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

/// Replicas that read their files again all the time.
fn scrubbing() -> EngineOptions {
    EngineOptions { scrub_pause: 100_000, ..EngineOptions::default() }
}

/// Files of a replica that runs, each read by itself, that are not what they should be, or not there.
fn damaged(group: &Group, number: u32) -> Vec<String> {
    let disk = &group.hosts[&slot(number)].up.as_ref().expect("it is up").disk;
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
    let twice = ["identity", rounds::FILE].into_iter().flat_map(|file| [file.to_owned(), sealed::copy_of(file)]);
    // A chunk that no manifest names is left over, and is checked before anybody uses it again.
    let rest = others.iter().filter(|file| chunk_digest(file).is_none()).cloned();
    let needed: BTreeSet<String> = chunks.chain(twice).chain(rest).collect();
    log.into_iter().chain(needed.into_iter().filter(|file| !others.contains(file) || is_damaged(file))).collect()
}

/// How damage ended. No client writes meanwhile, which would have files replaced by the way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    /// The replica said what was wrong, and made it good with the others.
    Reported,
    /// It wrote the file anew, or removed it, without having to wait for anybody.
    Replaced,
    /// The file is as the damage left it, and all that is needed checks out: padding, or a chunk that was left over.
    Unused,
    /// The manifest of a snapshot that is needed no more was deleted. Nothing says that there was one.
    NotMissed,
}

/// Whether a replica says that something is wrong with its files.
fn complains(group: &Group, number: u32) -> bool {
    let status = group.status(number);
    let owes = group.hosts[&slot(number)].up.as_ref().expect("it is up").engine.owes();
    owes || status.snapshots.trouble.is_some() || status.divergence.is_some_and(|found| found.state != StateDoubt::Over)
}

/// Starts a replica whose file was damaged and waits until all is well, with each key asked for all the while.
fn recover(group: &mut Group, victim: u32, path: &Path, written: &BTreeMap<String, usize>) -> Result<End, String> {
    let left = fs::read(path).ok();
    // All were equal.
    let head = group.status(victim % 3 + 1).head;
    group.try_up(victim).map_err(|why| format!("it does not start: {why}"))?;
    if group.status(victim).head < head && !complains(group, victim) {
        return Err("it lost blocks and does not know".to_owned());
    }
    let (started, file) = (fs::read(path).ok(), path.file_name().unwrap().to_str().unwrap());
    let reported = Cell::new(false);
    for _ in 0..100 {
        let get = |key: &String| Operation::Read(KvRequest::Get { key: key.clone().into() }.encode());
        let asked: Vec<Token> = written.keys().map(|key| group.send(victim, get(key))).collect();
        let until = group.now.plus(500_000);
        group.until("the reads are answered", |group| {
            reported.set(reported.get() || complains(group, victim));
            group.now >= until && asked.iter().all(|token| group.answers.contains_key(token))
        });
        let mut serves = true;
        for (token, (key, bytes)) in asked.iter().zip(written) {
            match group.answers.remove(token).expect("it was answered") {
                Answer::Read(reply) => match KvReply::decode(reply) {
                    Ok(KvReply::Found(Versioned { value, .. })) if value == vec![b'x'; *bytes] => {}
                    other => return Err(format!("{key} is served as {other:?}")),
                },
                Answer::Refused(_) | Answer::Outcome(_) => serves = false,
            }
        }
        if serves && !complains(group, victim) && damaged(group, victim).is_empty() {
            // A segment changes with each election as well.
            let now = if lockstep_wal::is_segment(file) { started } else { fs::read(path).ok() };
            let silent = match now == left {
                false => End::Replaced,
                true if is_manifest(file) => End::NotMissed,
                true => End::Unused,
            };
            return Ok(if reported.get() { End::Reported } else { silent });
        }
    }
    Err(format!("{:?} stay damaged: {:#?}", damaged(group, victim), group.status(victim)))
}

/// `wal-000000000001.log` is one of the files called `wal`.
fn kind(file: &str) -> String {
    file.split(['-', '.']).next().unwrap().to_owned()
}

#[test]
fn damage_of_any_file_of_one_replica_is_noticed_and_made_good() {
    let count = std::env::var("CORRUPTIONS").map_or(ORDINARY, |count| count.parse().expect("a number"));
    let mut random = StdRng::seed_from_u64(count.into());
    let wal = lockstep_wal::Options { segment_bytes: 4 << 20 };
    let mut group = Group::start_with(3, EngineOptions { wal, ..scrubbing() });
    let mut written = BTreeMap::new();
    // Of each kind of file.
    let mut tally: BTreeMap<(String, End), u32> = BTreeMap::new();
    let mut done = 0;
    while done < count {
        let leader = group.leader().expect("someone leads");
        for _ in 0..random.random_range(1..8) {
            let (key, bytes) = (format!("key {}", random.random_range(0..40)), random.random_range(1..2_000));
            group.put(leader, key.clone(), bytes);
            written.insert(key, bytes);
        }
        group.until_equal();
        let victim = random.random_range(1..=3);
        group.down(victim);
        let files = group.files(victim, |file| file != "LOCK");
        let file = &files[random.random_range(0..files.len())];
        let how = DAMAGES[random.random_range(0..DAMAGES.len())];
        let path = group.folder(victim).join(file);
        if damage(&path, how, &mut random) {
            let end = recover(&mut group, victim, &path, &written);
            let end = end.unwrap_or_else(|why| panic!("number {done}, {how:?} of {file} on r{victim}: {why}"));
            // What hit nothing that is in use comes on top of the count.
            done += u32::from(matches!(end, End::Reported | End::Replaced));
            *tally.entry((kind(file), end)).or_default() += 1;
        } else {
            group.up(victim);
        }
        group.until("someone leads", |group| group.leader().is_some());
        group.until_equal();
        assert!(group.hosts[&slot(victim)].retired.is_none(), "{how:?} of {file}: taken for a restored volume");
    }
    for ((kind, end), count) in &tally {
        println!("{kind}: {count} {end:?}");
    }
}

/// Flips a bit of a file that is open.
fn flip(group: &Group, number: u32, file: &str, at: u64) {
    let disk = &group.hosts[&slot(number)].up.as_ref().expect("it is up").disk;
    let mut byte = [0];
    disk.read_at(file, at, &mut byte).unwrap();
    disk.write_at(file, &[(at, &[&[byte[0] ^ 1]])]).unwrap();
}

#[test]
fn chunk_that_rots_under_a_running_replica_is_found_though_nobody_reads_it() {
    let mut group = Group::start_with(3, scrubbing());
    group.write(40);
    group.quiet();
    let chunk = group.files(2, |file| chunk_digest(file).is_some()).pop().expect("there are snapshots");
    flip(&group, 2, &chunk, 20);
    group.until("the damage is known", |group| {
        group.status(2).snapshots.trouble.is_some_and(|trouble| trouble.contains(&chunk))
    });
    group.until("nothing is wrong any more, though nobody writes", |group| group.status(2).snapshots.trouble.is_none());
    group.until("it is written anew, or gone", |group| damaged(group, 2).is_empty());
}

#[test]
fn manifest_that_rots_under_a_running_replica_is_written_anew() {
    let mut group = Group::start_with(3, scrubbing());
    group.write(40);
    group.quiet();
    let manifest = group.files(2, is_manifest).pop().expect("there are snapshots");
    flip(&group, 2, &manifest, 20);
    assert_eq!(damaged(&group, 2), [manifest]);
    group.until("it is as it was", |group| damaged(group, 2).is_empty());
}

#[test]
fn manifest_that_a_start_finds_damaged_gives_way_though_nobody_writes() {
    let mut group = Group::start(3);
    group.write(40);
    group.quiet();
    (0..100).for_each(|_| group.turn());
    let older = group.files(2, is_manifest).remove(0);
    flip(&group, 2, &older, 20);
    group.down(2);
    group.up(2);
    assert!(complains(&group, 2));
    group.until("nothing is wrong any more", |group| !complains(group, 2));
    group.until("it is gone", |group| damaged(group, 2).is_empty());
}

#[test]
fn log_that_rots_under_a_running_replica_is_found_and_gives_way_to_snapshots() {
    const SEGMENT: u64 = 4 << 20;
    let wal = lockstep_wal::Options { segment_bytes: SEGMENT };
    let options = EngineOptions { wal, ..scrubbing() };
    let mut group = Group::down_in(tempfile::tempdir().unwrap(), 3, options);
    // No snapshot takes the place of the log by itself.
    group.genesis.snapshot_bytes = 1 << 40;
    (1..=3).for_each(|number| group.up(number));
    group.until("someone leads", |group| group.leader().is_some());
    group.write_values(12, 900_000);
    group.until_equal();
    let follower = group.follower();
    let file = lockstep_wal::segment_file(2);
    flip(&group, follower, &file, SEGMENT / 2);
    group.until("the damage is known", |group| {
        group.status(follower).snapshots.trouble.is_some_and(|trouble| trouble.contains(&file))
    });
    group.until("nothing is wrong any more, though nobody writes", |group| {
        group.status(follower).snapshots.trouble.is_none()
    });
    group.until("the segment is gone", |group| damaged(group, follower).is_empty());
}
