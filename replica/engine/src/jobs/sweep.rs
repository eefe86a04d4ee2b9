//! Removes the snapshot files that are no longer needed.
//!
//! The first job lists the directory and removes the unused manifests. Further jobs remove the unused chunks, a few at
//! a time, so that other jobs do not wait for thousands of removals.

use std::collections::BTreeSet;
use std::sync::Arc;

use lockstep_machine::{FileId, Volume};
use lockstep_types::{Digest, SnapshotRef};
use lockstep_wal::Disk;

use crate::snapshot_files::manifest::{
    Manifest, Snapshot, chunk_digest, height_of, is_base_manifest, is_manifest, is_snapshot_file,
};
use crate::snapshot_files::{SnapshotError, agreed, inventory, with_context};

/// The maximum number of chunks that one job removes.
const CHUNKS_PER_JOB: usize = 64;

/// One step of a sweep.
#[derive(Debug)]
pub enum Sweep {
    /// Finds the unused files and removes the manifests among them.
    Scan(Retained),
    /// Removes some of these chunk files.
    Remove(Vec<String>),
}

/// The files that a sweep must keep.
#[derive(Debug, Default)]
pub struct Retained {
    /// The lines of the inventory, which include the names of the manifest files.
    pub manifests: BTreeSet<String>,
    /// The list of agreed snapshots, if its file is outdated. An agreement usually causes a sweep anyway.
    pub agreements: Option<BTreeSet<SnapshotRef>>,
    /// The snapshots whose chunks are kept.
    pub snapshots: Vec<Arc<Snapshot>>,
    /// The snapshot that is being fetched. Its chunks are kept.
    pub fetching: Option<Arc<Manifest>>,
    /// A loose chunk that is kept, because it shows the loss of a manifest even if the inventory is lost too.
    pub witness: Option<Digest>,
    /// Chunks that may not belong to any snapshot.
    pub loose: BTreeSet<Digest>,
    /// Whether to keep all of `loose`.
    pub keep_loose: bool,
    /// The chunks that a state reads from this volume are kept.
    pub volume: Option<Arc<Volume>>,
}

/// The result of one step of a sweep.
#[derive(Debug, Default)]
pub struct Swept {
    /// The chunk files that remain to be removed.
    pub rest: Vec<String>,
    /// The chunks that this step has removed, or may have removed before an error.
    pub removed: Vec<Digest>,
    /// After the first step, the loose chunks that are kept.
    pub loose: BTreeSet<Digest>,
    /// The error that ended the sweep.
    pub error: Option<SnapshotError>,
    /// True if unused manifests may remain on the disk.
    pub manifests_remain: bool,
}

impl Sweep {
    pub(super) fn run(self, disk: &impl Disk) -> Swept {
        match self {
            Sweep::Scan(retained) => {
                let loose = retained.loose.clone();
                match scan(disk, retained) {
                    Ok(swept) => swept,
                    Err(error) => Swept { loose, error: Some(error), manifests_remain: true, ..Swept::default() },
                }
            }
            Sweep::Remove(mut rest) => {
                let files = rest.split_off(rest.len().saturating_sub(CHUNKS_PER_JOB));
                let removed = files.iter().filter_map(|file| chunk_digest(file)).collect();
                match with_context("remove", "chunks of old snapshots", disk.remove_all(&files)) {
                    Ok(()) => Swept { rest, removed, ..Swept::default() },
                    Err(error) => Swept { removed, error: Some(error), ..Swept::default() },
                }
            }
        }
    }
}

fn scan(disk: &impl Disk, retained: Retained) -> Result<Swept, SnapshotError> {
    let Retained { manifests, agreements, snapshots, fetching, witness, mut loose, keep_loose, volume } = retained;
    if let Some(agreements) = agreements {
        agreed::store(disk, &agreements);
    }
    let fetching: BTreeSet<Digest> =
        fetching.iter().flat_map(|manifest| &manifest.chunks).map(|chunk| chunk.digest).collect();
    loose.retain(|chunk| keep_loose || fetching.contains(chunk) || witness == Some(*chunk));
    let is_retained = |chunk: Digest| {
        loose.contains(&chunk)
            || fetching.contains(&chunk)
            || snapshots.iter().any(|snapshot| snapshot.has(chunk))
            || volume.as_ref().is_some_and(|volume| volume.is_in_use(FileId::Chunk(chunk)))
    };

    let listed = with_context("list", "the data directory", disk.list())?;
    let candidates = listed.into_iter().filter(|file| is_snapshot_file(file) && !manifests.contains(file));
    let (mut unused_manifests, mut rest): (Vec<String>, Vec<String>) =
        candidates.partition(|file| is_manifest(file) || is_base_manifest(file));
    // A transfer looks for each chunk only when it gets there, and the snapshot that had it may be gone by then.
    let chunks = rest.iter().filter_map(|file| chunk_digest(file));
    let reusable = Vec::from_iter(chunks.filter(|chunk| fetching.contains(chunk)));
    rest.retain(|file| !chunk_digest(file).is_some_and(is_retained));
    loose.extend(reusable);

    // The newest goes first. Otherwise a crash could leave one without agreement as the log's base.
    unused_manifests.sort_by_key(|file| std::cmp::Reverse(height_of(file)));

    // References are removed before their targets, so that a crash never leaves one dangling: first the inventory
    // entries, then the manifests, and the chunks in later jobs.
    let will_remove = !unused_manifests.is_empty();
    with_context("write", inventory::FILE, inventory::keep_only(disk, &manifests, will_remove))?;
    for file in &unused_manifests {
        with_context("remove", file, disk.remove(file))?;
    }
    // On a full disk, `keep_only` removes the inventory instead of rewriting it.
    inventory::add(disk, manifests);
    Ok(Swept { rest, loose, ..Swept::default() })
}

#[cfg(test)]
mod tests {
    use lockstep_wal::FileDisk;

    use super::*;
    use crate::snapshot_files::manifest::chunk_file;
    use crate::snapshot_files::manifest::tests::manifest_of;

    fn names(disk: &FileDisk) -> BTreeSet<String> {
        disk.list().unwrap().into_iter().collect()
    }

    #[test]
    fn sweep_runs_in_steps_and_keeps_chunks_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(folder.path()).unwrap();
        let count = 2 * CHUNKS_PER_JOB + 1;
        let part = |index: usize| index.to_le_bytes();
        let (kept, fetched) =
            (Snapshot::new(manifest_of(7, &[&part(0), &part(1)])), manifest_of(9, &[&part(1), &part(2)]));
        let old = manifest_of(3, &[&part(5)]);
        for index in 0..3 + count {
            disk.replace(&chunk_file(Digest::of(&part(index))), &part(index)).unwrap();
        }
        for file in [kept.manifest.file(), old.file(), old.base_file(), "identity".to_owned()] {
            disk.replace(&file, b"bytes").unwrap();
        }
        let keep = Retained {
            agreements: None,
            manifests: BTreeSet::from([kept.manifest.file()]),
            snapshots: vec![Arc::clone(&kept)],
            fetching: Some(Arc::new(fetched)),
            witness: None,
            loose: [2, 5].iter().map(|index| Digest::of(&part(*index))).collect(),
            keep_loose: false,
            volume: None,
        };
        let mut step = Sweep::Scan(keep);
        let mut jobs = 0;
        let mut loose = BTreeSet::new();
        loop {
            let before = names(&disk).len();
            let mut swept = step.run(&disk);
            assert!(swept.error.is_none() && before - names(&disk).len() <= CHUNKS_PER_JOB);
            assert!(!names(&disk).contains(&old.file()), "manifests are removed first");
            jobs += 1;
            assert!(jobs == 1 || swept.removed.len() == before - names(&disk).len());
            loose.append(&mut swept.loose);
            if swept.rest.is_empty() {
                break;
            }
            step = Sweep::Remove(swept.rest);
        }
        assert_eq!((jobs, loose), (4, BTreeSet::from([1, 2].map(|index| Digest::of(&part(index))))));
        let left = (0..3).map(|index| chunk_file(Digest::of(&part(index))));
        assert_eq!(
            names(&disk),
            left.chain([kept.manifest.file(), "identity".into(), inventory::FILE.into()]).collect()
        );
        assert_eq!(inventory::load(&disk), Ok([kept.manifest.file()].into()));
    }

    #[test]
    fn sweep_removes_no_chunk_while_a_manifest_remains() {
        let folder = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(folder.path()).unwrap();
        let old = manifest_of(3, &[b"part"]);
        let chunk = chunk_file(Digest::of(b"part"));
        disk.replace(&chunk, b"part").unwrap();
        // A directory with the manifest's name makes its removal fail.
        std::fs::create_dir(folder.path().join(old.file())).unwrap();
        let swept = Sweep::Scan(Retained::default()).run(&disk);
        assert!(swept.manifests_remain && swept.error.is_some() && swept.rest.is_empty());
        std::fs::remove_dir(folder.path().join(old.file())).unwrap();
        let swept = Sweep::Scan(Retained::default()).run(&disk);
        assert!(!swept.manifests_remain && swept.rest == [chunk]);
    }

    #[test]
    fn sweep_keeps_loose_chunks_only_on_request() {
        let folder = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(folder.path()).unwrap();
        let [unused, leftover] = [b"of a snapshot", b"of an attempt"];
        for part in [unused, leftover] {
            disk.replace(&chunk_file(Digest::of(part)), part).unwrap();
        }
        let loose = BTreeSet::from([Digest::of(leftover)]);
        let keep = |keep_loose| {
            let (manifests, snapshots) = (BTreeSet::new(), Vec::new());
            Sweep::Scan(Retained { manifests, snapshots, loose: loose.clone(), keep_loose, ..Retained::default() })
        };
        let swept = keep(true).run(&disk);
        assert_eq!((swept.rest, &swept.loose), (vec![chunk_file(Digest::of(unused))], &loose));
        let swept = keep(false).run(&disk);
        assert_eq!((swept.rest.len(), swept.loose), (2, BTreeSet::new()));
    }
}
