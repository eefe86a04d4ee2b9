//! Corrects flipped bits in a batch or a segment header, where nothing else says what was written.
//!
//! A digest does not say where the damage is, but it confirms a guess. So each bit of a damaged record is flipped in
//! turn, until the record's digest matches. The batch is written back only if its own digest then matches too.

use crate::error::IoFailure;
use crate::format::{
    self, BATCH, BatchHeader, DecodedHeader, FRAME, Frame, SEGMENT_HEADER, SegmentHeader, segment_name,
};
use crate::{Disk, WalId};

/// The size of the largest payload in which a flipped bit is looked for. The time grows with the square of the size,
/// and is below a second for this one.
pub const CORRECTED_PAYLOAD_MAX: usize = 16 << 10;

/// The position of a damaged batch. It is proven, so the bytes there are not an imitation inside a user's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BatchPlace {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    /// The bytes up to the next batch.
    pub(crate) len: usize,
}

impl BatchPlace {
    /// Durably restores the batch, if its only damage is at most one flipped bit in each record. Otherwise it changes
    /// nothing, and returns false. The log must be opened again to see the restored records.
    ///
    /// # Errors
    /// The disk fails.
    pub fn correct(self, disk: &impl Disk, id: &WalId) -> Result<bool, IoFailure> {
        let name = segment_name(self.segment);
        let mut blocks = vec![0; self.len];
        disk.read_lossy(&name, self.offset, &mut blocks).map_err(IoFailure::of("read", &name))?;
        let Some(header) = BatchHeader::decode(&blocks, id, self.segment, self.offset) else { return Ok(false) };
        let Some(batch) = blocks.get_mut(..header.len as usize) else { return Ok(false) };
        if !correct_records(&header, batch) || format::check_batch(&header, batch, &mut Vec::new()).is_none() {
            return Ok(false);
        }

        // Each sector is either unchanged or corrected, so a power cut during this write does no harm.
        let padded = &blocks[..format::padded(header.len.into()) as usize];
        disk.write_at(&name, &[(self.offset, &[padded])]).map_err(IoFailure::of("write", &name))?;
        disk.sync(&name).map_err(IoFailure::of("sync", &name))?;
        Ok(true)
    }
}

/// Returns the header of a segment, if one flipped bit is all that is wrong with it. The disk stays unchanged.
pub(crate) fn correct_segment_header(
    disk: &impl Disk,
    id: &WalId,
    number: u64,
) -> Result<Option<SegmentHeader>, IoFailure> {
    let name = segment_name(number);
    let mut head = [0; SEGMENT_HEADER];
    disk.read_lossy(&name, 0, &mut head).map_err(IoFailure::of("read", &name))?;
    for at in 0..SEGMENT_HEADER {
        for bit in 0..8 {
            head[at] ^= 1 << bit;
            if let DecodedHeader::Valid(header) = SegmentHeader::decode(&head) {
                // A recycled segment that is still a spare has the header of its earlier number.
                let is_own = header.id == *id && header.segment == number;
                return Ok(is_own.then_some(header));
            }
            head[at] ^= 1 << bit;
        }
    }
    Ok(None)
}

/// Corrects each record in turn, because its frame says where the next one starts. Returns false if one stays damaged.
fn correct_records(header: &BatchHeader, batch: &mut [u8]) -> bool {
    let mut frame_at = BATCH + header.metadata_len as usize;
    for _ in 0..header.records {
        let Some(end) = correct_record(header, batch, frame_at) else { return false };
        frame_at = end;
    }
    true
}

/// Corrects one record if it needs that, and returns the offset of its end.
fn correct_record(header: &BatchHeader, batch: &mut [u8], frame_at: usize) -> Option<usize> {
    if let Some(end) = end_of_intact_record(header, batch, frame_at) {
        return Some(end);
    }
    let frame = Frame::decode(batch.get(frame_at..)?.first_chunk()?);
    let payload_len = frame.len as usize;
    // A large length may itself be the damage, so the frame is searched in any case.
    let searched_len = if payload_len <= CORRECTED_PAYLOAD_MAX { FRAME + payload_len } else { FRAME };
    let search_end = batch.len().min(frame_at + searched_len);
    for at in frame_at..search_end {
        for bit in 0..8 {
            batch[at] ^= 1 << bit;
            if let Some(end) = end_of_intact_record(header, batch, frame_at) {
                return Some(end);
            }
            batch[at] ^= 1 << bit;
        }
    }
    None
}

/// Returns the offset at which a record ends, if it matches its digest.
fn end_of_intact_record(header: &BatchHeader, batch: &[u8], frame_at: usize) -> Option<usize> {
    let frame = Frame::decode(batch.get(frame_at..)?.first_chunk()?);
    let start = frame_at + FRAME;
    let end = start.checked_add(frame.len as usize)?;
    let payload = batch.get(start..end)?;
    frame.covers(&header.id, header.segment, header.offset + frame_at as u64, payload).then_some(end)
}
