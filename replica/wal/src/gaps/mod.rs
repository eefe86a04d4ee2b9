//! Reads a corrupt log past its damage, so that every intact record stays usable.
//!
//! Ordinary recovery follows the chain of batches, and fails where that chain breaks. This scan instead reports a
//! [`Gap`], searches for the next valid batch, and continues there. It also takes the intact records out of the damaged
//! batches ([`records`]). The damaged bytes stay where they are until their segment is compacted, and new batches are
//! appended as usual.
//!
//! For example, one bit has flipped in the second record of batch 8:
//!
//! ```text
//! on the disk     [ 7: a ] [ 8: b ✗ d ] [ 9: e ]
//! replayed as       a        b Gap d      e
//! ```
//!
//! The search passes over users' data, which could imitate a batch or a record, because no digest has a key. What
//! follows a gap is therefore *proven* only if a chain of digests ties it to the damaged batch, or to a sync marker or
//! the next segment's header. All else is reported as [unproven](Replay::unproven_record), and never ends the log.
//!
//! One kind of damage remains an error: the loss of the log's *end*, when neither the last batch nor its sync marker
//! says how far the log reached. The caller must then [truncate](crate::truncate_at) the log.

mod records;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::correction::correct_segment_header;
use crate::disk::is_filler;
use crate::error::{Fault, IoFailure, OpenError};
use crate::format::{
    self, BatchHeader, DATA_AT, Digest, RecordSpan, SegmentHeader, SyncMarker, seal_at, segment_name, segment_number,
};
use crate::metadata_corruption::Mismatch;
use crate::recover::{
    RecentBatch, Replay, Segment, Verified, VerifiedBatch, VerifiedLog, find_later_batch, first_batch_of,
    may_hide_marker, read_batch, read_segment, remember,
};
use crate::repair::Tail;
use crate::wal::{Cursor, valid_segment_bytes};
use crate::{BatchSeq, Disk, WalId};

/// A damaged place in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The number of the segment.
    pub segment: u64,
    /// The offset in the segment file at which the damage was noticed.
    pub offset: u64,
    /// The records that the damage has cost.
    pub loss: Loss,
}

/// What a [`Gap`] has cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Only a header or the metadata of a batch is damaged.
    Nothing,
    /// Exactly one record of this kind is lost.
    Record {
        /// The type tag that the record was written with.
        kind: u8,
    },
    /// Any number of records may be lost.
    Unknown,
}

/// The batch that continues the chain: its sequence number, and the digest of its predecessor.
type Link = (BatchSeq, Digest);

/// Reads the log without modifying it.
pub(crate) fn verify<D: Disk>(disk: &D, id: &WalId, replay: &mut dyn Replay) -> Result<Verified, OpenError> {
    let (mut segments, mut spares) = find_segments(disk, id)?;
    let corrected = take_empty_last_segment(disk, id, &mut segments, &mut spares)?;
    let Some((&first_segment, _)) = segments.first_key_value() else { return Ok((None, spares)) };
    let (&last_segment, active) = segments.last_key_value().expect("there is a first segment");

    let mut scan = GapScan {
        disk,
        id,
        replay,
        link: None,
        offset: DATA_AT,
        is_proven: true,
        recent: VecDeque::new(),
        found: Vec::new(),
        last_valid_end: (first_segment, 0),
        headers: BTreeMap::new(),
        known_batches: segments.values().filter_map(|segment| Some((segment.number, known_batch(segment)?))).collect(),
    };
    let mut missing = Vec::new();
    for number in first_segment..=last_segment {
        match segments.get(&number) {
            Some(segment) => scan.segment(segment, segments.get(&(number + 1)), number == last_segment)?,
            None => {
                scan.report(number, 0, Loss::Unknown);
                scan.link = None;
                missing.push(number);
            }
        }
    }

    let (next, previous) = scan.check_end(active)?;
    if corrected.is_some() {
        scan.report(last_segment, 0, Loss::Nothing);
    }
    if is_filler(active.trailer.block(0)) {
        // The start writes the empty seal again.
        scan.report(last_segment, 0, Loss::Nothing);
    }
    let header = scan.headers.get(&last_segment).copied().unwrap_or(SegmentHeader {
        id: *id,
        segment: last_segment,
        // The true values are lost with the first batch. These make each later scan search for the second one.
        first: BatchSeq(1),
        previous: Digest::default(),
        segment_bytes: active.len,
    });
    let cursor =
        Cursor { segment: last_segment, offset: scan.offset, end: seal_at(header.segment_bytes), next, previous };
    // Recovery seals the segment before the last one again, which needs the exact values from both headers.
    let has_exact_header = scan.headers.contains_key(&last_segment);
    let before = match segments.get(&(last_segment - 1)) {
        Some(before) if has_exact_header && !before.is_short() => before.header,
        _ => None,
    };
    let restored_headers = scan.headers.values().filter(|header| segments[&header.segment].header.is_none());
    let damaged = restored_headers.chain(&corrected).map(Mismatch::header).collect();

    let tail = Tail { cursor, header, before, recent: scan.recent };
    let log = VerifiedLog { tail, first_segment, segments: last_segment - first_segment + 1, damaged, missing };
    Ok((Some(log), spares))
}

/// Returns the files up to the last segment that is in use, and the sizes of the spares above it.
#[expect(clippy::type_complexity, reason = "both maps are keyed by the segment number")]
fn find_segments<D: Disk>(disk: &D, id: &WalId) -> Result<(BTreeMap<u64, Segment>, BTreeMap<u64, u64>), OpenError> {
    let names = disk.list().map_err(IoFailure::of("list", "the data directory"))?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment_number(name)).collect();
    numbers.sort_unstable();

    let mut segments = BTreeMap::new();
    let mut last_in_use = 0;
    for number in numbers {
        let mut segment = read_segment(disk, id, number)?;
        if segment.is_in_use() || first_batch_of(disk, id, &segment)?.is_some() {
            last_in_use = number;
        }
        segment.header = segment.header.filter(|header| valid_segment_bytes(header.segment_bytes));
        segments.insert(number, segment);
    }
    let spares = segments.split_off(&(last_in_use + 1));
    let spare_sizes = spares.into_values().map(|spare| (spare.number, spare.len)).collect();
    Ok((segments, spare_sizes))
}

/// Moves the first of the `spares` to the `segments`, if it is really the last segment and a bit in its header has
/// flipped. Returns the corrected header.
///
/// A crash can leave a last segment without batches. Its header is then the only proof that the log ends there.
fn take_empty_last_segment<D: Disk>(
    disk: &D,
    id: &WalId,
    segments: &mut BTreeMap<u64, Segment>,
    spares: &mut BTreeMap<u64, u64>,
) -> Result<Option<SegmentHeader>, OpenError> {
    let Some(last) = segments.values().next_back() else { return Ok(None) };
    let number = last.number + 1;
    // Only a segment with a successor has a seal.
    if last.trailer.seal.is_none() || !spares.get(&number).is_some_and(|len| valid_segment_bytes(*len)) {
        return Ok(None);
    }
    let Some(header) = correct_segment_header(disk, id, number)? else { return Ok(None) };

    let mut segment = read_segment(disk, id, number)?;
    // Without a header, the trailer was looked for at the end of the file.
    if header.segment_bytes != segment.len {
        return Ok(None);
    }
    segment.header = Some(header);
    spares.remove(&number);
    segments.insert(number, segment);
    Ok(Some(header))
}

/// A scan that continues past damage.
struct GapScan<'a, D> {
    disk: &'a D,
    id: &'a WalId,
    replay: &'a mut dyn Replay,
    /// The batch that must come next. `None` at the start of the log, and after a gap whose end is not known.
    link: Option<Link>,
    /// The offset of that batch in the current segment.
    offset: u64,
    /// Whether a batch is known to have been written at that offset.
    is_proven: bool,
    /// The most recent batches. A damaged one is listed by its sync marker, without its bytes.
    recent: VecDeque<RecentBatch>,
    /// The records of the current batch.
    found: Vec<RecordSpan>,
    /// The segment and the offset at which the last valid and proven batch ends.
    last_valid_end: (u64, u64),
    /// The header of each segment, either as read or as derived from the first batch.
    headers: BTreeMap<u64, SegmentHeader>,
    /// The [number of one batch](known_batch) of each segment that still states one.
    known_batches: BTreeMap<u64, BatchSeq>,
}

impl<D: Disk> GapScan<'_, D> {
    fn report(&mut self, segment: u64, offset: u64, loss: Loss) {
        self.replay.gap(Gap { segment, offset, loss });
    }

    /// Visits the intact records of one segment. `following` is the segment with the next number.
    fn segment(&mut self, segment: &Segment, following: Option<&Segment>, is_last: bool) -> Result<(), IoFailure> {
        self.enter(segment)?;
        let last_synced = last_synced_batch(segment, following);
        let end = segment.end_of_batches();
        loop {
            while self.advance(segment, end)? {}

            // A full segment says where its chain ends. The last segment may have lost that evidence together with its
            // trailer, so the rest of it is always searched.
            let is_missing_batch = match (self.link, last_synced) {
                (Some((next, _)), Some(last_synced)) => next <= last_synced,
                (Some(_), None) => !is_last,
                (None, _) => true,
            };
            if !is_missing_batch && !is_last {
                break;
            }
            if let Some(resumed) = self.search(segment, last_synced)? {
                let is_proven = self.follows_damaged_batches(segment, &resumed)?
                    || self.is_anchored(segment, following, &resumed)?;
                let last_digest = is_proven.then_some(resumed.header.previous);
                self.salvage(segment, resumed.header.offset, resumed.header.seq, last_digest)?;
                self.is_proven = is_proven;
                self.link = Some((resumed.header.seq, resumed.header.previous));
                continue;
            }
            if is_missing_batch {
                self.salvage_last_batches(segment, end, last_synced)?;
            }
            break;
        }
        if segment.is_short() {
            self.report(segment.number, segment.len, Loss::Nothing);
        }
        Ok(())
    }

    /// Moves to the first batch of a segment.
    fn enter(&mut self, segment: &Segment) -> Result<(), IoFailure> {
        self.offset = DATA_AT;
        self.is_proven = true;
        let header = match segment.header {
            Some(header) => Some(header),
            None => {
                self.report(segment.number, 0, Loss::Nothing);
                self.derive_header(segment)?
            }
        };
        let Some(header) = header else { return Ok(()) };
        let link = (header.first, header.previous);
        if self.link.is_some_and(|expected| expected != link) {
            self.report(segment.number, 0, Loss::Unknown);
        }
        self.link = Some(link);
        self.headers.insert(segment.number, header);
        Ok(())
    }

    /// Returns what a damaged segment header said. The first batch repeats it, and the size is that of the file.
    fn derive_header(&mut self, segment: &Segment) -> Result<Option<SegmentHeader>, IoFailure> {
        // A truncated file has another size, and its trailer is then not at the end.
        let has_trailer = !segment.trailer.markers.is_empty() || segment.trailer.seal.is_some();
        if !valid_segment_bytes(segment.len) || !has_trailer {
            return Ok(None);
        }
        let first = read_batch(self.disk, self.id, segment.number, DATA_AT, segment.len, None, &mut self.found)?;
        Ok(first.map(|first| SegmentHeader {
            id: *self.id,
            segment: segment.number,
            first: first.header.seq,
            previous: first.header.previous,
            segment_bytes: segment.len,
        }))
    }

    /// Visits the next batch. Returns false if there is no valid batch at this position.
    fn advance(&mut self, segment: &Segment, end: u64) -> Result<bool, IoFailure> {
        let expected = self.link.as_ref().map(|(seq, previous)| (*seq, previous));
        let read = read_batch(self.disk, self.id, segment.number, self.offset, end, expected, &mut self.found)?;
        let Some(batch) = read else { return Ok(false) };
        if !self.is_proven && contradicts_marker(segment, &batch) {
            return Ok(false);
        }

        for span in &self.found {
            records::deliver(batch.record(span), self.is_proven, self.replay);
        }
        self.offset += format::padded(batch.bytes.len() as u64);
        self.link = Some((BatchSeq(batch.header.seq.0.saturating_add(1)), batch.digest));
        if self.is_proven {
            self.last_valid_end = (segment.number, self.offset);
        }
        remember(&mut self.recent, batch.into());
        Ok(true)
    }

    /// Finds the next valid batch after the current position that agrees with the sync markers.
    fn search(&self, segment: &Segment, last_synced: Option<BatchSeq>) -> Result<Option<VerifiedBatch>, IoFailure> {
        let is_plausible = |batch: &VerifiedBatch| {
            let is_synced = last_synced.is_none_or(|last_synced| batch.header.seq <= last_synced);
            self.is_ahead(batch) && (is_synced || follows_marker(segment, batch)) && !contradicts_marker(segment, batch)
        };
        find_later_batch(self.disk, self.id, segment, self.offset, is_plausible)
    }

    /// Returns whether a batch comes after the damaged one at the current position.
    fn is_ahead(&self, batch: &VerifiedBatch) -> bool {
        self.link.is_none_or(|(damaged, _)| batch.header.seq > damaged)
    }

    /// Returns whether the headers of the damaged batches lead from the current position to `batch`. Each must name
    /// the digest in the header before it, which no data inside that earlier batch can do.
    fn follows_damaged_batches(&self, segment: &Segment, batch: &VerifiedBatch) -> Result<bool, IoFailure> {
        let name = segment_name(segment.number);
        let mut offset = self.offset;
        let mut previous = None;
        while self.is_proven && offset < batch.header.offset {
            let mut head = [0; format::BATCH];
            self.disk.read_lossy(&name, offset, &mut head).map_err(IoFailure::of("read", &name))?;
            let Some(header) = BatchHeader::decode(&head, self.id, segment.number, offset) else { break };
            if previous.is_some_and(|digest| digest != header.previous) {
                break;
            }
            let digest = format::claimed_digest(&head);
            if digest == batch.header.previous {
                return Ok(true);
            }
            previous = Some(digest);
            offset += format::padded(u64::from(header.len));
        }
        Ok(false)
    }

    /// Returns whether an unbroken chain leads from a batch to a digest that lies outside of the segment's batches.
    fn is_anchored(
        &self,
        segment: &Segment,
        following: Option<&Segment>,
        first: &VerifiedBatch,
    ) -> Result<bool, IoFailure> {
        let marked = |digest: &Digest| segment.trailer.markers.iter().any(|marker| marker.digest == *digest);
        if follows_marker(segment, first) {
            return Ok(true);
        }
        let next_header = following.and_then(|following| following.header);
        let mut offset = first.header.offset;
        let mut seq = first.header.seq;
        let mut previous = first.header.previous;
        loop {
            let end = segment.end_of_batches();
            let expected = Some((seq, &previous));
            let read = read_batch(self.disk, self.id, segment.number, offset, end, expected, &mut Vec::new())?;
            let Some(batch) = read else { return Ok(false) };
            if marked(&batch.digest) || next_header.is_some_and(|header| header.previous == batch.digest) {
                return Ok(true);
            }
            offset += format::padded(batch.bytes.len() as u64);
            seq = BatchSeq(batch.header.seq.0.saturating_add(1));
            previous = batch.digest;
        }
    }

    /// Visits the intact records from the current position to the offset `until`, where batch `following` starts.
    /// `last_digest` is that of the batch before it, if that is proven.
    fn salvage(
        &mut self,
        segment: &Segment,
        until: u64,
        following: BatchSeq,
        last_digest: Option<Digest>,
    ) -> Result<(), IoFailure> {
        let first = self.link.map_or(BatchSeq(1), |(next, _)| next);
        let range = records::DamagedRange {
            segment: segment.number,
            offsets: self.offset..until,
            batches: first..following,
            is_proven: self.is_proven,
            proven_digests: segment.trailer.markers.iter().map(|marker| marker.digest).chain(last_digest).collect(),
        };
        records::salvage(self.disk, self.id, &range, self.replay)?;

        // Recovery keeps only the sync markers of the recent batches. Without these, the damage could pass for a torn
        // write at the next start.
        let mut markers: Vec<&SyncMarker> = segment.trailer.markers.iter().collect();
        markers.retain(|marker| range.batches.contains(&marker.seq));
        markers.sort_by_key(|marker| marker.seq);
        for marker in markers {
            remember(&mut self.recent, RecentBatch { marker: marker.clone(), bytes: Bytes::new() });
        }
        self.offset = until;
        Ok(())
    }

    /// Visits the intact records of damaged batches that no valid batch follows in this segment.
    fn salvage_last_batches(
        &mut self,
        segment: &Segment,
        end: u64,
        last_synced: Option<BatchSeq>,
    ) -> Result<(), IoFailure> {
        let marks_last_batch = |marker: &&SyncMarker| Some(marker.seq) == last_synced && marker.offset >= self.offset;
        let Some(marker) = segment.trailer.markers.iter().find(marks_last_batch) else {
            // Nothing says where the last batch ends, so the rest of the segment is searched.
            let following = match last_synced {
                Some(last) => BatchSeq(last.0.saturating_add(1)),
                None => self.batch_after(segment),
            };
            self.salvage(segment, end.max(self.offset), following, None)?;
            self.report(segment.number, self.offset, Loss::Unknown);
            self.link = None;
            return Ok(());
        };
        // The marker has all that the log needs in order to continue: the batch's end, its digest and its metadata.
        let following = BatchSeq(marker.seq.0.saturating_add(1));
        self.salvage(segment, marker.end_of_batch().min(end), following, None)?;
        self.link = Some((following, marker.digest));
        self.is_proven = true;
        Ok(())
    }

    /// Returns a number above that of each batch in a segment. Without such a bound, much of the users' data would look
    /// like frames, and use up the budget of the search for records.
    fn batch_after(&self, segment: &Segment) -> BatchSeq {
        let of_later_segment = self.known_batches.range(segment.number + 1..).next();
        of_later_segment.map_or(BatchSeq(u64::MAX), |(_, seq)| *seq)
    }

    /// Returns the link for the next batch, if the scan has reached the last batch that was ever synced.
    fn check_end(&self, active: &Segment) -> Result<Link, OpenError> {
        let fault = match (self.link, active.header) {
            (_, Some(header)) if active.is_short() => {
                Fault::SegmentShort { len: active.len, expected: header.segment_bytes }
            }
            (_, None) if !valid_segment_bytes(active.len) || active.trailer.markers.is_empty() => Fault::SegmentHeader,
            _ if active.trailer.seal.is_some() => Fault::SegmentMissing,
            (None, _) => Fault::EndUnknown,
            (Some((next, previous)), _) => {
                let last_known = self.recent.back().map_or(0, |recent| recent.marker.seq.0);
                let has_last_metadata = last_known.saturating_add(1) == next.0;
                // The search has passed over such a batch. It may be an imitation, or one whose marker is lost.
                let is_ahead = |batch: &VerifiedBatch| self.is_ahead(batch);
                let has_doubtful_batch = find_later_batch(self.disk, self.id, active, self.offset, is_ahead)?.is_some();
                let is_last = self.is_proven && has_last_metadata && !has_doubtful_batch;
                if is_last && !may_hide_marker(self.disk, active, self.offset, next, &previous)? {
                    return Ok((next, previous));
                }
                Fault::EndUnknown
            }
        };
        // A segment without a header or a trailer cannot become the active one, so it must go as a whole.
        let (segment, offset) = self.last_valid_end;
        let offset = if self.headers.contains_key(&segment) { offset } else { 0 };
        let sequence = BatchSeq(self.recent.back().map_or(1, |recent| recent.marker.seq.0.saturating_add(1)));
        Err(OpenError::Corrupt { segment, offset, sequence, fault })
    }
}

/// Returns whether a batch continues one that a sync marker describes.
fn follows_marker(segment: &Segment, batch: &VerifiedBatch) -> bool {
    let precedes =
        |marker: &SyncMarker| marker.end_of_batch() == batch.header.offset && marker.digest == batch.header.previous;
    segment.trailer.markers.iter().any(precedes)
}

/// Returns whether a sync marker shows that another batch was written with this batch's number.
fn contradicts_marker(segment: &Segment, batch: &VerifiedBatch) -> bool {
    segment.trailer.markers.iter().any(|marker| marker.seq == batch.header.seq && marker.digest != batch.digest)
}

/// Returns the highest batch that is known to have been synced to a segment.
fn last_synced_batch(segment: &Segment, following: Option<&Segment>) -> Option<BatchSeq> {
    let marked = segment.trailer.markers.iter().map(|marker| marker.seq).max();
    let after_seal = segment.trailer.seal.map(|seal| seal.next);
    let after_header = following.and_then(|following| following.header).map(|header| header.first);
    // A header that names the very first batch has replaced a lost one, and says nothing about its predecessor.
    let after_header = after_header.filter(|first| first.0 > 1);
    let before_successor = after_seal.max(after_header).map(|next| BatchSeq(next.0.saturating_sub(1)));
    marked.max(before_successor)
}

/// Returns the number of a batch that is in a segment or would be its first, from the header or a sync marker.
fn known_batch(segment: &Segment) -> Option<BatchSeq> {
    // A header that names the very first batch may have replaced a lost one.
    let first = segment.header.map(|header| header.first).filter(|first| first.0 > 1);
    let marked = segment.trailer.markers.iter().map(|marker| marker.seq).max();
    first.or(marked)
}

/// Creates an empty file for each segment that is missing, so that compaction finds one file for each number.
pub(crate) fn fill_missing<D: Disk>(disk: &D, missing: &[u64]) -> Result<(), IoFailure> {
    for number in missing {
        let name = segment_name(*number);
        disk.replace(&name, &[]).map_err(IoFailure::of("create", &name))?;
    }
    Ok(())
}
