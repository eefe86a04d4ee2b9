//! A real directory on which a test can simulate a full disk or failures of certain files.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use lockstep_engine::snapshot_files::manifest::is_chunk;
use lockstep_wal::{Disk, FileDisk, FileId};

#[derive(Clone, Copy, Default)]
pub enum Condition {
    #[default]
    Healthy,
    /// The disk reports no free space. Small files can still be written, but the engine will not write snapshot chunks.
    LowSpace,
    /// No file can be created while quarantined log segments exist.
    FullUntilQuarantineRemoved,
    /// Creating or removing a matching file fails.
    FailsOn(fn(&str) -> bool),
}

pub struct Volume {
    pub inner: FileDisk,
    pub condition: Arc<Mutex<Condition>>,
    /// If set, it takes the chunks in place of the directory.
    pub chunks: Option<Arc<Mutex<MemoryChunks>>>,
}

/// Chunk files in memory, where millions take no page each, and counters of their use.
#[derive(Default)]
pub struct MemoryChunks {
    pub files: HashMap<String, Vec<u8>>,
    pub reads: usize,
    pub writes: usize,
    pub listings: usize,
}

impl MemoryChunks {
    fn get(&self, name: &str) -> io::Result<&[u8]> {
        self.files.get(name).map(Vec::as_slice).ok_or(io::ErrorKind::NotFound.into())
    }
}

pub fn is_quarantined(file: &str) -> bool {
    file.starts_with("damaged-")
}

impl Volume {
    fn condition(&self) -> Condition {
        *self.condition.lock().unwrap()
    }

    /// Returns the chunks in memory, if a file of this name is one of them.
    fn memory_for(&self, name: &str) -> Option<MutexGuard<'_, MemoryChunks>> {
        self.chunks.as_ref().filter(|_| is_chunk(name)).map(|chunks| chunks.lock().unwrap())
    }

    fn is_full(&self) -> io::Result<bool> {
        Ok(matches!(self.condition(), Condition::FullUntilQuarantineRemoved)
            && self.list()?.iter().any(|file| is_quarantined(file)))
    }

    fn check_modify(&self, name: &str) -> io::Result<()> {
        let refused = matches!(self.condition(), Condition::FailsOn(which) if which(name));
        if refused { Err(io::Error::other("the device failed")) } else { Ok(()) }
    }

    fn check_create(&self, name: &str) -> io::Result<()> {
        if self.is_full()? { Err(io::ErrorKind::StorageFull.into()) } else { self.check_modify(name) }
    }
}

impl Disk for Volume {
    fn free(&self) -> io::Result<u64> {
        if matches!(self.condition(), Condition::LowSpace) || self.is_full()? { Ok(0) } else { self.inner.free() }
    }
    fn allocate(&self, name: &str, len: u64) -> io::Result<()> {
        self.check_create(name)?;
        self.inner.allocate(name, len)
    }
    fn replace(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        self.check_create(name)?;
        let Some(mut memory) = self.memory_for(name) else { return self.inner.replace(name, contents) };
        memory.writes += 1;
        memory.files.insert(name.to_owned(), contents.to_vec());
        Ok(())
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.check_modify(name)?;
        self.inner.remove(name)
    }
    fn remove_all(&self, names: &[String]) -> io::Result<()> {
        names.iter().try_for_each(|name| self.check_modify(name))?;
        let mut in_directory = Vec::new();
        for name in names {
            match self.memory_for(name) {
                Some(mut memory) => drop(memory.files.remove(name)),
                None => in_directory.push(name.clone()),
            }
        }
        self.inner.remove_all(&in_directory)
    }
    fn file_id(&self, name: &str) -> io::Result<Option<FileId>> {
        self.inner.file_id(name)
    }
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = self.inner.list()?;
        if let Some(chunks) = &self.chunks {
            let mut memory = chunks.lock().unwrap();
            memory.listings += 1;
            names.extend(memory.files.keys().cloned());
        }
        Ok(names)
    }
    fn has(&self, name: &str) -> io::Result<bool> {
        self.inner.has(name)
    }
    fn len(&self, name: &str) -> io::Result<u64> {
        self.inner.len(name)
    }
    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let Some(mut memory) = self.memory_for(name) else { return self.inner.read(name) };
        memory.reads += 1;
        memory.get(name).map(<[u8]>::to_vec)
    }
    fn read_at(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let Some(mut memory) = self.memory_for(name) else { return self.inner.read_at(name, offset, buf) };
        memory.reads += 1;
        buf.copy_from_slice(&memory.get(name)?[offset as usize..][..buf.len()]);
        Ok(())
    }
    fn is_bad_block(&self, name: &str, offset: u64, len: usize) -> io::Result<bool> {
        self.inner.is_bad_block(name, offset, len)
    }
    fn write_at(&self, name: &str, difference: &[(u64, &[&[u8]])]) -> io::Result<()> {
        self.inner.write_at(name, difference)
    }
    fn sync(&self, name: &str) -> io::Result<()> {
        self.inner.sync(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)
    }
    fn drop_cache(&self, name: &str) -> io::Result<()> {
        match self.memory_for(name) {
            Some(memory) => memory.get(name).map(drop),
            None => self.inner.drop_cache(name),
        }
    }
}
