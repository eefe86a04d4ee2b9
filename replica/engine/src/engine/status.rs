//! Read-only queries of an engine: status, progress and readiness.

use lockstep_consensus::{Moment, Standing};
use lockstep_types::{Epoch, Height, NotReadyCode, ReplicaId, SessionId, Slot};
use lockstep_wal::{Disk, TornTail};

use super::Engine;
use crate::client::SessionState;
use crate::consensus::{ConsensusView, Diagnostics};
use crate::divergence::DivergenceStatus;
use crate::health::Bottleneck;
use crate::model::{Crash, Model};
use crate::rollback::{BootReport, PeerRecord, RollbackStatus, Watermark};
use crate::snapshots::SnapshotStatus;
use crate::status::{ByzantineStatus, MemberStatus, MembershipStatus, Progress, Status};

impl<D: Disk> Engine<D> {
    /// Returns the full status of this replica.
    pub fn status(&self, now: Moment) -> Status {
        let Progress { role, view, head, committed, applied, digest, divergences, snapshots: _, scrubbing: _ } =
            self.progress();
        let mut diagnostics = self.model.diagnostics(now);
        if self.is_dismissed {
            diagnostics.standing = Standing::Removed;
        }
        let (not_ready_code, not_ready) = self.not_ready(now, &diagnostics).unzip();
        let (requests, byzantine) = match &self.model {
            Model::Crash(crash) => (crash.requests.pending_count(), None),
            Model::Byzantine(byzantine) => {
                let bft = byzantine.replica();
                let status = ByzantineStatus {
                    round: bft.round(),
                    evidence: bft.evidence().copied().collect(),
                    buffered_bytes: bft.buffered_bytes(),
                };
                (byzantine.waiting(), Some(status))
            }
        };
        let mut symptoms = self.observer.symptoms(now, self.execution.summary().tables);
        if diagnostics.standing == Standing::Removed {
            // The service commits what was pending here, but no longer tells this replica.
            symptoms.stalled_for = None;
        }
        // A replay is expected to take time, and is reported as such.
        let degradation = match self.health.degradation() {
            Some(found) if found.bottleneck == Bottleneck::Execution && self.is_rebuilding() => None,
            degradation => degradation,
        };

        Status {
            slot: self.model.me(),
            role,
            view,
            epoch: self.model.config().epoch(),
            leader: self.leader(now),
            head,
            committed,
            applied,
            digest,
            leader_head: diagnostics.leader_contact.map(|(_, head)| head.height),
            leader_silent_us: diagnostics.leader_contact.map(|(contact, _)| now.since(contact)),
            election_timeout_us: self.election_timeout,
            links: self.links.status(now),
            members: self.members(now),
            membership: self.membership(),
            standing: diagnostics.standing,
            not_ready,
            not_ready_code,
            requests,
            queued_bytes: self.log.queued_bytes(),
            log_bytes: self.log.bytes(),
            machine: self.execution.summary().stats,
            symptoms,
            degradation,
            is_leader_unreachable: self.is_leader_unreachable,
            usage: self.usage(),
            spill: self.spill.status(self.execution.summary()),
            feature_level: self.execution.summary().level,
            stall: self.execution.stall().map(ToString::to_string),
            is_rebuilding: self.is_rebuilding(),
            is_cut_off: matches!(&self.model, Model::Crash(crash) if crash.requests.is_cut_off(now, &crash.consensus)),
            refuses_reads: self.read_refusal().is_some(),
            has_stalled_disk: diagnostics.disk_stall.is_some() || self.has_failed_disk_test,
            time: self.clock.read(now).time,
            clock: self.clock.status(now, self.model.chain().log_time()),
            snapshots: self.snapshot_status(),
            divergence: self.divergence.status(),
            divergences,
            rollback: self.rollback_status(),
            byzantine,
        }
    }

    /// Returns the part of the status that is cheap enough to read after every poll.
    pub fn progress(&self) -> Progress {
        Progress {
            role: self.model.role(),
            view: self.model.view(),
            head: self.model.chain().head().height,
            committed: self.model.committed().height,
            applied: self.execution.applied(),
            digest: self.execution.summary().digest,
            snapshots: self.snapshots.counters(),
            divergences: self.divergence.counters(),
            scrubbing: self.scrubber.counters(),
        }
    }

    /// Returns the leader, if it is this replica or has been heard from within the election timeout.
    pub fn leader(&self, now: Moment) -> Option<Slot> {
        self.model.leader(now)
    }

    /// Returns the current or the most recent divergence, or `None` if there has been none since startup.
    pub fn divergence(&self) -> Option<DivergenceStatus> {
        self.divergence.status()
    }

    /// Returns whether the state may be older than one that clients have seen at this replica's address.
    pub fn is_rebuilding(&self) -> bool {
        self.execution.is_rebuilding()
    }

    /// Returns the applied state for reads that need not be linearizable. Returns `None` while a task has the state, or
    /// it is suspect or being rebuilt. Call it after a poll, which compares the digests of the new blocks.
    pub fn state(&self) -> Option<&lockstep_machine::Executor> {
        let executor = self.execution.executor()?;
        if self.divergence.is_halted() || self.is_rebuilding() {
            return None;
        }
        Some(executor)
    }

    /// Returns whether a task has the state.
    pub fn is_executing(&self) -> bool {
        self.execution.is_busy()
    }

    /// Looks up a session in the applied state.
    pub fn session(&self, session: SessionId) -> SessionState {
        let Some(state) = self.execution.executor() else { return SessionState::Unknown };
        if state.applied() < session.height || self.divergence.is_halted() {
            return SessionState::Unknown;
        }
        match state.session_nonce(session) {
            Some(nonce) => SessionState::Open(nonce),
            None => SessionState::Ended,
        }
    }

    /// Returns the membership of the service.
    pub fn membership(&self) -> MembershipStatus {
        let membership = self.model.membership();
        MembershipStatus {
            committed: membership.configuration.clone(),
            height: membership.height,
            settled: membership.settled,
            newest: self.model.config().clone(),
        }
    }

    /// Returns the committed epoch, the newest epoch, and whether the committed change is settled. This is a cheap way
    /// to detect a change in [`Engine::membership`].
    pub fn epochs(&self) -> (Epoch, Epoch, bool) {
        let membership = self.model.membership();
        (membership.configuration.epoch(), self.model.config().epoch(), membership.settled)
    }

    /// Returns the unsynced batch that startup truncated from the end of the log, if there was one.
    pub fn torn_tail(&self) -> Option<TornTail> {
        self.log.torn_tail()
    }

    /// Returns whether startup has taken the state from a checkpoint.
    pub fn has_resumed(&self) -> bool {
        self.spill.checkpoints.was_opened
    }

    /// Returns whether this replica still lacks blocks that it acknowledged before its log was damaged.
    pub fn is_recovering(&self) -> bool {
        self.model.is_recovering()
    }

    /// Returns the boot report that this replica presents to its peers. It does not change while the process runs.
    pub fn boot_report(&self) -> BootReport {
        self.boot_report
    }

    /// Returns the watermark of this replica's log, including the batch in flight.
    pub fn watermark(&self) -> Watermark {
        self.log.watermark()
    }

    /// Returns this replica's rollback detection record for another replica.
    pub fn peer_record(&self, replica: ReplicaId) -> Option<PeerRecord> {
        self.model.rollback()?.records().get(replica)
    }

    /// Returns what a copied directory or a rollback has caused on this replica.
    pub fn rollback_status(&self) -> RollbackStatus {
        match &self.model {
            Model::Crash(crash) => crash.rollback_status(),
            Model::Byzantine(_) => RollbackStatus::default(),
        }
    }

    /// Notes whether anything waits for a commit.
    pub(super) fn observe_progress(&mut self, now: Moment) {
        let committed = self.model.committed().height;
        let (is_waiting, held_since) = match &self.model {
            // Byzantine voters wait for a slow state machine.
            Model::Byzantine(byzantine) => (byzantine.replica().awaits_decision() && !self.execution.is_busy(), None),
            Model::Crash(Crash { consensus, requests, .. }) => {
                // A halted leader proposes nothing, so its requests never reach the log.
                let is_halted_leader = self.divergence.is_halted() && consensus.is_leader();
                let is_waiting = is_halted_leader || consensus.chain().head().height > committed;
                // Held requests are not in the log, and the leader's own blocks keep committing meanwhile.
                let held_since = if requests.has_queued_commands() { self.space.held_since() } else { None };
                (is_waiting, held_since)
            }
        };
        self.observer.poll(now, committed, is_waiting, held_since);
    }

    fn snapshot_status(&self) -> SnapshotStatus {
        let status = self.snapshots.status(self.model.log_base());
        SnapshotStatus {
            last_error: status.last_error.or_else(|| self.scrubber.describe_log_damage(&self.log)),
            ..status
        }
    }

    fn members(&self, now: Moment) -> Vec<MemberStatus> {
        let config = self.model.config();
        let status = |(slot, replica)| {
            let progress = self.model.acknowledged(slot, now);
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

    /// Returns why this replica should not receive client requests, or `None` if it is ready. A ready replica is a
    /// healthy voter that either leads an established view or closely follows a live leader.
    ///
    /// Tools print the text after the name of the replica.
    fn not_ready(&self, now: Moment, diagnostics: &Diagnostics) -> Option<(NotReadyCode, String)> {
        let reason = |code, text: &str| Some((code, text.to_owned()));
        match diagnostics.standing {
            Standing::Voter => {}
            Standing::Standby => {
                return reason(NotReadyCode::Standby, "is a standby: it replicates the log but does not vote");
            }
            Standing::Joining => {
                return reason(NotReadyCode::Joining, "is joining and has not yet fetched the change that added it");
            }
            Standing::Removed => return reason(NotReadyCode::Removed, "was permanently removed from the service"),
        }
        if let Some(reason) = self.rollback_status().not_ready() {
            return Some(reason);
        }
        if self.divergence.is_halted() {
            return self.divergence.status().map(|status| (NotReadyCode::Diverged, status.to_string()));
        }
        if let Some(stall) = self.execution.stall() {
            return Some((NotReadyCode::ExecutionStalled, format!("cannot execute requests: {stall}")));
        }
        if self.model.is_recovering() {
            return Some((NotReadyCode::RecoveringLog, self.describe_log_recovery()));
        }
        // Such a replica still applies what the others commit, so it looks healthy. But a write that needs its
        // acknowledgement would block.
        if let Some(stall) = diagnostics.disk_stall {
            let text = format!("its disk has not finished a write for {} s", stall / 1_000_000);
            return Some((NotReadyCode::DiskStalled, text));
        }
        if self.has_failed_disk_test {
            return reason(NotReadyCode::DiskStalled, "its disk has failed a test write, or has not finished it");
        }

        if self.model.is_leader() {
            let view = self.model.view();
            if self.model.committed().view != view {
                let text = format!("leads view {view}, whose first block is not committed yet");
                return Some((NotReadyCode::ViewStarting, text));
            }
        } else {
            if self.leader(now).is_none() {
                return reason(NotReadyCode::NoLeader, "has not heard from a leader recently");
            }
            if self.is_leader_unreachable {
                return reason(NotReadyCode::NoLeader, "hears the leader, but cannot reach it");
            }
            let leader_head = diagnostics.leader_contact.map_or(Height::ZERO, |(_, head)| head.height);
            let lag = leader_head.above(self.execution.applied());
            if lag > self.ready_lag_max() || self.lag.is_lasting() {
                return Some((NotReadyCode::Lagging, format!("lags {lag} blocks behind the leader")));
            }
        }

        if self.is_rebuilding() {
            let wait = if self.execution.lacks_floor() { ", and waits for a quorum to confirm how far" } else { "" };
            return Some((NotReadyCode::Lagging, format!("is rebuilding its state{wait}")));
        }
        if let Some(degradation) = self.health.obstacle() {
            return Some((NotReadyCode::Lagging, degradation.to_string()));
        }
        None
    }

    /// Says what a replica in log recovery is waiting for.
    fn describe_log_recovery(&self) -> String {
        if let Some(height) = self.block_repair.not_found() {
            return format!("its log was damaged, and no running replica has an intact copy of block {height}");
        }
        if self.is_byzantine() {
            let text = "does not vote until the others have decided a block without it, because its log was damaged or \
                        rolled back, or because another process uses its key";
            return text.to_owned();
        }
        let until = if self.model.view().is_nobodys() {
            "a quorum of the other replicas has started a new view"
        } else {
            "it has fetched the blocks that it had acknowledged"
        };
        format!("its log was damaged, and it does not vote until {until}")
    }
}
