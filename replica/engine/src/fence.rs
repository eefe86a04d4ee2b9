//! The fence file, which records that a quorum disagreed with this replica's state from some block on.
//!
//! While the file exists, startup does not load any snapshot at or above that block. A restart therefore cannot lift a
//! fence.

use std::io;

use bytes::Bytes;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::limits::FORMAT_VERSION;
use lockstep_types::{DecodeError, Digest, Height};
use lockstep_wal::Disk;
use thiserror::Error;

use crate::sealed::{self, Sealed};

/// The name of the file.
pub const FILE: &str = "fence";

/// The contents of the fence file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fence {
    /// The first block whose result is known to differ from the quorum's.
    pub block: Height,
    /// True if the states were equal before `block`.
    pub exact: bool,
    /// The quorum's execution digest after `block`.
    pub digest: Digest,
}

/// The reason why the fence file cannot be read. The replica must not start, because it could load a state that a
/// quorum has rejected.
#[derive(Debug, Error)]
pub enum FenceError {
    /// The disk failed.
    #[error("failed to read file {FILE} in the data directory: {source}; check the volume, then restart the replica")]
    Disk {
        /// The disk's error.
        source: io::Error,
    },
    /// Both copies of the file are corrupt.
    #[error(
        "file {FILE} in the data directory is damaged: {why}; it recorded which part of this replica's state is \
         wrong: if the others form a quorum, give the replica an empty directory so that it joins as a new replica"
    )]
    Damaged {
        /// A description of the damage.
        why: String,
    },
    /// A newer release wrote the file.
    #[error(
        "file {FILE} in the data directory has format version {found}, this release reads up to \
         {FORMAT_VERSION}; run the release that wrote it, or a newer one"
    )]
    Newer {
        /// The version that was found.
        found: u16,
    },
}

impl Fence {
    /// Reads the fence file, if it exists.
    ///
    /// # Errors
    /// The disk fails, or the file is damaged or has a newer format.
    pub fn load(disk: &impl Disk) -> Result<Option<Self>, FenceError> {
        let damaged = |why: &str| FenceError::Damaged { why: why.to_owned() };
        let bytes = match sealed::load(disk, FILE).map_err(|source| FenceError::Disk { source })? {
            Sealed::Missing => return Ok(None),
            Sealed::Damaged(why) => return Err(damaged(why)),
            Sealed::Intact(bytes) => bytes,
        };
        Self::decode(Bytes::from(bytes)).map(Some).map_err(|error| match error {
            DecodeError::NewerVersion { found, .. } => FenceError::Newer { found },
            error => damaged(&error.to_string()),
        })
    }

    /// Writes the fence file durably.
    pub(crate) fn store(&self, disk: &impl Disk) -> io::Result<()> {
        let mut out = Writer::default();
        out.u16(FORMAT_VERSION).height(self.block).u8(self.exact.into()).raw(self.digest.as_bytes());
        sealed::store(disk, FILE, out.finish())
    }

    /// Removes the fence file, if it exists, and first any checkpoint of the state that it has rejected.
    pub(crate) fn remove(disk: &impl Disk) -> io::Result<()> {
        crate::spill::checkpoint::remove(disk)?;
        sealed::remove(disk, FILE)
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let found = reader.u16("fence version")?;
        if found > FORMAT_VERSION {
            return Err(DecodeError::NewerVersion { what: "fence", found, known: FORMAT_VERSION });
        }
        let block = reader.height("fence block")?;
        let exact = reader.u8("fence exactness")? != 0;
        let digest = reader.digest("fence digest")?;
        reader.finish("fence")?;
        Ok(Fence { block, exact, digest })
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wal::FileDisk;

    use super::*;

    #[test]
    fn fence_is_loaded_until_removed() {
        let folder = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(folder.path()).unwrap();
        assert_eq!(Fence::load(&disk).unwrap(), None);
        Fence::remove(&disk).expect("removing a missing fence succeeds");
        let fence = Fence { block: Height::new(57), exact: true, digest: Digest::of(b"state") };
        fence.store(&disk).unwrap();
        assert_eq!(Fence::load(&disk).unwrap(), Some(fence));
        Fence::remove(&disk).unwrap();
        assert_eq!(Fence::load(&disk).unwrap(), None);
    }

    #[test]
    fn fence_of_version_1_is_read() {
        let frozen = lockstep_fixtures::Fixtures::of("v1", "fence");
        let folder = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(folder.path()).unwrap();
        let encode = |fence: &Fence| {
            fence.store(&disk).unwrap();
            disk.read(FILE).unwrap()
        };
        let decode = |bytes: Vec<u8>| {
            disk.replace(FILE, &bytes).unwrap();
            Fence::load(&disk).unwrap().expect("the fence file exists")
        };
        let fence = Fence { block: Height::new(57), exact: true, digest: Digest::of(b"state") };
        frozen.check("fence", &fence, encode, decode);
        frozen.finish();
    }

    #[test]
    fn fence_is_refused_if_both_copies_are_damaged() {
        let folder = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(folder.path()).unwrap();
        Fence { block: Height::new(57), exact: true, digest: Digest::of(b"state") }.store(&disk).unwrap();
        let good = std::fs::read(folder.path().join(FILE)).unwrap();
        for at in 0..good.len() {
            let mut bytes = good.clone();
            bytes[at] ^= 3;
            std::fs::write(folder.path().join(FILE), &bytes).unwrap();
            assert!(Fence::load(&disk).unwrap().is_some(), "byte {at}: the copy is intact");
            std::fs::write(folder.path().join(sealed::copy_of(FILE)), bytes).unwrap();
            assert!(matches!(Fence::load(&disk), Err(FenceError::Damaged { .. })), "byte {at}");
            std::fs::write(folder.path().join(sealed::copy_of(FILE)), &good).unwrap();
        }
    }
}
