//! Slow disk work that runs off the consensus thread.
//!
//! A component describes the work as a [`Job`], which owns all the data that it needs. The host takes it from
//! [`Output::jobs`](crate::Output::jobs), calls [`Job::run`] and returns the [`JobDone`] to the engine. Jobs run one at
//! a time and in order. Components rely on that: for example, a sweep cannot remove a chunk that an earlier job is yet
//! to read. The exception is the round reservation, which the host runs on the log's thread because log writes may wait
//! for it.
//!
//! Long tasks are split into steps of a few chunks at most. Each step returns the remaining work, which the component
//! submits as a new job. A peer that waits for a chunk is therefore not delayed by a whole snapshot.

mod repair;
mod scrub;
mod sweep;
mod write;

use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use lockstep_machine::{Checkpoint, Compacted, Compaction, Executor, Replacement, WarmUp, try_reading};
use lockstep_types::{Block, Digest, Slot};
use lockstep_wal::{Disk, WalId};
use thiserror::Error;

use crate::divergence::DisputeNote;
use crate::fence::{self, Fence};
use crate::log::copies::{self, BlockCopy, BlockId};
use crate::log::index::{self, Indexing};
use crate::log::recovery::RecoveryTarget;
use crate::log::reservation::{self, Rounds};
use crate::parallel::join;
use crate::rollback::lost_blocks::file::LostBlocksFile;
use crate::rollback::{lost_blocks, origin};
use crate::snapshot_files::manifest::{Manifest, Snapshot};
use crate::snapshot_files::{
    Loading, MachineSpec, SnapshotError, disk_remedy, load, packs, read_chunk, with_context, write_chunks,
    write_manifest,
};
use crate::spill::checkpoint;

pub use crate::spill::checkpoint::CheckpointWrite;
pub use repair::{ChunkRepair, RepairOutcome};
pub use scrub::{BlockCheck, Check, CheckFailure, CheckTarget, Checked};
pub use sweep::{Retained, Sweep, Swept};
pub use write::SnapshotWrite;

/// A unit of disk work.
#[derive(Debug)]
pub enum Job {
    /// Encodes the next chunk of a snapshot, or writes its manifest after the last chunk.
    Write(Box<SnapshotWrite>),
    /// Reads a chunk for a peer.
    ReadChunk {
        /// The peer.
        to: Slot,
        /// The chunk's digest.
        digest: Digest,
    },
    /// Writes a group of chunks that peers sent.
    StoreChunks {
        /// The chunks with their verified digests.
        chunks: Vec<(Digest, Bytes)>,
        /// The bytes that must stay free on the disk.
        reserve: u64,
        /// The snapshot that they belong to.
        loading: Box<Loading>,
        /// The number of its chunks to load meanwhile. They are already on the disk.
        loadable: usize,
    },
    /// Loads the rest of a fetched snapshot whose chunks are all on the disk. If it is valid, removes a fence that it
    /// supersedes and writes the manifest.
    Install(Box<Loading>),
    /// Frees memory, such as what a failed fetch has loaded, which takes seconds for a large state.
    Discard(Box<dyn Garbage>),
    /// Performs one step of a compaction of this level.
    Compact(usize, Box<Compaction>),
    /// Performs one step of reading the state into memory.
    WarmUp(Box<WarmUp>),
    /// Removes the packs that no state reads any longer.
    RemovePacks(Vec<u64>),
    /// Writes the checkpoint, or removes it if `None`.
    UpdateCheckpoint(Option<Box<CheckpointWrite>>),
    /// Opens the checkpoint for a replica that has lost its state.
    ReopenCheckpoint(Box<MachineSpec>),
    /// Performs one step of writing the index of a log segment.
    Index(Box<Indexing>),
    /// Removes the indexes of these log segments.
    RemoveIndexes(Vec<u64>),
    /// Loads a local snapshot to rebuild or restore the state.
    Load(Box<Manifest>, Box<MachineSpec>),
    /// Writes a manifest that serves only as the log base.
    StoreBase(Box<Manifest>),
    /// Reads a file, or a part of it, for the scrubber.
    Check(WalId, Box<Check>),
    /// Reads these chunks, to find the damaged ones.
    Verify(Vec<Digest>),
    /// Performs one step of repairing damaged chunks.
    Repair(Box<ChunkRepair>),
    /// Writes a peer's copy in the place of a damaged chunk.
    ReplaceChunk {
        /// The verified digest.
        digest: Digest,
        /// The chunk.
        bytes: Bytes,
        /// The bytes that must stay free on the disk.
        reserve: u64,
    },
    /// Reads some of the blocks of a damaged segment, to find those that are lost.
    CheckBlocks(BlockCheck),
    /// Writes a peer's copy of a lost block.
    StoreBlock(Box<BlockCopy>),
    /// Removes the copies of these blocks.
    RemoveBlockCopies(Vec<BlockId>),
    /// Performs one step of removing unused snapshot files.
    Sweep(Sweep),
    /// Writes the fence file, or removes it if `None`.
    UpdateFence(Option<Fence>),
    /// Removes the recovery target and the quarantined log segments.
    FinishRecovery,
    /// Writes the round reservation.
    ReserveRounds(Rounds),
    /// Writes the note of a dispute about a snapshot, or removes it if `None`.
    UpdateDisputeNote(Option<DisputeNote>),
    /// Records that the data directory no longer counts as a copy.
    RecordOrigin,
    /// Writes a file with lost blocks, if there is one, and lists all such files.
    UpdateLostBlocks(Option<Arc<LostBlocksFile>>),
}

/// A value that is only there to be dropped.
pub trait Garbage: fmt::Debug + Send {}

impl<T: fmt::Debug + Send> Garbage for T {}

/// The result of a [`Job`].
#[derive(Debug)]
pub enum JobDone {
    /// One chunk of a snapshot has been processed, and there is more to write.
    ChunkWritten(Box<SnapshotWrite>),
    /// A snapshot is completely on the disk. A state that has layers takes it in place of the older ones.
    Taken(Arc<Snapshot>, Vec<Replacement>),
    /// Writing a snapshot failed. A sweep removes the chunks that were already written.
    NotTaken(SnapshotError),
    /// The result of reading a chunk for a peer.
    ChunkRead {
        /// The peer.
        to: Slot,
        /// The chunk's digest.
        digest: Digest,
        /// The chunk.
        bytes: Result<Bytes, SnapshotError>,
    },
    /// The result of writing the chunks that peers sent.
    ChunksStored(Vec<Digest>, Box<Loading>, Result<(), SnapshotError>),
    /// A fetched snapshot is durable. The executor holds its state.
    Installed(Arc<Snapshot>, Box<Executor>),
    /// A fetched snapshot could not be installed.
    NotInstalled(SnapshotError),
    /// The memory or the files are gone.
    Discarded,
    /// A step of writing an index has ended, and these remain.
    Indexed(Option<Box<Indexing>>),
    /// The result of a step of the compaction of this level.
    Compacted(usize, Result<Compacted, FileError>),
    /// The result of a step of the warm-up. It is `None` if a file has failed, which the volume reports.
    WarmedUp(Option<Box<WarmUp>>),
    /// The result of removing these packs.
    PacksRemoved(Vec<u64>, Result<(), FileError>),
    /// The result of writing or removing the checkpoint, with the one that is now on the disk.
    CheckpointUpdated(Result<Option<Checkpoint>, FileError>),
    /// The state of the checkpoint, unless that cannot be read.
    CheckpointReopened(Option<Box<Executor>>),
    /// The result of loading a local snapshot.
    Loaded(Box<Manifest>, Result<Box<Executor>, SnapshotError>),
    /// The result of writing a manifest as the log base.
    BaseStored(Arc<Snapshot>, Result<(), SnapshotError>),
    /// The result of a scrubbing step.
    Checked(CheckTarget, Result<Checked, CheckFailure>),
    /// One error for each chunk that a verification step has found damaged.
    Verified(Vec<SnapshotError>),
    /// A repair has more steps.
    Repairing(Box<ChunkRepair>),
    /// A repair has ended.
    Repaired(RepairOutcome),
    /// The result of writing a peer's copy of this chunk.
    ChunkReplaced(Digest, Result<(), SnapshotError>),
    /// The lost blocks that a step has found, and the remaining steps.
    BlocksChecked(Vec<BlockId>, Option<BlockCheck>),
    /// The result of writing a peer's copy of this block.
    BlockStored(Block, Result<(), FileError>),
    /// The result of a sweep step.
    Swept(Swept),
    /// The result of writing or removing the fence file.
    FenceUpdated(Result<(), FileError>),
    /// The result of cleaning up after log recovery.
    RecoveryFinished(Result<(), FileError>),
    /// The result of writing the round reservation.
    RoundsReserved(Result<(), FileError>),
    /// The origin or the note of a dispute is updated. A replica can do without either, so a failure is ignored.
    OptionalFileUpdated,
    /// The names of the files with lost blocks.
    LostBlocksUpdated(Result<Vec<String>, FileError>),
}

/// A failed update of a file that is not part of a snapshot. The engine retries it.
#[derive(Debug, Error)]
#[error("failed to {action} {file}: {source}; {}; the replica keeps retrying", disk_remedy(.source))]
pub struct FileError {
    action: &'static str,
    file: &'static str,
    source: io::Error,
}

impl Job {
    /// Runs the job. This blocks on the disk.
    pub fn run(self, disk: &impl Disk) -> JobDone {
        let failed_to = |action, file| move |source| FileError { action, file, source };
        match self {
            Job::Write(write) => write.step(disk),
            Job::ReadChunk { to, digest } => JobDone::ChunkRead { to, digest, bytes: read_chunk(disk, digest) },
            Job::StoreChunks { chunks, reserve, mut loading, loadable } => {
                let store = || write_chunks(disk, &chunks, reserve);
                let load_earlier = || loading.advance(disk, loadable);
                // A failure to load is ignored here. The installation tries that chunk again, and reports the error.
                let (stored, _) = join(disk, store, load_earlier);
                if stored.is_ok() {
                    loading.hold(&chunks);
                }
                let digests = chunks.into_iter().map(|(digest, _)| digest).collect();
                JobDone::ChunksStored(digests, loading, stored)
            }
            Job::Install(loading) => install(disk, *loading).unwrap_or_else(JobDone::NotInstalled),
            Job::Discard(_) => JobDone::Discarded,
            Job::Compact(level, compaction) => {
                let compacted = try_reading(|| compaction.step()).unwrap_or_else(|fault| Err(io::Error::other(fault)));
                JobDone::Compacted(level, compacted.map_err(failed_to("write", "a run of the state")))
            }
            Job::WarmUp(mut warm_up) => {
                let stepped = try_reading(|| warm_up.step());
                JobDone::WarmedUp(stepped.is_ok().then_some(warm_up))
            }
            Job::RemovePacks(packs) => {
                let removed = packs::remove(disk, &packs).map_err(failed_to("remove", "old runs of the state"));
                JobDone::PacksRemoved(packs, removed)
            }
            Job::UpdateCheckpoint(write) => JobDone::CheckpointUpdated(match write {
                Some(write) => write.run(disk).map_err(failed_to("write", checkpoint::FILE)),
                None => checkpoint::remove(disk).map(|()| None).map_err(failed_to("remove", checkpoint::FILE)),
            }),
            Job::ReopenCheckpoint(spec) => JobDone::CheckpointReopened(checkpoint::reopen(disk, &spec).map(Box::new)),
            Job::Index(indexing) => JobDone::Indexed(indexing.step(disk)),
            Job::RemoveIndexes(segments) => {
                index::remove(disk, &segments);
                JobDone::Discarded
            }
            Job::Load(manifest, spec) => {
                let loaded = load(disk, &manifest, &spec).map(Box::new);
                JobDone::Loaded(manifest, loaded)
            }
            Job::StoreBase(manifest) => {
                let stored = write_manifest(disk, manifest.base_file(), &manifest);
                JobDone::BaseStored(Snapshot::new(*manifest), stored)
            }
            Job::Check(id, check) => JobDone::Checked(check.target(), check.run(disk, &id)),
            Job::Verify(chunks) => JobDone::Verified(verify(disk, &chunks)),
            Job::Repair(repair) => repair.step(disk),
            Job::ReplaceChunk { digest, bytes, reserve } => {
                JobDone::ChunkReplaced(digest, write_chunks(disk, &[(digest, bytes)], reserve))
            }
            Job::CheckBlocks(check) => check.step(disk),
            Job::StoreBlock(copy) => {
                let stored = copy.store(disk).map_err(failed_to("write", "the copy of a lost block"));
                JobDone::BlockStored(copy.block, stored)
            }
            Job::RemoveBlockCopies(blocks) => {
                copies::remove(disk, &blocks);
                JobDone::Discarded
            }
            Job::Sweep(sweep) => JobDone::Swept(sweep.run(disk)),
            Job::UpdateFence(Some(fence)) => {
                JobDone::FenceUpdated(fence.store(disk).map_err(failed_to("write", fence::FILE)))
            }
            Job::UpdateFence(None) => {
                JobDone::FenceUpdated(Fence::remove(disk).map_err(failed_to("remove", fence::FILE)))
            }
            Job::FinishRecovery => JobDone::RecoveryFinished(
                RecoveryTarget::finish(disk).map_err(failed_to("remove", "the files of log recovery")),
            ),
            Job::UpdateDisputeNote(note) => {
                let _ = DisputeNote::update(disk, note);
                JobDone::OptionalFileUpdated
            }
            Job::RecordOrigin => {
                let _ = origin::record(disk);
                JobDone::OptionalFileUpdated
            }
            Job::UpdateLostBlocks(file) => {
                let files = lost_blocks::file::update(disk, file.as_deref());
                JobDone::LostBlocksUpdated(files.map_err(failed_to("write or list", "the files with lost blocks")))
            }
            Job::ReserveRounds(reservation) => {
                JobDone::RoundsReserved(reservation.store(disk).map_err(failed_to("write", reservation::FILE)))
            }
        }
    }
}

fn install(disk: &impl Disk, loading: Loading) -> Result<JobDone, SnapshotError> {
    let manifest = Manifest::clone(loading.manifest());
    let executor = loading.finish(disk)?;
    // The fence must go before the log can depend on this snapshot, because startup ignores snapshots at or above it.
    let keeps_fence = matches!(Fence::load(disk), Ok(Some(fence)) if manifest.block.height < fence.block);
    if !keeps_fence {
        with_context("remove", fence::FILE, Fence::remove(disk))?;
    }
    write_manifest(disk, manifest.file(), &manifest)?;
    Ok(JobDone::Installed(Snapshot::new(manifest), Box::new(executor)))
}

/// Returns an error for each chunk that is corrupt or missing.
fn verify(disk: &impl Disk, chunks: &[Digest]) -> Vec<SnapshotError> {
    let error_of = |chunk: &Digest| match read_chunk(disk, *chunk) {
        // The whole device may be failing temporarily. The scrubber, which retries later, decides such cases.
        Err(SnapshotError::Disk { source, .. }) if source.kind() != io::ErrorKind::NotFound => None,
        read => read.err(),
    };
    chunks.iter().filter_map(error_of).collect()
}

#[cfg(test)]
mod tests;
