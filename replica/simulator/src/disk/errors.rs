//! Injected I/O errors.
//!
//! After a failed write or sync, the device holds an arbitrary subset of the affected sectors. After a failed sync, the
//! missing sectors are never written, although the cache still shows them. Linux behaves this way (Rebello et al., "Can
//! Applications Recover from fsync Failures?", 2020).

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::sync::Arc;

use super::{EIO, Layers, Misread, Op, SimDisk, sectors};
use crate::random::Random;

/// The message of an injected error that has no OS error number.
const FAILED: &str = "the device failed";

/// An injected disk failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFailure {
    /// One call fails, after this many successful calls.
    Call(u64),
    /// Every call fails after this many successful calls, until [`SimDisk::heal`].
    All(u64),
    /// No file can be created until [`SimDisk::heal`], even after a restart.
    Full,
}

impl SimDisk {
    /// Schedules a failure.
    pub fn fail(&self, failure: DiskFailure, random: Random) {
        self.layers().failure = Some((failure, random));
    }

    /// Returns whether a call of the current process has failed for a reason other than a full disk.
    pub fn has_failed(&self) -> bool {
        self.layers().failed
    }

    /// Returns whether a fault injected during the current process can explain `error`. A failed modification explains
    /// any error, because it leaves the disk in an unknown state.
    pub fn explains(&self, error: &dyn Display) -> bool {
        let layers = self.layers();
        let text = error.to_string();
        // The errors come from several crates that wrap their causes, so this matches on the message.
        let is_no_space = text.contains("no space left") || text.contains("no storage space");
        let is_device_error = text.contains("os error 5") || text.contains(FAILED);
        let is_corruption = matches!(layers.misread, Misread::Done) && text.contains("damaged");
        is_corruption || layers.write_failed || (layers.failed && is_device_error) || (layers.was_full && is_no_space)
    }

    /// Cancels pending failures. Failures that have occurred stay on record until the process ends.
    pub fn heal(&self) {
        let mut layers = self.layers();
        layers.failure = None;
        if let Misread::Scheduled(..) = layers.misread {
            layers.misread = Misread::None;
        }
    }
}

impl Op {
    /// Splits a write into one write per sector and returns a random subset of them.
    fn random_sectors(self, random: &mut Random) -> Vec<Op> {
        let Op::Write { name, offset, data } = self else { unreachable!("only writes have sectors") };
        let some = sectors(offset, &data).filter(|_| random.percent(50));
        some.map(|(offset, data)| Op::Write { name: Arc::clone(&name), offset, data }).collect()
    }
}

impl Layers {
    /// Counts a call. If the call must fail, returns the error and a generator that decides its partial effects.
    pub(super) fn call(&mut self, creates_file: bool) -> Result<(), (io::Error, Random)> {
        let Some((failure, random)) = &mut self.failure else { return Ok(()) };
        let error = match failure {
            DiskFailure::Call(after) | DiskFailure::All(after) if *after > 0 => {
                *after -= 1;
                return Ok(());
            }
            DiskFailure::Call(_) if random.percent(50) => io::Error::from_raw_os_error(EIO),
            DiskFailure::Call(_) => io::Error::other(FAILED),
            DiskFailure::All(_) => io::Error::from_raw_os_error(EIO),
            DiskFailure::Full if creates_file => io::Error::from(io::ErrorKind::StorageFull),
            DiskFailure::Full => return Ok(()),
        };
        match failure {
            DiskFailure::Full => self.was_full = true,
            DiskFailure::Call(_) | DiskFailure::All(_) => self.failed = true,
        }
        let random = random.clone();
        self.failure = self.failure.take().filter(|(failure, _)| !matches!(failure, DiskFailure::Call(_)));
        Err((error, random))
    }

    /// Runs an operation, or fails it with a random partial effect.
    pub(super) fn attempt(&mut self, op: Op) -> io::Result<()> {
        let Err((error, mut random)) = self.call(matches!(op, Op::Put { .. })) else {
            self.run(op);
            return Ok(());
        };
        self.write_failed |= error.kind() != io::ErrorKind::StorageFull;
        match op {
            _ if error.kind() == io::ErrorKind::StorageFull => {}
            Op::Write { .. } => op.random_sectors(&mut random).into_iter().for_each(|write| self.run(write)),
            Op::Sync { name } => self.fail_sync(&name, &mut random),
            Op::Put { .. } | Op::Rename { .. } | Op::Remove { .. } => {
                if random.percent(50) {
                    self.run(op);
                }
            }
        }
        Err(error)
    }

    /// Simulates a failed sync: a random subset of the file's unsynced sectors reaches the device, and the rest never
    /// does.
    fn fail_sync(&mut self, name: &Arc<str>, random: &mut Random) {
        // Complete the other thread's syncs first. They have reported success, so they must not lose data.
        self.complete(None);
        for write in self.journal.extract_if(.., |write| write.op.names().any(|of| of == name)) {
            write.op.random_sectors(random).iter().for_each(|write| write.apply(&mut self.synced));
        }
        self.stale.insert(Arc::clone(name));
    }

    /// Reloads the selected files from the device if their cached contents are stale.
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
    fn boot_count_advances_on_a_full_disk() {
        let disk = SimDisk::default();
        let first = Identity::start(&disk, [1; 16]).unwrap();
        disk.fail(DiskFailure::Full, Random::new(1));
        let second = Identity::start(&disk, [2; 16]).unwrap();
        assert_eq!((second.replica, second.boot), (first.replica, first.boot + 1));
        assert!(!disk.has_failed());
    }

    #[test]
    fn failed_sync_leaves_data_only_in_the_cache() {
        let disk = disk(4096);
        disk.write_at("a", &[(0, &[&[2; 4096]])]).unwrap();
        disk.fail(DiskFailure::Call(0), Random::new(1));
        disk.sync("a").unwrap_err();
        assert!(disk.has_failed());
        // Linux reports the error once. The next sync succeeds without writing anything.
        disk.sync("a").unwrap();
        disk.complete();
        assert_eq!(read(&disk), [2; 4096]);
        let remaining = read(&disk.synced_copy());
        let sectors = |byte| remaining.chunks(512).filter(|sector| **sector == [byte; 512]).count();
        assert!(sectors(1) > 0 && sectors(2) > 0 && sectors(1) + sectors(2) == 8);
        assert_eq!(read(&disk.cached_copy()), remaining, "the next process reads from the device");
        disk.drop_cache("a").unwrap();
        assert_eq!(read(&disk), remaining);
    }

    #[test]
    fn failed_write_is_partially_applied() {
        let disk = disk(4096);
        disk.fail(DiskFailure::Call(1), Random::new(1));
        read(&disk);
        disk.write_at("a", &[(0, &[&[2; 4096]])]).unwrap_err();
        let bytes = read(&disk);
        assert!(bytes.contains(&1) && bytes.contains(&2));
        disk.write_at("a", &[(0, &[&[3; 4096]])]).unwrap();
        assert_eq!(read(&disk), [3; 4096], "only one call fails");
    }

    #[test]
    fn full_disk_refuses_new_files_but_allows_overwrites() {
        let disk = disk(4096);
        disk.fail(DiskFailure::Full, Random::new(1));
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
