//! Takes the intact records out of damaged batches.
//!
//! Each record has a digest of its own, which binds it to its position. What is harder to know is whether any record
//! is missing. There are three cases:
//!
//! 1. The batch digest still matches, perhaps after one bit of the header is flipped back. It covers all frames, so
//!    only payloads are damaged, and their kinds are known.
//! 2. The intact records fill the batch without a hole. The damage is in the header or the metadata.
//! 3. Otherwise an unknown number of records is lost. The others are found by trying every offset, and are unproven.

use std::ops::Range;

use bytes::Bytes;

use super::{Gap, Loss};
use crate::error::IoFailure;
use crate::format::{self, BATCH, BLOCK, BatchHeader, FRAME, Frame, RecordSpan, segment_name};
use crate::recover::Replay;
use crate::{BatchPlace, BatchSeq, Disk, Location, RecoveredRecord, WalId};

/// The most bytes that are held in memory at a time. It is above the largest batch of a replica.
const WINDOW_BYTES: u64 = 16 << 20;
/// The search hashes at most this many times the damaged bytes in vain. Users' data could hold a plausible frame at
/// every offset.
const FUTILE_HASHING_FACTOR: usize = 8;

/// Consecutive damaged batches.
pub(super) struct DamagedRange {
    pub segment: u64,
    pub offsets: Range<u64>,
    /// The sequence numbers that those batches can have.
    pub batches: Range<BatchSeq>,
    /// Whether a batch is known to have been written at the first offset.
    pub is_proven: bool,
    /// The digests of batches that are known to have been written.
    pub proven_digests: Vec<format::Digest>,
}

/// Passes a record on as proven or as unproven.
pub(super) fn deliver(record: RecoveredRecord, is_proven: bool, replay: &mut dyn Replay) {
    if is_proven { replay.record(record) } else { replay.unproven_record(record) }
}

/// Reports the intact records of a range and the gaps between them, in order. It always reports at least one gap.
pub(super) fn salvage<D: Disk>(
    disk: &D,
    id: &WalId,
    range: &DamagedRange,
    replay: &mut dyn Replay,
) -> Result<(), IoFailure> {
    let mut offset = range.offsets.start;
    if range.offsets.is_empty() {
        replay.gap(Gap { segment: range.segment, offset, loss: Loss::Unknown });
    }
    let mut is_proven = range.is_proven;
    while offset < range.offsets.end {
        let bytes = read_until_next_header(disk, id, range, offset)?;
        let batch = DamagedBatch { id, range, offset, bytes };
        let has_known_frames = batch.follow_frames(is_proven, replay);
        if !has_known_frames {
            batch.search(replay);
        }
        if is_proven {
            replay.damaged_batch(BatchPlace { segment: range.segment, offset, len: batch.bytes.len() });
        }
        // After a search, the next header may lie inside this batch.
        is_proven = is_proven && has_known_frames;
        offset += batch.bytes.len() as u64;
    }
    Ok(())
}

/// Reads from `offset` to the next batch header, even that of a damaged batch, or else to the end of the range.
fn read_until_next_header<D: Disk>(
    disk: &D,
    id: &WalId,
    range: &DamagedRange,
    offset: u64,
) -> Result<Bytes, IoFailure> {
    let name = segment_name(range.segment);
    let end = range.offsets.end.min(offset + WINDOW_BYTES);
    let mut bytes = Vec::new();
    let mut block = [0; BLOCK as usize];
    for at in (offset..end).step_by(BLOCK as usize) {
        disk.read_lossy(&name, at, &mut block).map_err(IoFailure::of("read", &name))?;
        if at > offset && BatchHeader::decode(&block, id, range.segment, at).is_some() {
            break;
        }
        bytes.extend_from_slice(&block);
    }
    Ok(bytes.into())
}

/// Whole blocks of a segment that begin with a damaged batch. More batches follow it if their headers are damaged too.
struct DamagedBatch<'a> {
    id: &'a WalId,
    range: &'a DamagedRange,
    offset: u64,
    bytes: Bytes,
}

impl DamagedBatch<'_> {
    /// Reports the records by the lengths in their frames. Returns false, and reports nothing, if those may be wrong.
    fn follow_frames(&self, is_proven: bool, replay: &mut dyn Replay) -> bool {
        let mut spans = Vec::new();
        let has_matching_digest = self.find_matching_frames(&mut spans);
        if !has_matching_digest && frames_of(&self.bytes, &mut spans).is_none() {
            return false;
        }

        let has_proven_digest = self.range.proven_digests.contains(&format::claimed_digest(&self.bytes));
        let is_proven = is_proven || (has_matching_digest && has_proven_digest);
        let records: Vec<Option<RecoveredRecord>> = spans.iter().map(|span| self.record_of(span)).collect();
        let is_complete = records.iter().all(Option::is_some);
        // Without a matching digest, only intact records show that the header was written for this position.
        if !has_matching_digest && (!is_complete || records.is_empty()) {
            return false;
        }

        if is_complete {
            replay.gap(self.gap(0, Loss::Nothing));
        }
        for (span, record) in spans.iter().zip(records) {
            match record {
                Some(record) => deliver(record, is_proven, replay),
                None if is_proven => replay.gap(self.gap(span.start, Loss::Record { kind: span.kind })),
                None => replay.gap(self.gap(span.start, Loss::Unknown)),
            }
        }
        true
    }

    /// Returns whether the frames match the batch digest, with the header as it is or with one bit of it flipped.
    fn find_matching_frames(&self, spans: &mut Vec<RecordSpan>) -> bool {
        let claimed = format::claimed_digest(&self.bytes);
        // A misdirected or lost write leaves another batch here, which matches its own digest.
        let mut matches = |bytes: &[u8]| {
            let is_in_place = BatchHeader::decode(bytes, self.id, self.range.segment, self.offset).is_some();
            is_in_place && frames_of(bytes, spans) == Some(claimed)
        };
        if matches(&self.bytes) {
            return true;
        }

        // The digest is the last field of the header. Try each bit before it.
        let mut bytes = self.bytes.to_vec();
        for at in 0..BATCH - size_of_val(&claimed) {
            for bit in 0..8 {
                bytes[at] ^= 1 << bit;
                if matches(&bytes) {
                    return true;
                }
                bytes[at] ^= 1 << bit;
            }
        }
        false
    }

    /// Tries every offset for a frame. Any bytes that lie outside of the intact records may have been records.
    ///
    /// The frames to which the lengths lead are tried even if the budget is spent. They hash each byte at most twice, so
    /// the time stays linear.
    fn search(&self, replay: &mut dyn Replay) {
        let mut hashing_budget = FUTILE_HASHING_FACTOR * self.bytes.len();
        let mut at = BATCH;
        // The end of the last intact record.
        let mut explained_until = 0;
        let mut expected_at = BATCH + claimed_header(&self.bytes).metadata_len as usize;
        while let Some(raw) = self.bytes.get(at..).and_then(<[u8]>::first_chunk::<FRAME>) {
            let frame = Frame::decode(raw);
            let span = RecordSpan { kind: frame.kind, start: at + FRAME, len: frame.len };
            let len = frame.len as usize;
            let fits = len <= self.bytes.len() - span.start;
            let is_expected = fits && at == expected_at;
            if is_expected {
                expected_at = span.start + len;
            }
            let cost = if is_expected { 0 } else { len };
            let is_plausible = fits && self.range.batches.contains(&frame.seq) && cost <= hashing_budget;
            if !is_plausible {
                at += 1;
                continue;
            }
            let Some(record) = self.record_of(&span) else {
                hashing_budget -= cost;
                at += 1;
                continue;
            };
            let is_first_record = explained_until == 0;
            if at != explained_until {
                replay.gap(self.gap(explained_until, Loss::Unknown));
            }
            replay.unproven_record(record);
            at = span.start + len;
            explained_until = at;
            // A damaged header can claim a first frame anywhere, but an intact record shows where the next one is.
            expected_at = if is_first_record { at } else { expected_at.max(at) };
        }
        // Zeros may be padding, but also a lost write.
        replay.gap(self.gap(explained_until, Loss::Unknown));
    }

    /// Returns the record at a position, if it is intact. The span must lie within the bytes.
    fn record_of(&self, span: &RecordSpan) -> Option<RecoveredRecord> {
        let frame_at = span.start - FRAME;
        let frame = Frame::decode(self.bytes[frame_at..].first_chunk()?);
        let payload = self.bytes.slice(span.start..span.start + span.len as usize);
        if !frame.covers(self.id, self.range.segment, self.offset + frame_at as u64, &payload) {
            return None;
        }
        let location = Location::new(self.range.segment, self.offset + span.start as u64, span.len);
        Some(RecoveredRecord { seq: frame.seq, kind: frame.kind, location, payload })
    }

    fn gap(&self, at: usize, loss: Loss) -> Gap {
        Gap { segment: self.range.segment, offset: self.offset + at as u64, loss }
    }
}

/// Finds the records of a batch that fills `blocks`, and returns the digest of its header, metadata and frames.
fn frames_of(blocks: &[u8], spans: &mut Vec<RecordSpan>) -> Option<format::Digest> {
    let claimed = claimed_header(blocks);
    let fills_blocks = format::padded(u64::from(claimed.len)) == blocks.len() as u64;
    if !fills_blocks {
        return None;
    }
    let unpadded = blocks.get(..claimed.len as usize)?;
    format::follow_frames(&claimed, unpadded, spans)
}

/// Returns what the first bytes of `blocks` say as a batch header, whether or not they are damaged.
fn claimed_header(blocks: &[u8]) -> BatchHeader {
    let head: &[u8; BATCH] = blocks.first_chunk().expect("a block holds a batch header");
    BatchHeader::read_unchecked(head)
}
