//! The life cycle of a replica's signing key in the Byzantine model.
//!
//! The key is created with the identity, is readable only by the process's user, and is destroyed once the replica is
//! removed from its service. A marker file then tells later starts that the key is not merely lost.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lockstep_engine::{Identity, Status, key, sealed};
use lockstep_proof::{SecretKey, Signer};
use lockstep_replica_net::threads::blocking;
use lockstep_types::FaultModel;
use lockstep_wal::{Disk, FileDisk};

use crate::error::{RunError, system};
use crate::process::Process;

/// The name of the empty file that marks the data directory of a removed replica.
const REMOVED_FILE: &str = "removed";
/// The pause between two attempts to destroy the key.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The key that a process found at startup.
pub(crate) enum OwnKey {
    /// The crash model needs no key.
    None,
    Present(Arc<SecretKey>),
    /// The replica was removed. It reports that in its status and does nothing else.
    Destroyed,
}

impl OwnKey {
    pub fn get(&self) -> Option<&Arc<SecretKey>> {
        match self {
            OwnKey::Present(key) => Some(key),
            OwnKey::None | OwnKey::Destroyed => None,
        }
    }

    pub fn is_destroyed(&self) -> bool {
        matches!(self, OwnKey::Destroyed)
    }
}

/// Opens the data directory, and loads or creates the key and the identity.
pub(crate) fn open(dir: &Path, model: FaultModel) -> Result<(Arc<FileDisk>, OwnKey, Identity), RunError> {
    let mut disk = FileDisk::open(dir)?;
    let key = if model == FaultModel::Byzantine { load(&mut disk)? } else { OwnKey::None };
    let id = match key.get() {
        Some(key) => *key.public_key().replica_id().as_bytes(),
        None => rand::random(),
    };
    let identity = Identity::start(&disk, id)?;
    Ok((Arc::new(disk), key, identity))
}

/// Loads or creates the key of a Byzantine replica, unless the replica was removed.
fn load(disk: &mut FileDisk) -> Result<OwnKey, RunError> {
    let is_removed = disk.len(REMOVED_FILE).is_ok();
    if is_removed {
        // The previous process may have stopped after it wrote the marker and before it destroyed the key.
        key::destroy(&*disk).map_err(system("destroy the key of this removed replica"))?;
        return Ok(OwnKey::Destroyed);
    }
    for file in [key::FILE.to_owned(), sealed::copy_of(key::FILE)] {
        if let Err(error) = disk.make_private(&file) {
            tracing::warn!(%file, %error, "failed to restrict the permissions of the key");
        }
    }
    let key = key::load_or_create(&*disk, SecretKey::generate())?;
    Ok(OwnKey::Present(Arc::new(key)))
}

/// Waits until a certified membership change has removed this replica, and then destroys its key files.
pub(crate) async fn destroy_when_removed(process: Arc<Process>, disk: Arc<FileDisk>) {
    let _ = process.started.subscribe().wait_for(|started| *started).await;
    let Some(running) = process.running() else { return };
    let me = process.startup_identity.replica;
    let is_removed = |status: &Status| status.membership.newest.removed().values().any(|removed| *removed == me);
    if running.core.status.clone().wait_for(is_removed).await.is_err() {
        return;
    }

    loop {
        let disk = Arc::clone(&disk);
        match blocking(move || destroy(&disk)).await {
            Ok(()) => {
                tracing::info!("this replica was removed from the service; destroyed its key");
                return;
            }
            Err(error) => tracing::error!(%error, "failed to destroy the key of this removed replica; retrying"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn destroy(disk: &FileDisk) -> io::Result<()> {
    // The key must go even if a full disk has no room for the marker.
    let marked = disk.replace(REMOVED_FILE, &[]);
    key::destroy(disk).and(marked)
}
