//! The write-ahead log (WAL): checksummed batches of records in preallocated segment files.
//!
//! The log gives one guarantee. Once [`Writer::commit`] has returned, [`Wal::open`] either recovers that batch or fails
//! with an error. It does not silently return a shorter log, and it never returns data that was not written. (The one
//! exception is described under "Torn writes and corruption".) Records are opaque bytes here. `lockstep-engine` gives
//! them a meaning and decides which of them are still needed. See `docs/internals/protocol.md#storage`.
//!
//! | Type | Used by | Purpose |
//! |---|---|---|
//! | [`Wal`] | engine thread | Recovers the log, then places and encodes batches without doing any I/O. |
//! | [`Writer`] | WAL thread | Makes batches durable and deletes compacted segments. |
//! | [`Allocator`] | a background thread | Zero-fills the next segment before the writer needs it. |
//! | [`Reader`] | any thread | Reads one committed record and verifies its digest. |
//! | [`SegmentCheck`] | any thread | Scrubs a segment for latent corruption. |
//! | [`Disk`] | all of the above | Abstracts the data directory: a [`FileDisk`], or the simulator's disk. |
//!
//! # Group commit
//!
//! A *batch* is the unit of durability: any number of records, made durable by one vectored write and one `fdatasync`.
//! The caller collects new records while a batch is being synced and submits them together as the next batch. Batches
//! therefore grow with the load, and no timer is needed. In this crate, "committed" means durable on the local disk. It
//! has nothing to do with a consensus commit.
//!
//! Each batch also carries up to [`MAX_METADATA`] bytes of opaque *batch metadata*. The engine repeats its hard state
//! and the head of its log there, so the last batch alone says how far the replica had come.
//!
//! # Torn writes and corruption
//!
//! Recovery reads batches until one fails verification. That has two possible causes, which need opposite responses:
//!
//! - The batch is *torn*: the process or the machine stopped before the sync returned. Nothing was acknowledged on the
//!   strength of the batch, so recovery discards it.
//! - The batch is *corrupt*: it was durable and was damaged later. Discarding it could lose acknowledged data, so
//!   [`Wal::open`] fails with [`OpenError::Corrupt`] and leaves the disk unchanged.
//!
//! A checksum cannot distinguish the two. The log therefore writes a *sync marker* for each batch, in a different part
//! of the file, after the sync of that batch has returned. The marker holds the sequence number, the digest and a
//! second copy of the metadata. It is written before [`Writer::commit`] returns, and shares the sync of the next batch.
//! If the log is idle, the host syncs it with [`Writer::flush_marker`]. An invalid batch is corrupt if there is a
//! marker for it or for a later batch. Otherwise it is torn.
//!
//! A valid batch does not need its marker, and recovery rewrites a missing one. Damage to a single place therefore
//! never destroys the latest metadata: either the last batch is intact or its marker is.
//!
//! This design has a gap. The marker of the last batch is only in the page cache for a short time, about 10 ms in a
//! replica. If the machine loses power in that window *and* the batch is damaged, recovery treats the batch as torn,
//! and reports a [`TornTail`]. A second sync in each commit would close the gap, and double the latency. Writing the
//! marker in the same sync as its batch would cause a worse problem. A disk with a volatile cache reorders writes, so a
//! power cut could keep the marker and lose the batch. An ordinary torn write would then look like corruption, possibly
//! on every replica of a rack at once.
//!
//! # On-disk layout
//!
//! The log is a series of fixed-size, zero-filled segment files with consecutive numbers: `wal-000000000001.log` and so
//! on. Integers are little-endian and digests are 32 bytes of BLAKE3. In this crate, a *block* is 4 KiB of a file.
//!
//! | Offset in the segment | Contents |
//! |---|---|
//! | 0 | Segment header, 512 bytes. |
//! | 4,096 | Batches. Each starts on a block boundary and is padded with zeros to the next one. |
//! | size − 20,480 | The *seal*, written when the log moves on to the next segment. |
//! | size − 16,384 | Four sync marker slots of 4 KiB. Batch `n` uses slot `n % 4`. |
//!
//! The seal and the slots form the *trailer*. The seal also keeps the last batch of a full segment one block away from
//! its marker. The header records the size of the segment. If the header is damaged, recovery uses the file size to
//! find the trailer, which shows whether the segment was in use.
//!
//! In the following table, each cell starts with the byte offset of its field.
//!
//! | Segment header | Sync marker | Seal | Batch | Record frame |
//! |---|---|---|---|---|
//! | 0 magic `LSTEPWAL` | 0 magic `LSTEPIDN` | 0 magic `LSTEPSEA` | 0 magic `LSTEPBAT` | 0 record digest |
//! | 8 format version, u32 | 8 sequence, u64 | 8 segment, u64 | 8 sequence, u64 | 32 sequence, u64 |
//! | 12 zero | 16 segment, u64 | 16 next sequence, u64 | 16 segment, u64 | 40 payload length, u32 |
//! | 16 service id | 24 batch offset, u64 | 24 service id | 24 own offset, u64 | 44 kind, u8 |
//! | 32 replica id | 32 batch length, u32 | 40 replica id | 32 length, u32 | 45 zero |
//! | 48 segment, u64 | 36 metadata length, u32 | 56 last batch digest | 36 record count, u32 | 48 payload |
//! | 56 first sequence, u64 | 40 service id | 88 digest of 0..88 | 40 metadata length, u32 | |
//! | 64 segment size, u64 | 56 replica id | | 44 zero | |
//! | 72 previous batch digest | 72 batch digest | | 48 service id | |
//! | 104 zero | 104 digest of 0..104 and metadata | | 64 replica id | |
//! | 480 digest of 0..480 | 136 metadata | | 80 previous batch digest | |
//! | | | | 112 batch digest | |
//! | | | | 144 metadata, then records | |
//!
//! A record digest covers the service, the replica, the segment, the offset of the frame, the sequence number, the
//! payload length, the kind, the string `rec` and the payload. A batch digest covers the first 112 bytes of the batch,
//! its metadata and its record frames. The frames contain the record digests, so each payload byte is hashed only once.
//!
//! Every later format keeps the magic, the version and the header digest at the same offsets. This lets an older
//! release tell a newer format from corruption.
//!
//! # Starting a new segment
//!
//! The writer moves to a new segment in four steps and syncs after each: it zeroes the new trailer, writes the new
//! header, seals the old segment and writes the batch. A header therefore proves that all earlier batches were durable,
//! and a seal proves that the next segment must exist. A deleted or truncated last segment is reported as corruption.
//!
//! # Compaction and segment recycling
//!
//! [`Wal::compact_below`] selects the segments to drop, and [`Writer::compact`] drops them in order with the commits.
//! It starts with the lowest and makes each step durable before the next, so a crash never leaves a gap. The segment of
//! the last batch always stays, because it holds the latest metadata.
//!
//! Dropped segments of the configured size are recycled, up to the limit of [`Allocator::keep_spares`]. They are renamed
//! to upcoming segment numbers and reused without zero-filling. Their old contents cannot be mistaken for new data,
//! because every structure records its segment number and every batch records the digest of its predecessor
//! (counterexample "recycled-segment").
//!
//! The log itself cannot tell compaction from the loss of its lowest segments. If [`Recovery::first_segment`] is above
//! 1, the caller must check that a snapshot covers the missing records. Likewise, if [`Recovery::created`] is true for
//! a replica that has run before, that replica has lost its log.
//!
//! # Recovery
//!
//! After a crash or a failed sync, the page cache may hold data that never reached the device (counterexample
//! "unsynced-cache"). [`Wal::open`] therefore drops the cache of each segment before reading it. It then rewrites the
//! last two batches and the latest sync markers, zeroes a torn tail and syncs. For the same reason, the [`Writer`]
//! never retries a failed write or sync: the kernel may have marked the lost pages clean, so a successful retry would
//! prove nothing.
//!
//! Damage to padding, sync markers or seals loses no record. Recovery repairs it and reports a [`MetadataCorruption`].
//!
//! If a batch is corrupt, a caller that can fetch records from elsewhere opens the log with [`Wal::open_damaged`],
//! which keeps every intact record and reports each [`Gap`]. If even the end of the log is lost, the caller first
//! truncates it with [`truncate_at`]. For records that exist nowhere else, it can try [`BatchPlace::correct`].

// Normal builds depend on no other Lockstep crate, so they need their own `planted!`.
#[cfg(planted)]
#[macro_use(planted)]
extern crate lockstep_types;
#[cfg(not(planted))]
macro_rules! planted {
    ($name:literal) => {
        false
    };
}

mod correction;
mod disk;
mod error;
mod file;
mod format;
mod gaps;
mod metadata_corruption;
mod reader;
mod recover;
mod repair;
mod scrub;
mod spares;
mod truncate;
mod wal;
mod writer;

use std::fmt;

use bytes::Bytes;

pub use correction::{BatchPlace, CORRECTED_PAYLOAD_MAX};
pub use disk::{Disk, FileId, is_unreadable};
pub use error::{CommitError, DiskError, Fault, IoFailure, OpenError, PrepareError, ReadError};
pub use file::FileDisk;
pub use gaps::{Gap, Loss};
pub use metadata_corruption::MetadataCorruption;
pub use reader::{Reader, read_record};
pub use recover::{Replay, read, read_damaged};
pub use scrub::SegmentCheck;
pub use spares::Allocator;
pub use truncate::{exchange_quarantined, first_quarantined, log_exists, remove_quarantined, truncate_at};
pub use wal::{Compaction, Prepared, Wal};
pub use writer::{CompactionStats, Writer};

/// The maximum size of a batch's metadata, in bytes.
pub const MAX_METADATA: usize = 2560;

/// The bytes of framing that each record counts against [`Wal::max_batch_bytes`].
pub const RECORD_OVERHEAD: u64 = format::FRAME as u64;

/// The number of spare segments that [`Writer::compact`] keeps for reuse, unless [`Allocator::keep_spares`] raises it.
pub const SPARES: usize = 2;

/// The owner of a log. Every segment header, batch, record digest, sync marker and seal is bound to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalId {
    /// The id of the service.
    pub service: [u8; 16],
    /// The id of the replica.
    pub replica: [u8; 16],
}

impl fmt::Display for WalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hex = |f: &mut fmt::Formatter<'_>, id: &[u8]| id.iter().try_for_each(|byte| write!(f, "{byte:02x}"));
        f.write_str("service ")?;
        hex(f, &self.service)?;
        f.write_str(" replica ")?;
        hex(f, &self.replica)
    }
}

/// Layout options. They may change between starts; existing segments keep their size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// The size of a new segment file in bytes: a multiple of 4 KiB from 32 KiB to 1 GiB. The default is 64 MiB.
    pub segment_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Options { segment_bytes: 64 << 20 }
    }
}

impl Options {
    /// Returns the maximum size of the records in one batch: their payloads plus [`RECORD_OVERHEAD`] each. The batch
    /// metadata does not count.
    pub fn max_batch_bytes(&self) -> u64 {
        self.segment_bytes.saturating_sub(format::SEGMENT_OVERHEAD + wal::BATCH_OVERHEAD)
    }

    /// Returns the smallest segment size whose [`Options::max_batch_bytes`] is at least `max_batch_bytes`. The result
    /// may exceed the maximum segment size.
    pub fn min_segment_bytes(max_batch_bytes: u64) -> u64 {
        wal::MIN_SEGMENT.max(format::padded(max_batch_bytes + format::SEGMENT_OVERHEAD + wal::BATCH_OVERHEAD))
    }
}

/// A record to write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// A type tag chosen by the caller.
    pub kind: u8,
    /// The parts of the payload, which are concatenated on disk. Large parts are written without being copied.
    pub payload: Vec<Bytes>,
}

/// The sequence number of a batch. Batches are numbered consecutively from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchSeq(u64);

impl BatchSeq {
    /// Creates a sequence number.
    pub const fn new(number: u64) -> Self {
        BatchSeq(number)
    }

    /// Returns the number.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for BatchSeq {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The position of a record's payload. Valid for [`Reader::read`] once the record's batch is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Location {
    pub(crate) segment: u64,
    /// The offset of the payload in the segment file. The record frame directly precedes it.
    pub(crate) offset: u64,
    /// The length of the payload.
    pub(crate) len: u32,
}

impl Location {
    /// Returns the location with these parts. Reading one that no record has reports damage.
    pub fn new(segment: u64, offset: u64, bytes: u32) -> Self {
        Location { segment, offset, len: bytes }
    }

    /// Returns the offset of the payload in its segment.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the number of the record's segment, as accepted by [`Wal::compact_below`]. The first segment is 1.
    pub fn segment(&self) -> u64 {
        self.segment
    }

    /// Returns the length of the payload in bytes.
    pub fn bytes(&self) -> u32 {
        self.len
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}:{}", self.segment, self.offset, self.len)
    }
}

/// A record that [`Wal::open`] read from the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredRecord {
    /// The batch that contains the record.
    pub seq: BatchSeq,
    /// The type tag that the record was written with.
    pub kind: u8,
    /// The position of the payload.
    pub location: Location,
    /// The payload. It shares the buffer of its whole batch, so copy it before keeping it for long.
    pub payload: Bytes,
}

/// A summary of what [`Wal::open`] found and repaired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The last batch, or `None` if the log is empty.
    pub last: Option<BatchSeq>,
    /// The metadata of the last batch.
    pub metadata: Option<Bytes>,
    /// The torn batch that was discarded, if any.
    pub torn_tail: Option<TornTail>,
    /// Corrupt padding, sync markers and seals that were found and rewritten. Inconsistencies that a crash explains are
    /// rewritten without being listed.
    pub repaired: Vec<MetadataCorruption>,
    /// True if there was no log and an empty one was created. A replica that has run before has then lost its log.
    pub created: bool,
    /// The number of the lowest segment. If it is above 1, the earlier segments were either compacted or lost, and only
    /// the caller can know which. There are no gaps above it.
    pub first_segment: u64,
    /// The number of segments in use, at least 1.
    pub segments: u64,
}

/// Data after the last valid batch that recovery zeroed, unless it was the old contents of a recycled segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The number of the segment.
    pub segment: u64,
    /// The offset in the segment file at which the valid batches end.
    pub offset: u64,
    /// The sequence number of the torn batch. The next batch reuses it.
    pub sequence: BatchSeq,
    /// The distance from `offset` to the end of the last non-zero block.
    pub bytes: u64,
}

impl fmt::Display for TornTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let file = format::segment_name(self.segment);
        write!(f, "batch {} at byte {} of {file}, {} bytes, no sync marker", self.sequence, self.offset, self.bytes)
    }
}

/// Returns the file name of a segment.
pub fn segment_file(segment: u64) -> String {
    format::segment_name(segment)
}

/// Returns true if `name` is the name of a segment file. Hosts use this to tell a directory that lost files from a new
/// one.
pub fn is_segment(name: &str) -> bool {
    format::segment_number(name).is_some()
}

/// Returns true if the file `name`, which starts with `bytes`, is a segment in use. A recycled spare still has a
/// header, but with its old segment number.
pub fn is_segment_in_use(name: &str, bytes: &[u8]) -> bool {
    let header = bytes.first_chunk().map(format::SegmentHeader::decode);
    matches!(header, Some(format::DecodedHeader::Valid(header)) if format::segment_number(name) == Some(header.segment))
}
