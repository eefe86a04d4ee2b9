//! A disk that gives errors. After one nobody knows what is there: of a write any sectors, of a sync too, and what the device has
//! not is never written again, though the cache goes on showing it (Rebello et al., "Can Applications Recover from fsync
//! Failures?", 2020).

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::sync::Arc;

use super::{EIO, Layers, Misread, Op, SimDisk, sectors};
use crate::random::Random;

/// Another thing than Linux that a device may say.
const FAILED: &str = "the device failed";

/// How a disk fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failing {
    /// One call, after so many others.
    Call(u64),
    /// Every call after so many others, until somebody mends it.
    All(u64),
    /// There is no room for another file, for this process and the next ones.
    Full,
}

impl SimDisk {
    /// Something will go wrong.
    pub fn fail(&self, failing: Failing, random: Random) {
        self.layers().failing = Some((failing, random));
    }

    /// Whether a call of this process has failed, but for want of room.
    pub fn has_failed(&self) -> bool {
        self.layers().failed
    }

    /// Whether this may have come of what went wrong since the process began. After a write that failed nobody knows what is there.
    pub fn explains(&self, error: &dyn Display) -> bool {
        let layers = self.layers();
        let text = error.to_string();
        let is_of_space = text.contains("no space left") || text.contains("no storage space");
        let is_of_device = text.contains("os error 5") || text.contains(FAILED);
        let is_of_bytes = matches!(layers.misread, Misread::Done) && text.contains("damaged");
        is_of_bytes || layers.wrote_badly || (layers.failed && is_of_device) || (layers.was_full && is_of_space)
    }

    /// Nothing goes wrong any more. What did is known until the process ends.
    pub fn heal(&self) {
        let mut layers = self.layers();
        layers.failing = None;
        if let Misread::Coming(..) = layers.misread {
            layers.misread = Misread::None;
        }
    }
}

impl Op {
    /// Of a write any sectors, each as a write of its own.
    fn some_sectors(self, random: &mut Random) -> Vec<Op> {
        let Op::Write { name, offset, data } = self else { unreachable!("nothing else has sectors") };
        let some = sectors(offset, &data).filter(|_| random.percent(50));
        some.map(|(offset, data)| Op::Write { name: Arc::clone(&name), offset, data }).collect()
    }
}

impl Layers {
    /// Counts a call. An error if it is one that fails, and the chance that says what it did all the same.
    pub(super) fn call(&mut self, makes_a_file: bool) -> Result<(), (io::Error, Random)> {
        let Some((failing, random)) = &mut self.failing else { return Ok(()) };
        let error = match failing {
            Failing::Call(after) | Failing::All(after) if *after > 0 => {
                *after -= 1;
                return Ok(());
            }
            Failing::Call(_) if random.percent(50) => io::Error::from_raw_os_error(EIO),
            Failing::Call(_) => io::Error::other(FAILED),
            Failing::All(_) => io::Error::from_raw_os_error(EIO),
            Failing::Full if makes_a_file => io::Error::from(io::ErrorKind::StorageFull),
            Failing::Full => return Ok(()),
        };
        match failing {
            Failing::Full => self.was_full = true,
            Failing::Call(_) | Failing::All(_) => self.failed = true,
        }
        let random = random.clone();
        self.failing = self.failing.take().filter(|(failing, _)| !matches!(failing, Failing::Call(_)));
        Err((error, random))
    }

    /// Makes a change, or fails at it.
    pub(super) fn attempt(&mut self, op: Op) -> io::Result<()> {
        let Err((error, mut random)) = self.call(matches!(op, Op::Put { .. })) else {
            self.run(op);
            return Ok(());
        };
        self.wrote_badly |= error.kind() != io::ErrorKind::StorageFull;
        match op {
            _ if error.kind() == io::ErrorKind::StorageFull => {}
            Op::Write { .. } => op.some_sectors(&mut random).into_iter().for_each(|write| self.run(write)),
            Op::Sync { name } => self.lose(&name, &mut random),
            Op::Put { .. } | Op::Rename { .. } | Op::Remove { .. } => {
                if random.percent(50) {
                    self.run(op);
                }
            }
        }
        Err(error)
    }

    /// What was written to a file reaches the device in any of its sectors, and the rest never.
    fn lose(&mut self, name: &Arc<str>, random: &mut Random) {
        // What the other thread is told to be synced is: it would hear of this error as well.
        self.complete(None);
        for write in self.journal.extract_if(.., |write| write.op.names().any(|of| of == name)) {
            write.op.some_sectors(random).iter().for_each(|write| write.apply(&mut self.synced));
        }
        self.stale.insert(Arc::clone(name));
    }

    /// Reads of these files come from the device again, if the cache shows what that does not have.
    pub(super) fn reread(&mut self, is_read: impl Fn(&str) -> bool) {
        let names: BTreeSet<Arc<str>> = self.stale.extract_if(.., |name| is_read(name)).collect();
        if !names.is_empty() {
            self.rebuild_cache(names);
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_engine::Identity;
    use lockstep_wal::Disk as _;

    use super::super::tests::{disk, read};
    use super::*;

    #[test]
    fn start_is_counted_on_a_full_disk() {
        let disk = SimDisk::default();
        let first = Identity::start(&disk, [1; 16]).unwrap();
        disk.fail(Failing::Full, Random::new(1));
        let second = Identity::start(&disk, [2; 16]).unwrap();
        assert_eq!((second.replica, second.boot), (first.replica, first.boot + 1));
        assert!(!disk.has_failed());
    }

    #[test]
    fn sync_that_failed_leaves_what_only_the_cache_shows() {
        let disk = disk(4096);
        disk.write_at("a", &[(0, &[&[2; 4096]])]).unwrap();
        disk.fail(Failing::Call(0), Random::new(1));
        disk.sync("a").unwrap_err();
        assert!(disk.has_failed());
        // Linux tells it once: the next sync has nothing to write.
        disk.sync("a").unwrap();
        disk.complete();
        assert_eq!(read(&disk), [2; 4096]);
        let left = read(&disk.synced_copy());
        let sectors = |byte| left.chunks(512).filter(|sector| **sector == [byte; 512]).count();
        assert!(sectors(1) > 0 && sectors(2) > 0 && sectors(1) + sectors(2) == 8);
        assert_eq!(read(&disk.cached_copy()), left, "the next process reads what the device has");
        disk.drop_cache("a").unwrap();
        assert_eq!(read(&disk), left);
    }

    #[test]
    fn write_that_failed_is_there_in_part() {
        let disk = disk(4096);
        disk.fail(Failing::Call(1), Random::new(1));
        read(&disk);
        disk.write_at("a", &[(0, &[&[2; 4096]])]).unwrap_err();
        let bytes = read(&disk);
        assert!(bytes.contains(&1) && bytes.contains(&2));
        disk.write_at("a", &[(0, &[&[3; 4096]])]).unwrap();
        assert_eq!(read(&disk), [3; 4096], "one call fails");
    }

    #[test]
    fn full_disk_takes_no_file_and_every_write() {
        let disk = disk(4096);
        disk.fail(Failing::Full, Random::new(1));
        for _ in 0..2 {
            assert_eq!(disk.allocate("b", 10).unwrap_err().kind(), io::ErrorKind::StorageFull);
            disk.write_at("a", &[(0, &[&[2; 4096]])]).unwrap();
        }
        disk.kill(&mut Random::new(1));
        assert_eq!(disk.allocate("b", 10).unwrap_err().kind(), io::ErrorKind::StorageFull);
        disk.heal();
        disk.allocate("b", 10).unwrap();
    }
}
