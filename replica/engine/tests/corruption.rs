//! One damaged file after the other, of any kind, on one replica of three at a time: reported by its name, never
//! served, and made good by the others. This prints the tally of a campaign:
//! `CORRUPTIONS=1000 cargo test --release -p lockstep-engine --test corruption -- --nocapture`.

mod group;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use group::{Group, doubt, slot};
use lockstep_engine::log::rounds;
use lockstep_engine::snapshots::inventory;
use lockstep_engine::snapshots::manifest::{Manifest, chunk_digest, chunk_file, is_manifest};
use lockstep_engine::{Answer, EngineOptions, Operation, StateDoubt, Token, damage, sealed};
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
    let needed: BTreeSet<String> = chunks.chain(twice).chain([inventory::FILE.to_owned()]).chain(rest).collect();
    log.into_iter().chain(needed.into_iter().filter(|file| !others.contains(file) || is_damaged(file))).collect()
}

/// Whether each chunk on a replica's disk belongs to one of its two snapshots: none is being written, none being removed.
fn is_at_rest(group: &Group, number: u32) -> bool {
    let manifests = group.manifests(number);
    let named: BTreeSet<String> =
        manifests.iter().flat_map(|manifest| &manifest.chunks).map(|chunk| chunk_file(chunk.digest)).collect();
    manifests.len() <= 2 && group.files(number, |file| chunk_digest(file).is_some() && !named.contains(file)).is_empty()
}

/// Whether a file is a segment that waits to be used: room that is kept free, with zeros in it or what the log has let go.
fn is_spare(folder: &Path, file: &str) -> bool {
    /// Where the header of a segment has its number.
    const NUMBER_AT: u64 = 48;
    lockstep_wal::is_segment(file) && {
        let mut number = [0; 8];
        fs::File::open(folder.join(file)).unwrap().read_exact_at(&mut number, NUMBER_AT).unwrap();
        lockstep_wal::segment_file(u64::from_le_bytes(number)) != file
    }
}

/// Whether a replica says that something is wrong with its files.
fn complains(group: &Group, number: u32) -> bool {
    let status = group.status(number);
    let owes = group.hosts[&slot(number)].up.as_ref().expect("it is up").engine.owes();
    owes || status.snapshots.trouble.is_some() || status.divergence.is_some_and(|found| found.state != StateDoubt::Over)
}

/// Starts a replica whose file was damaged and waits until all is well, with each key asked for all the while.
fn recover(group: &mut Group, victim: u32, written: &BTreeMap<String, usize>) -> Result<(), String> {
    // All were equal.
    let head = group.status(victim % 3 + 1).head;
    group.try_up(victim).map_err(|why| format!("it does not start: {why}"))?;
    if group.status(victim).head < head && !complains(group, victim) {
        return Err("it lost blocks and does not know".to_owned());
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
            match group.answers.remove(token).expect("it was answered") {
                Answer::Read(reply) => match KvReply::decode(reply) {
                    Ok(KvReply::Found(Versioned { value, .. })) if value == vec![b'x'; *bytes] => {}
                    other => return Err(format!("{key} is served as {other:?}")),
                },
                Answer::Refused(_) | Answer::Outcome(_) => serves = false,
            }
        }
        if serves && !complains(group, victim) && damaged(group, victim).is_empty() {
            return Ok(());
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
    // A start takes a manifest that lost just its digest for one of the first format: that one waits for a scrub.
    let mut group = Group::start_with(3, EngineOptions { wal, scrub_pause: 30_000_000, ..EngineOptions::default() });
    let mut written = BTreeMap::new();
    // Of each kind of file.
    let mut tally: BTreeMap<String, u32> = BTreeMap::new();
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
        group.quiet();
        group.until("it keeps nothing that is left over", |group| is_at_rest(group, victim));
        group.down(victim);
        let files = group.files(victim, |file| file != "LOCK" && !is_spare(group.folder(victim), file));
        let file = &files[random.random_range(0..files.len())];
        let how = DAMAGES[random.random_range(0..DAMAGES.len())];
        let path = group.folder(victim).join(file);
        if damage(&path, how, &mut random) {
            let what = format!("number {done}, {how:?} of {file} on r{victim}");
            recover(&mut group, victim, &written).unwrap_or_else(|why| panic!("{what}: {why}"));
            // What its last job found goes out with the next poll.
            group.turn();
            let reported = group.reported(victim);
            let names_it = |name: &String| name == file || (name == damage::LOG && lockstep_wal::is_segment(file));
            assert!(reported.iter().any(names_it), "{what}: it is not among {reported:?}");
            // A log is of no use without the manifest that it begins with.
            let follows = |name: &String| name == damage::LOG && is_manifest(file);
            assert!(
                reported.iter().all(|name| names_it(name) || follows(name)),
                "{what}: sound files are among {reported:?}"
            );
            done += 1;
            *tally.entry(kind(file)).or_default() += 1;
        } else {
            group.up(victim);
        }
        group.until("someone leads", |group| group.leader().is_some());
        group.until_equal();
        assert!(group.hosts[&slot(victim)].retired.is_none(), "{how:?} of {file}: taken for a restored volume");
    }
    for (kind, count) in &tally {
        println!("{kind}: {count} reported and repaired");
    }
    let kinds = ["chunk", "identity", "inventory", "rounds", "snapshot", "wal"];
    assert!(count < ORDINARY || tally.keys().eq(kinds), "not all of {kinds:?} were damaged");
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
    assert_eq!(group.reported(2), [chunk]);
}

#[test]
fn manifest_that_rots_under_a_running_replica_is_written_anew() {
    let mut group = Group::start_with(3, scrubbing());
    group.write(40);
    group.quiet();
    let manifest = group.files(2, is_manifest).pop().expect("there are snapshots");
    flip(&group, 2, &manifest, 20);
    assert_eq!(damaged(&group, 2), [manifest.as_str()]);
    group.until("it is as it was", |group| damaged(group, 2).is_empty());
    group.until("it is reported", |group| group.reported(2) == [manifest.as_str()]);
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
    assert_eq!(group.reported(follower), [file]);
}

#[test]
fn chunk_of_the_older_snapshot_is_read_after_a_start_without_waiting_for_a_scrub() {
    let mut group = Group::start(3);
    group.write(40);
    group.quiet();
    group.until("two are kept", |group| is_at_rest(group, 2));
    let [older, newer] = group.manifests(2).try_into().expect("two");
    let chunk =
        chunk_file(older.chunks.iter().find(|chunk| !newer.chunks.contains(chunk)).expect("they differ").digest);
    flip(&group, 2, &chunk, 20);
    group.down(2);
    group.up(2);
    group.until("it is reported", |group| group.reported(2) == [chunk.as_str()]);
    group.until("it is written anew, or gone", |group| damaged(group, 2).is_empty());
}

#[test]
fn replica_that_ends_at_any_moment_of_taking_and_sweeping_snapshots_reports_no_damage() {
    let mut group = Group::start(3);
    let victim = group.follower();
    for turns in 0..40 {
        group.hosts.get_mut(&slot(victim)).unwrap().busy = true;
        group.write(12);
        group.hosts.get_mut(&slot(victim)).unwrap().busy = false;
        (0..turns).for_each(|_| group.turn());
        group.down(victim);
        group.up(victim);
        group.until_equal();
        group.until("it has read all", |group| group.hosts[&slot(victim)].up.as_ref().unwrap().jobs.is_empty());
        assert_eq!(group.reported(victim), Vec::<String>::new(), "after {turns} turns");
    }
}

#[test]
fn fence_that_is_damaged_is_reported_and_the_other_one_holds() {
    for file in ["fence", "fence.copy"] {
        let mut group = Group::start(3);
        let wrong = group.follower();
        doubt::go_wrong(&mut group, wrong, true);
        group.until("it is fenced", |group| group.folder(wrong).join("fence.copy").exists());
        flip(&group, wrong, file, 5);
        group.down(wrong);
        group.up(wrong);
        assert!(doubt::found(&group, wrong).is_some());
        group.turn();
        assert_eq!(group.reported(wrong), [file]);
    }
}

#[test]
fn manifest_that_lost_just_its_digest_is_reported_and_written_anew_by_a_scrub() {
    let mut group = Group::start_with(3, scrubbing());
    group.write(40);
    group.quiet();
    group.down(2);
    let manifest = group.manifests(2).pop().expect("there are snapshots");
    fs::write(group.folder(2).join(manifest.file()), manifest.encode()).unwrap();
    group.up(2);
    group.until("it is reported", |group| group.reported(2) == [manifest.file()]);
    assert_eq!(damaged(&group, 2), Vec::<String>::new());
}
