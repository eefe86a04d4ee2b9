//! Tests of snapshots: taking them at the same heights, restarting from them, transferring them to a lagging replica,
//! and coping with corrupt or full disks.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use crate::group::{Group, genesis, slot, with_laggard};
use lockstep_engine::snapshot_files::manifest::{chunk_digest, is_manifest, is_snapshot_file};
use lockstep_engine::{Engine, EngineOptions, Event, Identity, Job, Operation, PeerMessage, SnapshotOptions};
use lockstep_types::{Command, Epoch, Height, LogTime};
use lockstep_wal::FileDisk;

#[test]
fn replicas_take_equal_snapshots_and_compact() {
    let mut group = Group::start(3);
    group.write(60);
    group.until_quiescent();
    let newest = group.status(1).snapshots.newest.expect("a snapshot was taken");
    for number in 1..=3 {
        let snapshots = group.status(number).snapshots;
        assert_eq!((snapshots.newest, snapshots.agreed), (Some(newest), Some(newest)), "r{number}");
        assert!(snapshots.log_begins_above > Height::ZERO && snapshots.log_begins_above < newest, "r{number}");
        assert_eq!(group.files(number, is_manifest).len(), 2, "two snapshots are kept");
        // Chunks are named by content, so equal states have equal file names once older snapshots are removed.
        let files = |group: &Group, number| group.files(number, is_snapshot_file);
        group.until("they have the same files", |group| files(group, number) == files(group, 1));
    }
}

#[test]
fn large_state_has_fewer_snapshots_that_are_still_agreed() {
    let run = |scaling_interval| {
        let snapshots = SnapshotOptions { scaling_interval, ..SnapshotOptions::default() };
        let mut group = Group::start_with(3, EngineOptions { snapshots, ..EngineOptions::default() });
        (0..50).for_each(|key| group.put(1, format!("key {key}"), 8192));
        let follower = group.follower();
        let before = group.status(follower).snapshots.counters.taken;
        // The state has 400 KiB, so these blocks of 12 KiB make six intervals. The restart must not disturb them.
        group.write_values(75, 8192);
        let (_, other) = group.leader_and_other(follower);
        group.down(other);
        group.up(other);
        group.write_values(80, 8192);
        group.until_quiescent();
        let newest = group.status(follower).snapshots.newest;
        for number in 1..=3 {
            let snapshots = group.status(number).snapshots;
            assert_eq!((snapshots.newest, snapshots.agreed), (newest, newest), "r{number}");
        }
        group.status(follower).snapshots.counters.taken - before
    };
    let (scaled, fixed) = (run(genesis(3).snapshot_bytes), run(1 << 40));
    assert!((5..=7).contains(&scaled) && fixed >= 12, "{scaled} and {fixed} snapshots");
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
    assert_eq!(after.snapshots.log_begins_above, Height::ZERO, "the whole log remains, because it fits in one segment");
    group.until("the log is replayed", |group| group.status(1).applied > before.applied);
    assert_eq!(group.get(1, "key 7"), value);
}

#[test]
fn laggard_below_the_log_installs_a_snapshot_and_follows() {
    let (mut group, laggard) = with_laggard();
    group.up(laggard);
    group.write(1);
    group.until_quiescent();
    let status = group.status(laggard);
    assert_eq!(status.snapshots.counters.installed, 1);
    assert_eq!(status.snapshots.fetching, None);
    // The installed snapshot is durable, so a restart begins from it.
    group.down(laggard);
    group.up(laggard);
    assert!(group.status(laggard).applied > Height::new(3));
    group.until_quiescent();
}

#[test]
fn leader_retains_log_for_recently_active_laggard() {
    let mut group = Group::start(3);
    group.write(3);
    group.until_quiescent();
    let slow = group.follower();
    let (leader, other) = group.leader_and_other(slow);
    let has = group.status(slow).head;
    group.down(slow);
    group.write(60);
    group.until("the other follower compacts the missing blocks", |group| {
        group.status(other).snapshots.log_begins_above > has
    });
    assert!(
        group.status(leader).snapshots.log_begins_above <= has,
        "the leader retains its log for a recently active follower"
    );
    group.up(slow);
    group.until("the follower has caught up", |group| group.status(slow).applied == group.status(leader).applied);
    assert_eq!(group.status(slow).snapshots.counters.installed, 0);
    group.write(20);
    group.until_quiescent();
    assert_eq!(group.status(leader).snapshots.log_begins_above, group.status(other).snapshots.log_begins_above);
}

#[test]
fn transfer_resumes_after_restart() {
    let (mut group, laggard) = with_laggard();
    group.up(laggard);
    group.until("a chunk has arrived", |group| {
        group.status(laggard).snapshots.fetching.is_some_and(|(_, fetched, total)| fetched > 0 && fetched < total)
    });
    group.down(laggard);
    let served = |group: &Group| -> u64 {
        let up = (1..=3).filter(|number| *number != laggard);
        up.map(|number| group.status(number).snapshots.counters.served).sum()
    };
    // Let the responses to its earlier requests drain.
    (0..50).for_each(|_| group.turn());
    let before = served(&group);
    group.up(laggard);
    group.until_quiescent();
    assert_eq!(group.status(laggard).snapshots.counters.installed, 1);
    let chunks = group.files(laggard, |file| file.starts_with("chunk-")).len() as u64;
    assert!(served(&group) - before < 1 + chunks, "the manifest and all {chunks} chunks were served again");
}

#[test]
fn transfer_switches_source_after_partition() {
    let (mut group, laggard) = with_laggard();
    let (leader, other) = group.leader_and_other(laggard);
    (0..40).for_each(|number| group.put(leader, format!("large {number}"), 1 << 17));
    group.write(20);
    // The replica can reach only the leader until it has part of the snapshot.
    group.partitions.insert((slot(laggard), slot(other)));
    group.up(laggard);
    group.until("a chunk has arrived", |group| {
        group.status(laggard).snapshots.fetching.is_some_and(|(_, fetched, total)| fetched > 0 && fetched + 4 < total)
    });
    group.partitions = BTreeSet::from([(slot(laggard), slot(leader))]);
    let since = group.now;
    group.until("a snapshot is installed", |group| group.status(laggard).snapshots.counters.installed == 1);
    // It takes a second for the leader to count as silent, and another until the other follower announces its snapshots
    // again.
    let took = group.now.since(since);
    assert!(took < 2_500_000, "it took {took} us");
    assert_eq!(group.status(laggard).snapshots.counters.not_installed, 0, "the transfer was not restarted");
}

#[test]
fn snapshot_is_retained_while_slow_peer_fetches_it() {
    let snapshots = SnapshotOptions { serve_bytes_per_second: Some(2 << 20), ..SnapshotOptions::default() };
    let mut group = Group::start_with(3, EngineOptions { snapshots, ..EngineOptions::default() });
    group.write(3);
    group.until_quiescent();
    let laggard = (1..=3).find(|number| Some(*number) != group.leader()).unwrap();
    group.down(laggard);
    // Wait until the leader stops retaining its log for this follower.
    (0..1_000).for_each(|_| group.turn());
    let leader = group.leader().unwrap();
    (0..40).for_each(|number| group.put(leader, format!("large {number}"), 1 << 17));
    group.write(20);
    group.up(laggard);
    group.until("a chunk has arrived", |group| {
        group.status(laggard).snapshots.fetching.is_some_and(|(_, fetched, total)| fetched > 0 && fetched + 2 < total)
    });
    let (first, _, _) = group.status(laggard).snapshots.fetching.expect("a transfer is in progress");
    // Two newer snapshots are agreed on before the transfer ends.
    let mut newer = BTreeSet::new();
    while newer.len() < 2 {
        group.write(1);
        newer.extend(group.status(leader).snapshots.agreed.filter(|agreed| *agreed > first));
    }
    assert_eq!(group.status(laggard).snapshots.fetching.map(|(height, _, _)| height), Some(first));
    group.until("a snapshot is installed", |group| group.status(laggard).snapshots.counters.installed == 1);
    assert_eq!(group.status(laggard).snapshots.log_begins_above, first);
    assert_eq!(group.status(laggard).snapshots.counters.not_installed, 0);
    // The snapshot is removed once no peer fetches it, even without new writes.
    group.until("two snapshots remain", |group| group.files(leader, is_manifest).len() == 2);
}

#[test]
fn transfer_moves_to_newer_snapshot_and_reuses_chunks() {
    let (mut group, laggard) = with_laggard();
    let leader = group.leader().unwrap();
    // Wait until the leader stops retaining its log for this follower and compacts it.
    (0..5_000).for_each(|_| group.turn());
    (0..80).for_each(|number| group.put(leader, format!("large {number}"), 1 << 17));
    group.write(20);
    group.up(laggard);
    group.until("some chunks have arrived", |group| {
        group.status(laggard).snapshots.fetching.is_some_and(|(_, fetched, total)| fetched > 2 && fetched + 4 < total)
    });
    let fetching = |group: &Group| group.status(laggard).snapshots.fetching.map(|(height, _, _)| height);
    let first = fetching(&group).expect("a transfer is in progress");
    let others: Vec<u32> = (1..=3).filter(|number| *number != laggard).collect();
    group.partitions = others.iter().map(|other| (slot(laggard), slot(*other))).collect();
    let swept = |group: &Group| {
        let name = format!("snapshot-{:020}", first.get());
        others.iter().all(|other| group.files(*other, |file| file == name).is_empty())
    };
    // A snapshot is kept only for a limited time for a peer that fetches it. After the large values, snapshots are far
    // apart, so many writes are needed.
    group.write(500);
    group.until("the snapshot is removed", swept);
    // A rewritten file has a new inode.
    let files = |group: &Group| -> BTreeSet<(String, u64)> {
        let names = group.files(laggard, |file| file.starts_with("chunk-")).into_iter();
        let inode = |name: &String| fs::metadata(group.folder(laggard).join(name)).unwrap().ino();
        names.map(|name| (name.clone(), inode(&name))).collect()
    };
    let before = files(&group);
    group.partitions.clear();
    group.until("a snapshot is installed", |group| group.status(laggard).snapshots.counters.installed == 1);
    let newest = group.status(laggard).snapshots.newest.expect("a snapshot is installed");
    assert!(newest > first, "{newest} after {first}");
    let kept = files(&group).into_iter().filter(|file| before.contains(file)).count();
    assert!(kept > 0, "of {before:?} nothing is left in {:?}", files(&group));
    let state = |number: u32, group: &Group| (group.status(number).applied, group.status(number).digest);
    group.until("the follower has the leader's state", |group| state(laggard, group) == state(leader, group));
}

#[test]
fn silent_peers_during_sweep_cause_no_busy_loop() {
    let (mut group, laggard) = with_laggard();
    group.up(laggard);
    let sweeps = |group: &Group| {
        let jobs = &group.hosts[&slot(laggard)].up.as_ref().unwrap().jobs;
        let fetches = group.status(laggard).snapshots.fetching.is_some_and(|(_, fetched, total)| fetched < total);
        fetches && jobs.iter().any(|job| matches!(job, Job::Sweep(_)))
    };
    group.until("the manifest has arrived", |group| {
        group.status(laggard).snapshots.fetching.is_some_and(|(_, _, total)| total > 0)
    });
    group.hosts.get_mut(&slot(laggard)).unwrap().jobs_paused = true;
    group.until("a sweep is queued during the transfer", sweeps);
    group.partitions = (1..=3).filter(|other| *other != laggard).map(|other| (slot(laggard), slot(other))).collect();
    (0..2_000).for_each(|_| group.turn());
    assert!(sweeps(&group), "the sweep is still queued");
    let now = group.now;
    let up = group.hosts.get_mut(&slot(laggard)).unwrap().up.as_mut().unwrap();
    let mut next = || up.engine.poll(now, LogTime::from_millis(1_700_000_000_000)).unwrap().wake_at;
    next();
    assert!(next() > now, "the engine must not ask for an immediate wake-up");
}

#[test]
fn restarted_sole_source_still_serves_laggard() {
    // Two replicas agreed on the snapshots. One is lost permanently and the other restarts. The survivor must still
    // offer its log base on its own, or the two remaining replicas could never make progress.
    let (mut group, laggard) = with_laggard();
    let (leader, other) = group.leader_and_other(laggard);
    assert!(group.status(leader).snapshots.log_begins_above > Height::new(3));
    group.down(other);
    group.down(leader);
    group.up(leader);
    group.up(laggard);
    group.until("the two replicas have a leader", |group| group.leader().is_some());
    group.write(1);
}

#[test]
fn logs_are_compacted_despite_slow_snapshot_writer() {
    // By the time the slow replica finishes a snapshot, the leader has taken newer ones and removed the older ones.
    let mut group = Group::start(3);
    group.write(3);
    group.until_quiescent();
    let leader = group.leader().unwrap();
    let followers: Vec<u32> = (1..=3).filter(|number| *number != leader).collect();
    group.down(followers[0]);
    group.hosts.get_mut(&slot(followers[1])).unwrap().job_interval = 40;
    group.write(1_500);
    for number in [leader, followers[1]] {
        let status = group.status(number);
        let log = status.applied.above(status.snapshots.log_begins_above);
        assert!(log < 500, "r{number} has {log} blocks in its log: {:?}", status.snapshots);
    }
}

#[test]
fn damaged_snapshot_falls_back_to_older_one() {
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
    assert!(after.snapshots.last_error.is_some_and(|error| error.contains(&kept[1])));
    group.until("the log is replayed", |group| group.status(1).applied > before.applied);
}

#[test]
fn damaged_snapshots_without_the_log_below_refuse_to_start() {
    let wal = lockstep_wal::Options { segment_bytes: 4 << 20 };
    let mut group = Group::start_with(1, EngineOptions { wal, ..EngineOptions::default() });
    group.write_values(30, 1 << 19);
    assert!(!group.folder(1).join("wal-000000000001.log").exists(), "the first segment is compacted");
    // A restart recovers the snapshot and the log above it.
    let before = group.status(1);
    group.down(1);
    group.up(1);
    group.until("the log is replayed", |group| group.status(1).applied > before.applied);
    group.down(1);
    for file in group.files(1, is_manifest) {
        fs::write(group.folder(1).join(file), b"rot").unwrap();
    }
    let disk = Arc::new(FileDisk::open(group.folder(1)).unwrap());
    let identity = Identity::start(&*disk, [1; 16]).unwrap();
    let refused = Engine::start(disk, &identity, group.options.clone(), group.now);
    let reason = refused.err().expect("there is no state to start from").to_string();
    assert!(reason.contains("no snapshot covers them"), "{reason}");
}

#[test]
fn full_disk_skips_snapshot_and_loses_nothing() {
    let mut group = Group::start(3);
    group.hosts.get_mut(&slot(1)).unwrap().full = true;
    group.write(60);
    group.until("the others agree", |group| group.status(2).snapshots.agreed.is_some());
    let snapshots = group.status(1).snapshots;
    assert_eq!((snapshots.newest, snapshots.counters.taken), (None, 0));
    assert!(snapshots.counters.skipped > 0);
    let error = snapshots.last_error.expect("the error is reported");
    assert!(error.starts_with("failed to write a chunk: "), "{error}");
    assert!(error.ends_with("; free space or grow the volume, the next snapshot is tried anyway"), "{error}");
    assert_eq!(group.files(1, is_snapshot_file), Vec::<String>::new());
    group.hosts.get_mut(&slot(1)).unwrap().full = false;
    group.write(60);
    group.until_quiescent();
    let snapshots = group.status(1).snapshots;
    assert!(snapshots.agreed.is_some() && snapshots.last_error.is_none(), "{snapshots:?}");
}

#[test]
fn snapshot_without_identity_is_refused() {
    let mut group = Group::start(1);
    group.write(60);
    group.down(1);
    let keep = group.files(1, is_manifest);
    for file in group.files(1, |file| !keep.contains(&file.to_owned())) {
        fs::remove_file(group.folder(1).join(file)).unwrap();
    }
    let disk = FileDisk::open(group.folder(1)).unwrap();
    assert!(Identity::start(&disk, [9; 16]).is_err(), "a new identity would discard the replica's votes");
}

#[test]
fn damaged_chunk_on_the_laggard_is_fetched_again() {
    // The damaged chunks belong both to a snapshot that the replica has and to the one that it fetches.
    let mut group = Group::start(3);
    group.write(60);
    group.until_quiescent();
    let laggard = (1..=3).find(|number| Some(*number) != group.leader()).unwrap();
    group.down(laggard);
    let head = group.files(laggard, |file| file.starts_with("chunk-"));
    for file in &head {
        fs::write(group.folder(laggard).join(file), b"rot").unwrap();
    }
    // None of its snapshots loads, but its log is complete, so it replays the log.
    group.up(laggard);
    group.until("the replica is ready", |group| group.status(laggard).not_ready.is_none());
    group.write(60);
    group.until_quiescent();
    assert_eq!(group.status(laggard).snapshots.last_error, None);
    for file in group.files(laggard, |file| file.starts_with("chunk-")) {
        assert_ne!(fs::read(group.folder(laggard).join(&file)).unwrap(), b"rot", "{file} is still corrupt");
    }
}

#[test]
fn chunk_damaged_during_snapshot_is_rewritten_by_the_next() {
    let mut group = Group::start(3);
    // Make the state span several chunks.
    let leader = group.leader().expect("there is a leader");
    (0..20).for_each(|number| group.put(leader, format!("large {number}"), 1 << 17));
    group.write(60);
    group.until_quiescent();
    let shared = group.files(1, |file| file.starts_with("chunk-"));
    let taken = group.status(1).snapshots.counters.taken;
    // Only one key changes, so the next snapshots share most chunks with the existing ones.
    let writing = |group: &Group| {
        let up = group.hosts[&slot(1)].up.as_ref().expect("the replica is running");
        up.jobs.iter().any(|job| matches!(job, Job::Write(_)))
    };
    let leader = group.leader().expect("there is a leader");
    group.hosts.get_mut(&slot(1)).unwrap().jobs_paused = true;
    while !writing(&group) {
        group.put(leader, "key 1".to_owned(), 256);
    }
    for file in &shared {
        fs::write(group.folder(1).join(file), b"rot").unwrap();
        let message = PeerMessage::FetchChunk { digest: chunk_digest(file).expect("a chunk's name") };
        let up = group.hosts.get_mut(&slot(1)).unwrap().up.as_mut().unwrap();
        up.engine.handle(group.now, Event::Peer { from: slot(2), epoch: Epoch::FIRST, message });
    }
    // Serve the peer's requests before the rest of the snapshot is written.
    let waiting = |group: &Group| group.hosts[&slot(1)].up.as_ref().expect("the replica is running").jobs.len();
    group.until("all chunk reads are queued", |group| waiting(group) == shared.len() + 1);
    let host = group.hosts.get_mut(&slot(1)).unwrap();
    host.up.as_mut().unwrap().jobs.rotate_left(1);
    host.jobs_paused = false;
    group.until("the snapshot is written", |group| group.status(1).snapshots.counters.taken > taken);
    // Take more snapshots, so that both retained ones postdate the discovery of the damage.
    let taken = group.status(1).snapshots.counters.taken;
    while group.status(1).snapshots.counters.taken < taken + 3 {
        group.put(leader, "key 1".to_owned(), 256);
    }
    // A snapshot that a peer has requested is retained for a while.
    (0..35_000).for_each(|_| group.turn());
    for file in group.files(1, |file| file.starts_with("chunk-")) {
        assert_ne!(fs::read(group.folder(1).join(&file)).unwrap(), b"rot", "{file} is still corrupt");
    }
}

#[test]
fn loss_of_installed_snapshot_starts_log_recovery() {
    // The replica has acknowledged the snapshot. Its earlier log is intact but must not be mistaken for all that it
    // had.
    let (mut group, laggard) = with_laggard();
    group.up(laggard);
    group.until("a snapshot is installed", |group| group.status(laggard).snapshots.counters.installed == 1);
    (0..3).for_each(|_| group.turn());
    group.down(laggard);
    for file in group.files(laggard, is_manifest) {
        fs::write(group.folder(laggard).join(file), b"rot").unwrap();
    }
    group.up(laggard);
    let is_recovering =
        |group: &Group| group.hosts[&slot(laggard)].up.as_ref().expect("the replica is running").engine.is_recovering();
    assert!(is_recovering(&group), "the replica must not ignore what it acknowledged");
    group.until("recovery ends", |group| !is_recovering(group));
    group.until_equal();
}

#[test]
fn snapshot_that_is_requested_during_another_one_follows_it() {
    for busy_replicas in [vec![1, 2, 3], vec![1, 2], vec![2, 3], vec![1, 3]] {
        let mut group = Group::start(3);
        let leader = group.leader().expect("there is a leader");
        let request = |group: &mut Group| {
            group.ask(leader, Operation::Command(Command::Snapshot.encode()));
            group.run_for_ms(50);
            group.status(leader).applied
        };
        busy_replicas.iter().for_each(|replica| group.hosts.get_mut(&slot(*replica)).unwrap().jobs_paused = true);
        request(&mut group);
        let second = request(&mut group);
        group.hosts.values_mut().for_each(|host| host.jobs_paused = false);

        group.until("the second request is met", |group| group.status(leader).snapshots.agreed >= Some(second));
        group.run_for_ms(10_000);
        assert!(group.status(leader).applied <= second.next(), "one further snapshot is enough");
    }
}
