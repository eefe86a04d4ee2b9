//! Work on snapshots that takes long: reading, writing and loading chunks. The engine hands it out in
//! [`Output::jobs`](crate::Output), its host runs it beside the core thread, one job after the other, and brings back
//! [`Event::Job`](crate::Event).
//!
//! A job writes at most one chunk, so that writing a big snapshot never keeps a peer that needs a chunk waiting. Order on
//! disk: chunks, each synced, then the manifest that names them. So a manifest that is there is whole.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_machine::{ChunkSizes, Chunks, Executor, Restoring, StateMachine};
use lockstep_types::{BlockRef, Digest, Genesis, Slot, SnapshotRef};
use lockstep_wal::{Disk, WalId, forget_damaged};
use thiserror::Error;

use crate::damage::Damage;
use crate::divergence::fence::{self, Fence};
use crate::log::owed::Owed;
use crate::log::rounds::{self, Rounds};
use crate::scrubbing::{Check, Checked, Place, Rotten};

use super::inventory;
use super::manifest::{CHUNKS_MAX, Chunk, Manifest, Snapshot, chunk_digest, chunk_file};
use super::mending::Mending;
use super::sweep::{Sweep, Swept};
use super::verifying::verify;

/// Why a snapshot cannot be written, read or loaded. The replica goes on without it.
#[derive(Debug, Error)]
pub enum SnapshotError {
    /// The disk refuses.
    #[error("failed to {action} {file}: {source}; {}", way_out(.source))]
    Disk {
        /// What was tried.
        action: &'static str,
        /// On which file.
        file: String,
        /// What the disk said.
        source: io::Error,
    },
    /// The state is too large.
    #[error(
        "{file} would name more than {max} chunks: the state is too large for snapshots, and the log is not cut; remove keys"
    )]
    TooLarge {
        /// The manifest's file.
        file: String,
        /// Chunks that a manifest may name.
        max: usize,
    },
    /// What is left of the disk is the log's.
    #[error(
        "{file} is not written: {free} bytes are free on the disk, of which {reserve} are kept for the log; \
         free space or grow the volume, the next snapshot is tried anyway"
    )]
    NoRoom {
        /// The file.
        file: String,
        /// Bytes that are free.
        free: u64,
        /// Bytes that must be left.
        reserve: u64,
    },
    /// A file is not what its name says.
    #[error("{file} is damaged: its bytes have another digest")]
    Damaged {
        /// The file.
        file: String,
    },
    /// A manifest that was written is not there.
    #[error("{file} is missing; the next snapshot takes its place, and is asked for")]
    Missing {
        /// The file.
        file: String,
    },
    /// The manifest does not decode, or belongs elsewhere.
    #[error("{file} is no manifest of this service: {why}")]
    Manifest {
        /// The file.
        file: String,
        /// What is wrong with it.
        why: String,
    },
    /// A later release wrote it. That is no damage: fetched again, it would be the same.
    #[error(
        "{file} has format version {found}, and this release reads up to {known}; the replica stops and keeps its data: \
         run the release that wrote it, or a newer one"
    )]
    Newer {
        /// The file; of a chunk, the snapshot that it is part of.
        file: String,
        /// Its version.
        found: u16,
        /// The newest version that is known.
        known: u16,
    },
    /// The chunks do not make a state.
    #[error("{snapshot} makes no state: {source}")]
    State {
        /// The snapshot.
        snapshot: SnapshotRef,
        /// What is wrong with it.
        source: Box<lockstep_machine::RestoreError>,
    },
    /// The state machine is unknown.
    #[error(transparent)]
    Machine(#[from] lockstep_machine::MachineError),
    /// The state is not the one that the manifest promises.
    #[error("{snapshot} holds another state than its manifest says")]
    OtherState {
        /// The snapshot.
        snapshot: SnapshotRef,
    },
}

/// What to do about a disk that refuses.
fn way_out(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "free space or grow the volume, the next snapshot is tried anyway"
        }
        _ => "look for disk errors in the kernel log, the next snapshot is tried anyway",
    }
}

impl SnapshotError {
    /// Whether the state that the chunks hold is not the one that the manifest names.
    pub(super) fn is_of_contents(&self) -> bool {
        match self {
            SnapshotError::Damaged { .. }
            | SnapshotError::State { .. }
            | SnapshotError::OtherState { .. }
            | SnapshotError::Manifest { .. } => true,
            SnapshotError::Disk { .. }
            | SnapshotError::Missing { .. }
            | SnapshotError::NoRoom { .. }
            | SnapshotError::TooLarge { .. }
            | SnapshotError::Newer { .. }
            | SnapshotError::Machine(_) => false,
        }
    }

    /// The chunk whose file is not what its name says, or cannot be read.
    pub(crate) fn damaged(&self) -> Option<Digest> {
        chunk_digest(&self.damage()?.file)
    }

    /// What is wrong with which file, where this is the outcome of reading one.
    pub(super) fn damage(&self) -> Option<Damage> {
        match self {
            SnapshotError::Damaged { file } => Some(Damage::new(file, "its bytes have another digest")),
            SnapshotError::Disk { file, source, .. } => Some(Damage::unread(file, source)),
            SnapshotError::Missing { file } => Some(Damage::missing(file)),
            SnapshotError::Manifest { file, why } => Some(Damage::new(file, why)),
            SnapshotError::TooLarge { .. }
            | SnapshotError::NoRoom { .. }
            | SnapshotError::Newer { .. }
            | SnapshotError::State { .. }
            | SnapshotError::Machine(_)
            | SnapshotError::OtherState { .. } => None,
        }
    }
}

/// What every state of a service begins with.
#[derive(Clone, Debug)]
pub struct Origin {
    /// Its genesis.
    pub genesis: Genesis,
    /// The code of its state machine.
    pub machine: Arc<dyn StateMachine>,
    /// How its snapshots are cut.
    pub chunks: ChunkSizes,
}

impl Origin {
    /// The state before the first block.
    pub fn executor(&self) -> Executor {
        Executor::with_machine(&self.genesis, Arc::clone(&self.machine))
    }
}

/// Something to do on the disk.
#[derive(Debug)]
pub enum Job {
    /// Write the next chunk of a snapshot, or its manifest.
    Write(Box<Writing>),
    /// Look at the next chunk of the state, and write it if it is a damaged one.
    Mend(Box<Mending>),
    /// Read a chunk for a peer.
    Read {
        /// Who asked.
        to: Slot,
        /// Its digest.
        digest: Digest,
    },
    /// Write a chunk that a peer sent.
    Store {
        /// Digest of the bytes, as checked.
        digest: Digest,
        /// The chunk.
        bytes: Bytes,
        /// Bytes of the disk that must be left free.
        reserve: u64,
    },
    /// Load a snapshot whose chunks are all there, and write its manifest if it holds.
    /// A fence goes: the state that it stood before is replaced.
    Install(Arc<Manifest>, Box<Origin>),
    /// Load a snapshot that is kept, for a state that is built anew.
    Load(Box<Manifest>, Box<Origin>),
    /// Write the manifest of a snapshot that the log is to begin with.
    Anchor(Box<Manifest>),
    /// Put a fence up, or take it away.
    Fence(Option<Fence>),
    /// Remove some of what belongs to no snapshot that is kept.
    Sweep(Sweep),
    /// Remove what was kept of a damaged log, and of what it had promised: all of that is in the log again.
    Settle,
    /// Write down in which rounds this replica may speak.
    Note(Rounds),
    /// Read a file that nobody needs now, or a part of it.
    Check(WalId, Box<Check>),
    /// Read chunks that the start did not load.
    Verify {
        /// These.
        now: Vec<Digest>,
        /// What is left for later jobs.
        rest: Vec<Chunk>,
    },
}

/// A snapshot that is being written.
#[derive(Debug)]
pub struct Writing {
    /// What is written so far.
    manifest: Manifest,
    chunks: Chunks,
    /// Snapshots on the disk, whose chunks need not be written again.
    older: Vec<Arc<Snapshot>>,
    /// Chunks of theirs that must.
    damaged: BTreeSet<Digest>,
    /// Chunks written so far.
    written: BTreeSet<Digest>,
    /// Bytes of the disk that must be left free.
    reserve: u64,
}

impl Writing {
    /// The snapshot of `chunks`, to be written beside `older` ones, of whose chunks these are `damaged`. Bytes of the disk that
    /// must be left free: `reserve`.
    pub fn new(
        manifest: Manifest,
        chunks: Chunks,
        older: Vec<Arc<Snapshot>>,
        damaged: BTreeSet<Digest>,
        reserve: u64,
    ) -> Self {
        Writing { manifest, chunks, older, damaged, written: BTreeSet::new(), reserve }
    }

    /// Whether a chunk has to be written, as the next one.
    fn lacks(&mut self, chunk: Digest) -> bool {
        let there = self.older.iter().any(|snapshot| snapshot.has(chunk)) && !self.damaged.contains(&chunk);
        !there && self.written.insert(chunk)
    }

    /// The block whose state it is.
    pub fn block(&self) -> BlockRef {
        self.manifest.block
    }

    /// The files of what was written so far.
    pub fn files(&self) -> impl Iterator<Item = String> {
        self.manifest.chunks.iter().map(|chunk| chunk_file(chunk.digest))
    }
}

/// What became of a [`Job`].
#[derive(Debug)]
pub enum JobDone {
    /// A chunk is on the disk; there is more to write.
    Wrote(Box<Writing>),
    /// The whole snapshot is on the disk.
    Taken(Arc<Snapshot>),
    /// It could not be written; what was written of it is swept away.
    NotTaken(SnapshotError),
    /// There is more of the state to look at.
    Mending(Box<Mending>),
    /// Damaged chunks were looked for.
    Mended {
        /// These are whole again.
        mended: BTreeSet<Digest>,
        /// The state has these, and the disk did not take them.
        unwritten: BTreeSet<Digest>,
    },
    /// What a peer asked for; none if it could not be read.
    Read {
        /// Who asked.
        to: Slot,
        /// Digest of what it asked for.
        digest: Digest,
        /// The bytes.
        bytes: Result<Bytes, SnapshotError>,
    },
    /// A peer's chunk is on the disk, or is not.
    Stored(Digest, Result<(), SnapshotError>),
    /// A snapshot of a peer is durable: its state.
    Installed(Arc<Snapshot>, Box<Executor>),
    /// It is not.
    NotInstalled(SnapshotError),
    /// A snapshot that is kept was loaded, or cannot be.
    Loaded(Box<Manifest>, Result<Box<Executor>, SnapshotError>),
    /// A manifest that the log is to begin with is on the disk, or is not.
    Anchored(Arc<Snapshot>, Result<(), SnapshotError>),
    /// The fence is up, or away, or neither.
    Fenced(Result<(), SnapshotError>),
    /// A step of a sweep is done.
    Swept(Swept),
    /// What was damaged is forgotten, or not yet.
    Settled(Result<(), SnapshotError>),
    /// These rounds are noted, or not yet.
    Noted(Result<(), SnapshotError>),
    /// That is as it was written, or not.
    Checked(Place, Result<Checked, Rotten>),
    /// Some chunks were read.
    Verified {
        /// What is wrong with them.
        damaged: Vec<SnapshotError>,
        /// Those that were not read yet.
        rest: Vec<Chunk>,
    },
}

impl Job {
    /// Does it.
    pub fn run(self, disk: &impl Disk) -> JobDone {
        match self {
            Job::Write(writing) => write_next(writing, disk),
            Job::Mend(mending) => mending.next(disk),
            Job::Read { to, digest } => {
                JobDone::Read { to, digest, bytes: read_twice(disk, &chunk_file(digest), digest) }
            }
            Job::Store { digest, bytes, reserve } => {
                JobDone::Stored(digest, store_beside_log(disk, chunk_file(digest), &bytes, reserve))
            }
            Job::Install(manifest, origin) => match install(&manifest, &origin, disk) {
                Ok(executor) => JobDone::Installed(Snapshot::new(Arc::unwrap_or_clone(manifest)), Box::new(executor)),
                Err(error) => JobDone::NotInstalled(error),
            },
            Job::Load(manifest, origin) => {
                let loaded = load(&manifest, &origin, disk).map(Box::new);
                JobDone::Loaded(manifest, loaded)
            }
            Job::Anchor(manifest) => {
                let stored = store_manifest(disk, manifest.beginning_file(), &manifest);
                JobDone::Anchored(Snapshot::new(*manifest), stored)
            }
            Job::Fence(Some(fence)) => JobDone::Fenced(tried("write", fence::FILE, fence.store(disk))),
            Job::Fence(None) => JobDone::Fenced(tried("remove", fence::FILE, Fence::remove(disk))),
            Job::Sweep(sweep) => JobDone::Swept(sweep.run(disk)),
            Job::Settle => JobDone::Settled(tried("remove", "what was damaged", Owed::settle(disk))),
            Job::Note(rounds) => JobDone::Noted(tried("write", rounds::FILE, rounds.store(disk))),
            Job::Verify { now, rest } => JobDone::Verified { damaged: verify(&now, disk), rest },
            Job::Check(id, check) => {
                let (place, checked) = check.run(disk, &id);
                JobDone::Checked(place, checked)
            }
        }
    }
}

fn write_next(mut writing: Box<Writing>, disk: &impl Disk) -> JobDone {
    let written = match writing.chunks.next() {
        Some(_) if writing.manifest.chunks.len() == CHUNKS_MAX => {
            Err(SnapshotError::TooLarge { file: writing.manifest.file(), max: CHUNKS_MAX })
        }
        Some(bytes) => {
            let chunk = Chunk::of(&bytes);
            writing.manifest.chunks.push(chunk);
            if lockstep_types::planted!("manifest-first") {
                let _ = store(disk, &writing.manifest.file(), &writing.manifest.encode());
            }
            match writing.lacks(chunk.digest) {
                true => store_beside_log(disk, chunk_file(chunk.digest), &bytes, writing.reserve),
                false => Ok(()),
            }
        }
        None => {
            let manifest = writing.manifest;
            return match store_manifest(disk, manifest.file(), &manifest) {
                Ok(()) => JobDone::Taken(Snapshot::new(manifest)),
                Err(error) => JobDone::NotTaken(error),
            };
        }
    };
    match written {
        Ok(()) => JobDone::Wrote(writing),
        Err(error) => JobDone::NotTaken(error),
    }
}

/// What the disk said, with what was tried on which file.
pub(super) fn tried<T>(action: &'static str, file: &str, done: io::Result<T>) -> Result<T, SnapshotError> {
    done.map_err(|source| SnapshotError::Disk { action, file: file.to_owned(), source })
}

fn install(manifest: &Manifest, origin: &Origin, disk: &impl Disk) -> Result<Executor, SnapshotError> {
    let executor = load(manifest, origin, disk)?;
    // Before the log may rest on this snapshot: behind the fence it would not be believed.
    let behind = Fence::load(disk).ok().flatten().is_none_or(|fence| manifest.block.height >= fence.block);
    if behind {
        tried("remove", fence::FILE, Fence::remove(disk))?;
    }
    store_manifest(disk, manifest.file(), manifest)?;
    Ok(executor)
}

/// Builds the state from chunks on the disk, and checks all of it.
pub(crate) fn load(manifest: &Manifest, origin: &Origin, disk: &impl Disk) -> Result<Executor, SnapshotError> {
    let snapshot = manifest.reference();
    let no_state = |source: lockstep_machine::RestoreError| match source.newer_version() {
        Some((found, known)) => SnapshotError::Newer { file: snapshot.to_string(), found, known },
        None => SnapshotError::State { snapshot, source: Box::new(source) },
    };
    let mut restoring = Restoring::with_machine(&origin.genesis, Arc::clone(&origin.machine), origin.chunks);
    for chunk in &manifest.chunks {
        let file = chunk_file(chunk.digest);
        restoring.chunk(read_twice(disk, &file, chunk.digest)?).map_err(no_state)?;
    }
    let executor = restoring.finish().map_err(no_state)?;
    if executor.applied() != manifest.block.height || executor.digest() != manifest.digest {
        return Err(SnapshotError::OtherState { snapshot });
    }
    Ok(executor)
}

pub(crate) fn store(disk: &impl Disk, file: &str, bytes: &[u8]) -> Result<(), SnapshotError> {
    tried("write", file, disk.replace(file, bytes))
}

fn store_manifest(disk: &impl Disk, file: String, manifest: &Manifest) -> Result<(), SnapshotError> {
    store(disk, &file, &manifest.to_file())?;
    inventory::add(disk, [file].into());
    Ok(())
}

/// Writes a chunk, unless that takes what is kept for the log. What was set aside of a damaged log goes first.
pub(super) fn store_beside_log(
    disk: &impl Disk,
    file: String,
    bytes: &[u8],
    reserve: u64,
) -> Result<(), SnapshotError> {
    let lacks_room = |free: &u64| *free < reserve.saturating_add(bytes.len() as u64);
    let mut free = disk.free();
    if free.as_ref().is_ok_and(lacks_room) && forget_damaged(disk).unwrap_or(false) {
        free = disk.free();
    }
    match free {
        Ok(free) if lacks_room(&free) => Err(SnapshotError::NoRoom { file, free, reserve }),
        Ok(_) => store(disk, &file, bytes),
        Err(source) => Err(SnapshotError::Disk { action: "find room for", file, source }),
    }
}

fn read_checked(disk: &impl Disk, file: &str, digest: Digest) -> Result<Bytes, SnapshotError> {
    let bytes = tried("read", file, disk.read(file)).map(Bytes::from)?;
    if Digest::of(&bytes) != digest && !lockstep_types::planted!("chunk-unchecked") {
        return Err(SnapshotError::Damaged { file: file.to_owned() });
    }
    Ok(bytes)
}

/// The same, and once more if it fails: a chunk is given up for damaged then, and with it the state, or the snapshot that others need.
pub(super) fn read_twice(disk: &impl Disk, file: &str, digest: Digest) -> Result<Bytes, SnapshotError> {
    read_checked(disk, file, digest).or_else(|_| read_from_device(disk, file, digest))
}

/// The same from the device, whatever a cache holds.
pub(crate) fn read_from_device(disk: &impl Disk, file: &str, digest: Digest) -> Result<Bytes, SnapshotError> {
    tried("drop the cache of", file, disk.drop_cache(file))?;
    read_checked(disk, file, digest)
}

#[cfg(test)]
mod tests;
