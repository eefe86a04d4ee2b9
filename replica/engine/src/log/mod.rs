//! The replica's log: stores blocks and hard state as records in the write-ahead log (`lockstep-wal`).
//!
//! # Records
//!
//! The consensus core emits three kinds of [`Record`]: a block, a piece of hard state (a Timeout vote or a Lead
//! record), and a base record, which says that an installed snapshot replaces the log up to some block. The WAL is
//! append-only. To replace a suffix of the chain, the replica appends the new blocks, and on replay a block supersedes
//! all earlier ones at its height or above. Byzantine consensus has its own kinds of records, which `certified`
//! describes.
//!
//! # Group commit
//!
//! All records wait in one queue, and at most one batch is being synced at a time. [`Log::next_batch`] turns the queued
//! records into a batch, the host commits it, and [`Log::written`] reports which records are now durable. Records that
//! arrive during the sync form the next batch. A block stays in memory until it is durable and the engine releases it.
//! After that, [`Log::block`] reads it from the disk.
//!
//! Every batch also carries metadata that repeats the latest hard state and the head of the log. The latest batch is
//! therefore enough to know how the replica has voted and what it may have acknowledged, even if earlier records were
//! compacted or damaged.
//!
//! # Compaction
//!
//! The *base* is the block after which the log starts: the genesis, or the block of a snapshot. Once a durable snapshot
//! covers a prefix of the log, [`Log::compact_through`] advances the base. The segments below the first remaining block
//! are then handed to the writer, which recycles or deletes them. After a snapshot is installed, the old segments stay
//! until the base record is durable, because a restart before that point still needs them. Likewise, a replaced block
//! stays until its replacement is durable. A compaction thus never includes a segment that a restart needs, and the
//! host can free full segments while a batch waits for disk space.
//!
//! For example, a new leader has replaced block 5 with 5', and block 7 is still queued:
//!
//! ```text
//! segment 1   segment 2   segment 3   queue
//! 1  2  3     4  5        5'  6       7
//! ```
//!
//! Compacting through block 4 makes that block the base and leaves 5', 6 and 7. Segment 1 can go at once, and segment 2
//! as soon as 5' is durable.
//!
//! # Opening and recovery
//!
//! [`Log::open`] replays the WAL against every possible base and picks the lowest one from which the blocks form an
//! unbroken chain to the end of the log. An [`index`] can stand in for an old segment.
//!
//! The WAL discards a torn tail by itself. If it finds corruption, the engine opens a [`DamagedLog`], which keeps every
//! intact block, and fetches only the lost ones from its peers. They are stored as [`copies`]. The [`recovery`] module
//! explains how the replica stays safe meanwhile, and [`reservation`] covers the case in which the latest metadata is
//! lost too. See `docs/internals/protocol.md#storage`.

mod base;
mod certified;
pub mod copies;
mod damaged;
mod detached;
mod error;
pub mod index;
mod metadata;
mod open;
mod records;
pub mod recovery;
mod repair;
mod replay;
pub mod reservation;
mod tail;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use lockstep_consensus::{Moment, Record, RecordSeq};
use lockstep_types::{Block, Genesis, Height, ReplicaId};
use lockstep_wal::{BatchSeq, Compaction, Disk, Location, MetadataCorruption, Prepared, Reader, TornTail, Wal, WalId};

use crate::damage::Damage;
use crate::rollback::{PeerRecords, Watermark};
pub use base::{BaseKind, Bases};
use certified::Certified;
use copies::Copies;
pub use damaged::{DamagedLog, Linked};
use detached::Detached;
pub(crate) use detached::RepairStep;
pub use error::{LogError, ReadError};
use index::Drafts;
use metadata::BatchMetadata;
use records::{Queued, commands, record_round};
pub(crate) use records::{encode_reference, read_reference};
pub use repair::BlockPlaces;
use reservation::{RoundReserver, Rounds};

/// The maximum size of the records in one batch. A single record may exceed it.
const BATCH_BYTES: usize = 8 << 20;

/// Returns the owner id of a replica's WAL.
pub(crate) fn wal_id(genesis: &Genesis, replica: ReplicaId) -> WalId {
    WalId { service: *genesis.service.as_bytes(), replica: *replica.as_bytes() }
}

/// The log of one replica.
pub struct Log<D: Disk> {
    id: WalId,
    disk: Arc<D>,
    wal: Wal<D>,
    segment_bytes: u64,
    reader: Reader<D>,
    /// The height of the base. A snapshot covers the blocks up to this height, and they are or will be compacted.
    base: Height,
    /// The kind of base that the log had when it was opened.
    base_kind: BaseKind,
    was_head_late: bool,
    /// The torn tail that was discarded when the log was opened.
    torn: Option<TornTail>,
    /// The metadata corruption that was repaired when the log was opened.
    repaired: Vec<MetadataCorruption>,
    /// The segments whose indexes were read in their place when the log was opened, and the damage to other indexes.
    unread: BTreeSet<u64>,
    damaged_indexes: Vec<Damage>,
    drafts: Drafts,
    /// The segments in which the start has found damage, until the scrubber takes them.
    damaged_segments: BTreeMap<u64, String>,
    /// The location of the block at height `base + 1 + i`, at index `i`. `None` while the block is queued. After a
    /// repair, a block can lie in a later segment than its child.
    locations: VecDeque<Option<Location>>,
    /// The blocks held in memory, with their record numbers: those that are queued, being synced or about to be
    /// applied.
    bodies: BTreeMap<Height, (RecordSeq, Block)>,
    certified: Certified,
    copies: Copies,
    /// The blocks that damage has cut off from the chain. Their segments are not compacted.
    detached: Detached,
    /// The records that wait for the next batch.
    queue: Vec<(RecordSeq, Queued)>,
    queued_bytes: usize,
    /// The batch being synced, its last record, and the watermark that the log reaches with it.
    syncing: Option<(BatchSeq, RecordSeq, Watermark)>,
    durable_watermark: Watermark,
    /// The number of client commands in the batch being synced.
    syncing_commands: usize,
    durable: RecordSeq,
    /// The segment and the offset at which the last durable batch ends.
    durable_end: (u64, u64),
    /// The compaction that has not been handed to the writer yet.
    compaction: Option<Compaction>,
    /// The latest base record. Until it is durable, a restart needs the segments before it.
    base_record: RecordSeq,
    /// The blocks whose replacements are not durable yet.
    replaced: Option<Replaced>,
    /// The metadata of the latest batch.
    metadata: BatchMetadata,
    /// True if, when the log was opened, its last batch already covered the hard state of the recovery target.
    covered_at_open: bool,
    /// The last queued record.
    queued: RecordSeq,
    /// The round reservation, which limits the rounds that batches may contain.
    pub(crate) reserver: RoundReserver,
}

/// Blocks that a restart would still find, because the blocks that replace them are not durable.
#[derive(Clone, Copy, Debug)]
struct Replaced {
    /// The lowest segment that holds one of them.
    segment: u64,
    /// The last record that replaced one of them.
    by: RecordSeq,
    /// True if a compaction had to stop at `segment`.
    delays_compaction: bool,
}

impl<D: Disk> Log<D> {
    /// Returns the torn tail that was discarded when the log was opened.
    pub fn torn_tail(&self) -> Option<TornTail> {
        self.torn
    }

    /// Returns the segments that were not read when the log was opened, because they have indexes.
    pub fn unread_segments(&self) -> &BTreeSet<u64> {
        &self.unread
    }

    /// Returns the damage that has cost no record when the log was opened: one report for each segment in which
    /// metadata corruption was repaired, and for each damaged index.
    pub(crate) fn harmless_damage(&self) -> impl Iterator<Item = Damage> {
        let by_segment = self.repaired.chunk_by(|one, next| one.segment == next.segment);
        let repaired = by_segment.map(|of_segment| {
            let MetadataCorruption { segment, offset } = of_segment[0];
            Damage::new(
                lockstep_wal::segment_file(segment),
                format_args!("corrupt padding, sync marker or seal at byte {offset}; no record was affected"),
            )
        });
        repaired.chain(self.damaged_indexes.iter().cloned())
    }

    /// Returns the kind of base that the log had when it was opened.
    pub fn base_kind(&self) -> BaseKind {
        self.base_kind
    }

    /// Returns true if the last durable batch covers all hard state that the log was opened with. Otherwise some of it
    /// exists only in the recovery target ([`RecoveryTarget`]).
    pub fn holds_hard_state(&self) -> bool {
        self.covered_at_open || self.durable > RecordSeq::ZERO
    }

    /// Returns the last queued record.
    pub fn queued(&self) -> RecordSeq {
        self.queued
    }

    /// Returns the writer with which the host commits batches. Panics on a second call.
    pub fn writer(&self) -> lockstep_wal::Writer<D> {
        self.wal.writer()
    }

    /// Queues a record.
    pub fn push(&mut self, seq: RecordSeq, record: Record) {
        self.reserver.observe(record_round(&record));
        match &record {
            Record::Block(block) => {
                self.truncate(block.height(), seq);
                self.locations.push_back(None);
                self.bodies.insert(block.height(), (seq, block.clone()));
            }
            Record::Base(_) => self.base_record = seq,
            Record::HardState(_) => {}
        }
        self.enqueue(seq, Queued::Record(record));
    }

    /// Drops the blocks from `height` on, which the record `by` replaces.
    fn truncate(&mut self, height: Height, by: RecordSeq) {
        let index = self.index(height);
        assert!(index <= self.locations.len(), "block {height} leaves a gap above {}", self.locations.len());
        self.keep_replaced(index, by);
        self.locations.truncate(index);
        self.bodies.split_off(&height);
        self.copies.detach_from(height);
    }

    fn enqueue(&mut self, seq: RecordSeq, record: Queued) {
        self.queued_bytes += record.block().map_or(0, |block| block.body().len());
        self.queue.push((seq, record));
        self.queued = seq;
    }

    /// Returns true if records are queued and no batch is being synced.
    pub fn is_ready(&self) -> bool {
        self.syncing.is_none() && !self.queue.is_empty()
    }

    /// Returns the round reservation to write, if the stored one needs an update.
    pub fn next_reservation(&mut self, now: Moment) -> Option<Rounds> {
        self.reserver.next(now, self.metadata.dispensable)
    }

    /// Returns whether the other voters formed a quorum without this replica at its last batch, or before its damage.
    pub fn was_dispensable(&self) -> bool {
        self.metadata.dispensable
    }

    /// Returns the round reservation that the caller must store at startup, before the replica sends anything.
    /// `dispensable` is true if the other voters form a quorum without this replica.
    pub fn initial_reservation(&mut self, dispensable: bool) -> Rounds {
        self.metadata.dispensable = dispensable;
        self.reserver.first(dispensable)
    }

    /// Prepares the next batch. Returns `None` if no record is queued, a batch is being synced, or the round
    /// reservation must be updated first.
    ///
    /// The batch metadata includes `rollback_state` and `dispensable`, which is true if the other voters form a quorum
    /// without this replica.
    pub fn next_batch(&mut self, rollback_state: &PeerRecords, dispensable: impl FnOnce() -> bool) -> Option<Prepared> {
        if !self.is_ready() {
            return None;
        }
        self.metadata.dispensable = dispensable();
        if !self.reserver.allows(self.metadata.dispensable) {
            return None;
        }

        let count = self.next_batch_len();
        let rest = self.queue.split_off(count);
        let batch = std::mem::replace(&mut self.queue, rest);
        let last = batch.last().expect("the queue is not empty").0;

        // The WAL assigns the locations only when it prepares the batch. Until then, `contents` remembers for each
        // record the block whose body it holds and the height that it decides.
        let mut contents = Vec::with_capacity(batch.len());
        let mut records = Vec::with_capacity(batch.len());
        self.syncing_commands = 0;
        for (_, record) in batch {
            let mut decided = None;
            match &record {
                Queued::Record(record) => self.metadata.observe(record),
                Queued::Commit(block, _) => {
                    self.metadata.set_head(*block);
                    decided = Some(block.height);
                }
                Queued::Candidate(_) | Queued::Note(_) => {}
            }
            if let Some(block) = record.block() {
                self.syncing_commands += commands(block);
                self.queued_bytes -= block.body().len();
            }
            contents.push((record.block().map(Block::reference), decided));
            records.push(record.encode());
        }

        let starts = self.drafts.starts_of(&records);
        let (prepared, locations) = self
            .wal
            .prepare(records, self.metadata.encode(rollback_state))
            .expect("startup checked that the largest block fits, and the batch size is limited above");
        self.drafts.add(&prepared, starts, &locations);
        for ((block, decided), location) in contents.into_iter().zip(locations) {
            self.locate_certified(block, decided, location);
            let Some(block) = block else { continue };
            // A block that was replaced while queued is still written, but its height now belongs to another block.
            let is_on_chain = self.bodies.get(&block.height).is_some_and(|(_, body)| body.hash() == block.hash);
            if is_on_chain {
                let index = self.index(block.height);
                self.locations[index] = Some(location);
            }
        }
        self.syncing = Some((prepared.seq(), last, self.metadata.watermark()));
        Some(prepared)
    }

    /// Returns how many of the queued records fit into one batch. The first always does.
    fn next_batch_len(&self) -> usize {
        let mut bytes = 0;
        for (index, (_, record)) in self.queue.iter().enumerate() {
            // The constant allows for the small parts of a record, which `size` leaves out.
            bytes += 256 + record.size();
            let fits = index == 0 || bytes <= BATCH_BYTES.min(self.wal.max_batch_bytes() as usize);
            if !fits {
                return index;
            }
        }
        self.queue.len()
    }

    /// Records that `batch`, the batch being synced, is durable. Returns the last durable record.
    pub fn written(&mut self, batch: BatchSeq) -> RecordSeq {
        let (seq, last, watermark) = self.syncing.take().expect("a batch is being synced");
        assert!(seq == batch, "batch {batch} was written, {seq} is being synced");
        self.durable = last;
        self.durable_end = self.wal.end();
        self.durable_watermark = watermark;
        self.release_replaced();
        self.certified.on_durable(last);
        last
    }

    /// Returns whether the start found a vote for a later view before the record of the last block.
    pub fn was_head_late(&self) -> bool {
        self.was_head_late
    }

    /// Returns the highest watermark that the log has reached, including the batch being synced.
    pub fn watermark(&self) -> Watermark {
        self.metadata.watermark()
    }

    /// Returns the highest durable watermark.
    pub fn durable_watermark(&self) -> Watermark {
        self.durable_watermark
    }

    /// Returns the number of client commands in the batch being synced.
    pub fn syncing_commands(&self) -> usize {
        self.syncing_commands
    }

    /// Returns the last durable record.
    pub fn durable(&self) -> RecordSeq {
        self.durable
    }

    /// Returns the owner id of the WAL.
    pub fn id(&self) -> WalId {
        self.id
    }

    /// Returns the total size of the queued blocks.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Returns the block at `height` of the current chain, from memory or from the disk.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the record is corrupt and no copy stands in for it.
    pub fn block(&self, height: Height) -> Result<Block, ReadError> {
        if let Some((_, block)) = self.bodies.get(&height) {
            return Ok(block.clone());
        }
        let location = self.locations.get(self.index(height)).copied().flatten();
        let location = location.expect("a block that is not in memory has a location on disk");
        match self.reader.read(location) {
            Ok(bytes) => Block::decode(bytes).map_err(|source| ReadError::Block { height, source }),
            Err(error) => self.read_copy(height, error.into()).map(|copy| copy.block),
        }
    }

    /// Returns the index in `locations` of a height above the base.
    fn index(&self, height: Height) -> usize {
        assert!(height > self.base, "block {height} is below the log, which begins above {}", self.base);
        usize::try_from(height.above(self.base) - 1).expect("a log fits in memory")
    }

    /// Compacts the log up to and including `height`. That block must be durable, and a durable snapshot on this
    /// replica or on a quorum must cover it.
    pub fn compact_through(&mut self, height: Height) {
        let covered = usize::try_from(height.above(self.base)).expect("a log fits in memory");
        let dropped = covered.min(self.locations.len());
        let last_dropped = self.locations.drain(..dropped).next_back().flatten();
        self.certified.compact(dropped, last_dropped);
        self.base = self.base.max(height);
        self.bodies = self.bodies.split_off(&height.next());
        self.schedule_compaction();
    }

    /// Replaces the whole log with an installed snapshot at `height`. The next block is at `height + 1`.
    pub fn start_above(&mut self, height: Height) {
        self.certified.compact(self.locations.len(), None);
        self.locations.clear();
        self.bodies.clear();
        self.copies.detach_from(Height::ZERO);
        self.base = height;
        self.schedule_compaction();
    }

    /// Takes the pending compaction, once the latest base record is durable. The host must run it after the batches
    /// that were prepared before this call, except for the part below the segment that the writer is using.
    pub fn next_compaction(&mut self) -> Option<Compaction> {
        let allowed = self.is_base_durable() || lockstep_types::planted!("log-cut-early");
        if allowed { self.certified.release(&mut self.compaction, self.durable) } else { None }
    }

    /// Returns true unless a base record is still waiting to become durable.
    pub fn is_base_durable(&self) -> bool {
        self.base_record <= self.durable
    }

    /// Drops the durable blocks up to height `upto` from memory. The engine calls this for blocks that it has applied
    /// or may not apply yet.
    pub fn evict_blocks(&mut self, upto: Height) {
        while let Some(entry) = self.bodies.first_entry() {
            let (record, _) = entry.get();
            if *entry.key() > upto || *record > self.durable {
                return;
            }
            entry.remove();
        }
    }

    /// Selects the segments below all remaining blocks for compaction. Hard state records in them are not needed,
    /// because every batch repeats the hard state.
    fn schedule_compaction(&mut self) {
        let base = self.base;
        self.detached.retain(|id| id.height > base);

        let segments = self.locations.iter().flatten().map(Location::segment);
        // There is none if no remaining block has been written yet.
        let mut first_needed = segments.chain(self.detached.first_segment()).min().unwrap_or(u64::MAX);
        if let Some(replaced) = &mut self.replaced
            && replaced.segment < first_needed
        {
            first_needed = replaced.segment;
            replaced.delays_compaction = true;
        }

        // A new compaction reaches further than the pending one, so it can take its place.
        if let Some(compaction) = self.wal.compact_below(first_needed) {
            self.compaction = Some(compaction);
        }
    }

    /// Protects the blocks from `index` on until the record that replaces them is durable.
    fn keep_replaced(&mut self, index: usize, by: RecordSeq) {
        // A block that is replaced while it is queued is still written.
        let active = self.wal.active_segment();
        let segments = self.locations.range(index..).map(|location| location.map_or(active, |known| known.segment()));
        let Some(segment) = segments.min() else { return };
        let replaced = self.replaced.get_or_insert(Replaced { segment, by, delays_compaction: false });
        replaced.segment = replaced.segment.min(segment);
        replaced.by = by;
    }

    /// Ends that protection if the replacements are durable.
    fn release_replaced(&mut self) {
        let released = self.replaced.take_if(|replaced| replaced.by <= self.durable);
        if released.is_some_and(|replaced| replaced.delays_compaction) {
            self.schedule_compaction();
        }
    }

    /// Returns the segments that are full and durable. While a batch is being synced, the newest full segment is
    /// excluded, because that batch may be the one that seals it.
    pub fn full_segments(&self) -> Range<u64> {
        let active = self.wal.active_segment();
        let end = if self.syncing.is_some() { active - 1 } else { active };
        self.wal.first_segment()..end
    }

    /// Returns the segment and the offset at which the last durable batch ends. All lower segments are sealed.
    pub fn durable_end(&self) -> (u64, u64) {
        self.durable_end
    }

    /// Returns the segment of the block at `height`, which must be above the base. Returns `None` if the block is not
    /// in a batch yet.
    pub fn segment_of(&self, height: Height) -> Option<u64> {
        let location = self.locations.get(self.index(height))?;
        location.as_ref().map(Location::segment)
    }

    /// Returns the size of each block in a range of heights above the base.
    pub(crate) fn block_sizes(&self, after: Height, last: Height) -> impl Iterator<Item = usize> {
        let start = after.above(self.base) as usize;
        let end = last.above(self.base) as usize;
        let locations = self.locations.iter().take(end).skip(start);
        locations.flatten().map(|location| location.bytes() as usize)
    }

    /// Returns the total size of the segments from the first remaining block to the last.
    pub fn bytes(&self) -> u64 {
        let first = self.locations.front().copied().flatten();
        let last = self.locations.iter().rev().find_map(|location| *location);
        match (first, last) {
            (Some(first), Some(last)) => (last.segment().abs_diff(first.segment()) + 1) * self.segment_bytes,
            (Some(_) | None, _) => 0,
        }
    }

    /// Returns the number of remaining blocks.
    pub fn blocks(&self) -> u64 {
        self.locations.len() as u64
    }

    /// Returns the lowest segment, the active segment, and the space that is left in the active segment.
    pub fn extent(&self) -> (u64, u64, u64) {
        (self.wal.first_segment(), self.wal.active_segment(), self.wal.active_segment_space())
    }
}
