//! Flips bits in the files of stopped replicas.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

use lockstep_wal::is_segment_in_use;

/// The bytes at the end of a segment file that hold its seal and its sync markers.
const TRAILER_BYTES: usize = 5 * 4096;
/// The bytes at the end of a log that may hold blocks and ballots which not every replica has yet.
const RECENT_BYTES: usize = 256 << 10;

/// One flipped bit in each of several data directories, chosen so that every piece keeps a copy.
///
/// No two bits are in snapshot files of the same name, and only the first may be near the end of a log. Two older
/// records could be the same block, but then the third replica has that block too.
#[derive(Default)]
pub(crate) struct Corruption {
    /// The names of the files that have been hit.
    files: BTreeSet<String>,
}

impl Corruption {
    /// Flips one bit of a nonzero byte in one file of this directory.
    pub(crate) fn flip_bit(&mut self, directory: &Path) -> io::Result<()> {
        let mut files = read_files(directory)?;
        let segments = files.iter().filter(|(name, bytes)| is_segment_in_use(name, bytes));
        let last_segment = segments.map(|(name, _)| name.clone()).max();
        let is_first = self.files.is_empty();

        while !files.is_empty() {
            let (name, mut bytes) = files.swap_remove(rand::random_range(0..files.len()));
            let is_snapshot_file = name.starts_with("chunk-") || name.starts_with("snapshot-");
            if is_snapshot_file && self.files.contains(&name) {
                continue;
            }
            let spares_recent = !is_first && Some(&name) == last_segment.as_ref();
            let end = if spares_recent { start_of_recent(&bytes) } else { bytes.len() };
            let offsets: Vec<usize> = (0..end).filter(|at| bytes[*at] != 0).collect();
            if offsets.is_empty() {
                continue;
            }
            let offset = offsets[rand::random_range(0..offsets.len())];
            bytes[offset] ^= 1 << rand::random_range(0..8);
            fs::write(directory.join(&name), bytes)?;
            self.files.insert(name);
            return Ok(());
        }
        Err(io::Error::other("the directory has no data"))
    }
}

/// Returns the names and the contents of all files but native code, which holds no data.
fn read_files(directory: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with("compiled-") {
            files.push((name, fs::read(entry.path())?));
        }
    }
    Ok(files)
}

/// Returns the offset of the most recent batches in the last segment.
fn start_of_recent(segment: &[u8]) -> usize {
    let batches = &segment[..segment.len().saturating_sub(TRAILER_BYTES)];
    let written = batches.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    written.saturating_sub(RECENT_BYTES)
}
