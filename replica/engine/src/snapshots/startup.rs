//! Finds the snapshots on the disk at startup, and loads the newest usable one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_consensus::Recovered;
use lockstep_machine::Executor;
use lockstep_types::{BlockRef, DecodeError, FaultModel, Height, ServiceId, SnapshotRef};
use lockstep_wal::Disk;

use super::catalog::Condition;
use super::schedule::Schedule;
use super::{SnapshotOptions, Snapshots};
use crate::fence::Fence;
use crate::key;
use crate::log::{BaseKind, Bases, reservation};
use crate::parallel::join;
use crate::snapshot_files::manifest::{self, Manifest, Snapshot};
use crate::snapshot_files::{Loading, MachineSpec, SnapshotError, agreed, inventory, with_context};

impl Snapshots {
    /// Reads the manifests among the `files` of the disk.
    ///
    /// A damaged manifest is reported and ignored. A snapshot that is unreadable, or at or above the `fence`, yields no
    /// state but remains available as a log base. `reserve` is the disk space to leave free for the log.
    /// `started_before` says that an earlier startup completed, so the inventory must exist.
    ///
    /// # Errors
    /// The disk fails, or a newer release wrote a snapshot.
    pub fn open(
        disk: &impl Disk,
        files: &[String],
        spec: MachineSpec,
        options: SnapshotOptions,
        reserve: u64,
        fence: Option<Fence>,
        started_before: bool,
    ) -> Result<Self, SnapshotError> {
        // A Byzantine service has no disk reserve, and its leader cannot be relied on to request snapshots.
        let interval_scales =
            spec.genesis.snapshot_bytes == options.scaling_interval && spec.genesis.fault_model == FaultModel::Crash;
        let base = interval_scales.then_some(spec.genesis.snapshot_bytes);
        let mut snapshots = Snapshots {
            schedule: Schedule::new(base, options.scaling_interval),
            pace: super::WritePacer::new(spec.chunk_sizes.cut),
            options,
            spec,
            reserve,
            last_attempt: (Height::ZERO, 0),
            failed_writes: 0,
            skipped_request: None,
            catalog: Default::default(),
            announcements: Default::default(),
            proposals: Default::default(),
            writer: Default::default(),
            server: Default::default(),
            fetcher: Default::default(),
            base_fetch: Default::default(),
            doubted_up_to: None,
            repairer: Default::default(),
            chunks: Default::default(),
            sweeper: Default::default(),
            pins: Vec::new(),
            holds: super::Holds::default(),
            listed_at_start: None,
            verification: None,
            last_error: None,
            unreported: Vec::new(),
        };
        snapshots.catalog.add_loose(files.iter().filter_map(|file| manifest::chunk_digest(file)).collect());
        let agreements = match agreed::load(disk) {
            Ok(_) if lockstep_types::planted!("agreement-forgotten") => None,
            Ok(listed) => Some(listed),
            Err(damage) => {
                snapshots.unreported.push(damage);
                None
            }
        };
        snapshots.catalog.set_agreements(agreements);
        snapshots.read_manifests(disk, files, fence)?;
        snapshots.check_inventory(disk, files, started_before);
        Ok(snapshots)
    }

    fn read_manifests(
        &mut self,
        disk: &impl Disk,
        files: &[String],
        fence: Option<Fence>,
    ) -> Result<(), SnapshotError> {
        // Complete snapshots come second, so that they replace a bare manifest of the same height.
        let bases =
            files.iter().filter(|file| manifest::is_base_manifest(file)).map(|file| (file, Condition::ManifestOnly));
        let complete = files.iter().filter(|file| manifest::is_manifest(file)).map(|file| (file, Condition::Complete));
        let may_lack_checksum = has_earliest_layout(files);
        for (file, condition) in bases.chain(complete) {
            match read_manifest(disk, file, condition, self.spec.genesis.service, may_lack_checksum) {
                Ok(manifest) => {
                    let is_fenced = fence.is_some_and(|fence| manifest.block.height >= fence.block);
                    let condition = if is_fenced { condition.suspected() } else { condition };
                    self.catalog.add_found(Snapshot::new(manifest), condition);
                }
                // Neither error means that the manifest is lost. Treating it as lost could discard an intact log.
                Err(error @ (SnapshotError::Newer { .. } | SnapshotError::Disk { .. })) => return Err(error),
                Err(error) => self.record_lost_manifest(file, &error),
            }
        }
        Ok(())
    }

    /// Reports the manifests that are in the inventory but not among `files`.
    fn check_inventory(&mut self, disk: &impl Disk, files: &[String], must_exist: bool) {
        match inventory::load(disk) {
            Ok(listed) => {
                for file in listed.iter().filter(|file| manifest::is_snapshot_file(file) && !files.contains(file)) {
                    self.record_lost_manifest(file, &SnapshotError::Missing { file: file.clone() });
                }
                if listed.contains(inventory::UNKNOWN_LOSS_MARK) {
                    self.catalog.record_unknown_loss();
                }
                self.listed_at_start = Some(listed);
            }
            Err(damage) => {
                if must_exist {
                    self.unreported.push(damage);
                }
                // Without the inventory, only a chunk that no snapshot uses shows that a manifest may be lost.
                let may_have_lost_manifest = self.catalog.orphan().is_some();
                if may_have_lost_manifest && must_exist {
                    self.catalog.record_unknown_loss();
                }
                self.listed_at_start = if may_have_lost_manifest { None } else { Some(BTreeSet::new()) };
            }
        }
    }

    fn record_lost_manifest(&mut self, file: &str, error: &SnapshotError) {
        if let Some(height) = manifest::height_of(file) {
            self.catalog.record_lost_manifest(file, height);
        }
        self.record_damage(error);
    }

    /// Returns the state of the newest snapshot that loads, and marks the newer ones as unreadable. `open_log` runs
    /// meanwhile, and may [set snapshots aside](Self::set_newest_aside).
    ///
    /// With `has_checkpoint`, the log is opened first, and no snapshot is loaded if `is_superseded` holds for it.
    ///
    /// # Errors
    /// `open_log` fails, or a newer release wrote a snapshot. If its first chunk shows that, `open_log` does not run.
    pub fn load_while_opening_log<L, E: From<SnapshotError>>(
        &mut self,
        disk: &impl Disk,
        open_log: impl FnOnce(&mut Self) -> Result<L, E>,
        has_checkpoint: bool,
        is_superseded: impl FnOnce(&mut L) -> bool,
    ) -> Result<(Option<Executor>, L), E> {
        let finish = |loading: Loading| (Arc::clone(loading.manifest()), loading.finish(disk));
        // The iterator is lazy, so an older snapshot is loaded only if the newer ones are of no use.
        let mut candidates = self.start_loading(disk)?.into_iter().map(finish);
        let load_newest = || if has_checkpoint { None } else { candidates.next() };
        let (newest, log) = join(disk, load_newest, || open_log(self));
        let mut log = log?;
        if is_superseded(&mut log) {
            return Ok((None, log));
        }

        for (manifest, loaded) in newest.into_iter().chain(candidates) {
            match loaded {
                Ok(executor) if self.catalog.has_height(manifest.block.height) => return Ok((Some(executor), log)),
                // Opening the log has set this snapshot aside.
                Ok(_) => {}
                Err(error @ SnapshotError::Newer { .. }) => return Err(error.into()),
                Err(error) => self.mark_unreadable(&manifest, &error),
            }
        }
        Ok((None, log))
    }

    /// Returns the snapshots that may yield a state, newest first. Their first chunks, which name the format, are
    /// loaded if they can be.
    fn start_loading(&self, disk: &impl Disk) -> Result<Vec<Loading>, SnapshotError> {
        let complete = self.catalog.manifests().rev().filter(|(_, condition)| *condition == Condition::Complete);
        let mut loadings = Vec::new();
        for (manifest, _) in complete {
            let mut loading = Loading::new(Arc::new(manifest.clone()), &self.spec);
            // The load starts again with a chunk that has failed, and reports any other error then.
            if let Err(error @ SnapshotError::Newer { .. }) = loading.advance(disk, 1) {
                return Err(error);
            }
            loadings.push(loading);
        }
        Ok(loadings)
    }

    /// The possible bases of the log.
    pub fn log_bases(&self, executed: Option<Height>) -> Bases {
        let mut chains = vec![Recovered::new(self.spec.genesis.configuration())];
        for (manifest, _) in self.catalog.manifests() {
            chains.push(Recovered::above(manifest.block, manifest.log_time, manifest.configuration.clone()));
        }
        Bases { chains, newest: self.newest_block(), executed }
    }

    /// The block of the newest snapshot, or the genesis.
    pub fn newest_block(&self) -> BlockRef {
        self.catalog.manifests().next_back().map_or(BlockRef::GENESIS, |(manifest, _)| manifest.block)
    }

    /// Stops using the newest snapshot, because the log does not reach it.
    ///
    /// Either the process stopped between installing the snapshot and recording it in the log, or the log is damaged.
    /// Its pieces may be the last intact ones, so the replica serves them until it has caught up. A later fetch can
    /// reuse its chunks.
    pub fn set_newest_aside(&mut self) {
        self.catalog.set_newest_aside();
        self.sweeper.request();
    }

    /// Records the base that the log was opened with. Returns its snapshot if that can be offered to peers.
    ///
    /// The list of agreed snapshots may be outdated or lost, but the log base implies agreement too, because only
    /// agreed snapshots are installed or used for compaction. A replica can therefore offer this snapshot even if the
    /// others that agreed are gone.
    ///
    /// If a lower manifest is lost, the log may have been compacted for that one, and this one only stands in for it.
    /// The inventory shows such a loss, and then keeps a mark until a quorum has announced the snapshot. Without the
    /// inventory, any chunk that no manifest names counts as such a loss.
    pub fn on_log_opened(&mut self, base: BlockRef, base_kind: BaseKind) -> Option<SnapshotRef> {
        if self.catalog.drop_suspect(base) {
            self.sweeper.request();
        }
        let mark = inventory::stand_in_mark(base.height);
        let is_unmarked = self.listed_at_start.take().is_some_and(|listed| !listed.contains(&mark));
        let agreed = base_kind == BaseKind::Logged && is_unmarked && !self.catalog.lost_manifest_up_to(base.height);
        self.catalog.set_base(base, agreed)
    }

    /// Gives the manifests among `files` their checksums, if the directory has the earliest layout. This must wait until
    /// startup knows that no newer release owns the directory, and precede the files of later layouts.
    ///
    /// # Errors
    /// The disk fails.
    pub fn add_missing_checksums(&self, disk: &impl Disk, files: &[String]) -> Result<(), SnapshotError> {
        if !has_earliest_layout(files) {
            return Ok(());
        }
        for file in files {
            let Some(condition) = condition_of(file) else { continue };
            match read_manifest(disk, file, condition, self.spec.genesis.service, true) {
                Ok(manifest) => with_context("write", file, disk.replace(file, &manifest.to_file()))?,
                Err(error @ SnapshotError::Disk { .. }) => return Err(error),
                // `open` has recorded the damage.
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Adds all manifests and the mark to the inventory. This must wait until startup knows that no newer release owns
    /// the directory.
    pub fn complete_inventory(&self, disk: &impl Disk) {
        inventory::add(disk, self.catalog.inventory());
    }

    /// Explains why no snapshot yields a state that the log continues from.
    pub fn why_no_state(&self) -> String {
        self.last_error.clone().unwrap_or_else(|| "the log was compacted while the replica was fenced".to_owned())
    }
}

/// Returns the intact manifests of a directory, with or without chunks, lowest first.
pub(crate) fn read_all_manifests(disk: &impl Disk, service: ServiceId) -> Result<Vec<Manifest>, SnapshotError> {
    let mut manifests = BTreeMap::new();
    let files = with_context("list", "the data directory", disk.list())?;
    let may_lack_checksum = has_earliest_layout(&files);
    for file in files {
        let Some(condition) = condition_of(&file) else { continue };
        match read_manifest(disk, &file, condition, service, may_lack_checksum) {
            Ok(manifest) => {
                manifests.insert(manifest.block.height, manifest);
            }
            Err(error @ (SnapshotError::Newer { .. } | SnapshotError::Disk { .. })) => return Err(error),
            Err(_) => {}
        }
    }
    Ok(manifests.into_values().collect())
}

/// Returns the condition of the snapshot whose manifest has this name, or `None` for another kind of file.
fn condition_of(file: &str) -> Option<Condition> {
    if manifest::is_manifest(file) {
        return Some(Condition::Complete);
    }
    manifest::is_base_manifest(file).then_some(Condition::ManifestOnly)
}

/// Returns whether a directory is older than the checksums of manifests. The files named here came with those or later.
fn has_earliest_layout(files: &[String]) -> bool {
    let later_files = [inventory::FILE, agreed::FILE, reservation::FILE, key::FILE];
    !files.iter().any(|file| later_files.contains(&file.as_str()))
}

/// Reads a manifest and checks that it belongs to `service` and matches its file name.
fn read_manifest(
    disk: &impl Disk,
    file: &str,
    condition: Condition,
    service: ServiceId,
    may_lack_checksum: bool,
) -> Result<Manifest, SnapshotError> {
    let invalid = |why: String| SnapshotError::Manifest { file: file.to_owned(), why };
    let len = with_context("read", file, disk.len(file))?;
    let mut bytes = vec![0; len as usize];
    let has_unreadable_part = with_context("read", file, disk.read_lossy(file, 0, &mut bytes))?;
    if has_unreadable_part {
        return Err(invalid("the device cannot read it".to_owned()));
    }
    // Corruption can produce any version number, but hardly together with the correct service id after it.
    let has_service_id = bytes.get(2..18) == Some(&service.as_bytes()[..]);
    let manifest = Manifest::from_file(bytes).map_err(|error| match error {
        DecodeError::NewerVersion { what: _, found, known } if has_service_id => {
            SnapshotError::Newer { file: file.to_owned(), found, known }
        }
        error => invalid(error.to_string()),
    })?;
    // A truncation that has cut off just the checksum would hide any other damage.
    if !may_lack_checksum && manifest.encode().len() as u64 == len {
        return Err(invalid("its checksum is missing".to_owned()));
    }
    if manifest.service != service {
        return Err(invalid(format!("it belongs to service {}", manifest.service)));
    }
    if condition.file_name(&manifest) != file {
        return Err(invalid(format!("it describes the state at height {}", manifest.block.height)));
    }
    Ok(manifest)
}
