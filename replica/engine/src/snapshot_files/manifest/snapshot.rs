//! A manifest with its digest and an index of its chunks.
//!
//! Background jobs build it, so that lookups on the consensus thread are cheap. That thread also drops it, and may do so
//! on all replicas at once. The index is therefore one array, and not a tree with millions of nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_types::{Digest, Height, SnapshotRef};

use super::{Chunk, Manifest};

/// An indexed manifest.
#[derive(Debug)]
pub struct Snapshot {
    /// The manifest.
    pub manifest: Manifest,
    /// The identifier of the snapshot.
    pub reference: SnapshotRef,
    /// The total size of the chunks.
    pub bytes: u64,
    /// The root and the sheets of the manifest.
    pieces: BTreeMap<Digest, Bytes>,
    /// The chunks in the order of their digests.
    index: Vec<Entry>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The start of the chunk's digest. It decides most comparisons without a visit to the manifest.
    prefix: u32,
    /// The chunk's place in the manifest.
    position: u32,
}

impl Snapshot {
    /// Indexes a manifest. This encodes it and sorts its chunks.
    pub fn new(manifest: Manifest) -> Arc<Self> {
        let chunks = &manifest.chunks;
        let entry = |(position, chunk): (u32, &Chunk)| Entry { prefix: prefix_of(chunk.digest), position };
        let mut index = Vec::from_iter((0..).zip(chunks).map(entry));
        let digest = |entry: &Entry| chunks[entry.position as usize].digest;
        index
            .sort_unstable_by(|one, other| one.prefix.cmp(&other.prefix).then_with(|| digest(one).cmp(&digest(other))));

        let pieces = Vec::from_iter(manifest.pieces().into_iter().map(|piece| (Digest::of(&piece), piece)));
        let (root, _) = pieces[0];
        let reference = SnapshotRef { block: manifest.block, manifest: root };
        let bytes = manifest.bytes();
        Arc::new(Snapshot { manifest, reference, bytes, pieces: pieces.into_iter().collect(), index })
    }

    /// Returns the root or the sheet of the manifest that has this digest.
    pub fn manifest_piece(&self, digest: Digest) -> Option<&Bytes> {
        self.pieces.get(&digest)
    }

    /// Returns the height of the last block that the snapshot covers.
    pub fn height(&self) -> Height {
        self.manifest.block.height
    }

    /// Returns whether the chunk is part of the snapshot.
    pub fn has(&self, chunk: Digest) -> bool {
        self.chunk_bytes(chunk).is_some()
    }

    /// Returns the digests of the chunks above `last`, in ascending order.
    pub fn chunks_after(&self, last: Option<Digest>) -> impl Iterator<Item = Digest> + '_ {
        let first = last.map_or(0, |last| self.count_up_to(last));
        self.index[first..].iter().map(|entry| self.chunk(entry).digest)
    }

    /// Returns the size of a chunk, if it is part of the snapshot.
    pub fn chunk_bytes(&self, digest: Digest) -> Option<u32> {
        let nearest = self.chunk(self.index[..self.count_up_to(digest)].last()?);
        (nearest.digest == digest).then_some(nearest.bytes)
    }

    /// Returns the number of the chunks whose digest is not above this one.
    fn count_up_to(&self, digest: Digest) -> usize {
        let prefix = prefix_of(digest);
        self.index.partition_point(|entry| {
            entry.prefix < prefix || (entry.prefix == prefix && self.chunk(entry).digest <= digest)
        })
    }

    fn chunk(&self, entry: &Entry) -> &Chunk {
        &self.manifest.chunks[entry.position as usize]
    }
}

fn prefix_of(digest: Digest) -> u32 {
    u32::from_be_bytes(*digest.as_bytes().first_chunk().expect("a digest has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot_files::manifest::tests::manifest_of;

    #[test]
    fn index_tells_apart_digests_that_start_alike() {
        let digest = |first: u8, last: u8| {
            let mut bytes = [first; 32];
            bytes[31] = last;
            Digest::from_bytes(bytes)
        };
        let listed = [(7, 5), (9, 0), (7, 1), (2, 8), (7, 3), (7, 5)];
        let chunks = listed.map(|(first, last)| Chunk { digest: digest(first, last), bytes: last.into() }).to_vec();
        let snapshot = Snapshot::new(Manifest { chunks, ..manifest_of(1, &[]) });

        let sizes = [0, 1, 2, 3, 5, 6].map(|last| snapshot.chunk_bytes(digest(7, last)));
        assert_eq!(sizes, [None, Some(1), None, Some(3), Some(5), None]);
        assert!(!snapshot.has(digest(0, 0)) && !snapshot.has(digest(255, 0)));
        assert_eq!(snapshot.chunks_after(None).next(), Some(digest(2, 8)));
        assert_eq!(snapshot.chunks_after(Some(digest(7, 1))).next(), Some(digest(7, 3)));
        assert_eq!(Vec::from_iter(snapshot.chunks_after(Some(digest(7, 5)))), [digest(9, 0)]);
    }
}
