//! The chunks that a transfer still needs.
//!
//! Looking up millions of chunks at once would stop consensus for seconds, so they are examined as the transfer
//! approaches them:
//!
//! ```text
//! manifest   a b c d e f g h i j k l m n …
//! on disk    a b   d     g
//! pending        c   e f   h i |
//! queued               f   h i |          c and e are on their way
//!                              examined
//! ```

use std::collections::BTreeMap;

use lockstep_types::Digest;

use crate::snapshot_files::manifest::Chunk;
use crate::snapshots::LOOKUPS_PER_POLL;

/// The length from which the queue is not extended.
const QUEUED_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Missing {
    /// The number of the manifest's chunks that have been examined.
    examined: usize,
    /// Those among them that are not on the disk yet, with their first position in the manifest.
    pending: BTreeMap<Digest, usize>,
    /// The pending chunks that have not been requested, by that position, which is the order of the requests.
    queue: BTreeMap<usize, Digest>,
}

impl Missing {
    /// Returns whether [`Self::look_ahead`] has work.
    pub fn is_running_short(&self, chunks: &[Chunk]) -> bool {
        self.examined < chunks.len() && self.queue.len() < QUEUED_MAX
    }

    /// Examines some more of the manifest's chunks.
    pub fn look_ahead(&mut self, chunks: &[Chunk], is_on_disk: impl Fn(Digest) -> bool) {
        for _ in 0..LOOKUPS_PER_POLL {
            if !self.is_running_short(chunks) {
                return;
            }
            // A chunk can occur more than once.
            let digest = chunks[self.examined].digest;
            if !self.pending.contains_key(&digest) && !is_on_disk(digest) {
                self.pending.insert(digest, self.examined);
                self.queue.insert(self.examined, digest);
            }
            self.examined += 1;
        }
    }

    /// Returns the number of the manifest's chunks that are known to be on the disk.
    pub fn stored(&self) -> usize {
        self.examined - self.pending.len()
    }

    /// Returns whether the chunk at this position of the manifest is known to be on the disk.
    pub fn is_stored(&self, position: usize, chunk: &Chunk) -> bool {
        position < self.examined && !self.pending.contains_key(&chunk.digest)
    }

    pub fn on_stored(&mut self, chunk: &Digest) {
        self.pending.remove(chunk);
    }

    /// Returns the chunk to request next.
    pub fn first_queued(&self) -> Option<Digest> {
        self.queue.values().next().copied()
    }

    pub fn is_queued(&self, chunk: &Digest) -> bool {
        self.pending.get(chunk).is_some_and(|position| self.queue.contains_key(position))
    }

    /// Takes a chunk out of the queue. Returns whether it was there.
    pub fn dequeue(&mut self, chunk: &Digest) -> bool {
        let Some(position) = self.pending.get(chunk) else { return false };
        self.queue.remove(position).is_some()
    }

    /// Puts chunks back whose requests have failed.
    pub fn requeue(&mut self, chunks: impl Iterator<Item = Digest>) {
        self.queue.extend(chunks.map(|chunk| (self.pending[&chunk], chunk)));
    }
}
