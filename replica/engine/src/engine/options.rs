//! The configuration of an engine.

use std::sync::Arc;

use lockstep_machine::{ChunkSizes, SpillOptions, StateMachine};
use lockstep_proof::Signer;
use lockstep_types::FeatureLevel;
use lockstep_types::limits::BLOCK_BYTES_MAX;

use crate::snapshots::SnapshotOptions;

/// A restart repeats about this much execution, and what has followed while the checkpoint was being written.
const CHECKPOINT_INTERVAL: u64 = 2_000_000;

/// The configuration of an engine.
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// The timeouts and limits of consensus.
    pub consensus: lockstep_consensus::Options,
    /// The sizes of the log's files. A batch must be able to hold the largest block.
    pub wal: lockstep_wal::Options,
    /// The rates at which snapshots are served and announced.
    pub snapshots: SnapshotOptions,
    /// The maximum size of a block's commands, including their length prefixes. It must be the same on all replicas.
    /// Only simulations, whose segments and commands are small, set it below [`BLOCK_BYTES_MAX`].
    pub block_bytes: usize,
    /// The number of blocks that are served or applied at a time.
    pub batch_limits: BatchLimits,
    /// The sizes of snapshot chunks. They must be the same on all replicas.
    pub chunks: ChunkSizes,
    /// The memory of the state.
    pub spill: SpillOptions,
    /// Microseconds of execution after which a state that has spilled gets a new checkpoint.
    pub checkpoint_interval: u64,
    /// Microseconds between two digest messages to a peer.
    pub digest_interval: u64,
    /// Microseconds between two scrubbing passes.
    pub scrub_pause: u64,
    /// Whether a leader tells its followers at once when its last block has committed. Otherwise they learn it with the
    /// next heartbeat, which is too late for clients that wait for a follower's state.
    pub announces_commits: bool,
    /// The number of tasks of reads that may run at a time, if the memory allows.
    pub read_threads: usize,
    /// The highest feature level to which this replica lets the service rise.
    pub permitted_level: FeatureLevel,
    /// The state machine. `None` selects the built-in machine that the genesis names.
    pub machine: Option<Arc<dyn StateMachine>>,
    /// The replica's [key](crate::key). The Byzantine model needs it.
    pub signer: Option<Arc<dyn Signer>>,
}

impl Default for EngineOptions {
    fn default() -> Self {
        EngineOptions {
            consensus: lockstep_consensus::Options::default(),
            wal: lockstep_wal::Options::default(),
            block_bytes: BLOCK_BYTES_MAX,
            snapshots: SnapshotOptions::default(),
            batch_limits: BatchLimits::default(),
            chunks: ChunkSizes::default(),
            spill: SpillOptions::within(None),
            checkpoint_interval: CHECKPOINT_INTERVAL,
            digest_interval: 200_000,
            scrub_pause: 3_600_000_000,
            announces_commits: false,
            read_threads: 2,
            permitted_level: FeatureLevel::LATEST,
            machine: None,
            signer: None,
        }
    }
}

/// Limits on the number of blocks that are processed at a time.
#[derive(Clone, Copy, Debug)]
pub struct BatchLimits {
    /// The maximum number of blocks in one reply to a lagging peer. At least 1.
    pub serve: usize,
    /// The maximum number of blocks applied in one task. At least 1.
    pub apply: usize,
}

impl Default for BatchLimits {
    fn default() -> Self {
        BatchLimits { serve: 1024, apply: 256 }
    }
}
