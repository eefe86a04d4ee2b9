//! Small checksummed files. A *sealed* file ends with the digest of its contents.
//!
//! Files that a replica needs in order to start are stored twice, as `name` and `name.copy`. If one is corrupt or lost,
//! the other is used. If both are corrupt, the digest can still locate one flipped bit.
//!
//! The digest is checked before the format version, so that a damaged file is not mistaken for a newer format.

use std::io;

use lockstep_types::Digest;
use lockstep_wal::Disk;

use crate::damage::Damage;

/// The size of the trailing digest.
const DIGEST: usize = 32;
/// The size up to which a flipped bit is looked for. That takes a fraction of a second.
const CORRECTED_BYTES_MAX: usize = 4096;

/// The result of loading a file that has a copy.
#[derive(Debug, PartialEq, Eq)]
pub enum Sealed {
    /// Neither the file nor its copy exists.
    Missing,
    /// The verified contents, without the digest.
    Intact(Vec<u8>),
    /// Neither file is intact. Describes the problem with the first one that exists.
    Damaged(&'static str),
}

/// Returns the name of a file's copy.
pub fn copy_of(name: &str) -> String {
    format!("{name}.copy")
}

/// Durably replaces a file and then its copy. A crash in between leaves the file newer than the copy.
pub fn store(disk: &impl Disk, name: &str, bytes: Vec<u8>) -> io::Result<()> {
    let bytes = seal(bytes);
    disk.replace(name, &bytes)?;
    disk.replace(&copy_of(name), &bytes)
}

/// Durably writes a file and its copy, in place if the length is unchanged, which works on a full disk. A crash damages
/// at most one of the two, and never the only intact one.
pub fn overwrite(disk: &impl Disk, name: &str, bytes: Vec<u8>) -> io::Result<()> {
    let bytes = seal(bytes);
    let copy = copy_of(name);
    // If the copy is not intact, write it first, so that the intact file is not at risk until there are two.
    let is_copy_intact = read(disk, &copy).is_ok();
    let order = if is_copy_intact { [name, copy.as_str()] } else { [copy.as_str(), name] };
    for file in order {
        write_in_place(disk, file, &bytes)?;
    }
    Ok(())
}

/// Durably writes one file, in place if the length is unchanged.
pub(crate) fn write_in_place(disk: &impl Disk, file: &str, bytes: &[u8]) -> io::Result<()> {
    if disk.len(file).is_ok_and(|len| len == bytes.len() as u64) {
        disk.write_at(file, &[(0, &[bytes])])?;
        disk.sync(file)
    } else {
        disk.replace(file, bytes)
    }
}

/// Reads and verifies one file.
pub(crate) fn read(disk: &impl Disk, file: &str) -> Result<Vec<u8>, Damage> {
    let bytes = disk.read(file).map_err(|error| Damage::unreadable(file, &error))?;
    open(bytes).map_err(|reason| Damage::new(file, reason))
}

/// Returns the damage to a file and its copy. A missing file counts as damage.
pub(crate) fn damage(disk: &impl Disk, name: &str) -> impl Iterator<Item = Damage> {
    [name.to_owned(), copy_of(name)].into_iter().filter_map(|file| read(disk, &file).err())
}

/// Like [`damage`], but ignores a missing file. This is for files that are created and removed during operation, where
/// a crash may leave only one of the two.
pub(crate) fn damage_of_transient(disk: &impl Disk, name: &str) -> impl Iterator<Item = Damage> {
    damage(disk, name).filter(|damage| *damage != Damage::missing(&damage.file))
}

/// Loads a file, or its copy if the file is not intact.
pub fn load(disk: &impl Disk, name: &str) -> io::Result<Sealed> {
    let mut damaged = Vec::new();
    for file in [name.to_owned(), copy_of(name)] {
        if !disk.has(&file)? {
            continue;
        }
        let bytes = match disk.read(&file) {
            Ok(bytes) => bytes,
            // Treat an unreadable file like a corrupt one if there is a copy to fall back on.
            Err(_) if file == name && disk.has(&copy_of(name))? => continue,
            Err(error) => return Err(error),
        };
        match open(bytes.clone()) {
            Ok(contents) => return Ok(Sealed::Intact(contents)),
            Err(reason) => damaged.push((reason, bytes)),
        }
    }

    let Some((first_reason, _)) = damaged.first() else { return Ok(Sealed::Missing) };
    match damaged.iter().find_map(|(_, bytes)| correct_one_bit(bytes)) {
        Some(corrected) => Ok(Sealed::Intact(corrected)),
        None => Ok(Sealed::Damaged(first_reason)),
    }
}

/// Returns the contents of a small sealed file that has one flipped bit. It tries each bit in turn.
fn correct_one_bit(damaged: &[u8]) -> Option<Vec<u8>> {
    if damaged.len() > CORRECTED_BYTES_MAX {
        return None;
    }
    (0..8 * damaged.len()).find_map(|bit| {
        let mut candidate = damaged.to_vec();
        candidate[bit / 8] ^= 1 << (bit % 8);
        open(candidate).ok()
    })
}

/// Removes a file and its copy, if they exist. The copy goes first, because a copy on its own looks as if the file had
/// been lost.
pub fn remove(disk: &impl Disk, name: &str) -> io::Result<()> {
    for file in [copy_of(name), name.to_owned()] {
        if disk.has(&file)? {
            disk.remove(&file)?;
        }
    }
    Ok(())
}

/// Appends the digest of `bytes`.
pub fn seal(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend_from_slice(Digest::of(&bytes).as_bytes());
    bytes
}

/// Verifies and strips the trailing digest.
pub fn open(mut bytes: Vec<u8>) -> Result<Vec<u8>, &'static str> {
    let split = bytes.len().checked_sub(DIGEST).ok_or("it is too short")?;
    let digest = bytes.split_off(split);
    if Digest::of(&bytes).as_bytes()[..] == digest[..] { Ok(bytes) } else { Err("its checksum does not match") }
}
