//! Content-defined chunk boundaries. Writing and restoring use the same rule, so a state has exactly one valid sequence
//! of chunks.

use lockstep_types::Digest;

/// The maximum size of a chunk.
pub const CHUNK_BYTES_MAX: usize = 1088 << 10;

/// On average, one entry name in this many is a boundary.
const NAMES_PER_BOUNDARY: u8 = 64;

/// The size of the kind that starts each chunk.
const KIND_BYTES: usize = 1;

/// The chunk sizes in bytes. All replicas must use the same values, or their snapshots differ. The simulator uses small
/// ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkSizes {
    /// A chunk that has reached this size ends at the next boundary.
    pub cut: usize,
    /// A record that would take a chunk above this size starts a new one. At most [`CHUNK_BYTES_MAX`].
    pub max: usize,
}

impl Default for ChunkSizes {
    fn default() -> Self {
        ChunkSizes { cut: 256 << 10, max: CHUNK_BYTES_MAX }
    }
}

/// Decides where the current chunk ends.
///
/// Once a chunk has reached [`ChunkSizes::cut`], it ends after the first entry whose name (its key or session id)
/// hashes to a boundary. It also ends before it would exceed [`ChunkSizes::max`]. Because names select the boundaries,
/// adding, removing or resizing an entry changes only a few neighbouring chunks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Chunker {
    sizes: ChunkSizes,
    bytes: usize,
    sealed: bool,
}

impl Chunker {
    pub fn new(sizes: ChunkSizes) -> Self {
        Chunker { sizes, bytes: KIND_BYTES, sealed: false }
    }

    /// Returns true if a record of this size must start a new chunk. An empty chunk accepts any record.
    pub fn is_full(&self, record: usize) -> bool {
        self.sealed || (self.bytes > KIND_BYTES && self.bytes + record > self.sizes.max)
    }

    /// Adds a record, starting a new chunk if the current one is full.
    pub fn add(&mut self, record: usize) {
        if self.is_full(record) {
            *self = Chunker::new(self.sizes);
        }
        self.bytes += record;
    }

    /// Marks the end of the entry with this name, which may end the chunk.
    pub fn end_entry(&mut self, name: &[u8]) {
        self.sealed = self.bytes >= self.sizes.cut && Digest::of(name).as_bytes()[0].is_multiple_of(NAMES_PER_BOUNDARY);
    }
}
