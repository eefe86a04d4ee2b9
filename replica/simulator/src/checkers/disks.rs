//! What a replica's disk holds, read by code of our own, and what it must hold.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lockstep_engine::log::owed;
use lockstep_engine::snapshots::manifest::{Manifest, chunk_digest, chunk_file, is_beginning, is_manifest};
use lockstep_types::{Block, BlockRef, Configuration, Digest, Height, View, codec};
use lockstep_wal::Disk as _;

use super::quorums::is_majority;
use super::{Checkers, Memory, Violation, index, require, slot};
use crate::counters::{Counters, Kind};
use crate::disk::SimDisk;

/// What a log holds, as the checker reads it.
#[derive(Clone, Debug, Default)]
pub struct Durable {
    /// Block of height h at index h − 1.
    pub blocks: Vec<BlockRef>,
    /// Blocks in the log, below the snapshot, that are not of its chain. A log that lost all behind one ends with it again.
    pub replaced: Vec<BlockRef>,
    /// The highest Timeout.
    pub timeout: View,
    /// The highest Lead.
    pub lead: View,
    /// The highest Timeout of a log that was damaged, as long as this one does not hold again all that was lost.
    pub owed: Option<View>,
    /// A promise stands in its second copy only.
    pub second_copy: bool,
    /// The last batch says that the others are a quorum: what is lost of the log can be had from them.
    pub is_dispensable: bool,
}

impl Durable {
    fn holds(&self, height: Height, hash: Digest) -> bool {
        height == Height::ZERO || self.blocks.get(height.get() as usize - 1).is_some_and(|block| block.hash == hash)
    }

    /// The highest Timeout, wherever it stands.
    fn promised(&self) -> View {
        self.timeout.max(self.owed.unwrap_or(View::ZERO))
    }

    pub(super) fn head(&self) -> BlockRef {
        self.blocks.last().copied().unwrap_or(BlockRef::GENESIS)
    }
}

/// Records of blocks that were read before, each with its block and that one's parent. Logs are read again and again, and comparing
/// takes less than hashing.
pub(super) type Decoded = BTreeMap<Bytes, (BlockRef, Digest)>;

/// What is to be looked up on the sender's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promised {
    /// This block.
    Block(Height, Digest),
    /// A Timeout of this view, and this block as its rank.
    Timeout(View, BlockRef),
    /// A Lead of this view.
    Lead(View),
}

impl Checkers {
    /// Reads a log from a copy of a disk. One that was not written to since the last time is not read again.
    pub fn replay(&mut self, replica: usize, copy: SimDisk, counters: &mut Counters) -> Result<Durable, Violation> {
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

    fn read_log(&mut self, replica: usize, copy: SimDisk) -> Result<Durable, Violation> {
        let mut durable = Durable { blocks: self.snapshot(replica, &copy)?, ..Durable::default() };
        let base = durable.head();
        let mut wrong = None;
        if let Ok(file) = copy.read(owed::FILE) {
            wrong = take_owed(&mut durable, file.into()).err();
        }
        let read = lockstep_wal::read(&copy, &self.ids[replica], &mut |record| {
            if let Err(why) = take_record(&mut durable, &mut self.decoded, base, record.kind, record.payload) {
                wrong.get_or_insert(why);
            }
        });
        match read {
            Ok(note) => {
                if let Some(why) = note.and_then(|note| take_note(&mut durable, note).err()) {
                    wrong.get_or_insert(why);
                }
            }
            Err(error) => wrong = Some(error.to_string()),
        }
        match wrong {
            None => Ok(durable),
            Some(why) => Err(Violation {
                property: "a crash leaves a log that opens",
                detail: format!("log of {}: {why}", slot(replica)),
            }),
        }
    }

    /// The blocks that the newest snapshot on the disk stands for. It is whole, and of committed blocks. Of one that a fenced replica's log
    /// begins with there is nothing but the manifest.
    fn snapshot(&self, replica: usize, disk: &SimDisk) -> Result<Vec<BlockRef>, Violation> {
        let me = slot(replica);
        let files = disk.list().expect("the simulated disk lists its files");
        let manifests = files.iter().filter(|file| is_manifest(file) || is_beginning(file));
        // Their names end with the height.
        let Some(file) = manifests.max_by_key(|file| file.rsplit('-').next()) else { return Ok(Vec::new()) };
        let manifest = disk.read(file).ok().and_then(|bytes| Manifest::from_file(bytes).ok());
        let Some(manifest) = manifest else {
            return Err(Violation { property: "a snapshot is whole", detail: format!("{me}: {file} does not decode") });
        };
        let chunks = if is_beginning(file) { &[] } else { &manifest.chunks[..] };
        for chunk in chunks {
            let file_of_chunk = chunk_file(chunk.digest);
            require!(
                holds_chunk(disk, &file_of_chunk) || self.rotten_chunk(replica) == Some(&file_of_chunk),
                "a snapshot is whole",
                "{me}: {file} names chunk {}, which is not there",
                chunk.digest
            );
        }
        let height = manifest.block.height.get() as usize;
        let known = self.log.get(height - 1).map(|entry| (entry.block, entry.digest));
        // What an old copy holds may be from a time when a bit had flipped.
        let Memory { suspect, lost, .. } = self.replicas[replica];
        require!(
            known.is_some_and(|(block, digest)| {
                block == manifest.block
                    && (suspect || lost.is_some() || digest.is_none_or(|digest| digest == manifest.digest))
            }),
            "a snapshot is of a committed block",
            "{me} has one of {} with digest {}, and {known:?} is known",
            manifest.block,
            manifest.digest
        );
        Ok(self.log[..height].iter().map(|entry| entry.block).collect())
    }

    /// Whether the log holds what was just promised.
    pub fn check_promise(&self, replica: usize, promised: Promised, durable: &Durable) -> Result<(), Violation> {
        let me = slot(replica);
        let head = durable.head();
        match promised {
            // By the time that it leaves, a later view's chain may have replaced the block in the very same batch. That is
            // harmless: a quorum left for that view, so its chain holds whatever acknowledgements of an earlier one can commit.
            Promised::Block(height, hash) => require!(
                durable.holds(height, hash)
                    || durable.replaced.iter().any(|block| (block.height, block.hash) == (height, hash))
                    || self.blocks.get(&hash).is_some_and(|(block, _, _)| self.is_replaced(block, head)),
                "acknowledged is durable",
                "{me} acknowledges {height} ({hash}), and its synced log ends with {head}"
            ),
            // By the time that it leaves, a higher chain may have replaced the rank.
            Promised::Timeout(view, rank) => require!(
                durable.promised() >= view && (durable.holds(rank.height, rank.hash) || head.rank() > rank.rank()),
                "promised is durable",
                "{me} leaves for {view} with rank {rank}, and its synced log has Timeout {} and ends with {head}",
                durable.timeout
            ),
            // Its own Timeout for a view that it leads serves as well: after a restart it never leads that one (schedule S1).
            // A follower that heard a heartbeat may fetch the first block before Lead is durable.
            Promised::Lead(view) => require!(
                durable.lead >= view || durable.timeout >= view,
                "promised is durable",
                "{me} proposes in view {view}, and its synced log has Lead {} and Timeout {}",
                durable.lead,
                durable.timeout
            ),
        }
        Ok(())
    }

    /// Whether a log that ends with `head` may lack this block: a later view's chain took its place. That of a committed one only
    /// if a view later still committed it (Raft, figure 8).
    fn is_replaced(&self, block: &BlockRef, head: BlockRef) -> bool {
        let committed = index(block.height).and_then(|index| self.log.get(index));
        let came_back = self.decided_in(block.height).is_some_and(|view| view > head.view);
        head.view > block.view && (came_back || committed.is_none_or(|committed| committed.block != *block))
    }

    /// What a replica finds after a crash holds all that it ever promised, unless a higher view replaced it.
    pub fn check_restart(&self, replica: usize, durable: &Durable) -> Result<(), Violation> {
        let me = slot(replica);
        let memory = &self.replicas[replica];
        if memory.lost.is_some() {
            return Ok(());
        }
        let head = durable.head();
        for (view, (height, hash)) in &memory.acknowledged {
            let block = BlockRef { view: *view, height: *height, hash: *hash };
            require!(
                durable.holds(*height, *hash) || self.is_replaced(&block, head),
                "acknowledged is durable",
                "{me} acknowledged {height}@{view} ({hash}), and after the crash its log ends with {head}"
            );
        }
        require!(
            durable.promised() >= memory.left,
            "promised is durable",
            "{me} left for {}, and after the crash its log has Timeout {}",
            memory.left,
            durable.timeout
        );
        Ok(())
    }

    /// Whether a replica's disk says that the others can do without what it holds. Who has not heard of the last change may know better.
    pub fn is_dispensable(
        &mut self,
        replica: usize,
        disk: &SimDisk,
        counters: &mut Counters,
    ) -> Result<bool, Violation> {
        Ok(self.replay(replica, disk.synced_copy(), counters)?.is_dispensable)
    }

    /// A replica's log is about to rot.
    pub fn rots(&mut self, replica: usize, disk: &SimDisk, counters: &mut Counters) -> Result<(), Violation> {
        let durable = self.replay(replica, disk.synced_copy(), counters)?;
        self.replicas[replica].rotten = Some(durable.head());
        Ok(())
    }

    /// Whether a replica's log rotted, and does not hold all again that it had held.
    pub fn is_rotten(&self, replica: usize) -> bool {
        self.replicas[replica].rotten.is_some()
    }

    /// A chunk of a snapshot rots.
    pub fn chunk_rots(&mut self, replica: usize, file: String) {
        self.replicas[replica].rotten_chunk = Some((file, None));
    }

    /// The chunk that rotted on this replica's disk, until it has got over that.
    pub fn rotten_chunk(&self, replica: usize) -> Option<&String> {
        self.replicas[replica].rotten_chunk.as_ref().map(|(file, _)| file)
    }

    /// Whether a chunk that rotted is one of a snapshot: others are left over, and nobody reads them.
    pub fn lacks_chunk(&self, replica: usize, disk: &SimDisk) -> bool {
        self.rotten_chunk(replica).is_some_and(|file| is_needed(&disk.synced_copy(), file))
    }

    /// Whether a chunk that rotted is now gone, or whole again.
    pub fn gets_over_chunk(&mut self, replica: usize, disk: &SimDisk) -> bool {
        let Some((file, seen)) = &mut self.replicas[replica].rotten_chunk else { return false };
        let disk = disk.synced_copy();
        let contents = disk.contents();
        if seen.replace(contents.clone()) == Some(contents) {
            return false;
        }
        let over = disk.len(file).is_err() || holds_chunk(&disk, file);
        if over {
            self.replicas[replica].rotten_chunk = None;
        }
        over
    }

    /// Whether a log that rotted holds all again that it had held: what it acknowledged to others, and what it wrote as a leader.
    pub fn mends(&mut self, replica: usize, disk: &SimDisk, counters: &mut Counters) -> Result<bool, Violation> {
        let Some(last) = self.replicas[replica].rotten else { return Ok(false) };
        let durable = self.replay(replica, disk.synced_copy(), counters)?;
        if durable.owed.is_some() {
            // The next start would wait for the others again.
            return Ok(false);
        }
        let head = durable.head();
        require!(
            durable.holds(last.height, last.hash) || self.is_replaced(&last, head),
            "a damaged log is made whole",
            "{} owes nothing, and its log ends with {head}: it had ended with {last}",
            slot(replica)
        );
        self.check_restart(replica, &durable)?;
        self.replicas[replica].rotten = None;
        Ok(true)
    }

    /// Whether the last committed block is on this disk, or was when that was lost or rotted.
    pub fn holds_committed(
        &mut self,
        replica: usize,
        disk: &SimDisk,
        counters: &mut Counters,
    ) -> Result<bool, Violation> {
        let Some(last) = self.log.last().map(|entry| entry.block) else { return Ok(true) };
        let Memory { lost, rotten, .. } = self.replicas[replica];
        if lost.or(rotten).is_some_and(|held| held.rank() >= last.rank()) {
            return Ok(true);
        }
        if lost.is_some() {
            return Ok(false);
        }
        match (self.replay(replica, disk.synced_copy(), counters), rotten) {
            (Ok(durable), _) => Ok(durable.holds(last.height, last.hash)),
            // It cannot be read before the replica starts.
            (Err(_), Some(_)) => Ok(false),
            (Err(violation), None) => Err(violation),
        }
    }

    /// The last committed block is on the disks of a quorum of the configuration that decided it.
    pub fn check_committed<'a>(
        &mut self,
        config: &Configuration,
        disks: impl Iterator<Item = &'a SimDisk>,
        counters: &mut Counters,
    ) -> Result<(), Violation> {
        let Some(last) = self.log.last().map(|entry| entry.block) else { return Ok(()) };
        let mut holders = BTreeSet::new();
        for (replica, disk) in disks.enumerate() {
            let holds = self.holds_committed(replica, disk, counters)?;
            holders.extend(holds.then(|| slot(replica)));
            if is_majority(config, &holders) {
                return Ok(());
            }
        }
        Err(Violation {
            property: "committed is durable at a quorum",
            detail: format!("{last} is committed, and the synced logs of {holders:?} hold it, of {config}"),
        })
    }
}

/// Whether a snapshot on the disk has this chunk.
fn is_needed(disk: &SimDisk, file: &str) -> bool {
    let files = disk.list().expect("the simulated disk lists its files");
    let manifests = files.iter().filter(|file| is_manifest(file));
    let manifests = manifests.filter_map(|file| Manifest::from_file(disk.read(file).ok()?).ok());
    let mut chunks = manifests.flat_map(|manifest| manifest.chunks);
    chunks.any(|chunk| chunk_file(chunk.digest) == file)
}

/// Whether a chunk is what its name says.
fn holds_chunk(disk: &SimDisk, file: &str) -> bool {
    disk.read(file).is_ok_and(|bytes| chunk_digest(file) == Some(Digest::of(&bytes)))
}

/// The engine's records, read by code of our own: 1 block, 2 Timeout, 3 Lead, 4 base.
fn take_record(
    durable: &mut Durable,
    decoded: &mut Decoded,
    base: BlockRef,
    kind: u8,
    payload: Bytes,
) -> Result<(), String> {
    let view = |payload| codec::Reader::new(payload).view("promise").map_err(|error| error.to_string());
    match kind {
        1 => {
            let (block, names) = match decoded.entry(payload) {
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
                durable.replaced.extend((durable.blocks[below] != block).then_some(block));
                return Ok(());
            }
            if parent != Some(names) {
                // Above a snapshot, what hangs in the air was replaced, or never committed.
                if base != BlockRef::GENESIS {
                    return Ok(());
                }
                return Err(format!("block {block} does not chain from what is below"));
            }
            durable.blocks.truncate(below);
            durable.blocks.push(block);
        }
        2 => durable.timeout = durable.timeout.max(view(payload)?),
        3 => durable.lead = durable.lead.max(view(payload)?),
        // A snapshot took the place of the log: it is on this disk, or a later one.
        4 => {
            let mut reader = codec::Reader::new(payload);
            let place = reader.view("base").and_then(|view| Ok((view, reader.height("base")?)));
            let (view, height) = place.map_err(|error| error.to_string())?;
            if height > base.height {
                return Err(format!("the log goes on from {height}@{view}, and no snapshot stands for it"));
            }
        }
        kind => return Err(format!("unknown kind {kind}")),
    }
    Ok(())
}

/// What a damaged log had promised: version, its last note.
fn take_owed(durable: &mut Durable, file: Bytes) -> Result<(), String> {
    let mut reader = codec::Reader::new(file);
    let note = reader.u16("version").and_then(|_| reader.bytes("note")).map_err(|error| error.to_string())?;
    durable.owed = Some(promises(note)?.0);
    Ok(())
}

/// The second copy of promises, which stands in each batch. A log that was cut has the first copies no more.
fn take_note(durable: &mut Durable, note: Bytes) -> Result<(), String> {
    durable.is_dispensable = note.last() == Some(&1);
    let (timeout, lead) = promises(note)?;
    durable.second_copy = timeout > durable.timeout || lead > durable.lead;
    durable.timeout = durable.timeout.max(timeout);
    durable.lead = durable.lead.max(lead);
    Ok(())
}

/// What a note says: version, head, rank of the highest block, Timeout, Lead. The last two.
fn promises(note: Bytes) -> Result<(View, View), String> {
    let mut reader = codec::Reader::new(note);
    let mut promises = || {
        reader.u8("version")?;
        reader.view("head")?;
        reader.height("head")?;
        reader.digest("head")?;
        reader.view("rank")?;
        reader.height("rank")?;
        Ok::<_, lockstep_types::DecodeError>((reader.view("Timeout")?, reader.view("Lead")?))
    };
    promises().map_err(|error| format!("the note does not decode: {error}"))
}
