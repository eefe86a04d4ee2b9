//! The reading half of recovery: verifies the log and distinguishes a torn tail from corruption.
//!
//! Recovery first reads the header and trailer of every segment and checks that no segment is missing. It then follows
//! the chain of batches. Where the chain ends in a segment, it looks for evidence that more batches were durable. Only
//! after the whole log has been verified does [`repair`] write anything.
//!
//! Any byte read here may be corrupt, belong to another log or be left over in a recycled segment. Nothing is used
//! before it is verified, and a contradiction is an error, never a panic.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};

use crate::error::{Fault, IoFailure, OpenError};
use crate::format::{
    self, BATCH, BLOCK, BatchHeader, DATA_AT, DecodedHeader, Digest, RecordSpan, SEGMENT_HEADER, SEGMENT_OVERHEAD,
    SLOTS, Seal, SegmentHeader, SyncMarker, TRAILER, ZEROS, seal_at, segment_name, segment_number, slot_at,
};
use crate::metadata_corruption::Mismatch;
use crate::repair::{self, Tail};
use crate::wal::{Cursor, valid_segment_bytes};
use crate::{BatchSeq, Disk, Location, Options, RecoveredRecord, Recovery, WalId};

/// The number of batches at the end of the log that recovery rewrites.
const REWRITTEN: usize = 2;

/// A verified batch near the end of the log.
pub(crate) struct RecentBatch {
    /// The sync marker that the batch should have.
    pub marker: SyncMarker,
    /// The batch without padding. Empty except for the last [`REWRITTEN`] batches.
    pub bytes: Bytes,
}

/// The header and trailer of a segment file.
pub(crate) struct Segment {
    number: u64,
    /// The size of the file.
    len: u64,
    /// `None` for a spare segment.
    pub header: Option<SegmentHeader>,
    pub trailer: Trailer,
}

/// The seal and the sync markers at the end of a segment.
pub(crate) struct Trailer {
    /// The valid markers.
    pub markers: Vec<SyncMarker>,
    pub seal: Option<Seal>,
    /// True if part of the trailer is unreadable.
    unreadable: bool,
    /// The raw trailer. Empty if the file is too short.
    bytes: Vec<u8>,
}

impl Trailer {
    /// Returns the block at offset `at` of the trailer. The segment must be in use.
    pub fn block(&self, at: u64) -> &[u8] {
        &self.bytes[at as usize..][..BLOCK as usize]
    }
}

impl Segment {
    /// Returns true if the segment has been written to under its current number.
    pub fn is_in_use(&self) -> bool {
        self.header.is_some()
    }
}

/// The result of [`recover`].
pub(crate) struct Recovered {
    /// The end of the log.
    pub cursor: Cursor,
    /// The segment of the last batch.
    pub last_segment: Option<u64>,
    /// The numbers of the spare segments.
    pub spares: BTreeSet<u64>,
    pub recovery: Recovery,
}

/// A log that passed verification.
struct VerifiedLog {
    tail: Tail,
    first_segment: u64,
    segments: u64,
    /// Blocks with corrupt padding, markers or seals.
    damaged: Vec<Mismatch>,
}

/// Receives the contents of a log that is being opened, in order.
pub trait Replay {
    /// Takes the next record.
    fn record(&mut self, record: RecoveredRecord);

    /// Returns true if the caller knows the records of a full segment, so that recovery need not read them. `digest`
    /// identifies its contents, as [`SegmentCheck::digest`](crate::SegmentCheck::digest) does.
    ///
    /// Recovery then finds no damage to those records. It always reads the last two segments.
    fn skip(&mut self, _segment: u64, _digest: &[u8; 32]) -> bool {
        false
    }
}

impl<F: FnMut(RecoveredRecord) + ?Sized> Replay for &mut F {
    fn record(&mut self, record: RecoveredRecord) {
        self(record);
    }
}

/// Verifies and repairs the log. See [`crate::Wal::open`].
pub(crate) fn recover<D: Disk>(
    disk: &D,
    id: &WalId,
    options: &Options,
    replay: &mut dyn Replay,
) -> Result<Recovered, OpenError> {
    let (verified, spares) = verify(disk, id, replay)?;
    let Some(VerifiedLog { tail, first_segment, segments, damaged }) = verified else {
        return Ok(repair::create(disk, id, options, spares)?);
    };
    // Only a compaction recycles segments.
    let ends_in_old_contents = first_segment > 1 && !repair::has_trace_of_next_batch(disk, &tail.cursor)?;
    let torn_tail = repair::finalize_tail(disk, id, &tail)?.filter(|_| !ends_in_old_contents);
    let repaired =
        damaged.into_iter().map(|block| block.repair(disk, tail.cursor.segment)).collect::<Result<_, _>>()?;
    let spares = repair::spares(disk, options, spares)?;
    let last = tail.recent.back().map(|recent| &recent.marker);
    let recovery = Recovery {
        last: last.map(|last| last.seq),
        metadata: last.map(|last| last.metadata.clone()),
        torn_tail,
        repaired,
        created: false,
        first_segment,
        segments,
    };
    Ok(Recovered { cursor: tail.cursor, last_segment: last.map(|last| last.segment), spares, recovery })
}

/// Calls `visit` for each record in order, without modifying the log. Returns the metadata of the last batch.
///
/// This is for tools that inspect a log. Unlike with [`Wal::open`](crate::Wal::open), the visited records are not
/// guaranteed to be durable.
///
/// # Errors
/// The same as for [`Wal::open`](crate::Wal::open). The caller must then discard the visited records.
pub fn read<D: Disk>(disk: &D, id: &WalId, visit: &mut dyn FnMut(RecoveredRecord)) -> Result<Option<Bytes>, OpenError> {
    let (verified, _) = verify(disk, id, &mut &mut *visit)?;
    Ok(verified.and_then(|verified| Some(verified.tail.recent.back()?.marker.metadata.clone())))
}

/// Verifies the log without modifying it. Returns the log, if there is one, and the sizes of the spare segments by
/// number.
fn verify<D: Disk>(
    disk: &D,
    id: &WalId,
    replay: &mut dyn Replay,
) -> Result<(Option<VerifiedLog>, BTreeMap<u64, u64>), OpenError> {
    let mut segments = inspect_segments(disk, id)?;
    let last_in_use = check_segment_sequence(&segments)?;
    let spares = segments.split_off(&(last_in_use + 1)).into_values().map(|spare| (spare.number, spare.len)).collect();
    let Some(first) = segments.values().next().and_then(|segment| segment.header) else { return Ok((None, spares)) };

    let mut scan =
        Scan { disk, id, segments: &segments, recent: VecDeque::new(), found: Vec::new(), mismatches: Vec::new() };
    // After compaction there is no predecessor to check against, so the chain starts from the lowest segment's header.
    let mut at = if first.segment == 1 { (BatchSeq(1), Digest::default()) } else { (first.first, first.previous) };
    let mut offset = DATA_AT;
    for segment in segments.values() {
        let continues = segment.header.is_some_and(|header| (header.first, header.previous) == at);
        let seal = segment.trailer.seal.as_ref().filter(|_| continues && segment.number + 1 < last_in_use);
        match seal.filter(|seal| replay.skip(segment.number, &seal.last)) {
            Some(seal) => {
                scan.recent.clear();
                at = (seal.next, seal.last);
            }
            None => (at, offset) = scan.segment(segment, at, &mut |record| replay.record(record))?,
        }
    }
    let (next, previous) = at;
    if first.segment > 1 && scan.recent.is_empty() {
        // Compaction always keeps the last batch, so the segment that held it was lost.
        let sequence = BatchSeq(first.first.0.saturating_sub(1).max(1));
        return Err(scan.corrupt(first.segment - 1, 0, sequence, Fault::SegmentMissing));
    }
    let synced = scan.synced();
    let damaged = scan.mismatches.into_iter().filter(|mismatch| mismatch.is_damage(synced)).collect();
    let recent = scan.recent;
    let active = segments.last_key_value().and_then(|(_, segment)| segment.header).expect("the segment is in use");
    let cursor = Cursor { segment: active.segment, offset, end: seal_at(active.segment_bytes), next, previous };
    let before = segments.get(&(active.segment - 1)).and_then(|segment| segment.header);
    let tail = Tail { cursor, header: active, before, recent };
    Ok((Some(VerifiedLog { tail, first_segment: first.segment, segments: segments.len() as u64, damaged }), spares))
}

/// Reads the header and trailer of every segment from the device.
pub(crate) fn inspect_segments<D: Disk>(disk: &D, id: &WalId) -> Result<BTreeMap<u64, Segment>, OpenError> {
    let names = disk.list().map_err(IoFailure::of("list", "the data directory"))?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment_number(name)).collect();
    numbers.sort_unstable();
    let mut segments = BTreeMap::new();
    for number in numbers {
        segments.insert(number, inspect_segment(disk, id, number)?);
    }
    Ok(segments)
}

/// Reads the header and trailer of one segment from the device, and checks that they are consistent.
pub(crate) fn inspect_segment<D: Disk>(disk: &D, id: &WalId, number: u64) -> Result<Segment, OpenError> {
    let file = segment_name(number);
    if !planted!("cache-believed") {
        disk.drop_cache(&file).map_err(IoFailure::of("drop the cache of", &file))?;
    }
    let len = disk.len(&file).map_err(IoFailure::of("read the size of", &file))?;
    let mut head = [0; SEGMENT_HEADER];
    let available = len.min(SEGMENT_HEADER as u64) as usize;
    disk.read_lossy(&file, 0, &mut head[..available]).map_err(IoFailure::of("read", &file))?;
    let header = match SegmentHeader::decode(&head) {
        DecodedHeader::Newer(version) => {
            return Err(OpenError::NewerFormat { file, version, supported: format::VERSION });
        }
        DecodedHeader::Valid(header) if header.id != *id => {
            return Err(OpenError::Foreign { file, found: header.id, expected: *id });
        }
        // A header with another number is left over in a recycled segment that is still a spare.
        DecodedHeader::Valid(header) => (header.segment == number || planted!("past-believed")).then_some(header),
        DecodedHeader::Invalid => None,
    };
    let trailer = read_trailer(disk, id, number, len, header.as_ref())?;
    let segment = Segment { number, len, header, trailer };

    let corrupt = |sequence, fault| Err(OpenError::Corrupt { segment: number, offset: 0, sequence, fault });
    match &segment.header {
        Some(header) if !valid_segment_bytes(header.segment_bytes) => {
            return corrupt(header.first, Fault::Contradiction("the segment header has an invalid size"));
        }
        Some(header) if len < header.segment_bytes => {
            return corrupt(header.first, Fault::SegmentShort { len, expected: header.segment_bytes });
        }
        Some(_) => {}
        // A header is durable before anything else is written to its segment. If there is other valid data, the header
        // was lost.
        None => {
            let first = segment.trailer.markers.iter().map(|marker| marker.seq).min();
            let first = first.or(segment.trailer.seal.as_ref().map(|seal| seal.next));
            let first = match first {
                Some(first) => Some(first),
                None => read_batch(disk, id, number, DATA_AT, len, None, &mut Vec::new())?.map(|read| read.header.seq),
            };
            if let Some(first) = first {
                return corrupt(first, Fault::SegmentHeader);
            }
        }
    }
    Ok(segment)
}

/// Reads the trailer of a segment. Its position follows from the header or, without one, from the file size `len`.
pub(crate) fn read_trailer<D: Disk>(
    disk: &D,
    id: &WalId,
    number: u64,
    len: u64,
    header: Option<&SegmentHeader>,
) -> Result<Trailer, IoFailure> {
    let size = header.map_or(len, |header| header.segment_bytes);
    if !(SEGMENT_OVERHEAD..=len).contains(&size) {
        return Ok(Trailer { markers: Vec::new(), seal: None, unreadable: false, bytes: Vec::new() });
    }
    let file = segment_name(number);
    let mut bytes = vec![0; TRAILER as usize];
    let unreadable = disk.read_lossy(&file, seal_at(size), &mut bytes).map_err(IoFailure::of("read", &file))?;
    let slot = |slot| SyncMarker::decode(&bytes[slot_at(0, BatchSeq(slot)) as usize..], id, number, slot);
    let markers = (0..SLOTS).filter_map(slot).collect();
    Ok(Trailer { markers, seal: Seal::decode(&bytes, id, number), unreadable, bytes })
}

/// Returns the number of the last segment in use, or 0 if there is none. Fails if a segment is missing or has lost its
/// header.
fn check_segment_sequence(segments: &BTreeMap<u64, Segment>) -> Result<u64, OpenError> {
    let Some((last, _)) = segments.iter().rfind(|(_, segment)| segment.header.is_some()) else { return Ok(0) };
    let mut sequence = BatchSeq(1);
    // Spares have higher numbers than the segments in use, so a lower file without a header has lost it.
    let first = segments.first_key_value().map_or(1, |(first, _)| *first);
    for number in first..=*last {
        let fault = match segments.get(&number) {
            Some(Segment { header: Some(header), trailer: Trailer { seal, .. }, .. }) => {
                // Needed only for the error message if the next segment is missing.
                sequence = seal.as_ref().map_or(header.first, |seal| seal.next);
                continue;
            }
            Some(_) => Fault::SegmentHeader,
            None => Fault::SegmentMissing,
        };
        return Err(OpenError::Corrupt { segment: number, offset: 0, sequence, fault });
    }
    if let Some(seal) = &segments[last].trailer.seal {
        let segment = last + 1;
        let fault = if segments.contains_key(&segment) { Fault::SegmentHeader } else { Fault::SegmentMissing };
        return Err(OpenError::Corrupt { segment, offset: 0, sequence: seal.next, fault });
    }
    Ok(*last)
}

/// A scan along the chain of batches.
pub(crate) struct Scan<'a, D> {
    pub disk: &'a D,
    pub id: &'a WalId,
    pub segments: &'a BTreeMap<u64, Segment>,
    /// The most recent batches, at most [`SLOTS`].
    pub recent: VecDeque<RecentBatch>,
    /// The records of the current batch.
    pub found: Vec<RecordSpan>,
    /// Blocks with unexpected padding, markers or seals.
    pub mismatches: Vec<Mismatch>,
}

/// The position of a scan within a segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScanPosition {
    /// The expected sequence number.
    pub next: BatchSeq,
    /// The digest of the previous batch.
    pub previous: Digest,
    /// The offset of the expected batch.
    pub offset: u64,
}

impl<D: Disk> Scan<'_, D> {
    /// Visits the batches of a segment and checks that none is missing at its end.
    ///
    /// `at` is the expected sequence number and the previous digest. Returns the same pair for the end of the segment,
    /// and the offset of that end.
    fn segment(
        &mut self,
        segment: &Segment,
        at: (BatchSeq, Digest),
        visit: &mut dyn FnMut(RecoveredRecord),
    ) -> Result<((BatchSeq, Digest), u64), OpenError> {
        let (number, header) = (segment.number, segment.header.expect("the segment is in use"));
        if (header.first, header.previous) != at {
            let next = at.0;
            let fault = if header.first > next {
                Fault::Continued(header.first)
            } else {
                Fault::Contradiction("the segment header does not match the end of the previous segment")
            };
            return Err(self.corrupt(number, 0, next, fault));
        }
        let mut position = ScanPosition { next: at.0, previous: at.1, offset: DATA_AT };
        while self.advance(&header, &mut position, visit)? {}
        self.check_chain_end(segment, position.next, &position.previous, position.offset)?;
        let last = self.recent.iter().map(|recent| &recent.marker).filter(|marker| marker.segment == number);
        self.mismatches.extend(last.filter_map(|marker| Mismatch::marker(&header, &segment.trailer, marker)));
        if self.segments.contains_key(&(number + 1)) {
            let seal = Seal { segment: number, next: position.next, last: position.previous };
            self.mismatches.extend(Mismatch::seal(&header, &segment.trailer, seal));
        }
        Ok(((position.next, position.previous), position.offset))
    }

    /// Returns the last batch whose sync is known to have returned. The proof is its own marker or the existence of a
    /// later batch.
    fn synced(&self) -> BatchSeq {
        let Some(RecentBatch { marker: last, .. }) = self.recent.back() else { return BatchSeq(0) };
        let has_marker = self.segments[&last.segment].trailer.markers.contains(last);
        if has_marker { last.seq } else { BatchSeq(last.seq.0.saturating_sub(1)) }
    }

    /// Visits the next batch. Returns false if there is no valid batch at this position.
    pub fn advance(
        &mut self,
        header: &SegmentHeader,
        position: &mut ScanPosition,
        visit: &mut dyn FnMut(RecoveredRecord),
    ) -> Result<bool, IoFailure> {
        let ScanPosition { next, previous, offset } = *position;
        let (end, expected) = (seal_at(header.segment_bytes), Some((next, &previous)));
        let read = read_batch(self.disk, self.id, header.segment, offset, end, expected, &mut self.found)?;
        let Some(read) = read else { return Ok(false) };
        self.found.iter().for_each(|span| visit(read.record(span)));
        self.mismatches.extend(Mismatch::padding(&read));
        let offset = offset + format::padded(read.bytes.len() as u64);
        *position = ScanPosition { next: BatchSeq(next.0.saturating_add(1)), previous: read.digest, offset };
        self.keep(read);
        Ok(true)
    }

    /// Checks that a segment's chain of batches may end before batch `next`, at offset `at`. Fails if a sync marker,
    /// the seal or the next segment's header shows that batch `next` was durable.
    pub fn check_chain_end(
        &self,
        segment: &Segment,
        next: BatchSeq,
        previous: &Digest,
        at: u64,
    ) -> Result<(), OpenError> {
        let number = segment.number;
        let last_marked = segment.trailer.markers.iter().map(|marker| marker.seq).max();
        let last_marked = last_marked.filter(|_| !planted!("damage-is-the-end"));
        if let Some(later) = last_marked.filter(|seq| *seq >= next) {
            return Err(self.corrupt(number, at, next, Fault::SyncMarker(later)));
        }
        let contradicted =
            segment.trailer.markers.iter().any(|marker| {
                self.recent.iter().any(|recent| recent.marker.seq == marker.seq && recent.marker != *marker)
            });
        if contradicted {
            return Err(self.corrupt(number, at, next, Fault::Contradiction("a sync marker does not match its batch")));
        }
        // `Scan::segment` compares the next segment's header in full. A seal without a next segment was rejected
        // earlier.
        match &segment.trailer.seal {
            Some(seal) if seal.next > next => Err(self.corrupt(number, at, next, Fault::Continued(seal.next))),
            Some(seal) if seal.next < next || seal.last != *previous => {
                Err(self.corrupt(number, at, next, Fault::Contradiction("the seal does not match the last batch")))
            }
            Some(_) | None => match self.segments.get(&(number + 1)).and_then(|segment| segment.header) {
                Some(header) if header.first > next => {
                    Err(self.corrupt(number, at, next, Fault::Continued(header.first)))
                }
                // The unreadable part of the trailer may hold the very evidence that more batches were durable.
                None if segment.trailer.unreadable && self.may_continue(segment, at, next)? => {
                    Err(self.corrupt(number, at, next, Fault::Unreadable))
                }
                Some(_) | None => Ok(()),
            },
        }
    }

    /// Returns true if unreadable blocks could hide a continuation of the log after offset `at`. An unreadable seal
    /// could hide a next segment. An unreadable slot could hide batch `next`, unless the space for that batch is still
    /// zero.
    fn may_continue(&self, segment: &Segment, at: u64, next: BatchSeq) -> Result<bool, IoFailure> {
        let name = segment_name(segment.number);
        let end = segment.header.map_or(segment.len, |header| seal_at(header.segment_bytes));
        let read = |offset| {
            let mut bytes = vec![0; BLOCK as usize];
            let unreadable = self.disk.read_lossy(&name, offset, &mut bytes).map_err(IoFailure::of("read", &name))?;
            Ok::<_, IoFailure>((unreadable, bytes != ZEROS))
        };
        let (seal_unreadable, _) = read(end)?;
        let (slot_unreadable, _) = read(slot_at(end, next))?;
        Ok(seal_unreadable || (slot_unreadable && at < end && read(at)?.1))
    }

    fn keep(&mut self, read: VerifiedBatch) {
        let VerifiedBatch { header, bytes, padding: _, digest } = read;
        // Copy the metadata, or it would keep the whole batch in memory.
        let metadata = Bytes::copy_from_slice(&bytes[BATCH..BATCH + header.metadata_len as usize]);
        let BatchHeader { seq, segment, offset, len, .. } = header;
        let marker = SyncMarker { seq, segment, offset, len, digest, metadata };
        self.recent.push_back(RecentBatch { marker, bytes });
        if self.recent.len() > SLOTS as usize {
            self.recent.pop_front();
        }
        if let Some(old) = self.recent.len().checked_sub(REWRITTEN + 1) {
            self.recent[old].bytes = Bytes::new();
        }
    }

    fn corrupt(&self, segment: u64, offset: u64, sequence: BatchSeq, fault: Fault) -> OpenError {
        OpenError::Corrupt { segment, offset, sequence, fault }
    }
}

/// A verified batch.
pub(crate) struct VerifiedBatch {
    pub header: BatchHeader,
    /// The batch without padding.
    pub bytes: Bytes,
    /// The rest of the batch's last block.
    pub padding: BytesMut,
    pub digest: Digest,
}

impl VerifiedBatch {
    pub fn record(&self, &RecordSpan { kind, start, len }: &RecordSpan) -> RecoveredRecord {
        let BatchHeader { seq, segment, offset, .. } = self.header;
        let location = Location { segment, offset: offset + start as u64, len };
        RecoveredRecord { seq, kind, location, payload: self.bytes.slice(start..start + len as usize) }
    }
}

/// Reads the batch at `offset`. Returns `None` unless it is valid, ends by offset `end`, and has the `expected`
/// sequence number and previous digest.
pub(crate) fn read_batch<D: Disk>(
    disk: &D,
    id: &WalId,
    segment: u64,
    offset: u64,
    end: u64,
    expected: Option<(BatchSeq, &Digest)>,
    found: &mut Vec<RecordSpan>,
) -> Result<Option<VerifiedBatch>, IoFailure> {
    let space = end.saturating_sub(offset);
    if space < BLOCK {
        return Ok(None);
    }
    let name = segment_name(segment);
    let mut bytes = BytesMut::zeroed(BLOCK as usize);
    disk.read_lossy(&name, offset, &mut bytes).map_err(IoFailure::of("read", &name))?;
    let Some(header) = BatchHeader::decode(&bytes, id, segment, offset) else { return Ok(None) };
    let next = expected.is_none_or(|expected| expected == (header.seq, &header.previous));
    if !next || format::padded(u64::from(header.len)) > space {
        return Ok(None);
    }
    let len = header.len as usize;
    let available = bytes.len();
    bytes.resize(format::padded(len as u64) as usize, 0);
    if available < len {
        disk.read_lossy(&name, offset + available as u64, &mut bytes[available..])
            .map_err(IoFailure::of("read", &name))?;
    }
    let padding = bytes.split_off(len);
    let digest = format::check_batch(&header, &bytes, found);
    Ok(digest.map(|digest| VerifiedBatch { header, bytes: bytes.freeze(), padding, digest }))
}
