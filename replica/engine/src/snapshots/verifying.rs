//! A start reads the snapshot that it loads. The others, which it would fall back on and whose chunks the next one may take over, are read
//! right afterwards, beside the core thread: a replica that starts more often than it scrubs would never look at them.

use std::collections::BTreeSet;
use std::io;

use lockstep_types::{Digest, Height};
use lockstep_wal::Disk;

use super::Snapshots;
use super::job::{Job, SnapshotError, read_twice};
use super::manifest::{Chunk, chunk_file};

/// Bytes after which a job ends: a peer that needs a chunk waits no longer.
const BYTES_A_JOB: u64 = 1 << 20;

/// What is wrong with these chunks.
pub(super) fn verify(chunks: &[Digest], disk: &impl Disk) -> Vec<SnapshotError> {
    let wrong = |chunk: &Digest| match read_twice(disk, &chunk_file(*chunk), *chunk) {
        // The device may fail as a whole, for a while. Scrubbing has the patience to find out.
        Err(SnapshotError::Disk { source, .. }) if source.kind() != io::ErrorKind::NotFound => None,
        read => read.err(),
    };
    chunks.iter().filter_map(wrong).collect()
}

impl Snapshots {
    /// The first job, after a start with the state of this height.
    pub(crate) fn begin_verifying(&self, loaded: Height) -> Option<Job> {
        let loaded = self.with_chunks().find(|snapshot| snapshot.manifest.block.height == loaded);
        let is_read = |chunk| self.damaged.contains(&chunk) || loaded.is_some_and(|loaded| loaded.has(chunk));
        let all = self.with_chunks().flat_map(|snapshot| &snapshot.manifest.chunks);
        let unread: BTreeSet<Chunk> = all.filter(|chunk| !is_read(chunk.digest)).copied().collect();
        self.verify_next(unread.into_iter().collect())
    }

    /// A job is done. Gives the next one.
    pub(super) fn on_verified(&mut self, damaged: &[SnapshotError], rest: Vec<Chunk>) -> Option<Job> {
        for error in damaged {
            if error.damaged().is_some_and(|chunk| self.keeps_chunk(chunk)) {
                self.note_damage(error);
            } else {
                self.found.extend(error.damage());
            }
        }
        self.verify_next(rest)
    }

    /// Jobs run in order, so no sweep takes what is kept now before this one has read it.
    fn verify_next(&self, mut rest: Vec<Chunk>) -> Option<Job> {
        let (mut now, mut bytes) = (Vec::new(), 0);
        while bytes < BYTES_A_JOB
            && let Some(chunk) = rest.pop()
        {
            if self.keeps_chunk(chunk.digest) {
                bytes += u64::from(chunk.bytes);
                now.push(chunk.digest);
            }
        }
        (!now.is_empty()).then_some(Job::Verify { now, rest })
    }
}
