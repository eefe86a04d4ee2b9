//! The chunks that a new snapshot can take from the snapshots on the disk, whether it is written or installed.
//!
//! It is up to the scrubber to find their damage. The exception is a chunk that an older snapshot and the log could
//! still rebuild. It is read once more, because the new snapshot retires those, and with them the last way to repair
//! that chunk without a peer.

use std::sync::Arc;

use lockstep_types::{Digest, Height};

use super::manifest::Snapshot;

#[derive(Debug, Default)]
pub(crate) struct Existing {
    /// Oldest first.
    pub snapshots: Vec<Arc<Snapshot>>,
    /// The height up to which the log is compacted.
    pub log_base: Height,
}

impl Existing {
    pub fn has(&self, chunk: Digest) -> bool {
        self.snapshots.iter().any(|snapshot| snapshot.has(chunk))
    }

    pub fn chunk_bytes(&self, chunk: Digest) -> Option<u32> {
        self.snapshots.iter().find_map(|snapshot| snapshot.chunk_bytes(chunk))
    }

    /// Returns whether a chunk can be taken without a read.
    pub fn is_settled(&self, chunk: Digest) -> bool {
        let mut holders = self.snapshots.iter().filter(|snapshot| snapshot.has(chunk));
        let Some(oldest) = holders.next() else { return false };
        // Either the log before the chunk is gone, or a later snapshot has read it again.
        oldest.height() <= self.log_base || holders.next().is_some()
    }
}
