//! The identifier of a snapshot.

use core::fmt;

use crate::block::BlockRef;
use crate::ids::Digest;

/// Identifies a snapshot by its last block and the digest of its manifest. Equal states have equal digests on all
/// replicas, so a quorum can agree on a snapshot and any peer can serve it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotRef {
    /// The last block that the snapshot includes. It is committed.
    pub block: BlockRef,
    /// The digest of the manifest, which lists the digest of every chunk.
    pub manifest: Digest,
}

impl fmt::Display for SnapshotRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "snapshot {}", self.block)
    }
}
