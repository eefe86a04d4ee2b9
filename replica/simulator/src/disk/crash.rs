//! What a crash leaves: a killed process what it wrote, a power cut what was synced, and some of the rest.

use std::sync::Arc;

use super::{Entry, Layers, Misread, Op, SECTOR, SimDisk, Thread, sectors};
use crate::random::Random;

/// What a power cut took.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    /// Bytes written and not synced that are gone.
    pub bytes: u64,
    /// A write was torn in its middle.
    pub torn: bool,
    /// A later sector is there without an earlier one.
    pub scattered: bool,
}

impl Layers {
    /// A process is gone, and what had failed for it.
    fn forget_failures(&mut self) {
        (self.failed, self.wrote_badly, self.was_full) = (false, false, false);
        self.misread = Misread::None;
    }

    /// Splits off what is under way behind a random place in what each thread did. Of all that is not synced, if `even_returned`.
    fn interrupt(&mut self, even_returned: bool, random: &mut Random) -> (Vec<Op>, Vec<Vec<Op>>) {
        let mut kept = Vec::new();
        let mut dropped = Vec::new();
        for thread in [Thread::Log, Thread::Jobs] {
            let mut entries: Vec<Entry> = self.journal.extract_if(.., |entry| entry.thread == thread).collect();
            let returned = entries.iter().filter(|entry| entry.returned && !even_returned).count();
            let none = even_returned && random.percent(25);
            let keep = if none { 0 } else { random.between(returned as u64, entries.len() as u64) as usize };
            dropped.push(entries.drain(keep..).map(|entry| entry.op).collect());
            kept.extend(entries.into_iter().map(|entry| entry.op));
        }
        (kept, dropped)
    }
}

impl SimDisk {
    /// The process is killed: what it wrote stays in the cache; of the call under way, some.
    pub fn kill(&self, random: &mut Random) {
        let mut layers = self.layers();
        let (kept, dropped) = layers.interrupt(false, random);
        let names = dropped.iter().flatten().flat_map(Op::names).cloned().collect();
        layers.settle(kept);
        layers.rebuild_cache(names);
        layers.forget_failures();
    }

    /// The power fails: the cache is gone, and so is what was not synced, but for a prefix of what each thread did.
    pub fn cut_power(&self, random: &mut Random) -> Lost {
        let mut layers = self.layers();
        let (mut kept, mut dropped) = layers.interrupt(true, random);
        let mut lost = Lost::default();
        for first in dropped.iter_mut().filter_map(|dropped| dropped.first_mut()) {
            if let Op::Write { name, offset, data } = first {
                let sectors = (data.len() as u64).div_ceil(SECTOR);
                let torn = (random.below(sectors) * SECTOR).min(data.len() as u64) as usize;
                if torn > 0 {
                    lost.torn = true;
                    kept.push(Op::Write { name: name.clone(), offset: *offset, data: data.slice(0..torn) });
                    *data = data.slice(torn..data.len());
                }
            }
        }
        for op in dropped.iter().flatten() {
            if let Op::Write { data, .. } = op {
                lost.bytes += data.len() as u64;
            }
        }
        layers.settle(kept);
        // What survived unsynced did reach the device, whole or in any of its sectors.
        let (scatters, mut gap) = (random.percent(50), false);
        for entry in std::mem::take(&mut layers.journal) {
            match entry.op {
                Op::Write { name, offset, data } if scatters => {
                    for (offset, data) in sectors(offset, &data) {
                        if random.percent(50) {
                            lost.scattered |= gap;
                            Op::Write { name: Arc::clone(&name), offset, data }.apply(&mut layers.synced);
                        } else {
                            gap = true;
                            lost.bytes += data.len() as u64;
                        }
                    }
                }
                write => write.apply(&mut layers.synced),
            }
        }
        // The same files, not equal ones: whoever has read them need not do so again.
        layers.cache = Arc::clone(&layers.synced);
        layers.stale.clear();
        layers.forget_failures();
        lost
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wal::Disk as _;

    use super::super::tests::{disk, read};
    use super::*;

    #[test]
    fn disk_killed_process_keeps_what_returned() {
        let disk = disk(1024);
        disk.write_at("a", &[(0, &[&[2; 1024]])]).unwrap();
        disk.complete();
        disk.kill(&mut Random::new(1));
        assert_eq!(read(&disk)[..1024], [2; 1024]);
        assert_eq!(read(&disk.synced_copy())[..1024], [1; 1024]);
    }

    #[test]
    fn disk_power_cut_leaves_a_renamed_file_with_one_name() {
        let (mut old, mut new) = (0, 0);
        for seed in 0..50 {
            let disk = disk(1024);
            disk.write_at("a", &[(0, &[&[2; 512]])]).unwrap();
            disk.complete();
            disk.rename("a", "b").unwrap();
            assert_eq!(disk.list().unwrap(), ["b"]);
            disk.cut_power(&mut Random::new(seed));
            let names = disk.list().unwrap();
            assert_eq!(names, disk.synced_copy().list().unwrap());
            *(if names == ["a"] { &mut old } else { &mut new }) += 1;
            let mut bytes = [0; 1024];
            disk.read_at(&names[0], 0, &mut bytes).unwrap();
            assert_eq!(bytes[512..], [1; 512]);
        }
        assert!(old > 0 && new > 0, "{old} {new}");
    }

    #[test]
    fn disk_power_cut_keeps_any_sectors_of_what_was_not_synced() {
        let (mut whole, mut none, mut torn, mut scattered) = (0, 0, 0, 0);
        for seed in 0..100 {
            let disk = disk(1024);
            disk.write_at("a", &[(0, &[&[2; 1024]]), (2048, &[&[3; 1024]])]).unwrap();
            disk.sync("a").unwrap();
            let lost = disk.cut_power(&mut Random::new(seed));
            let bytes = read(&disk);
            assert_eq!(bytes, read(&disk.synced_copy()));
            let kept = bytes.iter().filter(|byte| **byte >= 2).count() as u64;
            assert_eq!(kept + lost.bytes, 2048);
            assert_eq!(bytes[3072..], [0; 1024]);
            let sectors = bytes.chunks(512).map(|sector| sector.iter().all(|byte| *byte == sector[0]));
            assert!(sectors.into_iter().all(|whole| whole), "a sector is whole or not there");
            match kept {
                2048 => whole += 1,
                0 => none += 1,
                _ => torn += u32::from(lost.torn),
            }
            // The second write without the first.
            scattered += u32::from(bytes[..1024] == [1; 1024] && bytes[2048..3072] == [3; 1024]);
            assert!(lost.scattered || bytes[..1024] == [2; 1024] || bytes[2048..3072] == [0; 1024]);
        }
        assert!(whole > 0 && none > 0 && torn > 0 && scattered > 0, "{whole} {none} {torn} {scattered}");
    }
}
