//! Snapshots of a few voters on real disks, without threads: taken at the same heights, restarted from, served to one that
//! lags; and what a broken or full disk does to them.

mod group;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use group::{Group, slot, with_laggard};
use lockstep_engine::snapshots::manifest::{chunk_digest, is_manifest, is_snapshot_file};
use lockstep_engine::{Engine, EngineOptions, Event, Identity, Job, PeerMessage, SnapshotOptions};
use lockstep_types::{Epoch, Height, LogTime};
use lockstep_wal::FileDisk;

#[test]
fn snapshot_points_of_all_replicas_give_equal_snapshots_and_the_log_is_cut() {
    let mut group = Group::start(3);
    group.write(60);
    group.quiet();
    let newest = group.status(1).snapshots.newest.expect("one was taken");
    for number in 1..=3 {
        let snapshots = group.status(number).snapshots;
        assert_eq!((snapshots.newest, snapshots.agreed), (Some(newest), Some(newest)), "r{number}");
        assert!(snapshots.log_begins_above > Height::ZERO && snapshots.log_begins_above < newest, "r{number}");
        assert_eq!(group.files(number, is_manifest).len(), 2, "two are kept");
        // Equal names, equal states, once what was before them is gone.
        let files = |group: &Group, number| group.files(number, is_snapshot_file);
        group.until("they have the same files", |group| files(group, number) == files(group, 1));
    }
}

#[test]
fn restart_from_a_snapshot_finds_the_same_state() {
    let mut group = Group::start(1);
    group.write(60);
    let before = group.status(1);
    let value = group.get(1, "key 7");
    group.down(1);
    group.up(1);
    let after = group.status(1);
    assert_eq!(Some(after.applied), before.snapshots.newest, "the log below was not applied again");
    assert_eq!(after.snapshots.log_begins_above, Height::ZERO, "and is all there: it fits in one segment");
    group.until("it applied all again", |group| group.status(1).applied > before.applied);
    assert_eq!(group.get(1, "key 7"), value);
}

#[test]
fn laggard_below_the_log_installs_a_snapshot_and_follows() {
    let (mut group, away) = with_laggard();
    group.up(away);
    group.write(1);
    group.quiet();
    let status = group.status(away);
    assert_eq!(status.snapshots.counters.installed, 1);
    assert_eq!(status.snapshots.fetching, None);
    // What it installed is durable: it restarts from there.
    group.down(away);
    group.up(away);
    assert!(group.status(away).applied > Height::new(3));
    group.quiet();
}

#[test]
fn laggard_that_answers_is_served_from_the_log_that_the_leader_keeps() {
    let mut group = Group::start(3);
    group.write(3);
    group.quiet();
    let slow = group.follower();
    let (leader, other) = group.beside(slow);
    let has = group.status(slow).head;
    group.down(slow);
    group.write(60);
    group.until("the other follower lets go of it", |group| group.status(other).snapshots.log_begins_above > has);
    assert!(group.status(leader).snapshots.log_begins_above <= has, "it answered just now");
    group.up(slow);
    group.until("it is there", |group| group.status(slow).applied == group.status(leader).applied);
    assert_eq!(group.status(slow).snapshots.counters.installed, 0);
    group.write(20);
    group.quiet();
    assert_eq!(group.status(leader).snapshots.log_begins_above, group.status(other).snapshots.log_begins_above);
}

#[test]
fn transfer_cut_short_by_a_restart_fetches_only_the_rest() {
    let (mut group, away) = with_laggard();
    group.up(away);
    group.until("one chunk is here", |group| {
        group.status(away).snapshots.fetching.is_some_and(|(_, have, of)| have > 0 && have < of)
    });
    group.down(away);
    let served = |group: &Group| -> u64 {
        let up = (1..=3).filter(|number| *number != away);
        up.map(|number| group.status(number).snapshots.counters.served).sum()
    };
    // What it asked for before is answered to nobody.
    (0..50).for_each(|_| group.turn());
    let before = served(&group);
    group.up(away);
    group.quiet();
    assert_eq!(group.status(away).snapshots.counters.installed, 1);
    let chunks = group.files(away, |file| file.starts_with("chunk-")).len() as u64;
    assert!(served(&group) - before < 1 + chunks, "the manifest and all {chunks} chunks were served again");
}

#[test]
fn transfer_whose_only_source_is_cut_goes_on_with_another_within_seconds() {
    let (mut group, away) = with_laggard();
    let (leader, other) = group.beside(away);
    (0..40).for_each(|number| group.put(leader, format!("large {number}"), 1 << 17));
    group.write(20);
    // Only the leader is heard, until a part is here.
    group.cut.insert((slot(away), slot(other)));
    group.up(away);
    group.until("one chunk is here", |group| {
        group.status(away).snapshots.fetching.is_some_and(|(_, have, of)| have > 0 && have + 4 < of)
    });
    group.cut = BTreeSet::from([(slot(away), slot(leader))]);
    let since = group.now;
    group.until("it installs", |group| group.status(away).snapshots.counters.installed == 1);
    // A second until the leader counts as silent, and as long until the other one says again what it has.
    let took = group.now.since(since);
    assert!(took < 2_500_000, "it took {took} us");
    assert_eq!(group.status(away).snapshots.counters.not_installed, 0, "it is the same transfer");
}

#[test]
fn snapshot_that_a_slow_peer_fetches_stays_until_it_has_it() {
    let snapshots = SnapshotOptions { serve_bytes_per_second: 2 << 20, ..SnapshotOptions::default() };
    let mut group = Group::start_with(3, EngineOptions { snapshots, ..EngineOptions::default() });
    group.write(3);
    group.quiet();
    let away = (1..=3).find(|number| Some(*number) != group.leader()).unwrap();
    group.down(away);
    // The leader waits for it no more.
    (0..1_000).for_each(|_| group.turn());
    let leader = group.leader().unwrap();
    (0..40).for_each(|number| group.put(leader, format!("large {number}"), 1 << 17));
    group.write(20);
    group.up(away);
    group.until("one chunk is here", |group| {
        group.status(away).snapshots.fetching.is_some_and(|(_, have, of)| have > 0 && have + 2 < of)
    });
    let (first, _, _) = group.status(away).snapshots.fetching.expect("just looked at");
    // Two newer ones are agreed on before it has it.
    let mut newer = BTreeSet::new();
    while newer.len() < 2 {
        group.write(1);
        newer.extend(group.status(leader).snapshots.agreed.filter(|agreed| *agreed > first));
    }
    assert_eq!(group.status(away).snapshots.fetching.map(|(height, _, _)| height), Some(first));
    group.until("it installs", |group| group.status(away).snapshots.counters.installed == 1);
    assert_eq!(group.status(away).snapshots.log_begins_above, first);
    assert_eq!(group.status(away).snapshots.counters.not_installed, 0);
    // It is let go once nobody fetches it any more, though nothing is written.
    group.until("two are kept", |group| group.files(leader, is_manifest).len() == 2);
}

#[test]
fn transfer_whose_snapshot_is_swept_meanwhile_begins_again_with_a_newer_one_and_keeps_what_it_has() {
    let (mut group, away) = with_laggard();
    let leader = group.leader().unwrap();
    // The leader waits for it no more, and lets go of what it lacks.
    (0..5_000).for_each(|_| group.turn());
    (0..80).for_each(|number| group.put(leader, format!("large {number}"), 1 << 17));
    group.write(20);
    group.up(away);
    group.until("some chunks are here", |group| {
        group.status(away).snapshots.fetching.is_some_and(|(_, have, of)| have > 2 && have + 4 < of)
    });
    let fetching = |group: &Group| group.status(away).snapshots.fetching.map(|(height, _, _)| height);
    let first = fetching(&group).expect("just looked at");
    let others: Vec<u32> = (1..=3).filter(|number| *number != away).collect();
    group.cut = others.iter().map(|other| (slot(away), slot(*other))).collect();
    let swept = |group: &Group| {
        let name = format!("snapshot-{:020}", first.get());
        others.iter().all(|other| group.files(*other, |file| file == name).is_empty())
    };
    // It stays for a while for who fetches it, and no longer. After the large values the next points are far from each other.
    group.write(500);
    group.until("it is swept", swept);
    // A file that is written again is another one.
    let files = |group: &Group| -> BTreeSet<(String, u64)> {
        let names = group.files(away, |file| file.starts_with("chunk-")).into_iter();
        let inode = |name: &String| fs::metadata(group.folder(away).join(name)).unwrap().ino();
        names.map(|name| (name.clone(), inode(&name))).collect()
    };
    let before = files(&group);
    group.cut.clear();
    group.until("it installs", |group| group.status(away).snapshots.counters.installed == 1);
    let newest = group.status(away).snapshots.newest.expect("it has one");
    assert!(newest > first, "{newest} after {first}");
    let kept = files(&group).into_iter().filter(|file| before.contains(file)).count();
    assert!(kept > 0, "of {before:?} nothing is left in {:?}", files(&group));
    let state = |number: u32, group: &Group| (group.status(number).applied, group.status(number).digest);
    group.until("it is as the others", |group| state(away, group) == state(leader, group));
}

#[test]
fn peers_that_fall_silent_while_files_are_swept_keep_nobody_awake() {
    let (mut group, away) = with_laggard();
    group.up(away);
    let sweeps = |group: &Group| {
        let jobs = &group.hosts[&slot(away)].up.as_ref().unwrap().jobs;
        let fetches = group.status(away).snapshots.fetching.is_some_and(|(_, have, of)| have < of);
        fetches && jobs.iter().any(|job| matches!(job, Job::Sweep(_)))
    };
    // A job waits for its turn, and is seen before it is done.
    group.hosts.get_mut(&slot(away)).unwrap().pace = 10;
    group.until("it fetches and sweeps", sweeps);
    group.hosts.get_mut(&slot(away)).unwrap().busy = true;
    group.cut = (1..=3).filter(|other| *other != away).map(|other| (slot(away), slot(other))).collect();
    (0..2_000).for_each(|_| group.turn());
    assert!(sweeps(&group), "it still waits");
    let now = group.now;
    let up = group.hosts.get_mut(&slot(away)).unwrap().up.as_mut().unwrap();
    let mut next = || up.engine.poll(now, LogTime::from_millis(1_700_000_000_000)).unwrap().wake_at;
    next();
    assert!(next() > now, "there is nothing to do");
}

#[test]
fn restart_beside_a_lost_replica_still_serves_the_laggard() {
    // Two of three agreed on the snapshots; one of them is lost for good and the other restarts. It alone must still be able
    // to offer what its log rests on: else the two that are left could never go on.
    let (mut group, away) = with_laggard();
    let (leader, other) = group.beside(away);
    assert!(group.status(leader).snapshots.log_begins_above > Height::new(3));
    group.down(other);
    group.down(leader);
    group.up(leader);
    group.up(away);
    group.until("the two of them lead", |group| group.leader().is_some());
    group.write(1);
}

#[test]
fn logs_are_cut_though_one_replica_writes_its_snapshots_slowly() {
    // Of the two that are up one is done with a snapshot when the other has taken the next ones, and let go of those before.
    let mut group = Group::start(3);
    group.write(3);
    group.quiet();
    let leader = group.leader().unwrap();
    let followers: Vec<u32> = (1..=3).filter(|number| *number != leader).collect();
    group.down(followers[0]);
    group.hosts.get_mut(&slot(followers[1])).unwrap().pace = 40;
    group.write(1_500);
    for number in [leader, followers[1]] {
        let status = group.status(number);
        let log = status.applied.above(status.snapshots.log_begins_above);
        assert!(log < 500, "r{number} has {log} blocks in its log: {:?}", status.snapshots);
    }
}

#[test]
fn damaged_snapshot_is_passed_over_for_the_older_one() {
    let mut group = Group::start(1);
    group.write(60);
    let kept = group.files(1, is_manifest);
    let before = group.status(1);
    group.down(1);
    fs::write(group.folder(1).join(&kept[1]), b"rot").unwrap();
    group.up(1);
    let after = group.status(1);
    let older: u64 = kept[0].rsplit('-').next().unwrap().parse().unwrap();
    assert_eq!(after.applied, Height::new(older));
    assert!(after.snapshots.trouble.is_some_and(|trouble| trouble.contains(&kept[1])));
    group.until("it applied all again", |group| group.status(1).applied > before.applied);
}

#[test]
fn damaged_snapshots_without_the_log_below_refuse_to_start() {
    let wal = lockstep_wal::Options { segment_bytes: 4 << 20 };
    let mut group = Group::start_with(1, EngineOptions { wal, ..EngineOptions::default() });
    group.write_values(30, 1 << 19);
    assert!(!group.folder(1).join("wal-000000000001.log").exists(), "the first segment is cut");
    // The state and what follows it are there after a restart.
    let before = group.status(1);
    group.down(1);
    group.up(1);
    group.until("it applied all again", |group| group.status(1).applied > before.applied);
    group.down(1);
    for file in group.files(1, is_manifest) {
        fs::write(group.folder(1).join(file), b"rot").unwrap();
    }
    let disk = Arc::new(FileDisk::open(group.folder(1)).unwrap());
    let identity = Identity::start(&*disk, [1; 16]).unwrap();
    let refused = Engine::start(disk, &identity, group.options.clone(), group.now);
    let why = refused.err().expect("a state out of thin air").to_string();
    assert!(why.contains("no snapshot stands for them"), "{why}");
}

#[test]
fn full_disk_leaves_a_snapshot_point_out_and_loses_nothing() {
    let mut group = Group::start(3);
    group.hosts.get_mut(&slot(1)).unwrap().full = true;
    group.write(60);
    group.until("the others agree", |group| group.status(2).snapshots.agreed.is_some());
    let snapshots = group.status(1).snapshots;
    assert_eq!((snapshots.newest, snapshots.counters.taken), (None, 0));
    assert!(snapshots.counters.left_out > 0);
    let trouble = snapshots.trouble.expect("it says why");
    assert!(trouble.starts_with("failed to write a chunk: "), "{trouble}");
    assert!(trouble.ends_with("; free space or grow the volume, the next snapshot is tried anyway"), "{trouble}");
    assert_eq!(group.files(1, is_snapshot_file), Vec::<String>::new());
    group.hosts.get_mut(&slot(1)).unwrap().full = false;
    group.write(60);
    group.quiet();
    let snapshots = group.status(1).snapshots;
    assert!(snapshots.agreed.is_some() && snapshots.trouble.is_none(), "{snapshots:?}");
}

#[test]
fn replica_that_lost_its_identity_beside_a_snapshot_is_refused() {
    let mut group = Group::start(1);
    group.write(60);
    group.down(1);
    let keep = group.files(1, is_manifest);
    for file in group.files(1, |file| !keep.contains(&file.to_owned())) {
        fs::remove_file(group.folder(1).join(file)).unwrap();
    }
    let disk = FileDisk::open(group.folder(1)).unwrap();
    assert!(Identity::start(&disk, [9; 16]).is_err(), "a fresh start would forget a promise");
}

#[test]
fn damaged_chunk_on_the_laggard_is_fetched_again() {
    // Its name is in a snapshot that the laggard keeps, and in the one that it fetches.
    let mut group = Group::start(3);
    group.write(60);
    group.quiet();
    let away = (1..=3).find(|number| Some(*number) != group.leader()).unwrap();
    group.down(away);
    let head = group.files(away, |file| file.starts_with("chunk-"));
    for file in &head {
        fs::write(group.folder(away).join(file), b"rot").unwrap();
    }
    // None of its snapshots loads any more, and all of its log is there: it starts from the log.
    group.up(away);
    group.until("it follows", |group| group.status(away).not_ready.is_none());
    group.write(60);
    group.quiet();
    assert_eq!(group.status(away).snapshots.trouble, None);
    for file in group.files(away, |file| file.starts_with("chunk-")) {
        assert_ne!(fs::read(group.folder(away).join(&file)).unwrap(), b"rot", "{file} is believed in");
    }
}

#[test]
fn chunk_found_damaged_while_a_snapshot_is_written_is_written_by_the_next() {
    let mut group = Group::start(3);
    // Several chunks of state.
    let leader = group.leader().expect("someone leads");
    (0..20).for_each(|number| group.put(leader, format!("large {number}"), 1 << 17));
    group.write(60);
    group.quiet();
    let shared = group.files(1, |file| file.starts_with("chunk-"));
    let taken = group.status(1).snapshots.counters.taken;
    // New values of one key: most chunks stay as they are, so the next snapshots share them with those that are kept.
    let writing = |group: &Group| {
        let up = group.hosts[&slot(1)].up.as_ref().expect("it is up");
        up.jobs.iter().any(|job| matches!(job, Job::Write(_)))
    };
    let leader = group.leader().expect("someone leads");
    group.hosts.get_mut(&slot(1)).unwrap().busy = true;
    while !writing(&group) {
        group.put(leader, "key 1".to_owned(), 256);
    }
    for file in &shared {
        fs::write(group.folder(1).join(file), b"rot").unwrap();
        let message = PeerMessage::FetchChunk { digest: chunk_digest(file).expect("a chunk's name") };
        let up = group.hosts.get_mut(&slot(1)).unwrap().up.as_mut().unwrap();
        up.engine.handle(group.now, Event::Peer { from: slot(2), epoch: Epoch::FIRST, message });
    }
    // The peer's questions come before the rest of it.
    let waiting = |group: &Group| group.hosts[&slot(1)].up.as_ref().expect("it is up").jobs.len();
    group.until("all are asked for", |group| waiting(group) == shared.len() + 1);
    let host = group.hosts.get_mut(&slot(1)).unwrap();
    host.up.as_mut().unwrap().jobs.rotate_left(1);
    host.busy = false;
    group.until("it is written", |group| group.status(1).snapshots.counters.taken > taken);
    // The two that are kept then are younger.
    let taken = group.status(1).snapshots.counters.taken;
    while group.status(1).snapshots.counters.taken < taken + 3 {
        group.put(leader, "key 1".to_owned(), 256);
    }
    // What the peer asked for stays for a while.
    (0..35_000).for_each(|_| group.turn());
    for file in group.files(1, |file| file.starts_with("chunk-")) {
        assert_ne!(fs::read(group.folder(1).join(&file)).unwrap(), b"rot", "{file} is believed in");
    }
}

#[test]
fn installed_snapshot_that_is_lost_before_the_next_block_is_missed() {
    // It was acknowledged. What the log held before it is all there, and must not be taken for the whole.
    let (mut group, away) = with_laggard();
    group.up(away);
    group.until("it installs", |group| group.status(away).snapshots.counters.installed == 1);
    (0..3).for_each(|_| group.turn());
    group.down(away);
    for file in group.files(away, is_manifest) {
        fs::write(group.folder(away).join(file), b"rot").unwrap();
    }
    group.up(away);
    let owes = |group: &Group| group.hosts[&slot(away)].up.as_ref().expect("it is up").engine.owes();
    assert!(owes(&group), "it would forget what it acknowledged");
    group.until("it has it again", |group| !owes(group));
    group.until_equal();
}
