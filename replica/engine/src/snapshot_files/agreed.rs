//! The file that lists the newest snapshots that a quorum has agreed on.
//!
//! After a restart, a replica would otherwise know that only of the log's base, and need a quorum to learn it of the
//! others again. Damage may have left no such quorum. With this list, an agreed snapshot can replace lost blocks and be
//! offered at once, and a lost manifest can be fetched by its digest from a single peer.
//!
//! An agreement is never taken back, so an outdated list is only incomplete, and a replica can run without the file.
//! Like the [inventory](super::inventory), it is one [sealed](crate::sealed) sector that is overwritten in place. It
//! holds a version, the references of the snapshots and zero padding.

use std::collections::BTreeSet;

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{DecodeError, SnapshotRef};
use lockstep_wal::Disk;

use crate::damage::Damage;
use crate::log::{encode_reference, read_reference};
use crate::sealed;

/// The name of the file.
pub const FILE: &str = "agreed";
/// The most snapshots that the file lists.
pub(crate) const LISTED_MAX: usize = 4;

const VERSION: u16 = 1;
/// The size of the file without its digest.
const BYTES: usize = 480;

/// Returns the listed snapshots. A file that is missing or has a newer format counts as empty.
///
/// # Errors
/// The file is damaged.
pub fn load(disk: &impl Disk) -> Result<BTreeSet<SnapshotRef>, Damage> {
    match sealed::read(disk, FILE) {
        Ok(contents) => decode(contents).map_err(|error| Damage::new(FILE, error)),
        Err(damage) if damage == Damage::missing(FILE) => Ok(BTreeSet::new()),
        Err(damage) => Err(damage),
    }
}

/// Replaces the list. A failure is harmless, and the next agreement writes the file again.
pub(crate) fn store(disk: &impl Disk, snapshots: &BTreeSet<SnapshotRef>) {
    let _ = sealed::write_in_place(disk, FILE, &sealed::seal(encode(snapshots)));
}

fn encode(snapshots: &BTreeSet<SnapshotRef>) -> Vec<u8> {
    assert!(snapshots.len() <= LISTED_MAX, "{} snapshots do not fit into one sector", snapshots.len());
    let mut out = Writer::with_capacity(BYTES);
    out.u16(VERSION).u8(snapshots.len() as u8);
    for snapshot in snapshots {
        out.raw(&encode_reference(snapshot.block)).raw(snapshot.manifest.as_bytes());
    }
    let mut contents = out.finish();
    contents.resize(BYTES, 0);
    contents
}

fn decode(contents: Vec<u8>) -> Result<BTreeSet<SnapshotRef>, DecodeError> {
    let mut reader = Reader::new(contents.into());
    let mut snapshots = BTreeSet::new();
    if reader.u16("version")? == VERSION {
        for _ in 0..reader.u8("number of snapshots")? {
            let block = read_reference(&mut reader)?;
            snapshots.insert(SnapshotRef { block, manifest: reader.digest("manifest")? });
        }
    }
    Ok(snapshots)
}

#[cfg(test)]
mod tests {
    use lockstep_types::{BlockRef, Digest, Height, Slot, View};

    use super::*;

    #[test]
    fn format_is_frozen() {
        let frozen = lockstep_fixtures::Fixtures::of("v9", FILE);
        let snapshot = |height| SnapshotRef {
            block: BlockRef {
                view: View::new(4, Slot::new(2)),
                height: Height::new(height),
                hash: Digest::of(b"block"),
            },
            manifest: Digest::of(b"manifest"),
        };
        let listed = BTreeSet::from([12, 24, 36, 48].map(snapshot));
        frozen.check(FILE, &listed, encode, |bytes| decode(bytes).unwrap());
        frozen.finish();
    }
}
