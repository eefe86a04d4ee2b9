//! Keeps the chunks of the snapshots that backups are reading.
//!
//! A pin affects only sweeps. The snapshot leaves the catalog as usual, so a backup holds back neither the compaction
//! of the log nor newer snapshots. The engine revokes a pin if its state becomes suspect, or if it needs the space.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use lockstep_types::{Digest, Height};
use lockstep_wal::Disk;
use thiserror::Error;

use super::{Snapshots, StateHealth};
use crate::snapshot_files::manifest::{Manifest, Snapshot};
use crate::snapshot_files::{SnapshotError, read_chunk};

/// The most snapshots that can be pinned at a time.
const PINS_MAX: usize = 4;

/// An agreed snapshot whose chunks stay on the disk until all clones are dropped, or the engine revokes the pin.
#[derive(Clone, Debug)]
pub struct SnapshotPin {
    snapshot: Arc<Snapshot>,
    /// The engine holds the only weak reference, and drops it to revoke the pin.
    token: Arc<()>,
}

impl SnapshotPin {
    /// Returns the manifest of the snapshot.
    pub fn manifest(&self) -> &Manifest {
        &self.snapshot.manifest
    }

    /// Returns the root of the manifest, whose digest identifies the snapshot.
    pub fn root(&self) -> &Bytes {
        self.manifest_piece(self.snapshot.reference.manifest).expect("a snapshot has its root")
    }

    /// Returns the root or the sheet of the manifest that has this digest.
    pub fn manifest_piece(&self, digest: Digest) -> Option<&Bytes> {
        self.snapshot.manifest_piece(digest)
    }

    /// Returns whether the chunk is part of the snapshot.
    pub fn has(&self, chunk: Digest) -> bool {
        self.snapshot.has(chunk)
    }

    /// Returns whether the engine has revoked the pin. The chunks may then disappear.
    pub fn is_revoked(&self) -> bool {
        Arc::weak_count(&self.token) == 0
    }

    /// Reads and verifies a chunk. This blocks on the disk.
    ///
    /// # Errors
    /// The chunk is missing or corrupt.
    pub fn read(&self, disk: &impl Disk, chunk: Digest) -> Result<Bytes, SnapshotError> {
        read_chunk(disk, chunk)
    }
}

/// The reason why a replica serves no data for a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum BackupRefusal {
    /// The replica is fenced, or its state is in doubt.
    #[error("the state of this replica may differ from that of the others")]
    Diverged,
    /// The newest agreed snapshot is too old, or there is none.
    #[error("this replica has no agreed snapshot at height {0} or above")]
    NoSnapshot(Height),
    /// Too many snapshots are pinned.
    #[error("this replica is already serving {PINS_MAX} backups")]
    Busy,
}

/// The engine's side of a [`SnapshotPin`].
#[derive(Debug)]
pub(super) struct Pinned {
    pub snapshot: Arc<Snapshot>,
    token: Weak<()>,
}

impl Snapshots {
    /// Pins the newest or the oldest agreed snapshot that is not below `min_height`.
    pub fn pin(
        &mut self,
        min_height: Height,
        is_oldest: bool,
        health: StateHealth,
    ) -> Result<SnapshotPin, BackupRefusal> {
        self.release_pins(health);
        if health.halted {
            return Err(BackupRefusal::Diverged);
        }
        let heights = self.catalog.agreed().map(Snapshot::height).filter(|height| *height >= min_height);
        let height = if is_oldest { heights.min() } else { heights.max() };
        let shared = self.catalog.with_chunks().find(|snapshot| Some(snapshot.height()) == height);
        let snapshot = Arc::clone(shared.ok_or(BackupRefusal::NoSnapshot(min_height))?);
        if self.pins.len() >= PINS_MAX {
            return Err(BackupRefusal::Busy);
        }
        let token = Arc::new(());
        self.pins.push(Pinned { snapshot: Arc::clone(&snapshot), token: Arc::downgrade(&token) });
        Ok(SnapshotPin { snapshot, token })
    }

    /// Forgets the pins that were dropped, and revokes those that the replica cannot keep.
    pub(super) fn release_pins(&mut self, health: StateHealth) {
        self.pins.retain(|pin| {
            // The chunks of a snapshot in the catalog stay on the disk with or without the pin.
            let takes_space = !self.catalog.contains(pin.snapshot.reference);
            let is_revoked = health.halted || (takes_space && self.catalog.is_disk_tight());
            let is_kept = pin.token.strong_count() > 0 && !is_revoked;
            if takes_space && !is_kept {
                self.sweeper.request();
            }
            is_kept
        });
    }

    /// Records that a backup failed to read a chunk. A chunk that only pins refer to needs no repair.
    pub fn on_pinned_read_failed(&mut self, chunk: Digest, error: &SnapshotError) {
        if self.catalog.uses_chunk(chunk) {
            self.record_damage(error);
        }
    }
}
