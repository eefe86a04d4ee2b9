//! Writes a snapshot. Each job encodes one chunk, and the new chunks go to the disk in groups that share their syncs.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_machine::{Chunks, Rebase, try_reading};
use lockstep_types::{BlockRef, Digest};
use lockstep_wal::Disk;

use super::JobDone;
use crate::planted;
use crate::snapshot_files::manifest::{CHUNKS_MAX, Chunk, Manifest, Snapshot};
use crate::snapshot_files::{SnapshotError, read_chunk, write_chunks, write_manifest};

/// The number of chunks that are written together. It is small, because a sync of the log may wait behind the group.
const GROUP_CHUNKS: usize = 4;

/// A snapshot that is being written.
#[derive(Debug)]
pub struct SnapshotWrite {
    /// The manifest, with the chunks that have been processed so far.
    manifest: Manifest,
    /// The remaining chunks of the frozen state.
    chunks: Chunks,
    /// The indexes of the chunks so far, if the state has spilled.
    rebase: Option<Rebase>,
    /// Snapshots on the disk whose chunks can be reused.
    existing: Vec<Arc<Snapshot>>,
    /// The chunks of `existing` that cannot be reused.
    damaged: BTreeSet<Digest>,
    /// Whether each chunk is read before it is reused, and the errors of those reads.
    verifies: bool,
    found_damaged: Vec<SnapshotError>,
    /// The chunks that have been written or are in `group`.
    written: BTreeSet<Digest>,
    /// The chunks that wait to be written.
    group: Vec<(Digest, Bytes)>,
    /// The bytes that must stay free on the disk.
    reserve: u64,
}

impl SnapshotWrite {
    pub(crate) fn new(
        manifest: Manifest,
        chunks: Chunks,
        existing: Vec<Arc<Snapshot>>,
        damaged: BTreeSet<Digest>,
        reserve: u64,
    ) -> Self {
        let rebase = chunks.rebase();
        SnapshotWrite {
            manifest,
            chunks,
            rebase,
            existing,
            damaged,
            verifies: false,
            found_damaged: Vec::new(),
            written: BTreeSet::new(),
            group: Vec::new(),
            reserve,
        }
    }

    /// Makes the write check the chunks that it reuses. The state in memory may be their last good copy. A state that
    /// has spilled is encoded from those chunks, which checks them anyway.
    pub(crate) fn verify_reused_chunks(&mut self) {
        self.verifies = self.rebase.is_none();
    }

    /// Takes the errors of the chunks that could not be reused after all. The write replaces them.
    pub(crate) fn take_found_damaged(&mut self) -> Vec<SnapshotError> {
        std::mem::take(&mut self.found_damaged)
    }

    /// The last block that the snapshot covers.
    pub fn block(&self) -> BlockRef {
        self.manifest.block
    }

    /// Returns the size of the chunk that the last step has processed.
    pub(crate) fn last_chunk_bytes(&self) -> u64 {
        self.manifest.chunks.last().map_or(0, |chunk| chunk.bytes.into())
    }

    /// Processes the next chunk. If none is left, writes the last group and then the manifest.
    pub(super) fn step(mut self: Box<Self>, disk: &impl Disk) -> JobDone {
        let result = match try_reading(|| self.chunks.next()) {
            Ok(Some(bytes)) => self.add_chunk(disk, bytes).map(|()| JobDone::ChunkWritten(self)),
            Ok(None) => self.finish(disk),
            Err(fault) => Err(fault.into()),
        };
        result.unwrap_or_else(JobDone::NotTaken)
    }

    fn finish(self, disk: &impl Disk) -> Result<JobDone, SnapshotError> {
        write_chunks(disk, &self.group, self.reserve)?;
        write_manifest(disk, self.manifest.file(), &self.manifest)?;
        let snapshot = Snapshot::new(self.manifest);
        let replacements = self.rebase.map(Rebase::finish).unwrap_or_default();
        Ok(JobDone::Taken(snapshot, replacements))
    }

    fn add_chunk(&mut self, disk: &impl Disk, bytes: Bytes) -> Result<(), SnapshotError> {
        if self.manifest.chunks.len() == CHUNKS_MAX {
            return Err(SnapshotError::TooLarge { file: self.manifest.file(), max: CHUNKS_MAX });
        }
        let chunk = Chunk::of(&bytes);
        self.manifest.chunks.push(chunk);
        if let Some(rebase) = &mut self.rebase {
            rebase.add(chunk.digest, &bytes);
        }
        planted::manifest_first(disk, &self.manifest);

        let exists = self.existing.iter().any(|snapshot| snapshot.has(chunk.digest));
        let mut is_reusable = exists && !self.damaged.contains(&chunk.digest);
        if is_reusable
            && self.verifies
            && let Err(error) = read_chunk(disk, chunk.digest)
        {
            self.found_damaged.push(error);
            self.damaged.insert(chunk.digest);
            is_reusable = false;
        }
        // A chunk that occurs twice in the state is written only once.
        if !is_reusable && self.written.insert(chunk.digest) {
            self.group.push((chunk.digest, bytes));
        }
        if self.group.len() == GROUP_CHUNKS {
            write_chunks(disk, &std::mem::take(&mut self.group), self.reserve)?;
        }
        Ok(())
    }
}
