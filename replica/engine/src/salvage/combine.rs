//! Fills in what one directory has lost from the other directories of its service.
//!
//! Each directory still stands for its own replica: it gets back the chain that it had, and no later blocks. The caller
//! can therefore rank the directories as an election would. Blocks and chunks are named by digests that the directory
//! itself holds, so a faulty replica's directory cannot add a false one.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_consensus::Recovered;
use lockstep_types::{BlockRef, Digest, FaultModel, SnapshotRef};
use lockstep_wal::Disk;

use super::SalvageError;
use super::certificates::LentCertificates;
use super::volume::Volume;
use crate::log::Linked;
use crate::log::copies::{BlockCopy, BlockId};
use crate::snapshot_files::manifest::Manifest;
use crate::snapshot_files::read_chunk;

/// For each chunk that has been looked for, a directory with an intact copy.
pub(super) struct ChunkSources<D>(BTreeMap<Digest, Option<Arc<D>>>);

impl<D: Disk> ChunkSources<D> {
    pub fn new() -> Self {
        ChunkSources(BTreeMap::new())
    }

    /// Returns whether each chunk of a snapshot is intact on one of the `disks`.
    fn has_all(&mut self, manifest: &Manifest, disks: &[Arc<D>]) -> bool {
        manifest.chunks.iter().all(|chunk| {
            let has_chunk = |disk: &&Arc<D>| read_chunk(Arc::as_ref(disk), chunk.digest).is_ok();
            let find = || disks.iter().find(has_chunk).cloned();
            self.0.entry(chunk.digest).or_insert_with(find).is_some()
        })
    }

    /// Returns the directory for each chunk of a snapshot that has them all.
    pub fn of(&self, manifest: &Manifest) -> BTreeMap<Digest, Arc<D>> {
        let mut sources = BTreeMap::new();
        for chunk in &manifest.chunks {
            if let Some(Some(disk)) = self.0.get(&chunk.digest) {
                sources.insert(chunk.digest, Arc::clone(disk));
            }
        }
        sources
    }
}

/// A directory's chain, and the snapshots that a state can be loaded from.
pub(super) struct Combined {
    pub linked: Linked,
    /// Lowest first.
    pub usable: Vec<Manifest>,
    pub lent_certificates: LentCertificates,
}

/// Repairs `volume` as far as the `others` allow.
pub(super) fn combine<D: Disk>(
    volume: &mut Volume<D>,
    others: &[&Volume<D>],
    chunks: &mut ChunkSources<D>,
) -> Result<Combined, SalvageError> {
    let others: Vec<&Volume<D>> = others.iter().copied().filter(|other| other.genesis == volume.genesis).collect();
    let head = volume.log.goal(volume.target.as_ref()).map_err(SalvageError::of)?;

    let mut usable = manifests_for(volume, &others, head);
    let mut disks = vec![Arc::clone(&volume.disk)];
    disks.extend(others.iter().map(|other| Arc::clone(&other.disk)));
    usable.retain(|manifest| chunks.has_all(manifest, &disks));

    let above =
        |manifest: &Manifest| Recovered::above(manifest.block, manifest.log_time, manifest.configuration.clone());
    let mut bases = vec![Recovered::new(volume.genesis.configuration())];
    bases.extend(usable.iter().map(above));
    let mut lent_certificates = LentCertificates::new();
    let lend = |id: BlockId| {
        let copies: Vec<BlockCopy> = others.iter().filter_map(|other| other.log.find(id)).collect();
        let certificates = copies.iter().filter_map(|copy| copy.certificate.clone());
        lent_certificates.insert(id.hash, certificates.collect());
        copies.into_iter().next()
    };
    let linked = volume.log.link_with_help(&bases, head, lend).map_err(SalvageError::of)?;
    Ok(Combined { linked, usable, lent_certificates })
}

/// Returns the manifests that may describe a state on the volume's chain up to `head`, lowest first.
fn manifests_for<D: Disk>(volume: &Volume<D>, others: &[&Volume<D>], head: BlockRef) -> Vec<Manifest> {
    let is_trusted =
        |holder: &Volume<D>, manifest: &Manifest| holder.fence.is_none_or(|fence| manifest.block.height < fence.block);
    let mut by_height = BTreeMap::new();
    for other in others {
        for manifest in other.manifests.iter().filter(|manifest| is_trusted(other, manifest)) {
            if is_vouched_for(manifest.reference(), volume, others) && manifest.block.rank() <= head.rank() {
                by_height.insert(manifest.block.height, manifest);
            }
        }
    }
    // The volume's own manifests come last, so that they replace those of the same height.
    for manifest in volume.manifests.iter().filter(|manifest| is_trusted(volume, manifest)) {
        by_height.insert(manifest.block.height, manifest);
    }
    by_height.into_values().cloned().collect()
}

/// Returns whether `volume` may start from another directory's snapshot, whose state could have diverged.
fn is_vouched_for<D: Disk>(snapshot: SnapshotRef, volume: &Volume<D>, others: &[&Volume<D>]) -> bool {
    if volume.agreed.contains(&snapshot) {
        return true;
    }
    // A faulty replica can invent a snapshot, and an agreement too.
    if volume.genesis.fault_model == FaultModel::Byzantine {
        return false;
    }
    let holds = |other: &Volume<D>| other.manifests.iter().any(|manifest| manifest.reference() == snapshot);
    let holders = others.iter().filter(|other| holds(other)).count();
    holders > 1 || others.iter().any(|other| other.agreed.contains(&snapshot))
}
