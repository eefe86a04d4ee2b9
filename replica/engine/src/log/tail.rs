//! Carries a Byzantine voter's latest ballots across the recovery of its damaged log.
//!
//! A voter without its ballots must stay silent until the others have decided that height, which they cannot do if more
//! than f voters are silent. Damage to an old block leaves the ballots intact, because they all follow the record that
//! decided the last block. Recovery therefore saves the end of the log in the file `ballots`. It cannot find that out
//! again later: the replica writes old blocks while it catches up, and may compact the segments with the damage.
//!
//! The file is optional: without it the voter stays silent. An outdated file would be unsafe, so each new recovery
//! removes it first, and it names the recovery target that it belongs to.

use std::io;

use bytes::Bytes;
use lockstep_bft::Recovered;
use lockstep_proof::CertifiedBlock;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{Block, BlockRef, DecodeError};
use lockstep_wal::{Disk, Loss};

use super::certified::read_commit;
use super::records::{BASE, CANDIDATE, COMMIT, NOTE, encode_reference, read_reference};
use crate::sealed::{self, Sealed};

pub(super) const FILE: &str = "ballots";
const VERSION: u8 = 1;

/// The records of the last decided height and of the height above it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Tail {
    records: Vec<(u8, Bytes)>,
    /// The last decided block, and the number of records up to its decision.
    head: Option<BlockRef>,
    decided: usize,
}

/// Follows the records and the gaps of a damaged log, to find its [`Tail`].
#[derive(Debug, Default)]
pub(super) struct TailScan {
    /// The records since the last gap.
    tail: Tail,
    start: TailStart,
}

/// What precedes the latest ballots in a damaged log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum TailStart {
    /// The start of the log. Earlier segments may have been compacted, or lost.
    #[default]
    Log,
    /// The record that decided the last block.
    Decision,
    /// That record too, but only its kind is known.
    DamagedDecision,
    /// A gap that may have held ballots.
    Gap,
}

impl TailScan {
    pub fn add(&mut self, kind: u8, payload: Bytes) {
        if matches!(kind, COMMIT | BASE) {
            self.start = TailStart::Decision;
        }
        self.tail.add(kind, payload);
    }

    pub fn add_gap(&mut self, loss: Loss) {
        self.start = match loss {
            Loss::Nothing => return,
            Loss::Record { kind: COMMIT } => TailStart::DamagedDecision,
            Loss::Record { .. } | Loss::Unknown => TailStart::Gap,
        };
        self.tail = Tail::default();
    }

    /// Returns whether a ballot above the last decided block may be lost. `is_complete` says that no block is.
    pub fn may_lack_ballots(&self, is_complete: bool) -> bool {
        match self.start {
            TailStart::Decision | TailStart::DamagedDecision => false,
            TailStart::Log => !is_complete,
            TailStart::Gap => !lockstep_types::planted!("lost-ballots-overlooked"),
        }
    }

    /// Returns the end of a log that has all its ballots, and whose last decided block is `head`.
    pub fn to_tail(&self, head: Option<BlockRef>) -> Tail {
        if self.start == TailStart::Decision {
            return self.tail.clone();
        }
        // A base record names the block without its certificate.
        let mut tail = Tail::default();
        tail.add(BASE, encode_reference(head.unwrap_or(BlockRef::GENESIS)));
        for (kind, payload) in &self.tail.records {
            tail.add(*kind, payload.clone());
        }
        tail
    }
}

impl Tail {
    fn add(&mut self, kind: u8, payload: Bytes) {
        if matches!(kind, COMMIT | BASE) {
            // This record decides a new height, so the records up to the previous decision are outdated.
            self.records.drain(..self.decided);
            self.head = read_reference(&mut Reader::new(payload.clone())).ok();
            self.decided = self.records.len() + 1;
        }
        if matches!(kind, COMMIT | BASE | CANDIDATE | NOTE) {
            self.records.push((kind, payload));
        }
    }

    /// Saves this for the recovery target with this `metadata`.
    pub fn save(&self, disk: &impl Disk, metadata: &Bytes) -> io::Result<()> {
        match sealed::store(disk, FILE, self.encode(metadata)) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => sealed::remove(disk, FILE),
            stored => stored,
        }
    }

    /// Loads what was saved for the recovery target with this `metadata`.
    pub fn load(disk: &impl Disk, metadata: &Bytes) -> Option<Tail> {
        let Ok(Sealed::Intact(bytes)) = sealed::load(disk, FILE) else { return None };
        Tail::decode(bytes, metadata)
    }

    fn encode(&self, metadata: &Bytes) -> Vec<u8> {
        let mut out = Writer::default();
        out.u8(VERSION).bytes(metadata).list(&self.records, |(kind, payload), out| out.u8(*kind).bytes(payload));
        out.finish()
    }

    fn decode(bytes: Vec<u8>, metadata: &Bytes) -> Option<Tail> {
        let mut reader = Reader::new(Bytes::from(bytes));
        if reader.u8("version").ok()? != VERSION {
            return None;
        }
        let saved_for = reader.bytes("batch metadata").ok()?;
        if saved_for != *metadata {
            return None;
        }

        let mut tail = Tail::default();
        for _ in 0..reader.u32("number of records").ok()? {
            let kind = reader.u8("record kind").ok()?;
            let payload = reader.bytes("record").ok()?;
            tail.add(kind, payload);
        }
        Some(tail)
    }

    /// Adds the saved records to those of the truncated log.
    pub fn restore(self, recovered: &mut Recovered) -> Result<(), DecodeError> {
        for (kind, payload) in self.records {
            match kind {
                CANDIDATE => recovered.candidates.push(Block::decode(payload)?),
                NOTE => recovered.note(payload)?,
                COMMIT => {
                    let (decided, certificate) = read_commit(payload)?;
                    let block = recovered.candidates.iter().find(|block| block.hash() == decided.hash).cloned();
                    recovered.last_block = block.map(|block| CertifiedBlock { block, certificate });
                }
                _ => {}
            }
        }
        recovered.intact_above = self.head.map(|head| head.height);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v7_file_decodes_only_for_its_own_recovery() {
        let (mut tail, metadata) = (Tail::default(), Bytes::from("metadata"));
        tail.add(BASE, vec![1; 52].into());
        tail.add(NOTE, "note".into());
        let frozen = lockstep_fixtures::Fixtures::of("v7", "ballots");
        frozen.check("file", &tail, |tail| tail.encode(&metadata), |bytes| Tail::decode(bytes, &metadata).unwrap());
        frozen.finish();
        assert_eq!(Tail::decode(tail.encode(&metadata), &"other".into()), None);
    }
}
