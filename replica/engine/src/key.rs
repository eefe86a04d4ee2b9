//! The signing key of a replica in the Byzantine model.
//!
//! The key is created in an empty data directory, just before the identity, and the replica id is its digest. It never
//! leaves the volume. It is stored in one small file with a copy (see [`sealed`]).

use std::io;

use lockstep_proof::SecretKey;
use lockstep_wal::Disk;
use thiserror::Error;

use crate::identity;
use crate::sealed::{self, Sealed};

/// The name of the key file.
pub const FILE: &str = "key";

/// The reason why a replica has no key.
#[derive(Debug, Error)]
pub enum KeyError {
    /// A disk operation failed.
    #[error("failed to access file {FILE} in the data directory: {0}; check the volume, then restart the replica")]
    Disk(#[from] io::Error),
    /// The directory has an identity, but no intact key.
    #[error(
        "the data directory has an identity but no intact file {FILE}: it belongs to a service with the crash fault \
         model, the replica was removed, or the file is damaged; \
         if the others form a quorum, \
         give this replica an empty directory so that it joins as a new replica"
    )]
    Unavailable,
}

/// Loads the key. If the directory has neither a key nor an identity yet, it stores and returns `new` instead.
///
/// # Errors
/// See [`KeyError`].
pub fn load_or_create(disk: &impl Disk, new: SecretKey) -> Result<SecretKey, KeyError> {
    let key = match sealed::load(disk, FILE)? {
        Sealed::Intact(seed) => SecretKey::from_seed(seed.try_into().map_err(|_| KeyError::Unavailable)?),
        Sealed::Missing | Sealed::Damaged(_) => {
            // The replica id is the digest of the key, so no other key can serve an existing identity.
            let has_identity = sealed::load(disk, identity::FILE)? != Sealed::Missing;
            if has_identity {
                return Err(KeyError::Unavailable);
            }
            new
        }
    };
    // This also repairs a damaged copy.
    sealed::overwrite(disk, FILE, key.seed().into())?;
    Ok(key)
}

/// Overwrites and removes the key of a removed replica. A thief of f+1 old keys could deceive a client of an old epoch.
///
/// # Errors
/// Fails on an I/O error.
pub fn destroy(disk: &impl Disk) -> io::Result<()> {
    for file in [FILE.to_owned(), sealed::copy_of(FILE)] {
        if let Ok(length) = disk.len(&file) {
            sealed::write_in_place(disk, &file, &vec![0; length as usize])?;
        }
    }
    sealed::remove(disk, FILE)
}
