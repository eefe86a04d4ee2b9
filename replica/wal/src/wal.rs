//! [`Wal`]: assigns positions to batches and encodes them. After opening the log it does no I/O; the [`Writer`] does.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{BufMut, Bytes, BytesMut};

use crate::error::{OpenError, PrepareError};
use crate::format::{
    self, BATCH, BLOCK, BatchHeader, DATA_AT, Digest, FRAME, Frame, SEGMENT_OVERHEAD, Seal, SegmentHeader, SyncMarker,
};
use crate::gaps;
use crate::recover::{self, Recovered, Replay, Verified};
use crate::{
    BatchSeq, Disk, Location, MAX_METADATA, Options, Reader, Record, RecoveredRecord, Recovery, WalId, Writer,
};

/// Payload parts up to this size are copied next to their frame, which is cheaper than a separate slice in the write.
const COPY_UP_TO: usize = 512;

/// The minimum segment size, with two blocks for batches.
pub(crate) const MIN_SEGMENT: u64 = SEGMENT_OVERHEAD + 2 * BLOCK;
/// The maximum segment size. It keeps all lengths well within `u32`.
const MAX_SEGMENT: u64 = 1 << 30;

/// The maximum size of a batch's header and metadata.
pub(crate) const BATCH_OVERHEAD: u64 = (BATCH + MAX_METADATA) as u64;

/// The position of the next batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor {
    pub segment: u64,
    /// A block boundary in `DATA_AT ..= end`.
    pub offset: u64,
    /// The offset of the seal, where the space for batches ends.
    pub end: u64,
    pub next: BatchSeq,
    /// The digest of the previous batch.
    pub previous: Digest,
}

/// An open log, as held by the engine thread.
///
/// Batches must be committed in the order in which they were prepared. Preparation may run ahead of the writer. A batch
/// that is prepared but never passed to the writer leaves no trace.
pub struct Wal<D> {
    disk: Arc<D>,
    id: WalId,
    options: Options,
    cursor: Cursor,
    /// The end of the log when it was opened. The writer starts there, even if batches were prepared since.
    opened_at: Cursor,
    /// The lowest segment that has not been selected for compaction.
    first_segment: u64,
    /// The segment of the last prepared or recovered batch. It is never compacted.
    last_segment: Option<u64>,
    /// The lowest segment and the spare segments when the log was opened.
    opened_with: (u64, BTreeSet<u64>),
    writer_taken: AtomicBool,
}

impl<D: Disk> Wal<D> {
    /// Recovers the log on `disk`, or creates an empty one. Calls `visit` for each record in order.
    ///
    /// On success, every visited record is durable and any torn tail has been zeroed. On failure, the caller must
    /// discard the visited records. Recovery needs memory for three times the largest batch.
    pub fn open(
        disk: Arc<D>,
        id: WalId,
        options: Options,
        visit: &mut dyn FnMut(RecoveredRecord),
    ) -> Result<(Wal<D>, Recovery), OpenError> {
        Self::open_with(disk, id, options, &mut &mut *visit)
    }

    /// Like [`Wal::open`], for a caller that may [skip](Replay::skip) segments.
    pub fn open_with(
        disk: Arc<D>,
        id: WalId,
        options: Options,
        replay: &mut dyn Replay,
    ) -> Result<(Wal<D>, Recovery), OpenError> {
        Self::open_verified(disk, id, options, |disk| recover::verify(disk, &id, replay))
    }

    /// Like [`Wal::open`], but continues past damage. `replay` gets every intact record and each [`Gap`](crate::Gap).
    ///
    /// # Errors
    /// [`OpenError::Corrupt`] means here that the end of the log is lost. It names the position after the last valid
    /// batch, at which the caller can [truncate](crate::truncate_at) the log.
    pub fn open_damaged(
        disk: Arc<D>,
        id: WalId,
        options: Options,
        replay: &mut dyn Replay,
    ) -> Result<(Wal<D>, Recovery), OpenError> {
        Self::open_verified(disk, id, options, |disk| gaps::verify(disk, &id, replay))
    }

    fn open_verified(
        disk: Arc<D>,
        id: WalId,
        options: Options,
        verify: impl FnOnce(&D) -> Result<Verified, OpenError>,
    ) -> Result<(Wal<D>, Recovery), OpenError> {
        if !valid_segment_bytes(options.segment_bytes) {
            return Err(OpenError::SegmentBytes { segment_bytes: options.segment_bytes });
        }
        let verified = verify(&disk)?;
        let Recovered { cursor, last_segment, spares, recovery } = recover::recover(&*disk, &id, &options, verified)?;
        let wal = Wal {
            disk,
            id,
            options,
            cursor,
            opened_at: cursor,
            first_segment: recovery.first_segment,
            last_segment,
            opened_with: (recovery.first_segment, spares),
            writer_taken: AtomicBool::new(false),
        };
        Ok((wal, recovery))
    }

    /// Assigns the next sequence number and a position to a batch, and encodes it. Does no I/O.
    ///
    /// Returns the batch and the locations of `records`, in order. After an error the log is unchanged.
    pub fn prepare(
        &mut self,
        records: Vec<Record>,
        metadata: Bytes,
    ) -> Result<(Prepared, Vec<Location>), PrepareError> {
        if metadata.len() > MAX_METADATA {
            return Err(PrepareError::MetadataTooLarge { bytes: metadata.len(), max: MAX_METADATA });
        }

        // `framed` is the size of the records on the disk. `copied` is the size of the buffer for the small parts.
        let mut framed = 0_u64;
        let mut copied = metadata.len();
        for record in &records {
            framed += FRAME as u64;
            copied += FRAME;
            for part in &record.payload {
                framed += part.len() as u64;
                if part.len() <= COPY_UP_TO {
                    copied += part.len();
                }
            }
        }
        let max = self.max_batch_bytes();
        if framed > max {
            return Err(PrepareError::TooLarge { bytes: framed, max });
        }

        let len = BATCH as u64 + metadata.len() as u64 + framed;
        let switch = self.switch_segment_if_full(format::padded(len));
        let Cursor { segment, offset, next: seq, previous, .. } = self.cursor;

        let batch = BatchHeader {
            id: self.id,
            seq,
            segment,
            offset,
            len: u32::try_from(len).expect("a batch fits into a segment, which is at most 1 GiB"),
            records: u32::try_from(records.len()).expect("a batch has fewer records than bytes"),
            metadata_len: metadata.len() as u32,
            previous,
        };
        let mut header = batch.encode();
        let mut hasher = format::batch_hasher(&header);
        hasher.update(&metadata);

        // All copied bytes share one allocation, which `split` divides into pieces.
        let mut copies = BytesMut::with_capacity(copied);
        copies.put_slice(&metadata);
        let mut pieces = Vec::with_capacity(8);
        let mut locations = Vec::with_capacity(records.len());
        let mut at = offset + (BATCH + metadata.len()) as u64;
        for record in records {
            let len = record.payload.iter().map(Bytes::len).sum::<usize>() as u32;
            let mut record_hasher = format::record_hasher(&self.id, segment, at, seq, len, record.kind);
            for part in &record.payload {
                record_hasher.update(part);
            }
            let frame = Frame { digest: *record_hasher.finalize().as_bytes(), seq, len, kind: record.kind }.encode();
            hasher.update(&frame);
            copies.put_slice(&frame);
            for part in record.payload {
                if part.len() <= COPY_UP_TO {
                    copies.put_slice(&part);
                } else {
                    pieces.push(copies.split().freeze());
                    pieces.push(part);
                }
            }
            locations.push(Location { segment, offset: at + FRAME as u64, len });
            at += FRAME as u64 + u64::from(len);
        }
        pieces.push(copies.freeze());
        assert!(at == offset + len, "batch {seq} ends at {at}, not at {offset} + {len}");

        let digest = *hasher.finalize().as_bytes();
        format::set_batch_digest(&mut header, &digest);
        let marker = SyncMarker { seq, segment, offset, len: batch.len, digest, metadata };
        self.last_segment = Some(segment);
        let marker_head = marker.encode(&self.id);
        self.cursor =
            Cursor { offset: offset + format::padded(len), next: BatchSeq(seq.0 + 1), previous: digest, ..self.cursor };
        Ok((Prepared { header, pieces, marker, marker_head, switch }, locations))
    }

    /// Moves to the next segment if `bytes` do not fit into the current one.
    fn switch_segment_if_full(&mut self, bytes: u64) -> Option<Box<SegmentSwitch>> {
        if self.cursor.end - self.cursor.offset >= bytes {
            return None;
        }
        let Cursor { segment, next, previous, .. } = self.cursor;
        let segment_bytes = self.options.segment_bytes;
        let header = SegmentHeader { id: self.id, segment: segment + 1, first: next, segment_bytes, previous };
        let seal = Seal { segment, next, last: previous };
        let end = format::seal_at(segment_bytes);
        self.cursor = Cursor { segment: segment + 1, offset: DATA_AT, end, next, previous };
        assert!(DATA_AT + bytes <= end, "a batch of {bytes} bytes does not fit into a segment of {segment_bytes}");
        Some(Box::new(SegmentSwitch { header: header.encode(), seal: seal.encode(&self.id) }))
    }

    /// Selects all segments below `segment` (see [`Location::segment`]) for compaction. Returns `None` if there are
    /// none. The segment of the last prepared batch, which holds the latest metadata, is always kept.
    ///
    /// The caller must not read from the selected segments again. It must pass the result to [`Writer::compact`] after
    /// committing all batches prepared so far, or limit it with [`Compaction::keeping`]. This call does no I/O, so
    /// until the writer has finished, a restart may still find some or all of the segments.
    pub fn compact_below(&mut self, segment: u64) -> Option<Compaction> {
        let below = segment.min(self.last_segment?);
        if below <= self.first_segment {
            return None;
        }
        self.first_segment = below;
        Some(Compaction { below })
    }

    /// Returns the lowest segment that holds records. Segments selected for compaction do not count, even if they still
    /// exist.
    pub fn first_segment(&self) -> u64 {
        self.first_segment
    }

    /// Returns the segment that new batches go to. All lower segments are full.
    pub fn active_segment(&self) -> u64 {
        self.cursor.segment
    }

    /// Returns the segment and the offset at which the last prepared batch ends.
    pub fn end(&self) -> (u64, u64) {
        (self.cursor.segment, self.cursor.offset)
    }

    /// Gives up the rest of the active segment, so that the next batch starts a new one.
    pub fn close_segment(&mut self) {
        self.cursor.end = self.cursor.offset;
    }

    /// Returns the space for batches that is left in the active segment.
    pub fn active_segment_space(&self) -> u64 {
        self.cursor.end - self.cursor.offset
    }

    /// Returns [`Options::max_batch_bytes`] for this log.
    pub fn max_batch_bytes(&self) -> u64 {
        self.options.max_batch_bytes()
    }

    /// Returns the sequence number of the next batch.
    pub fn next_seq(&self) -> BatchSeq {
        self.cursor.next
    }

    /// Returns the writer, for the WAL thread.
    ///
    /// # Panics
    /// Panics on a second call, because two writers would overwrite each other's batches.
    pub fn writer(&self) -> Writer<D> {
        assert!(!self.writer_taken.swap(true, Ordering::Relaxed), "a log has one writer");
        let (first_segment, spares) = self.opened_with.clone();
        Writer::new(Arc::clone(&self.disk), self.options, self.opened_at, first_segment, spares)
    }

    /// Returns a reader.
    pub fn reader(&self) -> Reader<D> {
        Reader::new(Arc::clone(&self.disk), self.id)
    }
}

/// Returns true if `bytes` is a valid segment size.
pub(crate) fn valid_segment_bytes(bytes: u64) -> bool {
    (MIN_SEGMENT..=MAX_SEGMENT).contains(&bytes) && bytes.is_multiple_of(BLOCK)
}

/// A request to drop the lowest segments, to be passed to [`Writer::compact`].
#[derive(Debug, PartialEq, Eq)]
pub struct Compaction {
    /// The lowest segment to keep.
    pub(crate) below: u64,
}

impl Compaction {
    /// Returns the number of the lowest segment to keep.
    pub fn first_kept(&self) -> u64 {
        self.below
    }

    /// Returns the part of this compaction that keeps `segment`.
    pub fn keeping(&self, segment: u64) -> Compaction {
        Compaction { below: self.below.min(segment) }
    }
}

/// An encoded batch with its position, to be passed to [`Writer::commit`].
pub struct Prepared {
    /// The batch header, including the digest.
    pub(crate) header: [u8; BATCH],
    /// The rest of the batch: metadata, frames and payloads.
    pub(crate) pieces: Vec<Bytes>,
    pub(crate) marker: SyncMarker,
    /// The encoded sync marker without its metadata.
    pub(crate) marker_head: [u8; format::MARKER],
    /// Set if this batch is the first of its segment.
    pub(crate) switch: Option<Box<SegmentSwitch>>,
}

/// The structures to write before the first batch of a segment.
pub(crate) struct SegmentSwitch {
    /// The header of the new segment.
    pub header: [u8; format::SEGMENT_HEADER],
    /// The seal of the previous segment.
    pub seal: [u8; format::SEAL],
}

impl Prepared {
    /// Returns the sequence number of the batch.
    pub fn seq(&self) -> BatchSeq {
        self.marker.seq
    }

    /// Returns the segment that the batch starts, if it is the first of its segment.
    pub fn started_segment(&self) -> Option<u64> {
        self.switch.as_ref().map(|_| self.marker.segment)
    }

    /// Returns the digest of the batch, which covers all records of this log up to there.
    pub fn digest(&self) -> &[u8; 32] {
        &self.marker.digest
    }

    /// Returns the size of the batch in the log, a multiple of 4 KiB.
    pub fn bytes(&self) -> u64 {
        format::padded(u64::from(self.marker.len))
    }
}

impl fmt::Debug for Prepared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SyncMarker { seq, segment, offset, .. } = self.marker;
        write!(f, "batch {seq} at byte {offset} of segment {segment}, {} bytes", self.bytes())
    }
}
