//! The encoding of consensus records as WAL records.

use bytes::Bytes;
use lockstep_consensus::{HardState, Record};
use lockstep_types::Block;
use lockstep_types::codec::{Reader, Writer};

// The record kinds, as stored on disk.
pub(super) const BLOCK: u8 = 1;
pub(super) const TIMEOUT: u8 = 2;
pub(super) const LEAD: u8 = 3;
pub(super) const BASE: u8 = 4;

/// Returns the number of commands in a block, which is the first field of its body.
pub(super) fn commands(block: &Block) -> usize {
    Reader::new(block.body().clone()).u32("command count").map_or(0, |count| count as usize)
}

pub(super) fn record_size(record: &Record) -> usize {
    match record {
        Record::Block(block) => block.body().len(),
        Record::Base(_) | Record::HardState(_) => 0,
    }
}

pub(super) fn record_round(record: &Record) -> u64 {
    match record {
        Record::Block(block) => block.view().round,
        Record::Base(block) => block.view.round,
        Record::HardState(HardState::Timeout(view) | HardState::Lead(view)) => view.round,
    }
}

pub(super) fn encode(record: Record) -> lockstep_wal::Record {
    match record {
        Record::Block(block) => lockstep_wal::Record { kind: BLOCK, payload: block.encode_parts().to_vec() },
        Record::Base(block) => {
            let mut out = Writer::default();
            out.view(block.view).height(block.height).raw(block.hash.as_bytes());
            lockstep_wal::Record { kind: BASE, payload: vec![Bytes::from(out.finish())] }
        }
        Record::HardState(hard_state) => {
            let (kind, view) = match hard_state {
                HardState::Timeout(view) => (TIMEOUT, view),
                HardState::Lead(view) => (LEAD, view),
            };
            let mut out = Writer::default();
            out.view(view);
            lockstep_wal::Record { kind, payload: vec![Bytes::from(out.finish())] }
        }
    }
}
