//! A read that goes astray: it gives what stands elsewhere on the disk, and no error. Unlike rot it is gone with the next read, so whoever
//! judges by one read and acts on another sees two different disks.

use super::{Layers, SimDisk};
use crate::random::Random;

/// Bytes that a device has an address for.
const BLOCK: usize = 4096;

/// Where a process stands with it.
#[derive(Clone, Debug, Default)]
pub(super) enum Misread {
    #[default]
    None,
    /// After so many others.
    Coming(u64, Random),
    Done,
}

impl SimDisk {
    /// One read of this process, after so many others, gives other bytes than were asked for.
    pub fn misread(&self, after: u64, random: Random) {
        self.layers().misread = Misread::Coming(after, random);
    }

    /// Whether that has happened to this process.
    pub fn has_misread(&self) -> bool {
        matches!(self.layers().misread, Misread::Done)
    }

    /// How often it has happened, to all processes.
    pub fn misreads(&self) -> u64 {
        self.layers().misreads
    }
}

impl Layers {
    /// Counts a read of `name` from `start` on. If it is the one, `bytes` are those of another file, of another block, or both.
    pub(super) fn misdirect(&mut self, name: &str, start: usize, bytes: &mut [u8]) {
        let Misread::Coming(after, random) = &mut self.misread else { return };
        if *after > 0 {
            *after -= 1;
            return;
        }
        // The same place of a file of the same kind looks most like what was asked for.
        let kind = |name: &str| name.split(['-', '.']).next().map(str::to_owned);
        let alike = random.percent(70);
        let files = self.cache.iter().filter(|(other, _)| !alike || kind(other) == kind(name));
        let file = random.pick(&files.map(|(_, file)| file).collect::<Vec<_>>());
        let elsewhere = random.below(file.len() as u64) as usize / BLOCK * BLOCK + start % BLOCK;
        let from = random.pick(&[start, elsewhere]).min(file.len());
        let mut found = vec![0; bytes.len()];
        file.read(from, &mut found[..bytes.len().min(file.len() - from)]);
        // Else the next one is tried.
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
    fn read_that_goes_astray_is_wrong_once_and_changes_nothing() {
        let disk = disk(1024);
        disk.replace("b", &[2; 4096]).unwrap();
        let right = read(&disk);
        disk.misread(2, Random::new(1));
        let wrong: Vec<usize> = (0..20).filter(|_| read(&disk) != right).collect();
        assert!(matches!(wrong[..], [read] if read >= 2), "{wrong:?}");
        assert!(disk.has_misread());
        disk.kill(&mut Random::new(1));
        assert!(!disk.has_misread(), "it was of that process");
    }
}
