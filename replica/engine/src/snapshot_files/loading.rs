//! Restores the state from the chunks on the disk, at once or while they are still being fetched.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_machine::{Executor, FileId, KnownBase, RestoreError, Restoring, Scratch, Volume, try_reading};
use lockstep_types::Digest;
use lockstep_wal::Disk;

use super::manifest::{Chunk, Manifest};
use super::{Existing, MachineSpec, SnapshotError, read_chunk};
use crate::parallel::read_ahead;

/// The most chunks that wait in memory for those before them. Further ones are read back from the disk.
const HELD_CHUNKS_MAX: usize = 24;

/// A snapshot whose first chunks have been loaded.
#[derive(Debug)]
pub struct Loading {
    manifest: Arc<Manifest>,
    restoring: Restoring,
    loaded: usize,
    /// Verified chunks that have just been written, and are yet to be loaded.
    held: BTreeMap<Digest, Bytes>,
    /// The volume of a known base, and its snapshots. The settled chunks that are in use there are probably skipped.
    known: Option<(Arc<Volume>, Existing)>,
}

impl Loading {
    pub(crate) fn new(manifest: Arc<Manifest>, spec: &MachineSpec) -> Self {
        let restoring = Restoring::with_machine(&spec.genesis, Arc::clone(&spec.machine), spec.chunk_sizes);
        let restoring = match &spec.spill {
            Some((volume, options)) => restoring.spilling(volume, options, manifest.bytes()),
            None => restoring,
        };
        Loading { manifest, restoring, loaded: 0, held: BTreeMap::new(), known: None }
    }

    /// Starts to load an agreed snapshot without reading the chunks that it shares with the base of a healthy state.
    pub(crate) fn knowing(manifest: Arc<Manifest>, spec: &MachineSpec, base: KnownBase, existing: Existing) -> Self {
        let loading = Loading::new(manifest, spec);
        let known = spec.spill.as_ref().map(|(volume, _)| (Arc::clone(volume), existing));
        Loading { restoring: loading.restoring.knowing(base), known, ..loading }
    }

    /// Starts to load a snapshot from a directory that must not be written to.
    pub(crate) fn with_scratch(manifest: &Manifest, spec: &MachineSpec, scratch: Option<&Scratch>) -> Self {
        let loading = Loading::new(Arc::new(manifest.clone()), spec);
        let Some(scratch) = scratch else { return loading };
        Loading { restoring: loading.restoring.with_scratch(scratch, manifest.bytes()), ..loading }
    }

    pub(crate) fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    /// Returns whether it takes indexes from the present state.
    pub(crate) fn relies_on_state(&self) -> bool {
        self.known.is_some()
    }

    /// Returns the chunks that have not been loaded.
    pub(crate) fn remaining(&self) -> &[Chunk] {
        &self.manifest.chunks[self.loaded..]
    }

    /// Keeps chunks that a transfer has verified and written, so that loading them needs neither a read nor a hash.
    pub(crate) fn hold(&mut self, chunks: &[(Digest, Bytes)]) {
        let room = HELD_CHUNKS_MAX - self.held.len();
        self.held.extend(chunks.iter().take(room).cloned());
    }

    /// Loads up to `count` more chunks. After an error, the next call starts with the chunk that failed.
    pub(crate) fn advance(&mut self, disk: &impl Disk, count: usize) -> Result<(), SnapshotError> {
        self.advance_with(disk, count, |digest| read_chunk(disk, digest))
    }

    /// Like [`Loading::advance`], for chunks that `read` finds elsewhere.
    pub(crate) fn advance_with(
        &mut self,
        disk: &impl Disk,
        count: usize,
        read: impl Fn(Digest) -> Result<Bytes, SnapshotError> + Sync,
    ) -> Result<(), SnapshotError> {
        let remaining = &self.manifest.chunks[self.loaded..];
        let next_chunks = &remaining[..count.min(remaining.len())];
        let held = BTreeMap::from_iter(next_chunks.iter().filter_map(|chunk| self.held.remove_entry(&chunk.digest)));
        let read = |chunk: &Chunk| match held.get(&chunk.digest) {
            Some(bytes) => Ok(bytes.clone()),
            None => read(chunk.digest),
        };
        let may_be_known = |digest| {
            let Some((volume, existing)) = &self.known else { return false };
            volume.is_in_use(FileId::Chunk(digest)) && existing.is_settled(digest)
        };
        let read_unless_known = |chunk: &Chunk| if may_be_known(chunk.digest) { None } else { Some(read(chunk)) };
        read_ahead(disk, next_chunks, read_unless_known, |early_read| {
            let chunk = self.manifest.chunks[self.loaded];
            let is_skipped =
                early_read.is_none() && try_reading(|| self.restoring.skip_known(chunk.digest, chunk.bytes))?;
            if !is_skipped {
                let bytes = early_read.unwrap_or_else(|| read(&chunk))?;
                let added = self.restoring.verified_chunk(chunk.digest, &bytes);
                added.map_err(|error| restore_error(&self.manifest, error))?;
            }
            self.loaded += 1;
            Ok(())
        })
    }

    /// Loads the remaining chunks, and verifies the state against the manifest.
    pub(crate) fn finish(mut self, disk: &impl Disk) -> Result<Executor, SnapshotError> {
        self.advance(disk, usize::MAX)?;
        let Loading { manifest, restoring, .. } = self;
        let restored = try_reading(|| restoring.finish())?;
        let executor = restored.map_err(|error| restore_error(&manifest, error))?;
        if executor.applied() != manifest.block.height || executor.digest() != manifest.digest {
            return Err(SnapshotError::StateMismatch { snapshot: manifest.reference() });
        }
        Ok(executor)
    }
}

/// Loads a whole snapshot.
pub(crate) fn load(disk: &impl Disk, manifest: &Manifest, spec: &MachineSpec) -> Result<Executor, SnapshotError> {
    Loading::new(Arc::new(manifest.clone()), spec).finish(disk)
}

fn restore_error(manifest: &Manifest, source: RestoreError) -> SnapshotError {
    let snapshot = manifest.reference();
    match source.newer_version() {
        Some((found, known)) => SnapshotError::Newer { file: snapshot.to_string(), found, known },
        None => SnapshotError::Restore { snapshot, source: Box::new(source) },
    }
}
