//! The files of the stores that have spilled, and what happens if one cannot be read.
//!
//! A read returns verified bytes or does not return at all: it unwinds to the nearest [`try_reading`]. Hundreds of
//! places read the state, and none of them could go on without the data. With a `Result` or a flag, one that forgot to
//! check would take a bad sector for a missing key, and make that a reply. Here, one that forgets ends its thread or task.
//! A debug build of a replica finds such a place at its first read, without waiting for a bad sector.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::{fmt, io};

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{DecodeError, Digest, planted};
use thiserror::Error;

use super::cache::Cache;

/// A file from which a store reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileId {
    /// A chunk of a snapshot.
    Chunk(Digest),
    /// A *pack*, which has parts of a run or the indexes of chunks. Only the replica that wrote it ever reads it.
    Pack(u64),
}

impl FileId {
    pub(super) fn write(self, out: &mut Writer) -> &mut Writer {
        match self {
            FileId::Chunk(digest) => out.u8(0).raw(digest.as_bytes()),
            FileId::Pack(number) => out.u8(1).u64(number),
        }
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.flag("kind of a file")? {
            false => reader.digest("chunk").map(FileId::Chunk),
            true => reader.u64("pack").map(FileId::Pack),
        }
    }
}

/// The place of the files.
pub trait Files: fmt::Debug + Send + Sync {
    /// Fills a buffer from a file.
    fn read(&self, file: FileId, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Fills a buffer and returns true if that needs no wait for the device. Otherwise it lets the device start the read.
    fn try_read(&self, _file: FileId, _offset: u64, _buffer: &mut [u8]) -> bool {
        false
    }

    /// Makes the next read of a file go to the device.
    fn drop_cache(&self, file: FileId) -> io::Result<()>;

    /// Creates a pack.
    fn write(&self, pack: u64, contents: &[u8]) -> io::Result<()>;

    /// Notes that no store uses a pack any longer. It must not block. [`Volume::take_events`] reports the same.
    fn release(&self, _pack: u64) {}

    /// Returns true if the process must outlive a failed read, so that every read needs [`try_reading`].
    fn requires_guard(&self) -> bool {
        false
    }
}

/// The sizes with which a replica lays out and caches its files. No result depends on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeSizes {
    /// The most bytes that a lookup reads, unless its record is larger.
    pub page: usize,
    /// The size at which a part of a run ends. Each part has a filter and an index.
    pub part: usize,
    /// The size at which a pack ends. One step of a compaction writes one pack.
    pub pack: usize,
    /// The memory for filters, indexes and pages.
    pub cache: usize,
    /// The number of tombstones in a row that are worth a gap. It is at least 1.
    pub gap: usize,
}

impl Default for VolumeSizes {
    fn default() -> Self {
        VolumeSizes { page: 4 << 10, part: 256 << 10, pack: 2 << 20, cache: 64 << 20, gap: 8 }
    }
}

/// A read that has failed twice.
#[derive(Clone, Debug, Error)]
#[error("{reason}")]
pub struct ReadFault {
    /// The file.
    pub file: FileId,
    /// The error of the operating system, or the place of a wrong checksum.
    pub reason: String,
}

/// Runs code that reads a store.
///
/// # Errors
/// A file cannot be read. Whatever the code was changing must be discarded.
pub fn try_reading<T>(read: impl FnOnce() -> T) -> Result<T, ReadFault> {
    let was_guarded = cfg!(debug_assertions) && IS_GUARDED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(read));
    if cfg!(debug_assertions) {
        IS_GUARDED.set(was_guarded);
    }
    result.map_err(|payload| match payload.downcast::<ReadFault>() {
        Ok(fault) => *fault,
        Err(other_panic) => resume_unwind(other_panic),
    })
}

thread_local! {
    /// Whether this thread is within [`try_reading`]. Only a debug build keeps track.
    static IS_GUARDED: Cell<bool> = const { Cell::new(false) };
}

/// What has happened to the files since the last [`Volume::take_events`], on any thread.
#[derive(Debug, Default)]
pub struct VolumeEvents {
    /// The files that no store uses any longer.
    pub released: Vec<FileId>,
    /// The reads that have failed, one for each file.
    pub faults: Vec<ReadFault>,
}

/// The files and the caches that all stores of a replica share.
pub struct Volume {
    files: Box<dyn Files>,
    pub(super) sizes: VolumeSizes,
    /// Pages have a cache of their own, because random reads would push out the filters that each of them needs.
    indexes: Cache,
    pages: Cache,
    next_number: AtomicU64,
    open: Mutex<BTreeMap<FileId, Weak<File>>>,
    events: Mutex<VolumeEvents>,
    has_events: AtomicBool,
    reads: AtomicU64,
}

impl Volume {
    /// Returns a volume whose packs get numbers from `first_pack` on.
    pub fn new(files: Box<dyn Files>, sizes: VolumeSizes, first_pack: u64) -> Arc<Self> {
        let volume = Volume {
            files,
            sizes,
            indexes: Cache::default(),
            pages: Cache::default(),
            next_number: first_pack.into(),
            open: Mutex::default(),
            events: Mutex::default(),
            has_events: false.into(),
            reads: 0.into(),
        };
        volume.resize_cache(sizes.cache);
        Arc::new(volume)
    }

    /// Sets the memory for filters, indexes and pages.
    pub fn resize_cache(&self, bytes: usize) {
        self.indexes.resize(bytes / 4 * 3);
        self.pages.resize(bytes / 4);
    }

    /// Empties the caches. Dropping the result frees their memory, which can take a second.
    pub fn take_cached(&self) -> impl fmt::Debug + Send + use<> {
        [self.indexes.take(), self.pages.take()]
    }

    pub(crate) fn sizes(&self) -> VolumeSizes {
        self.sizes
    }

    /// Lets every read of a page go to its file, and no second read of an index.
    #[cfg(test)]
    pub(super) fn cache_only_indexes(&self) {
        self.indexes.resize(usize::MAX);
        self.pages.resize(0);
    }

    /// Returns the number of reads that the caches could not serve.
    pub fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// Returns the files for which [`Self::is_in_use`] holds.
    pub fn files_in_use(&self) -> Vec<FileId> {
        lock(&self.open).keys().copied().collect()
    }

    /// Returns whether any store reads from a file or is about to. That includes frozen copies.
    pub fn is_in_use(&self, file: FileId) -> bool {
        lock(&self.open).contains_key(&file)
    }

    /// Returns whether there are events to take.
    #[inline]
    pub fn has_events(&self) -> bool {
        self.has_events.load(Ordering::Relaxed)
    }

    /// Takes the events, if there are any.
    #[inline]
    pub fn take_events(&self) -> Option<VolumeEvents> {
        let has_events = self.has_events() && self.has_events.swap(false, Ordering::AcqRel);
        has_events.then(|| std::mem::take(&mut *lock(&self.events)))
    }

    fn report(&self, add: impl FnOnce(&mut VolumeEvents)) {
        add(&mut lock(&self.events));
        self.has_events.store(true, Ordering::Release);
    }

    /// Returns a number that this volume never returns again.
    pub(super) fn next_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the handle of a pack that is yet to be written.
    pub(super) fn new_pack(self: &Arc<Self>) -> Arc<File> {
        self.open(FileId::Pack(self.next_number()))
    }

    /// Returns the one handle of a file, so that a chunk keeps its cached pages from one snapshot to the next.
    pub(super) fn open(self: &Arc<Self>, id: FileId) -> Arc<File> {
        let mut open = lock(&self.open);
        open.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            let file = File { id, serial: self.next_number(), volume: Arc::clone(self), unwritten: OnceLock::new() };
            let file = Arc::new(file);
            open.insert(id, Arc::downgrade(&file));
            file
        })
    }
}

impl fmt::Debug for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Volume").field("sizes", &self.sizes).finish_non_exhaustive()
    }
}

/// A range of a file. Its checksum is stored elsewhere, so an intact block in the wrong place fails the check too.
#[derive(Clone, Copy, Debug)]
pub(super) struct Block {
    pub offset: u32,
    pub bytes: u32,
    pub checksum: u32,
}

impl Block {
    pub fn of(offset: usize, contents: &[u8]) -> Self {
        let [offset, bytes] = [offset, contents.len()].map(|it| u32::try_from(it).expect("a file has a few megabytes"));
        Block { offset, bytes, checksum: crc32fast::hash(contents) }
    }

    pub fn write(self, out: &mut Writer) -> &mut Writer {
        out.u32(self.offset).u32(self.bytes).u32(self.checksum)
    }

    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Block { offset: reader.u32("block")?, bytes: reader.u32("block")?, checksum: reader.u32("block")? })
    }
}

/// A file that is in use for as long as this exists.
#[derive(Debug)]
pub(super) struct File {
    pub id: FileId,
    /// Stands for the file in the caches.
    serial: u64,
    pub volume: Arc<Volume>,
    /// The contents of a pack that the disk has not taken.
    unwritten: OnceLock<Vec<u8>>,
}

impl File {
    /// Writes a pack.
    pub fn write(&self, contents: &[u8]) -> io::Result<()> {
        let FileId::Pack(number) = self.id else { unreachable!("snapshots write their own chunks") };
        self.volume.files.write(number, contents)
    }

    /// Serves a pack from memory.
    pub fn keep_in_memory(&self, contents: Vec<u8>) {
        self.unwritten.set(contents).expect("a pack is written once");
    }

    pub fn is_written(&self) -> bool {
        self.unwritten.get().is_none()
    }

    /// Reads a filter or an index.
    pub fn index(&self, block: Block) -> Arc<[u8]> {
        self.assert_guarded();
        self.volume.indexes.get_or_load((self.serial, block.offset, block.bytes), || self.read(&[block]))
    }

    pub fn page(&self, block: Block) -> Arc<[u8]> {
        self.assert_guarded();
        self.volume.pages.get_or_load((self.serial, block.offset, block.bytes), || self.read(&[block]))
    }

    /// Prepares a call of [`Self::page`] without waiting. That call deals with any failure.
    pub fn prefetch(&self, block: Block) {
        let (Volume { files, pages, reads, .. }, address) = (&*self.volume, (self.serial, block.offset, block.bytes));
        if pages.has(address) {
            return;
        }
        let mut page: Arc<[u8]> = std::iter::repeat_n(0, block.bytes as usize).collect();
        let buffer = Arc::get_mut(&mut page).expect("the buffer is new");
        if files.try_read(self.id, block.offset.into(), buffer) && crc32fast::hash(buffer) == block.checksum {
            reads.fetch_add(1, Ordering::Relaxed);
            pages.get_or_load(address, || page);
        }
    }

    /// Reads consecutive blocks at once, past the caches.
    pub fn read(&self, blocks: &[Block]) -> Arc<[u8]> {
        self.assert_guarded();
        let bytes = blocks.iter().map(|block| block.bytes as usize).sum();
        let mut contents: Arc<[u8]> = std::iter::repeat_n(0, bytes).collect();
        let buffer = Arc::get_mut(&mut contents).expect("the buffer is new");
        self.volume.reads.fetch_add(1, Ordering::Relaxed);
        // The first failure may be transient, or lie in the page cache.
        let read = self.read_verified(blocks, buffer).or_else(|_| {
            let _ = self.volume.files.drop_cache(self.id);
            self.read_verified(blocks, buffer)
        });
        if let Err(error) = read {
            let fault = ReadFault { file: self.id, reason: error.to_string() };
            self.volume.report(|events| {
                events.faults.retain(|known| known.file != fault.file);
                events.faults.push(fault.clone());
            });
            resume_unwind(Box::new(fault));
        }
        contents
    }

    /// It also applies to a block that is in a cache, because the next read of it may go to the disk.
    fn assert_guarded(&self) {
        debug_assert!(IS_GUARDED.get() || !self.volume.files.requires_guard(), "a read outside of try_reading");
    }

    fn read_verified(&self, blocks: &[Block], buffer: &mut [u8]) -> io::Result<()> {
        let start = blocks[0].offset;
        match self.unwritten.get() {
            Some(contents) => buffer.copy_from_slice(&contents[start as usize..][..buffer.len()]),
            None => self.volume.files.read(self.id, start.into(), buffer)?,
        }
        let is_wrong = |block: &&Block| {
            crc32fast::hash(&buffer[(block.offset - start) as usize..][..block.bytes as usize]) != block.checksum
        };
        match blocks.iter().find(is_wrong).filter(|_| !planted!("page-unchecked")) {
            Some(block) => Err(io::Error::other(format!("the checksum at offset {} is wrong", block.offset))),
            None => Ok(()),
        }
    }
}

impl Drop for File {
    fn drop(&mut self) {
        let mut open = lock(&self.volume.open);
        // Another thread may have opened the file again.
        if open.get(&self.id).is_some_and(|file| file.strong_count() == 0) {
            open.remove(&self.id);
            if let FileId::Pack(number) = self.id {
                self.volume.files.release(number);
            }
            if self.is_written() {
                self.volume.report(|events| events.released.push(self.id));
            }
        }
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
