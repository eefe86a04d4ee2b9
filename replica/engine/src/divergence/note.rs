//! The file `disputed`, which records that this replica has halted over a snapshot.
//!
//! A restart loads that snapshot, and the peer may have discarded its own by then. Without the file, the replica would
//! serve the suspect state until the next snapshots differ. That is also all that a damaged or missing file costs. One
//! that stays too long has no effect once a quorum agrees on a later snapshot.

use std::io;

use bytes::Bytes;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::limits::FORMAT_VERSION;
use lockstep_types::{DecodeError, Digest, Height, Slot};
use lockstep_wal::Disk;

use crate::sealed;

/// The name of the file.
pub const FILE: &str = "disputed";

/// The contents of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DisputeNote {
    /// The height of the snapshots that differ.
    pub(super) block: Height,
    /// The execution digest at that height.
    pub(super) digest: Digest,
    /// The peer with the other snapshot.
    pub(super) peer: Slot,
}

impl DisputeNote {
    /// Reads the file, if it is intact.
    pub(crate) fn load(disk: &impl Disk) -> Option<Self> {
        let contents = sealed::read(disk, FILE).ok()?;
        Self::decode(contents.into()).ok()
    }

    /// Writes the file, or removes it if there is no `note`.
    pub(crate) fn update(disk: &impl Disk, note: Option<Self>) -> io::Result<()> {
        match note {
            Some(note) => disk.replace(FILE, &sealed::seal(note.encode())),
            None => disk.remove(FILE),
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Writer::default();
        out.u16(FORMAT_VERSION).height(self.block).raw(self.digest.as_bytes()).u32(self.peer.get());
        out.finish()
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let found = reader.u16("version")?;
        if found > FORMAT_VERSION {
            return Err(DecodeError::NewerVersion { what: FILE, found, known: FORMAT_VERSION });
        }
        let block = reader.height("block")?;
        let digest = reader.digest("digest")?;
        let peer = Slot::new(reader.u32("peer")?);
        reader.finish(FILE)?;
        Ok(DisputeNote { block, digest, peer })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_frozen() {
        let frozen = lockstep_fixtures::Fixtures::of("v9", FILE);
        let note = DisputeNote { block: Height::new(57), digest: Digest::of(b"state"), peer: Slot::new(2) };
        frozen.check(FILE, &note, DisputeNote::encode, |bytes| DisputeNote::decode(bytes.into()).unwrap());
        frozen.finish();
    }
}
