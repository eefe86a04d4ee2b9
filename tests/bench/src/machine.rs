//! The kernel's CPU and disk counters for the whole machine.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// The unit of CPU time in `/proc`.
const TICK: Duration = Duration::from_millis(10);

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
        let text = fs::read_to_string("/proc/diskstats")?;
        flushes(&text, &self.numbers).ok_or_else(|| {
            io::Error::other("the kernel counts no flushes for this disk: set --dir to a directory on a block device")
        })
    }
}

fn flushes(diskstats: &str, numbers: &[String; 2]) -> Option<u64> {
    diskstats.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        (fields.get(..2)? == numbers).then(|| fields.get(18)?.parse().ok())?
    })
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
    fn flushes_of_the_right_disk_are_read() {
        let text = " 8 0 sda 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17\n \
                    254 0 vda 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 99 17\n 7 0 loop0 1 2 3";
        let numbers = |major: &str| [major.to_owned(), "0".to_owned()];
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
