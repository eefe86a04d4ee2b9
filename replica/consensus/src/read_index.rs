//! Linearizable reads without a log write. This is Raft's ReadIndex (thesis §6.4; `docs/internals/protocol.md#reads`).
//!
//! A leader cannot simply read its own state, because a newer leader may have committed writes without its knowledge.
//! It therefore notes its committed height, starts a round of heartbeats, and waits for a quorum to reply. The host
//! serves the read once it has applied that height. One round confirms all reads that were waiting when it started.
//!
//! Three conditions make this safe:
//!
//! - The leader's no-op is committed, so its commit pointer covers everything that earlier leaders committed.
//! - The round started after the read arrived. A delayed reply to an earlier round proves nothing
//!   (counterexample "stale-read").
//! - A voter replies only while it is in the leader's view, so a quorum of replies rules out a newer leader.

use crate::effects::{Effects, Moment, ReadId, ReadOutcome};
use crate::leader::LeaderState;
use crate::planted::inject;
use crate::replica::{Replica, Role};

impl Replica {
    pub(crate) fn read(&mut self, _now: Moment, id: ReadId, out: &mut Effects) {
        match &mut self.role {
            Role::Leader(leader) if !self.fenced => {
                leader.reads_waiting.push_back(id);
                self.start_read_round(out);
            }
            Role::Leader(_) | Role::Follower(_) | Role::Candidate(_) => out.reads.push((id, ReadOutcome::NotLeader)),
        }
    }

    /// Starts a heartbeat round for the waiting reads. If a round is in progress, they wait and share the next one.
    pub(crate) fn start_read_round(&mut self, out: &mut Effects) {
        self.begin_round(false, out);
    }

    /// Returns the time at which the waiting reads start a round beside those in progress, if the quorum is distant.
    pub(crate) fn overlap_deadline(&self, leader: &LeaderState) -> Moment {
        let Some(pause) = self.timing.read_pause else { return Moment::NEVER };
        if leader.reads_waiting.is_empty() || leader.reads_in_round.is_empty() {
            return Moment::NEVER;
        }
        leader.overlapped_at.plus(pause)
    }

    pub(crate) fn tick_reads(&mut self, now: Moment, out: &mut Effects) {
        let Role::Leader(leader) = &self.role else { return };
        let is_due = now >= self.overlap_deadline(leader);
        if is_due && let Role::Leader(leader) = &mut self.role {
            leader.overlapped_at = now;
            self.begin_round(true, out);
        }
    }

    fn begin_round(&mut self, may_overlap: bool, out: &mut Effects) {
        let ready = self.no_op_committed();
        inject!(planted!("read-before-no-op"), ready = true);
        let height = self.committed.height;
        let Role::Leader(leader) = &mut self.role else { return };
        let must_wait = !leader.reads_in_round.is_empty() && !may_overlap;
        if !ready || leader.reads_waiting.is_empty() || must_wait {
            return;
        }
        // Only replies to the heartbeats sent below may confirm these reads.
        let round = leader.round + 1;
        inject!(planted!("read-old-round"), round = leader.round);
        let reads = core::mem::take(&mut leader.reads_waiting);
        leader.reads_in_round.extend(reads.into_iter().map(|id| (round, id, height)));
        self.heartbeat(out);
        // A single voter is its own quorum and receives no replies.
        self.confirm_reads(out);
    }

    /// Completes the reads whose round a quorum of each active configuration has confirmed.
    pub(crate) fn confirm_reads(&mut self, out: &mut Effects) {
        let Role::Leader(leader) = &self.role else { return };
        let confirmed = self.reached(|slot| {
            if slot == self.me { Some(leader.round) } else { leader.progress.get(&slot).map(|progress| progress.round) }
        });
        inject!(planted!("read-unconfirmed"), confirmed = u64::MAX);
        let Role::Leader(leader) = &mut self.role else { return };
        while let Some((_, id, height)) = leader.reads_in_round.pop_front_if(|(round, _, _)| *round <= confirmed) {
            out.reads.push((id, ReadOutcome::At(height)));
        }
        self.start_read_round(out);
    }

    /// Fails all pending reads. Called when the replica stops leading.
    pub(crate) fn fail_reads(&mut self, out: &mut Effects) {
        let Role::Leader(leader) = &mut self.role else { return };
        let in_round = leader.reads_in_round.drain(..).map(|(_, id, _)| id);
        let pending = in_round.chain(leader.reads_waiting.drain(..));
        out.reads.extend(pending.map(|id| (id, ReadOutcome::NotLeader)));
    }
}
