//! How an engine is started: what it may be told, and why it does not.

use std::collections::VecDeque;
use std::sync::Arc;

use lockstep_consensus::{Input, Moment, Options, Replica};
use lockstep_machine::{ChunkSizes, MachineError, StateMachine, by_name};
use lockstep_types::block::HEADER_BYTES_MAX;
use lockstep_types::limits::BLOCK_BYTES_MAX;
use lockstep_types::{BlockRef, ReplicaId};
use lockstep_wal::{Disk, RECORD_OVERHEAD, Writer};
use thiserror::Error;

use super::effects::Promised;
use super::{Debt, Engine, Output};
use crate::damage::Damage;
use crate::divergence::Divergence;
use crate::divergence::fence::{self, Fence, FenceError};
use crate::identity::Identity;
use crate::log::owed::{self, Owed, OwedError, mend};
use crate::log::{Log, LogError, rounds, wal_id};
use crate::requests::Requests;
use crate::scrubbing::Scrubbing;
use crate::sealed;
use crate::snapshots::job::{Origin, SnapshotError};
use crate::snapshots::{SnapshotOptions, Snapshots};
use crate::witness::{Claim, Witnessing};

/// Segments of the log for which snapshots leave room on the disk: so long it goes on if none can be written any more.
const RESERVE_SEGMENTS: u64 = 2;

/// How an engine runs.
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// Times and bounds of the rules.
    pub rules: Options,
    /// Sizes of the log's files. A batch must hold the largest block.
    pub wal: lockstep_wal::Options,
    /// How snapshots are served and announced.
    pub snapshots: SnapshotOptions,
    /// Bytes that the commands of one block take at most, with their lengths: [`BLOCK_BYTES_MAX`]. Less, the same in all
    /// replicas, only where no command comes near it: in simulations, whose segments are small.
    pub block_bytes: usize,
    /// How many blocks are served and applied at once.
    pub portions: Portions,
    /// How snapshots are cut: the same in all replicas.
    pub chunks: ChunkSizes,
    /// Microseconds between two messages to a peer that lacks digests of what was executed here.
    pub compare: u64,
    /// Microseconds between two passes over the files that nobody reads.
    pub scrub_pause: u64,
    /// The code of the state machine; none: the built-in one that the genesis names.
    pub machine: Option<Arc<dyn StateMachine>>,
}

/// Blocks at once, at most.
#[derive(Clone, Copy, Debug)]
pub struct Portions {
    /// In one answer to a peer that lags. At least 1.
    pub serve: usize,
    /// Applied in one poll. At least 1.
    pub apply: usize,
}

impl Default for Portions {
    fn default() -> Self {
        Portions { serve: 1024, apply: 256 }
    }
}

impl Default for EngineOptions {
    fn default() -> Self {
        EngineOptions {
            rules: Options::default(),
            wal: lockstep_wal::Options::default(),
            block_bytes: BLOCK_BYTES_MAX,
            snapshots: SnapshotOptions::default(),
            portions: Portions::default(),
            chunks: ChunkSizes::default(),
            compare: 200_000,
            scrub_pause: 3_600_000_000,
            machine: None,
        }
    }
}

impl EngineOptions {
    /// Whether any block can be written.
    fn check(&self) -> Result<(), StartError> {
        let block = (HEADER_BYTES_MAX + self.block_bytes) as u64 + RECORD_OVERHEAD;
        let batch = self.wal.max_batch_bytes();
        if block > batch {
            let least = lockstep_wal::Options::least_segment_bytes(block);
            return Err(StartError::SegmentBytes { segment: self.wal.segment_bytes, batch, block, least });
        }
        Ok(())
    }
}

/// Why a replica cannot start.
#[derive(Debug, Error)]
pub enum StartError {
    /// It belongs to no service yet.
    #[error("replica {replica} is no member of a service yet")]
    NoMember {
        /// The replica.
        replica: ReplicaId,
    },
    /// The largest block would not fit into a segment of its log.
    #[error(
        "log segments of {segment} bytes hold batches of {batch} bytes, and the largest block takes {block}; \
         choose segments of {least} bytes or more"
    )]
    SegmentBytes {
        /// Bytes of a segment, as asked for.
        segment: u64,
        /// Bytes of records that a batch then has at most.
        batch: u64,
        /// Bytes of the largest block as a record.
        block: u64,
        /// Bytes of the smallest segment that will do.
        least: u64,
    },
    /// Its log refuses.
    #[error(transparent)]
    Log(#[from] LogError),
    /// Its identity cannot be kept, or has retired.
    #[error(transparent)]
    Identity(#[from] crate::identity::IdentityError),
    /// Its state machine refuses.
    #[error(transparent)]
    Machine(#[from] MachineError),
    /// Its fence cannot be read.
    #[error(transparent)]
    Fence(#[from] FenceError),
    /// Its snapshots cannot be looked for.
    #[error(transparent)]
    Snapshots(#[from] SnapshotError),
}

impl<D: Disk> Engine<D> {
    /// Starts from what the disk holds.
    ///
    /// # Errors
    /// Segments too small for the largest block, a genesis that is missing or does not name this replica, a log or a machine
    /// that refuses.
    pub fn start(disk: Arc<D>, identity: &Identity, options: EngineOptions, now: Moment) -> Result<Self, StartError> {
        options.check()?;
        let no_member = StartError::NoMember { replica: identity.replica };
        let Some(genesis) = &identity.genesis else { return Err(no_member) };
        let Some(me) = identity.slot else { return Err(no_member) };
        identity.check_fit()?;
        let machine = options.machine.map_or_else(|| by_name(&genesis.machine), Ok)?;
        let origin = Origin { genesis: genesis.clone(), machine, chunks: options.chunks };
        let fence = Fence::load(&*disk)?;
        let reserve = RESERVE_SEGMENTS * options.wal.segment_bytes;
        let (mut snapshots, mut restored) =
            Snapshots::open(&*disk, &origin, options.snapshots, reserve, fence, identity.logged)?;
        let id = wal_id(genesis, identity.replica);
        let mut owed = Owed::load(&*disk).map_err(LogError::from)?;
        let mut damage = damage_of_small_files(&*disk, identity, fence.is_some(), owed.is_some());
        let mut mend = |error: LogError, owed| {
            damage.extend(error.damage());
            mend(&*disk, &id, error, owed)
        };
        if owed.is_none() {
            Owed::forget_set_aside(&*disk).map_err(LogError::from)?;
        }
        // While a damaged one is let go, there may be none.
        let expected = identity.logged && !owed.as_ref().is_some_and(Owed::is_going);
        if expected && !lockstep_wal::is_begun(&*disk, &id).map_err(LogError::from)? {
            owed = Some(mend(LogError::Gone { replica: identity.replica }, owed)?);
        }
        owed.as_ref().map_or(Ok(()), |owed| owed.go_on(&*disk, &id))?;
        let (mut log, recovered, witness) = loop {
            let (beginnings, newest) = (snapshots.beginnings(), snapshots.newest());
            match Log::open(
                Arc::clone(&disk),
                genesis,
                identity.replica,
                options.wal,
                beginnings,
                newest,
                owed.as_ref(),
            ) {
                Ok(opened) => break opened,
                Err(LogError::Beside { .. }) => restored = snapshots.leave_newest_out(&*disk, owed.is_some())?,
                Err(error) => owed = Some(mend(error, owed)?),
            }
        };
        // Letting go of a damaged end takes identifiers along, so their absence is no new damage.
        damage.extend(log.blemished().filter(|_| owed.is_none()));
        let debt = owed.as_ref().map(|_| Debt::Open);
        owed.map_or(Ok(()), |owed| owed.opened(&*disk)).map_err(LogError::from)?;
        // Blocks can be executed on top of a state only if none of them is gone.
        let base = recovered.chain().base();
        let restored = restored.filter(|executor| executor.applied() >= base.height);
        let stateless = restored.is_none() && base != BlockRef::GENESIS;
        let executor = restored.unwrap_or_else(|| origin.executor());
        let divergence = Divergence::new(identity.boot, options.compare, executor.applied(), executor.digest());
        let offer = snapshots.log_begins_above(base, log.beginning());
        let (election, window, block_bytes) = (options.rules.election, options.rules.window, options.block_bytes);
        let mut core = Replica::start(genesis.service, me, options.rules, recovered, now);
        let unwritten = |source| OwedError::Disk { action: "write", file: rounds::FILE, source };
        log.first_rounds(debt.is_some() || core.is_dispensable())
            .store(&*disk)
            .map_err(unwritten)
            .map_err(LogError::from)?;
        snapshots.complete_inventory(&*disk);
        // Last: from now on it is damage if a file is missing that a start makes.
        identity.note_log(&*disk)?;
        let applied = Input::Applied { height: executor.applied(), digest: executor.digest() };
        let mut effects = vec![core.step(now, applied)];
        effects.push(core.step(now, Input::Offer(offer)));
        let claim = Claim { boot: identity.boot, start: identity.start, holds: log.mark() };
        let jobs = snapshots.begin_verifying(executor.applied()).into_iter().collect();
        let mut engine = Engine {
            core,
            executor,
            snapshots,
            divergence,
            scrubbing: Scrubbing::new(now, options.scrub_pause),
            writer: Some(log.writer()),
            log,
            promised: Promised::default(),
            serve: VecDeque::new(),
            requests: Requests::default(),
            me: identity.replica,
            claim,
            witnessing: Witnessing::new(witness),
            boot: identity.boot,
            out: Output { damage, jobs, ..Output::default() },
            election,
            window,
            block_bytes,
            portions: options.portions,
            debt,
            put_off: false,
        };
        effects.into_iter().for_each(|effects| engine.absorb(effects));
        match fence {
            Some(fence) => engine.start_fenced(now, fence),
            None if stateless => {
                let why = engine.snapshots.why_no_state();
                engine.start_without_state(now, why);
            }
            None => {}
        }
        Ok(engine)
    }

    /// The log's writer, for the thread that commits batches. Taken once.
    pub fn take_writer(&mut self) -> Writer<D> {
        self.writer.take().expect("the writer is taken once")
    }
}

/// What is wrong with the files that have a copy, before any but the identity is written anew.
fn damage_of_small_files(disk: &impl Disk, identity: &Identity, fenced: bool, owes: bool) -> Vec<Damage> {
    let mut damage = identity.damage.clone();
    if identity.logged {
        damage.extend(sealed::damage(disk, rounds::FILE));
    }
    for file in fenced.then_some(fence::FILE).into_iter().chain(owes.then_some(owed::FILE)) {
        damage.extend(sealed::damage_of_transient(disk, file));
    }
    damage
}
