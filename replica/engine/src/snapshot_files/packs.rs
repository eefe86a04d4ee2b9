//! Lets a state that has spilled read its chunks and packs from the data directory.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::{fmt, io};

use lockstep_machine::{FileId, Files, Volume, VolumeSizes};
use lockstep_wal::Disk;

use super::manifest::chunk_file;

const PACK_PREFIX: &str = "state-";

/// Returns the name of a file in the data directory.
pub fn file_name(file: FileId) -> String {
    match file {
        FileId::Chunk(digest) => chunk_file(digest),
        FileId::Pack(number) => format!("{PACK_PREFIX}{number:020}"),
    }
}

/// Returns the number of the pack that has this file name.
pub fn pack_number(file: &str) -> Option<u64> {
    let number = file.strip_prefix(PACK_PREFIX)?.parse().ok()?;
    // Parsing also accepts other spellings of the number.
    (file_name(FileId::Pack(number)) == file).then_some(number)
}

/// Returns the volume of a data directory with these files, and its packs. New ones leave `reserve` bytes free.
pub(crate) fn open(
    disk: &Arc<impl Disk>,
    files: &BTreeSet<String>,
    sizes: VolumeSizes,
    reserve: u64,
) -> (Arc<Volume>, Vec<u64>) {
    let packs: Vec<u64> = files.iter().filter_map(|file| pack_number(file)).collect();
    let next_number = packs.iter().max().map_or(0, |last| last + 1);
    let data_files = DataFiles { disk: Arc::downgrade(disk), reserve };
    let volume = Volume::new(Box::new(data_files), sizes, next_number);
    (volume, packs)
}

/// Removes packs. One whose write has failed may not exist.
pub(crate) fn remove(disk: &impl Disk, packs: &[u64]) -> io::Result<()> {
    let files: Vec<String> = packs.iter().map(|pack| file_name(FileId::Pack(*pack))).collect();
    if disk.remove_all(&files).is_ok() {
        return Ok(());
    }
    let left: Vec<String> = disk.list()?.into_iter().filter(|file| files.contains(file)).collect();
    disk.remove_all(&left)
}

struct DataFiles<D> {
    /// A copy of the state can outlive its engine, and must not keep the directory locked.
    disk: Weak<D>,
    reserve: u64,
}

impl<D> DataFiles<D> {
    fn disk(&self) -> io::Result<Arc<D>> {
        self.disk.upgrade().ok_or_else(|| io::Error::other("the replica has stopped"))
    }
}

impl<D: Disk> Files for DataFiles<D> {
    fn read(&self, file: FileId, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.disk()?.read_once(&file_name(file), offset, buffer)
    }

    fn try_read(&self, file: FileId, offset: u64, buffer: &mut [u8]) -> bool {
        self.disk.upgrade().is_some_and(|disk| disk.try_read(&file_name(file), offset, buffer))
    }

    fn drop_cache(&self, file: FileId) -> io::Result<()> {
        self.disk()?.drop_cache(&file_name(file))
    }

    fn write(&self, pack: u64, contents: &[u8]) -> io::Result<()> {
        let needed = self.reserve + contents.len() as u64;
        if self.disk()?.free_for(needed)? < needed {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.disk()?.replace(&file_name(FileId::Pack(pack)), contents)
    }

    fn requires_guard(&self) -> bool {
        true
    }
}

impl<D> fmt::Debug for DataFiles<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DataFiles").field("reserve", &self.reserve).finish_non_exhaustive()
    }
}
