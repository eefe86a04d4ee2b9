//! [`ReplicaStatus`], the typed form of [`v1::StatusResponse`], and its conversions.
//!
//! A replica builds the status. The operator, the command line and tests read it.

use core::fmt;
use core::time::Duration;

use bytes::Bytes;
use lockstep_types::{Configuration, Digest, Epoch, Genesis, Height, ReplicaId, ServiceId, Slot, View};

use crate::convert::{self, WireError};
use crate::v1;

/// A replica's report on itself and on its service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The replica's identity, generated when its data directory is created.
    pub replica: ReplicaId,
    /// The service's identity. `None` before bootstrap.
    pub service: Option<ServiceId>,
    /// The release that the replica runs.
    pub version: String,
    /// The boot count: how often this identity has started, from 1.
    pub boot: u64,
    /// The replica's role in its current view.
    pub role: Role,
    /// The current view. [`View::ZERO`] before bootstrap.
    pub view: View,
    /// The replica's slot (its member number). `None` if it is not a member yet.
    pub slot: Option<Slot>,
    /// The epoch of the replica's configuration. `None` before bootstrap.
    pub epoch: Option<Epoch>,
    /// The leader, if the replica knows one.
    pub leader: Option<ReplicaId>,
    /// The height of the last block in the log.
    pub head: Height,
    /// The highest height known to be committed. At most `head`.
    pub committed: Height,
    /// The highest height that has been executed. At most `committed`.
    pub applied: Height,
    /// The last head that the leader reported.
    pub leader_head: Option<Height>,
    /// The time since the last message from the leader.
    pub leader_heard: Option<Duration>,
    /// A human-readable reason why the replica is not ready, or `None` if it is ready. A ready replica is a voter in
    /// the current epoch, has caught up and has recently heard from the leader.
    pub not_ready: Option<String>,
    /// The genesis with which the service was bootstrapped.
    pub genesis: Option<Genesis>,
    /// The members of the newest known configuration, ordered by slot.
    pub members: Vec<MemberStatus>,
    /// The rolling execution digest at `applied`.
    pub digest: Option<Digest>,
    /// The name of the state machine. Empty before bootstrap.
    pub state_machine: String,
    /// The time since the process started.
    pub uptime: Duration,
    /// The committed membership. `None` before bootstrap.
    pub membership: Option<Membership>,
    /// The state of the replica's snapshots. The default before bootstrap.
    pub snapshots: SnapshotsStatus,
    /// The reason why the replica retired: its data was rolled back, so its peers ignore it permanently.
    pub retired: Option<String>,
    /// The latest divergence. `None` unless one has been suspected since the process started.
    pub divergence: Option<Divergence>,
}

impl ReplicaStatus {
    /// Returns the status of a replica of this release that has not been bootstrapped yet.
    pub fn unborn(replica: ReplicaId, boot: u64) -> Self {
        ReplicaStatus {
            replica,
            service: None,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            boot,
            role: Role::None,
            view: View::ZERO,
            slot: None,
            epoch: None,
            leader: None,
            head: Height::ZERO,
            committed: Height::ZERO,
            applied: Height::ZERO,
            leader_head: None,
            leader_heard: None,
            not_ready: Some("has no genesis yet".to_owned()),
            genesis: None,
            members: Vec::new(),
            digest: None,
            state_machine: String::new(),
            uptime: Duration::ZERO,
            membership: None,
            snapshots: SnapshotsStatus::default(),
            retired: None,
            divergence: None,
        }
    }

    /// Returns true if the replica is ready to serve clients.
    pub fn is_ready(&self) -> bool {
        self.not_ready.is_none()
    }

    /// Returns the number of blocks that the leader has and this replica has not applied, or 0 if no leader has been
    /// heard from.
    pub fn lag(&self) -> u64 {
        self.leader_head.map_or(0, |head| head.above(self.applied))
    }
}

/// A current or past problem with a replica's state: it differs from that of other replicas, or it is unreadable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// The current stage.
    pub doubt: StateDoubt,
    /// The first block known to have been executed differently. For an unreadable state, the log base.
    pub block: Height,
    /// True if the states were equal at the previous block, so that `block` is exactly where they diverged.
    pub exact: bool,
    /// The first key that the block wrote differently. `None` if it is not known or if only replies differ.
    pub key: Option<Bytes>,
    /// A replica whose state differs. `None` if the problem is an unreadable state.
    pub witness: Option<Slot>,
    /// A human-readable summary, phrased to follow the replica's name.
    pub text: String,
}

/// The stage of a suspected divergence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StateDoubt {
    /// Resolved: the state matches that of a quorum again.
    Over,
    /// States differ and neither side has a quorum. The replica applies no blocks and answers no requests.
    Open,
    /// Like [`Open`](Self::Open), and executing the block again gave the same result.
    OpenAgain,
    /// A quorum has a different state, or the state is unreadable. The replica is rebuilding it.
    Fenced,
    /// Like [`Fenced`](Self::Fenced), and the rebuilt state differs too: the state machine is not deterministic on this
    /// replica.
    FencedAgain,
}

impl From<StateDoubt> for v1::StateDoubt {
    fn from(doubt: StateDoubt) -> Self {
        match doubt {
            StateDoubt::Over => v1::StateDoubt::DoubtOver,
            StateDoubt::Open => v1::StateDoubt::DoubtOpen,
            StateDoubt::OpenAgain => v1::StateDoubt::DoubtOpenAgain,
            StateDoubt::Fenced => v1::StateDoubt::DoubtFenced,
            StateDoubt::FencedAgain => v1::StateDoubt::DoubtFencedAgain,
        }
    }
}

impl From<Divergence> for v1::Divergence {
    fn from(divergence: Divergence) -> Self {
        v1::Divergence {
            doubt: v1::StateDoubt::from(divergence.doubt).into(),
            block: divergence.block.get(),
            exact: divergence.exact,
            key: divergence.key,
            witness_slot: divergence.witness.map(Slot::get),
            text: divergence.text,
        }
    }
}

impl TryFrom<v1::Divergence> for Divergence {
    type Error = WireError;

    fn try_from(divergence: v1::Divergence) -> Result<Self, WireError> {
        let unknown = WireError::Unknown { field: "divergence.doubt", value: divergence.doubt };
        Ok(Divergence {
            doubt: match v1::StateDoubt::try_from(divergence.doubt).map_err(|_| unknown)? {
                v1::StateDoubt::DoubtOver => StateDoubt::Over,
                v1::StateDoubt::DoubtOpen => StateDoubt::Open,
                v1::StateDoubt::DoubtOpenAgain => StateDoubt::OpenAgain,
                v1::StateDoubt::DoubtFenced => StateDoubt::Fenced,
                v1::StateDoubt::DoubtFencedAgain => StateDoubt::FencedAgain,
            },
            block: Height::new(divergence.block),
            exact: divergence.exact,
            key: divergence.key,
            witness: divergence.witness_slot.map(Slot::new),
            text: divergence.text,
        })
    }
}

/// A replica's role in its current view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// Not bootstrapped yet, or not a member.
    None,
    /// Follows a leader.
    Follower,
    /// Has voted for a view change and is waiting for the next view.
    Candidate,
    /// Leads the view.
    Leader,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Role::None => "none",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
        })
    }
}

/// A member, as seen by the reporting replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's identity.
    pub replica: ReplicaId,
    /// The member's slot.
    pub slot: Slot,
    /// The height that the member has acknowledged. Reported by the leader only; otherwise zero.
    pub acknowledged: Height,
    /// True if the member responded recently. Reported by the leader only.
    pub connected: bool,
    /// True for a voter, false for a standby.
    pub votes: bool,
}

/// The members of the service, as known to one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The newest configuration known to be committed.
    pub configuration: Configuration,
    /// The height of the change that produced the configuration.
    pub height: Height,
    /// True once the change is committed and provable from the log. A member that it removed is then not needed any
    /// more, and its pod and volume may be deleted.
    pub settled: bool,
}

impl From<Membership> for v1::Membership {
    fn from(membership: Membership) -> Self {
        v1::Membership {
            configuration: Bytes::from(membership.configuration.encode()),
            height: membership.height.get(),
            settled: membership.settled,
        }
    }
}

impl TryFrom<v1::Membership> for Membership {
    type Error = WireError;

    fn try_from(membership: v1::Membership) -> Result<Self, WireError> {
        let configuration = Configuration::decode(membership.configuration)
            .map_err(|error| WireError::Decode { field: "membership.configuration", error })?;
        Ok(Membership { configuration, height: Height::new(membership.height), settled: membership.settled })
    }
}

/// The state of one replica's snapshots. The counters start at 0 with its process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotsStatus {
    /// The height of the newest snapshot on disk.
    pub newest: Option<Height>,
    /// The height of the newest snapshot that a quorum holds identically, as learned since the process started. At most
    /// `newest`.
    pub agreed: Option<Height>,
    /// The log base: the log holds the blocks above this height. Zero if it has never been compacted.
    pub log_begins_above: Height,
    /// The snapshot being fetched from peers, if any.
    pub fetching: Option<SnapshotFetch>,
    /// The error that prevented the last snapshot from being taken or fetched. `None` after a success.
    pub trouble: Option<String>,
    /// Snapshots written.
    pub taken: u64,
    /// Snapshot points skipped because of a disk error or because the previous snapshot was still being written.
    pub left_out: u64,
    /// Snapshots fetched from peers and installed.
    pub installed: u64,
    /// Failed attempts to fetch a snapshot.
    pub install_failures: u64,
    /// Chunks served to peers.
    pub chunks_served: u64,
}

/// The progress of a snapshot that is being fetched from peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotFetch {
    /// The snapshot's height.
    pub height: Height,
    /// The number of chunks already on disk.
    pub chunks: u64,
    /// The total number of chunks. 0 until the manifest has arrived.
    pub of: u64,
}

impl From<Role> for v1::Role {
    fn from(role: Role) -> Self {
        match role {
            Role::None => v1::Role::None,
            Role::Follower => v1::Role::Follower,
            Role::Candidate => v1::Role::Candidate,
            Role::Leader => v1::Role::Leader,
        }
    }
}

impl From<v1::Role> for Role {
    fn from(role: v1::Role) -> Self {
        match role {
            v1::Role::None => Role::None,
            v1::Role::Follower => Role::Follower,
            v1::Role::Candidate => Role::Candidate,
            v1::Role::Leader => Role::Leader,
        }
    }
}

impl From<ReplicaStatus> for v1::StatusResponse {
    fn from(status: ReplicaStatus) -> Self {
        v1::StatusResponse {
            byzantine: None,
            tls: None,
            restore: None,
            warnings: Vec::new(),
            time_ms: None,
            replica_id: convert::id_bytes(status.replica.as_bytes()),
            service_id: status.service.map(|id| convert::id_bytes(id.as_bytes())).unwrap_or_default(),
            version: status.version,
            boot: status.boot,
            role: v1::Role::from(status.role).into(),
            view_round: status.view.round,
            view_leader_slot: status.view.leader.get(),
            slot: status.slot.map_or(0, Slot::get),
            epoch: status.epoch.map_or(0, Epoch::get),
            leader_id: status.leader.map(|id| convert::id_bytes(id.as_bytes())).unwrap_or_default(),
            head: status.head.get(),
            committed: status.committed.get(),
            applied: status.applied.get(),
            leader_head: status.leader_head.map_or(0, Height::get),
            leader_heard_ms: status.leader_heard.map(millis),
            ready: status.not_ready.is_none(),
            not_ready_reason: status.not_ready.unwrap_or_default(),
            genesis: status.genesis.map(|genesis| Bytes::from(genesis.encode())).unwrap_or_default(),
            members: status.members.into_iter().map(v1::Member::from).collect(),
            digest: status.digest.map(|digest| convert::digest_bytes(&digest)).unwrap_or_default(),
            state_machine: status.state_machine,
            uptime_ms: millis(status.uptime),
            membership: status.membership.map(v1::Membership::from),
            snapshots: Some(status.snapshots.into()),
            retired: status.retired.unwrap_or_default(),
            not_ready_code: v1::NotReadyCode::Unspecified.into(),
            machine: None,
            usage: None,
            connections: None,
            corruption: None,
            timer_failure: None,
            outbox: Default::default(),
            site: None,
            divergence: status.divergence.map(v1::Divergence::from),
        }
    }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Decodes a field in which 0 stands for an absent number.
fn nonzero<T: Default + PartialEq>(number: T) -> Option<T> {
    if number == T::default() { None } else { Some(number) }
}

/// Decodes a field in which an empty text stands for an absent one.
fn nonempty(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}

impl TryFrom<v1::StatusResponse> for ReplicaStatus {
    type Error = WireError;

    fn try_from(status: v1::StatusResponse) -> Result<Self, WireError> {
        let role = v1::Role::try_from(status.role)
            .map_err(|_| WireError::Unknown { field: "role", value: status.role })?
            .into();
        let genesis = if status.genesis.is_empty() {
            None
        } else {
            let decoded = Genesis::decode(status.genesis);
            Some(decoded.map_err(|error| WireError::Decode { field: "genesis", error })?)
        };
        let not_ready = match (status.ready, status.not_ready_reason) {
            (true, _) => None,
            (false, reason) if reason.is_empty() => Some("no reason given".to_owned()),
            (false, reason) => Some(reason),
        };
        Ok(ReplicaStatus {
            replica: convert::replica_id("replica_id", &status.replica_id)?,
            service: convert::service_id("service_id", &status.service_id)?,
            version: status.version,
            boot: status.boot,
            role,
            view: View::new(status.view_round, Slot::new(status.view_leader_slot)),
            slot: nonzero(status.slot).map(Slot::new),
            epoch: nonzero(status.epoch).map(Epoch::new),
            leader: convert::optional_replica_id("leader_id", &status.leader_id)?,
            head: Height::new(status.head),
            committed: Height::new(status.committed),
            applied: Height::new(status.applied),
            leader_head: nonzero(status.leader_head).map(Height::new),
            leader_heard: status.leader_heard_ms.map(Duration::from_millis),
            not_ready,
            genesis,
            members: status.members.into_iter().map(MemberStatus::try_from).collect::<Result<_, _>>()?,
            digest: if status.digest.is_empty() { None } else { Some(convert::digest("digest", &status.digest)?) },
            state_machine: status.state_machine,
            uptime: Duration::from_millis(status.uptime_ms),
            membership: status.membership.map(Membership::try_from).transpose()?,
            snapshots: status.snapshots.map(SnapshotsStatus::from).unwrap_or_default(),
            retired: nonempty(status.retired),
            divergence: status.divergence.map(Divergence::try_from).transpose()?,
        })
    }
}

impl From<SnapshotsStatus> for v1::SnapshotsStatus {
    fn from(status: SnapshotsStatus) -> Self {
        v1::SnapshotsStatus {
            height: status.newest.map_or(0, Height::get),
            agreed_height: status.agreed.map_or(0, Height::get),
            log_begins_above: status.log_begins_above.get(),
            fetching: status.fetching.map(|fetch| v1::SnapshotFetch {
                height: fetch.height.get(),
                chunks: fetch.chunks,
                of: fetch.of,
            }),
            trouble: status.trouble.unwrap_or_default(),
            taken: status.taken,
            left_out: status.left_out,
            installed: status.installed,
            install_failures: status.install_failures,
            chunks_served: status.chunks_served,
        }
    }
}

impl From<v1::SnapshotsStatus> for SnapshotsStatus {
    fn from(status: v1::SnapshotsStatus) -> Self {
        SnapshotsStatus {
            newest: nonzero(status.height).map(Height::new),
            agreed: nonzero(status.agreed_height).map(Height::new),
            log_begins_above: Height::new(status.log_begins_above),
            fetching: status.fetching.map(|fetch| SnapshotFetch {
                height: Height::new(fetch.height),
                chunks: fetch.chunks,
                of: fetch.of,
            }),
            trouble: nonempty(status.trouble),
            taken: status.taken,
            left_out: status.left_out,
            installed: status.installed,
            install_failures: status.install_failures,
            chunks_served: status.chunks_served,
        }
    }
}

impl From<MemberStatus> for v1::Member {
    fn from(member: MemberStatus) -> Self {
        v1::Member {
            replica_id: convert::id_bytes(member.replica.as_bytes()),
            slot: member.slot.get(),
            acknowledged: member.acknowledged.get(),
            connected: member.connected,
            standby: !member.votes,
        }
    }
}

impl TryFrom<v1::Member> for MemberStatus {
    type Error = WireError;

    fn try_from(member: v1::Member) -> Result<Self, WireError> {
        Ok(MemberStatus {
            replica: convert::replica_id("member.replica_id", &member.replica_id)?,
            slot: Slot::new(member.slot),
            acknowledged: Height::new(member.acknowledged),
            connected: member.connected,
            votes: !member.standby,
        })
    }
}
