//! Prints the log of a user's state machine. Every replica logs each call, and again when it replays its log after a
//! restart, so this module reads all replicas' logs and prints each line once.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::path::PathBuf;
use std::time::Duration;

use super::console::print_event;
use crate::text::one_line;
use crate::view::replica_messages::LogEntry;

/// The interval at which the logs are read.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of distinct lines that are remembered.
const LINES_MAX: usize = 4096;

/// The replicas' log files.
pub struct GuestLog {
    /// Each file and the number of bytes that have been read from it.
    files: Vec<(PathBuf, u64)>,
    messages: Seen,
    /// The failures of timers that were printed. A failing timer keeps firing, and its line has no sequence number.
    timers: BTreeSet<String>,
}

impl GuestLog {
    /// Opens the logs, and treats what they already hold as printed.
    pub fn open(files: impl Iterator<Item = PathBuf>) -> Self {
        let files = files.map(|path| (path, 0)).collect();
        let mut log = GuestLog { files, messages: Seen::default(), timers: BTreeSet::new() };
        log.read(|_| {});
        log.timers.clear();
        log
    }

    /// Prints new lines as they appear.
    pub async fn follow(&mut self) -> Infallible {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.print_new_lines();
        }
    }

    pub fn print_new_lines(&mut self) {
        self.read(|line| print_event!("machine: {}", one_line(line)));
    }

    fn read(&mut self, mut print: impl FnMut(&str)) {
        for replica in 0..self.files.len() {
            // A log does not exist until its replica has started.
            let _ = self.read_file(replica, &mut print);
        }
    }

    fn read_file(&mut self, replica: usize, print: &mut impl FnMut(&str)) -> io::Result<()> {
        let (path, offset) = &mut self.files[replica];
        let mut file = BufReader::new(File::open(path)?);
        // A file that has shrunk was truncated or replaced.
        if file.get_ref().metadata()?.len() < *offset {
            *offset = 0;
        }
        file.seek(SeekFrom::Start(*offset))?;
        let mut line = Vec::new();
        // A line without its end is still being written, and is read again next time.
        while file.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") {
            *offset += line.len() as u64;
            match LogEntry::parse(&line) {
                Some(LogEntry::Start) => self.messages.restart(replica),
                Some(LogEntry::Machine { sequence, text, stack }) if self.messages.add(replica, sequence, &text) => {
                    print(&text);
                    for frame in stack {
                        print(&format!("    at {frame}"));
                    }
                }
                Some(LogEntry::FailedTimer { text }) if self.timers.insert(text.clone()) => print(&text),
                Some(_) | None => {}
            }
            if self.timers.len() > LINES_MAX {
                self.timers.clear();
            }
            line.clear();
        }
        Ok(())
    }
}

/// The most recent lines, by their position in the service's history and their text.
#[derive(Default)]
struct Seen {
    lines: BTreeMap<(u64, String), Counts>,
    /// Lines at earlier positions were forgotten, and count as printed.
    floor: u64,
}

/// A call may log the same text several times, so a line is printed as often as any one process has logged it.
#[derive(Default)]
struct Counts {
    printed: u64,
    by_replica: BTreeMap<usize, u64>,
}

impl Seen {
    /// Records a line. Returns `true` if it must be printed.
    fn add(&mut self, replica: usize, position: u64, text: &str) -> bool {
        if position < self.floor {
            return false;
        }
        let counts = self.lines.entry((position, text.to_owned())).or_default();
        let logged = counts.by_replica.entry(replica).or_default();
        *logged += 1;
        let is_new = *logged > counts.printed;
        counts.printed = counts.printed.max(*logged);
        if self.lines.len() > LINES_MAX
            && let Some(((oldest, _), _)) = self.lines.pop_first()
        {
            // Queries do not advance the position, so the newest one must stay open.
            self.floor = position.min(oldest + 1);
        }
        is_new
    }

    /// Forgets how often a replica has logged each line, because its new process logs them again.
    fn restart(&mut self, replica: usize) {
        for counts in self.lines.values_mut() {
            counts.by_replica.remove(&replica);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_printed_as_often_as_one_process_logs_it() {
        let mut seen = Seen::default();
        assert_eq!(
            [0, 1, 1, 0, 2, 2].map(|replica| seen.add(replica, 7, "a")),
            [true, false, true, false, false, false]
        );
        seen.restart(0);
        assert!(!seen.add(0, 7, "a") && seen.add(0, 7, "b") && seen.add(0, 8, "a"));
    }

    #[test]
    fn forgotten_lines_are_not_printed_again() {
        let (mut seen, mut positions) = (Seen::default(), 0..2 * LINES_MAX as u64);
        assert!(positions.clone().all(|position| seen.add(0, position, "a")));
        assert!(!positions.any(|position| seen.add(1, position, "a")));
        assert_eq!(seen.lines.len(), LINES_MAX);
    }
}
