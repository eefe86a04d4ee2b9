//! Corruption of stored data: flipped bits, lost or misdirected writes, unreadable sectors, and truncated or deleted
//! files.

use std::sync::Arc;

use super::{File, SECTOR, SimDisk};
use crate::random::Random;

impl SimDisk {
    /// Corrupts one nonzero sector of a file in the byte range `from..to`, and returns its offset.
    ///
    /// The sector is zeroed (a lost write), overwritten with another sector (a misdirected write), or has one bit
    /// flipped. It may also become unreadable. The disk must have no unsynced writes.
    pub fn corrupt_sector(&self, name: &str, from: u64, to: u64, random: &mut Random) -> Option<u64> {
        let mut layers = self.layers();
        assert!(layers.journal.is_empty(), "the disk has no unsynced writes");
        let file = Arc::make_mut(&mut layers.synced).get_mut(name)?;
        let sector = |file: &super::File, number: u64| {
            let mut bytes = [0; SECTOR as usize];
            file.read((number * SECTOR) as usize, &mut bytes);
            bytes
        };
        let is_written = |number: &u64| sector(file, *number) != [0; SECTOR as usize];
        let sectors: Vec<u64> = (from / SECTOR..to.min(file.len() as u64) / SECTOR).filter(is_written).collect();
        let number = random.pick(sectors.get(..).filter(|sectors| !sectors.is_empty())?);
        let before = sector(file, number);
        let mut after = match random.below(4) {
            0 => [0; SECTOR as usize],
            1 => sector(file, random.pick(&sectors)),
            _ => before,
        };
        if after == before {
            after[random.below(SECTOR) as usize] ^= 1 << random.below(8);
        }
        file.write((number * SECTOR) as usize, &after);
        if random.percent(25) {
            file.make_unreadable((number * SECTOR) as usize);
        }
        let corrupted = file.clone();
        Arc::make_mut(&mut layers.cache).insert(name.into(), corrupted);
        Some(number * SECTOR)
    }

    /// Makes one nonzero sector of a file in the byte range `from..to` unreadable until it is rewritten, and returns
    /// its offset. Copies of the disk can still read it, so the checkers see the intended contents.
    pub fn add_bad_sector(&self, name: &str, from: u64, to: u64, random: &mut Random) -> Option<u64> {
        let mut layers = self.layers();
        let file = layers.synced.get(name)?;
        let is_written = |at: &u64| {
            let mut bytes = [0; SECTOR as usize];
            file.read(*at as usize, &mut bytes);
            bytes != [0; SECTOR as usize]
        };
        let written: Vec<u64> = (from..to.min(file.len() as u64)).step_by(SECTOR as usize).filter(is_written).collect();
        let at = random.pick(written.get(..).filter(|written| !written.is_empty())?);
        layers.bad_sector = Some((name.into(), at as usize));
        Some(at)
    }

    /// Returns whether the disk has a sector that [`Self::add_bad_sector`] made unreadable.
    pub fn has_bad_sector(&self) -> bool {
        self.layers().bad_sector.is_some()
    }

    /// Corrupts a small, immutable file on the device while its replica runs: one bit flips, or the file becomes
    /// unreadable. The cache may keep showing the original. Returns false if the file does not exist or is not synced
    /// yet.
    pub fn corrupt_file(&self, name: &str, random: &mut Random) -> bool {
        let mut layers = self.layers();
        let in_progress = layers.journal.iter().any(|entry| entry.op.names().any(|of| &**of == name));
        let Some(file) = Arc::make_mut(&mut layers.synced).get_mut(name).filter(|_| !in_progress) else { return false };
        let at = random.below(file.len() as u64) as usize;
        if random.percent(25) {
            file.make_unreadable(at);
        } else {
            let mut byte = [0];
            file.read(at, &mut byte);
            file.write(at, &[byte[0] ^ 1 << random.below(8)]);
        }
        let corrupted = file.clone();
        if random.percent(50) {
            layers.stale.insert(name.into());
        } else {
            Arc::make_mut(&mut layers.cache).insert(name.into(), corrupted);
        }
        true
    }

    /// Truncates a file at a random offset, or deletes it. Returns the remaining length, or `None` if the file is
    /// missing or all zeros.
    pub fn truncate_file(&self, name: &str, random: &mut Random) -> Option<u64> {
        let mut layers = self.layers();
        assert!(layers.journal.is_empty(), "the disk has no unsynced writes");
        let file = layers.synced.get(name)?;
        let mut bytes = vec![0; file.len()];
        file.read(0, &mut bytes);
        if bytes.iter().all(|byte| *byte == 0) {
            return None;
        }
        let remaining = if random.percent(50) { 0 } else { random.below(bytes.len() as u64) as usize };
        let files = &mut *layers;
        for files in [&mut files.synced, &mut files.cache] {
            let files = Arc::make_mut(files);
            match remaining {
                0 => drop(files.remove(name)),
                _ => drop(files.insert(name.into(), File::of(&bytes[..remaining]))),
            }
        }
        Some(remaining as u64)
    }
}
