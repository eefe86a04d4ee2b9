//! Reads one file, or a part of one, from the device and verifies it for the scrubber.

use std::sync::Arc;

use lockstep_types::{Digest, Height};
use lockstep_wal::{Disk, OpenError, SegmentCheck, WalId};

use super::JobDone;
use crate::damage::Damage;
use crate::log::BlockPlaces;
use crate::snapshot_files::manifest::Snapshot;
use crate::snapshot_files::{SnapshotError, read_chunk_uncached, write_file};

/// The bytes of a segment that one job reads. The limit bounds the delay for other disk work.
const SEGMENT_BYTES_PER_JOB: u64 = 1 << 20;
/// The least that the read of a block costs.
const MIN_READ_BYTES: u64 = 4096;

/// A file that the scrubber checks. A pass visits the files in the order of this type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckTarget {
    /// A log segment.
    Segment(u64),
    /// The manifest of the snapshot at this height.
    Manifest(Height),
    /// A snapshot chunk.
    Chunk(Digest),
}

/// One scrubbing step.
#[derive(Debug)]
pub enum Check {
    /// Verifies the next part of a log segment.
    Segment {
        /// The segment's number.
        segment: u64,
        /// If it is still being written, the offset up to which it is durable.
        durable_end: Option<u64>,
        /// The progress of earlier steps. `None` starts at the beginning.
        progress: Option<Box<SegmentCheck>>,
    },
    /// Verifies a manifest, and rewrites it if it is damaged.
    Manifest {
        /// The manifest's file.
        file: String,
        /// The snapshot, which has the correct manifest.
        snapshot: Arc<Snapshot>,
    },
    /// Verifies a chunk.
    Chunk(Digest),
}

/// The result of a step that leaves its file intact.
#[derive(Debug, Default)]
pub struct Checked {
    /// The number of bytes read.
    pub bytes: u64,
    /// The progress in a segment that has more to read.
    pub progress: Option<Box<SegmentCheck>>,
    /// The damage that was found in a manifest before it was rewritten.
    pub repaired: Option<Damage>,
}

/// The result of a step that found its file damaged or unreadable.
#[derive(Debug)]
pub enum CheckFailure {
    /// A log segment, with a description of the damage.
    Segment(u64, String),
    /// A manifest or a chunk.
    Snapshot(SnapshotError),
}

impl Check {
    pub(super) fn target(&self) -> CheckTarget {
        match *self {
            Check::Segment { segment, .. } => CheckTarget::Segment(segment),
            Check::Manifest { ref snapshot, .. } => CheckTarget::Manifest(snapshot.height()),
            Check::Chunk(digest) => CheckTarget::Chunk(digest),
        }
    }

    pub(super) fn run(self, disk: &impl Disk, id: &WalId) -> Result<Checked, CheckFailure> {
        match self {
            Check::Segment { segment, durable_end, progress } => {
                let check = match progress {
                    Some(check) => Ok(check),
                    None => SegmentCheck::begin_until(disk, id, segment, durable_end).map(Box::new),
                };
                let checked = check.and_then(|check| check_segment(disk, id, check));
                checked.map_err(|error| match error {
                    OpenError::Corrupt { offset, fault, .. } => {
                        CheckFailure::Segment(segment, format!("at byte {offset}: {fault}"))
                    }
                    error => CheckFailure::Segment(segment, error.to_string()),
                })
            }
            Check::Manifest { file, snapshot } => {
                check_manifest(disk, &file, &snapshot.manifest.to_file()).map_err(CheckFailure::Snapshot)
            }
            Check::Chunk(digest) => match read_chunk_uncached(disk, digest) {
                Ok(bytes) => Ok(Checked { bytes: bytes.len() as u64, ..Checked::default() }),
                Err(error) => Err(CheckFailure::Snapshot(error)),
            },
        }
    }
}

fn check_segment(disk: &impl Disk, id: &WalId, mut check: Box<SegmentCheck>) -> Result<Checked, OpenError> {
    let before = check.bytes();
    let is_complete = check.advance(disk, id, SEGMENT_BYTES_PER_JOB, &mut drop)?;
    let bytes = check.bytes() - before;
    let progress = if is_complete { None } else { Some(check) };
    Ok(Checked { bytes, progress, repaired: None })
}

/// Compares a manifest with its copy in memory and rewrites it at once if they differ, because the log may depend on it
/// as its base.
fn check_manifest(disk: &impl Disk, file: &str, expected: &[u8]) -> Result<Checked, SnapshotError> {
    let damage = match disk.drop_cache(file).and_then(|()| disk.read(file)) {
        Ok(found) if found == expected => None,
        Ok(_) => Some(Damage::new(file, "its contents differ from what was written")),
        Err(error) => Some(Damage::unreadable(file, &error)),
    };
    if damage.is_some() {
        write_file(disk, file, expected)?;
    }
    Ok(Checked { bytes: expected.len() as u64, progress: None, repaired: damage })
}

/// The blocks of a damaged segment that have not been read yet.
#[derive(Debug)]
pub struct BlockCheck {
    id: WalId,
    blocks: Vec<BlockPlaces>,
}

impl BlockCheck {
    pub(crate) fn new(id: WalId, blocks: Vec<BlockPlaces>) -> Self {
        BlockCheck { id, blocks }
    }

    pub(super) fn step(mut self, disk: &impl Disk) -> JobDone {
        let mut lost = Vec::new();
        let mut bytes = 0;
        while bytes < SEGMENT_BYTES_PER_JOB
            && let Some(block) = self.blocks.pop()
        {
            bytes += block.bytes().max(MIN_READ_BYTES);
            if block.read(disk, &self.id).is_none() {
                lost.push(block.id);
            }
        }
        let rest = if self.blocks.is_empty() { None } else { Some(self) };
        JobDone::BlocksChecked(lost, rest)
    }
}
