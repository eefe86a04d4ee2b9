//! The encoding of consensus records as WAL records.

use bytes::Bytes;
use lockstep_consensus::{HardState, Record};
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{Block, BlockHeader, BlockRef, DecodeError, Digest, View};

// The record kinds, as stored on disk.
pub(super) const BLOCK: u8 = 1;
pub(super) const TIMEOUT: u8 = 2;
pub(super) const LEAD: u8 = 3;
pub(super) const BASE: u8 = 4;
pub(super) const CANDIDATE: u8 = 5;
pub(super) const COMMIT: u8 = 6;
pub(super) const NOTE: u8 = 7;

// The kinds that stand for a larger record in a segment's index. They have its location, but only the header of a block.
pub(super) const BLOCK_HEADER: u8 = 0x80 | BLOCK;
pub(super) const CANDIDATE_HEADER: u8 = 0x80 | CANDIDATE;
pub(super) const COMMIT_REFERENCE: u8 = 0x80 | COMMIT;

/// A record that waits for its batch.
#[derive(Debug)]
pub(super) enum Queued {
    /// A record of the crash model, or a base record.
    Record(Record),
    /// A block that Byzantine consensus may decide.
    Candidate(Block),
    /// The decision for a candidate, with its encoded certificate.
    Commit(BlockRef, Bytes),
    Note(Bytes),
}

impl Queued {
    /// Returns the block whose body the record contains.
    pub fn block(&self) -> Option<&Block> {
        match self {
            Queued::Record(Record::Block(block)) | Queued::Candidate(block) => Some(block),
            _ => None,
        }
    }

    /// Returns the size of the part that has no small bound.
    pub fn size(&self) -> usize {
        match self {
            Queued::Commit(_, bytes) | Queued::Note(bytes) => bytes.len(),
            _ => self.block().map_or(0, |block| block.body().len()),
        }
    }

    pub fn encode(self) -> lockstep_wal::Record {
        let (kind, payload) = match self {
            Queued::Record(Record::Block(block)) => (BLOCK, block.encode_parts().to_vec()),
            Queued::Record(Record::Base(block)) => (BASE, vec![encode_reference(block)]),
            Queued::Record(Record::HardState(HardState::Timeout(view))) => (TIMEOUT, vec![encode_view(view)]),
            Queued::Record(Record::HardState(HardState::Lead(view))) => (LEAD, vec![encode_view(view)]),
            Queued::Candidate(block) => (CANDIDATE, block.encode_parts().to_vec()),
            Queued::Commit(block, certificate) => (COMMIT, vec![encode_reference(block), certificate]),
            Queued::Note(note) => (NOTE, vec![note]),
        };
        lockstep_wal::Record { kind, payload }
    }
}

/// Returns the number of commands in a block, which is the first field of its body.
pub(super) fn commands(block: &Block) -> usize {
    Reader::new(block.body().clone()).u32("command count").map_or(0, |count| count as usize)
}

/// Decodes a header, and returns it with the hash of its block.
pub(super) fn read_header(encoded: Bytes) -> Result<(BlockHeader, Digest), DecodeError> {
    let hash = Digest::of(&encoded);
    Ok((Reader::decode(encoded, BlockHeader::decode)?, hash))
}

pub(super) fn record_round(record: &Record) -> u64 {
    match record {
        Record::Block(block) => block.view().round,
        Record::Base(block) => block.view.round,
        Record::HardState(HardState::Timeout(view) | HardState::Lead(view)) => view.round,
    }
}

fn encode_view(view: View) -> Bytes {
    let mut out = Writer::default();
    out.view(view);
    out.finish().into()
}

pub(crate) fn encode_reference(block: BlockRef) -> Bytes {
    let mut out = Writer::default();
    out.view(block.view).height(block.height).raw(block.hash.as_bytes());
    out.finish().into()
}

pub(crate) fn read_reference(reader: &mut Reader) -> Result<BlockRef, DecodeError> {
    Ok(BlockRef { view: reader.view("base")?, height: reader.height("base")?, hash: reader.digest("base")? })
}
