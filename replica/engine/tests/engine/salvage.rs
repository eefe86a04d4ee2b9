//! Tests of reading the directory of a stopped replica. The tests of `lockstep recover` cover damaged files.

use std::sync::Arc;

use lockstep_engine::salvage::{Caveat, Salvage, SalvageError};
use lockstep_engine::{EngineOptions, Identity, StateDoubt};
use lockstep_fixtures::Fixtures;
use lockstep_machine::{Executor, KeyValue};
use lockstep_types::{Change, Command, Height, ReplicaId};
use lockstep_wal::FileDisk;

use crate::group::byzantine::{ADMIN, signer};
use crate::group::divergence::{diverge, has_state};
use crate::group::{Group, slot};

fn open(group: &mut Group, number: u32) -> Result<Salvage<FileDisk>, SalvageError> {
    group.down(number);
    Salvage::open(Arc::new(FileDisk::open(group.folder(number)).unwrap()))
}

/// Replays a directory with the machine of this replica.
fn replay(group: &Group, salvage: &Salvage<FileDisk>, number: u32) -> Result<Executor, SalvageError> {
    salvage.replay(Arc::clone(&group.hosts[&slot(number)].machine), None)
}

/// Retires a replica, and changes its identity on the way.
fn retire(group: &mut Group, number: u32, change: impl FnOnce(&mut Identity)) {
    group.down(number);
    let disk = FileDisk::open(group.folder(number)).unwrap();
    let mut identity = Identity::start(&disk, [0; 16]).unwrap();
    change(&mut identity);
    identity.retire("a test".to_owned(), &disk).unwrap();
}

#[test]
fn uncommitted_end_of_the_log_is_used() {
    let mut group = Group::start(3);
    group.write(3);
    group.until_equal();
    let follower = group.follower();
    let (leader, other) = group.leader_and_other(follower);
    retire(&mut group, follower, |_| {});
    group.down(other);
    let committed = group.status(leader).committed;
    group.change(leader, Change::AddStandby { replica: ReplicaId::from_bytes([4; 16]) }).unwrap();
    (0..20).for_each(|_| group.turn());

    let salvage = open(&mut group, leader).unwrap();
    assert_eq!((salvage.head().height, &salvage.caveats[..]), (committed.next(), &[][..]));
    assert_eq!(salvage.previous_configuration(), Some(&group.genesis.configuration()));
    assert_eq!(replay(&group, &salvage, leader).unwrap().applied(), committed.next());
    assert_eq!(open(&mut group, follower).unwrap().caveats, [Caveat::Retired]);
}

#[test]
fn copied_directory_does_not_count_as_intact() {
    let mut group = Group::start(3);
    group.write(3);
    assert_eq!(open(&mut group, 1).unwrap().caveats, []);
    let copy = tempfile::tempdir().unwrap();
    for file in group.files(1, |_| true) {
        std::fs::copy(group.folder(1).join(&file), copy.path().join(&file)).unwrap();
    }
    let salvage = Salvage::open(Arc::new(FileDisk::open(copy.path()).unwrap())).unwrap();
    assert_eq!(salvage.caveats, [Caveat::Copied]);
}

#[test]
fn fenced_state_is_used_only_if_it_now_matches_the_quorum() {
    let mut group = Group::start(3);
    let fenced = group.follower();
    let (leader, _) = group.leader_and_other(fenced);
    let (block, _) = diverge(&mut group, fenced, true);
    group.until("the replica is fenced", |group| has_state(group, fenced, StateDoubt::FencedAgain));
    (0..100).for_each(|_| group.turn());

    let salvage = open(&mut group, fenced).unwrap();
    assert_eq!(salvage.caveats, [Caveat::Fenced(block)]);
    assert_eq!(replay(&group, &salvage, leader).unwrap().digest(), group.status(leader).digest);
    let error = replay(&group, &salvage, fenced).unwrap_err().to_string();
    assert!(error.ends_with("differs from that of the quorum"), "{error}");
}

#[test]
fn byzantine_blocks_need_certificates_of_the_voters() {
    let wal = lockstep_wal::Options { segment_bytes: 256 << 10 };
    let mut group = Group::byzantine(EngineOptions { wal, block_bytes: 32 << 10, ..EngineOptions::default() });
    let mut session = group.open_session(1, ADMIN);
    group.signed_change(1, Change::AddStandby { replica: signer(5).public_key().replica_id() });
    group.signed(1, ADMIN, lockstep_proof::Request::Command(Command::Snapshot)).unwrap();
    group.signed_puts(1, &mut session, 2);
    (0..100).for_each(|_| group.turn());
    let status = group.status(1);
    assert!(status.snapshots.newest > Some(Height::ZERO));

    let salvage = open(&mut group, 1).unwrap();
    assert_eq!(salvage.configuration().epoch(), status.epoch);
    assert_eq!(replay(&group, &salvage, 1).unwrap().digest(), status.digest);

    retire(&mut group, 2, |identity| {
        identity.genesis.as_mut().unwrap().voters = (11..15).map(|key| signer(key).public_key().replica_id()).collect();
    });
    let error = open(&mut group, 2).err().expect("other keys signed the blocks").to_string();
    assert!(error.starts_with("the certificate of block"), "{error}");
}

/// Release 0.1.3 has started each replica with one flipped bit in a different block, and has truncated its log there.
#[test]
fn v8_directories_whose_logs_were_truncated_at_a_damage_yield_every_write() {
    let frozen = Fixtures::of("v8", "truncated-logs");
    let root = tempfile::tempdir().unwrap();
    let open = |name: &str| {
        let folder = root.path().join(name);
        frozen.thaw_folder(name, &folder);
        Arc::new(FileDisk::open(&folder).unwrap())
    };
    for salvage in Salvage::open_all(vec![open("1"), open("2")]) {
        let salvage = salvage.unwrap();
        assert_eq!(salvage.caveats, []);
        assert_eq!(salvage.replay(Arc::new(KeyValue), None).unwrap().stats().keys, 4);
    }
}
