//! Tests of segment allocation on a separate thread while the writer commits.

use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use lockstep_wal::{Allocator, CommitError, CompactionStats, Disk};

use crate::common::{Batch, DiskFault, ID, MemDisk, Opened, SMALL, batch, log_of, open, open_with};

fn one_block_batches(count: u8) -> Vec<Batch> {
    (1..=count).map(batch).collect()
}

/// A disk that can block `allocate` until the test decides its result.
struct Gated {
    disk: Arc<MemDisk>,
    gate: Mutex<Option<Gate>>,
}

/// The disk's side of a gate.
struct Gate {
    called: Sender<()>,
    ends: Receiver<io::Result<()>>,
}

impl Gated {
    /// Blocks the next allocation. Returns a channel that signals the call and a channel that supplies its result.
    fn close(&self) -> (Receiver<()>, Sender<io::Result<()>>) {
        let (called, calls) = channel();
        let (end, ends) = channel();
        *self.gate.lock().unwrap() = Some(Gate { called, ends });
        (calls, end)
    }
}

impl Disk for Gated {
    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn len(&self, name: &str) -> io::Result<u64> {
        self.disk.len(name)
    }

    fn read_at(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.disk.read_at(name, offset, buf)
    }

    fn allocate(&self, name: &str, len: u64) -> io::Result<()> {
        if let Some(gate) = self.gate.lock().unwrap().take() {
            gate.called.send(()).unwrap();
            gate.ends.recv().unwrap()?;
        }
        self.disk.allocate(name, len)
    }

    fn write_at(&self, name: &str, parts: &[(u64, &[&[u8]])]) -> io::Result<()> {
        self.disk.write_at(name, parts)
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        self.disk.sync(name)
    }

    fn replace(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        self.disk.replace(name, contents)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn drop_cache(&self, name: &str) -> io::Result<()> {
        self.disk.drop_cache(name)
    }
}

/// Opens a log of these batches on a gated disk.
fn gated(batches: &[Batch]) -> (Arc<Gated>, Opened<Gated>) {
    let disk = Arc::new(Gated { disk: log_of(batches), gate: Mutex::default() });
    let opened = open_with(&disk, ID, SMALL).unwrap();
    (disk, opened)
}

fn spawn_allocation(allocator: Allocator<Gated>) -> thread::JoinHandle<Result<(), CommitError>> {
    thread::spawn(move || allocator.make_next())
}

#[test]
fn writer_commits_during_allocation() {
    let (disk, mut opened) = gated(&one_block_batches(1));
    assert!(opened.writer.needs_spare());
    let (calls, end) = disk.close();
    let thread = spawn_allocation(opened.writer.allocator());
    calls.recv().unwrap();
    assert!(!opened.writer.needs_spare(), "the allocation is in progress");
    for number in 2..=4 {
        opened.append(&batch(number)).unwrap();
    }
    end.send(Ok(())).unwrap();
    thread.join().unwrap().unwrap();
    assert!(!opened.writer.needs_spare());
    opened.append(&batch(5)).unwrap();
    assert!(opened.writer.needs_spare());
    assert_eq!(open(&disk.disk).unwrap().assert_prefix(&one_block_batches(5)), 5);
}

#[test]
fn writer_waits_for_allocation_in_progress() {
    let (disk, mut opened) = gated(&one_block_batches(4));
    let (calls, end) = disk.close();
    let thread = spawn_allocation(opened.writer.allocator());
    calls.recv().unwrap();
    let writer = thread::spawn(move || opened.append(&batch(5)).map(|_| ()));
    thread::sleep(Duration::from_millis(50));
    assert!(!writer.is_finished(), "there is no segment yet");
    end.send(Ok(())).unwrap();
    thread.join().unwrap().unwrap();
    // `MemDisk` panics if a file is allocated twice.
    writer.join().unwrap().unwrap();
    assert_eq!(open(&disk.disk).unwrap().assert_prefix(&one_block_batches(5)), 5);
}

#[test]
fn unused_spare_is_used_after_restart() {
    let disk = log_of(&one_block_batches(3));
    open(&disk).unwrap().writer.allocator().make_next().unwrap();
    let mut opened = open(&disk).unwrap();
    assert!(!opened.writer.needs_spare());
    disk.inject(DiskFault::Full);
    for number in 4..=8 {
        opened.append(&batch(number)).unwrap();
    }
    assert_eq!(open(&disk).unwrap().assert_prefix(&one_block_batches(8)), 8);
}

#[test]
fn full_disk_is_fatal_only_when_writer_needs_segment() {
    let text =
        "no space left for log segment wal-000000000002.log; free space or grow the volume, then restart the replica";
    for freed in [true, false] {
        let (disk, mut opened) = gated(&one_block_batches(3));
        let (calls, end) = disk.close();
        let thread = spawn_allocation(opened.writer.allocator());
        calls.recv().unwrap();
        end.send(Err(io::Error::from_raw_os_error(28))).unwrap();
        assert_eq!(thread.join().unwrap().unwrap_err().to_string(), text);
        opened.append(&batch(4)).unwrap();
        // The writer tries the allocation again, and only its own failure is fatal.
        if !freed {
            disk.disk.inject(DiskFault::Full);
            assert_eq!(opened.append(&batch(5)).unwrap_err().to_string(), text);
            assert!(matches!(opened.writer.allocator().make_next(), Err(CommitError::Poisoned { .. })));
        } else {
            opened.append(&batch(5)).unwrap();
        }
    }
}

#[test]
fn allocation_failure_poisons_writer() {
    let disk = log_of(&one_block_batches(2));
    let mut opened = open(&disk).unwrap();
    disk.inject(DiskFault::Allocations(5));
    let error = opened.writer.allocator().make_next().unwrap_err().to_string();
    assert!(error.starts_with("failed to allocate wal-000000000002.log: Input/output error (os error 5);"), "{error}");
    disk.inject(DiskFault::None);
    let error = opened.append(&batch(3)).unwrap_err().to_string();
    assert!(error.starts_with("log writer stopped after an earlier failure (failed to allocate wal-"), "{error}");
}

#[test]
fn recycled_segment_replaces_failed_allocation() {
    let (disk, mut opened) = gated(&one_block_batches(7));
    let (calls, end) = disk.close();
    let thread = spawn_allocation(opened.writer.allocator());
    calls.recv().unwrap();
    // Segment 3 is being allocated, so segment 1 is recycled as segment 4.
    let compaction = opened.wal.compact_below(2).unwrap();
    assert_eq!(opened.writer.compact(&compaction).unwrap(), CompactionStats { recycled: 1, removed: 0 });
    assert_eq!(disk.disk.files(), ["wal-000000000002.log", "wal-000000000004.log"]);
    end.send(Err(io::Error::from_raw_os_error(28))).unwrap();
    thread.join().unwrap().unwrap_err();

    // Segment 4 must be usable as segment 3, both by this process and after a restart.
    let image = disk.disk.killed();
    disk.disk.inject(DiskFault::Full);
    for number in 8..=9 {
        opened.append(&batch(number)).unwrap();
    }
    assert_eq!(disk.disk.files(), ["wal-000000000002.log", "wal-000000000003.log"]);
    assert_eq!(open(&disk.disk).unwrap().assert_prefix_without(&one_block_batches(9), 4), 9);

    let disk = MemDisk::of(image);
    disk.inject(DiskFault::Full);
    let mut opened = open(&disk).unwrap();
    assert_eq!(opened.assert_prefix_without(&one_block_batches(7), 4), 7);
    opened.writer.allocate_ahead().unwrap();
    for number in 8..=9 {
        opened.append(&batch(number)).unwrap();
    }
    assert_eq!(open(&disk).unwrap().assert_prefix_without(&one_block_batches(9), 4), 9);
}

#[test]
fn allocation_in_progress_counts_as_spare() {
    let (disk, mut opened) = gated(&one_block_batches(13));
    let (calls, end) = disk.close();
    let thread = spawn_allocation(opened.writer.allocator());
    calls.recv().unwrap();
    let compaction = opened.wal.compact_below(4).unwrap();
    assert_eq!(opened.writer.compact(&compaction).unwrap(), CompactionStats { recycled: 1, removed: 2 });
    end.send(Ok(())).unwrap();
    thread.join().unwrap().unwrap();
    assert_eq!(disk.disk.files().len(), 3);
    for number in 14..=30 {
        opened.append(&batch(number)).unwrap();
    }
    assert_eq!(open(&disk.disk).unwrap().assert_prefix_without(&one_block_batches(30), 12), 30);
}

#[test]
fn bad_blocks_in_spare_trailer_are_overwritten() {
    let disk = log_of(&one_block_batches(1));
    let mut opened = open(&disk).unwrap();
    opened.writer.allocate_ahead().unwrap();
    let spare = "wal-000000000002.log";
    // Make all four sync marker slots unreadable.
    let last = disk.len(spare).unwrap() as usize / 4096;
    (last - 4..last).for_each(|block| disk.make_unreadable(spare, block));
    let mut written = 1;
    while !disk.killed()[spare].starts_with(b"LSTEPWAL") {
        written += 1;
        opened.append(&batch(written)).unwrap();
    }
    drop(opened);
    assert_eq!(open(&disk).unwrap().assert_prefix(&one_block_batches(written)), usize::from(written));
}
