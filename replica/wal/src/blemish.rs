//! Damage that takes no record: in the padding of a batch, an identifier, a seal. The log opens all the same, and what belongs there
//! follows from its batches. It is written anew, since an identifier is what tells the next damage from a torn end; and it is told,
//! since a disk that changed these bytes will change others.

use crate::error::IoFailure;
use crate::format::{
    BLOCK, IDENTIFIER, Identifier, SEAL, SLOTS, Seal, SegmentHeader, ZEROS, seal_at, segment_name, slot_at,
};
use crate::recover::{ReadBatch, Trailer};
use crate::{BatchSeq, Disk};

/// Bytes that a power cut does not tear.
const SECTOR: usize = 512;

/// A block of the log that was damaged beside its records, and is written anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Blemish {
    /// Number of the segment.
    pub segment: u64,
    /// Where the block begins, in the segment file.
    pub offset: u64,
}

/// A block that does not hold what belongs there.
pub(crate) struct Suspect {
    at: Blemish,
    /// What belongs there, without the zeros at its end.
    contents: Vec<u8>,
    /// A crash explains it, unless the sync of this batch has returned. None: the block holds what was never written.
    due_with: Option<BatchSeq>,
}

impl Suspect {
    /// The last block of a batch, if it does not end with zeros.
    pub fn padding(batch: &ReadBatch) -> Option<Suspect> {
        let last = batch.bytes.len() - batch.bytes.len() % BLOCK as usize;
        (!is_zero(&batch.padding)).then(|| Suspect {
            at: Blemish { segment: batch.header.segment, offset: batch.header.offset + last as u64 },
            contents: batch.bytes[last..].to_vec(),
            due_with: Some(batch.header.seq),
        })
    }

    /// The slot of one of the last [`SLOTS`] batches of a segment, if it holds anything but its identifier.
    pub fn identifier(header: &SegmentHeader, trailer: &Trailer, identifier: &Identifier) -> Option<Suspect> {
        let seq = identifier.seq;
        let block = trailer.block(slot_at(0, seq));
        if trailer.identifiers.contains(identifier) && is_zero(&block[IDENTIFIER + identifier.note.len()..]) {
            return None;
        }
        let contents = [&identifier.encode(&header.id)[..], &identifier.note].concat();
        // A power cut leaves each sector as it was or as it was to be, and only of the first it is known what it was.
        let (sector, len) = (&block[..SECTOR], contents.len().min(SECTOR));
        let is_new = sector[..len] == contents[..len] && is_zero(&sector[len..]);
        let is_old = match seq.0.checked_sub(SLOTS).filter(|before| *before >= header.first.0) {
            Some(before) => Identifier::begins(sector, BatchSeq(before)),
            None => is_zero(sector),
        };
        Some(Suspect {
            at: Blemish { segment: header.segment, offset: slot_at(seal_at(header.segment_bytes), seq) },
            contents,
            // It is written with the next batch, but only the one after proves it durable: a start writes the last identifiers in
            // any order, and may end in between.
            due_with: (is_new || is_old).then_some(BatchSeq(seq.0.saturating_add(2))),
        })
    }

    /// The place of the seal in a segment behind which the log goes on, if it holds anything else.
    pub fn seal(header: &SegmentHeader, trailer: &Trailer, seal: Seal) -> Option<Suspect> {
        let block = trailer.block(0);
        (trailer.seal != Some(seal) || !is_zero(&block[SEAL..])).then(|| Suspect {
            at: Blemish { segment: header.segment, offset: seal_at(header.segment_bytes) },
            contents: seal.encode(&header.id).to_vec(),
            due_with: is_zero(block).then_some(seal.next),
        })
    }

    /// Whether no crash explains it, in a log whose syncs are known to have returned up to this batch.
    pub fn is_damage(&self, synced: BatchSeq) -> bool {
        self.due_with.is_none_or(|batch| batch <= synced)
    }

    /// Writes what belongs there, durably.
    ///
    /// # Errors
    /// That fails in the `active` segment, which is written on. A full one serves as it is until it is cut.
    pub fn mend(self, disk: &impl Disk, active: u64) -> Result<Blemish, IoFailure> {
        let name = segment_name(self.at.segment);
        let block: [&[u8]; 2] = [&self.contents, &ZEROS[self.contents.len()..]];
        let written = disk.write_at(&name, &[(self.at.offset, &block)]).and_then(|()| disk.sync(&name));
        if self.at.segment == active {
            written.map_err(IoFailure::of("write", &name))?;
        }
        Ok(self.at)
    }
}

/// Of a block at most.
fn is_zero(bytes: &[u8]) -> bool {
    ZEROS.starts_with(bytes)
}
