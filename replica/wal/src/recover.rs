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

use crate::disk::is_filler;
use crate::error::{Fault, IoFailure, OpenError};
use crate::format::{
    self, BATCH, BLOCK, BatchHeader, DATA_AT, DecodedHeader, Digest, RecordSpan, SEGMENT_HEADER, SEGMENT_OVERHEAD,
    SLOTS, Seal, SegmentHeader, SyncMarker, TRAILER, ZEROS, seal_at, segment_name, segment_number, slot_at,
};
use crate::gaps::{self, Gap};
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
    pub number: u64,
    /// The size of the file.
    pub len: u64,
    /// `None` for a spare segment.
    pub header: Option<SegmentHeader>,
    pub trailer: Trailer,
}

/// The seal and the sync markers at the end of a segment.
pub(crate) struct Trailer {
    /// The valid markers.
    pub markers: Vec<SyncMarker>,
    pub seal: Option<Seal>,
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

    /// Returns true if the file is shorter than its header says.
    pub fn is_short(&self) -> bool {
        self.header.is_some_and(|header| self.len < header.segment_bytes)
    }

    /// Returns the offset at which the space for batches ends, or the file if that is earlier. Without a header or a
    /// trailer, batches may reach the end of the file.
    pub fn end_of_batches(&self) -> u64 {
        let whole_blocks = self.len - self.len % BLOCK;
        let has_trailer = !self.trailer.markers.is_empty() || self.trailer.seal.is_some();
        match self.header {
            Some(header) => seal_at(header.segment_bytes).min(whole_blocks),
            None if has_trailer => seal_at(self.len).min(whole_blocks),
            None => whole_blocks,
        }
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
pub(crate) struct VerifiedLog {
    pub tail: Tail,
    pub first_segment: u64,
    pub segments: u64,
    /// Blocks with corrupt padding, markers, seals or segment headers.
    pub damaged: Vec<Mismatch>,
    /// The segments that have no file.
    pub missing: Vec<u64>,
}

/// The log, if there is one, and the sizes of the spare segments by number.
pub(crate) type Verified = (Option<VerifiedLog>, BTreeMap<u64, u64>);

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

    /// Takes a record that a search has found in the midst of damage. It is intact, but may be an imitation inside a
    /// user's value. Only [`Wal::open_damaged`](crate::Wal::open_damaged) and [`read_damaged`] report any.
    fn unproven_record(&mut self, record: RecoveredRecord) {
        self.record(record);
    }

    /// Takes a damaged place between two records. Only [`Wal::open_damaged`](crate::Wal::open_damaged) and
    /// [`read_damaged`] report any.
    fn gap(&mut self, _gap: Gap) {}

    /// Takes the place of a damaged batch, after its records and its gaps. A place that is not proven is left out.
    fn damaged_batch(&mut self, _place: crate::BatchPlace) {}
}

impl<F: FnMut(RecoveredRecord) + ?Sized> Replay for &mut F {
    fn record(&mut self, record: RecoveredRecord) {
        self(record);
    }
}

/// Makes a verified log ready for writing, or creates one. See [`crate::Wal::open`].
pub(crate) fn recover<D: Disk>(
    disk: &D,
    id: &WalId,
    options: &Options,
    (verified, spares): Verified,
) -> Result<Recovered, OpenError> {
    let Some(VerifiedLog { tail, first_segment, segments, damaged, missing }) = verified else {
        return Ok(repair::create(disk, id, options, spares)?);
    };
    // Only a compaction recycles segments. Their old contents are zeroed like a torn tail, but are not reported as one.
    let ends_in_old_contents = first_segment > 1 && !repair::has_trace_of_next_batch(disk, &tail.cursor)?;
    let zeroed = repair::finalize_tail(disk, id, &tail)?;
    let torn_tail = if ends_in_old_contents { None } else { zeroed };
    let mut repaired = Vec::new();
    for block in damaged {
        repaired.push(block.repair(disk, tail.cursor.segment)?);
    }
    gaps::fill_missing(disk, &missing)?;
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
    verify(disk, id, &mut &mut *visit).map(last_metadata)
}

/// Like [`read`], but continues past damage, as [`Wal::open_damaged`](crate::Wal::open_damaged) does.
///
/// # Errors
/// The same as for that function.
pub fn read_damaged<D: Disk>(disk: &D, id: &WalId, replay: &mut dyn Replay) -> Result<Option<Bytes>, OpenError> {
    gaps::verify(disk, id, replay).map(last_metadata)
}

fn last_metadata((log, _): Verified) -> Option<Bytes> {
    let log = log?;
    let last_batch = log.tail.recent.back()?;
    Some(last_batch.marker.metadata.clone())
}

/// Verifies the log without modifying it.
pub(crate) fn verify<D: Disk>(disk: &D, id: &WalId, replay: &mut dyn Replay) -> Result<Verified, OpenError> {
    let mut segments = inspect_segments(disk, id)?;
    let last_in_use = check_segment_sequence(&segments)?;
    let unused = segments.split_off(&(last_in_use + 1));
    let spares = unused.into_values().map(|spare| (spare.number, spare.len)).collect();
    let Some(first) = segments.values().next().and_then(|segment| segment.header) else { return Ok((None, spares)) };

    let mut scan =
        Scan { disk, id, segments: &segments, recent: VecDeque::new(), found: Vec::new(), mismatches: Vec::new() };
    // After compaction there is no predecessor to check against, so the chain starts from the lowest segment's header.
    let mut link = if first.segment == 1 { (BatchSeq(1), Digest::default()) } else { (first.first, first.previous) };
    let mut offset = DATA_AT;
    for segment in segments.values() {
        // The caller may skip a sealed segment that continues the chain, unless it is one of the last two.
        let continues = segment.header.is_some_and(|header| (header.first, header.previous) == link);
        let may_skip = continues && segment.number + 1 < last_in_use;
        if may_skip
            && let Some(seal) = &segment.trailer.seal
            && replay.skip(segment.number, &seal.last)
        {
            scan.recent.clear();
            link = (seal.next, seal.last);
        } else {
            (link, offset) = scan.segment(segment, link, &mut |record| replay.record(record))?;
        }
    }
    let (next, previous) = link;

    if first.segment > 1 && scan.recent.is_empty() {
        // Compaction always keeps the last batch, so the segment that held it was lost.
        let sequence = BatchSeq(first.first.0.saturating_sub(1).max(1));
        return Err(scan.corrupt(first.segment - 1, 0, sequence, Fault::SegmentMissing));
    }
    let synced = scan.synced();
    let damaged: Vec<Mismatch> = scan.mismatches.into_iter().filter(|mismatch| mismatch.is_damage(synced)).collect();

    // The evidence of more batches may have been damaged together with the first of them.
    let last_segment = &segments[&last_in_use];
    let has_damaged_metadata = damaged.iter().any(|mismatch| mismatch.segment() == last_in_use);
    let is_later = |batch: &VerifiedBatch| batch.header.seq > next;
    if may_hide_marker(disk, last_segment, offset, next, &previous)?
        || (has_damaged_metadata && find_later_batch(disk, id, last_segment, offset, is_later)?.is_some())
    {
        return Err(OpenError::Corrupt { segment: last_in_use, offset, sequence: next, fault: Fault::EndUnknown });
    }

    let recent = scan.recent;
    let active = segments.last_key_value().and_then(|(_, segment)| segment.header).expect("the segment is in use");
    let cursor = Cursor { segment: active.segment, offset, end: seal_at(active.segment_bytes), next, previous };
    let before = segments.get(&(active.segment - 1)).and_then(|segment| segment.header);
    let tail = Tail { cursor, header: active, before, recent };
    let segments = segments.len() as u64;
    Ok((Some(VerifiedLog { tail, first_segment: first.segment, segments, damaged, missing: Vec::new() }), spares))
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

/// Reads the header and trailer of one segment from the device.
pub(crate) fn read_segment<D: Disk>(disk: &D, id: &WalId, number: u64) -> Result<Segment, OpenError> {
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
        DecodedHeader::Valid(header) if header.segment == number || planted!("past-believed") => Some(header),
        // A header with another number is left over in a recycled segment that is still a spare.
        DecodedHeader::Valid(_) | DecodedHeader::Invalid => None,
    };
    let trailer = read_trailer(disk, id, number, len, header.as_ref())?;
    Ok(Segment { number, len, header, trailer })
}

/// Like [`read_segment`], and checks that the header, the trailer and the file's size are consistent.
pub(crate) fn inspect_segment<D: Disk>(disk: &D, id: &WalId, number: u64) -> Result<Segment, OpenError> {
    let segment = read_segment(disk, id, number)?;
    let len = segment.len;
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
            if let Some(first) = first_batch_of(disk, id, &segment)? {
                return corrupt(first, Fault::SegmentHeader);
            }
        }
    }
    Ok(segment)
}

/// Returns an early batch of a segment without a header, if its trailer or its first batch shows that it is in use.
pub(crate) fn first_batch_of<D: Disk>(disk: &D, id: &WalId, segment: &Segment) -> Result<Option<BatchSeq>, IoFailure> {
    let marked = segment.trailer.markers.iter().map(|marker| marker.seq).min();
    if let Some(batch) = marked.or(segment.trailer.seal.map(|seal| seal.next)) {
        return Ok(Some(batch));
    }
    let first = read_batch(disk, id, segment.number, DATA_AT, segment.len, None, &mut Vec::new())?;
    Ok(first.map(|first| first.header.seq))
}

/// Finds the first valid batch of a segment that lies after `offset` and `is_wanted`.
pub(crate) fn find_later_batch<D: Disk>(
    disk: &D,
    id: &WalId,
    segment: &Segment,
    offset: u64,
    is_wanted: impl Fn(&VerifiedBatch) -> bool,
) -> Result<Option<VerifiedBatch>, IoFailure> {
    let end = segment.end_of_batches();
    let mut found = Vec::new();
    for offset in (offset + BLOCK..end).step_by(BLOCK as usize) {
        let read = read_batch(disk, id, segment.number, offset, end, None, &mut found)?;
        if let Some(batch) = read
            && is_wanted(&batch)
        {
            return Ok(Some(batch));
        }
    }
    Ok(None)
}

/// Returns true if batch `next` may have been synced at `offset` of the last segment, although it is invalid and has no
/// valid sync marker. That takes damage to its slot, and some sign that the batch or its marker was written.
pub(crate) fn may_hide_marker<D: Disk>(
    disk: &D,
    segment: &Segment,
    offset: u64,
    next: BatchSeq,
    previous: &Digest,
) -> Result<bool, IoFailure> {
    let end = segment.end_of_batches();
    let slot = segment.trailer.block(slot_at(0, next));
    // The slot shows no damage if it holds a valid marker, the start of its previous one, or nothing.
    let holds_marker = segment.trailer.markers.iter().any(|marker| marker.seq.0 % SLOTS == next.0 % SLOTS);
    let holds_earlier_marker = SyncMarker::begins(slot, BatchSeq(next.0.wrapping_sub(SLOTS)));
    let is_slot_intact = holds_marker || holds_earlier_marker || slot == ZEROS;
    if offset >= end || is_slot_intact {
        return Ok(false);
    }
    // A marker is written only after its batch is durable, so even the start of one is evidence.
    if SyncMarker::begins(slot, next) {
        return Ok(true);
    }

    let name = segment_name(segment.number);
    let mut block = [0; BLOCK as usize];
    disk.read_lossy(&name, offset, &mut block).map_err(IoFailure::of("read", &name))?;
    let head = block.first_chunk().expect("a block holds a batch header");
    let is_slot_unreadable = is_filler(slot);
    Ok(format::resembles_batch(head, next, segment.number, previous) || (is_slot_unreadable && block != ZEROS))
}

/// Adds a batch to the most recent ones, and drops what recovery no longer needs of the others.
pub(crate) fn remember(recent: &mut VecDeque<RecentBatch>, batch: RecentBatch) {
    recent.push_back(batch);
    if recent.len() > SLOTS as usize {
        recent.pop_front();
    }
    if let Some(old) = recent.len().checked_sub(REWRITTEN + 1) {
        recent[old].bytes = Bytes::new();
    }
}

/// Reads the trailer of a segment. Its position follows from the header or, without one, from the file size `len`.
fn read_trailer<D: Disk>(
    disk: &D,
    id: &WalId,
    number: u64,
    len: u64,
    header: Option<&SegmentHeader>,
) -> Result<Trailer, IoFailure> {
    let size = header.map_or(len, |header| header.segment_bytes);
    if !(SEGMENT_OVERHEAD..=len).contains(&size) {
        return Ok(Trailer { markers: Vec::new(), seal: None, bytes: Vec::new() });
    }
    let file = segment_name(number);
    let mut bytes = vec![0; TRAILER as usize];
    disk.read_lossy(&file, seal_at(size), &mut bytes).map_err(IoFailure::of("read", &file))?;
    let marker_in = |slot| {
        let slot_offset = slot_at(0, BatchSeq(slot)) as usize;
        SyncMarker::decode(&bytes[slot_offset..], id, number, slot)
    };
    let markers = (0..SLOTS).filter_map(marker_in).collect();
    Ok(Trailer { markers, seal: Seal::decode(&bytes, id, number), bytes })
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

    // A seal is written only after the header of the next segment is durable.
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
    /// `link` is the expected sequence number and the previous digest. Returns the same pair for the end of the
    /// segment, and the offset of that end.
    fn segment(
        &mut self,
        segment: &Segment,
        link: (BatchSeq, Digest),
        visit: &mut dyn FnMut(RecoveredRecord),
    ) -> Result<((BatchSeq, Digest), u64), OpenError> {
        let number = segment.number;
        let header = segment.header.expect("the segment is in use");
        let (next, previous) = link;
        if (header.first, header.previous) != link {
            let fault = if header.first > next {
                Fault::Continued(header.first)
            } else {
                Fault::Contradiction("the segment header does not match the end of the previous segment")
            };
            return Err(self.corrupt(number, 0, next, fault));
        }

        let mut position = ScanPosition { next, previous, offset: DATA_AT };
        while self.advance(&header, &mut position, visit)? {}
        self.check_chain_end(segment, position.next, &position.previous, position.offset)?;

        // The trailer should hold the markers of the segment's last batches, and a seal if the log continues.
        let markers = self.recent.iter().map(|recent| &recent.marker).filter(|marker| marker.segment == number);
        self.mismatches.extend(markers.filter_map(|marker| Mismatch::marker(&header, &segment.trailer, marker)));
        if self.segments.contains_key(&(number + 1)) {
            let seal = Seal { segment: number, next: position.next, last: position.previous };
            if let Some(mismatch) = Mismatch::seal(&header, &segment.trailer, seal) {
                self.mismatches.push(mismatch);
            }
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
        let end = seal_at(header.segment_bytes);
        let expected = Some((next, &previous));
        let read = read_batch(self.disk, self.id, header.segment, offset, end, expected, &mut self.found)?;
        let Some(batch) = read else { return Ok(false) };

        for span in &self.found {
            visit(batch.record(span));
        }
        if let Some(mismatch) = Mismatch::padding(&batch) {
            self.mismatches.push(mismatch);
        }
        let offset = offset + format::padded(batch.bytes.len() as u64);
        *position = ScanPosition { next: BatchSeq(next.0.saturating_add(1)), previous: batch.digest, offset };
        remember(&mut self.recent, batch.into());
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
        let corrupt = |fault| Err(self.corrupt(number, at, next, fault));

        let last_marked = segment.trailer.markers.iter().map(|marker| marker.seq).max();
        if let Some(later) = last_marked
            && later >= next
            && !planted!("damage-is-the-end")
        {
            return corrupt(Fault::SyncMarker(later));
        }
        let contradicts_batch = |marker: &SyncMarker| {
            self.recent.iter().any(|recent| recent.marker.seq == marker.seq && recent.marker != *marker)
        };
        if segment.trailer.markers.iter().any(contradicts_batch) {
            return corrupt(Fault::Contradiction("a sync marker does not match its batch"));
        }

        if let Some(seal) = &segment.trailer.seal {
            if seal.next > next {
                return corrupt(Fault::Continued(seal.next));
            }
            if seal.next < next || seal.last != *previous {
                return corrupt(Fault::Contradiction("the seal does not match the last batch"));
            }
        }

        // `Scan::segment` compares the next segment's header in full. A seal without a next segment was rejected
        // earlier.
        let next_header = self.segments.get(&(number + 1)).and_then(|segment| segment.header);
        match next_header {
            Some(header) if header.first > next => corrupt(Fault::Continued(header.first)),
            // An unreadable seal could hide that the next segment is missing.
            None if is_filler(segment.trailer.block(0)) => corrupt(Fault::Unreadable),
            Some(_) | None => Ok(()),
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

impl From<VerifiedBatch> for RecentBatch {
    fn from(VerifiedBatch { header, bytes, padding: _, digest }: VerifiedBatch) -> Self {
        // Copy the metadata, or it would keep the whole batch in memory.
        let metadata = Bytes::copy_from_slice(&bytes[BATCH..BATCH + header.metadata_len as usize]);
        let BatchHeader { seq, segment, offset, len, .. } = header;
        RecentBatch { marker: SyncMarker { seq, segment, offset, len, digest, metadata }, bytes }
    }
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

    // The first block holds the header, which says how much more there is to read.
    let name = segment_name(segment);
    let mut bytes = BytesMut::zeroed(BLOCK as usize);
    disk.read_lossy(&name, offset, &mut bytes).map_err(IoFailure::of("read", &name))?;
    let Some(header) = BatchHeader::decode(&bytes, id, segment, offset) else { return Ok(None) };
    let is_expected = expected.is_none_or(|expected| expected == (header.seq, &header.previous));
    if !is_expected || format::padded(u64::from(header.len)) > space {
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
