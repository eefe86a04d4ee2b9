//! The inventory file, which lists the manifests that must exist.
//!
//! Nothing else refers to a manifest, so without the inventory a deleted manifest would go unnoticed. With it, startup
//! reports a missing manifest like a damaged one, until a sweep updates the list.
//!
//! A name is added after its file is written and removed before its file is deleted, so a crash never leaves a dangling
//! name. The list may be incomplete, and a replica can run without it. The file is one sector that is overwritten in
//! place, which works even on a full disk. It holds the format version, one line per name, zero padding and a digest.
//!
//! A line may be a mark ([`stand_in_mark`], [`UNKNOWN_LOSS_MARK`]) instead of a name. Releases up to 0.1.2 report a
//! mark once as a missing file.

use std::collections::BTreeSet;
use std::io;

use lockstep_types::Height;
use lockstep_types::limits::FORMAT_VERSION;
use lockstep_wal::Disk;

use crate::damage::Damage;
use crate::sealed;

/// The name of the file.
pub const FILE: &str = "inventory";

/// The size of the file without its digest. It fits 15 names, and at most four snapshots are kept.
const BYTES: usize = 480;

/// The line which says that a manifest of unknown height may be lost. It sorts before the names, so it always fits.
pub(crate) const UNKNOWN_LOSS_MARK: &str = "a-manifest-may-be-lost";

/// Returns the line which says that the log's base does not imply an agreement on the snapshot at this height.
pub(crate) fn stand_in_mark(height: Height) -> String {
    // It sorts before the names, so it is never the one that does not fit.
    format!("awaits-quorum-{}", height.get())
}

/// Returns the listed file names. A file with a newer format counts as empty.
///
/// # Errors
/// The file is missing or damaged.
pub fn load(disk: &impl Disk) -> Result<BTreeSet<String>, Damage> {
    let bytes = sealed::read(disk, FILE)?;
    let Some(padded) = bytes.strip_prefix(&FORMAT_VERSION.to_le_bytes()) else { return Ok(BTreeSet::new()) };
    let text = String::from_utf8_lossy(padded);
    Ok(text.trim_end_matches('\0').lines().map(str::to_owned).collect())
}

fn store(disk: &impl Disk, manifests: &BTreeSet<String>) -> io::Result<()> {
    let mut bytes = FORMAT_VERSION.to_le_bytes().to_vec();
    for name in manifests {
        if bytes.len() + name.len() < BYTES {
            bytes.extend_from_slice(name.as_bytes());
            bytes.push(b'\n');
        }
    }
    bytes.resize(BYTES, 0);
    sealed::write_in_place(disk, FILE, &sealed::seal(bytes))
}

/// Adds manifests that are already durable.
pub(crate) fn add(disk: &impl Disk, mut manifests: BTreeSet<String>) {
    match load(disk) {
        Ok(listed) if listed.is_superset(&manifests) => return,
        listed => manifests.extend(listed.unwrap_or_default()),
    }
    // A failure is harmless: the manifests work without being listed, and the next sweep or startup tries again.
    let _ = store(disk, &manifests);
}

/// Reduces the list to `manifests`, which must be durable. `will_remove` says that other manifests are about to be
/// deleted.
///
/// # Errors
/// The file can be neither written nor removed. No manifest may be deleted in that case.
pub(crate) fn keep_only(disk: &impl Disk, manifests: &BTreeSet<String>, will_remove: bool) -> io::Result<()> {
    // Before a deletion the file is always rewritten. After a failed sync, its contents may exist only in the page
    // cache.
    if !will_remove && load(disk).is_ok_and(|listed| listed == *manifests) {
        return Ok(());
    }
    let stored = store(disk, manifests);
    if stored.is_err() && will_remove {
        // If the disk is too full even for this write, the inventory is removed so that the sweep can free space.
        return sealed::remove(disk, FILE);
    }
    Ok(())
}
