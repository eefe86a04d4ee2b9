//! Reads the data directory of a replica without starting it, to recover a service that has lost its quorum.
//!
//! A starting replica refuses a directory that could make it contradict its votes. Nothing votes here, so this module
//! takes whatever state the directory still holds, and reports a [`Caveat`] if that may be less than the replica had.
//! Opening a log repairs it, so the caller passes a [`Disk`] that keeps its writes in memory.

mod certificates;
mod open;

use std::sync::Arc;

use lockstep_consensus::Chain;
use lockstep_machine::{ChunkSizes, Executor, Scratch, StateMachine};
use lockstep_proof::History;
use lockstep_types::{BlockRef, Configuration, FaultModel, Genesis, Height, LogTime, ReplicaId, SnapshotRef, block};
use lockstep_wal::Disk;
use thiserror::Error;

use crate::fence::Fence;
use crate::identity::Identity;
use crate::log::Log;
use crate::log::recovery::RecoveryTarget;
use crate::snapshot_files::manifest::Manifest;
use crate::snapshot_files::{Loading, MachineSpec, read_chunk};
use crate::snapshots::read_all_manifests;

/// The reason why a directory yields no state.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct SalvageError(String);

impl SalvageError {
    /// Keeps only the cause of an error. The rest advises how to restart a replica, often by deleting its data.
    fn of(error: impl ToString) -> Self {
        SalvageError(error.to_string().split(';').next().unwrap_or_default().to_owned())
    }
}

/// The reason why a directory may lack blocks that its replica acknowledged, or may not yield the agreed state.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Caveat {
    /// The replica retired.
    #[error("its replica retired, because the data is an old copy")]
    Retired,
    /// The replica had not finished its log recovery.
    #[error("its replica was still recovering a damaged log")]
    RecoveringLog,
    /// The replica was fenced.
    #[error("its replica was fenced at block {0}, so the state is computed again from an earlier one")]
    Fenced(Height),
    /// The log was cut at the damage.
    #[error("its log is used only up to a damage ({0})")]
    DamagedLog(SalvageError),
    /// No block above the snapshot can be used.
    #[error("only its snapshot is usable ({0})")]
    OnlySnapshot(SalvageError),
}

/// What a data directory holds. It keeps no state in memory.
pub struct Salvage<D: Disk> {
    disk: Arc<D>,
    /// The replica that owned the directory.
    pub replica: ReplicaId,
    /// The genesis of its service.
    pub genesis: Genesis,
    /// Empty if the directory holds every block that its replica acknowledged.
    pub caveats: Vec<Caveat>,
    /// All snapshots of which the directory has a manifest, oldest first.
    pub snapshots: Vec<SnapshotRef>,
    /// False if no certificates lead to [`Salvage::configuration`], which a faulty replica may then have invented.
    pub has_proven_members: bool,
    /// The membership changes that the certificates in the directory prove.
    pub history: History,
    fence: Option<Fence>,
    /// The snapshot from which the replay starts, or `None` for the genesis.
    start: Option<Manifest>,
    chain: Chain,
    /// `None` if the chain has no blocks.
    log: Option<Log<D>>,
}

impl<D: Disk> Salvage<D> {
    /// Verifies the log and the chunks of the newest usable snapshot. In the Byzantine model, it also verifies that
    /// the voters decided the last block.
    ///
    /// # Errors
    /// The directory belongs to no service, has a newer format, or has neither a readable snapshot nor its whole log.
    pub fn open(disk: Arc<D>) -> Result<Self, SalvageError> {
        let identity = Identity::load(&*disk).map_err(SalvageError::of)?;
        let identity = identity.ok_or_else(|| SalvageError::of("it is not the data directory of a replica"))?;
        let genesis = identity.genesis.ok_or_else(|| SalvageError::of("its replica never joined a service"))?;
        let fence = Fence::load(&*disk).map_err(SalvageError::of)?;
        let mut caveats = Vec::new();
        caveats.extend(identity.retired.map(|_| Caveat::Retired));
        caveats.extend((!matches!(RecoveryTarget::load(&*disk), Ok(None))).then_some(Caveat::RecoveringLog));
        caveats.extend(fence.map(|fence| Caveat::Fenced(fence.block)));

        let manifests = read_all_manifests(&*disk, genesis.service).map_err(SalvageError::of)?;
        let is_usable = |manifest: &&Manifest| {
            fence.is_none_or(|fence| manifest.block.height < fence.block)
                && manifest.chunks.iter().all(|chunk| read_chunk(&*disk, chunk.digest).is_ok())
        };
        let opener = open::Opener { disk: &disk, genesis: &genesis, replica: identity.replica, manifests: &manifests };
        let open::Opened { mut start, mut log, chain } =
            opener.open_best(manifests.iter().rev().filter(is_usable), &mut caveats)?;
        let (is_byzantine, mut history) = (genesis.fault_model == FaultModel::Byzantine, History::new(&genesis));
        if is_byzantine && let Some(log) = &mut log {
            history = certificates::verify(&genesis, log, &chain)?;
            // Certificates cover the blocks, but no snapshot.
            start = start.filter(|_| chain.base() != BlockRef::GENESIS);
        }
        let snapshots = manifests.iter().map(Manifest::reference).collect();
        let has_proven_members = !is_byzantine || history.configuration(chain.newest().epoch()) == Some(chain.newest());
        let replica = identity.replica;
        Ok(Salvage {
            disk,
            replica,
            genesis,
            caveats,
            snapshots,
            has_proven_members,
            history,
            fence,
            start,
            chain,
            log,
        })
    }

    /// Returns the last block, which need not be committed in the crash model.
    pub fn head(&self) -> BlockRef {
        self.chain.head()
    }

    /// Returns the timestamp of the last block.
    pub fn log_time(&self) -> LogTime {
        self.chain.log_time()
    }

    /// Returns the snapshot from which [`Salvage::replay`] starts, or `None` if it starts from the genesis.
    pub fn start(&self) -> Option<SnapshotRef> {
        self.start.as_ref().map(Manifest::reference)
    }

    /// Returns the newest members.
    pub fn configuration(&self) -> &Configuration {
        self.chain.newest()
    }

    /// Returns the members before the last change, unless the log proves that the change is committed.
    pub fn previous_configuration(&self) -> Option<&Configuration> {
        let change = self.chain.newest_since();
        let is_open = change > self.chain.base().height && !self.chain.proves(change, self.head().height);
        is_open.then(|| self.chain.configuration_above(change.prev()))
    }

    /// Loads the snapshot and executes every later block. The machine must compile code when it is asked for it, and
    /// the thread must have the stack that the machine requires. Without `scratch`, the state stays in memory.
    ///
    /// # Errors
    /// A file cannot be read, the machine is unavailable, or the state differs from the one that a quorum reported.
    pub fn replay(&self, machine: Arc<dyn StateMachine>, scratch: Option<&Scratch>) -> Result<Executor, SalvageError> {
        let spec =
            MachineSpec { genesis: self.genesis.clone(), machine, chunk_sizes: ChunkSizes::default(), spill: None };
        let mut state = match &self.start {
            Some(manifest) => {
                Loading::with_scratch(manifest, &spec, scratch).finish(&*self.disk).map_err(SalvageError::of)?
            }
            None => scratch.into_iter().fold(spec.initial_state(), Executor::with_scratch),
        };
        let mut parent = self.start.as_ref().map_or(BlockRef::GENESIS, |manifest| manifest.block).hash;
        while let Some(log) = self.log.as_ref().filter(|_| state.applied() < self.head().height) {
            let height = state.applied().next();
            let block = log.block(height).map_err(SalvageError::of)?;
            if block.header().parent != parent || !self.chain.holds(block.reference()) {
                return Err(SalvageError(format!("block {height} does not continue the log")));
            }
            parent = block.hash();
            let commands = block::decode_body(&**block.body()).map_err(SalvageError::of)?;
            state.try_apply(block.header(), parent, &commands).map_err(|error| SalvageError(error.0))?;
            if self.fence.is_some_and(|fence| fence.block == height && fence.digest != state.digest()) {
                return Err(SalvageError(format!("its state after block {height} differs from that of the quorum")));
            }
        }
        Ok(state)
    }
}
