//! [`FileDisk`]: a [`Disk`] backed by a directory that one process locks for itself. Dropping the page cache works only
//! on Linux.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, IoSlice, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use crate::disk::is_isolated_read_error;
use crate::error::DiskError;
use crate::{Disk, FileId};

/// The name of the lock file.
const LOCK: &str = "LOCK";
/// The suffix of incomplete files. They are removed at the next start.
const TEMPORARY: &str = ".tmp";
/// The permissions of a file that only its owner may read.
const PRIVATE_MODE: u32 = 0o600;
/// The maximum number of slices in one `pwritev` on Linux.
const IOV_MAX: usize = 1024;
/// The size of each write when a file is zero-filled. Linux caches the file in folios of that size, and each later
/// write and sync visits all blocks of its folios, so large ones would slow down every commit.
const ZEROS: usize = 32 << 10;
/// The zeros that share a sync. A concurrent commit waits for at most this much.
const ZEROS_PER_SYNC: u64 = 1 << 20;

/// The number of attempts to read a range at startup before it counts as a bad block.
const BAD_BLOCK_ATTEMPTS: u32 = 11;
/// The pause between those attempts.
const BAD_BLOCK_RETRY_DELAY: Duration = Duration::from_secs(3);
/// For this long after a bad block was found, other unreadable ranges get a single attempt.
const BAD_BLOCK_WINDOW: Duration = Duration::from_secs(60);

/// A directory that stays locked until this value is dropped. File handles are cached.
#[derive(Debug)]
pub struct FileDisk {
    dir: PathBuf,
    files: Mutex<HashMap<String, Arc<File>>>,
    /// Holds the `flock`. The file is created at the first start and never replaced.
    lock: File,
    /// The time at which a bad block was last found.
    last_bad_block: Mutex<Option<Instant>>,
    /// True until [`FileDisk::started`] is called. Until then no peer or client is waiting for this process.
    starting: AtomicBool,
    /// The names of the files that are created with [`PRIVATE_MODE`].
    private: Vec<String>,
    /// The file of [`FileDisk::hold_ballast`], and its size.
    ballast: Mutex<Option<(File, u64)>>,
}

impl FileDisk {
    /// Marks the end of startup. From now on peers and clients would wait during retries, so an unreadable range counts
    /// as a bad block after one immediate retry.
    pub fn started(&self) {
        self.starting.store(false, Ordering::Relaxed);
    }

    /// Locks `dir`, creating it if necessary, and removes temporary files left by an earlier process.
    pub fn open(dir: impl AsRef<Path>) -> Result<FileDisk, DiskError> {
        let dir = dir.as_ref().to_owned();
        create_dir(&dir).map_err(|error| DiskError::Create { path: dir.clone(), error })?;
        let not_writable = |error| DiskError::NotWritable { path: dir.clone(), error };
        let path = dir.join(LOCK);
        let lock = OpenOptions::new().create(true).truncate(false).read(true).write(true).open(&path);
        let lock = lock.map_err(not_writable)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(DiskError::Locked { path }),
            Err(TryLockError::Error(error)) => return Err(not_writable(error)),
        }
        // The probe is empty, so that a replica with a full disk can still start and serve its data.
        File::create(dir.join(format!("probe{TEMPORARY}"))).map_err(not_writable)?;
        remove_temporaries(&dir).map_err(not_writable)?;
        Ok(FileDisk {
            dir,
            files: Mutex::default(),
            lock,
            last_bad_block: Mutex::default(),
            starting: AtomicBool::new(true),
            private: Vec::new(),
            ballast: Mutex::default(),
        })
    }

    /// Lets only the owner read the file `name`, whether it exists already or is created later.
    pub fn make_private(&mut self, name: &str) -> io::Result<()> {
        self.private.push(name.to_owned());
        match fs::set_permissions(self.path(name), Permissions::from_mode(PRIVATE_MODE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Returns true if the directory was removed, emptied, moved or replaced since it was opened. Writes and syncs on
    /// the open files still succeed in that case, but a restart would not find the data.
    pub fn is_gone(&self) -> bool {
        !is_at(&self.lock, &self.path(LOCK))
    }

    /// Returns the size of the file system.
    pub fn size(&self) -> io::Result<u64> {
        let system = rustix::fs::statvfs(&self.dir)?;
        Ok(system.f_blocks.saturating_mul(system.f_frsize))
    }

    /// Returns the number of further files that the file system can hold, if it reports a limit.
    pub fn free_inodes(&self) -> Option<u64> {
        let system = rustix::fs::statvfs(&self.dir).ok()?;
        if system.f_files > 0 { Some(system.f_favail) } else { None }
    }

    /// Occupies `len` bytes of the file system until the returned file is dropped. The file has no name, so no crash
    /// can leave it behind.
    pub fn occupy(&self, len: u64) -> io::Result<File> {
        let path = self.path(&format!("ballast{TEMPORARY}"));
        let mut file = File::create(&path)?;
        fs::remove_file(&path)?;
        io::copy(&mut io::repeat(0xb5).take(len), &mut file)?;
        Ok(file)
    }

    /// Holds `len` bytes back, unless it already holds some. A small snapshot or file then fits even if another program
    /// has filled the disk. They are released only for a write that needs them, or that program would take them too.
    pub fn hold_ballast(&self, len: u64) -> io::Result<()> {
        if self.ballast().is_none() {
            let file = self.occupy(len)?;
            *self.ballast() = Some((file, len));
        }
        Ok(())
    }

    fn ballast(&self) -> MutexGuard<'_, Option<(File, u64)>> {
        self.ballast.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Releases the ballast if it has at least `bytes`, and returns whether it did.
    fn release_ballast(&self, bytes: u64) -> bool {
        self.ballast().take_if(|(_, len)| *len >= bytes).is_some()
    }

    fn path(&self, name: &str) -> PathBuf {
        assert!(!name.is_empty() && !name.contains('/') && !name.starts_with('.'), "{name:?} is not a plain file name");
        self.dir.join(name)
    }

    fn file(&self, name: &str) -> io::Result<Arc<File>> {
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(file) = files.get(name) {
            return Ok(Arc::clone(file));
        }
        let file = Arc::new(OpenOptions::new().read(true).write(true).open(self.path(name))?);
        files.insert(name.to_owned(), Arc::clone(&file));
        Ok(file)
    }

    fn close(&self, name: &str) {
        self.files.lock().unwrap_or_else(PoisonError::into_inner).remove(name);
    }

    fn sync_dir(&self) -> io::Result<()> {
        File::open(&self.dir)?.sync_all()
    }

    /// Writes and syncs a file under a temporary name, then renames it to `name`.
    fn create_atomically(&self, name: &str, fill: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
        let result = self.create_temporary(name).and_then(|mut file| {
            fill(&mut file)?;
            file.sync_all()
        });
        self.publish([name].into_iter(), result)
    }

    fn temporary_path(&self, name: &str) -> PathBuf {
        self.path(&format!("{name}{TEMPORARY}"))
    }

    fn create_temporary(&self, name: &str) -> io::Result<File> {
        let mode = if self.private.iter().any(|private| private == name) { PRIVATE_MODE } else { 0o666 };
        OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(self.temporary_path(name))
    }

    /// Gives temporary files their names if they were `synced`, and removes them otherwise.
    fn publish<'a>(&self, names: impl Iterator<Item = &'a str>, mut synced: io::Result<()>) -> io::Result<()> {
        for name in names {
            let temporary = self.temporary_path(name);
            // After the first failure, this and all further files are removed.
            synced = synced.and_then(|()| fs::rename(&temporary, self.path(name)));
            match synced {
                Ok(()) => self.close(name),
                Err(_) => drop(fs::remove_file(&temporary)),
            }
        }
        synced.and_then(|()| self.sync_dir())
    }
}

impl FileId {
    /// Returns the id of a real file, or `None` if its file system has no stable ones.
    pub fn of(path: &Path) -> io::Result<Option<FileId>> {
        if !has_stable_inodes(path)? {
            return Ok(None);
        }
        let metadata = fs::metadata(path)?;
        let since_1970 = metadata.created().ok().and_then(|created| created.duration_since(UNIX_EPOCH).ok());
        let created = since_1970.and_then(|time| u64::try_from(time.as_nanos()).ok()).filter(|nanos| *nanos > 0);
        Ok(Some(FileId { inode: metadata.ino(), created }))
    }
}

/// Returns false if `path` is known to name another file than this open one, or none.
fn is_at(file: &File, path: &Path) -> bool {
    let inode = |file: fs::Metadata| (file.dev(), file.ino());
    match (fs::metadata(path).map(inode), file.metadata().map(inode)) {
        (Ok(on_disk), Ok(held)) => on_disk == held,
        (Err(error), _) => !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
        (Ok(_), Err(_)) => true,
    }
}

/// Returns the number of names that an open file has. It asks for nothing else, because a query of the timestamps makes
/// Linux update the inode with the next write.
#[cfg(target_os = "linux")]
fn link_count(file: &File) -> Option<u64> {
    use rustix::fs::{AtFlags, StatxFlags, statx};
    let status = statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::NLINK).ok()?;
    Some(status.stx_nlink.into())
}

#[cfg(not(target_os = "linux"))]
fn link_count(file: &File) -> Option<u64> {
    file.metadata().ok().map(|status| status.nlink())
}

impl Disk for FileDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.sync_dir()?;
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            // Lockstep creates only UTF-8 file names.
            if let Ok(name) = entry?.file_name().into_string()
                && name != LOCK
                && !name.ends_with(TEMPORARY)
            {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        self.sync_dir()?;
        match fs::symlink_metadata(self.path(name)) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            // The inode may be damaged, in which case the directory still has the name.
            Err(_) => Ok(self.list()?.iter().any(|file| file == name)),
        }
    }

    fn len(&self, name: &str) -> io::Result<u64> {
        Ok(self.file(name)?.metadata()?.len())
    }

    fn read_at(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.file(name)?.read_exact_at(buf, offset)
    }

    fn read_once(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        File::open(self.path(name))?.read_exact_at(buf, offset)
    }

    #[cfg(target_os = "linux")]
    fn try_read(&self, name: &str, offset: u64, buf: &mut [u8]) -> bool {
        use rustix::io::{ReadWriteFlags, preadv2};
        // The read that follows reports an error.
        let Ok(file) = File::open(self.path(name)) else { return false };
        let bytes = buf.len();
        let is_read = preadv2(&file, &mut [io::IoSliceMut::new(buf)], offset, ReadWriteFlags::NOWAIT) == Ok(bytes);
        if !is_read {
            // Not every kernel and file system starts the read by itself.
            let bytes = std::num::NonZeroU64::new(bytes as u64);
            let _ = rustix::fs::fadvise(&file, offset, bytes, rustix::fs::Advice::WillNeed);
        }
        is_read
    }

    // An outage of less than half a minute, such as a storage path failover, must not count as corruption.
    fn is_bad_block(&self, name: &str, offset: u64, len: usize) -> io::Result<bool> {
        let mut last_bad_block = self.last_bad_block.lock().unwrap_or_else(PoisonError::into_inner);
        // Bad sectors come in clusters. Waiting half a minute for each would stall the start.
        let retry_slowly =
            self.starting.load(Ordering::Relaxed) && last_bad_block.is_none_or(|at| at.elapsed() >= BAD_BLOCK_WINDOW);
        let attempts = if retry_slowly { BAD_BLOCK_ATTEMPTS } else { 1 };
        for attempt in 0..attempts {
            if attempt > 0 {
                std::thread::sleep(BAD_BLOCK_RETRY_DELAY);
            }
            if !is_isolated_read_error(self, name, offset, len)? {
                return Ok(false);
            }
        }
        *last_bad_block = Some(Instant::now());
        Ok(true)
    }

    // There are many small files, so their handles are not cached.
    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.path(name))
    }

    fn file_id(&self, name: &str) -> io::Result<Option<FileId>> {
        FileId::of(&self.path(name))
    }

    fn allows_threads(&self) -> bool {
        true
    }

    fn free(&self) -> io::Result<u64> {
        let system = rustix::fs::statvfs(&self.dir)?;
        Ok(system.f_bavail.saturating_mul(system.f_frsize))
    }

    fn free_for(&self, needed: u64) -> io::Result<u64> {
        let free = self.free()?;
        if free < needed && self.release_ballast(needed - free) { self.free() } else { Ok(free) }
    }

    fn allocate(&self, name: &str, len: u64) -> io::Result<()> {
        self.create_atomically(name, |file| {
            // Write real zeros. The first write to a block that is only reserved makes the sync twice as slow.
            let zeros = vec![0; ZEROS];
            let mut left = len;
            while left > 0 {
                let piece = left.min(ZEROS as u64);
                file.write_all(&zeros[..piece as usize])?;
                left -= piece;
                if (len - left).is_multiple_of(ZEROS_PER_SYNC) {
                    file.sync_data()?;
                }
            }
            Ok(())
        })
    }

    fn write_at(&self, name: &str, parts: &[(u64, &[&[u8]])]) -> io::Result<()> {
        let file = self.file(name)?;
        for (offset, slices) in parts {
            write_all_at(&file, *offset, slices)?;
        }
        Ok(())
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        let file = self.file(name)?;
        file.sync_data()?;
        // The sync of a deleted file succeeds, but a restart would not find the data.
        if link_count(&file) == Some(0) && !is_at(&file, &self.path(name)) {
            self.close(name);
            return Err(io::Error::new(io::ErrorKind::NotFound, "another program has deleted or replaced the file"));
        }
        Ok(())
    }

    fn replace(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        let write = || self.create_atomically(name, |file| file.write_all(contents));
        match write() {
            Err(error)
                if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
                    && self.release_ballast(contents.len() as u64) =>
            {
                write()
            }
            result => result,
        }
    }

    fn replace_all(&self, files: &[(String, &[u8])]) -> io::Result<()> {
        let write = |(name, contents): &(String, &[u8])| {
            let mut file = self.create_temporary(name)?;
            file.write_all(contents)?;
            // This starts the writeback without waiting for it, so the device works on all files at once. It is only a
            // hint: the sync below reports any error.
            #[cfg(target_os = "linux")]
            let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
            Ok(file)
        };
        let written: io::Result<Vec<File>> = files.iter().map(write).collect();
        let synced = written.and_then(|written| written.iter().try_for_each(File::sync_all));
        self.publish(files.iter().map(|(name, _)| name.as_str()), synced)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))?;
        self.close(from);
        self.close(to);
        self.sync_dir()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path(name))?;
        self.close(name);
        self.sync_dir()
    }

    // A directory sync takes milliseconds, and a large snapshot has thousands of files.
    fn remove_all(&self, names: &[String]) -> io::Result<()> {
        for name in names {
            self.close(name);
            fs::remove_file(self.path(name))?;
        }
        self.sync_dir()
    }

    fn drop_cache(&self, name: &str) -> io::Result<()> {
        // Bypass the handle cache, or every file that is ever scrubbed would stay open.
        let file = File::open(self.path(name))?;
        // Only clean pages can be dropped. Pages left behind by a failed fsync count as clean, so they are dropped too.
        file.sync_data()?;
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        Ok(())
    }
}

/// Creates a directory and any missing ancestors, and syncs each new directory entry.
fn create_dir(dir: &Path) -> io::Result<()> {
    let parent = match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    };
    match fs::create_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && parent != dir => {
            create_dir(parent)?;
            fs::create_dir(dir)?;
        }
        // The directory exists, possibly because a concurrently starting replica just created it. The lock decides
        // which process gets it.
        Err(_) if dir.is_dir() => return Ok(()),
        result => result?,
    }
    File::open(parent)?.sync_all()
}

/// Returns false for the file systems that may number their files again at each mount.
#[cfg(target_os = "linux")]
fn has_stable_inodes(dir: &Path) -> io::Result<bool> {
    // FUSE and virtiofs, 9p, CIFS, SMB2, FAT and exFAT, as `statfs` names them.
    const UNSTABLE: [u32; 6] = [0x6573_5546, 0x0102_1997, 0xff53_4d42, 0xfe53_4d42, 0x4d44, 0x2011_bab0];
    Ok(!UNSTABLE.contains(&(rustix::fs::statfs(dir)?.f_type as u32)))
}

#[cfg(not(target_os = "linux"))]
fn has_stable_inodes(_dir: &Path) -> io::Result<bool> {
    Ok(true)
}

fn remove_temporaries(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().ends_with(TEMPORARY) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Calls `pwritev` until everything is written. One call may write less than requested and accepts at most [`IOV_MAX`]
/// slices.
fn write_all_at(file: &File, mut offset: u64, slices: &[&[u8]]) -> io::Result<()> {
    let mut all: Vec<IoSlice<'_>> = slices.iter().map(|slice| IoSlice::new(slice)).collect();
    let mut left = &mut all[..];
    // Skip leading empty slices. A write of 0 bytes would be mistaken for a full disk.
    IoSlice::advance_slices(&mut left, 0);
    while !left.is_empty() {
        match rustix::io::pwritev(file, &left[..left.len().min(IOV_MAX)], offset) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                offset += written as u64;
                IoSlice::advance_slices(&mut left, written);
            }
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
