//! Errors from opening the log and from reading blocks.

use lockstep_types::{BlockRef, DecodeError, Height, ReplicaId};
use thiserror::Error;

use super::recovery::RecoveryError;
use crate::damage::{self, Damage};

/// The reason why a replica cannot start from its log.
#[derive(Debug, Error)]
pub enum LogError {
    /// The WAL did not open.
    #[error(transparent)]
    Wal(#[from] lockstep_wal::OpenError),
    /// The recovery target or the round reservation could not be read or written.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// The replica has written a log before, but there is none now.
    #[error(
        "the log of replica {replica} is gone from the data directory, and without it the replica could contradict its \
         earlier votes; do not restore a backup; if the others form a quorum, \
         give this replica an empty directory so that it joins as a new replica"
    )]
    Gone {
        /// The replica.
        replica: ReplicaId,
    },
    /// The first segments are missing, and no snapshot covers them.
    #[error(
        "log starts with {file}, the earlier segments are missing, and no snapshot covers them; \
         the replica stops and keeps its data; put the segments back, \
         or, if the others form a quorum, \
         give this replica an empty directory so that it joins as a new replica"
    )]
    MissingPrefix {
        /// The file of the lowest segment.
        file: String,
    },
    /// Blocks are missing between every possible base and the end of the log.
    #[error(
        "log ends with block {head}, but blocks between {base} and that block are missing; \
         the replica stops and keeps its data; if the others form a quorum, \
         give this replica an empty directory so that it joins as a new replica"
    )]
    Gap {
        /// The last block that was written.
        head: BlockRef,
        /// The highest base that was tried: the genesis or a snapshot.
        base: BlockRef,
    },
    /// The log is complete but does not contain the block of the newest snapshot. The replica stopped while installing
    /// that snapshot and has not reported it to anyone. The caller must skip the snapshot and open the log again.
    #[error("the log does not contain the block of the newest snapshot, {snapshot}")]
    SnapshotNotInLog {
        /// The block of the snapshot.
        snapshot: BlockRef,
    },
    /// A record has a valid checksum but cannot be decoded.
    #[error(
        "log record {record} cannot be decoded by this release: {reason}; the replica stops and keeps its data; \
         run the release that wrote it, or, if the others form a quorum, \
         give this replica an empty directory so that it joins as a new replica"
    )]
    Record {
        /// The position of the record, counted from the start of the log.
        record: u64,
        /// The decoding error.
        reason: String,
    },
}

impl LogError {
    /// Returns a damage report if this error means that a file is corrupt or missing.
    pub(crate) fn damage(&self) -> Option<Damage> {
        match self {
            LogError::Wal(lockstep_wal::OpenError::Corrupt { segment, offset, fault, .. }) => {
                Some(Damage::new(lockstep_wal::segment_file(*segment), format_args!("at byte {offset}: {fault}")))
            }
            LogError::Gone { .. } => Some(Damage::missing(damage::LOG)),
            LogError::MissingPrefix { .. } | LogError::Gap { .. } => {
                Some(Damage::new(damage::LOG, "the start of the log is missing, and no snapshot covers it"))
            }
            LogError::Wal(_) | LogError::Recovery(_) | LogError::SnapshotNotInLog { .. } | LogError::Record { .. } => {
                None
            }
        }
    }
}

/// The reason why a stored block could not be read.
#[derive(Debug, Error)]
pub enum ReadError {
    /// The WAL could not read the record.
    #[error(transparent)]
    Wal(#[from] lockstep_wal::ReadError),
    /// The record is not a valid block.
    #[error("failed to read block {height} back from the log: {source}")]
    Block {
        /// The height of the block.
        height: Height,
        /// The decoding error.
        source: DecodeError,
    },
    /// The file that stands in for a damaged record could not be read.
    #[error("the log has a {0}")]
    Copy(Damage),
}

impl ReadError {
    /// Returns false for an I/O error that says nothing about the stored data, such as a lack of file descriptors.
    pub(crate) fn may_be_damage(&self) -> bool {
        match self {
            ReadError::Wal(lockstep_wal::ReadError::Io(failure)) => failure.is_unreadable(),
            ReadError::Wal(lockstep_wal::ReadError::Damaged { .. }) | ReadError::Block { .. } | ReadError::Copy(_) => {
                true
            }
        }
    }
}
