//! One data directory with all that is intact in it, before any other directory adds to that.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use lockstep_types::{BlockRef, Genesis, ReplicaId, SnapshotRef};
use lockstep_wal::{Disk, OpenError, exchange_quarantined, first_quarantined, log_exists, truncate_at};

use super::{Caveat, SalvageError};
use crate::fence::Fence;
use crate::identity::Identity;
use crate::log::recovery::RecoveryTarget;
use crate::log::{DamagedLog, LogError, wal_id};
use crate::rollback::origin;
use crate::snapshot_files::agreed;
use crate::snapshot_files::manifest::Manifest;
use crate::snapshots::read_all_manifests;

pub(super) struct Volume<D: Disk> {
    pub disk: Arc<D>,
    pub replica: ReplicaId,
    pub genesis: Genesis,
    pub caveats: Vec<Caveat>,
    pub fence: Option<Fence>,
    /// The target of a log recovery that the replica had not finished.
    pub target: Option<RecoveryTarget>,
    /// The intact manifests, lowest first.
    pub manifests: Vec<Manifest>,
    /// The snapshots that the replica knew to be agreed.
    pub agreed: BTreeSet<SnapshotRef>,
    pub log: DamagedLog<D>,
    /// The reason why it is not known where the log ended, if that is so.
    pub lost_end: Option<SalvageError>,
}

impl<D: Disk> Volume<D> {
    /// # Errors
    /// The directory belongs to no service, has a newer format, or cannot be read.
    pub fn open(disk: Arc<D>) -> Result<Self, SalvageError> {
        let identity = Identity::load(&*disk).map_err(SalvageError::of)?;
        let identity = identity.ok_or_else(|| SalvageError::of("it is not the data directory of a replica"))?;
        let genesis = identity.genesis.ok_or_else(|| SalvageError::of("its replica never joined a service"))?;
        let fence = Fence::load(&*disk).map_err(SalvageError::of)?;
        let target = RecoveryTarget::load(&*disk);

        let mut caveats = Vec::new();
        if identity.retired.is_some() {
            caveats.push(Caveat::Retired);
        }
        if origin::is_copy(&*disk) == Ok(true) {
            caveats.push(Caveat::Copied);
        }
        if target.is_err() {
            caveats.push(Caveat::RecoveringLog);
        }
        if let Some(fence) = fence {
            caveats.push(Caveat::Fenced(fence.block));
        }

        let manifests = read_all_manifests(&*disk, genesis.service).map_err(SalvageError::of)?;
        let agreed = agreed::load(&*disk).unwrap_or_default();
        let target = target.ok().flatten();
        let (mut log, mut lost_end) = open_log(&disk, &genesis, identity.replica).map_err(SalvageError::of)?;
        let former_head = log.goal(target.as_ref()).map_err(SalvageError::of)?;
        let recorded_head = log.goal(None).map_err(SalvageError::of)?;
        if former_head > recorded_head
            && let Some(former) =
                open_former_log(&disk, &genesis, identity.replica, former_head).map_err(SalvageError::of)?
        {
            log = former;
            lost_end = None;
        }
        Ok(Volume {
            disk,
            replica: identity.replica,
            genesis,
            caveats,
            fence,
            target,
            manifests,
            agreed,
            log,
            lost_end,
        })
    }
}

/// Opens the log, and truncates it first if its end is lost. Also returns the reason for that.
fn open_log<D: Disk>(
    disk: &Arc<D>,
    genesis: &Genesis,
    replica: ReplicaId,
) -> Result<(DamagedLog<D>, Option<SalvageError>), LogError> {
    let id = wal_id(genesis, replica);
    let mut lost_end = if log_exists(&**disk, &id)? { None } else { Some(SalvageError::of("its log is gone")) };
    let mut truncated_at = None;
    loop {
        let (error, segment, offset) = match DamagedLog::open(Arc::clone(disk), genesis, replica, Default::default()) {
            Err(LogError::Wal(error @ OpenError::Corrupt { segment, offset, .. })) => (error, segment, offset),
            opened => return Ok((opened?, lost_end)),
        };
        // Each truncation must cut off more than the last one, or the loop would not end.
        if truncated_at.is_some_and(|before| (segment, offset) >= before) {
            return Err(error.into());
        }
        truncated_at = Some((segment, offset));
        lost_end.get_or_insert(SalvageError::of(error));
        truncate_at(&**disk, &id, segment, offset).map_err(OpenError::from)?;
    }
}

/// Opens the log from before a truncation, if the quarantined segments still lead to its `head`. Releases before 0.1.4
/// truncated a log at its first damage, so those segments can hold most of the blocks.
fn open_former_log<D: Disk>(
    disk: &Arc<D>,
    genesis: &Genesis,
    replica: ReplicaId,
    head: BlockRef,
) -> io::Result<Option<DamagedLog<D>>> {
    let Some(first) = first_quarantined(&**disk)? else { return Ok(None) };
    exchange_quarantined(&**disk, first)?;
    let opened = DamagedLog::open(Arc::clone(disk), genesis, replica, Default::default());
    let former = opened.ok().filter(|log| log.goal(None).is_ok_and(|found| found == head));
    if former.is_none() {
        // Put the current segments back.
        exchange_quarantined(&**disk, first)?;
    }
    Ok(former)
}
