//! Corruption of stored data: flipped bits, lost or misdirected writes, unreadable sectors, and truncated or deleted
//! files.

use std::ops::Range;
use std::sync::Arc;

use super::{File, SECTOR, SimDisk};
use crate::random::Random;

/// The unit in which a device fails to read.
const PAGE: u64 = 4096;

/// One way to damage a file. `at` is an offset within the sector or the page that is hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    /// One bit flips.
    FlipBit {
        /// The offset of its byte.
        at: u64,
        /// Its position in that byte.
        bit: u8,
    },
    /// A write is lost.
    ZeroSector {
        /// An offset in the sector.
        at: u64,
    },
    /// A write goes to the wrong sector.
    MisdirectSector {
        /// An offset in that sector.
        at: u64,
        /// An offset in the sector whose contents it gets.
        from: u64,
    },
    /// The device cannot read a page.
    MakeUnreadable {
        /// An offset in the page.
        at: u64,
    },
    /// The file loses its end.
    Truncate {
        /// The remaining length. Zero deletes the file.
        len: u64,
    },
}

impl Harm {
    /// Returns the bytes that may no longer be read as they were written.
    pub fn range(self) -> Range<u64> {
        let unit_around = |at: u64, size: u64| at / size * size..at / size * size + size;
        match self {
            Harm::FlipBit { at, .. } => at..at + 1,
            Harm::ZeroSector { at } | Harm::MisdirectSector { at, .. } => unit_around(at, SECTOR),
            Harm::MakeUnreadable { at } => unit_around(at, PAGE),
            // A log is read in whole pages.
            Harm::Truncate { len } => len / PAGE * PAGE..u64::MAX,
        }
    }
}

impl SimDisk {
    /// Damages a file, unless an earlier harm has removed that part of it. The disk must have no unsynced writes.
    pub fn harm(&self, name: &str, harm: Harm) {
        let mut layers = self.layers();
        assert!(layers.journal.is_empty(), "the disk has no unsynced writes");
        let Some(mut file) = layers.synced.get(name).cloned() else { return };
        let mut bytes = vec![0; file.len()];
        file.read(0, &mut bytes);
        let clip = |range: Range<u64>| (range.start as usize).min(bytes.len())..(range.end as usize).min(bytes.len());
        let hit = clip(harm.range());
        if hit.is_empty() {
            return;
        }
        match harm {
            Harm::FlipBit { bit, .. } => file.write(hit.start, &[bytes[hit.start] ^ 1 << bit]),
            Harm::ZeroSector { .. } => file.write(hit.start, &vec![0; hit.len()]),
            Harm::MisdirectSector { from, .. } => {
                let mut sector = bytes[clip(Harm::ZeroSector { at: from }.range())].to_vec();
                sector.resize(hit.len(), 0);
                file.write(hit.start, &sector);
            }
            Harm::MakeUnreadable { .. } => file.make_unreadable(hit.start),
            Harm::Truncate { len } => file = File::of(&bytes[..bytes.len().min(len as usize)]),
        }
        let layers = &mut *layers;
        for files in [&mut layers.synced, &mut layers.cache] {
            match harm {
                Harm::Truncate { len: 0 } => drop(Arc::make_mut(files).remove(name)),
                _ => drop(Arc::make_mut(files).insert(name.into(), file.clone())),
            }
        }
    }

    /// Draws an offset in a nonzero sector of a file.
    pub fn draw_written_byte(&self, name: &str, random: &mut Random) -> Option<u64> {
        let file = self.layers().synced.get(name)?.clone();
        let mut bytes = vec![0; file.len()];
        file.read(0, &mut bytes);
        let sectors = (0..).step_by(SECTOR as usize).zip(bytes.chunks(SECTOR as usize));
        let written: Vec<(u64, &[u8])> = sectors.filter(|(_, sector)| sector.iter().any(|byte| *byte != 0)).collect();
        if written.is_empty() {
            return None;
        }
        let (start, sector) = random.pick(&written);
        Some(start + random.below(sector.len() as u64))
    }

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
        let Some(file) = Arc::make_mut(&mut layers.synced).get_mut(name) else { return false };
        if in_progress {
            return false;
        }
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
