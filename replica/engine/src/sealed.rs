//! Small files that end with their digest. Of those without which a replica cannot start there are two, so that one that is
//! damaged or lost is made good by the other.

use std::io;

use lockstep_types::Digest;
use lockstep_wal::Disk;

use crate::damage::Damage;

/// Bytes of the digest at the end.
const DIGEST: usize = 32;

/// What there is of a file.
#[derive(Debug, PartialEq, Eq)]
pub enum Sealed {
    /// Neither it nor its copy.
    Missing,
    /// What was written, without the digest.
    Whole(Vec<u8>),
    /// Neither holds what was written; what is wrong with the first that is there.
    Damaged(&'static str),
}

/// Name of the second file.
pub fn copy_of(name: &str) -> String {
    format!("{name}.copy")
}

/// Writes it, durably. After a crash in between the file is newer than its copy.
pub fn store(disk: &impl Disk, name: &str, bytes: Vec<u8>) -> io::Result<()> {
    let bytes = seal(bytes);
    disk.replace(name, &bytes)?;
    disk.replace(&copy_of(name), &bytes)
}

/// Writes it in place, durably, if it is as long as before: that takes no room on a full disk. A crash damages
/// one of the two at most, and never the only one that is whole.
pub fn overwrite(disk: &impl Disk, name: &str, bytes: Vec<u8>) -> io::Result<()> {
    let bytes = seal(bytes);
    let mut files = [name.to_owned(), copy_of(name)];
    if read(disk, &files[1]).is_err() {
        files.reverse();
    }
    files.iter().try_for_each(|file| write_in_place(disk, file, &bytes))
}

/// Writes one file, durably; in place if it is as long as before.
pub(crate) fn write_in_place(disk: &impl Disk, file: &str, bytes: &[u8]) -> io::Result<()> {
    if disk.len(file).is_ok_and(|len| len == bytes.len() as u64) {
        disk.write_at(file, &[(0, &[bytes])])?;
        disk.sync(file)
    } else {
        disk.replace(file, bytes)
    }
}

/// What was written to one file.
pub(crate) fn read(disk: &impl Disk, file: &str) -> Result<Vec<u8>, Damage> {
    let bytes = disk.read(file).map_err(|error| Damage::unread(file, &error))?;
    open(bytes).map_err(|why| Damage::new(file, why))
}

/// What is wrong with a file and its copy, which must both be there.
pub(crate) fn damage(disk: &impl Disk, name: &str) -> impl Iterator<Item = Damage> {
    [name.to_owned(), copy_of(name)].into_iter().filter_map(|file| read(disk, &file).err())
}

/// The same of a file that comes and goes, so that a crash may leave one of the two.
pub(crate) fn damage_of_transient(disk: &impl Disk, name: &str) -> impl Iterator<Item = Damage> {
    damage(disk, name).filter(|damage| *damage != Damage::missing(&damage.file))
}

/// Reads the file, or its copy where that does not hold what was written.
pub fn load(disk: &impl Disk, name: &str) -> io::Result<Sealed> {
    let files = disk.list()?;
    let mut found = Sealed::Missing;
    for file in [name.to_owned(), copy_of(name)] {
        if !files.contains(&file) {
            continue;
        }
        let read = match disk.read(&file) {
            // A sector that cannot be read is as good as damaged, if the other file holds it.
            Err(_) if file == name && files.contains(&copy_of(name)) => continue,
            read => read?,
        };
        match open(read) {
            Ok(bytes) => return Ok(Sealed::Whole(bytes)),
            Err(why) if found == Sealed::Missing => found = Sealed::Damaged(why),
            Err(_) => {}
        }
    }
    Ok(found)
}

/// Removes it, if it is there. The copy goes first: one without its file is read as if that were lost.
pub fn remove(disk: &impl Disk, name: &str) -> io::Result<()> {
    let files = disk.list()?;
    [copy_of(name), name.to_owned()].iter().filter(|file| files.contains(file)).try_for_each(|file| disk.remove(file))
}

/// The bytes and their digest.
pub fn seal(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend_from_slice(Digest::of(&bytes).as_bytes());
    bytes
}

/// What was written, if the digest says so.
pub fn open(mut bytes: Vec<u8>) -> Result<Vec<u8>, &'static str> {
    let split = bytes.len().checked_sub(DIGEST).ok_or("it is too short")?;
    let digest = bytes.split_off(split);
    if Digest::of(&bytes).as_bytes()[..] == digest[..] { Ok(bytes) } else { Err("its checksum does not match") }
}
