//! Encoding and decoding of segment headers, sync markers, seals, batches and record frames. The crate documentation
//! has the layout tables.
//!
//! This module does no I/O. Decoders reject invalid input and never panic on it.

use blake3::Hasher;
use bytes::Bytes;

use crate::{BatchSeq, MAX_METADATA, WalId};

/// The unit of alignment in a segment.
pub(crate) const BLOCK: u64 = 4096;
/// The format version that this release writes and reads.
pub(crate) const VERSION: u32 = 1;
/// The number of sync marker slots in a segment. Two would suffice, since only one batch is unsynced at a time; four
/// tolerate the loss of a neighbouring slot. The slots follow the batches because write-back proceeds in ascending file
/// order.
pub(crate) const SLOTS: u64 = 4;
/// The offset of the first batch.
pub(crate) const DATA_AT: u64 = BLOCK;
/// The size of the trailer: the seal, then the slots.
pub(crate) const TRAILER: u64 = (1 + SLOTS) * BLOCK;
/// The bytes of a segment that are not available for batches.
pub(crate) const SEGMENT_OVERHEAD: u64 = DATA_AT + TRAILER;
/// The size of a segment header. It is one sector, so that a power cut is unlikely to tear it.
pub(crate) const SEGMENT_HEADER: usize = 512;
/// The size of a sync marker without its metadata.
pub(crate) const MARKER: usize = 136;
/// The size of a seal.
pub(crate) const SEAL: usize = 120;
/// The size of a batch header.
pub(crate) const BATCH: usize = 144;
/// The size of a record frame, which precedes the payload.
pub(crate) const FRAME: usize = 48;

/// A block of zeros, for padding and comparisons.
pub(crate) static ZEROS: [u8; BLOCK as usize] = [0; BLOCK as usize];

const SEGMENT_MAGIC: &[u8; 8] = b"LSTEPWAL";
const MARKER_MAGIC: &[u8; 8] = b"LSTEPIDN";
const SEAL_MAGIC: &[u8; 8] = b"LSTEPSEA";
const BATCH_MAGIC: &[u8; 8] = b"LSTEPBAT";

/// A BLAKE3 digest. The first batch uses all zeros as the digest of its predecessor.
pub(crate) type Digest = [u8; 32];

/// Returns the file name of a segment.
pub(crate) fn segment_name(segment: u64) -> String {
    // Every read and write calls this, and `{segment:012}` is slow because it pads one character at a time.
    let digits = segment.to_string();
    let padding = "000000000000".get(digits.len()..).unwrap_or_default();
    ["wal-", padding, &digits, ".log"].concat()
}

/// Parses the file name of a segment.
pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let number = name.strip_prefix("wal-")?.strip_suffix(".log")?.parse().ok()?;
    // The round trip accepts only the canonical spelling of each number.
    (number >= 1 && segment_name(number) == name).then_some(number)
}

/// Returns the offset of the seal, which is also where the space for batches ends.
pub(crate) fn seal_at(segment_bytes: u64) -> u64 {
    segment_bytes - TRAILER
}

/// Returns the offset of a batch's sync marker, given the offset of the seal.
pub(crate) fn slot_at(seal_at: u64, seq: BatchSeq) -> u64 {
    seal_at + BLOCK + seq.0 % SLOTS * BLOCK
}

/// Rounds `len` up to whole blocks.
pub(crate) fn padded(len: u64) -> u64 {
    len.next_multiple_of(BLOCK)
}

/// The header of a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub id: WalId,
    pub segment: u64,
    /// The sequence number of the segment's first batch.
    pub first: BatchSeq,
    /// The size of the file.
    pub segment_bytes: u64,
    /// The digest of the last batch of the previous segment.
    pub previous: Digest,
}

/// The result of decoding a segment header.
pub(crate) enum DecodedHeader {
    /// The bytes are not a valid header.
    Invalid,
    /// The header has this newer format version.
    Newer(u32),
    /// The header is valid. It may still belong to another log or segment number.
    Valid(SegmentHeader),
}

impl SegmentHeader {
    pub fn encode(&self) -> [u8; SEGMENT_HEADER] {
        let mut out = [0; SEGMENT_HEADER];
        put(&mut out, 0, SEGMENT_MAGIC);
        put(&mut out, 8, &VERSION.to_le_bytes());
        put(&mut out, 16, &self.id.service);
        put(&mut out, 32, &self.id.replica);
        put(&mut out, 48, &self.segment.to_le_bytes());
        put(&mut out, 56, &self.first.0.to_le_bytes());
        put(&mut out, 64, &self.segment_bytes.to_le_bytes());
        put(&mut out, 72, &self.previous);
        let digest = *blake3::hash(&out[..480]).as_bytes();
        put(&mut out, 480, &digest);
        out
    }

    pub fn decode(bytes: &[u8; SEGMENT_HEADER]) -> DecodedHeader {
        if &bytes[..8] != SEGMENT_MAGIC || bytes[480..] != blake3::hash(&bytes[..480]).as_bytes()[..] {
            return DecodedHeader::Invalid;
        }
        match u32_at(bytes, 8) {
            0 => DecodedHeader::Invalid,
            VERSION => DecodedHeader::Valid(SegmentHeader {
                id: WalId { service: array_at(bytes, 16), replica: array_at(bytes, 32) },
                segment: u64_at(bytes, 48),
                first: BatchSeq(u64_at(bytes, 56)),
                segment_bytes: u64_at(bytes, 64),
                previous: array_at(bytes, 72),
            }),
            newer => DecodedHeader::Newer(newer),
        }
    }
}

/// Proof that a batch was synced, stored apart from the batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SyncMarker {
    pub seq: BatchSeq,
    pub segment: u64,
    pub offset: u64,
    /// The length of the batch without padding.
    pub len: u32,
    /// The digest of the batch.
    pub digest: Digest,
    pub metadata: Bytes,
}

impl SyncMarker {
    /// Returns the offset at which the batch and its padding end.
    pub fn end_of_batch(&self) -> u64 {
        self.offset.saturating_add(padded(u64::from(self.len)))
    }

    /// Encodes the fixed-size part, which precedes the metadata.
    pub fn encode(&self, id: &WalId) -> [u8; MARKER] {
        let mut out = [0; MARKER];
        put(&mut out, 0, MARKER_MAGIC);
        put(&mut out, 8, &self.seq.0.to_le_bytes());
        put(&mut out, 16, &self.segment.to_le_bytes());
        put(&mut out, 24, &self.offset.to_le_bytes());
        put(&mut out, 32, &self.len.to_le_bytes());
        put(&mut out, 36, &(self.metadata.len() as u32).to_le_bytes());
        put(&mut out, 40, &id.service);
        put(&mut out, 56, &id.replica);
        put(&mut out, 72, &self.digest);
        let digest = *Hasher::new().update(&out[..104]).update(&self.metadata).finalize().as_bytes();
        put(&mut out, 104, &digest);
        out
    }

    /// Returns true if `bytes` start like the marker of batch `seq`. The rest is not verified.
    pub fn begins(bytes: &[u8], seq: BatchSeq) -> bool {
        bytes.strip_prefix(MARKER_MAGIC).is_some_and(|rest| rest.starts_with(&seq.0.to_le_bytes()))
    }

    /// Decodes a marker and checks that it belongs in this `slot` of this `segment`.
    pub fn decode(bytes: &[u8], id: &WalId, segment: u64, slot: u64) -> Option<SyncMarker> {
        SyncMarker::read(bytes, id).filter(|found| found.segment == segment && found.seq.0 % SLOTS == slot)
    }

    /// Decodes a marker of this log, whichever segment and slot it belongs in.
    pub fn read(bytes: &[u8], id: &WalId) -> Option<SyncMarker> {
        let head: &[u8; MARKER] = bytes.first_chunk()?;
        let metadata_len = u32_at(head, 36) as usize;
        if &head[..8] != MARKER_MAGIC || metadata_len > MAX_METADATA {
            return None;
        }
        let metadata = bytes.get(MARKER..MARKER + metadata_len)?;
        let digest = Hasher::new().update(&head[..104]).update(metadata).finalize();
        let marker = SyncMarker {
            seq: BatchSeq(u64_at(head, 8)),
            segment: u64_at(head, 16),
            offset: u64_at(head, 24),
            len: u32_at(head, 32),
            digest: array_at(head, 72),
            metadata: Bytes::copy_from_slice(metadata),
        };
        let is_of_this_log = array_at(head, 40) == id.service && array_at(head, 56) == id.replica;
        let is_intact = head[104..] == digest.as_bytes()[..];
        (is_of_this_log && is_intact).then_some(marker)
    }
}

/// Proof that the log continues in the next segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Seal {
    /// The sealed segment.
    pub segment: u64,
    /// The sequence number of the next segment's first batch.
    pub next: BatchSeq,
    /// The digest of the sealed segment's last batch.
    pub last: Digest,
}

impl Seal {
    pub fn encode(&self, id: &WalId) -> [u8; SEAL] {
        let mut out = [0; SEAL];
        put(&mut out, 0, SEAL_MAGIC);
        put(&mut out, 8, &self.segment.to_le_bytes());
        put(&mut out, 16, &self.next.0.to_le_bytes());
        put(&mut out, 24, &id.service);
        put(&mut out, 40, &id.replica);
        put(&mut out, 56, &self.last);
        let digest = *blake3::hash(&out[..88]).as_bytes();
        put(&mut out, 88, &digest);
        out
    }

    /// Decodes a seal and checks that it belongs to this `segment` of this log.
    pub fn decode(bytes: &[u8], id: &WalId, segment: u64) -> Option<Seal> {
        let head: &[u8; SEAL] = bytes.first_chunk()?;
        let seal = Seal { segment: u64_at(head, 8), next: BatchSeq(u64_at(head, 16)), last: array_at(head, 56) };
        let is_in_place =
            array_at(head, 24) == id.service && array_at(head, 40) == id.replica && seal.segment == segment;
        let is_intact = &head[..8] == SEAL_MAGIC && head[88..] == blake3::hash(&head[..88]).as_bytes()[..];
        (is_in_place && is_intact).then_some(seal)
    }
}

/// The header of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub id: WalId,
    pub seq: BatchSeq,
    pub segment: u64,
    pub offset: u64,
    /// The length from the start of the header to the end of the last record.
    pub len: u32,
    /// The number of records.
    pub records: u32,
    pub metadata_len: u32,
    /// The digest of the previous batch.
    pub previous: Digest,
}

impl BatchHeader {
    /// Encodes the header, leaving the batch digest zero. [`set_batch_digest`] fills it in.
    pub fn encode(&self) -> [u8; BATCH] {
        let mut out = [0; BATCH];
        put(&mut out, 0, BATCH_MAGIC);
        put(&mut out, 8, &self.seq.0.to_le_bytes());
        put(&mut out, 16, &self.segment.to_le_bytes());
        put(&mut out, 24, &self.offset.to_le_bytes());
        put(&mut out, 32, &self.len.to_le_bytes());
        put(&mut out, 36, &self.records.to_le_bytes());
        put(&mut out, 40, &self.metadata_len.to_le_bytes());
        put(&mut out, 48, &self.id.service);
        put(&mut out, 64, &self.id.replica);
        put(&mut out, 80, &self.previous);
        out
    }

    /// Returns the fields of a header, which may be damaged or no header at all.
    pub fn read_unchecked(head: &[u8; BATCH]) -> BatchHeader {
        BatchHeader {
            id: WalId { service: array_at(head, 48), replica: array_at(head, 64) },
            seq: BatchSeq(u64_at(head, 8)),
            segment: u64_at(head, 16),
            offset: u64_at(head, 24),
            len: u32_at(head, 32),
            records: u32_at(head, 36),
            metadata_len: u32_at(head, 40),
            previous: array_at(head, 80),
        }
    }

    /// Decodes a header and checks that it belongs at this position of this log. [`check_batch`] verifies the digest.
    pub fn decode(bytes: &[u8], id: &WalId, segment: u64, offset: u64) -> Option<BatchHeader> {
        let head: &[u8; BATCH] = bytes.first_chunk()?;
        let header = BatchHeader::read_unchecked(head);
        let is_in_place = header.id == *id && header.segment == segment && header.offset == offset;
        let metadata_len = header.metadata_len as usize;
        let has_valid_lengths = metadata_len <= MAX_METADATA && header.len as usize >= BATCH + metadata_len;
        (&head[..8] == BATCH_MAGIC && is_in_place && has_valid_lengths).then_some(header)
    }
}

/// Returns true if a batch header names this position or this predecessor. Damage to one field leaves the other.
pub(crate) fn resembles_batch(head: &[u8; BATCH], seq: BatchSeq, segment: u64, previous: &Digest) -> bool {
    let names_position = u64_at(head, 8) == seq.0 && u64_at(head, 16) == segment;
    let names_predecessor = array_at::<32>(head, 80) == *previous;
    names_position || names_predecessor
}

/// Sets the digest field of an encoded batch header.
pub(crate) fn set_batch_digest(header: &mut [u8; BATCH], digest: &Digest) {
    put(header, 112, digest);
}

/// Starts a batch digest. The caller adds the metadata and all frames.
pub(crate) fn batch_hasher(header: &[u8; BATCH]) -> Hasher {
    let mut hasher = Hasher::new();
    hasher.update(&header[..112]);
    hasher
}

/// Starts the digest of a record whose frame is at offset `at`. The caller adds the payload.
pub(crate) fn record_hasher(id: &WalId, segment: u64, at: u64, seq: BatchSeq, len: u32, kind: u8) -> Hasher {
    let mut context = [0; 64];
    put(&mut context, 0, &id.service);
    put(&mut context, 16, &id.replica);
    put(&mut context, 32, &segment.to_le_bytes());
    put(&mut context, 40, &at.to_le_bytes());
    put(&mut context, 48, &seq.0.to_le_bytes());
    put(&mut context, 56, &len.to_le_bytes());
    put(&mut context, 60, &[kind]);
    put(&mut context, 61, b"rec");
    let mut hasher = Hasher::new();
    hasher.update(&context);
    hasher
}

/// The header of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub digest: Digest,
    pub seq: BatchSeq,
    pub len: u32,
    pub kind: u8,
}

impl Frame {
    pub fn encode(&self) -> [u8; FRAME] {
        let mut out = [0; FRAME];
        put(&mut out, 0, &self.digest);
        put(&mut out, 32, &self.seq.0.to_le_bytes());
        put(&mut out, 40, &self.len.to_le_bytes());
        put(&mut out, 44, &[self.kind]);
        out
    }

    pub fn decode(bytes: &[u8; FRAME]) -> Frame {
        Frame { digest: array_at(bytes, 0), seq: BatchSeq(u64_at(bytes, 32)), len: u32_at(bytes, 40), kind: bytes[44] }
    }

    /// Returns true if this frame, read at offset `at`, matches both that position and `payload`.
    pub fn covers(&self, id: &WalId, segment: u64, at: u64, payload: &[u8]) -> bool {
        let digest = record_hasher(id, segment, at, self.seq, self.len, self.kind).update(payload).finalize();
        let intact = *digest.as_bytes() == self.digest || planted!("torn-batch-read");
        intact && self.len as usize == payload.len()
    }
}

/// The position of a record within its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordSpan {
    pub kind: u8,
    /// The offset of the payload from the start of the batch.
    pub start: usize,
    pub len: u32,
}

/// Verifies a batch and returns its digest. `bytes` must be exactly `header.len` long. Stores the positions of the
/// records in `found`.
pub(crate) fn check_batch(header: &BatchHeader, bytes: &[u8], found: &mut Vec<RecordSpan>) -> Option<Digest> {
    let digest = follow_frames(header, bytes, found)?;
    let is_intact = |span: &RecordSpan| {
        let frame_at = span.start - FRAME;
        let frame = Frame::decode(bytes[frame_at..].first_chunk().expect("the span follows its frame"));
        let payload = &bytes[span.start..span.start + span.len as usize];
        frame.seq == header.seq && frame.covers(&header.id, header.segment, header.offset + frame_at as u64, payload)
    };
    (digest == claimed_digest(bytes) && found.iter().all(is_intact)).then_some(digest)
}

/// Finds the records of a batch by the lengths in their frames, without reading any payload. Returns the digest of the
/// batch as it is, or `None` if the records do not fill `bytes` exactly.
pub(crate) fn follow_frames(header: &BatchHeader, bytes: &[u8], found: &mut Vec<RecordSpan>) -> Option<Digest> {
    found.clear();
    let head: &[u8; BATCH] = bytes.first_chunk()?;
    let mut at = BATCH + header.metadata_len as usize;
    let mut hasher = batch_hasher(head);
    hasher.update(bytes.get(BATCH..at)?);
    for _ in 0..header.records {
        let raw: &[u8; FRAME] = bytes.get(at..)?.first_chunk()?;
        let frame = Frame::decode(raw);
        let start = at + FRAME;
        hasher.update(raw);
        found.push(RecordSpan { kind: frame.kind, start, len: frame.len });
        at = start.checked_add(frame.len as usize)?;
    }
    if at != bytes.len() {
        return None;
    }
    Some(*hasher.finalize().as_bytes())
}

/// Returns the digest in the header of a batch, which must be at least as long as that header.
pub(crate) fn claimed_digest(batch: &[u8]) -> Digest {
    array_at(batch, 112)
}

fn put(out: &mut [u8], at: usize, bytes: &[u8]) {
    out[at..at + bytes.len()].copy_from_slice(bytes);
}

// These helpers are used only on fixed-size headers with constant offsets, so they cannot go out of bounds.

fn array_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the field lies within its fixed-size header")
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, at))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}
