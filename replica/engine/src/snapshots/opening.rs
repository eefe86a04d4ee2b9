//! What a start finds on the disk: the snapshots, the newest state that loads, and what the log may begin with. Not here: which
//! beginning is taken (`log`), and what becomes of snapshots later.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_consensus::{Moment, Recovered};
use lockstep_machine::Executor;
use lockstep_types::{BlockRef, DecodeError, ServiceId, SnapshotRef};
use lockstep_wal::Disk;

use super::anchor::Anchor;
use super::inventory;
use super::job::{self, Origin, SnapshotError};
use super::manifest::{self, Manifest, Snapshot};
use super::serving::Serving;
use super::stride::Stride;
use super::{Holding, Kept, PATIENCE, PROPOSE_AGAIN, SnapshotCounters, SnapshotOptions, Snapshots, doubt, file_name};
use crate::divergence::fence::Fence;
use crate::log::Beginning;

impl Snapshots {
    /// Finds the snapshots on the disk, and the newest that loads: with it the state to start from. Of one whose chunks cannot
    /// be read the manifest is kept, for the log may stand on it. What does not hold otherwise is forgotten, with a word in the
    /// status; of what is behind a fence nothing but the manifest counts, since the log may stand on it. `reserve`: bytes of the disk
    /// that are kept for the log. `ran`: an earlier start came to its end.
    ///
    /// # Errors
    /// A disk that cannot list its files; a snapshot that a later release wrote, which must not be taken for a damaged one.
    pub fn open(
        disk: &impl Disk,
        origin: &Origin,
        options: SnapshotOptions,
        reserve: u64,
        fence: Option<Fence>,
        ran: bool,
    ) -> Result<(Self, Option<Executor>), SnapshotError> {
        let mut snapshots = Snapshots {
            options,
            origin: origin.clone(),
            reserve,
            kept: Vec::new(),
            loose: BTreeSet::new(),
            damaged: BTreeSet::new(),
            hopeless: BTreeSet::new(),
            unwritten: None,
            mending: false,
            named: BTreeMap::new(),
            ever_named: BTreeMap::new(),
            writing: None,
            doomed: false,
            stride: Stride::default(),
            transfer: None,
            anchor: Anchor::None,
            aside: Vec::new(),
            patience: PATIENCE,
            rests_until: None,
            rest: PATIENCE,
            loading: false,
            lost: None,
            resumes: true,
            sweep: false,
            sweep_at: Moment::default(),
            sweeping: false,
            serving: Serving::default(),
            announce_at: Moment::default(),
            propose_at: Moment::default(),
            propose_pause: PROPOSE_AGAIN,
            trouble: None,
            found: Vec::new(),
            counters: SnapshotCounters::default(),
        };
        let listed = job::tried("list", "the data directory", disk.list())?;
        snapshots.loose = listed.iter().filter_map(|file| manifest::chunk_digest(file)).collect();
        let beginnings =
            listed.iter().filter(|file| manifest::is_beginning(file)).map(|file| (Holding::Manifest, file));
        let whole = listed.iter().filter(|file| manifest::is_manifest(file)).map(|file| (Holding::Whole, file));
        for (holding, file) in beginnings.chain(whole) {
            match read_manifest(disk, &origin.genesis.service, holding, file) {
                Ok(manifest) => {
                    let behind = fence.is_some_and(|fence| manifest.block.height >= fence.block);
                    let holding = if behind { doubt(holding) } else { holding };
                    snapshots.kept.retain(|kept| kept.snapshot.manifest.block.height != manifest.block.height);
                    snapshots.kept.push(Kept {
                        snapshot: Snapshot::new(manifest),
                        agreed: false,
                        in_time: false,
                        holding,
                    });
                }
                // What a disk cannot read now is not gone: taken for that, a sound log might be let go.
                Err(error @ (SnapshotError::Newer { .. } | SnapshotError::Disk { .. })) => return Err(error),
                Err(error) => snapshots.note_lost(file, &error),
            }
        }
        snapshots.check_inventory(disk, &listed, ran);
        snapshots.kept.sort_by_key(|kept| kept.snapshot.manifest.block.height);
        let state = snapshots.newest_state(disk)?;
        Ok((snapshots, state))
    }

    /// Reports as lost the manifests that should be among the files `listed`, and are not.
    fn check_inventory(&mut self, disk: &impl Disk, listed: &[String], ran: bool) {
        match inventory::load(disk) {
            Ok(named) => {
                for file in named.into_iter().filter(|file| !listed.contains(file)) {
                    self.note_lost(&file, &SnapshotError::Missing { file: file.clone() });
                }
            }
            Err(damage) => self.found.extend(ran.then_some(damage)),
        }
    }

    /// Has the inventory name all that is kept. Not before it is known that this release may change the directory.
    pub fn complete_inventory(&self, disk: &impl Disk) {
        inventory::add(disk, self.kept.iter().map(|kept| file_name(kept.holding, &kept.snapshot.manifest)).collect());
    }

    fn note_lost(&mut self, file: &str, error: &SnapshotError) {
        self.lost = self.lost.into_iter().chain(manifest::height_of(file)).min();
        self.note_damage(error);
    }

    /// The log does not lead over the newest snapshot: the process ended after that was fetched, and before the log stood on
    /// it, or the log is damaged: then it `stays` on the disk for now. It is left out, and may be fetched again; what is on the disk of it
    /// need not be. Gives the state of the one before.
    ///
    /// # Errors
    /// One that a later release wrote.
    pub fn leave_newest_out(&mut self, disk: &impl Disk, stays: bool) -> Result<Option<Executor>, SnapshotError> {
        let newest = self.kept.pop().expect("there is one that the log does not lead over");
        self.sweep = true;
        // A quorum was against that state.
        let stays = stays && newest.holding != Holding::Doubted;
        self.aside.extend(stays.then_some(newest));
        self.newest_state(disk)
    }

    /// The log holds again all that it had lost.
    pub(crate) fn let_aside_go(&mut self) {
        self.sweep |= !self.aside.is_empty();
        self.aside.clear();
    }

    /// The state of the newest snapshot that loads. Older ones are read after the start (`verifying`).
    fn newest_state(&mut self, disk: &impl Disk) -> Result<Option<Executor>, SnapshotError> {
        let mut state = None;
        for index in (0..self.kept.len()).rev() {
            match self.kept[index].holding {
                Holding::Whole | Holding::Damaged => {}
                Holding::Doubted | Holding::Manifest => continue,
            }
            match job::load(&self.kept[index].snapshot.manifest, &self.origin, disk) {
                Ok(executor) => {
                    state = Some(executor);
                    break;
                }
                Err(error @ SnapshotError::Newer { .. }) => return Err(error),
                Err(error) => {
                    self.note_damage(&error);
                    // Its chunks may be what it says and make no state for this release: the log still stands on it.
                    self.kept[index].holding = Holding::Damaged;
                }
            }
        }
        Ok(state)
    }

    /// What the log may go on from, lowest first: the genesis, and each snapshot.
    pub fn beginnings(&self) -> Vec<Recovered> {
        let above = |kept: &Kept| {
            let Manifest { block, log_time, configuration, .. } = &kept.snapshot.manifest;
            Recovered::above(*block, *log_time, configuration.clone())
        };
        [Recovered::new(self.origin.genesis.configuration())].into_iter().chain(self.kept.iter().map(above)).collect()
    }

    /// Why none of the snapshots that the log stands on gives a state.
    pub fn why_no_state(&self) -> String {
        let anchored = || "the log was cut while there was none".to_owned();
        self.trouble.clone().unwrap_or_else(anchored)
    }

    /// The block of the newest snapshot.
    pub fn newest(&self) -> BlockRef {
        self.kept.last().map_or(BlockRef::GENESIS, |kept| kept.snapshot.manifest.block)
    }

    /// The log begins above this block. If a snapshot stands there, a quorum agreed on it if the log says that it was fetched,
    /// or if the log was cut there; not if it only takes the place of a lower one that is lost. After all have restarted, or who
    /// else agreed is lost, that is what those who lag can still be offered. What stands behind a fence elsewhere goes.
    pub fn log_begins_above(&mut self, base: BlockRef, beginning: Beginning) -> Option<SnapshotRef> {
        let before = self.kept.len();
        self.kept.retain(|kept| kept.holding != Holding::Doubted || kept.snapshot.manifest.block == base);
        self.sweep |= self.kept.len() != before;
        let rests_on = self.kept.iter_mut().find(|kept| kept.snapshot.manifest.block == base)?;
        rests_on.agreed = match beginning {
            Beginning::Installed => true,
            Beginning::Cut => self.lost.is_none_or(|lost| lost > base.height),
            Beginning::Whole | Beginning::Unnamed => false,
        };
        (rests_on.agreed && rests_on.holding == Holding::Whole).then_some(rests_on.snapshot.reference)
    }
}

fn read_manifest(
    disk: &impl Disk,
    service: &ServiceId,
    holding: Holding,
    file: &str,
) -> Result<Manifest, SnapshotError> {
    let wrong = |why: String| SnapshotError::Manifest { file: file.to_owned(), why };
    let mut bytes = vec![0; job::tried("read", file, disk.len(file))? as usize];
    if job::tried("read", file, disk.read_damaged(file, 0, &mut bytes))? {
        return Err(wrong("the device cannot read it".to_owned()));
    }
    // One that rots may have any version in front, but hardly our service behind it.
    let ours = bytes.get(2..18) == Some(&service.as_bytes()[..]);
    let manifest = Manifest::from_file(bytes).map_err(|error| match error {
        DecodeError::NewerVersion { what: _, found, known } if ours => {
            SnapshotError::Newer { file: file.to_owned(), found, known }
        }
        error => wrong(error.to_string()),
    })?;
    if manifest.service != *service {
        return Err(wrong(format!("it belongs to service {}", manifest.service)));
    }
    if file_name(holding, &manifest) != file {
        return Err(wrong(format!("it holds the state at height {}", manifest.block.height)));
    }
    Ok(manifest)
}
