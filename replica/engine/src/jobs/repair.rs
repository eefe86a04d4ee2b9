//! Repairs damaged chunks from the state, one chunk per job.
//!
//! Chunks are content-addressed. If the part of the state that a chunk covers has not changed since the snapshot,
//! encoding the current state produces the same chunk again.

use std::collections::BTreeSet;

use lockstep_machine::{Chunks, try_reading};
use lockstep_types::Digest;
use lockstep_wal::Disk;

use super::JobDone;
use crate::snapshot_files::manifest::Chunk;
use crate::snapshot_files::{read_chunk_uncached, write_chunks};

/// A repair in progress.
#[derive(Debug)]
pub struct ChunkRepair {
    /// The remaining chunks of the frozen state. `None` if the damaged chunks are only reread.
    state: Option<Chunks>,
    damaged: BTreeSet<Digest>,
    /// The damaged chunks that have not been reread yet.
    to_reread: BTreeSet<Digest>,
    outcome: RepairOutcome,
    /// The bytes that must stay free on the disk.
    reserve: u64,
}

/// The result of a repair. A damaged chunk that is in neither set was not found in the state.
#[derive(Debug, Default)]
pub struct RepairOutcome {
    /// The chunks that are intact again.
    pub repaired: BTreeSet<Digest>,
    /// The chunks that were found in the state but could not be written.
    pub unwritten: BTreeSet<Digest>,
}

impl ChunkRepair {
    pub(crate) fn new(state: Option<Chunks>, damaged: BTreeSet<Digest>, reserve: u64) -> Self {
        ChunkRepair { state, to_reread: damaged.clone(), damaged, outcome: RepairOutcome::default(), reserve }
    }

    /// Processes one chunk.
    pub(super) fn step(mut self: Box<Self>, disk: &impl Disk) -> JobDone {
        // Rereading comes first, because the disk error may have been transient.
        if let Some(digest) = self.to_reread.pop_first() {
            if read_chunk_uncached(disk, digest).is_ok() {
                self.damaged.remove(&digest);
                self.outcome.repaired.insert(digest);
            }
            return JobDone::Repairing(self);
        }

        if self.damaged.is_empty() {
            return JobDone::Repaired(self.outcome);
        }
        // The repair ends after the last chunk of the state, and also if there is no state or it cannot be read.
        let Ok(Some(bytes)) = try_reading(|| self.state.as_mut()?.next()) else {
            return JobDone::Repaired(self.outcome);
        };
        let digest = Chunk::of(&bytes).digest;
        if self.damaged.remove(&digest) {
            match write_chunks(disk, &[(digest, bytes)], self.reserve) {
                Ok(()) => self.outcome.repaired.insert(digest),
                Err(_) => self.outcome.unwritten.insert(digest),
            };
        }
        JobDone::Repairing(self)
    }
}
