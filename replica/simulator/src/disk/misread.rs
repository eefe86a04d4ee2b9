//! Misdirected reads, which return data from another location without an error.
//!
//! Unlike corruption, the fault is gone on the next read. It exposes code that validates one read and then uses
//! another.

use super::{Layers, SimDisk};
use crate::random::Random;

/// The size of an addressable device block.
const BLOCK: usize = 4096;

/// The state of the misdirected read of one process.
#[derive(Clone, Debug, Default)]
pub(super) enum Misread {
    #[default]
    None,
    /// Scheduled to occur after this many correct reads.
    Scheduled(u64, Random),
    Done,
}

impl SimDisk {
    /// Misdirects one read of the current process, after `after` correct reads.
    pub fn misread(&self, after: u64, random: Random) {
        self.layers().misread = Misread::Scheduled(after, random);
    }

    /// Returns whether the current process has had a misdirected read.
    pub fn has_misread(&self) -> bool {
        matches!(self.layers().misread, Misread::Done)
    }

    /// Returns the number of misdirected reads over all processes.
    pub fn misreads(&self) -> u64 {
        self.layers().misreads
    }
}

impl Layers {
    /// Counts a read of file `name` at `start`. If this read is to be misdirected, replaces `bytes` with data from
    /// another file, another block, or both.
    pub(super) fn misdirect(&mut self, name: &str, start: usize, bytes: &mut [u8]) {
        let Misread::Scheduled(after, random) = &mut self.misread else { return };
        if *after > 0 {
            *after -= 1;
            return;
        }
        // Data at the same offset in a file of the same kind is the hardest to tell from the right data.
        let kind = |name: &str| name.split(['-', '.']).next().map(str::to_owned);
        let same_kind = random.percent(70);
        let files = self.cache.iter().filter(|(other, _)| !same_kind || kind(other) == kind(name));
        let file = random.pick(&files.map(|(_, file)| file).collect::<Vec<_>>());
        let elsewhere = random.below(file.len() as u64) as usize / BLOCK * BLOCK + start % BLOCK;
        let from = random.pick(&[start, elsewhere]).min(file.len());
        let mut found = vec![0; bytes.len()];
        file.read(from, &mut found[..bytes.len().min(file.len() - from)]);
        // If the data happens to be identical, the fault stays scheduled for the next read.
        if found != bytes {
            bytes.copy_from_slice(&found);
            self.misread = Misread::Done;
            self.misreads += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wal::Disk as _;

    use super::super::tests::{disk, read};
    use super::*;

    #[test]
    fn misdirected_read_is_wrong_exactly_once() {
        let disk = disk(1024);
        disk.replace("b", &[2; 4096]).unwrap();
        let right = read(&disk);
        disk.misread(2, Random::new(1));
        let wrong: Vec<usize> = (0..20).filter(|_| read(&disk) != right).collect();
        assert!(matches!(wrong[..], [read] if read >= 2), "{wrong:?}");
        assert!(disk.has_misread());
        disk.kill(&mut Random::new(1));
        assert!(!disk.has_misread(), "the record ends with the process");
    }
}
