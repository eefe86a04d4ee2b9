//! Where the pieces of a service lie on one replica's disk, before that disk is damaged.

use std::collections::BTreeMap;
use std::ops::Range;

use lockstep_engine::log::copies::BlockId;
use lockstep_engine::snapshot_files::agreed;
use lockstep_engine::snapshot_files::manifest::{Manifest, chunk_digest, is_base_manifest, is_manifest};
use lockstep_types::{Block, Digest, Height, SnapshotRef, codec};
use lockstep_wal::{Disk as _, RECORD_OVERHEAD, RecoveredRecord, WalId, is_segment_in_use, segment_file};

use crate::disk::SimDisk;

/// The unit of alignment in a segment, and the size of its trailer.
const BLOCK: u64 = 4096;
pub(super) const TRAILER: u64 = 5 * BLOCK;
/// The size of a sync marker without its metadata.
const MARKER: usize = 136;

// The kinds of log records that hold a block, or decide one.
const CRASH_BLOCK: u8 = 1;
const BASE: u8 = 4;
const CANDIDATE: u8 = 5;
const COMMIT: u8 = 6;

/// Something that any replica's copy can replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Piece {
    /// A block, in the Byzantine model with its certificate.
    Block(Height, Digest),
    Chunk(Digest),
    Manifest(SnapshotRef),
    /// The knowledge that a quorum has agreed on a snapshot.
    Agreement(SnapshotRef),
}

/// Some bytes of a file.
#[derive(Clone, Debug)]
pub(super) struct Place {
    pub file: String,
    pub bytes: Range<u64>,
}

impl Place {
    fn of_file(disk: &SimDisk, file: &str) -> Self {
        Place { file: file.to_owned(), bytes: 0..disk.len(file).expect("the file is listed").max(1) }
    }

    /// Returns the place of a record and its frame.
    fn of_record(record: &RecoveredRecord) -> Self {
        let start = record.location.offset();
        let bytes = start - RECORD_OVERHEAD..start + u64::from(record.location.bytes());
        Place { file: segment_file(record.location.segment()), bytes }
    }
}

/// One copy of a piece, which needs all of its places.
#[derive(Clone, Debug)]
pub(super) struct PieceCopy {
    pub piece: Piece,
    pub places: Vec<Place>,
}

/// The contents of a disk without damage.
#[derive(Debug)]
pub(crate) struct Holdings {
    /// The blocks above `base`, the chunks, the manifests and the agreements.
    pub(super) copies: Vec<PieceCopy>,
    manifests: Vec<Manifest>,
    /// The snapshots here that the replica knows to be agreed.
    pub(super) agreed: Vec<SnapshotRef>,
    /// The height above which the log has every block, and its highest block.
    pub(super) base: Height,
    pub(super) head: Height,
    pub(super) first_segment: String,
    pub(super) last_batch: Place,
    /// Whether the sync marker of that batch is on the disk. A power cut can take it.
    pub(super) has_last_marker: bool,
    /// The segment of that batch and any later one in use, with their sizes.
    pub(super) last_segments: BTreeMap<String, u64>,
    /// The places that a Byzantine voter needs in order to know its latest ballots.
    pub(super) ballots: Vec<Place>,
    /// The records that are too large for the correction of a flipped bit.
    pub(super) large_records: Vec<Place>,
    /// The files that are stored twice.
    pub(super) pairs: Vec<[String; 2]>,
}

impl Holdings {
    /// Reads a disk at rest. Returns `None` if its log is empty or already damaged, or it is being repaired.
    pub fn read(disk: &SimDisk, id: &WalId) -> Option<Self> {
        let disk = disk.synced_copy();
        let files = disk.list().ok()?;
        let is_repair_file = |file: &String| file.starts_with("owed") || BlockId::from_file(file).is_some();
        if files.iter().any(is_repair_file) {
            return None;
        }
        let mut records = Vec::new();
        let last_metadata = lockstep_wal::read(&disk, id, &mut |record| records.push(record)).ok()??;

        let mut manifests = Vec::new();
        let mut copies = Vec::new();
        for file in &files {
            let place = Place::of_file(&disk, file);
            if is_base_manifest(file) {
                return None;
            } else if is_manifest(file) {
                let manifest = Manifest::from_file(disk.read(file).ok()?).ok()?;
                copies.push(PieceCopy { piece: Piece::Manifest(manifest.reference()), places: vec![place] });
                manifests.push(manifest);
            } else if let Some(digest) = chunk_digest(file) {
                let is_intact = disk.read(file).is_ok_and(|bytes| Digest::of(&bytes) == digest);
                is_intact.then_some(())?;
                copies.push(PieceCopy { piece: Piece::Chunk(digest), places: vec![place] });
            }
        }
        // A sweep removes the chunks that no manifest lists at any time.
        let is_listed = |digest| manifests.iter().any(|known| known.chunks.iter().any(|chunk| chunk.digest == digest));
        copies.retain(|copy| !matches!(copy.piece, Piece::Chunk(digest) if !is_listed(digest)));

        let listed = agreed::load(&disk).ok()?;
        let mut agreed: Vec<SnapshotRef> = manifests.iter().map(Manifest::reference).collect();
        agreed.retain(|snapshot| listed.contains(snapshot));
        for snapshot in &agreed {
            let places = vec![Place::of_file(&disk, agreed::FILE)];
            copies.push(PieceCopy { piece: Piece::Agreement(*snapshot), places });
        }

        let blocks = find_blocks(&records);
        let base = find_base(&blocks, &manifests);
        let above_base = blocks.into_iter().filter(|copy| height_of(copy) > base);
        copies.extend(above_base);
        let head = copies.iter().map(height_of).fold(base, Height::max);

        let last_batch = batch_of(&records, records.last()?);
        let last_segments = segments_from(&disk, &files, &last_batch.file);
        let last_seq = records.last()?.seq.get();
        let slot_at = last_segments[&last_batch.file] - TRAILER + BLOCK * (1 + last_seq % 4);
        let mut slot = [0; BLOCK as usize];
        disk.read_at(&last_batch.file, slot_at, &mut slot).ok()?;

        // A power cut can also tear the marker, whose metadata reaches into a second sector.
        let has_last_marker = slot[8..16] == last_seq.to_le_bytes() && slot[MARKER..].starts_with(&last_metadata);

        let is_large = |record: &&RecoveredRecord| record.payload.len() > lockstep_wal::CORRECTED_PAYLOAD_MAX;
        let originals = files.iter().filter_map(|file| file.strip_suffix(".copy"));
        let pairs = originals.map(|file| [file.to_owned(), format!("{file}.copy")]).collect();
        Some(Holdings {
            copies,
            manifests,
            agreed,
            base,
            head,
            has_last_marker,
            ballots: find_ballots(&records),
            large_records: records.iter().filter(is_large).map(Place::of_record).collect(),
            first_segment: Place::of_record(&records[0]).file,
            last_batch,
            last_segments,
            pairs,
        })
    }

    /// Returns the manifest and the chunks of one of the snapshots here.
    pub(super) fn pieces_of(&self, snapshot: SnapshotRef) -> impl Iterator<Item = Piece> {
        let manifest = self.manifests.iter().find(|manifest| manifest.reference() == snapshot);
        let chunks = manifest.expect("the snapshot is here").chunks.iter().map(|chunk| Piece::Chunk(chunk.digest));
        chunks.chain([Piece::Manifest(snapshot)])
    }
}

fn height_of(copy: &PieceCopy) -> Height {
    match copy.piece {
        Piece::Block(height, _) => height,
        Piece::Chunk(_) | Piece::Manifest(_) | Piece::Agreement(_) => Height::ZERO,
    }
}

/// Returns the blocks of the log's chain, lowest first. Its start may have a gap.
fn find_blocks(records: &[RecoveredRecord]) -> Vec<PieceCopy> {
    let mut blocks: Vec<PieceCopy> = Vec::new();
    let mut candidates = BTreeMap::new();
    for record in records {
        let decode = || Block::decode(record.payload.clone()).expect("an intact record decodes");
        let (block, places) = match record.kind {
            CRASH_BLOCK => (decode(), vec![Place::of_record(record)]),
            CANDIDATE => {
                let block = decode();
                candidates.insert(block.hash(), (block, Place::of_record(record)));
                continue;
            }
            COMMIT => {
                let mut reader = codec::Reader::new(record.payload.clone());
                let hash = reader.view("").and(reader.height("")).and(reader.digest("")).expect("it names a block");
                let Some((block, candidate)) = candidates.remove(&hash) else { continue };
                (block, vec![candidate, Place::of_record(record)])
            }
            _ => continue,
        };
        blocks.retain(|earlier| height_of(earlier) < block.height());
        blocks.push(PieceCopy { piece: Piece::Block(block.height(), block.hash()), places });
    }
    blocks
}

/// Returns the genesis or the lowest snapshot above which no block is missing.
fn find_base(blocks: &[PieceCopy], manifests: &[Manifest]) -> Height {
    let mut lowest = blocks.last().map_or(Height::ZERO, height_of).next();
    for block in blocks.iter().rev() {
        if height_of(block).next() == lowest {
            lowest = height_of(block);
        }
    }
    let snapshots = manifests.iter().map(|manifest| manifest.block.height);
    let head = blocks.last().map_or(Height::ZERO, height_of);
    // An installed snapshot is above the blocks that it has replaced.
    let installed = snapshots.clone().filter(|height| *height > head).min();
    let usable = snapshots.chain([Height::ZERO]).filter(|height| height.next() >= lowest);
    installed.or(usable.min()).unwrap_or_default()
}

/// Returns the place of the batch that holds a record.
fn batch_of(records: &[RecoveredRecord], record: &RecoveredRecord) -> Place {
    let of_batch: Vec<Place> = records.iter().filter(|other| other.seq == record.seq).map(Place::of_record).collect();
    let start = of_batch[0].bytes.start / BLOCK * BLOCK;
    let end = of_batch[of_batch.len() - 1].bytes.end.next_multiple_of(BLOCK);
    Place { file: of_batch[0].file.clone(), bytes: start..end }
}

/// Returns the segments in use from `first` on, with their sizes.
fn segments_from(disk: &SimDisk, files: &[String], first: &String) -> BTreeMap<String, u64> {
    let is_in_use = |file: &&String| {
        let mut header = [0; 512];
        disk.read_at(file, 0, &mut header).is_ok() && is_segment_in_use(file, &header)
    };
    let later = files.iter().filter(|file| *file >= first).filter(is_in_use);
    later.map(|file| (file.clone(), disk.len(file).expect("the file is listed"))).collect()
}

/// Returns the batches from that of the last decision on. The payloads up to that decision are left out, because their
/// frames show that they are not later ballots.
fn find_ballots(records: &[RecoveredRecord]) -> Vec<Place> {
    let decision = records.iter().rposition(|record| matches!(record.kind, COMMIT | BASE));
    let first_seq = records.get(decision.unwrap_or(0)).map(|record| record.seq);
    let mut places: Vec<Place> = Vec::new();
    for (index, record) in records.iter().enumerate().filter(|(_, record)| Some(record.seq) >= first_seq) {
        if index == 0 || records[index - 1].seq != record.seq {
            places.push(batch_of(records, record));
        }
        if Some(index) <= decision {
            // Split the rest of the batch around this payload.
            let payload = Place::of_record(record).bytes;
            let before = places.last_mut().expect("the batch is listed");
            let after = Place { file: before.file.clone(), bytes: payload.end..before.bytes.end };
            before.bytes.end = payload.start + RECORD_OVERHEAD;
            places.push(after);
        }
    }
    places
}
