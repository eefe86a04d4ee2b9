//! Replicas whose state is ahead of what they can still serve, beside a lagging peer that the quorum needs.
//!
//! They restart from their checkpoints, so they neither read their old blocks nor take a lost snapshot again.

use std::fs;

use lockstep_engine::snapshot_files::manifest::{Manifest, chunk_file};
use lockstep_engine::{EngineOptions, Operation};
use lockstep_machine::{ChunkSizes, SpillOptions, VolumeSizes};
use lockstep_proof::{AdminPin, Request};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{Command, FaultModel, Height};

use crate::group::byzantine::{ADMIN, Session, signer};
use crate::group::{Group, slot};
use crate::piece_repair::damage_log;

const MODELS: [FaultModel; 2] = [FaultModel::Crash, FaultModel::Byzantine];
const AGREED_FILE: &str = "agreed";
/// The number of keys before each snapshot, and after the last one. They fill several segments.
const KEYS_PER_ROUND: u32 = 40;

fn key(number: u32) -> String {
    format!("the key number {number}.")
}

struct Service {
    group: Group,
    /// The voters that form a quorum only together with the laggard.
    ahead: Vec<u32>,
    laggard: u32,
    /// The voter that stays down after the damage.
    absent: u32,
    /// The session of a Byzantine service.
    session: Option<Session>,
    keys: u32,
}

impl Service {
    /// Returns a stopped service that has taken this many snapshots. The laggard has missed all keys.
    fn with_snapshots(model: FaultModel, count: u32) -> Service {
        let mut service = Service::start(model);
        service.group.down(service.laggard);
        // Wait until the others stop retaining their logs for it.
        service.group.run_for_ms(5_000);
        for _ in 0..count {
            service.write_round();
            service.take_snapshot();
        }
        service.write_round();
        service.group.down(service.absent);
        for replica in &service.ahead {
            service.group.down(*replica);
        }
        service
    }

    fn start(model: FaultModel) -> Service {
        let sizes = VolumeSizes { page: 512, part: 1024, pack: 4096, cache: 0, gap: 1 };
        let options = EngineOptions {
            spill: SpillOptions {
                resident_bytes: 2000,
                mirror_bytes: u64::MAX,
                recent_bytes: 1000,
                sizes,
                memory_bytes: None,
            },
            wal: lockstep_wal::Options { segment_bytes: 64 << 10 },
            chunks: ChunkSizes { cut: 1024, max: 4096 },
            block_bytes: 8 << 10,
            ..EngineOptions::default()
        };
        let is_byzantine = model == FaultModel::Byzantine;
        let mut group = if is_byzantine { Group::stopped_byzantine(options) } else { Group::stopped(3, options) };
        group.genesis.snapshot_bytes = 1 << 30;
        if is_byzantine {
            // The seal covers the whole genesis.
            group.genesis = AdminPin::seal(group.genesis.clone(), &signer(ADMIN).public_key());
        }
        let voters = if is_byzantine { vec![1, 2, 3, 4] } else { vec![1, 2, 3] };
        for voter in &voters {
            group.up(*voter);
        }
        group.until_ready(&voters);
        let session = if is_byzantine { Some(group.open_session(1, ADMIN)) } else { None };
        let ahead = if is_byzantine { vec![1, 4] } else { vec![1] };
        Service { group, ahead, laggard: 2, absent: 3, session, keys: 0 }
    }

    fn write_key(&mut self) {
        let key = key(self.keys);
        self.keys += 1;
        match &mut self.session {
            Some(session) => {
                let put = KvRequest::Put { key: key.into(), value: vec![b'x'; 200].into() };
                self.group.signed(1, ADMIN, session.next(put)).unwrap();
            }
            None => self.group.put(1, key, 200),
        }
    }

    fn write_round(&mut self) {
        for _ in 0..KEYS_PER_ROUND {
            self.write_key();
        }
        self.group.run_for_ms(500);
    }

    fn take_snapshot(&mut self) {
        let before = self.group.status(1).snapshots.agreed;
        if self.session.is_some() {
            self.group.signed(1, ADMIN, Request::Command(Command::Snapshot)).unwrap();
        } else {
            self.group.ask(1, Operation::Command(Command::Snapshot.encode()));
        }
        self.group.until("the snapshot is agreed", |group| group.status(1).snapshots.agreed > before);
        self.group.run_for_ms(500);
    }

    /// The snapshots, oldest first.
    fn manifests(&self) -> Vec<Manifest> {
        self.group.manifests(self.absent)
    }

    fn copy_to_laggard(&self, file: &str) {
        fs::copy(self.group.folder(self.absent).join(file), self.group.folder(self.laggard).join(file)).unwrap();
    }

    /// Leaves the laggard as if it had stopped before it recorded the installation of this snapshot in its log.
    fn interrupt_installation(&self, manifest: &Manifest) {
        for chunk in &manifest.chunks {
            self.copy_to_laggard(&chunk_file(chunk.digest));
        }
        self.copy_to_laggard(&manifest.file());
    }

    fn damage_file(&self, replica: u32, file: &str) {
        let path = self.group.folder(replica).join(file);
        assert!(path.exists(), "r{replica} has no file {file}");
        fs::write(path, "damaged").unwrap();
    }

    fn start_ahead(&mut self) {
        for replica in &self.ahead {
            self.group.up(*replica);
            let engine = &self.group.running(*replica).engine;
            assert!(engine.has_resumed(), "r{replica} has not used its checkpoint");
        }
    }

    /// Checks that the laggard catches up, and that the service takes a write with its help.
    fn assert_returns(&mut self) {
        let laggard = self.laggard;
        let applied = self.group.status(1).applied;
        self.group.until("the laggard has caught up", |group| group.status(laggard).applied >= applied);
        self.group.until_ready(&[1, laggard]);
        self.write_key();
        self.group.until_equal();
    }
}

/// Returns a service in which only the laggard has a snapshot that covers a lost block.
fn with_lost_block(model: FaultModel) -> Service {
    let service = Service::with_snapshots(model, 1);
    let snapshot = service.manifests().remove(0);
    service.interrupt_installation(&snapshot);
    for replica in &service.ahead {
        damage_log(&service.group, *replica, &key(20));
        service.damage_file(*replica, &snapshot.file());
    }
    service
}

#[test]
fn snapshot_of_the_laggard_replaces_a_block_that_is_already_applied() {
    for model in MODELS {
        let mut service = with_lost_block(model);
        service.start_ahead();
        service.group.up(service.laggard);
        service.assert_returns();
        assert_eq!(service.group.status(1).snapshots.counters.installed, 1, "{model:?}");
    }
}

#[test]
fn laggard_supplies_the_agreement_that_a_replica_has_lost() {
    for model in MODELS {
        let mut service = with_lost_block(model);
        service.copy_to_laggard(AGREED_FILE);
        service.damage_file(1, AGREED_FILE);
        service.start_ahead();
        service.group.up(service.laggard);
        service.assert_returns();
        assert_eq!(service.group.status(1).snapshots.counters.installed, 1, "{model:?}");
    }
}

/// Returns a service in which the logs start at a snapshot with a lost chunk, and only the laggard has the next one.
fn with_lost_base(model: FaultModel) -> Service {
    let service = Service::with_snapshots(model, 2);
    let [older, newer] = &service.manifests()[..] else { panic!("two snapshots are retained") };
    service.interrupt_installation(newer);
    for replica in &service.ahead {
        service.damage_file(*replica, &chunk_file(older.chunks[0].digest));
        service.damage_file(*replica, &newer.file());
    }
    service
}

#[test]
fn snapshot_of_the_laggard_replaces_a_damaged_one_at_the_base_of_the_log() {
    for model in MODELS {
        let mut service = with_lost_base(model);
        service.start_ahead();
        service.group.up(service.laggard);
        service.assert_returns();
        assert_eq!(service.group.status(1).snapshots.counters.installed, 1, "{model:?}");
    }
}

#[test]
fn laggard_that_returns_late_is_asked_for_the_agreement() {
    let mut service = with_lost_base(FaultModel::Crash);
    service.copy_to_laggard(AGREED_FILE);
    service.damage_file(1, AGREED_FILE);
    service.start_ahead();
    // A replica asks for snapshots for a minute after it has found damage.
    service.group.run_for_ms(70_000);
    service.group.up(service.laggard);
    service.group.announce_latest_level([service.laggard]);
    service.assert_returns();
}

#[test]
fn byzantine_voters_vouch_for_a_snapshot_whose_manifest_they_have_lost() {
    let mut service = Service::with_snapshots(FaultModel::Byzantine, 2);
    let [older, newer] = &service.manifests()[..] else { panic!("two snapshots are retained") };
    // Each snapshot is left on only one voter.
    service.damage_file(1, &newer.file());
    service.damage_file(4, &older.file());
    service.start_ahead();
    service.group.up(service.laggard);
    service.group.until("the laggard has a snapshot", |group| group.status(2).snapshots.counters.installed > 0);
    assert_eq!(service.group.status(1).snapshots.newest, Some(older.block.height));
    assert_eq!(service.group.status(4).snapshots.counters.installed, 0);
    service.assert_returns();
}

#[test]
fn lost_block_does_not_compact_the_log_for_a_snapshot_that_is_not_verified() {
    let mut service = Service::with_snapshots(FaultModel::Crash, 1);
    damage_log(&service.group, 1, &key(20));
    service.start_ahead();
    service.group.hosts.get_mut(&slot(1)).unwrap().jobs_paused = true;
    service.group.up(service.laggard);
    service.group.run_for_ms(10_000);
    assert!(!service.group.reported(1).is_empty(), "the laggard has not asked for the lost block");
    assert_eq!(service.group.status(1).snapshots.log_begins_above, Height::ZERO);

    service.group.hosts.get_mut(&slot(1)).unwrap().jobs_paused = false;
    service.assert_returns();
}

#[test]
fn replica_serves_reads_while_it_fetches_a_snapshot_for_its_peers() {
    let mut service = Service::with_snapshots(FaultModel::Crash, 2);
    let [older, newer] = &service.manifests()[..] else { panic!("two snapshots are retained") };
    for replica in [1, service.absent] {
        service.damage_file(replica, &chunk_file(older.chunks[0].digest));
        service.damage_file(replica, &newer.file());
        // No new snapshot can be written, so the attempts go on. Each waits for the laggard, which is down.
        service.group.hosts.get_mut(&slot(replica)).unwrap().full = true;
        service.group.up(replica);
    }
    service.group.run_for_ms(5_000);
    service.group.until("no fetch runs", |group| group.status(1).snapshots.fetching.is_none());
    service.group.until("a fetch starts", |group| group.status(1).snapshots.fetching.is_some());
    assert!(matches!(service.group.get(1, &key(0)), KvReply::Found(_)));
    assert!(service.group.status(1).snapshots.fetching.is_some());
}
