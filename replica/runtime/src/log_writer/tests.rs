//! Tests of how the log's writer orders compactions and commits.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use lockstep_wal::{FileDisk, Options, Record, Wal, WalId, segment_file};

use super::*;

/// A disk on which allocations fail once it is full.
struct Volume {
    files: FileDisk,
    is_full: AtomicBool,
}

impl Disk for Volume {
    fn allocate(&self, name: &str, len: u64) -> io::Result<()> {
        match self.is_full.load(Ordering::Relaxed) {
            true => Err(rustix::io::Errno::NOSPC.into()),
            false => self.files.allocate(name, len),
        }
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.files.list()
    }

    fn len(&self, name: &str) -> io::Result<u64> {
        self.files.len(name)
    }

    fn read_at(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.files.read_at(name, offset, buf)
    }

    fn write_at(&self, name: &str, parts: &[(u64, &[&[u8]])]) -> io::Result<()> {
        self.files.write_at(name, parts)
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        self.files.sync(name)
    }

    fn replace(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        self.files.replace(name, contents)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.files.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files.remove(name)
    }

    fn drop_cache(&self, name: &str) -> io::Result<()> {
        self.files.drop_cache(name)
    }
}

/// Creates a log and fills three segments. Returns the batch that starts the next one, which is not yet committed.
fn filled_log(folder: &Path) -> (Arc<Volume>, Wal<Volume>, Writer<Volume>, Prepared) {
    let disk = Arc::new(Volume { files: FileDisk::open(folder).unwrap(), is_full: AtomicBool::new(false) });
    let (id, options) = (WalId { service: [1; 16], replica: [2; 16] }, Options { segment_bytes: 64 << 10 });
    let (mut wal, _) = Wal::open(Arc::clone(&disk), id, options, &mut drop).unwrap();
    let (mut writer, segment) = (wal.writer(), wal.active_segment() + 3);
    loop {
        let record = Record { kind: 1, payload: vec![vec![7; 10_000].into()] };
        let (batch, _) = wal.prepare(vec![record], Bytes::new()).unwrap();
        if batch.started_segment() == Some(segment) {
            return (disk, wal, writer, batch);
        }
        writer.commit(&batch).unwrap();
    }
}

#[test]
fn waiting_commit_interrupts_a_compaction() {
    let folder = tempfile::tempdir().unwrap();
    let (_, mut wal, mut writer, prepared) = filled_log(folder.path());
    let (first, last) = (writer.first_segment(), prepared.started_segment().unwrap() - 1);
    let (mut compacting, (work, queue)) = (wal.compact_below(last), channel());
    work.send(Work::Commit { prepared, commands: 0 }).unwrap();
    let timer = MarkerTimer::new(Instant::now());

    assert!(matches!(compact_until_work(&mut writer, &mut compacting, &timer, &queue), Some(Work::Commit { .. })));
    assert_eq!((writer.first_segment(), compacting.is_some()), (first + 1, true));
    assert!(compact_until_work(&mut writer, &mut compacting, &timer, &queue).is_none());
    assert_eq!((writer.first_segment(), compacting.is_some()), (last, false));
}

#[test]
fn compaction_up_to_the_waiting_segment_frees_the_older_ones() {
    let folder = tempfile::tempdir().unwrap();
    let (disk, mut wal, mut writer, waiting) = filled_log(folder.path());
    let segment = waiting.started_segment().unwrap();
    disk.is_full.store(true, Ordering::Relaxed);
    let ((work, queue), mut deferred) = (channel(), VecDeque::new());
    work.send(Work::Compact(wal.compact_below(segment).unwrap())).unwrap();
    drop(work);

    assert!(wait_for_segment(&mut writer, segment, &*disk, &queue, &mut deferred));
    let exists = |segment| disk.len(&segment_file(segment)).is_ok();
    assert_eq!([segment - 2, segment - 1].map(exists), [false, true]);
    writer.commit(&waiting).unwrap();
    let Some(Work::Compact(rest)) = deferred.pop_front() else { panic!("the rest of the compaction is deferred") };
    writer.compact(&rest).unwrap();
    assert!(!exists(segment - 1));
}

#[test]
fn long_compaction_does_not_delay_the_sync_of_the_marker() {
    let folder = tempfile::tempdir().unwrap();
    let (_, mut wal, mut writer, prepared) = filled_log(folder.path());
    let mut compacting = wal.compact_below(prepared.started_segment().unwrap() - 1);
    let overdue = MarkerTimer::new(Instant::now() - Duration::from_secs(1));
    let (_work, queue) = channel();
    assert!(writer.has_unsynced_marker());

    assert!(compact_until_work(&mut writer, &mut compacting, &overdue, &queue).is_none());
    assert!(!writer.has_unsynced_marker());
}
