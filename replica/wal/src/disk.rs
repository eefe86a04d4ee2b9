//! The [`Disk`] trait: a flat directory of files with positioned writes and reliable syncs.

use std::io;

use rustix::io::Errno;

/// The unit in which a device reads.
const BLOCK: usize = 4096;
/// The filler for unreadable blocks. Zeros would look like space that was never written.
const UNREADABLE: u8 = 0xbd;

/// Returns true if `error` means that the device cannot read the stored data, for example because of a bad sector or a
/// checksum mismatch. File systems report this with several error codes.
pub fn is_unreadable(error: &io::Error) -> bool {
    let errors = [Errno::IO, Errno::NODATA, Errno::ILSEQ, Errno::BADMSG];
    errors.iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// Returns true if [`Disk::read_lossy`] has put these bytes in the place of an unreadable block.
pub(crate) fn is_filler(block: &[u8]) -> bool {
    block.iter().all(|byte| *byte == UNREADABLE)
}

/// What tells a file from a copy of it. The device number is no part of it, because it can change with each mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    /// The inode number.
    pub inode: u64,
    /// The creation time in nanoseconds since 1970, if the file system reports it.
    pub created: Option<u64>,
}

impl FileId {
    /// Returns false if the two ids cannot belong to one file.
    pub fn may_equal(self, other: FileId) -> bool {
        match (self.created, other.created) {
            // A file system may reuse an inode number at once.
            (Some(created), Some(other_created)) => created == other_created && self.inode == other.inode,
            _ => self.inode == other.inode,
        }
    }
}

/// A flat directory of files.
///
/// - Names are plain file names such as `wal-000000000001.log`, never paths.
/// - A write is durable only after [`Disk::sync`] has returned. Until then, any subset of its sectors may survive a
///   power cut.
/// - After a failed write, the contents of the file are unknown. The log then stops writing.
///
/// Implemented by [`crate::FileDisk`] and by the simulator.
pub trait Disk: Send + Sync + 'static {
    /// Lists all files. Syncs the directory first, so that every listed file survives a power cut.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Returns whether [`Disk::list`] would name a file. The listing of a large state takes seconds.
    fn has(&self, name: &str) -> io::Result<bool> {
        Ok(self.list()?.iter().any(|file| file == name))
    }

    /// Returns the size of a file in bytes.
    fn len(&self, name: &str) -> io::Result<u64>;

    /// Fills `buf` from `offset`. Fails with [`io::ErrorKind::UnexpectedEof`] if the file is too short.
    fn read_at(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()>;

    /// Like [`Disk::read_at`], for one of thousands of files, which must not stay open.
    fn read_once(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.read_at(name, offset, buf)
    }

    /// Fills `buf` and returns true if that needs no wait for the device. Otherwise it lets the device start the read.
    fn try_read(&self, _name: &str, _offset: u64, _buf: &mut [u8]) -> bool {
        false
    }

    /// Like [`Disk::read_at`], but replaces permanently unreadable blocks with filler bytes, so that a caller that
    /// verifies checksums treats them as corrupt. Returns true if there was such a block.
    fn read_lossy(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<bool> {
        match self.read_at(name, offset, buf) {
            Err(error) if is_unreadable(&error) => {}
            read => return read.map(|()| false),
        }

        // Read block by block, to find the part that is unreadable.
        let mut found_bad_block = false;
        for (at, block) in (offset..).step_by(BLOCK).zip(buf.chunks_mut(BLOCK)) {
            match self.read_at(name, at, block) {
                Err(error) if is_unreadable(&error) && self.is_bad_block(name, at, block.len())? => {
                    block.fill(UNREADABLE);
                    found_bad_block = true;
                }
                // The error has passed, so the block can be read after all.
                Err(error) if is_unreadable(&error) => self.read_at(name, at, block)?,
                read => read?,
            }
        }
        Ok(found_bad_block)
    }

    /// Returns true if this range is permanently unreadable. A temporary failure of the whole device must not make an
    /// intact log look corrupt.
    ///
    /// # Errors
    /// Fails if no other file can be read either.
    fn is_bad_block(&self, name: &str, offset: u64, len: usize) -> io::Result<bool> {
        is_isolated_read_error(self, name, offset, len)
    }

    /// Reads a whole small file.
    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let length = usize::try_from(self.len(name)?).map_err(io::Error::other)?;
        let mut bytes = vec![0; length];
        self.read_at(name, 0, &mut bytes)?;
        Ok(bytes)
    }

    /// Returns the id of a file, which survives writes, renames and mounts. Returns `None` if the disk has no such ids,
    /// as the default implementation does.
    fn file_id(&self, _name: &str) -> io::Result<Option<FileId>> {
        Ok(None)
    }

    /// Returns true if one operation, such as loading a snapshot, may use the disk from several threads. A simulated
    /// disk needs a fixed order of calls, so the default is false.
    fn allows_threads(&self) -> bool {
        false
    }

    /// Returns the free space in bytes. The default implementation reports no limit.
    fn free(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    /// Like [`Disk::free`], but first releases any space that the disk holds back, if only that makes `needed` bytes
    /// free.
    fn free_for(&self, _needed: u64) -> io::Result<u64> {
        self.free()
    }

    /// Creates a file of `len` zero bytes with its blocks allocated, and syncs the file and the directory. The file
    /// must not exist.
    fn allocate(&self, name: &str, len: u64) -> io::Result<()>;

    /// Performs positioned vectored writes in order. Each part is an offset and the slices to write there. All parts
    /// must lie within the file.
    fn write_at(&self, name: &str, parts: &[(u64, &[&[u8]])]) -> io::Result<()>;

    /// Makes all writes to the file durable (`fdatasync`).
    fn sync(&self, name: &str) -> io::Result<()>;

    /// Replaces a small file atomically and durably: writes a temporary file, syncs it, renames it and syncs the
    /// directory.
    fn replace(&self, name: &str, contents: &[u8]) -> io::Result<()>;

    /// Replaces several small files, each like [`Disk::replace`]. An implementation may share syncs between them, so a
    /// crash or an error can leave any of them replaced. No file is ever incomplete under its name.
    fn replace_all(&self, files: &[(String, &[u8])]) -> io::Result<()> {
        files.iter().try_for_each(|(name, contents)| self.replace(name, contents))
    }

    /// Renames a file atomically, replacing any file named `to`, and syncs the directory.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file and syncs the directory.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Removes several files in no particular order. An implementation may sync the directory only once, so a crash can
    /// leave any of them behind.
    fn remove_all(&self, names: &[String]) -> io::Result<()> {
        names.iter().try_for_each(|name| self.remove(name))
    }

    /// Flushes and then drops the cached pages of a file, so that later reads come from the device.
    fn drop_cache(&self, name: &str) -> io::Result<()>;
}

/// Returns true if this range is unreadable while the device can still read another file, bypassing the cache.
pub(crate) fn is_isolated_read_error(
    disk: &(impl Disk + ?Sized),
    name: &str,
    offset: u64,
    len: usize,
) -> io::Result<bool> {
    let read_error = || match disk.read_at(name, offset, &mut vec![0; len]) {
        Err(error) if is_unreadable(&error) => Ok(Some(error)),
        read => read.map(|()| None),
    };
    let Some(error) = read_error()? else { return Ok(false) };

    // If no other file can be read from the device either, the whole device has failed.
    let is_readable = |other: &String| {
        let has_data = disk.len(other).is_ok_and(|len| len > 0);
        has_data && disk.drop_cache(other).is_ok() && disk.read_at(other, 0, &mut [0]).is_ok()
    };
    if !disk.list()?.iter().any(|other| other != name && is_readable(other)) {
        return Err(error);
    }
    // The device may have recovered since the first read.
    Ok(read_error()?.is_some())
}
