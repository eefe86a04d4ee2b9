//! Test support: an in-memory disk that can crash and fail, and helpers that build small logs on it.
#![allow(dead_code, missing_docs, reason = "the fuzzers use only some of the helpers")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use lockstep_wal::{Disk, Location, OpenError, Options, Record, Recovery, Wal, WalId, Writer};

pub const BLOCK: usize = 4096;
pub const SECTOR: usize = 512;
/// The offset of the first batch in a segment.
pub const DATA_AT: usize = BLOCK;
/// The size of the trailer: the seal and four sync marker slots.
pub const TRAILER: usize = 5 * BLOCK;
pub const ID: WalId = WalId { service: [0x5e; 16], replica: [0x4e; 16] };

/// Segments that hold four blocks of batches.
pub const SMALL: Options = Options { segment_bytes: (DATA_AT + 4 * BLOCK + TRAILER) as u64 };

/// The offset of the seal in a [`SMALL`] segment. The marker slots follow it.
pub const SEAL_AT: usize = DATA_AT + 4 * BLOCK;

/// The contents of a disk, by file name.
pub type Image = BTreeMap<String, Arc<Vec<u8>>>;

/// A fault to inject into the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    None,
    /// Allocation fails with `ENOSPC` and leaves a half-written file.
    Full,
    /// The total size of all files is limited to this many bytes.
    Capacity(usize),
    /// The cache cannot be dropped.
    StickyCache,
    /// The next sync fails. Its pending writes never become durable, but stay in the cache.
    FailedSync,
    /// Writes fail with this error number.
    Writes(i32),
    /// Renames fail with this error number.
    Renames(i32),
    /// Allocation fails with this error number and leaves no file.
    Allocations(i32),
}

#[derive(Clone)]
struct State {
    /// The files as reads see them.
    cache: Image,
    /// The files as of their last sync.
    durable: Image,
    /// Unsynced writes as (file, offset, at most one sector).
    pending: Vec<(String, usize, Vec<u8>)>,
    fault: DiskFault,
    /// The number of operations until the process is killed. Each written sector counts as one.
    budget: Option<usize>,
    /// Blocks that cannot be read until they are written to.
    unreadable: BTreeSet<(String, usize)>,
}

pub struct MemDisk(Mutex<State>);

impl MemDisk {
    pub fn empty() -> Arc<MemDisk> {
        MemDisk::of(Image::new())
    }

    pub fn of(image: Image) -> Arc<MemDisk> {
        MemDisk::with_stale_cache(image.clone(), image)
    }

    /// Returns a disk whose cache holds clean pages that differ from the device, as after a failed sync.
    pub fn with_stale_cache(cache: Image, durable: Image) -> Arc<MemDisk> {
        let (pending, unreadable) = (Vec::new(), BTreeSet::new());
        let state = State { cache, durable, pending, fault: DiskFault::None, budget: None, unreadable };
        Arc::new(MemDisk(Mutex::new(state)))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Returns the files as the next process sees them after a kill, including unsynced writes.
    pub fn killed(&self) -> Image {
        self.state().cache.clone()
    }

    /// Returns the files after a power cut. `survives` selects the unsynced sectors that reach the device.
    pub fn power_cut(&self, mut survives: impl FnMut(usize) -> bool) -> Image {
        let state = self.state();
        let mut image = state.durable.clone();
        for (index, (name, offset, bytes)) in state.pending.iter().enumerate() {
            if survives(index)
                && let Some(file) = image.get_mut(name)
            {
                Arc::make_mut(file)[*offset..*offset + bytes.len()].copy_from_slice(bytes);
            }
        }
        image
    }

    pub fn inject(&self, fault: DiskFault) {
        self.state().fault = fault;
    }

    /// Makes a block unreadable.
    pub fn make_unreadable(&self, name: &str, block: usize) {
        self.state().unreadable.insert((name.to_owned(), block));
    }

    /// Makes every modifying operation fail after this many more sectors or operations, as if the process was killed.
    pub fn die_after(&self, sectors: usize) {
        self.state().budget = Some(sectors);
    }

    pub fn files(&self) -> Vec<String> {
        self.state().cache.keys().cloned().collect()
    }
}

fn dead() -> io::Error {
    io::Error::other("killed")
}

impl State {
    fn spend(&mut self) -> io::Result<()> {
        match &mut self.budget {
            None => Ok(()),
            Some(0) => Err(dead()),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
        }
    }

    fn file(&mut self, name: &str) -> io::Result<&mut Arc<Vec<u8>>> {
        self.cache.get_mut(name).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        let (of_file, rest) = std::mem::take(&mut self.pending).into_iter().partition(|(file, _, _)| file == name);
        self.pending = rest;
        let of_file: Vec<_> = of_file;
        if self.fault == DiskFault::FailedSync {
            self.fault = DiskFault::None;
            return Err(io::Error::from_raw_os_error(5));
        }
        let file = self.durable.get_mut(name).ok_or(io::ErrorKind::NotFound)?;
        for (_, offset, bytes) in of_file {
            Arc::make_mut(file)[offset..offset + bytes.len()].copy_from_slice(&bytes);
        }
        Ok(())
    }
}

impl Disk for MemDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.files())
    }

    fn len(&self, name: &str) -> io::Result<u64> {
        Ok(self.state().file(name)?.len() as u64)
    }

    fn read_at(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let mut state = self.state();
        let file = state.file(name)?;
        let offset = usize::try_from(offset).unwrap();
        let end = offset.checked_add(buf.len()).filter(|end| *end <= file.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buf.copy_from_slice(&file[offset..end]);
        if (offset / BLOCK..end.div_ceil(BLOCK)).any(|block| state.unreadable.contains(&(name.to_owned(), block))) {
            return Err(io::Error::from_raw_os_error(5));
        }
        Ok(())
    }

    fn allocate(&self, name: &str, len: u64) -> io::Result<()> {
        let mut state = self.state();
        assert!(!state.cache.contains_key(name), "{name} allocated twice");
        if let DiskFault::Allocations(error) = state.fault {
            return Err(io::Error::from_raw_os_error(error));
        }
        if let DiskFault::Capacity(capacity) = state.fault
            && state.cache.values().map(|file| file.len()).sum::<usize>() + len as usize > capacity
        {
            return Err(io::Error::from_raw_os_error(28));
        }
        if state.fault == DiskFault::Full {
            let half = Arc::new(vec![0; len as usize / 2]);
            state.cache.insert(name.to_owned(), Arc::clone(&half));
            state.durable.insert(name.to_owned(), half);
            return Err(io::Error::from_raw_os_error(28));
        }
        // A kill can leave no file or a partial one.
        for len in [len / 2, len] {
            state.spend()?;
            let zeros = Arc::new(vec![0; len as usize]);
            state.cache.insert(name.to_owned(), Arc::clone(&zeros));
            state.durable.insert(name.to_owned(), zeros);
        }
        Ok(())
    }

    fn write_at(&self, name: &str, parts: &[(u64, &[&[u8]])]) -> io::Result<()> {
        let mut state = self.state();
        if let DiskFault::Writes(error) = state.fault {
            return Err(io::Error::from_raw_os_error(error));
        }
        for (offset, slices) in parts {
            let bytes = slices.concat();
            let offset = *offset as usize;
            assert!(offset + bytes.len() <= state.file(name)?.len(), "write past the end of {name}");
            for (index, sector) in bytes.chunks(SECTOR).enumerate() {
                state.spend()?;
                let at = offset + index * SECTOR;
                state.unreadable.remove(&(name.to_owned(), at / BLOCK));
                Arc::make_mut(state.file(name)?)[at..at + sector.len()].copy_from_slice(sector);
                state.pending.push((name.to_owned(), at, sector.to_vec()));
            }
        }
        Ok(())
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        let mut state = self.state();
        state.spend()?;
        state.sync(name)
    }

    fn replace(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        let mut state = self.state();
        let contents = Arc::new(contents.to_vec());
        state.cache.insert(name.to_owned(), Arc::clone(&contents));
        state.durable.insert(name.to_owned(), contents);
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state();
        if let DiskFault::Renames(error) = state.fault {
            return Err(io::Error::from_raw_os_error(error));
        }
        state.spend()?;
        let State { cache, durable, pending, .. } = &mut *state;
        for files in [cache, durable] {
            let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
            files.insert(to.to_owned(), file);
        }
        pending.retain(|(file, _, _)| file != to);
        pending.iter_mut().filter(|(file, _, _)| file == from).for_each(|(file, _, _)| *file = to.to_owned());
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state();
        state.spend()?;
        state.pending.retain(|(file, _, _)| file != name);
        state.durable.remove(name);
        state.cache.remove(name).map(|_| ()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn drop_cache(&self, name: &str) -> io::Result<()> {
        let mut state = self.state();
        if state.fault == DiskFault::StickyCache {
            return Ok(());
        }
        state.sync(name)?;
        let durable = Arc::clone(&state.durable[name]);
        state.cache.insert(name.to_owned(), durable);
        Ok(())
    }
}

/// The contents of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    pub records: Vec<(u8, Vec<u8>)>,
    pub metadata: Vec<u8>,
}

/// Returns a batch of two records whose bytes identify it.
pub fn batch(number: u8) -> Batch {
    sized_batch(number, 40)
}

pub fn sized_batch(number: u8, bytes: usize) -> Batch {
    let metadata = format!("meta {number}").into_bytes();
    Batch { records: vec![(number, vec![number; bytes]), (200, vec![number, 1, 2, 3])], metadata }
}

/// Converts a batch to records, splitting each payload into two parts.
pub fn records(batch: &Batch) -> Vec<Record> {
    let split = |payload: &Vec<u8>| {
        let payload = Bytes::copy_from_slice(payload);
        let half = payload.len() / 2;
        vec![payload.slice(..half), payload.slice(half..)]
    };
    batch.records.iter().map(|(kind, payload)| Record { kind: *kind, payload: split(payload) }).collect()
}

pub struct Opened<D> {
    pub wal: Wal<D>,
    pub writer: Writer<D>,
    pub recovery: Recovery,
    /// The recovered records as (batch, kind, payload).
    pub records: Vec<(u64, u8, Vec<u8>)>,
}

pub fn open_with<D: Disk>(disk: &Arc<D>, id: WalId, options: Options) -> Result<Opened<D>, OpenError> {
    let mut records = Vec::new();
    let (wal, recovery) = Wal::open(Arc::clone(disk), id, options, &mut |record| {
        records.push((record.seq.get(), record.kind, record.payload.to_vec()));
    })?;
    let writer = wal.writer();
    Ok(Opened { wal, writer, recovery, records })
}

pub fn open(disk: &Arc<MemDisk>) -> Result<Opened<MemDisk>, OpenError> {
    open_with(disk, ID, SMALL)
}

/// Opens a log that must fail to open, and returns the error.
pub fn open_err(disk: &Arc<MemDisk>) -> OpenError {
    open(disk).map(|_| ()).expect_err("this log must not open")
}

impl<D: Disk> Opened<D> {
    pub fn append(&mut self, batch: &Batch) -> Result<Vec<Location>, lockstep_wal::CommitError> {
        let metadata = Bytes::copy_from_slice(&batch.metadata);
        let (prepared, locations) = self.wal.prepare(records(batch), metadata).unwrap();
        self.writer.commit(&prepared)?;
        Ok(locations)
    }

    /// Asserts that the log holds exactly a prefix of `written`, and returns its length.
    pub fn assert_prefix(&self, written: &[Batch]) -> usize {
        assert_eq!(self.recovery.first_segment, 1);
        self.assert_prefix_without(written, 0)
    }

    /// Like [`Opened::assert_prefix`], but the first `compacted` batches must be absent. They count toward the returned
    /// length.
    pub fn assert_prefix_without(&self, written: &[Batch], compacted: usize) -> usize {
        let count = self.recovery.last.map_or(0, |seq| seq.get() as usize);
        assert!(count <= written.len(), "{count} batches, of {} written", written.len());
        let mut expected = Vec::new();
        assert!(compacted == 0 || count > compacted, "{compacted} of {count} batches compacted; the last must remain");
        for (index, batch) in written[..count].iter().enumerate().skip(compacted) {
            expected.extend(batch.records.iter().map(|(kind, bytes)| (index as u64 + 1, *kind, bytes.clone())));
        }
        assert!(self.records == expected, "records differ from what was written");
        let metadata = count.checked_sub(1).map(|last| written[last].metadata.clone());
        assert_eq!(self.recovery.metadata.as_deref(), metadata.as_deref());
        count
    }
}

/// Returns a disk with a log of these batches, all committed and with sync markers.
pub fn log_of(batches: &[Batch]) -> Arc<MemDisk> {
    let disk = MemDisk::empty();
    let mut opened = open(&disk).unwrap();
    for batch in batches {
        opened.append(batch).unwrap();
    }
    opened.writer.flush_marker().unwrap();
    disk
}

/// Returns a disk that holds `image` with one file modified.
pub fn changed(image: &Image, name: &str, change: impl FnOnce(&mut Vec<u8>)) -> Arc<MemDisk> {
    let mut image = image.clone();
    change(Arc::make_mut(image.get_mut(name).unwrap()));
    MemDisk::of(image)
}

/// Returns a log with four batches in the first segment, two in the second, and a spare third segment.
pub fn small_log() -> (Vec<Batch>, Image) {
    let batches: Vec<Batch> = (1..=6).map(batch).collect();
    let disk = log_of(&batches[..5]);
    let mut opened = open(&disk).unwrap();
    opened.append(&batches[5]).unwrap();
    opened.writer.flush_marker().unwrap();
    opened.writer.allocate_ahead().unwrap();
    let image = disk.killed();
    assert_eq!(image.len(), 3);
    (batches, image)
}

/// Returns the offsets in every non-zero 32-byte run of `file` and in the runs on either side of it.
pub fn near_content(file: &[u8]) -> Vec<usize> {
    let mut runs = BTreeSet::new();
    for (index, run) in file.chunks(32).enumerate() {
        if run.iter().any(|byte| *byte != 0) {
            runs.extend([index.saturating_sub(1), index, index + 1]);
        }
    }
    runs.into_iter().flat_map(|run| run * 32..run * 32 + 32).filter(|at| *at < file.len()).collect()
}
