//! What the kernel tells of the machine and its disk.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// As of processes.
const TICK: Duration = Duration::from_millis(10);

/// The disk that a folder lies on.
#[derive(Clone, Debug)]
pub struct Disk {
    numbers: [String; 2],
}

impl Disk {
    /// The disk of this folder.
    ///
    /// # Errors
    /// It is on no disk that the kernel counts flushes of, such as one in memory.
    pub fn of(folder: &Path) -> io::Result<Self> {
        let device = fs::metadata(folder)?.dev();
        let numbers = [rustix::fs::major(device).to_string(), rustix::fs::minor(device).to_string()];
        let disk = Disk { numbers };
        disk.flushes()?;
        Ok(disk)
    }

    /// How often the disk was told to make all that it holds durable, since the machine's start, by anybody.
    pub fn flushes(&self) -> io::Result<u64> {
        let text = fs::read_to_string("/proc/diskstats")?;
        flushes(&text, &self.numbers).ok_or_else(|| {
            io::Error::other("the kernel counts no flushes of the disk: give --dir a folder on a real one")
        })
    }
}

fn flushes(diskstats: &str, numbers: &[String; 2]) -> Option<u64> {
    diskstats.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        (fields.get(..2)? == numbers).then(|| fields.get(18)?.parse().ok())?
    })
}

/// CPU time that all processors were busy, for whomever, since the machine's start.
pub fn busy() -> io::Result<Duration> {
    let stat = fs::read_to_string("/proc/stat")?;
    busy_of(&stat).ok_or_else(|| io::Error::other("/proc/stat is not as the kernel documents it"))
}

fn busy_of(stat: &str) -> Option<Duration> {
    let line = stat.lines().next()?.strip_prefix("cpu ")?;
    let fields: Vec<u32> = line.split_whitespace().map_while(|field| field.parse().ok()).collect();
    // User, nice, system, idle, waiting for disks, interrupts of both kinds, stolen by the host.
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
    fn busy_time_leaves_idle_time_out() {
        assert_eq!(busy_of("cpu  1 2 3 1000 1000 4 5 6 7 8\ncpu0 1"), Some(Duration::from_millis(210)));
        assert_eq!(busy_of("intr 1"), None);
    }
}
