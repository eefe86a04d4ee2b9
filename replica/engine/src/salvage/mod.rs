//! Reads the data directories of replicas without starting them, to recover a service that has lost its quorum.
//!
//! A starting replica refuses a directory that could make it contradict its votes. Nothing votes here, so this module
//! takes whatever state a directory still holds, with the other directories' copies of the pieces that it has lost. It
//! reports a [`Caveat`] if that may be less than the replica had. Opening a log repairs it, so the caller passes
//! [`Disk`]s that keep their writes in memory.

mod certificates;
mod combine;
mod volume;

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_consensus::Chain;
use lockstep_machine::{ChunkSizes, Executor, Scratch, StateMachine};
use lockstep_proof::History;
use lockstep_types::{
    BlockRef, Configuration, Digest, FaultModel, Genesis, Height, LogTime, ReplicaId, SnapshotRef, block,
};
use lockstep_wal::Disk;
use thiserror::Error;

use crate::fence::Fence;
use crate::log::Log;
use crate::snapshot_files::manifest::Manifest;
use crate::snapshot_files::{Loading, MachineSpec, read_chunk};
use combine::{ChunkSources, Combined, combine};
use volume::Volume;

/// The reason why a directory yields no state.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct SalvageError(String);

impl SalvageError {
    /// Keeps only the cause of an error. The rest advises how to restart a replica, often by deleting its data.
    fn of(error: impl ToString) -> Self {
        let message = error.to_string();
        let cause = message.split(';').next().unwrap_or_default();
        SalvageError(cause.to_owned())
    }
}

/// The reason why a directory may lack blocks that its replica acknowledged, or may not yield the agreed state.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Caveat {
    /// The replica retired.
    #[error("its replica retired, because the data is an old copy")]
    Retired,
    /// Another program has written the files.
    #[error("its files are copies, which lack whatever the replica wrote after they were made")]
    Copied,
    /// The replica had not finished its log recovery.
    #[error("its replica was still recovering a damaged log")]
    RecoveringLog,
    /// The replica was fenced.
    #[error("its replica was fenced at block {0}, so the state is computed again from an earlier one")]
    Fenced(Height),
    /// The log has lost its end, or a block that no other directory has.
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
    /// The directory that has each chunk of that snapshot.
    chunk_sources: BTreeMap<Digest, Arc<D>>,
    chain: Chain,
    /// `None` if the chain has no blocks.
    log: Option<Log<D>>,
}

impl<D: Disk> Salvage<D> {
    /// Opens a single directory. See [`Salvage::open_all`].
    ///
    /// # Errors
    /// As for that function.
    pub fn open(disk: Arc<D>) -> Result<Self, SalvageError> {
        Self::open_all(vec![disk]).pop().expect("each directory has a result")
    }

    /// Returns what each directory holds, in the same order. A block or a chunk that one has lost is taken from
    /// another.
    ///
    /// It verifies the logs and the chunks. In the Byzantine model, it also verifies that the voters decided the last
    /// block.
    ///
    /// A directory fails if it belongs to no service, has a newer format, or leads to neither a readable snapshot nor
    /// the start of its log.
    pub fn open_all(disks: Vec<Arc<D>>) -> Vec<Result<Self, SalvageError>> {
        let mut volumes: Vec<Result<Volume<D>, SalvageError>> = disks.into_iter().map(Volume::open).collect();
        let mut chunks = ChunkSources::new();
        let mut all_combined = Vec::new();
        for index in 0..volumes.len() {
            let (before, rest) = volumes.split_at_mut(index);
            let (volume, after) = rest.split_first_mut().expect("the index is below the length");
            let others: Vec<&Volume<D>> = before.iter().chain(after.iter()).flatten().collect();
            let combined = match volume {
                Ok(volume) => combine(volume, &others, &mut chunks),
                Err(error) => Err(error.clone()),
            };
            all_combined.push(combined);
        }

        // Finishing consumes a volume, so it waits until all have taken what they need from each other.
        let pairs = volumes.into_iter().zip(all_combined);
        pairs.map(|(volume, combined)| Self::finish(volume?, combined?, &chunks)).collect()
    }

    /// Chooses the snapshot to start from, and finds the caveats.
    fn finish(volume: Volume<D>, combined: Combined, chunks: &ChunkSources<D>) -> Result<Self, SalvageError> {
        let Volume { disk, replica, genesis, mut caveats, fence, target, manifests, log, lost_end, .. } = volume;
        let Combined { linked, usable, lent_certificates } = combined;
        // A replica that had lost the end of its log has a target without a head.
        let had_lost_end = target.as_ref().is_some_and(|target| !target.names_head());
        if had_lost_end || (target.is_some() && !linked.is_complete()) {
            caveats.push(Caveat::RecoveringLog);
        }
        let mut loss = lost_end;
        if loss.is_none()
            && let Some(missing) = log.missing_block(&linked)
        {
            let head = linked.former_head();
            let reason = format!("it had {head} blocks, but no given volume has an intact copy of block {missing}");
            loss = Some(SalvageError(reason));
        }

        let mut start = usable.iter().rfind(|manifest| linked.holds(manifest.block)).cloned();
        let start_block = start.as_ref().map_or(BlockRef::GENESIS, |manifest| manifest.block);
        let (log, recovered, _) = log.finish(linked, start_block, None).map_err(SalvageError::of)?;
        let mut chain = recovered.chain().clone();
        let mut log = Some(log);
        if let Some(newest) = usable.last()
            && newest.block.rank() > chain.head().rank()
        {
            // The replica stopped while it installed this snapshot.
            loss.get_or_insert(SalvageError::of("its log does not continue a usable state"));
            chain = Chain::above(newest.block, newest.log_time, newest.configuration.clone());
            start = Some(newest.clone());
        }
        match loss {
            Some(loss) if chain.head() == BlockRef::GENESIS => {
                let condition = if fence.is_some() { "from before its replica was fenced" } else { "that is readable" };
                return Err(SalvageError(format!("{loss}, and it has no snapshot {condition}")));
            }
            Some(loss) if chain.head() == chain.base() => {
                caveats.push(Caveat::OnlySnapshot(loss));
                log = None;
            }
            Some(loss) => caveats.push(Caveat::DamagedLog(loss)),
            None => {}
        }

        let is_byzantine = genesis.fault_model == FaultModel::Byzantine;
        let mut history = History::new(&genesis);
        if is_byzantine && let Some(log) = &mut log {
            history = certificates::verify(&genesis, log, &chain, &lent_certificates)?;
            // Certificates cover the blocks, but no snapshot. A complete log is therefore replayed from the genesis.
            if chain.base() == BlockRef::GENESIS {
                start = None;
            }
        }
        let snapshots = manifests.iter().map(Manifest::reference).collect();
        let has_proven_members = !is_byzantine || history.configuration(chain.newest().epoch()) == Some(chain.newest());
        let chunk_sources = start.as_ref().map(|manifest| chunks.of(manifest)).unwrap_or_default();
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
            chunk_sources,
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
                let mut loading = Loading::with_scratch(manifest, &spec, scratch);
                let read = |digest| read_chunk(&*self.chunk_sources[&digest], digest);
                loading.advance_with(&*self.disk, usize::MAX, read).map_err(SalvageError::of)?;
                loading.finish(&*self.disk).map_err(SalvageError::of)?
            }
            None => match scratch {
                Some(scratch) => spec.initial_state().with_scratch(scratch),
                None => spec.initial_state(),
            },
        };
        let Some(log) = &self.log else { return Ok(state) };

        let mut parent = self.start.as_ref().map_or(BlockRef::GENESIS, |manifest| manifest.block).hash;
        while state.applied() < self.head().height {
            let height = state.applied().next();
            let block = log.block(height).map_err(SalvageError::of)?;
            if block.header().parent != parent || !self.chain.holds(block.reference()) {
                return Err(SalvageError(format!("block {height} does not continue the log")));
            }
            let commands = block::decode_body(&**block.body()).map_err(SalvageError::of)?;
            state.try_apply(block.header(), block.hash(), &commands).map_err(|error| SalvageError(error.0))?;
            if self.fence.is_some_and(|fence| fence.block == height && fence.digest != state.digest()) {
                return Err(SalvageError(format!("its state after block {height} differs from that of the quorum")));
            }
            parent = block.hash();
        }
        Ok(state)
    }
}
