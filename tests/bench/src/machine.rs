//! The kernel's counters of CPU time, memory and disk writes.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// The unit of CPU time in `/proc`.
const TICK: Duration = Duration::from_millis(10);
/// Columns of `/proc/diskstats`, from 0.
const SECTORS_WRITTEN: usize = 9;
const FLUSHES: usize = 18;
const SECTOR_BYTES: u64 = 512;

/// A block device, identified by its major and minor numbers.
#[derive(Clone, Debug)]
pub struct Disk {
    numbers: [String; 2],
}

impl Disk {
    /// Returns the disk that holds `folder`.
    ///
    /// # Errors
    /// The kernel counts no flushes for that device, as for a file system in memory.
    pub fn of(folder: &Path) -> io::Result<Self> {
        let device = fs::metadata(folder)?.dev();
        let numbers = [rustix::fs::major(device).to_string(), rustix::fs::minor(device).to_string()];
        let disk = Disk { numbers };
        disk.flushes()?;
        Ok(disk)
    }

    /// Returns the number of flush requests that the disk has completed since boot, for all processes.
    pub fn flushes(&self) -> io::Result<u64> {
        self.counter(FLUSHES)
    }

    /// Returns the bytes that have been written to the disk since boot, by all processes.
    pub fn written(&self) -> io::Result<u64> {
        Ok(self.counter(SECTORS_WRITTEN)? * SECTOR_BYTES)
    }

    fn counter(&self, column: usize) -> io::Result<u64> {
        let text = fs::read_to_string("/proc/diskstats")?;
        disk_counter(&text, &self.numbers, column).ok_or_else(|| {
            io::Error::other("the kernel counts no flushes for this disk: set --dir to a directory on a block device")
        })
    }
}

fn disk_counter(diskstats: &str, numbers: &[String; 2], column: usize) -> Option<u64> {
    diskstats.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        (fields.get(..2)? == numbers).then(|| fields.get(column)?.parse().ok())?
    })
}

/// Returns the bytes of memory that new processes can use without swapping.
pub fn available_memory() -> io::Result<u64> {
    Ok(counter("/proc/meminfo", "MemAvailable:")? * 1024)
}

/// Returns the free bytes of the file system that holds `folder`.
pub fn available_space(folder: &Path) -> io::Result<u64> {
    let space = rustix::fs::statvfs(folder)?;
    Ok(space.f_bavail * space.f_frsize)
}

/// Returns a process's `write_bytes`. The kernel adds a whole page or folio of its cache when the process dirties it,
/// so this can be far more than the device receives.
pub fn dirtied_by(process: u32) -> io::Result<u64> {
    counter(&format!("/proc/{process}/io"), "write_bytes:")
}

/// Returns the bytes that a process has passed to and from the kernel with reads and writes.
pub fn transferred_by(process: u32) -> io::Result<u64> {
    let file = format!("/proc/{process}/io");
    Ok(counter(&file, "rchar:")? + counter(&file, "wchar:")?)
}

/// Returns the number on the line of a file that starts with `label`.
fn counter(file: &str, label: &str) -> io::Result<u64> {
    let text = fs::read_to_string(file)?;
    let number = text.lines().find_map(|line| line.strip_prefix(label)?.split_whitespace().next()?.parse().ok());
    number.ok_or_else(|| io::Error::other(format!("{file} has no {label}")))
}

/// Returns the total busy time of all CPUs since boot.
pub fn busy() -> io::Result<Duration> {
    let stat = fs::read_to_string("/proc/stat")?;
    busy_of(&stat).ok_or_else(|| io::Error::other("/proc/stat has an unexpected format"))
}

fn busy_of(stat: &str) -> Option<Duration> {
    let line = stat.lines().next()?.strip_prefix("cpu ")?;
    let fields: Vec<u32> = line.split_whitespace().map_while(|field| field.parse().ok()).collect();
    // The fields are user, nice, system, idle, iowait, irq, softirq and steal.
    let &[user, nice, system, _, _, hard, soft, stolen, ..] = &fields[..] else { return None };
    Some(TICK * (user + nice + system + hard + soft + stolen))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_of_the_right_disk_are_read() {
        let text = " 8 0 sda 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17\n \
                    254 0 vda 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 99 17\n 7 0 loop0 1 2 3";
        let numbers = |major: &str| [major.to_owned(), "0".to_owned()];
        let flushes = |text, numbers: &[String; 2]| disk_counter(text, numbers, FLUSHES);
        assert_eq!(disk_counter(text, &numbers("8"), SECTORS_WRITTEN), Some(7));
        assert_eq!(flushes(text, &numbers("254")), Some(99));
        assert_eq!(flushes(text, &numbers("8")), Some(16));
        assert_eq!(flushes(text, &numbers("7")), None, "a kernel that does not count them");
        assert_eq!(flushes(text, &numbers("9")), None);
    }

    #[test]
    fn busy_time_excludes_idle_time() {
        assert_eq!(busy_of("cpu  1 2 3 1000 1000 4 5 6 7 8\ncpu0 1"), Some(Duration::from_millis(210)));
        assert_eq!(busy_of("intr 1"), None);
    }
}
