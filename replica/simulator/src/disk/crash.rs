//! The effects of crashes on a disk. A killed process keeps its completed writes. A power cut keeps synced data and a
//! random part of the rest.

use std::sync::Arc;

use super::{JournalEntry, Layers, Misread, Op, SECTOR, SimDisk, Thread, sectors};
use crate::random::Random;

/// The data lost in a power cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    /// The number of unsynced bytes that were lost.
    pub bytes: u64,
    /// Whether a write was torn.
    pub torn: bool,
    /// Whether a sector survived although an earlier one was lost.
    pub scattered: bool,
}

impl Layers {
    /// Clears the error state of a process that has ended.
    fn clear_failures(&mut self) {
        self.failed = false;
        self.write_failed = false;
        self.was_full = false;
        self.misread = Misread::None;
    }

    /// Splits each thread's journal entries at a random point, and returns the kept operations and each thread's
    /// dropped ones. Calls that have returned are always kept, unless `even_returned` is set.
    fn interrupt(&mut self, even_returned: bool, random: &mut Random) -> (Vec<Op>, Vec<Vec<Op>>) {
        let mut kept = Vec::new();
        let mut dropped = Vec::new();
        for thread in [Thread::Log, Thread::Jobs] {
            let mut entries: Vec<JournalEntry> = self.journal.extract_if(.., |entry| entry.thread == thread).collect();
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
    /// Simulates a killed process. Its completed writes stay in the cache, and so does a prefix of those in progress.
    pub fn kill(&self, random: &mut Random) {
        let mut layers = self.layers();
        let (kept, dropped) = layers.interrupt(false, random);
        let names = dropped.iter().flatten().flat_map(Op::names).cloned().collect();
        layers.persist(kept);
        layers.rebuild_cache(names);
        layers.clear_failures();
    }

    /// Simulates a power cut. The cache is lost, and only parts of a prefix of each thread's unsynced writes survive.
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
        layers.persist(kept);
        // The remaining unsynced writes reach the device, either completely or as a random subset of their sectors.
        let scatters = random.percent(50);
        let mut gap = false;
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
        // Share the file map, so that the checkers can reuse their last replay.
        layers.cache = Arc::clone(&layers.synced);
        layers.stale.clear();
        layers.clear_failures();
        lost
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wal::Disk as _;

    use super::super::tests::{disk, read};
    use super::*;

    #[test]
    fn kill_keeps_completed_writes_in_the_cache() {
        let disk = disk(1024);
        disk.write_at("a", &[(0, &[&[2; 1024]])]).unwrap();
        disk.complete();
        disk.kill(&mut Random::new(1));
        assert_eq!(read(&disk)[..1024], [2; 1024]);
        assert_eq!(read(&disk.synced_copy())[..1024], [1; 1024]);
    }

    #[test]
    fn power_cut_leaves_a_renamed_file_with_one_name() {
        let mut old = 0;
        let mut new = 0;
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
    fn power_cut_keeps_arbitrary_unsynced_sectors() {
        let mut whole = 0;
        let mut none = 0;
        let mut torn = 0;
        let mut scattered = 0;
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
            assert!(sectors.into_iter().all(|whole| whole), "sectors are written atomically");
            match kept {
                2048 => whole += 1,
                0 => none += 1,
                _ => torn += u32::from(lost.torn),
            }
            // The second write survived and the first did not.
            scattered += u32::from(bytes[..1024] == [1; 1024] && bytes[2048..3072] == [3; 1024]);
            assert!(lost.scattered || bytes[..1024] == [2; 1024] || bytes[2048..3072] == [0; 1024]);
        }
        assert!(whole > 0 && none > 0 && torn > 0 && scattered > 0, "{whole} {none} {torn} {scattered}");
    }
}
