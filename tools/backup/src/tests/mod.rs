//! Tests on synthetic backups and blocks. The tests of the command line use real replicas and an S3 server.

mod catalog;
pub mod certificates;
mod frozen;
mod holdings;
mod lineage;
mod races;
mod replay;
mod settings;

use std::cell::Cell;

use bytes::Bytes;
use futures::stream;
use lockstep_engine::snapshot_files::manifest::{Chunk, Manifest};
use lockstep_types::{BlockRef, Digest, FaultModel, Genesis, Height, LogTime, ReplicaId, ServiceId};

use crate::upload::{Inventory, Upload};
use crate::{Backup, BackupError, Catalog, Progress, Removal, Retention, Store};

const SERVICE: ServiceId = ServiceId::from_bytes([7; 16]);

fn genesis() -> Genesis {
    Genesis {
        service: SERVICE,
        fault_model: FaultModel::Crash,
        voters: vec![ReplicaId::from_bytes([1; 16])],
        machine: "KeyValue".to_owned(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    }
}

/// Returns a backup whose chunks are the single letters of `chunks`. Its time in seconds equals its height.
fn backup(name: &str, height: u64, chunks: &str) -> Backup {
    let time = LogTime::from_millis(height * 1000);
    let manifest = Manifest {
        service: SERVICE,
        block: BlockRef { height: Height::new(height), ..BlockRef::GENESIS },
        log_time: time,
        configuration: genesis().configuration(),
        digest: Digest::ZERO,
        chunks: chunks.bytes().map(|letter| Chunk::of(&[letter])).collect(),
        sheet_chunks: None,
    };
    Backup { name: name.parse().unwrap(), time, genesis: genesis(), manifest }
}

/// Writes a backup from [`backup`].
async fn write(store: &Store, backup: &Backup) -> Result<Backup, BackupError> {
    let letter = |digest| (b'a'..=b'z').find(|letter| Digest::of(&[*letter]) == digest).unwrap();
    let fetch =
        |digests: Vec<Digest>| stream::iter(digests.into_iter().map(|it| Ok((it, Bytes::from(vec![letter(it)])))));
    Upload { store, backup, uploaded: &Cell::new(0), progress: &Progress::default() }.run(fetch).await.map(|it| it.0)
}

/// Returns the names of the backups, and asserts that the store has all their chunks.
async fn intact_backups(store: &Store, context: &str) -> Vec<String> {
    let (catalog, inventory) =
        (Catalog::read(store, SERVICE).await.unwrap(), Inventory::read(store, SERVICE).await.unwrap());
    for backup in &catalog.backups {
        assert!(
            backup.manifest.chunks.iter().all(|chunk| inventory.has(chunk)),
            "{context}: {} lost a chunk",
            backup.name
        );
    }
    catalog.backups.iter().map(|backup| backup.name.to_string()).collect()
}

fn keep(count: u64) -> Removal {
    Removal::Expired(Retention { keep: Some(count), ..Retention::default() })
}

fn directory() -> (tempfile::TempDir, Store) {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path().to_str().unwrap(), &|_| None).unwrap();
    (directory, store)
}
