//! A [`Disk`] that reads a directory and keeps all changes in memory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use lockstep_wal::{Disk, FileId};

/// The files that a directory had when it was opened, and the changes to them since.
pub(super) struct Overlay {
    files: Mutex<BTreeMap<String, Entry>>,
}

struct Entry {
    /// The real file. Without one, the bytes that nothing has written are zeros.
    path: Option<PathBuf>,
    len: u64,
    /// The offset and the bytes of each write, in order.
    writes: Vec<(u64, Vec<u8>)>,
}

impl Overlay {
    pub fn open(directory: &Path) -> io::Result<Self> {
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            // A running replica may remove a file at any time. It ignores its own incomplete files too.
            if let (Ok(name), Ok(file)) = (entry.file_name().into_string(), fs::metadata(entry.path()))
                && file.is_file()
                && !name.ends_with(".tmp")
            {
                files.insert(name, Entry { path: Some(entry.path()), len: file.len(), writes: Vec::new() });
            }
        }
        Ok(Overlay { files: Mutex::new(files) })
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, name: &str, action: impl FnOnce(&mut Entry) -> io::Result<T>) -> io::Result<T> {
        action(self.files().get_mut(name).ok_or(io::ErrorKind::NotFound)?)
    }

    fn take(&self, name: &str) -> io::Result<Entry> {
        Ok(self.files().remove(name).ok_or(io::ErrorKind::NotFound)?)
    }

    fn insert(&self, name: &str, entry: Entry) -> io::Result<()> {
        self.files().insert(name.to_owned(), entry);
        Ok(())
    }
}

impl Entry {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let end = offset.checked_add(buf.len() as u64).filter(|end| *end <= self.len);
        let end = end.ok_or(io::ErrorKind::UnexpectedEof)?;
        match &self.path {
            Some(path) => File::open(path)?.read_exact_at(buf, offset)?,
            None => buf.fill(0),
        }
        // Lay the part of each write that falls into the range over the file's bytes.
        for (at, bytes) in &self.writes {
            let from = offset.max(*at);
            let to = end.min(at + bytes.len() as u64);
            if from < to {
                let written = &bytes[(from - at) as usize..(to - at) as usize];
                buf[(from - offset) as usize..][..written.len()].copy_from_slice(written);
            }
        }
        Ok(())
    }
}

impl Disk for Overlay {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.files().keys().cloned().collect())
    }

    fn len(&self, name: &str) -> io::Result<u64> {
        self.with(name, |entry| Ok(entry.len))
    }

    fn read_at(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.with(name, |entry| entry.read_at(offset, buf))
    }

    fn allocate(&self, name: &str, len: u64) -> io::Result<()> {
        self.insert(name, Entry { path: None, len, writes: Vec::new() })
    }

    fn write_at(&self, name: &str, parts: &[(u64, &[&[u8]])]) -> io::Result<()> {
        self.with(name, |entry| {
            entry.writes.extend(parts.iter().map(|(offset, slices)| (*offset, slices.concat())));
            Ok(())
        })
    }

    fn sync(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn replace(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        self.insert(name, Entry { path: None, len: contents.len() as u64, writes: vec![(0, contents.to_vec())] })
    }

    fn file_id(&self, name: &str) -> io::Result<Option<FileId>> {
        self.with(name, |entry| match &entry.path {
            Some(path) => FileId::of(path),
            None => Ok(None),
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.insert(to, self.take(from)?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.take(name).map(drop)
    }

    fn drop_cache(&self, _: &str) -> io::Result<()> {
        Ok(())
    }
}
