//! Tests of the replica identity. It is generated once and never changes, and a directory that lost files is never
//! treated as a new one.

use std::fs;

use lockstep_engine::identity::{FILE, Identity, IdentityError};
use lockstep_types::{FaultModel, Genesis, ReplicaId, ServiceId, Slot};
use lockstep_wal::FileDisk;

fn genesis(service: u8, voter: ReplicaId) -> Genesis {
    Genesis {
        service: ServiceId::from_bytes([service; 16]),
        fault_model: FaultModel::Crash,
        voters: vec![voter],
        machine: "KeyValue".into(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    }
}

fn start(folder: &tempfile::TempDir, random: u8) -> Result<Identity, IdentityError> {
    let disk = FileDisk::open(folder.path()).expect("the directory is writable");
    Identity::start(&disk, [random; 16])
}

#[test]
fn restart_keeps_identity_and_increments_boot_count() {
    let folder = tempfile::tempdir().unwrap();
    let first = start(&folder, 1).unwrap();
    let second = start(&folder, 2).unwrap();
    assert_eq!(first.replica, second.replica);
    assert_eq!((first.boot, second.boot), (1, 2));
}

#[test]
fn boot_count_overflow_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let mut identity = start(&folder, 1).unwrap();
    identity.boot = u64::MAX;
    identity.adopt(genesis(5, identity.replica), &FileDisk::open(folder.path()).unwrap()).unwrap();
    assert!(matches!(start(&folder, 2), Err(IdentityError::Damaged { .. })));
}

#[test]
fn identity_of_another_directory_differs() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    assert_ne!(start(&a, 1).unwrap().replica, start(&b, 2).unwrap().replica);
}

#[test]
fn adopted_genesis_cannot_be_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let mut identity = start(&folder, 1).unwrap();
    let disk = FileDisk::open(folder.path()).unwrap();
    let original = genesis(5, identity.replica);
    assert!(identity.adopt(original.clone(), &disk).unwrap());
    assert!(!identity.adopt(original.clone(), &disk).unwrap(), "the same genesis again changes nothing");

    let other = identity.adopt(genesis(6, identity.replica), &disk).unwrap_err();
    assert!(matches!(other, IdentityError::OtherGenesis { .. }), "{other}");
    let differs = identity.adopt(Genesis { sessions_max: 7, ..original.clone() }, &disk).unwrap_err();
    assert!(matches!(differs, IdentityError::ConflictingGenesis { .. }), "{differs}");
    drop(disk);
    assert_eq!(start(&folder, 9).unwrap().genesis, Some(original));
}

#[test]
fn foreign_or_invalid_genesis_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let mut identity = start(&folder, 1).unwrap();
    let disk = FileDisk::open(folder.path()).unwrap();
    let error = identity.adopt(genesis(5, ReplicaId::from_bytes([9; 16])), &disk).unwrap_err();
    assert!(matches!(error, IdentityError::NotInGenesis { .. }), "{error}");
    let even =
        Genesis { voters: vec![identity.replica, ReplicaId::from_bytes([9; 16])], ..genesis(5, identity.replica) };
    let error = identity.adopt(even, &disk).unwrap_err();
    assert_eq!(error.to_string(), "fault model Crash requires 1, 3, 5 or 7 voters, not 2");
    assert_eq!(identity.genesis, None);
}

#[test]
fn replica_that_joined_keeps_its_genesis_and_its_slot() {
    let folder = tempfile::tempdir().unwrap();
    let mut identity = start(&folder, 1).unwrap();
    let disk = FileDisk::open(folder.path()).unwrap();
    // The service was bootstrapped without this replica.
    let joined = genesis(5, ReplicaId::from_bytes([9; 16]));
    assert!(identity.join(joined.clone(), Slot::new(4), &disk).unwrap());
    assert!(!identity.join(joined.clone(), Slot::new(4), &disk).unwrap(), "the same again changes nothing");
    assert!(!identity.adopt(joined.clone(), &disk).unwrap(), "the replica already has this genesis");

    let slot = identity.join(joined.clone(), Slot::new(5), &disk).unwrap_err();
    assert_eq!(slot.to_string(), format!("replica {} is r4 of its service; it refuses to become r5", identity.replica));
    let other = identity.join(genesis(6, ReplicaId::from_bytes([9; 16])), Slot::new(4), &disk).unwrap_err();
    assert!(matches!(other, IdentityError::OtherGenesis { .. }), "{other}");
    let differs = identity.join(Genesis { sessions_max: 7, ..joined.clone() }, Slot::new(4), &disk).unwrap_err();
    assert!(matches!(differs, IdentityError::ConflictingGenesis { .. }), "{differs}");
    drop(disk);
    let again = start(&folder, 2).unwrap();
    assert_eq!((again.replica, again.genesis, again.slot), (identity.replica, Some(joined), Some(Slot::new(4))));
}

#[test]
fn genesis_voter_joins_only_in_its_own_slot() {
    let folder = tempfile::tempdir().unwrap();
    let mut identity = start(&folder, 1).unwrap();
    let disk = FileDisk::open(folder.path()).unwrap();
    let original = genesis(5, identity.replica);
    assert!(identity.adopt(original.clone(), &disk).unwrap());
    assert!(!identity.join(original.clone(), Slot::new(1), &disk).unwrap());
    let slot = identity.join(original, Slot::new(2), &disk).unwrap_err();
    assert!(matches!(slot, IdentityError::OtherSlot { .. }), "{slot}");
}

#[test]
fn join_with_invalid_genesis_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let mut identity = start(&folder, 1).unwrap();
    let disk = FileDisk::open(folder.path()).unwrap();
    let empty = Genesis { voters: vec![], ..genesis(5, identity.replica) };
    let error = identity.join(empty, Slot::new(4), &disk).unwrap_err();
    assert!(matches!(error, IdentityError::Invalid(_)), "{error}");
    assert_eq!((identity.genesis, identity.slot), (None, None));
}

#[test]
fn corrupt_identity_is_read_from_its_copy_or_refused() {
    let folder = tempfile::tempdir().unwrap();
    start(&folder, 1).unwrap();
    let (path, copy) = (folder.path().join(FILE), folder.path().join(format!("{FILE}.copy")));
    let good = fs::read(&path).unwrap();
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, &bad).unwrap();
        fs::write(&copy, &good).unwrap();
        assert_eq!(start(&folder, 2).unwrap().boot, 2, "bit {bit}");
        fs::write(&path, &bad).unwrap();
        fs::write(&copy, &bad).unwrap();
        assert_eq!(start(&folder, 2).unwrap().boot, 2, "bit {bit} is corrected");
        bad[bit / 8] = !good[bit / 8];
        fs::write(&path, &bad).unwrap();
        fs::write(&copy, &bad).unwrap();
        let error = start(&folder, 2).unwrap_err();
        assert!(matches!(error, IdentityError::Damaged { .. }), "bit {bit}: {error}");
    }
    fs::write(&path, &good[..good.len() / 2]).unwrap();
    assert!(matches!(start(&folder, 2).unwrap_err(), IdentityError::Damaged { .. }));
}

#[test]
fn log_and_identity_without_each_other_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let mut identity = start(&folder, 1).unwrap();
    {
        let disk = std::sync::Arc::new(FileDisk::open(folder.path()).unwrap());
        identity.adopt(genesis(5, identity.replica), &*disk).unwrap();
        let options = lockstep_engine::EngineOptions::default();
        lockstep_engine::Engine::start(disk, &identity, options, lockstep_consensus::Moment::default()).unwrap();
    }
    let identity_file = fs::read(folder.path().join(FILE)).unwrap();
    for file in [FILE.to_owned(), format!("{FILE}.copy")] {
        fs::remove_file(folder.path().join(file)).unwrap();
    }
    let error = start(&folder, 2).unwrap_err();
    assert!(matches!(error, IdentityError::Lost { .. }), "{error}");
    assert!(error.to_string().contains("give this replica an empty directory"), "{error}");

    // The opposite case: the identity exists, but the log is missing.
    fs::write(folder.path().join(FILE), identity_file).unwrap();
    for entry in fs::read_dir(folder.path()).unwrap() {
        let entry = entry.unwrap();
        if lockstep_wal::is_segment(entry.file_name().to_str().unwrap()) {
            fs::remove_file(entry.path()).unwrap();
        }
    }
    // Repeated starts must all fail.
    for _ in 0..3 {
        let identity = start(&folder, 2).unwrap();
        let disk = std::sync::Arc::new(FileDisk::open(folder.path()).unwrap());
        let options = lockstep_engine::EngineOptions::default();
        let started = lockstep_engine::Engine::start(disk, &identity, options, lockstep_consensus::Moment::default());
        let error = started.map(|_| ()).expect_err("the log is the only copy").to_string();
        assert!(error.contains("is gone from the data directory") && error.contains("empty directory"), "{error}");
    }
}
