//! What rots on a disk that nobody uses: a bit, a sector that holds something else than was written to it or cannot be read, a file that
//! lost its end or is gone.

use std::sync::Arc;

use super::{File, SECTOR, SimDisk};
use crate::random::Random;

impl SimDisk {
    /// A sector of a file between these bytes, and not one of zeros, is damaged: a bit flips, or its last write never
    /// came, or went elsewhere and what was meant for another one stands here; or it cannot be read any more. Nothing
    /// is written meanwhile. Says where.
    pub fn rot(&self, name: &str, from: u64, to: u64, random: &mut Random) -> Option<u64> {
        let mut layers = self.layers();
        assert!(layers.journal.is_empty(), "what is written and not synced is in a cache, which does not rot");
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
            file.wear_out((number * SECTOR) as usize);
        }
        let rotten = file.clone();
        Arc::make_mut(&mut layers.cache).insert(name.into(), rotten);
        Some(number * SECTOR)
    }

    /// Some of what was written to a file between these bytes cannot be read any more until it is written anew. Says where. Copies hold it:
    /// what a disk should hold is still to be seen.
    pub fn wear_out(&self, name: &str, from: u64, to: u64, random: &mut Random) -> Option<u64> {
        let mut layers = self.layers();
        let file = layers.synced.get(name)?;
        let is_written = |at: &u64| {
            let mut bytes = [0; SECTOR as usize];
            file.read(*at as usize, &mut bytes);
            bytes != [0; SECTOR as usize]
        };
        let written: Vec<u64> = (from..to.min(file.len() as u64)).step_by(SECTOR as usize).filter(is_written).collect();
        let at = random.pick(written.get(..).filter(|written| !written.is_empty())?);
        layers.worn = Some((name.into(), at as usize));
        Some(at)
    }

    /// Whether something cannot be read any more.
    pub fn is_worn_out(&self) -> bool {
        self.layers().worn.is_some()
    }

    /// A small file that nobody writes to any more rots on the device: a bit flips, or it cannot be read. A cache may
    /// go on showing what was written. False if there is none of that name, or it has not reached the device yet.
    pub fn rot_below(&self, name: &str, random: &mut Random) -> bool {
        let mut layers = self.layers();
        let under_way = layers.journal.iter().any(|entry| entry.op.names().any(|of| &**of == name));
        let Some(file) = Arc::make_mut(&mut layers.synced).get_mut(name).filter(|_| !under_way) else { return false };
        let at = random.below(file.len() as u64) as usize;
        if random.percent(25) {
            file.wear_out(at);
        } else {
            let mut byte = [0];
            file.read(at, &mut byte);
            file.write(at, &[byte[0] ^ 1 << random.below(8)]);
        }
        let rotten = file.clone();
        if random.percent(50) {
            layers.stale.insert(name.into());
        } else {
            Arc::make_mut(&mut layers.cache).insert(name.into(), rotten);
        }
        true
    }

    /// A file in which something was written ends somewhere before its end, or is gone. Says how many bytes are left.
    pub fn lose_end(&self, name: &str, random: &mut Random) -> Option<u64> {
        let mut layers = self.layers();
        assert!(layers.journal.is_empty(), "what is written and not synced is in a cache, which does not rot");
        let file = layers.synced.get(name)?;
        let mut bytes = vec![0; file.len()];
        file.read(0, &mut bytes);
        if bytes.iter().all(|byte| *byte == 0) {
            return None;
        }
        let left = if random.percent(50) { 0 } else { random.below(bytes.len() as u64) as usize };
        let files = &mut *layers;
        for files in [&mut files.synced, &mut files.cache] {
            let files = Arc::make_mut(files);
            match left {
                0 => drop(files.remove(name)),
                _ => drop(files.insert(name.into(), File::of(&bytes[..left]))),
            }
        }
        Some(left as u64)
    }
}
