//! Splits a manifest that is too long for one message into a *root* and *sheets*, and puts it together again.
//!
//! ```text
//!   version 1   head | count | chunk chunk chunk …
//!   version 2   head | count | chunks per sheet | digest of sheet 1, 2, … | sheet 1 | sheet 2 | …
//!               '--------------------------- root ------------------------'
//! ```
//!
//! The digest of the root identifies the snapshot. A manifest of version 1 is its own root. A sheet is no larger than a
//! chunk, and peers and backups request it in the same way. On a disk and in a backup, a manifest is always one file.
//!
//! # A state of 1 TiB
//!
//! Chunks have about 512 KiB, so it has 2.1 million, in 68 sheets. Its replicas have at least 32 GiB of memory. These
//! figures are calculated:
//!
//! | Cost | For each chunk | In total |
//! |---|---|---|
//! | A manifest on the disk, which each snapshot writes | 36 bytes | 72 MiB |
//! | Three manifests in memory, with their indexes | 3 × 80 bytes | 480 MiB |
//! | The list of the base's parts, twice during a snapshot | 2 × 250 bytes | 1 GiB |
//! | Filters, with values of 1 KiB. The cache has 4.8 GiB for them. | 640 bytes | 1.3 GiB |
//! | The blocks of two [intervals](lockstep_machine::interval_blocks_max), if each is tiny | 16 × 100 bytes | 3.1 GiB |
//! | Files | One, or two if every chunk changes | 4.2 million |
//! | A replacement at 60 MiB a second | | 5 hours |
//!
//! ext4 has one inode for 16 KiB, and its directories hold 10 million files without `large_dir`.
//!
//! `tests/run tebibyte` runs three engines with that many tiny chunks. In a debug build on an EPYC core, with the chunks
//! in memory, a start takes 23 s, and a snapshot after a small change takes each replica 16 s. No poll takes more than
//! 0.2 s. A real start also lists its directory six times.

use std::collections::VecDeque;
use std::num::NonZeroU32;

use bytes::Bytes;
use lockstep_machine::ChunkSizes;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{BlockRef, Configuration, DecodeError, Digest, FeatureLevel, Height};

use super::{Chunk, Manifest};

const WHOLE_VERSION: u16 = 1;
const SHEETS_VERSION: u16 = 2;
/// The size of a chunk's digest and length.
const LINE_BYTES: usize = 36;
/// The most chunks or sheets that a root lists, so that it fits into one message.
pub(crate) const ROOT_LINES_MAX: usize = 1 << 16;
/// The most chunks of any manifest, which bounds the memory that one from a peer takes. They hold at least 2 TiB.
pub(crate) const CHUNKS_MAX: usize = 1 << 23;

/// How a replica lists the chunks of a new snapshot. It depends only on the replicated state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Listing {
    sheet_chunks: Option<NonZeroU32>,
}

impl Listing {
    pub fn new(level: FeatureLevel, sizes: ChunkSizes) -> Self {
        let fitting = u32::try_from(sizes.max / LINE_BYTES).unwrap_or(u32::MAX);
        let sheet_chunks = NonZeroU32::new(fitting).unwrap_or(NonZeroU32::MIN);
        Listing { sheet_chunks: (level >= FeatureLevel::SHEETS).then_some(sheet_chunks) }
    }

    pub fn chunks_max(self) -> usize {
        let per_line = self.sheet_chunks.map_or(1, NonZeroU32::get) as usize;
        ROOT_LINES_MAX.saturating_mul(per_line).min(CHUNKS_MAX)
    }

    /// Returns the [`Manifest::sheet_chunks`] for this many chunks.
    pub fn sheet_chunks(self, count: usize) -> Option<NonZeroU32> {
        self.sheet_chunks.filter(|per_sheet| count > per_sheet.get() as usize || count > ROOT_LINES_MAX)
    }
}

impl Manifest {
    /// Returns the root, followed by the sheets. Every future format must start with the version and the service id, so
    /// that a newer manifest can be distinguished from a corrupt one.
    pub(super) fn pieces(&self) -> Vec<Bytes> {
        let mut root = Writer::default();
        root.u16(if self.sheet_chunks.is_some() { SHEETS_VERSION } else { WHOLE_VERSION });
        root.raw(self.service.as_bytes());
        root.view(self.block.view).height(self.block.height).raw(self.block.hash.as_bytes());
        root.u64(self.log_time.as_millis()).bytes(&self.configuration.encode()).raw(self.digest.as_bytes());
        root.u32(u32::try_from(self.chunks.len()).expect("the chunk count fits into 32 bits"));

        let Some(sheet_chunks) = self.sheet_chunks else {
            root.raw(&encode_lines(&self.chunks));
            return vec![root.finish().into()];
        };
        let sheets = Vec::from_iter(self.chunks.chunks(sheet_chunks.get() as usize).map(encode_lines));
        root.u32(sheet_chunks.get());
        for sheet in &sheets {
            root.raw(Digest::of(sheet).as_bytes());
        }
        [root.finish().into()].into_iter().chain(sheets).collect()
    }
}

fn encode_lines(chunks: &[Chunk]) -> Bytes {
    let mut out = Writer::with_capacity(LINE_BYTES * chunks.len());
    for chunk in chunks {
        out.raw(chunk.digest.as_bytes()).u32(chunk.bytes);
    }
    out.finish().into()
}

/// A manifest of which the root has arrived, and some of the sheets.
#[derive(Debug)]
pub struct PartialManifest {
    /// The manifest with the chunks so far.
    manifest: Manifest,
    chunk_count: usize,
    /// The digests of the missing sheets.
    sheets: VecDeque<Digest>,
}

impl PartialManifest {
    /// Decodes a root.
    ///
    /// # Errors
    /// The input is truncated or has trailing bytes, a field is out of range, or the format is newer.
    pub fn of_root(root: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(root);
        let partial = Self::read_root(&mut reader)?;
        reader.finish("manifest")?;
        Ok(partial)
    }

    /// Reads a root and all its sheets.
    pub(super) fn read_whole(reader: &mut Reader) -> Result<Manifest, DecodeError> {
        let mut partial = Self::read_root(reader)?;
        while partial.next_sheet().is_some() {
            let sheet = reader.raw(LINE_BYTES * partial.next_sheet_chunks(), "manifest sheet")?;
            partial.add_sheet(sheet)?;
        }
        Ok(partial.finish())
    }

    fn read_root(reader: &mut Reader) -> Result<Self, DecodeError> {
        let out_of_range = DecodeError::OutOfRange { what: "manifest" };
        let has_sheets = match reader.u16("manifest")? {
            0 => return Err(out_of_range),
            WHOLE_VERSION => false,
            SHEETS_VERSION => true,
            found => return Err(DecodeError::NewerVersion { what: "manifest", found, known: SHEETS_VERSION }),
        };
        let service = reader.service("manifest service")?;
        let view = reader.view("manifest block")?;
        let height = reader.height("manifest block")?;
        let block = BlockRef { view, height, hash: reader.digest("manifest block")? };
        let log_time = reader.log_time("manifest log time")?;
        let configuration = Configuration::decode(reader.bytes("manifest configuration")?)?;
        let digest = reader.digest("manifest state")?;
        let chunk_count = reader.u32("chunk count")? as usize;
        let sheet_chunks = if has_sheets { NonZeroU32::new(reader.u32("chunks of a sheet")?) } else { None };
        let is_too_long = chunk_count > Listing { sheet_chunks }.chunks_max();
        if is_too_long || height == Height::ZERO || sheet_chunks.is_some() != has_sheets {
            return Err(out_of_range);
        }

        let mut manifest =
            Manifest { service, block, log_time, configuration, digest, chunks: Vec::new(), sheet_chunks };
        let mut sheets = VecDeque::new();
        match sheet_chunks {
            Some(per_sheet) => {
                for _ in 0..chunk_count.div_ceil(per_sheet.get() as usize) {
                    sheets.push_back(reader.digest("sheet digest")?);
                }
            }
            None => read_lines(reader, chunk_count, &mut manifest.chunks)?,
        }
        Ok(PartialManifest { manifest, chunk_count, sheets })
    }

    /// Returns the manifest with the chunks that are known so far.
    pub fn head(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the digest of the sheet to add next, or `None` if the manifest is complete.
    pub fn next_sheet(&self) -> Option<Digest> {
        self.sheets.front().copied()
    }

    fn next_sheet_chunks(&self) -> usize {
        let missing = self.chunk_count - self.manifest.chunks.len();
        self.manifest.sheet_chunks.map_or(0, |per_sheet| missing.min(per_sheet.get() as usize))
    }

    /// Adds the [next sheet](Self::next_sheet).
    ///
    /// # Errors
    /// The sheet has another digest, or not the number of chunks that the root implies.
    pub fn add_sheet(&mut self, sheet: Bytes) -> Result<(), DecodeError> {
        let count = self.next_sheet_chunks();
        if self.next_sheet() != Some(Digest::of(&sheet)) || sheet.len() != LINE_BYTES * count {
            return Err(DecodeError::OutOfRange { what: "manifest sheet" });
        }
        self.sheets.pop_front();
        read_lines(&mut Reader::new(sheet), count, &mut self.manifest.chunks)
    }

    /// Returns the manifest, which must be complete.
    pub fn finish(self) -> Manifest {
        assert!(self.sheets.is_empty(), "the manifest has all its sheets");
        self.manifest
    }
}

fn read_lines(reader: &mut Reader, count: usize, chunks: &mut Vec<Chunk>) -> Result<(), DecodeError> {
    for _ in 0..count {
        chunks.push(Chunk { digest: reader.digest("chunk digest")?, bytes: reader.u32("chunk size")? });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use lockstep_machine::CHUNK_BYTES_MAX;
    use lockstep_types::quota::{STATE_BYTES_MAX, UNSHEETED_STATE_BYTES_MAX};

    use super::*;
    use crate::snapshot_files::manifest::Snapshot;
    use crate::snapshot_files::manifest::tests::manifest_of;

    fn listed(count: usize, level: FeatureLevel, sizes: ChunkSizes) -> Manifest {
        let chunk = |number: usize| {
            let mut digest = [0; 32];
            digest[..8].copy_from_slice(&number.to_be_bytes());
            Chunk { digest: Digest::from_bytes(digest), bytes: 1 }
        };
        let sheet_chunks = Listing::new(level, sizes).sheet_chunks(count);
        Manifest { chunks: (0..count).map(chunk).collect(), sheet_chunks, ..manifest_of(12, &[]) }
    }

    fn with_three_sheets() -> Manifest {
        listed(5, FeatureLevel::SHEETS, ChunkSizes { cut: 50, max: 2 * LINE_BYTES })
    }

    #[test]
    fn largest_state_of_each_level_fits_into_a_manifest() {
        let sizes = ChunkSizes::default();
        let capacity = |level| (Listing::new(level, sizes).chunks_max() * sizes.cut) as u64;
        assert!(capacity(FeatureLevel::LARGE_STATES) > UNSHEETED_STATE_BYTES_MAX);
        assert!(capacity(FeatureLevel::SHEETS) > STATE_BYTES_MAX);
    }

    #[test]
    fn manifest_of_the_largest_state_travels_in_pieces_of_the_size_of_a_chunk() {
        let sizes = ChunkSizes::default();
        let count = STATE_BYTES_MAX as usize / (2 * sizes.cut);
        let snapshot = Snapshot::new(listed(count, FeatureLevel::SHEETS, sizes));
        let fetch = |digest| {
            let piece = snapshot.manifest_piece(digest).expect("the snapshot has the piece").clone();
            assert!(piece.len() <= CHUNK_BYTES_MAX);
            piece
        };
        let mut partial = PartialManifest::of_root(fetch(snapshot.reference.manifest)).unwrap();
        while let Some(sheet) = partial.next_sheet() {
            partial.add_sheet(fetch(sheet)).unwrap();
        }
        assert!(partial.finish() == snapshot.manifest);
    }

    #[test]
    fn short_manifest_or_one_of_an_earlier_level_has_the_first_format() {
        let sizes = ChunkSizes { cut: 50, max: 2 * LINE_BYTES };
        for manifest in [listed(2, FeatureLevel::SHEETS, sizes), listed(5, FeatureLevel::LARGE_STATES, sizes)] {
            assert_eq!(manifest.encode()[..2], [1, 0]);
            assert_eq!(manifest.reference().manifest, Digest::of(&manifest.encode()));
        }
    }

    #[test]
    fn every_change_of_the_encoding_is_refused_or_changes_the_root() {
        let manifest = with_three_sheets();
        let bytes = manifest.encode();
        assert_eq!(Manifest::decode(bytes.clone()).as_ref(), Ok(&manifest));
        for bit in 0..bytes.len() * 8 {
            let mut changed = bytes.to_vec();
            changed[bit / 8] ^= 1 << (bit % 8);
            let Ok(other) = Manifest::decode(changed.clone().into()) else { continue };
            assert!(other.encode() == changed && other.reference().manifest != manifest.reference().manifest, "{bit}");
        }
        for end in 0..bytes.len() {
            assert!(Manifest::decode(bytes.slice(..end)).is_err(), "truncated at {end}");
        }
    }

    #[test]
    fn format_is_frozen() {
        let frozen = lockstep_fixtures::Fixtures::of("v9", "sheets");
        frozen.check("manifest", &with_three_sheets(), Manifest::to_file, |bytes| {
            Manifest::from_file(bytes.to_vec()).unwrap()
        });
        frozen.finish();
    }

    #[test]
    fn sheet_out_of_order_is_refused() {
        let pieces = with_three_sheets().pieces();
        let mut partial = PartialManifest::of_root(pieces[0].clone()).unwrap();
        assert!(partial.add_sheet(pieces[2].clone()).is_err());
        pieces[1..].iter().for_each(|sheet| partial.add_sheet(sheet.clone()).unwrap());
        assert!(partial.add_sheet(pieces[3].clone()).is_err());
        assert_eq!(partial.finish(), with_three_sheets());
    }
}
