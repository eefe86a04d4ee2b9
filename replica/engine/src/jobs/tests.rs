//! Tests of jobs on a disk that is nearly full or fails temporarily.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use lockstep_machine::{ChunkSizes, by_name};
use lockstep_types::{FaultModel, Genesis, ReplicaId, ServiceId};
use lockstep_wal::FileDisk;

use super::*;
use crate::snapshot_files::manifest::chunk_file;
use crate::snapshot_files::manifest::tests::manifest_of;

/// A directory with limited free space.
struct SmallDisk {
    inner: FileDisk,
    free: AtomicU64,
    /// The number of upcoming reads that fail.
    failing_reads: AtomicU64,
}

impl Disk for SmallDisk {
    fn free(&self) -> io::Result<u64> {
        Ok(self.free.load(Ordering::Relaxed))
    }
    fn replace(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        self.free.fetch_sub(contents.len() as u64, Ordering::Relaxed);
        self.inner.replace(name, contents)
    }
    fn list(&self) -> io::Result<Vec<String>> {
        self.inner.list()
    }
    fn len(&self, name: &str) -> io::Result<u64> {
        self.inner.len(name)
    }
    fn read_at(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        if self.failing_reads.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok() {
            return Err(io::Error::other("the device failed"));
        }
        self.inner.read_at(name, offset, buf)
    }
    fn allocate(&self, name: &str, len: u64) -> io::Result<()> {
        self.inner.allocate(name, len)
    }
    fn write_at(&self, name: &str, parts: &[(u64, &[&[u8]])]) -> io::Result<()> {
        self.inner.write_at(name, parts)
    }
    fn sync(&self, name: &str) -> io::Result<()> {
        self.inner.sync(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }
    fn drop_cache(&self, name: &str) -> io::Result<()> {
        self.inner.drop_cache(name)
    }
}

fn small_disk(folder: &tempfile::TempDir, free: u64) -> SmallDisk {
    SmallDisk {
        inner: FileDisk::open(folder.path()).unwrap(),
        free: AtomicU64::new(free),
        failing_reads: AtomicU64::new(0),
    }
}

fn spec() -> MachineSpec {
    let genesis = Genesis {
        service: ServiceId::from_bytes([7; 16]),
        fault_model: FaultModel::Crash,
        voters: vec![ReplicaId::from_bytes([1; 16])],
        machine: "KeyValue".to_owned(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    };
    MachineSpec {
        machine: by_name(&genesis.machine).unwrap(),
        chunk_sizes: ChunkSizes::default(),
        genesis,
        spill: None,
    }
}

#[test]
fn snapshot_write_respects_the_log_reserve() {
    let spec = spec();
    let chunks = spec.initial_state().freeze().chunks(spec.chunk_sizes);
    let bytes: u64 = chunks.clone().map(|chunk| chunk.len() as u64).sum();
    for (free, taken) in [(1_000 + bytes, true), (1_000 + bytes - 1, false)] {
        let folder = tempfile::tempdir().unwrap();
        let disk = small_disk(&folder, free);
        let write = SnapshotWrite::new(manifest_of(5, &[]), chunks.clone(), Default::default(), BTreeSet::new(), 1_000);
        let mut done = JobDone::ChunkWritten(Box::new(write));
        while let JobDone::ChunkWritten(write) = done {
            done = Job::Write(write).run(&disk);
        }
        match (done, taken) {
            (JobDone::Taken(..), true) => {}
            (JobDone::NotTaken(SnapshotError::NoSpace { free: left, reserve: 1_000, .. }), false) => {
                assert_eq!((left, disk.list().unwrap().len()), (free, 0));
            }
            (done, taken) => panic!("with {free} bytes, expecting {taken}: {done:?}"),
        }
    }
}

#[test]
fn fetched_chunk_respects_the_log_reserve() {
    let folder = tempfile::tempdir().unwrap();
    let disk = small_disk(&folder, 1_007);
    let bytes = Bytes::from_static(b"a chunk");
    let digest = Digest::of(&bytes);
    let store = |reserve| {
        let loading = Box::new(Loading::new(manifest_of(5, &[&bytes]).into(), &spec()));
        Job::StoreChunks { chunks: vec![(digest, bytes.clone())], reserve, loading, loadable: 0 }.run(&disk)
    };
    let refused = store(1_001);
    assert!(matches!(&refused, JobDone::ChunksStored(.., Err(SnapshotError::NoSpace { .. }))), "{refused:?}");
    assert!(matches!(store(1_000), JobDone::ChunksStored(.., Ok(()))));
    assert_eq!(disk.list().unwrap(), [chunk_file(digest)]);
}

#[test]
fn transient_read_error_is_not_damage() {
    let folder = tempfile::tempdir().unwrap();
    let disk = small_disk(&folder, 1 << 20);
    let (bytes, to) = (Bytes::from_static(b"a chunk"), Slot::new(2));
    let digest = Digest::of(&bytes);
    disk.replace(&chunk_file(digest), &bytes).unwrap();
    disk.failing_reads.store(1, Ordering::Relaxed);
    let done = Job::ReadChunk { to, digest }.run(&disk);
    assert!(matches!(&done, JobDone::ChunkRead { bytes: Ok(read), .. } if *read == bytes), "{done:?}");
    // A chunk that was marked as damaged during a longer outage is repaired by rereading it.
    let repair = ChunkRepair::new(None, [digest].into(), 0);
    let mut done = Job::Repair(Box::new(repair)).run(&disk);
    while let JobDone::Repairing(repair) = done {
        done = Job::Repair(repair).run(&disk);
    }
    assert!(matches!(&done, JobDone::Repaired(outcome) if outcome.repaired.contains(&digest)), "{done:?}");
}
