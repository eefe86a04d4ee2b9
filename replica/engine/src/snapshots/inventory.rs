//! Which manifests must be on the disk. A manifest names its chunks, and nothing else names a manifest: without this file one that is
//! deleted would go unnoticed. With it that is the same as one that is damaged: known to each start until the next sweep.
//!
//! A name is added after its file is written and taken out before that is removed, so no crash makes it name what is not there. It may
//! name too few, and a replica does without it. One sector, written in place, which takes no room on a full disk: the format version,
//! a line for each name, zeros, a digest.

use std::collections::BTreeSet;
use std::io;

use lockstep_types::limits::FORMAT_VERSION;
use lockstep_wal::Disk;

use crate::damage::Damage;
use crate::sealed;

/// Name of the file.
pub const FILE: &str = "inventory";

/// Bytes before the digest. Room for 15 names, where four snapshots are kept.
const BYTES: usize = 480;

/// The names in it; none in one of a later format.
///
/// # Errors
/// It is missing or damaged.
pub fn load(disk: &impl Disk) -> Result<BTreeSet<String>, Damage> {
    let bytes = sealed::read(disk, FILE)?;
    let lines = String::from_utf8_lossy(bytes.strip_prefix(&FORMAT_VERSION.to_le_bytes()).unwrap_or_default());
    Ok(lines.trim_end_matches('\0').lines().map(str::to_owned).collect())
}

fn store(disk: &impl Disk, manifests: &BTreeSet<String>) -> io::Result<()> {
    let mut bytes = FORMAT_VERSION.to_le_bytes().to_vec();
    for name in manifests {
        if bytes.len() + name.len() < BYTES {
            bytes.extend(name.bytes().chain([b'\n']));
        }
    }
    bytes.resize(BYTES, 0);
    sealed::write_in_place(disk, FILE, &sealed::seal(bytes))
}

/// These manifests are durable.
pub(super) fn add(disk: &impl Disk, mut manifests: BTreeSet<String>) {
    match load(disk) {
        Ok(named) if named.is_superset(&manifests) => return,
        named => manifests.extend(named.unwrap_or_default()),
    }
    // They serve as well if they are not named, and the next sweep or start tries again.
    let _ = store(disk, &manifests);
}

/// All manifests but these, which are durable, are about to be removed. `removes`: there are others.
///
/// # Errors
/// It can be neither written nor removed, so no manifest may go.
pub(super) fn keep_only(disk: &impl Disk, manifests: &BTreeSet<String>, removes: bool) -> io::Result<()> {
    // After a sync that failed, what is read may be in a cache alone.
    if !removes && load(disk).is_ok_and(|named| named == *manifests) {
        return Ok(());
    }
    // A disk that is too full even for this is the one that needs the sweep.
    store(disk, manifests).or_else(|_| if removes { sealed::remove(disk, FILE) } else { Ok(()) })
}
