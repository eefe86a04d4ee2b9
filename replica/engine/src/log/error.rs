//! Why a log does not open, or does not give a block back.

use lockstep_types::{BlockRef, DecodeError, Height, ReplicaId};
use thiserror::Error;

use super::owed::OwedError;
use crate::damage::{self, Damage};

/// Why a log cannot be started from.
#[derive(Debug, Error)]
pub enum LogError {
    /// The write-ahead log refuses.
    #[error(transparent)]
    Wal(#[from] lockstep_wal::OpenError),
    /// What it owes since it was damaged is not known.
    #[error(transparent)]
    Owed(#[from] OwedError),
    /// The log that this replica wrote is gone.
    #[error(
        "the log of replica {replica} is gone from the data directory, and without it the replica would break promises that it \
         made: restore nothing, give it an empty directory so that it joins as a new replica"
    )]
    Gone {
        /// The replica.
        replica: ReplicaId,
    },
    /// The log does not begin with its first segment, and no snapshot holds what was before.
    #[error(
        "log begins with {file}, the segments before it are missing, and no snapshot stands for them; the replica stops and keeps its data: \
         put them back, or give this replica an empty directory so that it joins as a new one"
    )]
    Beginning {
        /// The lowest segment's file.
        file: String,
    },
    /// Blocks are missing between what the log could go on from and its end.
    #[error(
        "log ends with block {head}, which does not chain from {base}: blocks are missing; the replica stops and keeps its data: \
         give it an empty directory so that it joins as a new one"
    )]
    Gap {
        /// The block that was written last.
        head: BlockRef,
        /// The genesis, or the last snapshot that is there.
        base: BlockRef,
    },
    /// The log leads to its end, but not over the newest snapshot: the replica ended while it was about to stand on that, and
    /// had said nothing of it. It must be left out.
    #[error("the log does not lead over the newest snapshot, {snapshot}")]
    Beside {
        /// Its block.
        snapshot: BlockRef,
    },
    /// A record that the log vouches for makes no sense.
    #[error(
        "log record {record} is not what this release writes: {why}; the replica stops and keeps its data: \
         run the release that wrote it, or give this replica an empty directory so that it joins as a new one"
    )]
    Record {
        /// Counted from the start of the log.
        record: u64,
        /// What is wrong with it.
        why: String,
    },
}

impl LogError {
    /// What is wrong with which file, if this says that something is.
    pub(crate) fn damage(&self) -> Option<Damage> {
        match self {
            LogError::Wal(lockstep_wal::OpenError::Faulty { segment, offset, fault, .. }) => {
                Some(Damage::new(lockstep_wal::segment_file(*segment), format_args!("at byte {offset}: {fault}")))
            }
            LogError::Gone { .. } => Some(Damage::missing(damage::LOG)),
            LogError::Beginning { .. } | LogError::Gap { .. } => {
                Some(Damage::new(damage::LOG, "its beginning is missing, or the snapshot that stood for that"))
            }
            LogError::Wal(_) | LogError::Owed(_) | LogError::Beside { .. } | LogError::Record { .. } => None,
        }
    }
}

/// Why a block that was written cannot be read.
#[derive(Debug, Error)]
pub enum ReadError {
    /// The write-ahead log refuses.
    #[error(transparent)]
    Wal(#[from] lockstep_wal::ReadError),
    /// The record is no block.
    #[error("failed to read block {height} back from the log: {source}; the replica stops, its data is kept")]
    Block {
        /// Its height.
        height: Height,
        /// What is wrong with it.
        source: DecodeError,
    },
}
