//! The errors of the log. Messages for operators name the file, the cause and the remedy.

use std::fmt;
use std::io;
use std::path::PathBuf;

use crate::disk::is_unreadable;
use crate::format::segment_name;
use crate::{BatchSeq, WalId};

/// A failed disk operation, classified by remedy.
#[derive(Debug, thiserror::Error)]
pub enum IoFailure {
    /// The disk is full or a quota is exhausted.
    #[error("no space left for log segment {file}; free space or grow the volume, then restart the replica")]
    NoSpace {
        /// The segment file.
        file: String,
        /// The operating system's error.
        error: io::Error,
    },
    /// `EROFS`. The kernel commonly remounts a file system read-only when its device fails.
    #[error(
        "failed to {action} {file}: the file system is read-only; \
         check the kernel log for disk errors, remount the volume read-write or replace it, then restart the replica"
    )]
    ReadOnly {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        file: String,
        /// The operating system's error.
        error: io::Error,
    },
    /// `EIO`. Writes since the last sync may be lost.
    #[error(
        "failed to {action} {file}: {error}; the device is failing and unsynced writes may be lost; \
         restart the replica, and if the error recurs, replace the replica and its volume"
    )]
    Device {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        file: String,
        /// The operating system's error.
        error: io::Error,
    },
    /// Any other error.
    #[error("failed to {action} {file}: {error}")]
    Other {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        file: String,
        /// The operating system's error.
        error: io::Error,
    },
}

impl IoFailure {
    /// Returns a closure for `map_err` that classifies an I/O error.
    pub(crate) fn of(action: &'static str, file: &str) -> impl FnOnce(io::Error) -> IoFailure {
        move |error| {
            let file = file.to_owned();
            match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => IoFailure::NoSpace { file, error },
                io::ErrorKind::ReadOnlyFilesystem => IoFailure::ReadOnly { action, file, error },
                _ if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => {
                    IoFailure::Device { action, file, error }
                }
                _ => IoFailure::Other { action, file, error },
            }
        }
    }

    /// Returns true if the device cannot read the stored data.
    pub fn is_unreadable(&self) -> bool {
        match self {
            IoFailure::Device { error, .. } | IoFailure::Other { error, .. } => is_unreadable(error),
            IoFailure::NoSpace { .. } | IoFailure::ReadOnly { .. } => false,
        }
    }

    /// Returns true if the disk is full.
    pub fn is_no_space(&self) -> bool {
        matches!(self, IoFailure::NoSpace { .. })
    }
}

/// The reason why a log did not open. A failed open discards nothing, except that it may have zeroed a torn tail before
/// an [`OpenError::Io`].
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The segment size in [`crate::Options`] is invalid.
    #[error("invalid log segment size of {segment_bytes} bytes; choose a multiple of 4096 from 32768 to 1073741824")]
    SegmentBytes {
        /// The requested size.
        segment_bytes: u64,
    },
    /// A newer release wrote the log.
    #[error(
        "log segment {file} has format version {version}, and this release reads up to {supported}; \
         run the release that wrote it, or a newer one"
    )]
    NewerFormat {
        /// The segment file.
        file: String,
        /// The format version of the file.
        version: u32,
        /// The newest version that this release reads.
        supported: u32,
    },
    /// The log belongs to another service or replica.
    #[error(
        "log segment {file} belongs to {found}, but this is {expected}; \
         give this replica its own data directory, or an empty one"
    )]
    Foreign {
        /// The segment file.
        file: String,
        /// The owner recorded in the file.
        found: WalId,
        /// The owner that the caller specified.
        expected: WalId,
    },
    /// A batch that was durable is corrupt or missing. The disk was not modified.
    #[error(
        "log batch {sequence} at byte {offset} of {} is damaged: {fault}; the replica stops and keeps its data; \
         if other replicas are serving, replace this replica or its volume; \
         if it is the only replica, back up its data directory first, then check the disk",
        segment_name(*.segment)
    )]
    Corrupt {
        /// The number of the segment.
        segment: u64,
        /// The offset in the segment file, or 0 if the segment as a whole is affected.
        offset: u64,
        /// The first batch that cannot be trusted.
        sequence: BatchSeq,
        /// The evidence of corruption.
        fault: Fault,
    },
    /// A disk operation failed.
    #[error(transparent)]
    Io(#[from] IoFailure),
}

/// The evidence that a log is corrupt and not merely torn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// This batch has a sync marker, so it and all earlier batches were durable.
    SyncMarker(BatchSeq),
    /// The next segment starts with this batch, so all earlier batches were durable.
    Continued(BatchSeq),
    /// The segment file is missing, although a later segment or the previous segment's seal shows that it was in use.
    SegmentMissing,
    /// The segment header is invalid, although other evidence shows that the segment was in use.
    SegmentHeader,
    /// The segment file is shorter than its header says.
    SegmentShort {
        /// The actual size in bytes.
        len: u64,
        /// The size according to the header.
        expected: u64,
    },
    /// The seal is unreadable, so a segment may be missing from the end of the log.
    Unreadable,
    /// The sync markers are damaged too, so it is not known where the log ended.
    EndUnknown,
    /// Two structures are each valid but contradict each other.
    Contradiction(&'static str),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::SyncMarker(seq) => write!(f, "the sync marker of batch {seq} proves that it was durable"),
            Fault::Continued(seq) => write!(f, "the log continues with batch {seq} in the next segment"),
            Fault::SegmentMissing => f.write_str("the segment is missing"),
            Fault::SegmentHeader => f.write_str("the segment header is damaged"),
            Fault::SegmentShort { len, expected } => write!(f, "the segment has only {len} of {expected} bytes"),
            Fault::Unreadable => f.write_str("the seal is unreadable, so batches may be missing"),
            Fault::EndUnknown => f.write_str("its sync marker is damaged too, so batches may be missing"),
            Fault::Contradiction(what) => f.write_str(what),
        }
    }
}

/// The reason why a batch could not be prepared. The log is unchanged.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PrepareError {
    /// The records do not fit into one segment.
    #[error("batch of {bytes} bytes is too large; a batch has at most {max} bytes, framing included")]
    TooLarge {
        /// The size of the records, including their frames.
        bytes: u64,
        /// [`crate::Wal::max_batch_bytes`].
        max: u64,
    },
    /// The metadata exceeds [`crate::MAX_METADATA`] bytes.
    #[error("batch metadata of {bytes} bytes is too large; the limit is {max} bytes")]
    MetadataTooLarge {
        /// The size of the metadata.
        bytes: usize,
        /// [`crate::MAX_METADATA`].
        max: usize,
    },
}

/// The reason why a batch may not be durable. The replica must stop, because only recovery can determine what reached
/// the disk.
#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    /// A disk operation failed.
    #[error(transparent)]
    Io(#[from] IoFailure),
    /// An earlier disk operation failed, and the writer refuses all further work.
    #[error("log writer stopped after an earlier failure ({cause}); restart the replica")]
    Poisoned {
        /// The message of the first failure.
        cause: String,
    },
}

/// The reason why a record could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// A disk operation failed.
    #[error(transparent)]
    Io(#[from] IoFailure),
    /// The stored record does not match its digest.
    #[error("log record at byte {offset} of {} is damaged", segment_name(*.segment))]
    Damaged {
        /// The number of the segment.
        segment: u64,
        /// The offset of the payload in the segment file.
        offset: u64,
    },
}

/// The reason why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The directory does not exist and could not be created.
    #[error("failed to create data directory {path}: {error}; choose a directory that this user can create")]
    Create {
        /// The directory.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// Another process is using the directory.
    #[error("data directory lock {path} is held by another process; stop that one, or choose another data directory")]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// Files cannot be created in the directory.
    #[error("data directory {path} is not writable: {error}; make it writable for this user, or choose another one")]
    NotWritable {
        /// The directory.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
}
