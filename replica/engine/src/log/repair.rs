//! The log's part in repairing single blocks: it names what is missing, serves what is intact, and takes the copies.

use std::collections::BTreeMap;

use lockstep_consensus::{Chain, RestoredBlocks};
use lockstep_proof::Certificate;
use lockstep_types::{Block, BlockHeader, Height};
use lockstep_wal::{Disk, Location, WalId, read_record};

use super::certified::read_commit;
use super::copies::{BlockCopy, BlockId, Copies};
use super::detached::{Detached, Records, RepairStep, Stored};
use super::{Log, ReadError};

impl Records {
    /// Returns locations that cannot be read, for a block that only a copy has. They lie in the lowest segment, so the
    /// segments of the block's neighbours stay until the log is compacted past it.
    pub(super) fn absent(first_segment: u64, is_byzantine: bool) -> Self {
        let nowhere = Location::new(first_segment, 0, 0);
        Records { block: nowhere, commit: is_byzantine.then_some(nowhere) }
    }
}

/// All places on the disk that may have a block.
#[derive(Clone, Copy, Debug)]
pub struct BlockPlaces {
    /// The block.
    pub id: BlockId,
    records: Option<Records>,
    has_copy: bool,
}

impl BlockPlaces {
    pub(super) fn new(id: BlockId, records: Option<Records>, copies: &Copies) -> Self {
        BlockPlaces { id, records, has_copy: copies.files().contains(&id) }
    }

    /// Returns the size of the block in the log.
    pub(crate) fn bytes(&self) -> u64 {
        self.records.map_or(0, |records| records.block.bytes().into())
    }

    /// Reads the block from the first place that is intact.
    pub(crate) fn read(&self, disk: &impl Disk, log: &WalId) -> Option<BlockCopy> {
        let mut found = self.records.and_then(|records| read_records(disk, log, records));
        if found.is_none() && self.has_copy {
            found = BlockCopy::load(disk, self.id).ok();
        }
        found.filter(|copy| BlockId::of(&copy.block) == self.id)
    }
}

fn read_records(disk: &impl Disk, log: &WalId, records: Records) -> Option<BlockCopy> {
    let encoded_block = read_record(disk, log, records.block).ok()?;
    let block = Block::decode(encoded_block).ok()?;
    let Some(commit) = records.commit else { return Some(BlockCopy { block, certificate: None }) };
    let encoded_commit = read_record(disk, log, commit).ok()?;
    let (_, certificate) = read_commit(encoded_commit).ok()?;
    Some(BlockCopy { block, certificate: Some(certificate) })
}

impl<D: Disk> Log<D> {
    /// Returns whether damage has cut blocks off from the chain.
    #[inline]
    pub(crate) fn has_detached(&self) -> bool {
        !self.detached.is_empty()
    }

    /// Returns the next step toward the chain that the log had before its damage, if that is still of use.
    pub(crate) fn repair_step(&mut self, chain: &Chain, committed: Height) -> Option<RepairStep> {
        self.detached.next_step(chain, committed)
    }

    /// Returns further blocks that the chain probably lacks, below the one of a [`RepairStep::Fetch`].
    pub(crate) fn gaps_below(&self, block: BlockId, chain: &Chain) -> impl Iterator<Item = BlockId> {
        self.detached.gaps_below(block, chain)
    }

    /// Puts the detached blocks back into the log, and returns them for consensus, with the certificate of the last.
    /// The last step must have been [`RepairStep::Restore`].
    ///
    /// Returns `None` if the last block has become unreadable. It is then the next one to fetch.
    pub(crate) fn restore(&mut self, chain: &Chain) -> Option<(RestoredBlocks, Option<Certificate>)> {
        let mut path = self.detached.path_from(chain);
        let (hash, Stored { header, .. }) = path.pop().expect("the goal outranks the head");
        let Some(last) = self.read_detached(BlockId { height: header.height, hash }) else {
            self.detached.mark_unreadable(hash);
            return None;
        };

        // Consensus writes the last block again, which also replaces whatever the log has from that height on.
        if let Some((_, lowest)) = path.first() {
            let lowest = lowest.header.height;
            // The blocks that these replace stay on the disk until the record of the last one is durable.
            self.truncate(lowest, self.queued.next());
        }
        let is_byzantine = last.certificate.is_some();
        for (hash, stored) in &path {
            let records = stored.records.unwrap_or(Records::absent(self.wal.first_segment(), is_byzantine));
            self.locations.push_back(Some(records.block));
            self.certified.add_restored(records.commit);
            self.copies.attach(BlockId { height: stored.header.height, hash: *hash });
        }
        let headers = path.into_iter().map(|(hash, stored)| (stored.header, hash)).collect();
        Some((RestoredBlocks { headers, last: last.block }, last.certificate))
    }

    /// Gives the block that [`Self::restore`] could not read another try. The error may have been transient.
    pub(crate) fn retry_unreadable_detached(&mut self) {
        self.detached.retry_unreadable();
    }

    /// Reads the detached blocks that the replica had before the damage, and that `chain` has replaced, lowest first.
    pub(crate) fn replaced_detached(&self, chain: &Chain) -> impl Iterator<Item = Block> {
        let replaced = self.detached.replaced_by(chain);
        replaced.into_iter().filter_map(|id| self.read_detached(id)).map(|copy| copy.block)
    }

    /// Forgets the blocks that are not on the chain. The next compaction frees their segments.
    pub(crate) fn drop_detached(&mut self) {
        self.detached = Detached::default();
    }

    /// Returns an intact copy of a block, whether it is on the chain or not.
    pub(crate) fn find(&self, id: BlockId, chain: &Chain, is_byzantine: bool) -> Option<BlockCopy> {
        if !id.is_stored_in(chain) {
            return self.read_detached(id);
        }
        let block = self.block(id.height).ok()?;
        let certificate = if is_byzantine { Some(self.certificate(id.height).ok()?) } else { None };
        Some(BlockCopy { block, certificate })
    }

    fn read_detached(&self, id: BlockId) -> Option<BlockCopy> {
        let records = self.detached.get(id)?.records;
        BlockPlaces::new(id, records, &self.copies).read(&*self.disk, &self.id)
    }

    /// Reads the copy that stands in for the block of the chain at `height`, after its record has failed with `error`.
    pub(super) fn read_copy(&self, height: Height, error: ReadError) -> Result<BlockCopy, ReadError> {
        let Some(id) = self.copies.at(height) else { return Err(error) };
        BlockCopy::load(&*self.disk, id).map_err(ReadError::Copy)
    }

    /// Takes a copy that is now durable.
    pub(crate) fn on_copy_stored(&mut self, id: BlockId, header: BlockHeader, chain: &Chain) {
        self.copies.add_file(id);
        if id.is_stored_in(chain) {
            self.copies.attach(id);
        } else if !self.detached.is_empty() {
            self.detached.insert(id.hash, Stored { header, records: None });
        }
    }

    /// Returns the copies that a snapshot now covers, once a restart can rely on that snapshot.
    #[inline]
    pub(crate) fn take_unneeded_copies(&mut self) -> Vec<BlockId> {
        if self.is_base_durable() { self.copies.take_up_to(self.base) } else { Vec::new() }
    }

    /// Returns the durable blocks of the chain that depend on a damaged segment, or on a copy.
    pub(crate) fn blocks_to_verify(&self, segment: u64, chain: &Chain, durable: Height) -> Vec<BlockPlaces> {
        let mut blocks = Vec::new();
        let durable_blocks = durable.above(self.base) as usize;
        for (index, location) in self.locations.iter().enumerate().take(durable_blocks) {
            let height = self.base.plus(index as u64 + 1);
            let Some(block) = *location else { continue };
            let commit = self.certified.commit_at(index);
            let has_copy = self.copies.at(height).is_some();
            let is_in_segment = block.segment() == segment || commit.is_some_and(|commit| commit.segment() == segment);
            if let Some(reference) = chain.at(height)
                && (is_in_segment || has_copy)
            {
                let id = BlockId { height, hash: reference.hash };
                blocks.push(BlockPlaces { id, records: Some(Records { block, commit }), has_copy });
            }
        }
        blocks
    }

    /// Takes the segments in which the start has found damage, each with a description.
    pub(crate) fn take_damaged_segments(&mut self) -> BTreeMap<u64, String> {
        std::mem::take(&mut self.damaged_segments)
    }

    /// Makes the next batch start a new segment if `segment` is the active one, so that it can be compacted.
    pub(crate) fn leave_segment(&mut self, segment: u64) {
        if self.wal.active_segment() == segment {
            self.wal.close_segment();
        }
    }
}
