//! The status that a replica reports about itself.

use lockstep_consensus::{RoleName, Standing};
use lockstep_proof::Evidence;
use lockstep_types::{
    Configuration, Digest, Epoch, FeatureLevel, Height, LogTime, NotReadyCode, ReplicaId, Slot, View,
};

use crate::clock::ClockStatus;
use crate::divergence::{DivergenceCounters, DivergenceStatus};
use crate::health::Degradation;
use crate::links::LinkStatus;
use crate::rollback::RollbackStatus;
use crate::scrubbing::ScrubbingCounters;
use crate::snapshots::{SnapshotCounters, SnapshotStatus};
use crate::space::Usage;
use crate::spill::SpillStatus;
use crate::symptoms::Symptoms;

/// The status of a replica at one moment. The heights satisfy `applied <= committed <= head`.
#[derive(Clone, Debug)]
pub struct Status {
    /// The replica's slot.
    pub slot: Slot,
    /// The replica's role in the current view.
    pub role: RoleName,
    /// The current view.
    pub view: View,
    /// The epoch of the newest configuration.
    pub epoch: Epoch,
    /// The leader, if it is this replica or has been heard from recently.
    pub leader: Option<Slot>,
    /// The height of the last block in the log.
    pub head: Height,
    /// The height of the last block that is known to be committed.
    pub committed: Height,
    /// The height of the last applied block.
    pub applied: Height,
    /// The rolling execution digest at `applied`.
    pub digest: Digest,
    /// The leader's head as last reported. Set only on a follower.
    pub leader_head: Option<Height>,
    /// Microseconds since the leader's last message. Set only on a follower.
    pub leader_silent_us: Option<u64>,
    /// The election timeout in microseconds, as adapted to the network.
    pub election_timeout_us: u64,
    /// The links that are up and are being measured.
    pub links: Vec<LinkStatus>,
    /// The members of the newest configuration.
    pub members: Vec<MemberStatus>,
    /// The committed and the newest configuration.
    pub membership: MembershipStatus,
    /// The replica's own membership state.
    pub standing: Standing,
    /// The reason why the replica should not receive requests. `None` if it is ready.
    pub not_ready: Option<String>,
    /// The machine-readable form of `not_ready`. Set exactly when that is.
    pub not_ready_code: Option<NotReadyCode>,
    /// What a copied directory or a rollback has caused.
    pub rollback: RollbackStatus,
    /// The number of pending client requests.
    pub requests: usize,
    /// The bytes of blocks that wait for a log batch.
    pub queued_bytes: usize,
    /// The bytes of the log segments that hold blocks above the log base.
    pub log_bytes: u64,
    /// Statistics of the state machine and its sessions.
    pub machine: lockstep_machine::Stats,
    /// The quota, and the space on this replica's volume.
    pub usage: Usage,
    /// The memory and the files of the state.
    pub spill: SpillStatus,
    /// Signs that the service makes no progress, or that its tables fill up.
    pub symptoms: Symptoms,
    /// A lasting delay that other voters do not have.
    pub degradation: Option<Degradation>,
    /// True if the replica hears its leader, but its own messages do not arrive.
    pub is_leader_unreachable: bool,
    /// The feature level at `applied`.
    pub feature_level: FeatureLevel,
    /// The reason why this replica cannot execute blocks, if it cannot. Unlike `not_ready`, a standby reports it too.
    pub stall: Option<String>,
    /// True while the state may be older than one that clients have seen here. Nothing may be served from it.
    pub is_rebuilding: bool,
    /// True if the replica refuses the requests that need a leader, because it has had none for too long.
    pub is_cut_off: bool,
    /// True if it refuses linearizable reads, because its state will not be current soon.
    pub refuses_reads: bool,
    /// True if its disk does not complete writes. Unlike `not_ready`, a standby reports it too.
    pub has_stalled_disk: bool,
    /// The time that this replica would give to a block or a query.
    pub time: LogTime,
    /// The comparison of the wall clock with the time of the service.
    pub clock: ClockStatus,
    /// The snapshots and the log base.
    pub snapshots: SnapshotStatus,
    /// The current or the most recent divergence. `None` if there has been none since startup.
    pub divergence: Option<DivergenceStatus>,
    /// Divergence counters.
    pub divergences: DivergenceCounters,
    /// Set in the Byzantine model.
    pub byzantine: Option<ByzantineStatus>,
}

/// The part of the status that only the Byzantine model has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ByzantineStatus {
    /// The round of the height that is being decided. It is 0 unless the voters are replacing a leader.
    pub round: u32,
    /// At most one piece of evidence for each member, including removed ones.
    pub evidence: Vec<Evidence>,
    /// The approximate memory of the pending frames and of the messages for later heights.
    pub buffered_bytes: usize,
}

/// The part of the status that is cheap enough to read after every poll.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// The replica's role in the current view.
    pub role: RoleName,
    /// The current view.
    pub view: View,
    /// The height of the last block in the log.
    pub head: Height,
    /// The height of the last block that is known to be committed.
    pub committed: Height,
    /// The height of the last applied block.
    pub applied: Height,
    /// The rolling execution digest at `applied`.
    pub digest: Digest,
    /// Snapshot counters.
    pub snapshots: SnapshotCounters,
    /// Divergence counters.
    pub divergences: DivergenceCounters,
    /// Scrubbing counters.
    pub scrubbing: ScrubbingCounters,
}

/// A member as seen by this replica.
#[derive(Clone, Copy, Debug)]
pub struct MemberStatus {
    /// The member's slot.
    pub slot: Slot,
    /// The member's identity.
    pub replica: ReplicaId,
    /// True for a voter and false for a standby.
    pub votes: bool,
    /// The height that the member has acknowledged. In the crash model, it is set only on the leader.
    pub acknowledged: Option<Height>,
    /// True if `acknowledged` is set and the member has responded recently.
    pub connected: bool,
}

/// The membership of the service as seen by this replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipStatus {
    /// The newest configuration that is known to be committed.
    pub committed: Configuration,
    /// The height of the change that produced `committed`.
    pub height: Height,
    /// True once the log itself proves that the change is committed. Only then may the pod and the volume of a removed
    /// member be deleted, because until then a view change may need its vote (counterexample "early-removal").
    pub settled: bool,
    /// The newest configuration on this replica's chain.
    pub newest: Configuration,
}
