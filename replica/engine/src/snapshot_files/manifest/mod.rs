//! The manifest of a snapshot, and the names of snapshot files.
//!
//! A manifest is a file that lists the snapshot's chunks by digest. Its encoding is canonical and depends only on the
//! replicated state. Equal states therefore have equal manifests, and replicas agree on a snapshot by the digest of its
//! manifest. The module `sheets` has that encoding, and `lockstep-machine` defines the contents of the chunks.

mod sheets;
mod snapshot;

use std::num::NonZeroU32;

use bytes::Bytes;
use lockstep_types::codec::Reader;
use lockstep_types::{BlockRef, Configuration, DecodeError, Digest, Height, LogTime, ServiceId, SnapshotRef};

use crate::sealed;

pub(crate) use sheets::Listing;
pub use sheets::PartialManifest;
pub use snapshot::Snapshot;

const MANIFEST_PREFIX: &str = "snapshot-";
const BASE_PREFIX: &str = "beginning-";
const CHUNK_PREFIX: &str = "chunk-";

/// A piece of the encoded state, identified by its digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Chunk {
    /// The digest of the chunk.
    pub digest: Digest,
    /// The size of the chunk in bytes.
    pub bytes: u32,
}

impl Chunk {
    /// Describes the chunk with these contents.
    pub fn of(bytes: &[u8]) -> Self {
        Chunk { digest: Digest::of(bytes), bytes: u32::try_from(bytes.len()).expect("a chunk is about a megabyte") }
    }
}

/// The description of a snapshot of the state after one block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The service that the state belongs to.
    pub service: ServiceId,
    /// The last block that the snapshot covers. It is committed.
    pub block: BlockRef,
    /// The block's log time.
    pub log_time: LogTime,
    /// The configuration in force above the block.
    pub configuration: Configuration,
    /// The rolling execution digest after the block.
    pub digest: Digest,
    /// The chunks of the state, in order.
    pub chunks: Vec<Chunk>,
    /// The number of chunks in each sheet, if the manifest is too long for one message.
    pub sheet_chunks: Option<NonZeroU32>,
}

impl Manifest {
    /// Returns the canonical encoding.
    pub fn encode(&self) -> Bytes {
        self.pieces().concat().into()
    }

    /// Decodes the canonical encoding.
    ///
    /// # Errors
    /// The input is truncated or has trailing bytes, a field is out of range, or the format is newer.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let manifest = PartialManifest::read_whole(&mut reader)?;
        reader.finish("manifest")?;
        Ok(manifest)
    }

    /// Returns the contents of the manifest's file: the canonical encoding followed by its digest.
    pub fn to_file(&self) -> Vec<u8> {
        sealed::seal(self.encode().into())
    }

    /// Decodes the contents of a manifest file. The earliest form of the file, without a trailing digest, is also
    /// accepted.
    ///
    /// # Errors
    /// The file is corrupt, or [`Self::decode`] fails.
    pub fn from_file(bytes: Vec<u8>) -> Result<Self, DecodeError> {
        match sealed::open(bytes.clone()) {
            Ok(bytes) => Self::decode(bytes.into()),
            // Every newer format has a valid digest. Without one, a higher version number is corruption.
            Err(_) => Self::decode(bytes.into()).map_err(|error| match error {
                DecodeError::NewerVersion { what, .. } => DecodeError::OutOfRange { what },
                error => error,
            }),
        }
    }

    /// Returns the total size of the chunks.
    pub fn bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| u64::from(chunk.bytes)).sum()
    }

    /// Returns the identifier of the snapshot.
    pub fn reference(&self) -> SnapshotRef {
        SnapshotRef { block: self.block, manifest: Digest::of(&self.pieces()[0]) }
    }

    /// Returns the name of the manifest's file.
    pub fn file(&self) -> String {
        format!("{MANIFEST_PREFIX}{:020}", self.block.height.get())
    }

    /// Returns the file name for a manifest that is stored without chunks, only as the log base.
    pub(crate) fn base_file(&self) -> String {
        format!("{BASE_PREFIX}{:020}", self.block.height.get())
    }
}

/// Returns the name of a chunk's file.
pub fn chunk_file(digest: Digest) -> String {
    format!("{CHUNK_PREFIX}{}", digest.to_hex())
}

/// Returns the digest in the name of a chunk file, or `None` for any other file.
pub fn chunk_digest(file: &str) -> Option<Digest> {
    Digest::from_hex(file.strip_prefix(CHUNK_PREFIX)?)
}

/// Returns whether the file is named like a chunk.
pub fn is_chunk(file: &str) -> bool {
    file.starts_with(CHUNK_PREFIX)
}

/// Returns whether the file is a manifest that is stored without chunks, only as the log base.
pub fn is_base_manifest(file: &str) -> bool {
    file.starts_with(BASE_PREFIX)
}

/// Returns whether the file is the manifest of a complete snapshot.
pub fn is_manifest(file: &str) -> bool {
    file.starts_with(MANIFEST_PREFIX)
}

/// Returns the height in the name of a manifest file, or `None` for any other file.
pub(crate) fn height_of(file: &str) -> Option<Height> {
    let digits = file.strip_prefix(MANIFEST_PREFIX).or(file.strip_prefix(BASE_PREFIX))?;
    digits.parse().ok().map(Height::new)
}

/// Returns whether the file is a manifest or a chunk.
pub fn is_snapshot_file(file: &str) -> bool {
    is_manifest(file) || is_base_manifest(file) || is_chunk(file)
}

#[cfg(test)]
pub(crate) mod tests {
    use lockstep_types::{FaultModel, Genesis, ReplicaId, Slot, View};

    use super::*;

    pub(crate) fn configuration() -> Configuration {
        let genesis = Genesis {
            service: ServiceId::from_bytes([7; 16]),
            fault_model: FaultModel::Crash,
            voters: (1..=3).map(|number| ReplicaId::from_bytes([number; 16])).collect(),
            machine: "KeyValue".to_owned(),
            sessions_max: Genesis::SESSIONS_MAX,
            reply_bytes_max: Genesis::REPLY_BYTES_MAX,
            snapshot_bytes: Genesis::SNAPSHOT_BYTES,
        };
        genesis.configuration()
    }

    fn manifest() -> Manifest {
        Manifest {
            service: ServiceId::from_bytes([7; 16]),
            block: BlockRef { view: View::new(3, Slot::new(2)), height: Height::new(12), hash: Digest::of(b"block") },
            log_time: LogTime::from_millis(1_700_000_000_000),
            configuration: configuration(),
            digest: Digest::of(b"state"),
            chunks: vec![Chunk::of(b"one"), Chunk::of(b"two")],
            sheet_chunks: None,
        }
    }

    /// Returns a manifest at `height` with these chunks.
    pub(crate) fn manifest_of(height: u64, parts: &[&[u8]]) -> Manifest {
        let block = BlockRef { height: Height::new(height), ..manifest().block };
        Manifest { block, chunks: parts.iter().map(|part| Chunk::of(part)).collect(), ..manifest() }
    }

    #[test]
    fn manifest_file_with_flipped_bit_is_refused() {
        let bytes = manifest().to_file();
        assert_eq!(Manifest::from_file(bytes.clone()), Ok(manifest()));
        assert_eq!(Manifest::from_file(manifest().encode().into()), Ok(manifest()), "a file without a digest");
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Manifest::from_file(bad).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn manifest_round_trips() {
        let manifest = manifest();
        assert_eq!(Manifest::decode(manifest.encode()), Ok(manifest));
    }

    #[test]
    fn manifest_of_16_gib_fits_into_a_message() {
        let count = (16_u64 << 30) / lockstep_machine::ChunkSizes::default().cut as u64;
        let manifest = Manifest { chunks: vec![Chunk::of(b"part"); count as usize], ..manifest() };
        // Half of the limit of a frame between peers.
        assert!(manifest.encode().len() < 4 << 20);
        assert!(Manifest::decode(manifest.encode()) == Ok(manifest));
    }

    #[test]
    fn chunk_file_name_round_trips() {
        let digest = Digest::of(b"chunk");
        assert_eq!(chunk_digest(&chunk_file(digest)), Some(digest));
        for file in ["chunk-", "chunk-0g", "snapshot-00000000000000000012", "identity"] {
            assert_eq!(chunk_digest(file), None, "{file}");
        }
    }

    #[test]
    fn truncated_or_extended_manifest_is_refused() {
        let bytes = manifest().encode();
        for end in 0..bytes.len() {
            assert!(Manifest::decode(bytes.slice(..end)).is_err(), "truncated at {end}");
        }
        let longer: Vec<u8> = bytes.iter().copied().chain([0]).collect();
        assert!(Manifest::decode(longer.into()).is_err());
    }

    #[test]
    fn manifest_with_too_many_chunks_is_refused() {
        // The decoder must not allocate on the strength of the count alone.
        let mut bytes = manifest().encode().to_vec();
        let at = bytes.len() - 2 * 36 - 4;
        bytes[at..at + 4].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(Manifest::decode(bytes.into()), Err(DecodeError::OutOfRange { what: "manifest" }));
    }
}
