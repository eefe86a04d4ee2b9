//! Lets a restore skip the chunks from which the replica's present state already reads.
//!
//! A replica that has fallen behind fetches only the chunks that have changed. It would still have to read all others
//! to index them, although its base has their indexes. Both lists are in the order of the keys, so a restore reads a
//! chunk that the base has, and then skips those that follow it in both:
//!
//! ```text
//! base       [a b] [c d] [e f] [g h]   [i j] [k l] [m n]
//! snapshot   [a b] [c d] [e f] [g h x] [i j] [k l] [m n]
//!            read  skip  skip  read    read  skip  skip
//! ```
//!
//! The first of each run is read because its bound in the base need not separate it from a new neighbour. A skipped
//! chunk is not validated again. The snapshot must therefore be one that a quorum has agreed on.

use std::sync::Arc;

use lockstep_types::Digest;

use crate::executor::Executor;
use crate::store::{BaseParts, KeptPart, Table};

/// The base of a machine's store. It keeps the files in use.
#[derive(Clone, Debug)]
pub struct KnownBase(Arc<Table>);

impl Executor {
    /// Returns the base of a state that has spilled, in constant time.
    pub fn known_base(&self) -> Option<KnownBase> {
        self.store().freeze().base().map(KnownBase)
    }
}

/// The place of a restore in a known base.
#[derive(Debug)]
pub(super) struct Skipping {
    base: BaseParts,
    /// The part after the last chunk, if the base has that chunk.
    next_part: Option<usize>,
    /// The size of the records in the skipped chunks.
    pub skipped_bytes: u64,
    /// Whether the last chunk was skipped.
    is_active: bool,
}

impl Skipping {
    pub fn new(KnownBase(base): KnownBase) -> Self {
        Skipping { base: BaseParts::unchanged_base(base), next_part: None, skipped_bytes: 0, is_active: false }
    }

    /// Notes a chunk of the machine's store that has been read, and one of its keys.
    pub fn on_read(&mut self, chunk: Digest, key: &[u8]) {
        let same_part = self.base.part_of(key).filter(|part| self.base.chunk_of(*part) == Some(chunk));
        self.next_part = same_part.map(|part| part + 1);
    }

    /// Returns the next part of the base if it is this chunk.
    pub fn part_for(&mut self, chunk: Digest) -> Option<KeptPart> {
        self.base.unchanged(self.next_part?).filter(|part| part.chunk == chunk)
    }

    pub fn on_skipped(&mut self, chunk_bytes: u32) {
        self.next_part = self.next_part.map(|part| part + 1);
        // The first byte of a chunk is its kind.
        self.skipped_bytes += u64::from(chunk_bytes.saturating_sub(1));
        self.is_active = true;
    }

    /// Notes that a chunk of any kind is about to be read. Returns whether the one before it was skipped.
    pub fn stop(&mut self) -> bool {
        self.next_part = None;
        std::mem::take(&mut self.is_active)
    }
}
