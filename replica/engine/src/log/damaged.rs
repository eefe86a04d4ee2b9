//! Opens a log that has damage, or whose blocks a repair has left out of order.
//!
//! An ordinary start replays the blocks in the order of their records. That does not work across a gap, so this start
//! collects every intact block and every [copy](super::copies), and [links](super::detached) them by their hashes. It
//! needs memory for all headers, which is why it runs only after the ordinary start has failed.
//!
//! The result is *complete* if the chain reaches the head that the log had. The damage has then cost nothing: it hit
//! hard state, which every batch repeats, or a block that was replaced, or one that an agreed snapshot covers.
//! Otherwise the replica starts with a shorter chain and [recovers](super::recovery).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use lockstep_consensus::Recovered;
use lockstep_proof::EpochChange;
use lockstep_types::codec::Reader;
use lockstep_types::{
    Block, BlockHeader, BlockRef, DecodeError, Digest, FaultModel, Genesis, Height, ReplicaId, planted,
};
use lockstep_wal::{BatchPlace, Disk, Gap, Location, Loss, OpenError, Options, RecoveredRecord, Wal, segment_file};

use super::base::CandidateChain;
use super::certified::{Certified, read_commit};
use super::copies::{BlockCopy, BlockId};
use super::detached::{Detached, Records, Stored, id_of};
use super::open::OpenWal;
use super::records::{BASE, BLOCK, CANDIDATE, COMMIT, NOTE, read_reference};
use super::recovery::{self, RecoveryTarget};
use super::tail::TailScan;
use super::{BlockPlaces, Log, LogError, wal_id};
use crate::damage::Damage;
use crate::rollback::PeerRecords;

/// A log whose intact records have been read, but not yet linked to a chain.
pub struct DamagedLog<D: Disk> {
    wal: OpenWal<D>,
    model: FaultModel,
    found: Findings,
}

/// The longest chain that the intact blocks form.
pub struct Linked {
    candidate: CandidateChain,
    /// The head that the log had before the damage.
    goal: BlockRef,
}

impl Linked {
    /// Returns whether the chain has lost nothing.
    pub fn is_complete(&self) -> bool {
        self.candidate.recovered.accounts_for(self.goal)
    }

    /// Returns the height of the head that the log had before the damage.
    pub fn former_head(&self) -> Height {
        self.goal.height
    }

    /// Returns whether the chain has this block, or starts with it.
    pub fn holds(&self, block: BlockRef) -> bool {
        self.candidate.recovered.chain().holds(block)
    }
}

/// What the records of a damaged log amount to.
#[derive(Default)]
struct Findings {
    blocks: Detached,
    last_block: Option<BlockRef>,
    /// For each gap that may have cost a record, the last block before it.
    before_losses: Vec<Option<BlockRef>>,
    /// The blocks of the base records.
    installed: BTreeSet<BlockRef>,
    /// In the Byzantine model, the blocks that wait for their commit records.
    undecided: BTreeMap<Digest, (BlockHeader, Location)>,
    /// The membership changes that the decided blocks make. Their notes may be lost, so consensus gets these as well,
    /// after the changes from unproven notes.
    epoch_changes: Vec<EpochChange>,
    tail: TailScan,
    /// The damaged batches from that of the last intact decision on.
    latest_damage: Vec<BatchPlace>,
    /// The first gap of each segment.
    gaps: BTreeMap<u64, Gap>,
    damaged_copies: Vec<Damage>,
}

impl Findings {
    fn add_record(&mut self, record: &RecoveredRecord) -> Result<(), DecodeError> {
        let payload = record.payload.clone();
        match record.kind {
            BLOCK => {
                let block = Block::decode(payload)?;
                self.add_block(block.reference(), *block.header(), Records { block: record.location, commit: None });
            }
            CANDIDATE => {
                let block = Block::decode(payload)?;
                self.undecided.insert(block.hash(), (*block.header(), record.location));
            }
            COMMIT => {
                let (decided, certificate) = read_commit(payload)?;
                let candidate = std::mem::take(&mut self.undecided).remove(&decided.hash);
                if let Some((header, location)) = candidate {
                    self.add_block(decided, header, Records { block: location, commit: Some(record.location) });
                    if header.change.is_some() {
                        self.epoch_changes.push(EpochChange { header, certificate });
                    }
                }
            }
            BASE => {
                let block = Reader::decode(payload, read_reference)?;
                self.installed.insert(block);
            }
            _ => {}
        }
        self.tail.add(record.kind, record.payload.clone());
        Ok(())
    }

    /// Notes that records may be missing at this point.
    fn note_loss(&mut self) {
        if self.before_losses.last() != Some(&self.last_block) {
            self.before_losses.push(self.last_block);
        }
    }

    fn add_block(&mut self, block: BlockRef, header: BlockHeader, records: Records) {
        self.blocks.insert(block.hash, Stored { header, records: Some(records) });
        self.last_block = Some(block);
    }
}

struct DamagedReplay<'a> {
    genesis: &'a Genesis,
    found: Findings,
    certified: Certified,
    records: u64,
    /// The first record that could not be decoded.
    error: Option<LogError>,
}

impl DamagedReplay<'_> {
    fn replay(&mut self, record: &RecoveredRecord) -> Result<(), String> {
        // Without any base, this only validates the record and collects what Byzantine consensus needs.
        self.certified.replay(record, self.genesis, &mut [])?;
        self.found.add_record(record).map_err(|error| error.to_string())
    }
}

impl lockstep_wal::Replay for DamagedReplay<'_> {
    fn record(&mut self, record: RecoveredRecord) {
        self.records += 1;
        if self.error.is_some() {
            return;
        }
        if matches!(record.kind, COMMIT | BASE) {
            self.found.latest_damage.clear();
        }
        if let Err(reason) = self.replay(&record) {
            self.error = Some(LogError::Record { record: self.records, reason });
        }
    }

    /// Takes only blocks, which count for nothing unless a known hash names them.
    fn unproven_record(&mut self, record: RecoveredRecord) {
        self.records += 1;
        if self.found.before_losses.is_empty() {
            self.found.note_loss();
        }
        if matches!(record.kind, BLOCK | CANDIDATE | COMMIT) {
            // An imitation need not decode.
            let _ = self.found.add_record(&record);
        }
        if record.kind == NOTE {
            self.certified.recovered.unproven_note(record.payload);
        }
        self.found.tail.add_gap(Loss::Unknown);
    }

    fn gap(&mut self, gap: Gap) {
        if gap.loss != Loss::Nothing {
            self.found.note_loss();
        }
        self.found.tail.add_gap(gap.loss);
        // Opening the log rewrites a segment's header, so any other gap says more about what remains to be done.
        let first = self.found.gaps.entry(gap.segment).or_insert(gap);
        if is_in_header(first) {
            *first = gap;
        }
    }

    fn damaged_batch(&mut self, place: BatchPlace) {
        self.found.latest_damage.push(place);
    }
}

fn is_in_header(gap: &Gap) -> bool {
    gap.offset == 0 && gap.loss == Loss::Nothing
}

fn describe(gap: &Gap) -> String {
    match gap.loss {
        Loss::Nothing => format!("at byte {}: a header is damaged; no record was affected", gap.offset),
        Loss::Record { .. } => format!("at byte {}: a record is damaged", gap.offset),
        Loss::Unknown => format!("at byte {}: records are damaged or missing", gap.offset),
    }
}

impl<D: Disk> DamagedLog<D> {
    /// Reads every intact record of the log, and the copies of blocks.
    ///
    /// # Errors
    /// The end of the log is lost, the disk fails, or the log belongs to another replica or a newer release.
    pub fn open(disk: Arc<D>, genesis: &Genesis, replica: ReplicaId, options: Options) -> Result<Self, LogError> {
        let id = wal_id(genesis, replica);
        let mut replay = DamagedReplay {
            genesis,
            found: Findings::default(),
            certified: Certified::default(),
            records: 0,
            error: None,
        };
        let (wal, recovery) = Wal::open_damaged(Arc::clone(&disk), id, options, &mut replay)?;
        if let Some(error) = replay.error {
            return Err(error);
        }
        replay.certified.recovered.unproven_epochs.append(&mut replay.found.epoch_changes);
        let wal = OpenWal::new(disk, id, options, (wal, recovery), replay.certified, replay.records)?;

        let mut found = replay.found;
        for id in wal.copies.files() {
            match BlockCopy::load(&*wal.disk, *id) {
                Ok(copy) => found.blocks.insert(id.hash, Stored { header: *copy.block.header(), records: None }),
                Err(damage) => found.damaged_copies.push(damage),
            }
        }
        Ok(DamagedLog { wal, model: genesis.fault_model, found })
    }

    /// Returns one report for each damaged file.
    pub fn damage(&self) -> impl Iterator<Item = Damage> {
        let segments = self.found.gaps.values().map(|gap| Damage::new(segment_file(gap.segment), describe(gap)));
        segments.chain(self.found.damaged_copies.iter().cloned())
    }

    /// Corrects flipped bits in what a Byzantine voter has written since its last intact decision. No peer can replace
    /// those records: a voter that has lost a ballot must stay silent, and more than f silent voters stop the service.
    ///
    /// Returns true if the log must be read again. It skips the batches in `tried`, and adds the others to it.
    ///
    /// # Errors
    /// The disk fails.
    pub fn correct_latest_records(&self, tried: &mut BTreeSet<BatchPlace>) -> Result<bool, LogError> {
        if self.model != FaultModel::Byzantine || planted!("flipped-ballot-kept") {
            return Ok(false);
        }
        let mut has_corrected = false;
        for place in &self.found.latest_damage {
            if tried.insert(*place) {
                has_corrected |= place.correct(&*self.wal.disk, &self.wal.id).map_err(OpenError::from)?;
            }
        }
        Ok(has_corrected)
    }

    /// Returns whether the service had other members when this replica last wrote to its log.
    pub fn has_peers(&self) -> bool {
        let knows_peers = self.wal.peer_records != *PeerRecords::NONE;
        self.wal.metadata.dispensable || knows_peers
    }

    /// Returns the head that the log had before its damage.
    ///
    /// # Errors
    /// The target of the recovery in progress cannot be decoded.
    pub fn goal(&self, target: Option<&RecoveryTarget>) -> Result<BlockRef, LogError> {
        // A replica that was catching up during its recovery has written a lower head since.
        let saved_head = self.wal.saved_metadata(target)?.and_then(|(saved, _)| saved.head);
        Ok(self.wal.metadata.head.max(saved_head).unwrap_or(BlockRef::GENESIS))
    }

    /// Links the blocks up to `goal` to one of the `bases`, which are the genesis and the snapshots, lowest first.
    ///
    /// A snapshot above a missing block makes that block unnecessary here. But a lagging peer may then need the
    /// snapshot, and gets it only if a quorum agrees on it. `may_replace_blocks` therefore decides whether a snapshot
    /// may become the base because of the damage. Otherwise the replica repairs its log.
    pub fn link(
        &self,
        bases: &[Recovered],
        goal: BlockRef,
        mut may_replace_blocks: impl FnMut(BlockRef) -> bool,
    ) -> Linked {
        let base_blocks: Vec<BlockRef> = bases.iter().map(|base| base.chain().base()).collect();
        let was_compacted = self.wal.first_segment > 1;
        // `may_replace_blocks` may read a whole snapshot, so it is asked only once for each.
        let mut verdicts = BTreeMap::new();
        let mut may_be_base = |index: usize| {
            let block = base_blocks[index];
            // A log is compacted only up to an agreed snapshot, and the snapshots below that one are then removed.
            let is_compaction_base = was_compacted && index == 1;
            let is_ordinary_base = block == BlockRef::GENESIS
                || self.found.before_losses.is_empty()
                || self.found.installed.contains(&block)
                || is_compaction_base;
            is_ordinary_base || *verdicts.entry(block).or_insert_with(|| may_replace_blocks(block))
        };

        // What follows a gap may be users' data, so only blocks with a known hash are used, or those before any gap.
        let before_first_loss = self.found.before_losses.first().copied().flatten();
        let recorded_head = self.wal.metadata.head.unwrap_or(BlockRef::GENESIS);
        if goal <= recorded_head || planted!("repaired-head-unrecorded") {
            return self.longest_chain(bases, goal, before_first_loss, &mut may_be_base);
        }

        // Only the recovery target knows the goal, and the end of the recovery removes it. The blocks above the
        // recorded head therefore stay detached, so that their repair records the goal in the log first.
        let fallback = before_first_loss.filter(|block| *block <= recorded_head);
        let mut may_be_lower_base = |index: usize| base_blocks[index] <= recorded_head && may_be_base(index);
        let linked = self.longest_chain(bases, recorded_head, fallback, &mut may_be_lower_base);
        Linked { goal, ..linked }
    }

    /// Like [`Self::link`], for a log that no replica will run on. Any base will do, and `lend` supplies other logs'
    /// copies of the missing blocks.
    ///
    /// # Errors
    /// The disk cannot store a copy.
    pub fn link_with_help(
        &mut self,
        bases: &[Recovered],
        goal: BlockRef,
        mut lend: impl FnMut(BlockId) -> Option<BlockCopy>,
    ) -> io::Result<Linked> {
        let is_base = |id: BlockId| bases.iter().any(|base| id_of(base.chain().base()) == id);
        // If no log can complete the chain to the goal, settle for the last block before a gap, latest first.
        let earlier_heads: Vec<BlockRef> = self.found.before_losses.iter().rev().flatten().copied().collect();
        for head in [goal].into_iter().chain(earlier_heads) {
            let mut next = id_of(head);
            while let Some(missing) = self.first_missing(next, is_base) {
                let Some(copy) = lend(missing) else { break };
                copy.store(&*self.wal.disk)?;
                self.wal.copies.add_file(missing);
                self.found.blocks.insert(missing.hash, Stored { header: *copy.block.header(), records: None });
                next = missing;
            }
            if self.first_missing(next, is_base).is_none() {
                return Ok(self.longest_chain(bases, goal, Some(head), &mut |_| true));
            }
        }
        Ok(self.longest_chain(bases, goal, None, &mut |_| true))
    }

    /// Returns the highest block from `from` down that is not here, unless a base comes first.
    fn first_missing(&self, from: BlockId, is_base: impl Fn(BlockId) -> bool) -> Option<BlockId> {
        let mut last = from;
        for id in self.found.blocks.ancestry(from) {
            if is_base(id) {
                return None;
            }
            last = id;
        }
        Some(last)
    }

    /// Returns the height of the highest block that keeps a chain from being complete.
    pub fn missing_block(&self, linked: &Linked) -> Option<Height> {
        if linked.is_complete() {
            return None;
        }
        let missing = self.first_missing(id_of(linked.goal), |_| false)?;
        Some(missing.height)
    }

    /// Returns an intact copy of a block.
    pub fn find(&self, id: BlockId) -> Option<BlockCopy> {
        let records = self.found.blocks.get(id)?.records;
        BlockPlaces::new(id, records, &self.wal.copies).read(&*self.wal.disk, &self.wal.id)
    }

    /// Returns the chain to `goal`. Without that, it is the chain to the newest snapshot, and on to `fallback` if that
    /// block continues it.
    fn longest_chain(
        &self,
        bases: &[Recovered],
        goal: BlockRef,
        fallback: Option<BlockRef>,
        may_be_base: &mut impl FnMut(usize) -> bool,
    ) -> Linked {
        let mut chain_to = |head: BlockRef| self.chain_to(head, bases, may_be_base);
        if let Some(candidate) = chain_to(goal) {
            return Linked { candidate, goal };
        }

        let to_snapshot = bases.iter().rev().find_map(|base| chain_to(base.chain().base()));
        let to_snapshot = to_snapshot.expect("the genesis is a chain");
        let snapshot = to_snapshot.recovered.chain().head();
        let candidate = match fallback.and_then(chain_to) {
            Some(longer) if longer.recovered.chain().holds(snapshot) => longer,
            _ => to_snapshot,
        };
        Linked { candidate, goal }
    }

    /// Returns the chain that ends with `head` and starts at the lowest permitted base, if there is one. The `bases`
    /// are sorted, lowest first. `may_be_base` is asked last, because it may read a whole snapshot.
    fn chain_to(
        &self,
        head: BlockRef,
        bases: &[Recovered],
        may_be_base: &mut impl FnMut(usize) -> bool,
    ) -> Option<CandidateChain> {
        let ancestry: Vec<BlockId> = self.found.blocks.ancestry(id_of(head)).collect();
        // The ancestry starts with the head, so a base can appear only at its depth below the head.
        let (base, depth) = bases.iter().enumerate().find_map(|(index, base)| {
            let block = base.chain().base();
            let depth = head.height.get().checked_sub(block.height.get())?;
            let depth = usize::try_from(depth).ok()?;
            let is_ancestor = ancestry.get(depth) == Some(&id_of(block));
            (is_ancestor && may_be_base(index)).then_some((base, depth))
        })?;

        let mut candidate = CandidateChain::new(base.clone());
        candidate.installed = self.found.installed.contains(&base.chain().base());
        let is_byzantine = self.model == FaultModel::Byzantine;
        for id in ancestry[..depth].iter().rev() {
            let stored = self.found.blocks.get(*id).expect("only the last ancestor is missing");
            let records = stored.records.unwrap_or(Records::absent(self.wal.first_segment, is_byzantine));
            candidate.replay_block(&stored.header, id.hash, records.block, records.commit);
        }
        Some(candidate)
    }

    /// Returns whether the replica must recover before it votes, because it has lost a block or a ballot.
    pub fn needs_recovery(&self, linked: &Linked) -> bool {
        !linked.is_complete() || self.has_lost_ballots(linked)
    }

    fn has_lost_ballots(&self, linked: &Linked) -> bool {
        self.model == FaultModel::Byzantine && self.found.tail.may_lack_ballots(linked.is_complete())
    }

    /// Stores the recovery target for what the log has lost. `existing` is the target of an unfinished recovery.
    ///
    /// # Errors
    /// The disk fails.
    pub fn begin_recovery(
        &self,
        linked: &Linked,
        existing: Option<RecoveryTarget>,
    ) -> Result<RecoveryTarget, LogError> {
        let head = self.wal.metadata.head;
        let ballots = match self.model {
            FaultModel::Byzantine if self.has_lost_ballots(linked) => recovery::Ballots::Lost,
            FaultModel::Byzantine => recovery::Ballots::Intact(self.found.tail.to_tail(head)),
            _ => recovery::Ballots::None,
        };

        let existing_rank = self.wal.saved_metadata(existing.as_ref())?.map(|(saved, _)| saved.highest);
        let head_rank = head.unwrap_or(BlockRef::GENESIS).rank();
        let existing_covers_head = existing_rank >= Some(head_rank);
        if let Some(existing) = existing
            && existing_covers_head
        {
            return existing.continue_with(&*self.wal.disk, &ballots).map_err(LogError::from);
        }

        // The replica has only to become what it was. Its highest rank may be that of blocks which it had replaced.
        let mut metadata = self.wal.metadata;
        metadata.highest = head_rank;
        let encoded = metadata.encode(&self.wal.peer_records);
        RecoveryTarget::begin(&*self.wal.disk, encoded, &ballots).map_err(LogError::from)
    }

    /// Completes the start with this chain, which must hold `newest`, the block of the newest snapshot.
    ///
    /// # Errors
    /// The chain does not hold that block, or the recovery target cannot be decoded.
    pub fn finish(
        self,
        linked: Linked,
        newest: BlockRef,
        target: Option<&RecoveryTarget>,
    ) -> Result<(Log<D>, Recovered, PeerRecords), LogError> {
        let is_complete = linked.is_complete();
        let Findings { mut blocks, gaps, .. } = self.found;
        let (mut log, recovered, peer_records) = self.wal.into_log(linked.candidate, newest, target)?;

        // Opening the log has rewritten the damaged headers.
        let lasting_gaps = gaps.values().filter(|gap| !is_in_header(gap));
        log.damaged_segments = lasting_gaps.map(|gap| (gap.segment, describe(gap))).collect();
        if !is_complete {
            // The blocks of the chain stay too. A peer's stale chain may outrank and replace them before the repair
            // shows that the goal descends from them, and this log may have their last copies.
            let base = recovered.chain().base();
            blocks.retain(|id| id.height > base.height);
            blocks.set_goal(linked.goal);
            log.detached = blocks;
        }
        Ok((log, recovered, peer_records))
    }
}
