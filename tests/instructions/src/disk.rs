//! An in-memory [`Disk`] that never fails or loses data.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::{Mutex, MutexGuard};

use lockstep_wal::Disk;

/// File contents by name.
#[derive(Debug, Default)]
pub struct MemoryDisk(Mutex<BTreeMap<String, Vec<u8>>>);

impl MemoryDisk {
    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Vec<u8>>> {
        self.0.lock().expect("the lock is not poisoned")
    }

    fn with<R>(&self, name: &str, work: impl FnOnce(&mut Vec<u8>) -> io::Result<R>) -> io::Result<R> {
        work(self.files().get_mut(name).ok_or(ErrorKind::NotFound)?)
    }
}

impl Disk for MemoryDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.files().keys().cloned().collect())
    }

    fn len(&self, name: &str) -> io::Result<u64> {
        self.with(name, |file| Ok(file.len() as u64))
    }

    fn read_at(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.with(name, |file| {
            let at = offset as usize;
            buf.copy_from_slice(file.get(at..at + buf.len()).ok_or(ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn allocate(&self, name: &str, len: u64) -> io::Result<()> {
        self.files().insert(name.to_owned(), vec![0; len as usize]);
        Ok(())
    }

    fn write_at(&self, name: &str, parts: &[(u64, &[&[u8]])]) -> io::Result<()> {
        self.with(name, |file| {
            for (offset, slices) in parts {
                let mut at = *offset as usize;
                for slice in *slices {
                    let place = file.get_mut(at..at + slice.len()).ok_or(ErrorKind::UnexpectedEof)?;
                    place.copy_from_slice(slice);
                    at += slice.len();
                }
            }
            Ok(())
        })
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        self.with(name, |_| Ok(()))
    }

    fn replace(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        self.files().insert(name.to_owned(), contents.to_vec());
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.files();
        let file = files.remove(from).ok_or(ErrorKind::NotFound)?;
        files.insert(to.to_owned(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files().remove(name).map(drop).ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn drop_cache(&self, _name: &str) -> io::Result<()> {
        Ok(())
    }
}
