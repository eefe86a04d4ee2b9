//! Writes a snapshot. A job usually encodes one chunk, and new chunks go to the disk in groups that share their syncs.
//!
//! A state that has layers skips its unchanged chunks, many in each job. It reads only those that are not
//! [settled](Existing::is_settled).

use std::collections::BTreeSet;

use bytes::Bytes;
use lockstep_machine::{Chunks, KeptChunk, Rebase, try_reading};
use lockstep_types::{BlockRef, Digest};
use lockstep_wal::Disk;

use super::JobDone;
use crate::planted;
use crate::snapshot_files::manifest::{Chunk, Listing, Manifest, Snapshot};
use crate::snapshot_files::{Existing, SnapshotError, read_chunk, write_chunks, write_manifest};

/// The number of chunks, or their size, from which a group is written. Both are small, because a sync of the log may
/// wait behind the group.
const GROUP_CHUNKS: usize = 4;
const GROUP_BYTES: usize = 1 << 20;
/// The most unchanged chunks that one job skips. It may have to copy their indexes.
const SKIPPED_CHUNKS_MAX: usize = 256;
/// The chunks of one job while the snapshot of a state with layers is behind.
///
/// Jobs take turns, and each one that flushes recent writes handles as much as four chunks. The snapshot must be three
/// times as fast as those writes to end within half of its interval, and the writes wait for their flushes. With one
/// chunk in each turn, the log and the runs would grow to several times the state before it ended.
const HURRIED_CHUNKS: usize = 12;

/// A snapshot that is being written.
#[derive(Debug)]
pub struct SnapshotWrite {
    /// The manifest, with the chunks that have been processed so far.
    manifest: Manifest,
    listing: Listing,
    /// The remaining chunks of the frozen state.
    chunks: Chunks,
    /// The indexes of the chunks so far, if the state has layers.
    rebase: Option<Rebase>,
    existing: Existing,
    /// The chunks of `existing` that cannot be reused.
    damaged: BTreeSet<Digest>,
    /// Whether each chunk is read before it is reused, and the errors of those reads.
    verifies: bool,
    found_damaged: Vec<SnapshotError>,
    /// The chunks that have been written or are in `group`.
    written: BTreeSet<Digest>,
    /// The size of those that have been written.
    new_bytes: u64,
    /// The chunks that wait to be written.
    group: Vec<(Digest, Bytes)>,
    /// The bytes that must stay free on the disk.
    reserve: u64,
    /// The chunks that the next step encodes.
    step_chunks: usize,
    /// The size of the chunks that the last step has processed.
    step_bytes: u64,
}

impl SnapshotWrite {
    pub(crate) fn new(
        manifest: Manifest,
        chunks: Chunks,
        existing: Existing,
        damaged: BTreeSet<Digest>,
        reserve: u64,
    ) -> Self {
        let rebase = chunks.rebase();
        SnapshotWrite {
            manifest,
            listing: Listing::new(chunks.level(), chunks.sizes()),
            chunks,
            rebase,
            existing,
            damaged,
            verifies: false,
            found_damaged: Vec::new(),
            written: BTreeSet::new(),
            new_bytes: 0,
            group: Vec::new(),
            reserve,
            step_chunks: 1,
            step_bytes: 0,
        }
    }

    /// Makes the write check the chunks that it reuses, unless it skips them. The state in memory may be their last
    /// good copy. A state that has spilled has no other copy with which to replace them.
    pub(crate) fn verify_reused_chunks(&mut self) {
        self.verifies = !self.chunks.has_spilled();
    }

    /// Sets whether the next step must make up for lost time. Only the runs of a state with layers compete with it.
    pub(crate) fn set_hurried(&mut self, is_hurried: bool) {
        self.step_chunks = if is_hurried && self.rebase.is_some() { HURRIED_CHUNKS } else { 1 };
    }

    /// Takes the errors of the chunks that could not be reused after all. The write replaces them.
    pub(crate) fn take_found_damaged(&mut self) -> Vec<SnapshotError> {
        std::mem::take(&mut self.found_damaged)
    }

    /// The last block that the snapshot covers.
    pub fn block(&self) -> BlockRef {
        self.manifest.block
    }

    /// Returns the size of the chunks that the last step has processed.
    pub(crate) fn step_bytes(&self) -> u64 {
        self.step_bytes
    }

    /// Returns the size of the chunks that it has added to the disk.
    pub(crate) fn new_bytes(&self) -> u64 {
        self.new_bytes
    }

    /// Processes the next chunks. If none is left, writes the last group and then the manifest.
    pub(super) fn step(mut self: Box<Self>, disk: &impl Disk) -> JobDone {
        self.step_bytes = 0;
        for _ in 0..self.step_chunks {
            match self.advance(disk) {
                Ok(true) => {}
                Ok(false) => return self.finish(disk).unwrap_or_else(JobDone::NotTaken),
                Err(error) => return JobDone::NotTaken(error),
            }
            // The engine must learn of the damage before the snapshot is complete.
            if !self.found_damaged.is_empty() {
                break;
            }
        }
        JobDone::ChunkWritten(self)
    }

    /// Skips unchanged chunks, or else encodes one. Returns false if none was left.
    fn advance(&mut self, disk: &impl Disk) -> Result<bool, SnapshotError> {
        let listed_before = self.manifest.chunks.len();
        for _ in 0..SKIPPED_CHUNKS_MAX {
            let Some((kept, was_read)) = try_reading(|| self.skip_unchanged(disk))? else { break };
            let digest = kept.digest();
            let bytes = self.existing.chunk_bytes(digest);
            self.list(Chunk { digest, bytes: bytes.expect("a snapshot has the chunk") })?;
            if kept.was_compared || was_read {
                break;
            }
        }
        if self.manifest.chunks.len() > listed_before {
            return Ok(true);
        }
        let Some(bytes) = try_reading(|| self.chunks.next())? else { return Ok(false) };
        self.add_chunk(disk, bytes)?;
        Ok(true)
    }

    /// Returns the next chunk if it is unchanged, and intact on the disk as far as is known. Also returns whether it
    /// was read for that.
    fn skip_unchanged(&mut self, disk: &impl Disk) -> Option<(KeptChunk, bool)> {
        let rebase = self.rebase.as_mut()?;
        // A state in memory encodes an unsettled chunk again, and reads its file only for a requested snapshot. A state
        // that has spilled could only encode it from the same file, so it verifies that instead.
        let has_spilled = self.chunks.has_spilled();
        let has = |digest| {
            let is_reusable = if has_spilled { self.existing.has(digest) } else { self.existing.is_settled(digest) };
            is_reusable && !self.damaged.contains(&digest)
        };
        let mut was_read = false;
        let mut damage = None;
        let is_intact = |digest| {
            was_read = !self.existing.is_settled(digest);
            if was_read && let Err(error) = read_chunk(disk, digest) {
                damage = Some((digest, error));
            }
            damage.is_none()
        };
        let kept = self.chunks.skip_unchanged(has, is_intact);
        if let Some((digest, error)) = damage {
            // The records may still be readable, and then replace the file.
            self.found_damaged.push(error);
            self.damaged.insert(digest);
        }
        let kept = kept?;
        rebase.keep(&kept);
        Some((kept, was_read))
    }

    /// Appends a chunk to the manifest.
    fn list(&mut self, chunk: Chunk) -> Result<(), SnapshotError> {
        let max = self.listing.chunks_max();
        if self.manifest.chunks.len() == max {
            return Err(SnapshotError::TooLarge { file: self.manifest.file(), max });
        }
        self.manifest.chunks.push(chunk);
        self.step_bytes += u64::from(chunk.bytes);
        Ok(())
    }

    fn finish(mut self, disk: &impl Disk) -> Result<JobDone, SnapshotError> {
        self.manifest.sheet_chunks = self.listing.sheet_chunks(self.manifest.chunks.len());
        write_chunks(disk, &self.group, self.reserve)?;
        write_manifest(disk, self.manifest.file(), &self.manifest)?;
        let snapshot = Snapshot::new(self.manifest);
        let replacements = self.rebase.map(Rebase::finish).unwrap_or_default();
        Ok(JobDone::Taken(snapshot, replacements))
    }

    fn add_chunk(&mut self, disk: &impl Disk, bytes: Bytes) -> Result<(), SnapshotError> {
        let chunk = Chunk::of(&bytes);
        self.list(chunk)?;
        if let Some(rebase) = &mut self.rebase {
            rebase.add(chunk.digest, &bytes);
        }
        planted::manifest_first(disk, &self.manifest);

        let mut is_reusable = self.existing.has(chunk.digest) && !self.damaged.contains(&chunk.digest);
        // The records may have come from a run or a cache, so nothing has read the file yet.
        let is_unread = self.chunks.has_spilled() && !self.existing.is_settled(chunk.digest);
        if is_reusable
            && (self.verifies || is_unread)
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
        let group_bytes: usize = self.group.iter().map(|(_, bytes)| bytes.len()).sum();
        if self.group.len() == GROUP_CHUNKS || group_bytes >= GROUP_BYTES {
            write_chunks(disk, &std::mem::take(&mut self.group), self.reserve)?;
            self.new_bytes += group_bytes as u64;
        }
        Ok(())
    }
}
