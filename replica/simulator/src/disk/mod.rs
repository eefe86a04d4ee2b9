//! A simulated disk in memory that models what survives a crash.
//!
//! The disk has three layers:
//!
//! - The *synced* layer is what the device holds. It survives a power cut.
//! - The *journal* lists the operations that are in progress or not yet synced.
//! - The *cache* is what reads see. It is the synced layer with the journal applied.
//!
//! A call to the disk updates the cache and the journal and returns at once. The simulated host then lets time pass,
//! and calls [`SimDisk::complete`] or [`SimDisk::complete_of`] at the moment when the real call would have returned. A
//! crash before that moment keeps a random prefix of each thread's operations:
//!
//! - [`SimDisk::kill`] ends the process. The writes in the prefix stay in the cache, complete but unsynced.
//! - [`SimDisk::cut_power`] also discards the cache and can tear a write at a 512-byte sector boundary. In half of the
//!   power cuts, a random subset of the unsynced sectors survives, so a later sector can exist without an earlier one.
//!
//! The disk can also corrupt stored data ([`SimDisk::corrupt_sector`]), return errors ([`SimDisk::fail`]) and return
//! data from the wrong location ([`SimDisk::misread`]).
//!
//! Copies of a disk are copy-on-write, so the checkers can take one for every check.

mod corruption;
mod crash;
mod errors;
mod file;
mod misread;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use lockstep_wal::{Disk, FileId};

use crate::random::Random;
pub use corruption::Harm;
pub use crash::Lost;
pub use errors::DiskFailure;
use file::{Data, File, pieces};
use misread::Misread;

/// The error number that Linux returns for an unreadable sector.
const EIO: i32 = 5;
/// The unit that a power cut keeps or loses atomically.
const SECTOR: u64 = 512;

/// One replica's disk.
#[derive(Debug, Default)]
pub struct SimDisk(Mutex<Layers>);

type Files = BTreeMap<Arc<str>, File>;

/// The contents of a disk at one moment, comparable in constant time. Equal values imply equal contents, but unequal
/// values do not imply different contents.
#[derive(Clone, Debug)]
pub struct Contents(Arc<Files>);

impl PartialEq for Contents {
    fn eq(&self, other: &Self) -> bool {
        // Any change to a shared file map makes a copy of it first.
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// The thread that calls the disk. The operations of the two threads complete independently.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Thread {
    /// The thread that starts the replica and then writes the log.
    #[default]
    Log,
    /// The thread that runs background jobs on snapshots and other files.
    Jobs,
}

/// An operation that is in progress or not yet synced.
#[derive(Clone, Debug)]
struct JournalEntry {
    thread: Thread,
    returned: bool,
    op: Op,
}

#[derive(Clone, Debug, Default)]
struct Layers {
    synced: Arc<Files>,
    cache: Arc<Files>,
    /// The operations in the order in which they were issued.
    journal: Vec<JournalEntry>,
    /// The thread that is currently calling.
    thread: Thread,
    allocated: u64,
    /// How often the files were copied to another disk. It serves as the id of each file.
    copies: u64,
    /// The number of misdirected reads over all processes.
    misreads: u64,
    /// The pending error, and the generator that decides its effects.
    failure: Option<(DiskFailure, Random)>,
    /// Whether a call of the current process has failed for a reason other than a full disk.
    failed: bool,
    /// Whether such a failed call was a modification.
    write_failed: bool,
    /// Whether a call of the current process has failed because the disk was full.
    was_full: bool,
    /// The misdirected read of the current process.
    misread: Misread,
    /// The file and offset of an unreadable sector. Copies of the disk can still read it.
    bad_sector: Option<(Arc<str>, usize)>,
    /// The files for which the cache differs from the device.
    stale: BTreeSet<Arc<str>>,
}

#[derive(Clone, Debug)]
enum Op {
    Write {
        name: Arc<str>,
        offset: usize,
        data: Data,
    },
    Sync {
        name: Arc<str>,
    },
    /// Creates or replaces a file.
    Put {
        name: Arc<str>,
        file: File,
    },
    Rename {
        from: Arc<str>,
        to: Arc<str>,
    },
    Remove {
        name: Arc<str>,
    },
}

impl Op {
    /// Returns the names of the files that the operation affects.
    fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        let (name, other) = match self {
            Op::Write { name, .. } | Op::Sync { name } | Op::Put { name, .. } | Op::Remove { name } => (name, None),
            Op::Rename { from, to } => (from, Some(to)),
        };
        std::iter::once(name).chain(other)
    }

    fn apply(&self, files: &mut Arc<Files>) {
        if let Op::Sync { .. } = self {
            return;
        }
        let files = Arc::make_mut(files);
        match self {
            Op::Write { name, offset, data } => {
                files.get_mut(name).expect("the written file exists").put(*offset, data);
            }
            Op::Sync { .. } => {}
            Op::Put { name, file } => {
                files.insert(name.clone(), file.clone());
            }
            Op::Rename { from, to } => {
                let file = files.remove(from).expect("the renamed file exists");
                files.insert(to.clone(), file);
            }
            Op::Remove { name } => {
                files.remove(name);
            }
        }
    }
}

impl Layers {
    /// Applies an operation to the cache and appends it to the journal.
    fn run(&mut self, op: Op) {
        // Overwriting a bad sector, or replacing its file, repairs it.
        let applies_to = |(bad_sector, at): &(Arc<str>, usize)| match &op {
            Op::Write { name, offset, data } => name == bad_sector && (*offset..*offset + data.len()).contains(at),
            Op::Sync { .. } => false,
            Op::Put { .. } | Op::Rename { .. } | Op::Remove { .. } => op.names().any(|name| name == bad_sector),
        };
        self.bad_sector.take_if(|bad_sector| applies_to(bad_sector));
        match &op {
            Op::Put { name, .. } | Op::Remove { name } => {
                self.stale.remove(name);
            }
            Op::Rename { from, to } => {
                self.stale.remove(to);
                if self.stale.remove(from) {
                    self.stale.insert(Arc::clone(to));
                }
            }
            Op::Write { .. } | Op::Sync { .. } => {}
        }
        op.apply(&mut self.cache);
        self.journal.push(JournalEntry { thread: self.thread, returned: false, op });
    }

    /// Completes the operations of one thread, or of both, ahead of the other operations in the journal.
    fn complete(&mut self, thread: Option<Thread>) {
        let applies_to =
            |entry: &mut JournalEntry| entry.returned || thread.is_none_or(|thread| thread == entry.thread);
        let ops = self.journal.extract_if(.., applies_to).map(|entry| entry.op).collect();
        let in_progress = std::mem::take(&mut self.journal);
        self.persist(ops);
        self.journal.extend(in_progress);
    }

    /// Applies `ops` to the synced layer. Writes that no sync follows become the new journal.
    fn persist(&mut self, ops: Vec<Op>) {
        let mut unsynced: Vec<Op> = Vec::new();
        for op in ops {
            match &op {
                Op::Write { .. } => unsynced.push(op),
                Op::Sync { name } => {
                    for write in unsynced.extract_if(.., |write| write.names().any(|of| of == name)) {
                        write.apply(&mut self.synced);
                    }
                }
                Op::Put { name, .. } | Op::Remove { name } => {
                    unsynced.retain(|write| write.names().all(|of| of != name));
                    op.apply(&mut self.synced);
                }
                Op::Rename { from, to } => {
                    unsynced.retain(|write| write.names().all(|of| of != to));
                    for write in &mut unsynced {
                        if let Op::Write { name, .. } = write
                            && name == from
                        {
                            name.clone_from(to);
                        }
                    }
                    op.apply(&mut self.synced);
                }
            }
        }
        self.journal =
            unsynced.into_iter().map(|op| JournalEntry { thread: Thread::Log, returned: true, op }).collect();
    }

    /// Recomputes the cached contents of the named files from the synced layer and the journal.
    fn rebuild_cache(&mut self, mut names: BTreeSet<Arc<str>>) {
        // A renamed file depends on its old name, so include all names that renames connect.
        loop {
            let before = names.len();
            for entry in &self.journal {
                if entry.op.names().any(|name| names.contains(name)) {
                    names.extend(entry.op.names().cloned());
                }
            }
            if names.len() == before {
                break;
            }
        }
        let cache = Arc::make_mut(&mut self.cache);
        for name in &names {
            match self.synced.get(name) {
                Some(file) => cache.insert(name.clone(), file.clone()),
                None => cache.remove(name),
            };
        }
        for entry in self.journal.iter().filter(|entry| entry.op.names().any(|name| names.contains(name))) {
            entry.op.apply(&mut self.cache);
        }
    }
}

impl SimDisk {
    fn layers(&self) -> MutexGuard<'_, Layers> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Completes all calls made so far.
    pub fn complete(&self) {
        self.layers().complete(None);
    }

    /// Completes all calls that one thread has made so far.
    pub fn complete_of(&self, thread: Thread) {
        self.layers().complete(Some(thread));
    }

    /// Writes the cache to the device, as the kernel does some time after a process was killed.
    pub fn write_back(&self) {
        let mut layers = self.layers();
        for entry in std::mem::take(&mut layers.journal) {
            assert!(entry.returned, "no process uses the disk");
            entry.op.apply(&mut layers.synced);
        }
    }

    /// Runs `work` as the jobs thread.
    pub fn on_jobs_thread<T>(&self, work: impl FnOnce(&Self) -> T) -> T {
        self.layers().thread = Thread::Jobs;
        let done = work(self);
        self.layers().thread = Thread::Log;
        done
    }

    /// Returns a disk with the contents that would remain if all unsynced data were lost.
    pub fn synced_copy(&self) -> SimDisk {
        let layers = self.layers();
        let synced = Arc::clone(&layers.synced);
        SimDisk(Mutex::new(Layers { cache: Arc::clone(&synced), synced, copies: layers.copies, ..Layers::default() }))
    }

    /// Like [`Self::synced_copy`], but the files get new ids, as they do when a tool copies them one by one.
    pub fn copy_of_files(&self) -> SimDisk {
        let copy = self.synced_copy();
        copy.layers().copies += 1;
        copy
    }

    /// Returns a disk with the contents that the next process would see.
    pub fn cached_copy(&self) -> SimDisk {
        let layers = self.layers();
        let mut seen = Layers { cache: Arc::clone(&layers.cache), ..Layers::default() };
        if !layers.stale.is_empty() {
            seen = layers.clone();
            seen.reread(|_| true);
        }
        let cache = seen.cache;
        SimDisk(Mutex::new(Layers { synced: Arc::clone(&cache), cache, ..Layers::default() }))
    }

    /// Returns a token for the cached contents. It compares equal, also between copies, until the contents change.
    pub fn contents(&self) -> Contents {
        Contents(Arc::clone(&self.layers().cache))
    }

    /// Returns the number of files allocated so far.
    pub fn allocated(&self) -> u64 {
        self.layers().allocated
    }
}

/// Splits a write at sector boundaries and returns each piece with its offset.
fn sectors(offset: usize, data: &Data) -> impl Iterator<Item = (usize, Data)> {
    pieces::<{ SECTOR as usize }>(offset, data.len())
        .map(move |(_, _, bytes)| (offset + bytes.start, data.slice(bytes)))
}

fn missing(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("no file {name}"))
}

impl Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.layers().cache.keys().map(|name| name.to_string()).collect())
    }

    fn len(&self, name: &str) -> io::Result<u64> {
        self.layers().cache.get(name).map(|file| file.len() as u64).ok_or_else(|| missing(name))
    }

    fn read_at(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let mut layers = self.layers();
        layers.call(false).map_err(|(error, _)| error)?;
        let is_bad = |(bad_sector, at): &(Arc<str>, usize)| {
            &**bad_sector == name && (offset..offset + buf.len() as u64).contains(&(*at as u64))
        };
        if layers.bad_sector.as_ref().is_some_and(is_bad) {
            layers.failed = true;
            return Err(io::Error::from_raw_os_error(EIO));
        }
        let file = layers.cache.get(name).ok_or_else(|| missing(name))?;
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        if start.checked_add(buf.len()).is_none_or(|end| end > file.len()) {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
        }
        if !file.is_readable(start, buf.len()) {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        file.read(start, buf);
        layers.misdirect(name, start, buf);
        Ok(())
    }

    fn file_id(&self, _name: &str) -> io::Result<Option<FileId>> {
        Ok(Some(FileId { inode: self.layers().copies, created: None }))
    }

    fn allocate(&self, name: &str, len: u64) -> io::Result<()> {
        let mut layers = self.layers();
        if layers.cache.contains_key(name) {
            return Err(io::Error::from(io::ErrorKind::AlreadyExists));
        }
        layers.allocated += 1;
        layers.attempt(Op::Put { name: name.into(), file: File::zeros(len as usize) })
    }

    fn write_at(&self, name: &str, parts: &[(u64, &[&[u8]])]) -> io::Result<()> {
        let mut layers = self.layers();
        let name = Arc::clone(layers.cache.get_key_value(name).ok_or_else(|| missing(name))?.0);
        for (offset, slices) in parts {
            layers.attempt(Op::Write { name: Arc::clone(&name), offset: *offset as usize, data: Data::of(slices) })?;
        }
        Ok(())
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        let mut layers = self.layers();
        if !layers.cache.contains_key(name) {
            return Err(missing(name));
        }
        layers.attempt(Op::Sync { name: name.into() })
    }

    fn replace(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        self.layers().attempt(Op::Put { name: name.into(), file: File::of(contents) })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut layers = self.layers();
        if !layers.cache.contains_key(from) {
            return Err(missing(from));
        }
        layers.attempt(Op::Rename { from: from.into(), to: to.into() })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut layers = self.layers();
        if !layers.cache.contains_key(name) {
            return Err(missing(name));
        }
        layers.attempt(Op::Remove { name: name.into() })
    }

    fn drop_cache(&self, name: &str) -> io::Result<()> {
        self.sync(name)?;
        self.layers().reread(|stale| stale == name);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a disk with a synced file `a` of 4096 bytes, whose first `written` bytes are ones.
    pub(super) fn disk(written: usize) -> SimDisk {
        let disk = SimDisk::default();
        disk.allocate("a", 4096).unwrap();
        disk.write_at("a", &[(0, &[&vec![1; written]])]).unwrap();
        disk.sync("a").unwrap();
        disk.complete();
        disk
    }

    pub(super) fn read(disk: &SimDisk) -> Vec<u8> {
        disk.read("a").unwrap()
    }
}
