//! The reasons why a replica stops applying blocks, and the stages on the way back.

use lockstep_consensus::Moment;
use lockstep_types::Height;

use super::status::{Cause, DivergenceStatus, StateDoubt};
use super::verdict::Mismatch;
use super::writes::KeySearch;
use crate::fence::Fence;
use crate::snapshots::StateHealth;

/// The reason why a replica does not apply blocks.
#[derive(Debug)]
pub(super) enum Halt {
    /// The state differs from that of another replica.
    Disputed(Dispute),
    /// No snapshot that the log continues from can be read.
    NoState(NoState),
}

/// A disagreement about the result of a block.
#[derive(Debug)]
pub(super) struct Dispute {
    pub mismatch: Mismatch,
    pub subject: Subject,
    /// A quorum disagrees with this replica. Otherwise neither side has a quorum.
    pub fenced: bool,
    pub stage: Stage,
    pub key_search: KeySearch,
}

/// What two replicas disagree on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    /// Their execution digests differ, or this replica is fenced. Matching digests settle the dispute.
    Execution,
    /// Only their snapshots differ, and neither has a quorum. Only an agreed snapshot settles the dispute.
    Snapshot {
        /// A snapshot has differed after the rebuild too.
        differs_again: bool,
    },
}

/// The progress of a dispute. A rebuild passes through the stages in this order, and `Fetching` is the alternative to
/// `Loading`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// More digests may still produce a quorum. A fenced replica skips this stage.
    Waiting { until: Moment },
    /// Snapshots of the suspect state are still on the disk or being written.
    Discarding,
    /// A trusted local snapshot is being loaded.
    Loading,
    /// No local snapshot is suitable, so one is fetched from the peers. A replica that is not fenced keeps its state
    /// meanwhile, because a quorum may still confirm it.
    Fetching { fetch_at: Moment },
    /// The log is being replayed up to the disputed block.
    Replaying,
    /// The replay did not resolve the dispute. One about a snapshot now waits for the next snapshot.
    Replayed,
}

/// The situation of a replica without a state.
#[derive(Debug)]
pub(super) struct NoState {
    /// The replica needs a state at this height or above.
    pub log_base: Height,
    /// The reason why the local snapshots are unusable.
    pub why: String,
    /// The time of the next search for a snapshot to fetch.
    pub fetch_at: Moment,
    /// The time of the next attempt to load a local snapshot. `None` while one is running or they are suspended.
    pub load_at: Option<Moment>,
    /// Microseconds between two such attempts.
    pub load_pause: u64,
    /// The height of the snapshot in the last attempt.
    pub last_loaded: Option<Height>,
}

impl Halt {
    pub fn health(&self) -> StateHealth {
        match *self {
            Halt::NoState(_) => {
                StateHealth { halted: true, fenced: true, needs_snapshot: true, stuck: true, has_no_state: true }
            }
            Halt::Disputed(Dispute { fenced, stage, .. }) => {
                let needs_snapshot = matches!(stage, Stage::Fetching { .. });
                let stuck = fenced && (needs_snapshot || stage == Stage::Replayed);
                StateHealth { halted: true, fenced, needs_snapshot, stuck, has_no_state: false }
            }
        }
    }

    /// Returns whether peers should compare their digests with the local ones. That is not the case for a fenced
    /// replica or during a rebuild.
    pub fn is_comparable(&self) -> bool {
        match self {
            Halt::Disputed(Dispute { fenced: false, stage, .. }) => {
                matches!(stage, Stage::Waiting { .. } | Stage::Replayed | Stage::Fetching { .. })
            }
            Halt::Disputed(_) | Halt::NoState(_) => false,
        }
    }

    /// Returns whether the replica applies blocks and takes snapshots, only to compare those with the peers'.
    pub fn awaits_snapshot(&self) -> bool {
        matches!(
            self,
            Halt::Disputed(Dispute {
                subject: Subject::Snapshot { .. },
                stage: Stage::Replayed | Stage::Fetching { .. },
                ..
            })
        )
    }

    /// The contents of the fence file, if this halt requires one.
    pub fn fence(&self) -> Option<Fence> {
        match *self {
            Halt::Disputed(Dispute { fenced: true, mismatch: Mismatch { block, exact, digest, .. }, .. }) => {
                Some(Fence { block, exact, digest })
            }
            Halt::Disputed(_) | Halt::NoState(_) => None,
        }
    }

    pub fn deadline(&self) -> Option<Moment> {
        match self {
            Halt::NoState(halt) => Some(halt.fetch_at),
            Halt::Disputed(dispute) => match dispute.stage {
                Stage::Waiting { until } => Some(until),
                Stage::Fetching { fetch_at } => Some(fetch_at),
                Stage::Discarding | Stage::Loading | Stage::Replaying | Stage::Replayed => None,
            },
        }
    }

    pub fn status(&self) -> DivergenceStatus {
        match self {
            Halt::NoState(NoState { log_base, why, .. }) => DivergenceStatus {
                state: StateDoubt::Fenced,
                cause: Cause::Unreadable { base: *log_base, why: why.clone() },
            },
            Halt::Disputed(Dispute { mismatch, subject, fenced, stage, key_search }) => {
                let is_first_comparison = *subject == Subject::Snapshot { differs_again: false };
                let state = match (fenced, stage) {
                    (true, Stage::Replayed) => StateDoubt::FencedAgain,
                    (true, _) => StateDoubt::Fenced,
                    (false, Stage::Replayed) if is_first_comparison => StateDoubt::Open,
                    (false, Stage::Replayed | Stage::Fetching { .. }) => StateDoubt::OpenAgain,
                    (false, _) => StateDoubt::Open,
                };
                let Mismatch { block, exact, peer, digest: _ } = *mismatch;
                DivergenceStatus { state, cause: Cause::Differs { block, exact, key: key_search.key(), peer } }
            }
        }
    }
}
