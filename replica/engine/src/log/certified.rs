//! The records of Byzantine consensus.
//!
//! A voter writes a proposed block as a *candidate* before it votes. A later *commit* record holds the certificate and
//! puts that candidate on the chain, so each body is written once. *Notes* hold the state that only consensus reads.
//! Consensus repeats the notes and the undecided candidates before each compaction.
//!
//! On a full disk, that repetition waits for the very space that the compaction would free. Most segments therefore go
//! without it. The journal follows the last compacted block, and the *history*, which is the membership changes and the
//! evidence, is also repeated at each snapshot point.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use lockstep_consensus::{Record, RecordSeq};
use lockstep_proof::{Certificate, CertifiedBlock, Encoding};
use lockstep_types::codec::Reader;
use lockstep_types::{Block, BlockHeader, BlockRef, DecodeError, Digest, FaultModel, Genesis, Height};
use lockstep_wal::{Compaction, Disk, Location, RecoveredRecord};

use super::base::{CandidateChain, replay_record};
use super::records::{
    CANDIDATE, CANDIDATE_HEADER, COMMIT, COMMIT_REFERENCE, NOTE, Queued, read_header, read_reference,
};
use super::tail::Tail;
use super::{Log, ReadError};
use crate::rollback::Watermark;

/// The part of the log's index that only the Byzantine model uses.
#[derive(Debug, Default)]
pub(super) struct Certified {
    /// The location of each undecided candidate. `None` while it is queued.
    candidates: BTreeMap<Digest, Option<Location>>,
    /// The location of the commit record of each block above the base. `None` while it is queued.
    commits: VecDeque<Option<Location>>,
    /// The certificates that are not durable yet, with their records.
    unsynced: VecDeque<(RecordSeq, Height, Certificate)>,
    /// What startup has read for consensus.
    pub recovered: lockstep_bft::Recovered,
    /// The headers of the undecided candidates that startup has read.
    replayed_headers: BTreeMap<Digest, BlockHeader>,
    /// The last segment in which startup has read each note of the history.
    replayed_history: BTreeMap<Digest, u64>,
    /// The last record of the notes that were repeated for the pending compaction.
    last_repeated_note: RecordSeq,
    /// The segment of the last compacted block, until the segments below it are released.
    compacted_in: Option<u64>,
    /// The segment from which the durable log holds the whole history.
    history_from: u64,
    /// A higher such segment, and the record that must become durable first.
    next_history_from: Option<(RecordSeq, u64)>,
}

impl Certified {
    /// Applies a record of either fault model to every possible base.
    pub fn replay(
        &mut self,
        record: &RecoveredRecord,
        genesis: &Genesis,
        bases: &mut [CandidateChain],
    ) -> Result<(), String> {
        if genesis.fault_model != FaultModel::Byzantine {
            return replay_record(record, genesis, bases);
        }
        let describe = |error: DecodeError| error.to_string();
        match record.kind {
            CANDIDATE => {
                let block = Block::decode(record.payload.clone()).map_err(describe)?;
                self.replay_candidate(*block.header(), block.hash(), record.location);
                self.recovered.candidates.push(block);
            }
            CANDIDATE_HEADER => {
                let (header, hash) = read_header(record.payload.clone()).map_err(describe)?;
                self.replay_candidate(header, hash, record.location);
            }
            COMMIT => {
                let (decided, _) = read_commit(record.payload.clone()).map_err(describe)?;
                self.replay_commit(decided, record.location, bases);
            }
            COMMIT_REFERENCE => {
                let decided = Reader::decode(record.payload.clone(), read_reference).map_err(describe)?;
                self.replay_commit(decided, record.location, bases);
            }
            NOTE => {
                if lockstep_bft::Recovered::is_history(&record.payload) {
                    self.replayed_history.insert(Digest::of(&record.payload), record.location.segment());
                }
                self.recovered.note(record.payload.clone()).map_err(describe)?;
            }
            _ => replay_record(record, genesis, bases)?,
        }
        Ok(())
    }

    fn replay_candidate(&mut self, header: BlockHeader, hash: Digest, location: Location) {
        self.candidates.insert(hash, Some(location));
        self.replayed_headers.insert(hash, header);
    }

    fn replay_commit(&mut self, decided: BlockRef, commit: Location, bases: &mut [CandidateChain]) {
        // A decision ends all candidates of its height, so none of the others is kept.
        let location = std::mem::take(&mut self.candidates).remove(&decided.hash).flatten();
        let header = std::mem::take(&mut self.replayed_headers).remove(&decided.hash);
        self.recovered.candidates.clear();
        for base in bases {
            match (&header, location) {
                (Some(header), Some(location)) => base.replay_block(header, decided.hash, location, Some(commit)),
                // The candidate was in a compacted segment, so only a base at or above the block can be used.
                _ => base.recovered.base(decided),
            }
        }
    }

    /// Adopts the commit records of the chosen base. `target` is what a damaged log had held.
    pub fn finish_replay(
        &mut self,
        commits: VecDeque<Option<Location>>,
        target: Option<Watermark>,
        tail: Option<Tail>,
    ) -> Result<(), DecodeError> {
        self.commits = commits;
        self.recovered.damage = target.map(|watermark| {
            let (view, height) = watermark.rank;
            // A view without a leader stands in for metadata that was lost.
            if view.is_nobodys() { None } else { Some(height) }
        });
        if let Some(tail) = tail {
            tail.restore(&mut self.recovered)?;
        }
        Ok(())
    }

    pub fn on_durable(&mut self, durable: RecordSeq) {
        while self.unsynced.pop_front_if(|(seq, ..)| *seq <= durable).is_some() {}
        if let Some((_, segment)) = self.next_history_from.take_if(|(seq, _)| *seq <= durable) {
            self.history_from = segment;
        }
    }

    /// Takes as much of a pending compaction as a restart can do without.
    pub fn release(&mut self, pending: &mut Option<Compaction>, durable: RecordSeq) -> Option<Compaction> {
        let compacted_in = self.compacted_in.take();
        if self.last_repeated_note <= durable {
            return pending.take();
        }
        // The repeated notes are not durable yet, so a restart needs the earlier ones: the journal, which follows the
        // last compacted block, and the history. The compaction stays pending for the segments that hold them.
        let unneeded_below = compacted_in?.min(self.history_from);
        pending.as_ref().map(|compaction| compaction.keeping(unneeded_below))
    }

    /// Adds the commit record of a restored block. The crash model has none.
    pub fn add_restored(&mut self, commit: Option<Location>) {
        if commit.is_some() {
            self.commits.push_back(commit);
        }
    }

    /// Returns the location of the commit record of the block at this index of the log.
    pub fn commit_at(&self, index: usize) -> Option<Location> {
        self.commits.get(index).copied().flatten()
    }

    /// Drops the entries of the lowest `blocks` blocks, of which the highest is at `last`.
    pub fn compact(&mut self, blocks: usize, last: Option<Location>) {
        self.compacted_in = last.map(|location| location.segment());
        self.commits.drain(..blocks.min(self.commits.len()));
    }
}

pub(super) fn read_commit(payload: Bytes) -> Result<(BlockRef, Certificate), DecodeError> {
    let mut reader = Reader::new(payload);
    let decided = read_reference(&mut reader)?;
    let certificate = Certificate::read(&mut reader)?;
    reader.finish("commit record")?;
    Ok((decided, certificate))
}

impl<D: Disk> Log<D> {
    /// Takes what the log held for Byzantine consensus when it was opened.
    pub(crate) fn take_notes(&mut self) -> lockstep_bft::Recovered {
        let segments = std::mem::take(&mut self.certified.replayed_history).into_values();
        self.certified.history_from = segments.fold(self.wal.active_segment(), u64::min);
        std::mem::take(&mut self.certified.recovered)
    }

    /// Queues a record of Byzantine consensus.
    pub(crate) fn push_byzantine(&mut self, seq: RecordSeq, record: lockstep_bft::Record) {
        match record {
            lockstep_bft::Record::Candidate(block) => {
                self.certified.candidates.insert(block.hash(), None);
                self.enqueue(seq, Queued::Candidate(block));
            }
            lockstep_bft::Record::Commit(CertifiedBlock { block, certificate }) => {
                assert!(self.index(block.height()) == self.locations.len(), "block {block} does not extend the log");
                let candidate = std::mem::take(&mut self.certified.candidates).remove(&block.hash());
                self.locations.push_back(candidate.expect("a block is written before it is decided"));
                self.certified.commits.push_back(None);
                self.reserver.observe(block.view().round);
                self.enqueue(seq, Queued::Commit(block.reference(), certificate.encode()));
                self.certified.unsynced.push_back((seq, block.height(), certificate));
                self.bodies.insert(block.height(), (seq, block));
            }
            lockstep_bft::Record::Base(block) => self.push(seq, Record::Base(block)),
            lockstep_bft::Record::Note(note) => self.enqueue(seq, Queued::Note(note)),
        }
    }

    /// Notes the location of a record that holds the body of `block`, or that has `decided` a height.
    pub(super) fn locate_certified(&mut self, block: Option<BlockRef>, decided: Option<Height>, location: Location) {
        if let Some(block) = block
            && let Some(candidate) = self.certified.candidates.get_mut(&block.hash)
        {
            *candidate = Some(location);
        }
        if let Some(height) = decided
            && height > self.base
        {
            let index = self.index(height);
            self.certified.commits[index] = Some(location);
        }
    }

    /// Makes the next compaction wait until all records that are queued now are durable.
    pub(crate) fn hold_compaction(&mut self) {
        self.certified.last_repeated_note = self.queued;
    }

    /// Notes that the records queued after `before` repeat the whole history. There are none if it is empty.
    pub(crate) fn on_history_repeated(&mut self, before: RecordSeq) {
        let last = if self.queued == before { RecordSeq::ZERO } else { self.queued };
        self.certified.next_history_from = Some((last, self.wal.active_segment()));
        self.certified.on_durable(self.durable);
    }

    /// Returns the certificate of the block at `height`.
    pub(crate) fn certificate(&self, height: Height) -> Result<Certificate, ReadError> {
        let unsynced = self.certified.unsynced.iter().find(|(_, decided, _)| *decided == height);
        if let Some((.., certificate)) = unsynced {
            return Ok(certificate.clone());
        }
        let location = self.certified.commits[self.index(height)].expect("a durable commit record has a location");
        let commit = match self.reader.read(location) {
            Ok(payload) => read_commit(payload).map(|(_, certificate)| certificate),
            Err(error) => {
                let copy = self.read_copy(height, error.into())?;
                copy.certificate.ok_or(DecodeError::OutOfRange { what: "certificate in the copy of a block" })
            }
        };
        commit.map_err(|source| ReadError::Block { height, source })
    }
}
