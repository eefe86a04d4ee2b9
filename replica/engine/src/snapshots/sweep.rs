//! Removing what belongs to no snapshot that is kept: found by one job, removed by others, a few files each, so that a peer that
//! needs a chunk does not wait for thousands of removals. While it goes on nothing is written that it might remove.

use std::collections::BTreeSet;
use std::sync::Arc;

use lockstep_consensus::Moment;
use lockstep_types::Digest;
use lockstep_wal::Disk;

use super::job::{Job, SnapshotError, tried};
use super::manifest::{Manifest, Snapshot, chunk_digest, is_beginning, is_manifest, is_snapshot_file};
use super::{Holding, Snapshots, file_name, inventory};

/// Chunks that one job removes at most.
const CHUNKS_A_JOB: usize = 64;
/// Microseconds after which a sweep that failed begins again.
const AGAIN: u64 = 1_000_000;

/// A step of a sweep.
#[derive(Debug)]
pub enum Sweep {
    /// Look for what may go. Manifests go at once.
    Find(Keep),
    /// Remove some of these chunks.
    Remove(Vec<String>),
}

/// What stays.
#[derive(Debug)]
pub struct Keep {
    /// Files of manifests.
    manifests: BTreeSet<String>,
    /// Snapshots whose chunks stay.
    snapshots: Vec<Arc<Snapshot>>,
    /// The one that is being fetched: its chunks stay.
    fetched: Option<Arc<Manifest>>,
    /// Chunks that belong to no snapshot.
    loose: BTreeSet<Digest>,
    /// They stay.
    resumes: bool,
}

/// What became of a step.
#[derive(Debug, Default)]
pub struct Swept {
    /// Chunks that are still to be removed.
    rest: Vec<String>,
    /// Of the chunks that belong to no snapshot those that stay, after the first step.
    loose: BTreeSet<Digest>,
    /// What could not be removed.
    failed: Option<SnapshotError>,
    /// Manifests may be left that name what nobody believes in.
    unfinished: bool,
}

impl Sweep {
    /// Does a step.
    pub(super) fn run(self, disk: &impl Disk) -> Swept {
        match self {
            Sweep::Find(keep) => {
                let loose = keep.loose.clone();
                keep.find(disk).unwrap_or_else(|error| Swept { loose, unfinished: true, ..failed(error) })
            }
            Sweep::Remove(mut rest) => {
                let now = rest.split_off(rest.len().saturating_sub(CHUNKS_A_JOB));
                match tried("remove", "chunks of old snapshots", disk.remove_all(&now)) {
                    Ok(()) => Swept { rest, ..Swept::default() },
                    Err(error) => failed(error),
                }
            }
        }
    }
}

fn failed(error: SnapshotError) -> Swept {
    Swept { failed: Some(error), ..Swept::default() }
}

impl Keep {
    fn find(self, disk: &impl Disk) -> Result<Swept, SnapshotError> {
        let Keep { manifests, snapshots, fetched, mut loose, resumes } = self;
        let fetched: BTreeSet<Digest> =
            fetched.iter().flat_map(|manifest| &manifest.chunks).map(|chunk| chunk.digest).collect();
        loose.retain(|chunk| resumes || fetched.contains(chunk));
        let stays = |chunk: Digest| {
            loose.contains(&chunk) || fetched.contains(&chunk) || snapshots.iter().any(|kept| kept.has(chunk))
        };
        let listed = tried("list", "the data directory", disk.list())?;
        let others = listed.into_iter().filter(|file| is_snapshot_file(file) && !manifests.contains(file));
        let (going, mut rest): (Vec<String>, Vec<String>) =
            others.partition(|file| is_manifest(file) || is_beginning(file));
        tried("write", inventory::FILE, inventory::keep_only(disk, &manifests, !going.is_empty()))?;
        // Before any chunk, and for good: one that is there must not name what is not.
        going.iter().try_for_each(|file| tried("remove", file, disk.remove(file)))?;
        rest.retain(|file| !chunk_digest(file).is_some_and(stays));
        // It may have had to go as well, for want of room.
        inventory::add(disk, manifests);
        Ok(Swept { rest, loose, ..Swept::default() })
    }
}

impl Snapshots {
    /// Begins a sweep.
    pub(super) fn begin_sweep(&mut self) -> Job {
        self.sweep = false;
        self.sweeping = true;
        let stays = || self.kept.iter().chain(&self.aside);
        let here = stays().filter(|kept| kept.holding != Holding::Manifest);
        Job::Sweep(Sweep::Find(Keep {
            manifests: stays().map(|kept| file_name(kept.holding, &kept.snapshot.manifest)).collect(),
            snapshots: here.map(|kept| Arc::clone(&kept.snapshot)).collect(),
            fetched: self.transfer.as_ref().and_then(|transfer| transfer.manifest()).cloned(),
            loose: std::mem::take(&mut self.loose),
            resumes: self.resumes,
        }))
    }

    /// A step is done. Gives the next one.
    pub(super) fn on_swept(&mut self, now: Moment, swept: Swept) -> Option<Job> {
        let Swept { rest, mut loose, failed, unfinished } = swept;
        self.loose.append(&mut loose);
        // One may have been stored since the sweep began, which did not know it.
        let going: BTreeSet<Digest> = rest.iter().filter_map(|file| chunk_digest(file)).collect();
        self.loose.retain(|digest| !going.contains(digest));
        if let Some(error) = failed {
            self.trouble = Some(error.to_string());
        }
        if unfinished {
            // The next start would believe a manifest that is left. Chunks that are left only take room.
            (self.sweep, self.sweep_at) = (true, now.plus(AGAIN));
        }
        self.sweeping = !rest.is_empty();
        self.sweeping.then(|| Job::Sweep(Sweep::Remove(rest)))
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wal::FileDisk;

    use super::super::manifest::chunk_file;
    use super::super::manifest::tests::manifest_of;
    use super::*;

    fn names(disk: &FileDisk) -> BTreeSet<String> {
        disk.list().unwrap().into_iter().collect()
    }

    #[test]
    fn sweep_of_many_chunks_takes_many_jobs_and_leaves_what_is_kept_or_fetched() {
        let folder = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(folder.path()).unwrap();
        let count = 2 * CHUNKS_A_JOB + 1;
        let part = |index: usize| index.to_le_bytes();
        let (kept, fetched) =
            (Snapshot::new(manifest_of(7, &[&part(0), &part(1)])), manifest_of(9, &[&part(1), &part(2)]));
        let old = manifest_of(3, &[&part(5)]);
        for index in 0..3 + count {
            disk.replace(&chunk_file(Digest::of(&part(index))), &part(index)).unwrap();
        }
        for file in [kept.manifest.file(), old.file(), old.beginning_file(), "identity".to_owned()] {
            disk.replace(&file, b"bytes").unwrap();
        }
        let keep = Keep {
            manifests: BTreeSet::from([kept.manifest.file()]),
            snapshots: vec![Arc::clone(&kept)],
            fetched: Some(Arc::new(fetched)),
            loose: [2, 5].iter().map(|index| Digest::of(&part(*index))).collect(),
            resumes: false,
        };
        let mut step = Sweep::Find(keep);
        let mut jobs = 0;
        let mut loose = BTreeSet::new();
        loop {
            let before = names(&disk).len();
            let mut swept = step.run(&disk);
            assert!(swept.failed.is_none() && before - names(&disk).len() <= CHUNKS_A_JOB);
            assert!(!names(&disk).contains(&old.file()), "manifests go first");
            jobs += 1;
            loose.append(&mut swept.loose);
            if swept.rest.is_empty() {
                break;
            }
            step = Sweep::Remove(swept.rest);
        }
        assert_eq!((jobs, loose), (4, BTreeSet::from([Digest::of(&part(2))])));
        let left = (0..3).map(|index| chunk_file(Digest::of(&part(index))));
        assert_eq!(
            names(&disk),
            left.chain([kept.manifest.file(), "identity".into(), inventory::FILE.into()]).collect()
        );
        assert_eq!(inventory::load(&disk), Ok([kept.manifest.file()].into()));
    }

    #[test]
    fn sweep_that_cannot_remove_a_manifest_is_unfinished_and_removes_no_chunk() {
        let folder = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(folder.path()).unwrap();
        let old = manifest_of(3, &[b"part"]);
        let chunk = chunk_file(Digest::of(b"part"));
        disk.replace(&chunk, b"part").unwrap();
        // No file, so it cannot be removed like one.
        std::fs::create_dir(folder.path().join(old.file())).unwrap();
        let nothing = || Keep {
            manifests: BTreeSet::new(),
            snapshots: Vec::new(),
            fetched: None,
            loose: BTreeSet::new(),
            resumes: false,
        };
        let swept = Sweep::Find(nothing()).run(&disk);
        assert!(swept.unfinished && swept.failed.is_some() && swept.rest.is_empty());
        std::fs::remove_dir(folder.path().join(old.file())).unwrap();
        let swept = Sweep::Find(nothing()).run(&disk);
        assert!(!swept.unfinished && swept.rest == [chunk]);
    }

    #[test]
    fn sweep_before_anything_is_fetched_leaves_what_an_attempt_left() {
        let folder = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(folder.path()).unwrap();
        let [ended, left] = [b"of a snapshot", b"of an attempt"];
        for part in [ended, left] {
            disk.replace(&chunk_file(Digest::of(part)), part).unwrap();
        }
        let loose = BTreeSet::from([Digest::of(left)]);
        let keep = |resumes| {
            let (manifests, snapshots) = (BTreeSet::new(), Vec::new());
            Sweep::Find(Keep { manifests, snapshots, fetched: None, loose: loose.clone(), resumes })
        };
        let swept = keep(true).run(&disk);
        assert_eq!((swept.rest, &swept.loose), (vec![chunk_file(Digest::of(ended))], &loose));
        let swept = keep(false).run(&disk);
        assert_eq!((swept.rest.len(), swept.loose), (2, BTreeSet::new()));
    }
}
