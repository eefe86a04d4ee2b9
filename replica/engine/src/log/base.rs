//! Replay of the log against each possible base: the genesis or a snapshot.
//!
//! The WAL is read only once, so every record is applied to all candidates. [`Log::open`](super::Log::open) then
//! chooses among them.

use std::collections::VecDeque;

use lockstep_consensus::{HardState, Recovered};
use lockstep_types::codec::Reader;
use lockstep_types::{Block, BlockHeader, BlockRef, Digest, Genesis, Height, View};
use lockstep_wal::{Location, RecoveredRecord};

use super::records::{BASE, BLOCK, BLOCK_HEADER, LEAD, TIMEOUT, read_header, read_reference};

/// The relation between a log and its base.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BaseKind {
    /// The base is the genesis, so the log is complete.
    Genesis,
    /// The blocks up to the base are gone. The log has a base record for it, or its head is on the base's chain.
    Logged,
    /// The blocks up to the base are gone, and nothing in the log refers to the base.
    Unreferenced,
}

/// What the rest of the data directory says about the log.
#[derive(Debug)]
pub struct Bases {
    /// The possible bases, lowest first: the genesis and each snapshot.
    pub chains: Vec<Recovered>,
    /// The block of the newest snapshot.
    pub newest: BlockRef,
    /// The height of a state that the replica is about to continue from. It executes no block up to there, so the
    /// [indexes](super::index) of their segments are enough.
    pub executed: Option<Height>,
}

/// The result of replaying the log on top of one base.
pub(super) struct CandidateChain {
    pub recovered: Recovered,
    /// True if the log has a base record for this base.
    pub installed: bool,
    pub locations: VecDeque<Option<Location>>,
    /// The locations of the blocks' commit records, in the Byzantine model.
    pub commits: VecDeque<Option<Location>>,
    /// The highest view among the votes that have been replayed.
    voted: Option<View>,
    /// True if the last block was written after a vote for a later view than its own.
    pub is_head_late: bool,
}

impl CandidateChain {
    pub fn new(base: Recovered) -> Self {
        CandidateChain {
            recovered: base,
            installed: false,
            locations: VecDeque::new(),
            commits: VecDeque::new(),
            voted: None,
            is_head_late: false,
        }
    }

    /// Puts a block on the chain if it fits there. It replaces all blocks at its height or above.
    pub fn replay_block(&mut self, header: &BlockHeader, hash: Digest, location: Location, commit: Option<Location>) {
        let was_added = self.recovered.block(header, hash);
        if !was_added {
            return;
        }
        let blocks_below = header.height.above(self.recovered.chain().base().height) - 1;
        self.locations.truncate(usize::try_from(blocks_below).expect("a log fits in memory"));
        self.commits.truncate(self.locations.len());
        self.locations.push_back(Some(location));
        if commit.is_some() {
            self.commits.push_back(commit);
        }
        self.is_head_late = self.voted > Some(header.view);
    }

    fn replay_hard_state(&mut self, hard_state: HardState) {
        self.recovered.hard_state(hard_state);
        if let HardState::Timeout(view) = hard_state {
            self.voted = self.voted.max(Some(view));
        }
    }

    /// Returns a block that the chain from this base fails to reach: the last block in the log, or `head` from the
    /// batch metadata. Returns `None` if there is no gap.
    pub fn missing_block(&self, head: Option<BlockRef>) -> Option<BlockRef> {
        let missing_head = head.filter(|head| !self.recovered.accounts_for(*head));
        self.recovered.missing().or(missing_head)
    }
}

/// Decodes a record and applies it to every candidate.
pub(super) fn replay_record(
    record: &RecoveredRecord,
    genesis: &Genesis,
    candidates: &mut [CandidateChain],
) -> Result<(), String> {
    match record.kind {
        kind @ (BLOCK | BLOCK_HEADER) => {
            let decoded = match kind {
                BLOCK => Block::decode(record.payload.clone()).map(|block| (*block.header(), block.hash())),
                _ => read_header(record.payload.clone()),
            };
            let (header, hash) = decoded.map_err(|error| error.to_string())?;
            if header.service != genesis.service {
                return Err(format!("block {}@{} belongs to service {}", header.height, header.view, header.service));
            }
            for candidate in candidates {
                candidate.replay_block(&header, hash, record.location, None);
            }
        }
        kind @ (TIMEOUT | LEAD) => {
            let mut reader = Reader::new(record.payload.clone());
            let view = reader.view("hard state").map_err(|error| error.to_string())?;
            reader.finish("hard state").map_err(|error| error.to_string())?;
            let hard_state = if kind == TIMEOUT { HardState::Timeout(view) } else { HardState::Lead(view) };
            for candidate in candidates {
                candidate.replay_hard_state(hard_state);
            }
        }
        BASE => {
            let block = Reader::decode(record.payload.clone(), read_reference).map_err(|error| error.to_string())?;
            for candidate in candidates {
                candidate.installed |= candidate.recovered.chain().base() == block;
                candidate.recovered.base(block);
            }
        }
        kind => return Err(format!("unknown kind {kind}")),
    }
    Ok(())
}
