//! The files of a snapshot, and how they are read and written.
//!
//! A snapshot consists of chunks and a [`manifest`]. A chunk is a piece of the encoded state, stored in a file that is
//! named after its digest, so snapshots share the chunks that did not change between them. The manifest lists the
//! chunks. It is written last, after every chunk is synced, so a manifest on the disk implies a complete snapshot. The
//! [`inventory`] in turn lists the manifests, and [`agreed`] the snapshots that a quorum has confirmed.

pub mod agreed;
mod error;
mod existing;
pub mod inventory;
mod loading;
pub mod manifest;
pub mod packs;

use std::io::ErrorKind;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_machine::{ChunkSizes, Executor, SpillOptions, StateMachine, Volume};
use lockstep_types::{Digest, Genesis, planted};
use lockstep_wal::{Disk, remove_quarantined};

pub use error::SnapshotError;
pub(crate) use error::{disk_remedy, with_context};
pub(crate) use existing::Existing;
pub use loading::Loading;
pub(crate) use loading::load;
use manifest::{Manifest, chunk_file};

/// Everything that is needed to create, encode and restore the state of a service.
#[derive(Clone, Debug)]
pub struct MachineSpec {
    /// The genesis of the service.
    pub genesis: Genesis,
    /// The state machine.
    pub machine: Arc<dyn StateMachine>,
    /// The sizes of snapshot chunks.
    pub chunk_sizes: ChunkSizes,
    /// The volume of the snapshots, and the sizes from which a state that is loaded reads from its chunks.
    pub spill: Option<(Arc<Volume>, SpillOptions)>,
}

impl MachineSpec {
    /// Returns the state before the first block.
    pub fn initial_state(&self) -> Executor {
        Executor::with_machine(&self.genesis, Arc::clone(&self.machine))
    }
}

/// Replaces a file atomically and durably.
pub(crate) fn write_file(disk: &impl Disk, file: &str, bytes: &[u8]) -> Result<(), SnapshotError> {
    with_context("write", file, disk.replace(file, bytes))
}

/// Writes a manifest to `file` and adds it to the inventory.
pub(crate) fn write_manifest(disk: &impl Disk, file: String, manifest: &Manifest) -> Result<(), SnapshotError> {
    write_file(disk, &file, &manifest.to_file())?;
    inventory::add(disk, [file].into());
    Ok(())
}

/// Writes distinct chunks as one group, if that leaves `reserve` bytes free for the log. If space is short, quarantined
/// log segments are deleted first. An error names the first chunk.
pub(crate) fn write_chunks(disk: &impl Disk, chunks: &[(Digest, Bytes)], reserve: u64) -> Result<(), SnapshotError> {
    let files: Vec<(String, &[u8])> = chunks.iter().map(|(digest, bytes)| (chunk_file(*digest), &bytes[..])).collect();
    let Some(file) = files.first().map(|(file, _)| file.clone()) else { return Ok(()) };
    let bytes: u64 = chunks.iter().map(|(_, bytes)| bytes.len() as u64).sum();
    let needed = reserve.saturating_add(bytes);
    let mut free = disk.free();
    if free.as_ref().is_ok_and(|free| *free < needed) {
        let _ = remove_quarantined(disk);
        free = disk.free_for(needed);
    }
    match free {
        Ok(free) if free < needed => Err(SnapshotError::NoSpace { file, free, reserve }),
        Ok(_) => with_context("write", &file, disk.replace_all(&files)),
        Err(source) => Err(SnapshotError::Disk { action: "check the free space for", file, source }),
    }
}

/// Reads and verifies a chunk. A failed read is retried once from the device, because an error makes the chunk count as
/// damaged and can cost the replica its state.
pub(crate) fn read_chunk(disk: &impl Disk, digest: Digest) -> Result<Bytes, SnapshotError> {
    read_verified(disk, &chunk_file(digest), digest).or_else(|_| read_chunk_uncached(disk, digest))
}

/// Reads and verifies a chunk, bypassing the page cache.
pub(crate) fn read_chunk_uncached(disk: &impl Disk, digest: Digest) -> Result<Bytes, SnapshotError> {
    let file = chunk_file(digest);
    match disk.drop_cache(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(SnapshotError::Missing { file }),
        dropped => with_context("drop the cache of", &file, dropped)?,
    }
    read_verified(disk, &file, digest)
}

fn read_verified(disk: &impl Disk, file: &str, digest: Digest) -> Result<Bytes, SnapshotError> {
    let bytes = with_context("read", file, disk.read(file)).map(Bytes::from)?;
    if Digest::of(&bytes) != digest && !planted!("chunk-unchecked") {
        return Err(SnapshotError::Damaged { file: file.to_owned() });
    }
    Ok(bytes)
}
