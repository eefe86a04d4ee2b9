//! Notices that the data directory is a copy of its files.
//!
//! The file `origin` holds its own [`FileId`]. A tool that copies files cannot reproduce that id, so the copy of the
//! file names another file than itself. Each start creates the file again. A restore that overwrites the files in place
//! is therefore noticed too, unless the replica has not restarted since the copy was made.
//!
//! A snapshot of the block device or of the whole file system keeps the id, and goes unnoticed.
//!
//! A directory whose file is missing or damaged does not count as a copy. Earlier releases wrote none, and deleting it
//! is how an administrator lets a copy vote.

use std::io;

use bytes::Bytes;
use lockstep_types::DecodeError;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::limits::FORMAT_VERSION;
use lockstep_wal::{Disk, FileId};

use crate::damage::Damage;
use crate::sealed;

/// The name of the file.
pub const FILE: &str = "origin";
/// The name of the file until it holds its id.
const NEW_FILE: &str = "origin.new";

/// Returns whether the directory was copied since [`record`] last ran in it.
///
/// # Errors
/// The file exists, but is damaged.
pub fn is_copy(disk: &impl Disk) -> Result<bool, Damage> {
    let bytes = match sealed::read(disk, FILE) {
        Err(damage) if damage == Damage::missing(FILE) => return Ok(false),
        read => read?,
    };
    // Only a later release writes contents that this one cannot decode.
    let Ok(recorded) = decode(bytes.into()) else { return Ok(false) };
    let current = disk.file_id(FILE).map_err(|error| Damage::unreadable(FILE, &error))?;
    Ok(current.is_some_and(|current| !current.may_equal(recorded)))
}

/// Declares this directory to be the original.
pub(crate) fn record(disk: &impl Disk) -> io::Result<()> {
    // The file has an id only once it exists, and keeps it when it is overwritten and renamed.
    let placeholder = encode(FileId { inode: 0, created: None });
    disk.replace(NEW_FILE, &placeholder)?;
    let Some(id) = disk.file_id(NEW_FILE)? else { return disk.remove(NEW_FILE) };
    sealed::write_in_place(disk, NEW_FILE, &encode(id))?;
    disk.rename(NEW_FILE, FILE)
}

fn encode(id: FileId) -> Vec<u8> {
    let mut out = Writer::default();
    out.u16(FORMAT_VERSION).u64(id.inode).u64(id.created.unwrap_or(0));
    sealed::seal(out.finish())
}

fn decode(bytes: Bytes) -> Result<FileId, DecodeError> {
    let mut reader = Reader::new(bytes);
    let found = reader.u16("version")?;
    if found > FORMAT_VERSION {
        return Err(DecodeError::NewerVersion { what: FILE, found, known: FORMAT_VERSION });
    }
    let inode = reader.u64("inode")?;
    let created = reader.u64("creation time")?;
    reader.finish(FILE)?;
    Ok(FileId { inode, created: (created > 0).then_some(created) })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use lockstep_wal::FileDisk;

    use super::*;

    fn is_copy_at(folder: &std::path::Path) -> Result<bool, Damage> {
        is_copy(&FileDisk::open(folder).unwrap())
    }

    #[test]
    fn directory_that_is_renamed_or_changes_its_permissions_is_no_copy() {
        let root = tempfile::tempdir().unwrap();
        let before = root.path().join("before");
        let after = root.path().join("after");
        assert_eq!(is_copy_at(&before), Ok(false));
        record(&FileDisk::open(&before).unwrap()).unwrap();
        fs::rename(&before, &after).unwrap();
        fs::set_permissions(after.join(FILE), std::os::unix::fs::PermissionsExt::from_mode(0o660)).unwrap();
        assert_eq!(is_copy_at(&after), Ok(false));
    }

    #[test]
    fn copy_is_noticed_in_another_directory_and_over_a_later_file() {
        let original = tempfile::tempdir().unwrap();
        let copy = tempfile::tempdir().unwrap();
        record(&FileDisk::open(original.path()).unwrap()).unwrap();
        fs::copy(original.path().join(FILE), copy.path().join(FILE)).unwrap();
        assert_eq!(is_copy_at(copy.path()), Ok(true));

        record(&FileDisk::open(original.path()).unwrap()).unwrap();
        fs::copy(copy.path().join(FILE), original.path().join(FILE)).unwrap();
        assert_eq!(is_copy_at(original.path()), Ok(true));

        record(&FileDisk::open(copy.path()).unwrap()).unwrap();
        assert_eq!(is_copy_at(copy.path()), Ok(false));
    }

    #[test]
    fn format_is_frozen() {
        let frozen = lockstep_fixtures::Fixtures::of("v9", FILE);
        let id = FileId { inode: 1_234, created: Some(1_800_000_000_123_456_789) };
        frozen.check(FILE, &id, |id| encode(*id), |bytes| decode(sealed::open(bytes).unwrap().into()).unwrap());
        frozen.finish();
    }

    #[test]
    fn damaged_file_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(FILE), [7; 50]).unwrap();
        assert_eq!(is_copy_at(folder.path()), Err(Damage::new(FILE, "its checksum does not match")));
    }
}
