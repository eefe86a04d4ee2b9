//! Blocks and promises as records of the write-ahead log, in one queue; bodies from memory or from the disk.

mod beginning;
mod error;
mod note;
pub mod owed;
mod records;
pub mod rounds;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use lockstep_consensus::{Moment, Promise, Record, RecordSeq, Recovered};
use lockstep_types::{Block, BlockRef, DecodeError, Genesis, Height, ReplicaId};
use lockstep_wal::{
    BatchSeq, Blemish, Cut, Disk, Location, Options, Prepared, Reader, RecoveredRecord, TornTail, Wal, WalId,
};

use crate::damage::Damage;
use crate::witness::{Mark, Witness};
pub use beginning::Beginning;
use beginning::{Candidate, take_record};
pub use error::{LogError, ReadError};
use note::Note;
use owed::Owed;
use records::{commands, encode, record_round, record_size};
use rounds::{Noting, Rounds};

/// Bytes of records gathered into one batch at most; one record may exceed it.
const BATCH_BYTES: usize = 8 << 20;

/// Whose log it is.
pub(crate) fn wal_id(genesis: &Genesis, replica: ReplicaId) -> WalId {
    WalId { service: *genesis.service.as_bytes(), replica: *replica.as_bytes() }
}

/// The log of one replica.
pub struct Log<D: Disk> {
    id: WalId,
    wal: Wal<D>,
    segment_bytes: u64,
    reader: Reader<D>,
    /// Blocks up to this height are gone, or about to go: a snapshot holds their state.
    base: Height,
    /// How it came to begin there when it was opened.
    beginning: Beginning,
    /// What was cut behind its last batch then.
    torn: Option<TornTail>,
    /// What was damaged beside the records when it was opened.
    blemishes: Vec<Blemish>,
    /// Where the block of height base + 1 + i lies: at index i. Blocks still queued have none yet.
    locations: VecDeque<Option<Location>>,
    /// Blocks that are queued, being synced, or not applied yet though they may be, with their records.
    bodies: BTreeMap<Height, (RecordSeq, Block)>,
    /// Records that wait for the batch under way.
    queue: Vec<(RecordSeq, Record)>,
    queued_bytes: usize,
    /// The batch under way, its last record, and how far the log comes with it.
    syncing: Option<(BatchSeq, RecordSeq, Mark)>,
    durable_mark: Mark,
    /// Client commands in that batch.
    syncing_commands: usize,
    durable: RecordSeq,
    /// Segments to let go.
    cut: Option<Cut>,
    /// The record that says on which snapshot the log stands: until it is on the disk, a start needs what was before.
    based: RecordSeq,
    /// The newest promises queued, and the head: what the second copy in each batch repeats (PROTOCOL §8).
    note: Note,
    /// Whether the last batch on the disk when it was opened repeats all promises that it was opened with.
    repeats: bool,
    /// The last record queued.
    queued: RecordSeq,
    /// In which rounds anything may be said.
    pub(crate) noting: Noting,
}

impl<D: Disk> Log<D> {
    /// Opens the log and reads it from the start. `beginnings` are what it may go on from, lowest first: the genesis, and
    /// each snapshot; the lowest from which the log leads to its end without a gap is taken: what can be read can be served. It
    /// must lead over `committed`, the block of the newest snapshot. Also gives what was remembered of the other replicas.
    ///
    /// That the lowest leads to the end, and not over the newest snapshot, proves that nothing was said of that: what is said
    /// of it waits for its [`Record::Base`], and from there on the log ends with it or above it, on its chain. So the log's own
    /// end counts, however far above it the snapshot is: what the others heard is compared with that (PROTOCOL §8, M3).
    ///
    /// # Errors
    /// A log that is faulty, belongs to another replica or service, was written by a later release, or leaves a gap; or
    /// [`LogError::Beside`], see there.
    pub fn open(
        disk: Arc<D>,
        genesis: &Genesis,
        replica: ReplicaId,
        options: Options,
        beginnings: Vec<Recovered>,
        committed: BlockRef,
        owed: Option<&Owed>,
    ) -> Result<(Self, Recovered, Witness), LogError> {
        let id = wal_id(genesis, replica);
        let mut candidates: Vec<Candidate> = beginnings.into_iter().map(Candidate::new).collect();
        let mut count = 0;
        let mut wrong = None;
        let (wal, recovery) = Wal::open(disk, id, options, &mut |record: RecoveredRecord| {
            count += 1;
            if wrong.is_none()
                && let Err(why) = take_record(&record, genesis, &mut candidates)
            {
                wrong = Some(LogError::Record { record: count, why });
            }
        })?;
        if let Some(error) = wrong {
            return Err(error);
        }
        let senseless = |error: DecodeError| LogError::Record { record: count, why: error.to_string() };
        let (mut note, mut witness) = recovery.note.map_or(Ok(Default::default()), Note::decode).map_err(senseless)?;
        let owed = owed.map(Owed::note).transpose().map_err(senseless)?;
        let mut repeats = true;
        let owed = owed.map(|(promised, remembered)| {
            repeats = note.repeats(promised);
            if !note.mark().covers(promised.mark()) && remembered != Witness::default() {
                witness = remembered;
            }
            note.promise(promised);
            promised.mark()
        });
        let begins_late = recovery.first_segment > 1;
        let mut gap = None;
        let fitting = candidates.into_iter().find(|candidate| {
            let base = candidate.recovered.chain().base();
            if base == BlockRef::GENESIS && begins_late {
                return false;
            }
            let missing = candidate.leads_to(note.head);
            gap = missing.map(|head| (base, head)).or(gap);
            missing.is_none()
        });
        let Some(Candidate { mut recovered, locations, installed }) = fitting else {
            return Err(match gap {
                Some((base, head)) => LogError::Gap { head, base },
                None => LogError::Beginning { file: lockstep_wal::segment_file(recovery.first_segment) },
            });
        };
        if !recovered.committed(committed) {
            return Err(LogError::Beside { snapshot: committed });
        }
        let base = recovered.chain().base();
        let named = note.head.is_some_and(|head| recovered.chain().holds(head));
        let beginning = match base {
            BlockRef::GENESIS => Beginning::Whole,
            _ if installed => Beginning::Installed,
            _ if named => Beginning::Cut,
            // The log ends below, and all that it could go on from is gone: no later start can go on from anything else.
            _ => {
                note.reach(base);
                Beginning::Unnamed
            }
        };
        if let Some(owed) = owed.filter(|_| !lockstep_types::planted!("votes-across-damage")) {
            recovered.owes(owed.rank);
        }
        for promise in note.timeout.map(Promise::Timeout).into_iter().chain(note.lead.map(Promise::Lead)) {
            recovered.promise(promise);
        }
        let log = Log {
            id,
            reader: wal.reader(),
            wal,
            segment_bytes: options.segment_bytes,
            base: base.height,
            beginning,
            torn: recovery.cut,
            blemishes: recovery.blemishes,
            locations,
            bodies: BTreeMap::new(),
            queue: Vec::new(),
            queued_bytes: 0,
            syncing: None,
            durable_mark: note.mark(),
            syncing_commands: 0,
            durable: RecordSeq::ZERO,
            cut: None,
            based: RecordSeq::ZERO,
            note,
            repeats,
            queued: RecordSeq::ZERO,
            noting: Noting::new(note.round()),
        };
        Ok((log, recovered, witness))
    }

    /// What was cut behind the last batch when it was opened: one whose sync never returned.
    pub fn torn_tail(&self) -> Option<TornTail> {
        self.torn
    }

    /// The segments that were damaged beside their records when it was opened, and are mended.
    pub(crate) fn blemished(&self) -> impl Iterator<Item = Damage> {
        self.blemishes.chunk_by(|one, next| one.segment == next.segment).map(|of_segment| {
            let Blemish { segment, offset } = of_segment[0];
            Damage::new(
                lockstep_wal::segment_file(segment),
                format_args!("in the block at byte {offset}, beside the records"),
            )
        })
    }

    /// How the log came to begin where it began when it was opened.
    pub fn beginning(&self) -> Beginning {
        self.beginning
    }

    /// Whether the last batch on the disk repeats all promises that the log was opened with: else they stand only in what it
    /// [`Owed`].
    pub fn repeats(&self) -> bool {
        self.repeats || self.durable > RecordSeq::ZERO
    }

    /// The last record queued.
    pub fn queued(&self) -> RecordSeq {
        self.queued
    }

    /// The writer that the host commits batches with. Taken once.
    pub fn writer(&self) -> lockstep_wal::Writer<D> {
        self.wal.writer()
    }

    /// Queues a record.
    pub fn push(&mut self, seq: RecordSeq, record: Record) {
        self.noting.reach(record_round(&record));
        match &record {
            Record::Block(block) => {
                let index = self.index(block.height());
                assert!(index <= self.locations.len(), "block {block} leaves a gap above {}", self.locations.len());
                self.locations.truncate(index);
                self.locations.push_back(None);
                self.bodies.split_off(&block.height());
                self.bodies.insert(block.height(), (seq, block.clone()));
                self.queued_bytes += block.body().len();
            }
            Record::Base(_) => self.based = seq,
            Record::Promise(_) => {}
        }
        self.queue.push((seq, record));
        self.queued = seq;
    }

    /// Whether records wait and none is being synced.
    pub fn is_ready(&self) -> bool {
        self.syncing.is_none() && !self.queue.is_empty()
    }

    /// What the disk has to say of rounds, if it does not yet.
    pub fn next_rounds(&mut self, now: Moment) -> Option<Rounds> {
        self.noting.next(now, self.note.dispensable)
    }

    /// What it says from the start on, before anything else is said: `dispensable` if the others are a quorum without this replica.
    pub fn first_rounds(&mut self, dispensable: bool) -> Rounds {
        self.note.dispensable = dispensable;
        self.noting.first(dispensable)
    }

    /// The next batch to commit, if records wait and none is being synced. What is remembered of the others goes along, and whether
    /// they are a quorum without this replica.
    pub fn next_batch(&mut self, witness: &Witness, dispensable: impl FnOnce() -> bool) -> Option<Prepared> {
        if !self.is_ready() {
            return None;
        }
        self.note.dispensable = dispensable();
        if !self.noting.allows(self.note.dispensable) {
            return None;
        }
        let mut size = 0;
        let count = self
            .queue
            .iter()
            .take_while(|(_, record)| {
                let first = size == 0;
                size += 256 + record_size(record);
                first || size <= BATCH_BYTES.min(self.wal.max_batch_bytes() as usize)
            })
            .count();
        let rest = self.queue.split_off(count);
        let batch = std::mem::replace(&mut self.queue, rest);
        let last = batch.last().expect("the queue is not empty").0;
        let mut blocks = Vec::with_capacity(batch.len());
        let mut records = Vec::with_capacity(batch.len());
        self.syncing_commands = 0;
        for (_, record) in batch {
            self.note.take(&record);
            blocks.push(match &record {
                Record::Block(block) => Some(block.reference()),
                Record::Base(_) | Record::Promise(_) => None,
            });
            if let Record::Block(block) = &record {
                self.syncing_commands += commands(block);
                self.queued_bytes -= block.body().len();
            }
            records.push(encode(record));
        }
        let (prepared, locations) = self
            .wal
            .prepare(records, self.note.encode(witness))
            .expect("the largest block fits, by the check at the start, and the rest is bounded above");
        for (block, location) in blocks.into_iter().zip(locations) {
            // A block replaced while it waited is written all the same; its place belongs to another by now.
            let Some(block) = block else { continue };
            if self.bodies.get(&block.height).is_some_and(|(_, body)| body.hash() == block.hash) {
                let index = self.index(block.height);
                self.locations[index] = Some(location);
            }
        }
        self.syncing = Some((prepared.seq(), last, self.note.mark()));
        Some(prepared)
    }

    /// The batch under way is on the disk. Returns the last record that is.
    pub fn written(&mut self, batch: BatchSeq) -> RecordSeq {
        let (seq, last, mark) = self.syncing.take().expect("a batch is being synced");
        assert!(seq == batch, "batch {batch} was written, {seq} is being synced");
        self.durable = last;
        self.durable_mark = mark;
        last
    }

    /// How far this log ever went, the batch under way included.
    pub fn mark(&self) -> Mark {
        self.note.mark()
    }

    /// How far it went on the disk.
    pub fn durable_mark(&self) -> Mark {
        self.durable_mark
    }

    /// Client commands in the batch under way.
    pub fn syncing_commands(&self) -> usize {
        self.syncing_commands
    }

    /// The last record that is on the disk.
    pub fn durable(&self) -> RecordSeq {
        self.durable
    }

    /// Whose it is.
    pub fn id(&self) -> WalId {
        self.id
    }

    /// Segments that are full and on the disk. A batch under way may be the first behind the newest of them.
    pub fn full_segments(&self) -> Range<u64> {
        let underway = u64::from(self.syncing.is_some());
        self.wal.first_segment()..self.wal.active_segment() - underway
    }

    /// Bytes of blocks that wait for their batch.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// The block at `height` of the chain as it stands.
    ///
    /// # Errors
    /// A disk that fails, or a record that no longer matches its checksum: the replica must stop.
    pub fn block(&self, height: Height) -> Result<Block, ReadError> {
        if let Some((_, block)) = self.bodies.get(&height) {
            return Ok(block.clone());
        }
        let location = self.locations.get(self.index(height)).copied().flatten();
        let location = location.expect("a block without a body in memory has a place on the disk");
        let bytes = self.reader.read(location)?;
        Block::decode(bytes).map_err(|source| ReadError::Block { height, source })
    }

    /// The segment that holds a block above the base, if it is written.
    pub fn segment_of(&self, height: Height) -> Option<u64> {
        self.locations.get(self.index(height))?.as_ref().map(|location| location.segment())
    }

    /// Where the place of a height above the base stands.
    fn index(&self, height: Height) -> usize {
        assert!(height > self.base, "block {height} is below the log, which begins above {}", self.base);
        usize::try_from(height.above(self.base) - 1).expect("a log fits in memory")
    }

    /// Lets go of all blocks up to `height`, which is durable, and whose state a durable snapshot holds, here or at a quorum.
    pub fn forget_below(&mut self, height: Height) {
        let gone = usize::try_from(height.above(self.base)).expect("a log fits in memory").min(self.locations.len());
        self.locations.drain(..gone);
        self.base = self.base.max(height);
        self.bodies = self.bodies.split_off(&height.next());
        self.cut_below_first();
    }

    /// A snapshot of `height` took the place of the whole log; the next block is the one above.
    pub fn start_above(&mut self, height: Height) {
        self.locations.clear();
        self.bodies.clear();
        self.base = height;
        self.cut_below_first();
    }

    /// The segments below the first block that counts are needed no more: promises are repeated in each batch.
    fn cut_below_first(&mut self) {
        let first = match self.locations.front() {
            Some(Some(location)) => location.segment(),
            // It is still to be written.
            Some(None) | None => u64::MAX,
        };
        self.cut = self.wal.cut_below(first).or(self.cut.take());
    }

    /// The segments to let go, once no batch is being synced that was prepared before.
    pub fn next_cut(&mut self) -> Option<Cut> {
        if self.stands() || lockstep_types::planted!("log-cut-early") { self.cut.take() } else { None }
    }

    /// Whether the disk says on which snapshot the log stands, if on any.
    pub fn stands(&self) -> bool {
        self.based <= self.durable
    }

    /// Bytes of the segments from the first block that counts to the last.
    pub fn bytes(&self) -> u64 {
        let first = self.locations.front().copied().flatten();
        let last = self.locations.iter().rev().find_map(|location| *location);
        match (first, last) {
            (Some(first), Some(last)) => (last.segment() - first.segment() + 1) * self.segment_bytes,
            (Some(_) | None, _) => 0,
        }
    }

    /// Forgets bodies of blocks up to this height that are on the disk: they are applied, or must not be yet.
    pub fn forget_bodies(&mut self, upto: Height) {
        while let Some(entry) = self.bodies.first_entry() {
            if *entry.key() > upto || entry.get().0 > self.durable {
                return;
            }
            entry.remove();
        }
    }
}
