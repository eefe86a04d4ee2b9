//! What a replica persists, and how it starts from that again.
//!
//! The driver is deterministic, so its state is the sequence of its inputs. The *journal* records those of the current
//! height. They are written only when the replica signs a ballot, together with that ballot and the blocks that they
//! name, and the ballot leaves the replica once all of this is durable. A restart replays the journal, which restores
//! the round and the lock. As a second defence, the replica never signs a step for which the journal has a ballot.
//!
//! For example, a voter among four prevotes for block B, and then precommits it:
//!
//! ```text
//! index  entry                          written
//! 0      Counted(r1 proposes B)         with entry 1, after block B
//! 1      Signed(own prevote for B)      at once
//! 2      Counted(own prevote for B)     with entry 5
//! 3      Counted(r1 prevotes for B)     with entry 5
//! 4      Counted(r3 prevotes for B)     with entry 5
//! 5      Signed(own precommit for B)    at once
//! ```
//!
//! The journal, the membership changes, the evidence and the feature level are *notes* in the write-ahead log. Before
//! the host compacts the log, the replica writes all of them again.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use lockstep_consensus::{Moment, RecordSeq};
use lockstep_proof::{Ballot, Body, Certificate, CertifiedBlock, Encoding, EpochChange, Evidence, SignedBallot, Step};
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{Block, DecodeError, Epoch, FeatureLevel, Height, planted};

use crate::voting::Candidate;
use crate::{Record, Replica};

/// The size of the unwritten blocks at which a replica stops following the others.
const BACKLOG_BYTES_MAX: usize = 64 << 20;
/// The approximate memory of a queued record, apart from its block.
const RECORD_BYTES: usize = 512;
/// The first byte of a [`Note::Entry`].
const ENTRY_TAG: u8 = 1;

/// One entry of the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    /// A ballot was counted.
    Counted(SignedBallot),
    /// A polka was accepted.
    Polka(Certificate),
    /// A step of a round timed out.
    Timeout(u32, Step),
    /// This replica signed a ballot. It is counted later, when it is durable.
    Signed(SignedBallot),
}

/// The content of a [`Record::Note`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Note {
    /// An entry with its height and its index. Writing it again has no effect.
    Entry(Height, u32, Entry),
    Epoch(EpochChange),
    Evidence(Evidence),
    /// The feature level of the service. It is written before the decided block that starts it.
    Level(FeatureLevel),
}

impl Encoding for Note {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        match self {
            Note::Entry(height, index, entry) => {
                out.u8(ENTRY_TAG).height(*height).u32(*index);
                match entry {
                    Entry::Counted(signed) => signed.write(out.u8(1)),
                    Entry::Polka(polka) => polka.write(out.u8(2)),
                    Entry::Timeout(round, step) => step.write(out.u8(3).u32(*round)),
                    Entry::Signed(signed) => signed.write(out.u8(4)),
                }
            }
            Note::Epoch(change) => change.write(out.u8(2)),
            Note::Evidence(evidence) => evidence.write(out.u8(3)),
            Note::Level(level) => out.u8(4).u16(level.get()),
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8("note")? {
            ENTRY_TAG => {
                let height = reader.height("journal height")?;
                let index = reader.u32("journal index")?;
                let entry = match reader.u8("journal entry")? {
                    1 => Entry::Counted(SignedBallot::read(reader)?),
                    2 => Entry::Polka(Certificate::read(reader)?),
                    3 => Entry::Timeout(reader.u32("round")?, Step::read(reader)?),
                    4 => Entry::Signed(SignedBallot::read(reader)?),
                    tag => return Err(DecodeError::UnknownTag { what: "journal entry", tag }),
                };
                Note::Entry(height, index, entry)
            }
            2 => Note::Epoch(EpochChange::read(reader)?),
            3 => Note::Evidence(Evidence::read(reader)?),
            4 => {
                let found = reader.u16("feature level")?;
                let known = FeatureLevel::LATEST.get();
                if found > known {
                    return Err(DecodeError::NewerVersion { what: "log", found, known });
                }
                Note::Level(FeatureLevel::new(found))
            }
            tag => return Err(DecodeError::UnknownTag { what: "note", tag }),
        })
    }
}

/// The state that the host reads from the write-ahead log at startup, apart from the chain.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The highest height that has a journal, and its entries by index.
    journal: (Height, BTreeMap<u32, Entry>),
    pub(crate) epochs: BTreeMap<Epoch, EpochChange>,
    /// Membership changes from a damaged log. They may be imitations inside users' values.
    pub unproven_epochs: Vec<EpochChange>,
    pub(crate) evidence: Vec<Evidence>,
    pub(crate) level: FeatureLevel,
    /// The candidates that no commit record has followed.
    pub candidates: Vec<Block>,
    /// Set if the log lost records: the last block that it had held, or `None` if that is lost too.
    pub damage: Option<Option<Height>>,
    /// Set if the damage spared every record above this height, the last decided one, and they are included here.
    pub intact_above: Option<Height>,
    /// The block at that height, if it was spared too.
    pub last_block: Option<CertifiedBlock>,
}

impl Recovered {
    /// Returns the highest height at which ballots may be missing, or `None` if it is unknown.
    pub(crate) fn incomplete_through(&self) -> Option<Height> {
        match self.damage {
            // Unless the damage spared them, the ballots for the height above the last block may be lost.
            Some(head) if !planted!("signs-after-damage") => self.intact_above.or(head.map(Height::next)),
            _ => Some(Height::ZERO),
        }
    }

    /// Returns the certified membership changes, oldest first. They have not been verified.
    pub fn epoch_changes(&self) -> impl Iterator<Item = &EpochChange> {
        self.epochs.values()
    }

    /// Returns true if a note outlasts its height.
    pub fn is_history(note: &[u8]) -> bool {
        note.first() != Some(&ENTRY_TAG)
    }

    /// Returns the height of a note that is not history. Once that height is decided, a start does not need the note.
    pub fn journal_height(note: &[u8]) -> Option<Height> {
        let after_tag = note.strip_prefix(&[ENTRY_TAG])?;
        Reader::new(after_tag).height("journal height").ok()
    }

    /// Takes the membership change, if any, from what may be an imitation of a [`Record::Note`].
    pub fn unproven_note(&mut self, bytes: Bytes) {
        if let Ok(Note::Epoch(change)) = Note::decode(bytes) {
            self.unproven_epochs.push(change);
        }
    }

    /// Replays a [`Record::Note`].
    ///
    /// # Errors
    /// The note is malformed.
    pub fn note(&mut self, bytes: Bytes) -> Result<(), DecodeError> {
        let note = Note::decode(bytes.clone())?;
        debug_assert_eq!(note.encode(), bytes, "a note has one encoding");
        match note {
            Note::Entry(height, index, entry) => {
                // Only the journal of the highest height is kept.
                if height > self.journal.0 {
                    self.journal = (height, BTreeMap::new());
                }
                if height == self.journal.0 {
                    self.journal.1.insert(index, entry);
                }
            }
            Note::Epoch(change) => {
                self.epochs.insert(change.header.epoch, change);
            }
            Note::Evidence(evidence) => self.evidence.push(evidence),
            Note::Level(level) => self.level = self.level.max(level),
        }
        Ok(())
    }
}

/// The journal of the current height.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    entries: Vec<Entry>,
    /// The number of entries that have been handed to the host.
    written: usize,
    /// This replica's ballots, each with the record that makes it durable.
    own: BTreeMap<(u32, Step), (SignedBallot, RecordSeq)>,
}

impl Journal {
    pub fn push(&mut self, entry: Entry) {
        self.entries.push(entry);
    }

    /// Checks that the ballots of this replica are for `height`, and were all handed to the host.
    pub fn assert_invariants(&self, height: Height) {
        let written = &self.entries[..self.written];
        for (signed, _) in self.own.values() {
            assert_eq!(signed.ballot.height, height, "the journal has a ballot of another height");
            assert!(written.contains(&Entry::Signed(*signed)), "{signed:?} was signed, but not written");
        }
    }

    /// Returns the ballot that this replica has signed for a step.
    pub fn own(&self, round: u32, step: Step) -> Option<&SignedBallot> {
        self.own.get(&(round, step)).map(|(signed, _)| signed)
    }

    /// Iterates over the ballots whose records are above `after` and at most `upto`.
    pub fn own_between(&self, after: RecordSeq, upto: RecordSeq) -> impl Iterator<Item = SignedBallot> {
        self.own.values().filter(move |(_, seq)| after < *seq && *seq <= upto).map(|(signed, _)| *signed)
    }

    /// Returns true if `signed` is a ballot of this replica that must not leave it yet.
    pub fn withholds(&self, signed: &SignedBallot, durable: RecordSeq) -> bool {
        let Some((own, seq)) = self.own.get(&(signed.ballot.round, signed.ballot.step)) else { return false };
        own == signed && *seq > durable
    }
}

/// The records that the host has not made durable yet.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue {
    last: RecordSeq,
    pub durable: RecordSeq,
    pending: VecDeque<PendingRecord>,
    bytes: usize,
    /// The height of the last durable commit or base record.
    pub durable_height: Height,
}

#[derive(Debug)]
struct PendingRecord {
    seq: RecordSeq,
    queued_at: Moment,
    bytes: usize,
    /// The height that a commit or base record decides.
    decides: Option<Height>,
}

impl WriteQueue {
    pub fn new(durable_height: Height) -> Self {
        WriteQueue { durable_height, ..WriteQueue::default() }
    }

    pub fn on_durable(&mut self, seq: RecordSeq) {
        assert!(self.durable <= seq && seq <= self.last, "{seq:?} is durable, but was not pending");
        self.durable = seq;
        while let Some(record) = self.pending.pop_front_if(|record| record.seq <= seq) {
            self.bytes -= record.bytes;
            if let Some(height) = record.decides {
                self.durable_height = height;
            }
        }
        assert_eq!(self.pending.is_empty(), self.bytes == 0, "the size of the queue is wrong");
    }

    /// Returns the time at which the oldest pending record was queued.
    pub fn oldest(&self) -> Option<Moment> {
        self.pending.front().map(|record| record.queued_at)
    }

    pub fn is_backlogged(&self) -> bool {
        self.bytes > BACKLOG_BYTES_MAX
    }
}

impl Replica {
    /// Queues a record for the write-ahead log, and returns its position.
    pub(crate) fn persist(&mut self, record: Record) -> RecordSeq {
        let (body_bytes, decides) = match &record {
            Record::Candidate(block) => (block.body().len(), None),
            Record::Commit(decided) => (0, Some(decided.block.height())),
            Record::Base(block) => (0, Some(block.height)),
            Record::Note(_) => (0, None),
        };
        let seq = self.writes.last.next();
        let bytes = RECORD_BYTES + body_bytes;
        self.writes.pending.push_back(PendingRecord { seq, queued_at: self.now, bytes, decides });
        self.writes.last = seq;
        self.writes.bytes += bytes;
        self.space.on_queued(bytes, decides.is_some());
        self.out.persist.push((seq, record));
        seq
    }

    pub(crate) fn persist_note(&mut self, note: Note) {
        self.persist(Record::Note(note.encode()));
    }

    /// Signs a ballot and starts to make it durable. Returns `None` if this replica may not sign it.
    pub(crate) fn sign(&mut self, ballot: Ballot) -> Option<SignedBallot> {
        assert_eq!(ballot.height, self.voting.height, "the driver asks for a ballot of another height");
        let is_signed = self.voting.journal.own(ballot.round, ballot.step).is_some();
        if is_signed || !self.may_sign() {
            return None;
        }
        let signed = ballot.sign(self.service, &*self.signer);
        self.voting.journal.push(Entry::Signed(signed));
        self.write_journal();
        self.voting.journal.own.insert((ballot.round, ballot.step), (signed, self.writes.last));
        if planted!("ballot-unsynced") {
            self.publish(signed);
        }
        Some(signed)
    }

    /// Writes the candidates and the entries that are new since the last call.
    fn write_journal(&mut self) {
        let unwritten = self.voting.candidates.values_mut().filter(|candidate| !candidate.is_written);
        let blocks: Vec<Block> = unwritten.map(Candidate::mark_written).collect();
        for block in blocks {
            self.persist(Record::Candidate(block));
        }

        let height = self.voting.height;
        let journal = &mut self.voting.journal;
        let first_index = journal.written as u32;
        let new_entries = journal.entries[journal.written..].to_vec();
        journal.written = journal.entries.len();
        for (index, entry) in (first_index..).zip(new_entries) {
            self.persist_note(Note::Entry(height, index, entry));
        }
    }

    /// Writes everything again that a restart needs from records that are about to be compacted.
    pub(crate) fn checkpoint(&mut self) {
        self.repeat_history();
        self.repeat_journal();
    }

    /// Writes the membership changes, the evidence and the feature level again.
    pub fn repeat_history(&mut self) {
        let epochs = self.history.changes_from(Epoch::FIRST).iter().cloned().map(Note::Epoch);
        let evidence = self.evidence.values().copied().map(Note::Evidence);
        let notes: Vec<Note> = epochs.chain(evidence).collect();
        for note in notes {
            self.persist_note(note);
        }
        self.persist_level();
    }

    /// Writes the journal and its candidates again. If none of it was written yet, it waits for the first own ballot.
    fn repeat_journal(&mut self) {
        for candidate in self.voting.candidates.values_mut() {
            candidate.is_written = false;
        }
        let was_written = self.voting.journal.written > 0;
        self.voting.journal.written = 0;
        if was_written && !planted!("journal-compacted") {
            self.write_journal();
        }
    }

    /// Replays the journal. One that was saved from a damaged log waits until the chain has reached its height again.
    pub(crate) fn resume(&mut self, recovered: Recovered) {
        match recovered.intact_above {
            Some(head) if self.voting.height <= head => self.saved = Some(recovered),
            Some(_) => {
                self.replay(recovered);
                self.repeat_journal();
            }
            None => self.replay(recovered),
        }
    }

    /// Returns the last block of a damaged log once it extends the chain.
    pub(crate) fn take_saved_block(&mut self) -> Option<CertifiedBlock> {
        let saved = self.saved.as_mut()?;
        saved.last_block.take_if(|last| last.block.header().parent == self.chain.head().hash)
    }

    /// Brings the driver back into the state in which it last signed a ballot.
    fn replay(&mut self, recovered: Recovered) {
        let Recovered { journal: (height, entries), candidates, .. } = recovered;
        for block in candidates {
            if block.height() == self.voting.height
                && let Ok(body) = Body::from_bytes(block.body())
            {
                self.voting.candidates.insert(block.hash(), Candidate { block, body, is_written: true });
            }
        }

        // The journal of a decided height is obsolete.
        if height < self.voting.height || planted!("journal-ignored") {
            return;
        }
        // Only damage to the log leaves a journal above the chain, or one with a gap.
        let has_gap = !entries.keys().copied().eq(0..entries.len() as u32);
        if height > self.voting.height || has_gap {
            self.silent_through = self.silent_through.max(height);
            return;
        }

        let entries: Vec<Entry> = entries.into_values().collect();
        let mut own = Vec::new();
        let mut own_by_step = BTreeMap::new();
        for entry in &entries {
            if let Entry::Signed(signed) = entry {
                own.push(*signed);
                // The ballot comes from the log, so it waits for no record.
                own_by_step.insert((signed.ballot.round, signed.ballot.step), (*signed, RecordSeq::ZERO));
            }
        }
        self.voting.journal = Journal { written: entries.len(), own: own_by_step, entries: entries.clone() };

        // What the driver asks for in the meantime waits, so that nothing new comes between the replayed inputs.
        for entry in &entries {
            if !planted!("lock-forgotten") {
                self.drive(entry);
            }
        }
        // An own ballot is counted only after it was written, so the journal may lack that entry.
        for signed in own {
            self.count(self.me, signed);
        }
    }
}
