//! What a replica says of itself.

use lockstep_consensus::{Moment, RoleName, Standing};
use lockstep_types::{Configuration, Digest, Epoch, Height, NotReadyCode, ReplicaId, Slot, View};
use lockstep_wal::Disk;

use crate::divergence::{DivergenceCounters, DivergenceStatus};
use crate::engine::Engine;
use crate::scrubbing::ScrubbingCounters;
use crate::snapshots::{SnapshotCounters, SnapshotStatus};

/// What a replica is and knows, at one moment.
#[derive(Clone, Debug)]
pub struct Status {
    /// Its slot.
    pub slot: Slot,
    /// Its role in the current view.
    pub role: RoleName,
    /// The current view.
    pub view: View,
    /// The configuration in force.
    pub epoch: Epoch,
    /// The leader, if it was heard recently.
    pub leader: Option<Slot>,
    /// applied ≤ committed ≤ head.
    pub head: Height,
    /// What is known to be committed.
    pub committed: Height,
    /// What is applied.
    pub applied: Height,
    /// The rolling execution digest at `applied`.
    pub digest: Digest,
    /// The leader's head as last heard; none on the leader.
    pub leader_head: Option<Height>,
    /// Microseconds since the leader was heard; none on the leader.
    pub leader_silent_us: Option<u64>,
    /// All members of the newest configuration.
    pub members: Vec<MemberStatus>,
    /// Who belongs to the service.
    pub membership: MembershipStatus,
    /// What this replica is in it.
    pub standing: Standing,
    /// Why it should get no requests.
    pub not_ready: Option<String>,
    /// The machine-readable form of `not_ready`. Set exactly when that is.
    pub not_ready_code: Option<NotReadyCode>,
    /// Client requests that are held.
    pub requests: usize,
    /// Bytes of blocks that wait for the disk.
    pub queued_bytes: usize,
    /// Bytes of the log's segments, from the first block that counts to the last.
    pub log_bytes: u64,
    /// The state machine and its sessions.
    pub machine: lockstep_machine::Stats,
    /// Snapshots, and where the log begins.
    pub snapshots: SnapshotStatus,
    /// Whether the state is that of the others; none: no difference was found since the start.
    pub divergence: Option<DivergenceStatus>,
    /// Counters of that.
    pub divergences: DivergenceCounters,
}

/// What is had for nothing, for those who look after every step. The names are those of [`Status`].
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "as there")]
pub struct Progress {
    pub role: RoleName,
    pub view: View,
    pub head: Height,
    pub committed: Height,
    pub applied: Height,
    pub digest: Digest,
    pub snapshots: SnapshotCounters,
    pub divergences: DivergenceCounters,
    pub scrubbing: ScrubbingCounters,
}

/// A member as this replica knows it.
#[derive(Clone, Copy, Debug)]
pub struct MemberStatus {
    /// Its slot.
    pub slot: Slot,
    /// Its identity.
    pub replica: ReplicaId,
    /// It votes; else it is a standby.
    pub votes: bool,
    /// On the leader: what it acknowledged.
    pub acknowledged: Option<Height>,
    /// On the leader: it answered recently.
    pub connected: bool,
}

/// Who belongs to the service, as this replica knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipStatus {
    /// The newest configuration known to be committed.
    pub committed: Configuration,
    /// The height of the change that brought it.
    pub height: Height,
    /// Who left with that change is needed no more: pod and volume may go (schedule L5).
    pub settled: bool,
    /// The newest configuration on the own chain.
    pub newest: Configuration,
}

impl<D: Disk> Engine<D> {
    /// What this replica is and knows.
    pub fn status(&self, now: Moment) -> Status {
        let Progress { role, view, head, committed, applied, digest, divergences, snapshots: _, scrubbing: _ } =
            self.progress();
        let leader_heard = self.core.leader_heard();
        let (not_ready_code, not_ready) = self.not_ready(now).unzip();
        Status {
            slot: self.core.me(),
            role,
            view,
            epoch: self.core.config().epoch(),
            leader: self.leader(now),
            head,
            committed,
            applied,
            digest,
            leader_head: leader_heard.map(|(_, head)| head.height),
            leader_silent_us: leader_heard.map(|(heard, _)| now.since(heard)),
            members: self.members(now),
            membership: self.membership(),
            standing: self.core.standing(),
            not_ready,
            not_ready_code,
            requests: self.requests.open(),
            queued_bytes: self.log.queued_bytes(),
            log_bytes: self.log.bytes(),
            machine: self.executor.stats(),
            snapshots: self.snapshot_status(),
            divergence: self.divergence.status(),
            divergences,
        }
    }

    /// How far it is.
    pub fn progress(&self) -> Progress {
        Progress {
            role: self.core.role(),
            view: self.core.view(),
            head: self.core.head().height,
            committed: self.core.committed().height,
            applied: self.executor.applied(),
            digest: self.executor.digest(),
            snapshots: self.snapshots.counters(),
            divergences: self.divergence.counters(),
            scrubbing: self.scrubbing.counters,
        }
    }

    /// Whether the state is that of the others; none: no difference was found since the start.
    pub fn divergence(&self) -> Option<DivergenceStatus> {
        self.divergence.status()
    }

    fn snapshot_status(&self) -> SnapshotStatus {
        let status = self.snapshots.status(self.core.chain().base().height);
        let trouble = status.trouble.or_else(|| self.scrubbing.trouble(self.log.full_segments().start));
        SnapshotStatus { trouble, ..status }
    }

    fn members(&self, now: Moment) -> Vec<MemberStatus> {
        let config = self.core.config();
        let status = |(slot, replica)| {
            let progress = self.core.acknowledged(slot, now);
            MemberStatus {
                slot,
                replica,
                votes: config.voter(slot).is_some(),
                acknowledged: progress.map(|(height, _)| height),
                connected: progress.is_some_and(|(_, connected)| connected),
            }
        };
        config.members().map(status).collect()
    }

    /// The newest committed and the newest known configuration, and whether the first is settled: changes whenever
    /// [`Engine::membership`] does.
    pub fn epochs(&self) -> (Epoch, Epoch, bool) {
        let membership = self.core.membership();
        (membership.configuration.epoch(), self.core.config().epoch(), membership.settled)
    }

    /// Who belongs to the service.
    pub fn membership(&self) -> MembershipStatus {
        let membership = self.core.membership();
        MembershipStatus {
            committed: membership.configuration.clone(),
            height: membership.height,
            settled: membership.settled,
            newest: self.core.config().clone(),
        }
    }

    /// Why this replica should get no requests; none if it should: a voter, caught up within a window, that leads or has
    /// heard its leader recently (DESIGN §8).
    fn not_ready(&self, now: Moment) -> Option<(NotReadyCode, String)> {
        let applied = self.executor.applied();
        match self.core.standing() {
            Standing::Voter => {}
            Standing::Standby => {
                return Some((NotReadyCode::Standby, "is a standby: it gets every request and has no vote".to_owned()));
            }
            Standing::Joining => {
                return Some((NotReadyCode::Joining, "catches up before it knows its place".to_owned()));
            }
            Standing::Removed => {
                return Some((NotReadyCode::Removed, "was removed from the service and never returns".to_owned()));
            }
        }
        if self.divergence.is_halted() {
            return self.divergence.status().map(|status| (NotReadyCode::Diverged, status.to_string()));
        }
        if self.owes() {
            let until = match self.core.view().is_nobodys() {
                true => "a quorum of the others has begun a new view",
                false => "it has again from the others what it had acknowledged",
            };
            return Some((
                NotReadyCode::RecoveringLog,
                format!("its log was damaged, and it votes for nobody until {until}"),
            ));
        }
        // It executes what others have on their disks, and looks well; but a write that needs its vote waits.
        if let Some(waits) = self.core.disk_hangs_for(now) {
            return Some((
                NotReadyCode::DiskStalled,
                format!("its disk has not finished a write for {} s", waits / 1_000_000),
            ));
        }
        if self.core.role() == RoleName::Leader {
            let proved = self.core.committed().view == self.core.view();
            return (!proved).then(|| {
                (
                    NotReadyCode::ViewStarting,
                    format!("leads view {}, whose first block is not committed yet", self.core.view()),
                )
            });
        }
        if self.leader(now).is_none() {
            return Some((NotReadyCode::NoLeader, "has heard no leader recently".to_owned()));
        }
        let head = self.core.leader_heard().map_or(Height::ZERO, |(_, head)| head.height);
        let lag = head.above(applied);
        (lag > 2 * self.window).then(|| (NotReadyCode::Lagging, format!("lags {lag} blocks behind the leader")))
    }
}
