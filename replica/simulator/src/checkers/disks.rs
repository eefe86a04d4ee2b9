//! Durability checks: what a replica's disk must hold, given the messages that the replica has sent.
//!
//! The checker decodes the engine's log records itself, so that a bug in the engine's recovery code cannot hide a loss.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lockstep_engine::log::copies::{BlockCopy, BlockId};
use lockstep_engine::log::index::indexed_segment;
use lockstep_engine::log::recovery;
use lockstep_engine::snapshot_files::manifest::{Manifest, chunk_digest, chunk_file, is_base_manifest, is_manifest};
use lockstep_types::{Block, BlockRef, Configuration, Digest, Height, View, codec};
use lockstep_wal::{Disk as _, OpenError, RecoveredRecord, WalId};

use super::quorums::is_majority;
use super::{Checkers, ReplicaHistory, Violation, index, require, slot};
use crate::counters::{Counters, Kind};
use crate::disk::SimDisk;

// The kinds of the engine's log records.
const BLOCK_RECORD: u8 = 1;
const TIMEOUT_RECORD: u8 = 2;
const LEAD_RECORD: u8 = 3;
const BASE_RECORD: u8 = 4;

/// The contents of a log, as the checker decodes them.
#[derive(Clone, Debug, Default)]
pub struct DurableLog {
    /// The chain. The block at height h is at index h − 1.
    pub blocks: Vec<BlockRef>,
    /// Blocks at or below the snapshot's height that are in the log but not on the snapshot's chain. If the log loses
    /// everything after such a block, that block is its head again.
    pub replaced: Vec<BlockRef>,
    /// The highest view in a Timeout record.
    pub timeout: View,
    /// The highest view in a Lead record.
    pub lead: View,
    /// The Timeout view in the recovery file. It is `Some` while log recovery is in progress.
    pub recovery_timeout: Option<View>,
    /// Whether the newest hard state exists only in the batch metadata and not in a record.
    pub second_copy: bool,
    /// Whether the last batch states that the other voters form a quorum, which allows this log to be recovered from
    /// them.
    pub others_form_quorum: bool,
}

impl DurableLog {
    fn holds(&self, height: Height, hash: Digest) -> bool {
        // Every log holds the genesis.
        let Some(index) = index(height) else { return true };
        self.blocks.get(index).is_some_and(|block| block.hash == hash)
    }

    /// Returns the highest Timeout view in the log or the recovery file.
    fn voted_view(&self) -> View {
        self.timeout.max(self.recovery_timeout.unwrap_or(View::ZERO))
    }

    pub(super) fn head(&self) -> BlockRef {
        self.blocks.last().copied().unwrap_or(BlockRef::GENESIS)
    }
}

/// A cache from a block record to its block and its parent's hash. Logs are replayed many times, and comparing a record
/// is faster than hashing it.
pub(super) type Decoded = BTreeMap<Bytes, (BlockRef, Digest)>;

/// What a replica must have on its disk before it sends a certain message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obligation {
    /// The acknowledged block.
    Block(Height, Digest),
    /// A Timeout record for this view, and the block that the vote names as its rank.
    Timeout(View, BlockRef),
    /// A Lead record for this view.
    Lead(View),
}

impl Checkers {
    /// Decodes the log on a copy of a disk. Reuses the previous result if the disk has not changed.
    pub fn replay(&mut self, replica: usize, copy: SimDisk, counters: &mut Counters) -> Result<DurableLog, Violation> {
        counters.add(Kind::LogChecked);
        let contents = copy.contents();
        if let Some((read, durable)) = &self.replayed[replica]
            && *read == contents
        {
            return Ok(durable.clone());
        }
        let durable = self.read_log(replica, copy)?;
        self.replayed[replica] = Some((contents, durable.clone()));
        Ok(durable)
    }

    fn read_log(&mut self, replica: usize, copy: SimDisk) -> Result<DurableLog, Violation> {
        let mut durable = DurableLog { blocks: self.snapshot(replica, &copy)?, ..DurableLog::default() };
        let base = durable.head();
        let mut failure = None;
        if let Ok(file) = copy.read(recovery::FILE) {
            failure = decode_recovery_file(&mut durable, file.into()).err();
        }
        let mut visit = |record: RecoveredRecord| {
            if let Err(reason) = decode_record(&mut durable, &mut self.decoded, base, record.kind, record.payload) {
                failure.get_or_insert(reason);
            }
        };
        let read = if self.replicas[replica].was_damaged {
            self.read_repaired_log(replica, &copy, &mut durable)
        } else {
            lockstep_wal::read(&copy, &self.ids[replica], &mut visit)
        };
        match read {
            Ok(Some(metadata)) => {
                if let Err(reason) = decode_batch_metadata(&mut durable, metadata) {
                    failure.get_or_insert(reason);
                }
            }
            Ok(None) => {}
            Err(error) => failure = Some(error.to_string()),
        }
        match failure {
            None => Ok(durable),
            Some(reason) => Err(Violation {
                property: "the log is readable after a crash",
                detail: format!("log of {}: {reason}", slot(replica)),
            }),
        }
    }

    /// Decodes a log that has been damaged at some time. It may have gaps, copies of single blocks, and blocks that
    /// were written again, so its chain follows from the hashes and not from the order. Returns the last batch's
    /// metadata.
    fn read_repaired_log(
        &mut self,
        replica: usize,
        disk: &SimDisk,
        durable: &mut DurableLog,
    ) -> Result<Option<Bytes>, OpenError> {
        let mut stored: BTreeMap<Digest, (BlockRef, Digest)> = BTreeMap::new();
        let mut add_block = |block: Block| _ = stored.insert(block.hash(), (block.reference(), block.header().parent));
        let mut visit = |record: RecoveredRecord| {
            if record.kind == BLOCK_RECORD {
                add_block(Block::decode(record.payload).expect("an intact record decodes"));
            }
        };
        let metadata = lockstep_wal::read_damaged(disk, &self.ids[replica], &mut &mut visit)?;
        let files = disk.list().expect("the simulated disk lists its files");
        for id in files.iter().filter_map(|file| BlockId::from_file(file)) {
            BlockCopy::load(disk, id).into_iter().for_each(|copy| add_block(copy.block));
        }

        // A replica that has not read a damaged segment still has its chain. It fetches a block when it needs it.
        for (segment, blocks) in &self.replicas[replica].indexed_blocks {
            if has_index(&files, segment) {
                stored.extend(blocks.iter().map(|(block, parent)| (block.hash, (*block, *parent))));
            }
        }

        // Until the log is repaired, the replica can acknowledge any block below a gap.
        durable.replaced = stored.values().map(|(block, _)| *block).collect();
        let head = recorded_head(metadata.clone());
        let base = durable.head();
        // Follows the parents from a block down to the base. Returns the blocks highest first, or `None` at a gap.
        let chain_to = |head: Digest| {
            let mut above_base = Vec::new();
            let mut next = head;
            while let Some((block, parent)) = stored.get(&next).filter(|(block, _)| block.height > base.height) {
                above_base.push(*block);
                next = *parent;
            }
            (next == base.hash).then_some(above_base)
        };
        let above_base = match chain_to(head.hash) {
            Some(chain) => chain,
            // A log with a gap still has the chain below that gap.
            None => {
                let complete_chains = stored.keys().filter_map(|hash| chain_to(*hash));
                complete_chains.max_by_key(|chain| chain.first().copied()).unwrap_or_default()
            }
        };
        durable.blocks.extend(above_base.into_iter().rev());
        Ok(metadata)
    }

    /// Checks that the newest snapshot on the disk is complete and belongs to a committed block, and returns the blocks
    /// that it covers. The log base of a fenced replica has a manifest but no chunks.
    fn snapshot(&self, replica: usize, disk: &SimDisk) -> Result<Vec<BlockRef>, Violation> {
        let me = slot(replica);
        let files = disk.list().expect("the simulated disk lists its files");
        let damaged = &self.replicas[replica].damaged_files;
        // Only injected damage excuses an unreadable manifest or chunk.
        let is_lost = |file: &String| damaged.contains(file) && read_manifest(disk, file).is_none();
        let manifests = files.iter().filter(|file| (is_manifest(file) || is_base_manifest(file)) && !is_lost(file));
        // The file names end with the height.
        let Some(file) = manifests.max_by_key(|file| file.rsplit('-').next()) else { return Ok(Vec::new()) };
        let Some(manifest) = read_manifest(disk, file) else {
            return Err(Violation {
                property: "snapshots are complete",
                detail: format!("{me}: {file} does not decode"),
            });
        };
        let chunks = if is_base_manifest(file) { &[] } else { &manifest.chunks[..] };
        for chunk in chunks {
            let chunk_name = chunk_file(chunk.digest);
            require!(
                holds_chunk(disk, &chunk_name) || damaged.contains(&chunk_name),
                "snapshots are complete",
                "{me}: {file} refers to chunk {}, which is missing or corrupt",
                chunk.digest
            );
        }
        let height = manifest.block.height.get() as usize;
        let known = self.log.get(height - 1).map(|entry| (entry.block, entry.digest));
        let history = &self.replicas[replica];
        let may_be_wrong = history.tainted || history.may_be_tainted_copy();
        let is_committed = known.is_some_and(|(block, _)| block == manifest.block);
        // The correct digest is unknown while only tainted replicas have applied the block.
        let correct_digest = known.and_then(|(_, digest)| digest);
        let has_correct_digest = correct_digest.is_none_or(|digest| digest == manifest.digest);
        require!(
            is_committed && (has_correct_digest || may_be_wrong),
            "snapshots match a committed block",
            "{me} has a snapshot of {} with digest {}, but the log has {known:?}",
            manifest.block,
            manifest.digest
        );
        Ok(self.log[..height].iter().map(|entry| entry.block).collect())
    }

    /// Checks that a log holds what the message just sent requires.
    pub fn check_obligation(
        &self,
        replica: usize,
        obligation: Obligation,
        durable: &DurableLog,
    ) -> Result<(), Violation> {
        let me = slot(replica);
        let head = durable.head();
        match obligation {
            // A later view's chain may have replaced the block in the same batch, before the acknowledgement is sent.
            // That is safe: a quorum voted for the later view, so its chain holds every block that an earlier view can
            // commit.
            Obligation::Block(height, hash) => {
                let is_off_chain = durable.replaced.iter().any(|block| block.height == height && block.hash == hash);
                let is_stored = durable.holds(height, hash) || is_off_chain;
                let is_replaced = self.blocks.get(&hash).is_some_and(|(block, _, _)| self.is_replaced(block, head));
                require!(
                    is_stored || is_replaced,
                    "acknowledged blocks are durable",
                    "{me} acknowledges {height} ({hash}), but its synced log ends with {head}"
                );
            }
            // A higher chain may have replaced the ranked block before the vote is sent.
            Obligation::Timeout(view, rank) => require!(
                durable.voted_view() >= view && (durable.holds(rank.height, rank.hash) || head.rank() > rank.rank()),
                "votes are durable",
                "{me} votes for view {view} with rank {rank}, but its synced log has Timeout {} and ends with {head}",
                durable.timeout
            ),
            // A follower that received a heartbeat may fetch the first block before the Lead record is durable. The
            // leader's own Timeout record for the view is enough, because it also keeps the replica from leading that
            // view again after a restart (counterexample "restarted-leader").
            Obligation::Lead(view) => require!(
                durable.lead >= view || durable.timeout >= view,
                "votes are durable",
                "{me} proposes in view {view}, but its synced log has Lead {} and Timeout {}",
                durable.lead,
                durable.timeout
            ),
        }
        Ok(())
    }

    /// Returns whether a log that ends with `head` may lack `block` because a later view's chain replaced it. For a
    /// committed block this is allowed only if a view after the head's committed it (Raft, figure 8).
    fn is_replaced(&self, block: &BlockRef, head: BlockRef) -> bool {
        if head.view <= block.view {
            return false;
        }
        let is_committed = self.applied_at(block.height).is_some_and(|entry| entry.block == *block);
        let is_committed_after_head = self.decided_in(block.height).is_some_and(|view| view > head.view);
        !is_committed || is_committed_after_head
    }

    /// Checks that a log holds every vote and acknowledged block of its replica, except blocks that a later view
    /// replaced.
    pub fn check_restart(&self, replica: usize, durable: &DurableLog) -> Result<(), Violation> {
        let me = slot(replica);
        let history = &self.replicas[replica];
        // The simulator itself has taken the records of a lost or rolled-back disk away.
        if history.lost.is_some() {
            return Ok(());
        }
        let head = durable.head();
        for (view, (height, hash)) in &history.acknowledged {
            let block = BlockRef { view: *view, height: *height, hash: *hash };
            require!(
                durable.holds(*height, *hash) || self.is_replaced(&block, head),
                "acknowledged blocks are durable",
                "{me} acknowledged {height}@{view} ({hash}), but after the crash its log ends with {head}"
            );
        }
        require!(
            durable.voted_view() >= history.voted_view,
            "votes are durable",
            "{me} voted for view {}, but after the crash its log has Timeout {}",
            history.voted_view,
            durable.timeout
        );
        Ok(())
    }

    /// Returns whether a replica's log states that the other voters form a quorum. A replica that has missed the last
    /// membership change can disagree with the current configuration.
    pub fn others_form_quorum(
        &mut self,
        replica: usize,
        disk: &SimDisk,
        counters: &mut Counters,
    ) -> Result<bool, Violation> {
        Ok(self.replay(replica, disk.synced_copy(), counters)?.others_form_quorum)
    }

    /// Records that a replica's log is being corrupted. `disk` holds the log before the corruption.
    pub fn on_log_corrupted(
        &mut self,
        replica: usize,
        disk: &SimDisk,
        counters: &mut Counters,
    ) -> Result<(), Violation> {
        let durable = self.replay(replica, disk.synced_copy(), counters)?;
        self.replicas[replica].corrupt_log = Some(durable.head());
        self.replicas[replica].was_damaged = true;
        let files = disk.list().expect("the simulated disk lists its files");
        self.replicas[replica].suspect_log_files.extend(files.into_iter().filter(|file| is_log_file(file)));
        self.replayed[replica] = None;
        Ok(())
    }

    /// Records damage to any file. `intact` holds the disk before it.
    pub fn on_file_damaged(
        &mut self,
        replica: usize,
        file: &str,
        intact: &SimDisk,
        counters: &mut Counters,
    ) -> Result<(), Violation> {
        if is_log_file(file) {
            self.replicas[replica].suspect_log_files.insert(file.to_owned());
        }
        if is_log_file(file) && !self.has_corrupt_log(replica) {
            self.on_log_corrupted(replica, intact, counters)?;
            // A fetched snapshot that the log has not recorded yet is nothing that the replica owes.
            let metadata = lockstep_wal::read(intact, &self.ids[replica], &mut |_| {}).expect("the log was intact");
            self.replicas[replica].corrupt_log = Some(recorded_head(metadata));
        }
        self.replicas[replica].damaged_files.insert(file.to_owned());
        if has_index(&intact.list().expect("the simulated disk lists its files"), file) {
            let mut blocks = Vec::new();
            let mut visit = |record: RecoveredRecord| {
                if record.kind == BLOCK_RECORD && lockstep_wal::segment_file(record.location.segment()) == file {
                    let block = Block::decode(record.payload).expect("an intact record decodes");
                    blocks.push((block.reference(), block.header().parent));
                }
            };
            lockstep_wal::read(intact, &self.ids[replica], &mut visit).expect("the log was intact");
            self.replicas[replica].indexed_blocks.insert(file.to_owned(), blocks);
        }
        if chunk_digest(file).is_some() {
            self.on_chunk_corrupted(replica, file.to_owned());
        }
        Ok(())
    }

    /// Returns whether a replica's log has been damaged at any time.
    pub fn was_log_damaged(&self, replica: usize) -> bool {
        self.replicas[replica].was_damaged
    }

    /// Returns whether a damaged segment or manifest may remain. A repair leaves a segment as it is until compaction.
    pub fn has_suspect_log_files(&self, replica: usize) -> bool {
        !self.replicas[replica].suspect_log_files.is_empty()
    }

    /// Forgets the suspect files that are gone, and that no power cut can bring back.
    pub fn forget_removed_log_files(&mut self, replica: usize, disk: &SimDisk) {
        if !self.has_suspect_log_files(replica) {
            return;
        }
        let mut files = disk.list().expect("the simulated disk lists its files");
        files.extend(disk.synced_copy().list().expect("the simulated disk lists its files"));
        self.replicas[replica].suspect_log_files.retain(|file| files.contains(file));
    }

    /// Returns the owner of a replica's log.
    pub fn log_id(&self, replica: usize) -> &WalId {
        &self.ids[replica]
    }

    /// Returns whether a replica's log was corrupted and has not recovered yet.
    pub fn has_corrupt_log(&self, replica: usize) -> bool {
        self.replicas[replica].corrupt_log.is_some()
    }

    /// Records that a snapshot chunk was corrupted.
    pub fn on_chunk_corrupted(&mut self, replica: usize, file: String) {
        let history = &mut self.replicas[replica];
        history.damaged_files.insert(file.clone());
        history.corrupt_chunks.insert(file);
        history.chunks_checked_in = None;
    }

    /// Returns the name of one of a replica's corrupted chunks, until all are repaired or removed.
    pub fn corrupt_chunk(&self, replica: usize) -> Option<&String> {
        self.replicas[replica].corrupt_chunks.first()
    }

    /// Returns whether a snapshot on the disk needs a corrupted chunk. No replica reads an unreferenced chunk.
    pub fn lacks_chunk(&self, replica: usize, disk: &SimDisk) -> bool {
        self.replicas[replica].corrupt_chunks.iter().any(|file| is_needed(&disk.synced_copy(), file))
    }

    /// Clears the records of the corrupted chunks that have been rewritten, or removed with their snapshots. Returns
    /// whether there were any.
    pub fn check_chunk_repaired(&mut self, replica: usize, disk: &SimDisk) -> bool {
        let history = &mut self.replicas[replica];
        if history.corrupt_chunks.is_empty() {
            return false;
        }
        let disk = disk.synced_copy();
        let last_checked = history.chunks_checked_in.replace(disk.contents());
        if last_checked == Some(disk.contents()) {
            return false;
        }
        let is_repaired =
            |file: &String| holds_chunk(&disk, file) || (disk.len(file).is_err() && !is_needed(&disk, file));
        let repaired: Vec<String> = history.corrupt_chunks.extract_if(.., is_repaired).collect();
        for file in &repaired {
            history.damaged_files.remove(file);
        }
        !repaired.is_empty()
    }

    /// Checks a corrupted log whose replica reports that recovery is over. The log must again hold the blocks that the
    /// replica acknowledged or wrote as leader. Returns whether the recovery is durable.
    pub fn check_log_recovered(
        &mut self,
        replica: usize,
        disk: &SimDisk,
        counters: &mut Counters,
    ) -> Result<bool, Violation> {
        let Some(last) = self.replicas[replica].corrupt_log else { return Ok(false) };
        let durable = self.replay(replica, disk.synced_copy(), counters)?;
        if durable.recovery_timeout.is_some() {
            // The recovery file still exists, so the next start would resume recovery.
            return Ok(false);
        }
        let head = durable.head();
        require!(
            durable.holds(last.height, last.hash) || self.is_replaced(&last, head),
            "log recovery is complete",
            "{} has finished log recovery and its log ends with {head}, but it ended with {last} before the damage",
            slot(replica)
        );
        self.check_restart(replica, &durable)?;
        self.replicas[replica].corrupt_log = None;
        Ok(true)
    }

    /// Returns whether a disk holds the last committed block, or held it when it was lost or corrupted.
    pub fn holds_committed(
        &mut self,
        replica: usize,
        disk: &SimDisk,
        counters: &mut Counters,
    ) -> Result<bool, Violation> {
        let Some(last) = self.log.last().map(|entry| entry.block) else { return Ok(true) };
        let ReplicaHistory { lost, corrupt_log, .. } = self.replicas[replica];
        // The replica has done its part if the block was durable when the simulator struck.
        let head_before_fault = lost.or(corrupt_log);
        if head_before_fault.is_some_and(|head| head.rank() >= last.rank()) {
            return Ok(true);
        }
        if lost.is_some() {
            return Ok(false);
        }
        match self.replay(replica, disk.synced_copy(), counters) {
            Ok(durable) => Ok(durable.holds(last.height, last.hash)),
            // A corrupted log is unreadable until the replica starts and repairs it.
            Err(_) if corrupt_log.is_some() => Ok(false),
            Err(violation) => Err(violation),
        }
    }

    /// Checks that the last committed block is on the disks of a quorum of `config`, the configuration that committed
    /// it.
    pub fn check_committed<'a>(
        &mut self,
        config: &Configuration,
        disks: impl Iterator<Item = &'a SimDisk>,
        counters: &mut Counters,
    ) -> Result<(), Violation> {
        let Some(last) = self.log.last().map(|entry| entry.block) else { return Ok(()) };
        let mut holders = BTreeSet::new();
        for (replica, disk) in disks.enumerate() {
            if self.holds_committed(replica, disk, counters)? {
                holders.insert(slot(replica));
            }
            if is_majority(config, &holders) {
                return Ok(());
            }
        }
        Err(Violation {
            property: "committed blocks are durable on a quorum",
            detail: format!("{last} is committed in {config}, but only the synced logs of {holders:?} hold it"),
        })
    }
}

/// Returns whether any manifest on the disk refers to a chunk.
fn is_needed(disk: &SimDisk, file: &str) -> bool {
    let files = disk.list().expect("the simulated disk lists its files");
    let manifests = files.iter().filter(|file| is_manifest(file));
    let manifests = manifests.filter_map(|file| read_manifest(disk, file));
    let mut chunks = manifests.flat_map(|manifest| manifest.chunks);
    chunks.any(|chunk| chunk_file(chunk.digest) == file)
}

/// Returns a manifest, unless its file is damaged.
fn read_manifest(disk: &SimDisk, file: &str) -> Option<Manifest> {
    let bytes = disk.read(file).ok()?;
    let manifest = Manifest::from_file(bytes.clone()).ok()?;
    let is_intact = manifest.to_file() == bytes;
    is_intact.then_some(manifest)
}

/// Returns whether a chunk exists and matches the digest in its name.
fn holds_chunk(disk: &SimDisk, file: &str) -> bool {
    disk.read(file).is_ok_and(|bytes| chunk_digest(file) == Some(Digest::of(&bytes)))
}

/// Decodes one of the engine's log records into `durable`.
fn decode_record(
    durable: &mut DurableLog,
    decoded: &mut Decoded,
    base: BlockRef,
    kind: u8,
    payload: Bytes,
) -> Result<(), String> {
    let view = |payload| codec::Reader::new(payload).view("hard state").map_err(|error| error.to_string());
    match kind {
        BLOCK_RECORD => {
            let (block, parent_hash) = match decoded.entry(payload) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => {
                    let block = Block::decode(new.key().clone()).map_err(|error| error.to_string())?;
                    *new.insert((block.reference(), block.header().parent))
                }
            };
            let below = index(block.height).ok_or("a block at height 0")?;
            let parent = match below.checked_sub(1) {
                None => Some(Digest::ZERO),
                Some(index) => durable.blocks.get(index).map(|block| block.hash),
            };
            if block.height <= base.height {
                if durable.blocks[below] != block {
                    durable.replaced.push(block);
                }
                return Ok(());
            }
            if parent != Some(parent_hash) {
                // Above a snapshot, a block without a parent was replaced or never committed.
                if base != BlockRef::GENESIS {
                    return Ok(());
                }
                return Err(format!("block {block} does not extend the block below it"));
            }
            durable.blocks.truncate(below);
            durable.blocks.push(block);
        }
        TIMEOUT_RECORD => durable.timeout = durable.timeout.max(view(payload)?),
        LEAD_RECORD => durable.lead = durable.lead.max(view(payload)?),
        // A snapshot replaced the log. That snapshot or a later one must be on this disk.
        BASE_RECORD => {
            let mut reader = codec::Reader::new(payload);
            let view = reader.view("base").map_err(|error| error.to_string())?;
            let height = reader.height("base").map_err(|error| error.to_string())?;
            if height > base.height {
                return Err(format!("the log continues from {height}@{view}, but no snapshot covers that block"));
            }
        }
        kind => return Err(format!("unknown kind {kind}")),
    }
    Ok(())
}

/// Decodes the recovery file, which holds a version and the last batch metadata of the damaged log.
fn decode_recovery_file(durable: &mut DurableLog, file: Bytes) -> Result<(), String> {
    let mut reader = codec::Reader::new(file);
    reader.u16("version").map_err(|error| error.to_string())?;
    let metadata = reader.bytes("batch metadata").map_err(|error| error.to_string())?;
    let (timeout, _) = decode_hard_state(metadata)?;
    durable.recovery_timeout = Some(timeout);
    Ok(())
}

/// Decodes batch metadata, which holds a second copy of the hard state. Compaction may have removed the first copy.
fn decode_batch_metadata(durable: &mut DurableLog, metadata: Bytes) -> Result<(), String> {
    durable.others_form_quorum = metadata.last() == Some(&1);
    let (timeout, lead) = decode_hard_state(metadata)?;
    durable.second_copy = timeout > durable.timeout || lead > durable.lead;
    durable.timeout = durable.timeout.max(timeout);
    durable.lead = durable.lead.max(lead);
    Ok(())
}

/// Returns whether the index of a segment is among `files`.
fn has_index(files: &[String], segment: &str) -> bool {
    let mut indexed = files.iter().filter_map(|file| indexed_segment(file));
    indexed.any(|number| lockstep_wal::segment_file(number) == segment)
}

/// Returns the head that the last batch records, or the genesis if there is no batch whose metadata decodes.
fn recorded_head(metadata: Option<Bytes>) -> BlockRef {
    let Some(metadata) = metadata else { return BlockRef::GENESIS };
    decode_head(metadata).unwrap_or(BlockRef::GENESIS)
}

/// Returns the head of the log from batch metadata.
fn decode_head(metadata: Bytes) -> Result<BlockRef, lockstep_types::DecodeError> {
    let mut reader = codec::Reader::new(metadata);
    reader.u8("version")?;
    Ok(BlockRef { view: reader.view("head")?, height: reader.height("head")?, hash: reader.digest("head")? })
}

/// Returns the Timeout and Lead views from batch metadata. Its fields are version, head, highest rank, Timeout and
/// Lead.
fn decode_hard_state(metadata: Bytes) -> Result<(View, View), String> {
    let mut reader = codec::Reader::new(metadata);
    let mut decode_hard_state = || {
        reader.u8("version")?;
        reader.view("head")?;
        reader.height("head")?;
        reader.digest("head")?;
        reader.view("rank")?;
        reader.height("rank")?;
        Ok::<_, lockstep_types::DecodeError>((reader.view("Timeout")?, reader.view("Lead")?))
    };
    decode_hard_state().map_err(|error| format!("the batch metadata does not decode: {error}"))
}

/// Returns whether damage to a file affects the log. Without a manifest, the log may have no base.
fn is_log_file(file: &str) -> bool {
    lockstep_wal::is_segment(file) || is_manifest(file)
}
