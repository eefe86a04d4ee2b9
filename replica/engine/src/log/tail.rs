//! Carries a Byzantine voter's latest ballots across the truncation of its damaged log.
//!
//! A voter without its ballots must stay silent until the others have decided that height, which they cannot do if more
//! than f voters are silent. Damage to an old block leaves the ballots intact, because they all follow the record that
//! decided the last block. Recovery therefore saves the end of the log in the file `ballots` before it truncates. The
//! last block is saved too, since no other replica may have seen it decided.
//!
//! The file is optional: without it the voter stays silent. An outdated file would be unsafe, so each new recovery
//! removes it first, and it names the recovery target that it belongs to.

use std::io;

use bytes::Bytes;
use lockstep_bft::Recovered;
use lockstep_proof::CertifiedBlock;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{Block, BlockRef, DecodeError};
use lockstep_wal::{Disk, RecoveredRecord, WalId, intact_tail};

use super::certified::read_commit;
use super::metadata::BatchMetadata;
use super::records::{BASE, CANDIDATE, COMMIT, NOTE, read_reference};
use crate::sealed::{self, Sealed};

pub(super) const FILE: &str = "ballots";
const VERSION: u8 = 1;

/// The records of the last decided height and of the height above it.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Tail {
    records: Vec<(u8, Bytes)>,
    /// The last decided block, and the number of records up to its decision.
    head: Option<BlockRef>,
    decided: usize,
}

impl Tail {
    fn add(&mut self, kind: u8, payload: Bytes) {
        if matches!(kind, COMMIT | BASE) {
            self.records.drain(..self.decided);
            self.head = read_reference(&mut Reader::new(payload.clone())).ok();
            self.decided = self.records.len() + 1;
        }
        if matches!(kind, COMMIT | BASE | CANDIDATE | NOTE) {
            self.records.push((kind, payload));
        }
    }

    /// Saves the end of a log whose last batch has this `metadata`, if no ballot above its head can be missing.
    pub fn save(disk: &impl Disk, id: &WalId, metadata: &Bytes) -> io::Result<()> {
        let add = |tail: &mut Tail, record: RecoveredRecord| tail.add(record.kind, record.payload);
        let tail = intact_tail(disk, id, add).map_err(io::Error::other)?;
        let head = BatchMetadata::decode(metadata.clone()).ok().and_then(|(metadata, _)| metadata.head);
        let Some(tail) = tail.filter(|tail| head.is_some() && tail.head == head) else { return Ok(()) };
        match sealed::store(disk, FILE, tail.encode(metadata)) {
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
        let (mut reader, mut tail) = (Reader::new(Bytes::from(bytes)), Tail::default());
        if reader.u8("version") != Ok(VERSION) || reader.bytes("batch metadata").as_ref() != Ok(metadata) {
            return None;
        }
        for _ in 0..reader.u32("number of records").ok()? {
            tail.add(reader.u8("record kind").ok()?, reader.bytes("record").ok()?);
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
