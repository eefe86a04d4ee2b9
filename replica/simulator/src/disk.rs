//! A disk in memory with three layers: what is synced, what is written and not synced, and the cache that reads see.
//!
//! A call returns at once, while the host lets time pass before it believes it: every change goes to the cache and to a
//! journal, and [`SimDisk::complete`] is the moment at which the calls made so far return, [`SimDisk::complete_of`] that of the calls
//! of one thread. A crash before that keeps a prefix of what each thread did: a killed process ([`SimDisk::kill`]) leaves whole
//! writes in the cache, a power cut ([`SimDisk::cut_power`]) loses unsynced ones and tears one at a sector of 512 bytes. Of what was
//! written and not synced, every other time, any sectors are left: a later one without an earlier one. What is written may rot
//! ([`SimDisk::rot`]), calls may fail ([`SimDisk::fail`]), and a read may give what stands elsewhere ([`SimDisk::misread`]).
//!
//! A copy of a disk shares all that neither of the two has changed since: checkers take one for each look.

mod crash;
mod failing;
mod file;
mod misread;
mod rot;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use lockstep_wal::Disk;

use crate::random::Random;
pub use crash::Lost;
pub use failing::Failing;
use file::{Data, File, pieces};
use misread::Misread;

/// What Linux says of a sector that cannot be read.
const EIO: i32 = 5;
/// What a power cut keeps whole or not at all.
const SECTOR: u64 = 512;

/// One replica's disk.
#[derive(Debug, Default)]
pub struct SimDisk(Mutex<Layers>);

type Files = BTreeMap<Arc<str>, File>;

/// What a disk held at some moment, to be compared at no cost. Equal ones hold the same; different ones may.
#[derive(Clone, Debug)]
pub struct Contents(Arc<Files>);

impl PartialEq for Contents {
    fn eq(&self, other: &Self) -> bool {
        // Whoever changes files that somebody else still has changes a copy of them.
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Who calls. What one thread does says nothing of how far the other one is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Thread {
    /// A start, and later whoever writes the log.
    #[default]
    Log,
    /// Work on snapshots and all other files.
    Jobs,
}

/// A change that is not synced yet, or under way.
#[derive(Clone, Debug)]
struct Entry {
    thread: Thread,
    returned: bool,
    op: Op,
}

#[derive(Clone, Debug, Default)]
struct Layers {
    synced: Arc<Files>,
    cache: Arc<Files>,
    /// In order.
    journal: Vec<Entry>,
    /// Who calls now.
    thread: Thread,
    allocated: u64,
    /// Reads that went astray, of all processes.
    misreads: u64,
    /// What will go wrong, and whether something did since the process began.
    failing: Option<(Failing, Random)>,
    failed: bool,
    /// It was no read.
    wrote_badly: bool,
    /// There was no room for a file.
    was_full: bool,
    /// Of this process.
    misread: Misread,
    /// A page of this file that only checkers can read.
    worn: Option<(Arc<str>, usize)>,
    /// Files of which the cache shows what the device does not have.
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
    /// A new file, or another in the place of one.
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
    /// The files that it changes.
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
                files.get_mut(name).expect("a write goes to a file that exists").put(*offset, data);
            }
            Op::Sync { .. } => {}
            Op::Put { name, file } => {
                files.insert(name.clone(), file.clone());
            }
            Op::Rename { from, to } => {
                let file = files.remove(from).expect("a file that exists is renamed");
                files.insert(to.clone(), file);
            }
            Op::Remove { name } => {
                files.remove(name);
            }
        }
    }
}

impl Layers {
    fn run(&mut self, op: Op) {
        let is_over = |(worn, at): &(Arc<str>, usize)| match &op {
            Op::Write { name, offset, data } => name == worn && (*offset..*offset + data.len()).contains(at),
            Op::Sync { .. } => false,
            Op::Put { .. } | Op::Rename { .. } | Op::Remove { .. } => op.names().any(|name| name == worn),
        };
        self.worn.take_if(|worn| is_over(worn));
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
        self.journal.push(Entry { thread: self.thread, returned: false, op });
    }

    /// Carries out what this thread did, or both, before anything else in the journal.
    fn complete(&mut self, thread: Option<Thread>) {
        let is_over = |entry: &mut Entry| entry.returned || thread.is_none_or(|thread| thread == entry.thread);
        let ops = self.journal.extract_if(.., is_over).map(|entry| entry.op).collect();
        let under_way = std::mem::take(&mut self.journal);
        self.settle(ops);
        self.journal.extend(under_way);
    }

    /// Carries out `ops`; writes without a sync after them stay in the journal.
    fn settle(&mut self, ops: Vec<Op>) {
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
        self.journal = unsynced.into_iter().map(|op| Entry { thread: Thread::Log, returned: true, op }).collect();
    }

    /// The cache of these files as it is after what the journal holds.
    fn rebuild_cache(&mut self, mut names: BTreeSet<Arc<str>>) {
        // What gets another name is made of the file that had it.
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

    /// Everything called so far has returned.
    pub fn complete(&self) {
        self.layers().complete(None);
    }

    /// Everything that this thread called so far has returned.
    pub fn complete_of(&self, thread: Thread) {
        self.layers().complete(Some(thread));
    }

    /// Does something in the other thread.
    pub fn beside<T>(&self, work: impl FnOnce(&Self) -> T) -> T {
        self.layers().thread = Thread::Jobs;
        let done = work(self);
        self.layers().thread = Thread::Log;
        done
    }

    /// A disk that holds what this one would after a power cut that loses all it may.
    pub fn synced_copy(&self) -> SimDisk {
        let synced = Arc::clone(&self.layers().synced);
        SimDisk(Mutex::new(Layers { cache: Arc::clone(&synced), synced, ..Layers::default() }))
    }

    /// A disk that holds what the next process sees.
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

    /// What reads see now: equal to what it is later, or on a copy, as long as nobody has changed anything.
    pub fn contents(&self) -> Contents {
        Contents(Arc::clone(&self.layers().cache))
    }

    /// Files that were made so far.
    pub fn allocated(&self) -> u64 {
        self.layers().allocated
    }
}

/// A write in pieces, none of which reaches over the edge of a sector: each with its offset.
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
        let is_worn = |(worn, at): &(Arc<str>, usize)| {
            &**worn == name && (offset..offset + buf.len() as u64).contains(&(*at as u64))
        };
        if layers.worn.as_ref().is_some_and(is_worn) {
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

    /// A file of 4096 bytes, of which so many are ones.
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
