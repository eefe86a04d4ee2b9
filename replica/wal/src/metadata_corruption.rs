//! Detection and repair of corrupt segment metadata: batch padding, sync markers and seals.
//!
//! Such damage loses no record, and the correct contents follow from the batches, so the log still opens. Recovery
//! rewrites the block because sync markers are needed to tell later corruption from a torn write. It also reports the
//! block, because a disk that changed these bytes is likely to change others.

use crate::error::IoFailure;
use crate::format::{
    BLOCK, MARKER, SEAL, SLOTS, Seal, SegmentHeader, SyncMarker, ZEROS, seal_at, segment_name, slot_at,
};
use crate::recover::{Trailer, VerifiedBatch};
use crate::{BatchSeq, Disk};

/// The unit that a device writes atomically, even during a power cut.
const SECTOR: usize = 512;

/// A block in which recovery found corrupt padding, a corrupt sync marker or a corrupt seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetadataCorruption {
    /// The number of the segment.
    pub segment: u64,
    /// The offset of the block in the segment file.
    pub offset: u64,
}

/// A block whose contents differ from what the batches imply. The cause is either corruption or a crash.
pub(crate) struct Mismatch {
    at: MetadataCorruption,
    /// The correct contents, without trailing zeros.
    contents: Vec<u8>,
    /// The batch whose sync proves that the correct contents were durable. Until that sync has returned, a crash
    /// explains the mismatch. `None` if no crash can produce what the block holds.
    durable_with: Option<BatchSeq>,
}

impl Mismatch {
    /// Checks that the padding of a batch is all zeros.
    pub fn padding(batch: &VerifiedBatch) -> Option<Mismatch> {
        if is_zero(&batch.padding) {
            return None;
        }
        // The padding shares its block with the end of the batch.
        let last_block_at = batch.bytes.len() - batch.bytes.len() % BLOCK as usize;
        Some(Mismatch {
            at: MetadataCorruption {
                segment: batch.header.segment,
                offset: batch.header.offset + last_block_at as u64,
            },
            contents: batch.bytes[last_block_at..].to_vec(),
            durable_with: Some(batch.header.seq),
        })
    }

    /// Checks the slot of one of the last [`SLOTS`] batches of a segment against the expected marker.
    pub fn marker(header: &SegmentHeader, trailer: &Trailer, marker: &SyncMarker) -> Option<Mismatch> {
        let seq = marker.seq;
        let block = trailer.block(slot_at(0, seq));
        if trailer.markers.contains(marker) && is_zero(&block[MARKER + marker.metadata.len()..]) {
            return None;
        }
        let contents = [&marker.encode(&header.id)[..], &marker.metadata].concat();
        // A power cut leaves each sector either old or new. The old contents are known only for the first sector.
        let sector = &block[..SECTOR];
        let len = contents.len().min(SECTOR);
        let is_new = sector[..len] == contents[..len] && is_zero(&sector[len..]);
        let is_old = match seq.0.checked_sub(SLOTS) {
            // An earlier batch of this segment has used the same slot.
            Some(earlier) if earlier >= header.first.0 => SyncMarker::begins(sector, BatchSeq(earlier)),
            _ => is_zero(sector),
        };
        Some(Mismatch {
            at: MetadataCorruption { segment: header.segment, offset: slot_at(seal_at(header.segment_bytes), seq) },
            contents,
            // The marker is synced with the next batch, but only the batch after that proves it durable: recovery
            // writes the latest markers in no particular order and may be interrupted.
            durable_with: (is_new || is_old).then_some(BatchSeq(seq.0.saturating_add(2))),
        })
    }

    /// Checks the seal of a segment that has a successor.
    pub fn seal(header: &SegmentHeader, trailer: &Trailer, seal: Seal) -> Option<Mismatch> {
        let block = trailer.block(0);
        if trailer.seal == Some(seal) && is_zero(&block[SEAL..]) {
            return None;
        }
        Some(Mismatch {
            at: MetadataCorruption { segment: header.segment, offset: seal_at(header.segment_bytes) },
            contents: seal.encode(&header.id).to_vec(),
            // A crash can only leave the seal unwritten.
            durable_with: is_zero(block).then_some(seal.next),
        })
    }

    /// Returns the mismatch of a segment header that is damaged, and should be this one.
    pub fn header(header: &SegmentHeader) -> Mismatch {
        let at = MetadataCorruption { segment: header.segment, offset: 0 };
        Mismatch { at, contents: header.encode().to_vec(), durable_with: None }
    }

    pub fn segment(&self) -> u64 {
        self.at.segment
    }

    /// Returns true if no crash explains the mismatch, given that all batches up to `synced` were synced.
    pub fn is_damage(&self, synced: BatchSeq) -> bool {
        self.durable_with.is_none_or(|batch| batch <= synced)
    }

    /// Writes and syncs the correct contents.
    ///
    /// # Errors
    /// Fails if the `active` segment cannot be written. A failure in a full segment is ignored, because that segment is
    /// only read until it is compacted.
    pub fn repair(self, disk: &impl Disk, active: u64) -> Result<MetadataCorruption, IoFailure> {
        let name = segment_name(self.at.segment);
        let block: [&[u8]; 2] = [&self.contents, &ZEROS[self.contents.len()..]];
        let written = disk.write_at(&name, &[(self.at.offset, &block)]).and_then(|()| disk.sync(&name));
        if self.at.segment == active {
            written.map_err(IoFailure::of("write", &name))?;
        }
        Ok(self.at)
    }
}

/// `bytes` must not be longer than a block.
fn is_zero(bytes: &[u8]) -> bool {
    ZEROS.starts_with(bytes)
}
