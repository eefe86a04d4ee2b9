//! Tests of a downgrade: an older release finds data in a newer format. It must refuse to start, name the file and the
//! format, and change nothing. Each test raises one version number in the version 1 fixtures.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_engine::fence;
use lockstep_engine::identity::FILE;
use lockstep_engine::snapshot_files::manifest::{Chunk, Manifest, chunk_file, is_manifest};
use lockstep_engine::{Engine, EngineOptions, Identity};
use lockstep_fixtures::Fixtures;
use lockstep_types::{Digest, FeatureLevel, Height};
use lockstep_wal::{FileDisk, Options, Record, Wal, WalId};
use tempfile::TempDir;

/// The options with which the fixtures were recorded.
const WAL: Options = Options { segment_bytes: 48 << 10 };
/// The number of bytes that the digest of a segment header covers, which is also the offset of that digest.
const HEADER: usize = 480;

fn thaw() -> TempDir {
    let folder = tempfile::tempdir().expect("the temporary directory is usable");
    Fixtures::of("v1", "data").thaw_folder("3", folder.path());
    folder
}

/// Starts a replica that must fail, checks that it changed no file, and returns the error message.
fn refusal(folder: &Path) -> String {
    let files = |folder: &Path| -> BTreeMap<String, Vec<u8>> {
        let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap());
        let named = entries.map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()));
        // The identity does change, because the boot count is incremented before anything else is read.
        named.filter(|(name, _)| !name.starts_with(FILE) && name != "LOCK").collect()
    };
    let before = files(folder);
    let disk = Arc::new(FileDisk::open(folder).unwrap());
    let refusal = match Identity::start(&*disk, [9; 16]) {
        Err(error) => error.to_string(),
        Ok(identity) => {
            let options = EngineOptions { wal: WAL, block_bytes: 8 << 10, ..EngineOptions::default() };
            match Engine::start(disk, &identity, options, Moment::from_micros(1)) {
                Err(error) => error.to_string(),
                Ok(_) => panic!("the replica started"),
            }
        }
    };
    assert!(files(folder) == before, "files were changed");
    refusal
}

/// Modifies a sealed file and updates its trailing digest.
fn rewrite_sealed(path: &Path, change: impl FnOnce(&mut [u8])) {
    let mut bytes = fs::read(path).unwrap();
    let split = bytes.len() - 32;
    change(&mut bytes[..split]);
    let digest = Digest::of(&bytes[..split]);
    bytes[split..].copy_from_slice(digest.as_bytes());
    fs::write(path, bytes).unwrap();
}

/// Appends a batch to the log, as a newer release would.
fn add_batch(folder: &Path, records: Vec<Record>, metadata: Bytes) {
    let disk = Arc::new(FileDisk::open(folder).unwrap());
    let identity = Identity::read(fs::read(folder.join(FILE)).unwrap()).unwrap();
    let service = *identity.genesis.expect("the replica is a member").service.as_bytes();
    let id = WalId { service, replica: *identity.replica.as_bytes() };
    let (mut wal, _) = Wal::open(disk, id, WAL, &mut |_| {}).unwrap();
    let (batch, _) = wal.prepare(records, metadata).unwrap();
    let mut writer = wal.writer();
    writer.commit(&batch).unwrap();
}

fn newest_manifest(folder: &Path) -> String {
    let names = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| is_manifest(name)).max().expect("a snapshot")
}

#[test]
fn identity_of_a_newer_format_is_refused() {
    let folder = thaw();
    rewrite_sealed(&folder.path().join(FILE), |bytes| bytes[0] = 2);
    assert_eq!(
        refusal(folder.path()),
        "file identity in the data directory has format version 2, this release reads up to 1; \
         run the release that wrote it, or a newer one"
    );
}

#[test]
fn fence_of_a_newer_format_is_refused() {
    let folder = thaw();
    fs::write(folder.path().join(fence::FILE), [0; 2 + 8 + 1 + 32 + 32]).unwrap();
    rewrite_sealed(&folder.path().join(fence::FILE), |bytes| bytes[0] = 2);
    assert_eq!(
        refusal(folder.path()),
        "file fence in the data directory has format version 2, this release reads up to 1; \
         run the release that wrote it, or a newer one"
    );
}

#[test]
fn log_segment_of_a_newer_format_is_refused() {
    let folder = thaw();
    let path = folder.path().join("wal-000000000012.log");
    let mut bytes = fs::read(&path).unwrap();
    bytes[8] = 2;
    let digest = Digest::of(&bytes[..HEADER]);
    bytes[HEADER..HEADER + 32].copy_from_slice(digest.as_bytes());
    fs::write(&path, bytes).unwrap();
    let refusal = refusal(folder.path());
    assert!(
        refusal.starts_with("log segment wal-000000000012.log has format version 2, and this release reads up to 1; "),
        "{refusal}"
    );
}

#[test]
fn batch_metadata_of_a_newer_format_is_refused() {
    let folder = thaw();
    add_batch(folder.path(), Vec::new(), Bytes::from_static(&[5, 1, 2, 3]));
    let refusal = refusal(folder.path());
    assert!(
        refusal.contains("batch metadata has format version 5, this binary reads up to 4; run a newer release"),
        "{refusal}"
    );
    assert!(refusal.contains("the replica stops and keeps its data; run the release that wrote it"), "{refusal}");
}

#[test]
fn block_of_a_newer_format_is_refused() {
    let folder = thaw();
    let block = Record { kind: 1, payload: vec![Bytes::from_static(&[2, 0, 1, 2, 3])] };
    add_batch(folder.path(), vec![block], Bytes::from_static(&[3]));
    let refusal = refusal(folder.path());
    assert!(refusal.contains("block has format version 2, this binary reads up to 1"), "{refusal}");
    assert!(refusal.contains("the replica stops and keeps its data; run the release that wrote it"), "{refusal}");
}

#[test]
fn record_of_unknown_kind_is_refused() {
    let folder = thaw();
    let record = Record { kind: 9, payload: vec![Bytes::from_static(b"later")] };
    add_batch(folder.path(), vec![record], Bytes::from_static(&[3]));
    let refusal = refusal(folder.path());
    assert!(refusal.contains("cannot be decoded by this release: unknown kind 9; "), "{refusal}");
}

#[test]
fn manifest_of_a_newer_format_is_refused() {
    let folder = thaw();
    let file = newest_manifest(folder.path());
    // The fixture's manifest has no digest, so rewrite it with one.
    let manifest = Manifest::from_file(fs::read(folder.path().join(&file)).unwrap()).unwrap();
    fs::write(folder.path().join(&file), manifest.to_file()).unwrap();
    rewrite_sealed(&folder.path().join(&file), |bytes| bytes[0] = 3);
    assert_eq!(
        refusal(folder.path()),
        format!(
            "{file} has format version 3, and this release reads up to 2; the replica stops and keeps its data: \
             run the release that wrote it, or a newer one"
        )
    );
}

#[test]
fn garbled_manifest_is_damage_not_a_newer_format() {
    let folder = thaw();
    let start = || {
        let disk = Arc::new(FileDisk::open(folder.path()).unwrap());
        let identity = Identity::start(&*disk, [9; 16]).unwrap();
        let options = EngineOptions { wal: WAL, block_bytes: 8 << 10, ..EngineOptions::default() };
        Engine::start(disk, &identity, options, Moment::from_micros(1)).unwrap()
    };
    // The fixture has no inventory, which would be a second damage. A start writes one.
    drop(start());
    let file = newest_manifest(folder.path());
    fs::write(folder.path().join(file), b"rotten through and through").unwrap();
    let snapshots = start().status(Moment::from_micros(1)).snapshots;
    assert_eq!(snapshots.newest, Some(Height::new(53)));
    assert!(snapshots.last_error.is_some_and(|error| error.contains("is not a valid manifest of this service")));
}

#[test]
fn state_of_a_newer_format_is_refused() {
    let folder = thaw();
    let file = newest_manifest(folder.path());
    let mut manifest = Manifest::from_file(fs::read(folder.path().join(&file)).unwrap()).unwrap();
    let mut head = fs::read(folder.path().join(chunk_file(manifest.chunks[0].digest))).unwrap();
    assert_eq!(head[..3], [1, 1, 0], "the kind of the chunk, then the version");
    let known = FeatureLevel::LATEST.get();
    head[1] = known as u8 + 1;
    manifest.chunks[0] = Chunk::of(&head);
    fs::write(folder.path().join(chunk_file(manifest.chunks[0].digest)), head).unwrap();
    fs::write(folder.path().join(&file), manifest.encode()).unwrap();
    let refusal = refusal(folder.path());
    let expected = format!("has format version {}, and this release reads up to {known}; the replica stops", known + 1);
    assert!(refusal.contains(&expected), "{refusal}");
}
