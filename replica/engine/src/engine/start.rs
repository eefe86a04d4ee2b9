//! Starts an engine from the data directory.
//!
//! Startup opens the checkpoint of a sizeable state, or else loads the newest readable snapshot while it opens
//! the log. It gives the recovered chain to consensus.
//!
//! Most damage does not stop it. A log that has lost blocks starts log recovery, and a replica without a usable
//! snapshot starts fenced. Either fetches what it lacks from its peers.
//!
//! Without a checkpoint, the whole log is verified before the replica votes, including the part that the snapshot
//! covers. The chain, the fallback to the older snapshot and the Byzantine notes all come from that part. It is cheaper
//! to read than the snapshot, and a second thread does so. With a checkpoint, [indexes](crate::log::index) stand in for
//! the segments that it covers.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use lockstep_consensus::Moment;
use lockstep_machine::{Executor, MachineError, by_name};
use lockstep_types::block::HEADER_BYTES_MAX;
use lockstep_types::{BlockRef, Digest, FaultModel, ReplicaId};
use lockstep_wal::{Disk, RECORD_OVERHEAD};
use thiserror::Error;

use super::lost_state::Shortcut;
use super::open_log::{LogOpener, OpenedLog};
use super::{Engine, EngineOptions};
use crate::block_repair::BlockRepair;
use crate::clock::Clock;
use crate::consensus::{ByzantineConsensus, ConsensusView, CrashConsensus};
use crate::divergence::{DisputeNote, Divergence};
use crate::execution::Execution;
use crate::features::Features;
use crate::fence::{Fence, FenceError};
use crate::health::Health;
use crate::identity::{Identity, IdentityError};
use crate::lag::Lag;
use crate::links::Links;
use crate::log::index::Indexer;
use crate::log::recovery::RecoveryError;
use crate::log::{BaseKind, LogError, reservation};
use crate::model::{Byzantine, Crash, Model, Notice};
use crate::output::OutputBuffer;
use crate::receipts::Receipts;
use crate::recovery::LogRecovery;
use crate::requests::Requests;
use crate::rollback::{BootReport, RollbackDetector};
use crate::scrubbing::Scrubber;
use crate::snapshot_files::manifest::is_chunk;
use crate::snapshot_files::{MachineSpec, SnapshotError, packs, with_context};
use crate::snapshots::Snapshots;
use crate::space::Space;
use crate::spill::Spill;
use crate::spill::checkpoint::{self, Checkpoints};
use crate::symptoms::Observer;

/// Snapshots leave this fraction of a segment free for the small files that the log depends on. They may use the rest
/// of the disk's reserve, because only a snapshot can free the log.
const SMALL_FILES_DIVISOR: u64 = 256;

/// The reason why an engine cannot start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The replica has no genesis or no slot.
    #[error("replica {replica} is not a member of a service yet")]
    NotMember {
        /// The replica.
        replica: ReplicaId,
    },
    /// The service is Byzantine, and the replica does not have the key that its id names.
    #[error(
        "replica {replica} belongs to a Byzantine service, but it was started without its key; \
         start it with --fault-model byzantine, or give it an empty directory so that it joins as a new replica"
    )]
    NoKey {
        /// The replica.
        replica: ReplicaId,
    },
    /// The largest block would not fit into a log segment.
    #[error(
        "log segments of {segment} bytes hold batches of {batch} bytes, and the largest block takes {block}; \
         choose segments of {least} bytes or more"
    )]
    SegmentBytes {
        /// The configured segment size.
        segment: u64,
        /// The maximum size of a batch's records at that segment size.
        batch: u64,
        /// The size of the largest block as a log record.
        block: u64,
        /// The smallest sufficient segment size.
        least: u64,
    },
    /// The log cannot be opened.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The identity cannot be written, or it is retired.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The state machine is not available.
    #[error(transparent)]
    Machine(#[from] MachineError),
    /// The fence file cannot be read.
    #[error(transparent)]
    Fence(#[from] FenceError),
    /// The snapshots cannot be listed, or a newer release wrote them.
    #[error(transparent)]
    Snapshots(#[from] SnapshotError),
}

impl<D: Disk> Engine<D> {
    /// Starts an engine from the contents of `disk`.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(disk: Arc<D>, identity: &Identity, options: EngineOptions, now: Moment) -> Result<Self, StartError> {
        check_segment_size(&options)?;
        let (Some(genesis), Some(me)) = (&identity.genesis, identity.slot) else {
            return Err(StartError::NotMember { replica: identity.replica });
        };
        identity.check_not_retired()?;
        let bft_options = bft_options(&options);
        // Only a Byzantine replica keeps a signer, so its presence selects the model below.
        let own_signer = options.signer.filter(|signer| signer.public_key().replica_id() == identity.replica);
        let signer = match genesis.fault_model {
            FaultModel::Byzantine => Some(own_signer.ok_or(StartError::NoKey { replica: identity.replica })?),
            _ => None,
        };

        // Find the files of the state.
        let machine = match options.machine {
            Some(machine) => machine,
            None => by_name(&genesis.machine)?,
        };
        let fence = Fence::load(&*disk)?;
        let reserve = options.wal.segment_bytes / SMALL_FILES_DIVISOR;
        let listed = with_context("list", "the data directory", disk.list())?;
        // The chunks may be millions, and only the snapshots need their names.
        let files = BTreeSet::from_iter(listed.iter().filter(|file| !is_chunk(file)).cloned());
        let (volume, packs) = packs::open(&disk, &files, options.spill.sizes, reserve);
        let spill = Some((Arc::clone(&volume), options.spill));
        let spec = MachineSpec { genesis: genesis.clone(), machine, chunk_sizes: options.chunks, spill };
        let mut snapshots =
            Snapshots::open(&*disk, &listed, spec, options.snapshots, reserve, fence, identity.has_log)?;
        let is_fenced = fence.is_some();
        let (checkpoint, checkpoint_damage) = match checkpoint::open(&*disk, &files, &snapshots, &volume) {
            // The checkpoint of a fenced replica may hold the very state that a quorum has disagreed with.
            Ok(opened) => (opened.filter(|_| !is_fenced), None),
            Err(damage) => (None, Some(damage)),
        };

        // Open the log. The state comes from the checkpoint if the log confirms its block, and else from a snapshot.
        let checkpoint_block = checkpoint.as_ref().map(|(block, _)| *block);
        let opener =
            LogOpener { disk: &disk, identity, genesis, options: options.wal, is_fenced, checkpoint: checkpoint_block };
        let open_log = |snapshots: &mut _| opener.open(snapshots).map_err(StartError::from);
        let mut resumed = None;
        let try_resume = |log: &mut OpenedLog<D>| {
            // Only committed blocks are applied.
            resumed = checkpoint.filter(|(block, _)| log.recovered.committed(*block)).map(|(_, state)| state);
            resumed.is_some()
        };
        let (loaded, OpenedLog { mut log, recovered, peer_records, is_recovering, mut damage }) =
            snapshots.load_while_opening_log(&*disk, open_log, checkpoint_block.is_some(), try_resume)?;
        if let Some(found) = checkpoint_damage {
            damage.push(found);
        }
        let has_file = files.contains(checkpoint::FILE);
        let checkpoints =
            Checkpoints::new(options.checkpoint_interval, options.chunks, reserve, has_file, resumed.as_ref());
        let loaded_height = loaded.as_ref().map(Executor::applied);
        let state = loaded.or(resumed);

        // A state is usable only if the log still holds every block above it.
        let base = recovered.chain().base();
        let state = state.filter(|executor| executor.applied() >= base.height);
        let has_state = state.is_some() || base == BlockRef::GENESIS;
        let executor = state.unwrap_or_else(|| snapshots.spec().initial_state());
        let offer = snapshots.on_log_opened(base, log.base_kind());

        // Start consensus on the recovered chain.
        let election_timeout = options.consensus.election;
        let window = options.consensus.window;
        let boot_report = BootReport { boot: identity.boot, nonce: identity.start, at_boot: log.watermark() };
        let mut model = match signer {
            Some(signer) => {
                let chain = recovered.chain().clone();
                let receipts = Receipts::new(genesis.service, Arc::clone(&signer), chain.head().height);
                let replica =
                    lockstep_bft::Replica::start(genesis, me, signer, bft_options, chain, log.take_notes(), now);
                let consensus = ByzantineConsensus::new(replica, options.consensus.slow_disk);
                Model::Byzantine(Byzantine::new(consensus, receipts, boot_report))
            }
            None => Model::Crash(Crash::new(
                CrashConsensus::start(genesis.service, me, options.consensus.clone(), recovered, now),
                Requests::new(identity.boot, options.block_bytes, election_timeout),
                RollbackDetector::new(identity.replica, boot_report, peer_records),
                window,
                options.announces_commits,
            )),
        };

        snapshots.add_missing_checksums(&*disk, &listed)?;
        // A replica that has lost blocks may not know the current members.
        let is_dispensable = if is_recovering { log.was_dispensable() } else { model.is_dispensable() };
        let reservation = log.initial_reservation(is_dispensable);
        reservation.store(&*disk).map_err(|source| {
            LogError::from(RecoveryError::Disk { action: "write", file: reservation::FILE, source })
        })?;
        snapshots.complete_inventory(&*disk);
        if let Model::Crash(crash) = &mut model
            && let Some(repaired) = crash.examine_directory(&*disk, &listed, genesis, &log)
        {
            damage.push(repaired);
        }
        // This write comes last. From now on, the absence of any file that startup creates counts as damage.
        identity.record_log_created(&*disk)?;

        let mut out = OutputBuffer::new(model.config().epoch());
        out.report_damage(damage);
        // Each start begins to read the chunks at a different digest, so that frequent restarts leave none unread.
        let first_chunk = Digest::of(&identity.boot.to_le_bytes());
        snapshots.verify_sample(first_chunk, loaded_height, &mut out);
        let divergence = Divergence::new(identity.boot, options.digest_interval, election_timeout, &executor);
        let skipped_sizes = log.block_sizes(snapshots.newest_block().height, executor.applied());
        snapshots.on_blocks_skipped(skipped_sizes, &executor);
        let execution = Execution::new(now, executor, options.read_threads, disk.allows_threads());
        let mut engine = Engine {
            snapshots,
            divergence,
            scrubber: Scrubber::new(now, options.scrub_pause, first_chunk, &mut log),
            indexer: Indexer::new(&files, &log),
            block_repair: BlockRepair::default(),
            shortcut: Shortcut::default(),
            recovery: LogRecovery::new(is_recovering),
            model,
            boot_report,
            writer: Some(log.writer()),
            log,
            observer: Observer::new(now, election_timeout),
            space: Space::new(options.wal.segment_bytes, execution.summary()),
            execution,
            spill: Spill::new(volume, options.spill, packs, checkpoints),
            clock: Clock::default(),
            links: Links::new(options.consensus),
            features: Features::new(options.permitted_level),
            out,
            to_serve: VecDeque::new(),
            apply_deferred: false,
            snapshots_unchecked: false,
            is_fenced: false,
            refuses_reads: false,
            lag: Lag::default(),
            health: Health::new(),
            is_leader_unreachable: false,
            has_failed_disk_test: false,
            disk_wait: None,
            is_dismissed: false,
            limits: options.batch_limits,
            election_timeout,
            window,
        };

        // Tell consensus what the start has found, and take up a divergence that an earlier process has left.
        if engine.log.base_kind() == BaseKind::Unreferenced {
            engine.notify(now, Notice::BaseUnlogged);
        }
        engine.find_extra_snapshots();
        engine.step_applied(now);
        engine.notify(now, Notice::Offer(offer));
        let action = match fence {
            Some(fence) => Some(engine.divergence.start_fenced(now, fence, me)),
            None if has_state => None,
            None => Some(engine.divergence.start_without_state(now, base.height, engine.snapshots.why_no_state())),
        };
        engine.perform(now, action);
        if let Some(note) = DisputeNote::load(&*disk) {
            engine.divergence.continue_dispute(now, note);
        }
        Ok(engine)
    }
}

/// Derives the options of Byzantine consensus. Every replica sends heartbeats there, so they are half as frequent.
fn bft_options(options: &EngineOptions) -> lockstep_bft::Options {
    let EngineOptions { ref consensus, block_bytes, permitted_level, .. } = *options;
    let heartbeat = consensus.heartbeat.saturating_mul(2).min(consensus.election / 4);
    lockstep_bft::Options { heartbeat, timeout: consensus.election, block_bytes, permitted_level }
}

/// Checks that the largest block fits into one log batch.
fn check_segment_size(options: &EngineOptions) -> Result<(), StartError> {
    let block = (HEADER_BYTES_MAX + options.block_bytes) as u64 + RECORD_OVERHEAD;
    let batch = options.wal.max_batch_bytes();
    if block > batch {
        let least = lockstep_wal::Options::min_segment_bytes(block);
        return Err(StartError::SegmentBytes { segment: options.wal.segment_bytes, batch, block, least });
    }
    Ok(())
}
