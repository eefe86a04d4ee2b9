//! Errors in writing, reading and loading snapshots.

use std::io;

use lockstep_machine::{MachineError, ReadFault, RestoreError};
use lockstep_types::{Digest, SnapshotRef};
use thiserror::Error;

use super::manifest::chunk_digest;
use super::packs;
use crate::damage::Damage;

/// The reason why a snapshot cannot be written, read or loaded. A running replica continues without that snapshot.
#[derive(Debug, Error)]
pub enum SnapshotError {
    /// A disk operation failed.
    #[error("failed to {action} {file}: {source}; {}, the next snapshot is tried anyway", disk_remedy(.source))]
    Disk {
        /// The operation.
        action: &'static str,
        /// The file.
        file: String,
        /// The disk's error.
        source: io::Error,
    },
    /// The state needs more chunks than a manifest can list.
    #[error(
        "{file} would list more than {max} chunks: the state is too large for snapshots, so the log cannot be \
         compacted; remove keys"
    )]
    TooLarge {
        /// The manifest's file.
        file: String,
        /// The maximum number of chunks.
        max: usize,
    },
    /// The remaining free space is reserved for the log.
    #[error(
        "{file} was not written: {free} bytes are free on the disk, of which {reserve} are kept for the log; \
         free space or grow the volume, the next snapshot is tried anyway"
    )]
    NoSpace {
        /// The file.
        file: String,
        /// The free bytes on the disk.
        free: u64,
        /// The bytes that must stay free.
        reserve: u64,
    },
    /// A chunk does not match the digest in its file name.
    #[error("{file} is damaged: {DIGEST_MISMATCH}")]
    Damaged {
        /// The file.
        file: String,
    },
    /// A part of a state that has spilled cannot be read.
    #[error("failed to read the state from {file}: {why}")]
    Unreadable {
        /// The chunk or the pack.
        file: String,
        /// The disk's error, or the place of a wrong checksum.
        why: String,
    },
    /// A manifest that the inventory lists does not exist.
    #[error("{file} is missing; a new snapshot is requested to replace it")]
    Missing {
        /// The file.
        file: String,
    },
    /// A manifest cannot be decoded, or it belongs to another service or height.
    #[error("{file} is not a valid manifest of this service: {why}")]
    Manifest {
        /// The file.
        file: String,
        /// The defect.
        why: String,
    },
    /// A newer release wrote the snapshot. This is not damage, because fetching it again would yield the same bytes.
    #[error(
        "{file} has format version {found}, and this release reads up to {known}; the replica stops and keeps its \
         data: run the release that wrote it, or a newer one"
    )]
    Newer {
        /// The manifest's file, or the name of the snapshot if the version is that of a chunk.
        file: String,
        /// The version that was found.
        found: u16,
        /// The newest supported version.
        known: u16,
    },
    /// The chunks do not decode to a state.
    #[error("{snapshot} cannot be restored: {source}")]
    Restore {
        /// The snapshot.
        snapshot: SnapshotRef,
        /// The defect.
        source: Box<RestoreError>,
    },
    /// The state machine is unknown.
    #[error(transparent)]
    Machine(#[from] MachineError),
    /// The restored state has a different height or digest than the manifest.
    #[error("the state in {snapshot} does not match its manifest")]
    StateMismatch {
        /// The snapshot.
        snapshot: SnapshotRef,
    },
}

const DIGEST_MISMATCH: &str = "its contents do not match its digest";

impl From<ReadFault> for SnapshotError {
    fn from(ReadFault { file, reason }: ReadFault) -> Self {
        SnapshotError::Unreadable { file: packs::file_name(file), why: reason }
    }
}

impl SnapshotError {
    /// Returns whether the snapshot's data is at fault, as opposed to the disk or this release.
    pub(crate) fn is_corruption(&self) -> bool {
        match self {
            SnapshotError::Damaged { .. }
            | SnapshotError::Restore { .. }
            | SnapshotError::StateMismatch { .. }
            | SnapshotError::Manifest { .. } => true,
            SnapshotError::Disk { .. }
            | SnapshotError::Unreadable { .. }
            | SnapshotError::Missing { .. }
            | SnapshotError::NoSpace { .. }
            | SnapshotError::TooLarge { .. }
            | SnapshotError::Newer { .. }
            | SnapshotError::Machine(_) => false,
        }
    }

    /// The chunk that is corrupt or unreadable, if the error concerns one.
    pub(crate) fn damaged_chunk(&self) -> Option<Digest> {
        chunk_digest(&self.damage()?.file)
    }

    /// The damage report for an error that came from reading a file.
    pub(crate) fn damage(&self) -> Option<Damage> {
        match self {
            SnapshotError::Damaged { file } => Some(Damage::new(file, DIGEST_MISMATCH)),
            SnapshotError::Disk { file, source, .. } => Some(Damage::unreadable(file, source)),
            SnapshotError::Missing { file } => Some(Damage::missing(file)),
            SnapshotError::Manifest { file, why } | SnapshotError::Unreadable { file, why } => {
                Some(Damage::new(file, why))
            }
            SnapshotError::TooLarge { .. }
            | SnapshotError::NoSpace { .. }
            | SnapshotError::Newer { .. }
            | SnapshotError::Restore { .. }
            | SnapshotError::Machine(_)
            | SnapshotError::StateMismatch { .. } => None,
        }
    }
}

/// Adds the operation and the file name to a disk error.
pub(crate) fn with_context<T>(action: &'static str, file: &str, result: io::Result<T>) -> Result<T, SnapshotError> {
    result.map_err(|source| SnapshotError::Disk { action, file: file.to_owned(), source })
}

/// Advice for the operator about a disk error.
pub(crate) fn disk_remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "free space or grow the volume",
        _ => "look for disk errors in the kernel log",
    }
}
