//! The view of the crash-tolerant protocol.

use std::collections::BTreeSet;

use lockstep_consensus::{Chain, Effects, Input, Membership, Moment, Options, Recovered, Replica, RoleName, Timing};
use lockstep_types::{BlockRef, Epoch, Height, ServiceId, Slot, SnapshotRef, View};

use super::{ConsensusView, Diagnostics};
use crate::rollback::{CopyCheck, HeadReport};

/// The crash-tolerant protocol of `lockstep-consensus`.
#[derive(Debug)]
pub struct CrashConsensus {
    replica: Replica,
    election_timeout: u64,
    /// Set while this replica must not count toward a quorum, because its data directory is a copy.
    copy_check: Option<CopyCheck>,
}

impl CrashConsensus {
    pub fn start(service: ServiceId, me: Slot, options: Options, recovered: Recovered, now: Moment) -> Self {
        let election_timeout = options.election;
        CrashConsensus {
            replica: Replica::start(service, me, options, recovered, now),
            election_timeout,
            copy_check: None,
        }
    }

    pub fn set_timing(&mut self, timing: Timing) {
        self.election_timeout = timing.election;
        self.replica.set_timing(timing);
    }

    /// Returns whether an [`Input::Propose`] would produce a block now.
    pub fn can_propose(&self) -> bool {
        self.replica.can_propose()
    }

    /// The newest view change vote received from `member`: the view, and the last block that it had acknowledged.
    pub fn last_vote(&self, member: Slot) -> Option<(View, BlockRef)> {
        self.replica.last_vote(member)
    }

    /// Processes one input. Inputs must arrive in the order in which they happened, and `now` must never decrease.
    #[inline]
    pub fn step(&mut self, now: Moment, input: Input) -> Effects {
        let Some(check) = &mut self.copy_check else { return self.replica.step(now, input) };
        let report = HeadReport::of(&input);
        let mut effects = self.replica.step(now, input);
        // Consensus rejects the reply to another pre-vote, which an earlier process may have sent.
        if let Some(report) = report
            && effects.rejected.is_none()
        {
            check.on_head(report);
        }
        CopyCheck::withhold(&mut effects);
        effects
    }

    pub(crate) fn copy_check(&self) -> Option<&CopyCheck> {
        self.copy_check.as_ref()
    }

    pub(crate) fn copy_check_mut(&mut self) -> Option<&mut CopyCheck> {
        self.copy_check.as_mut()
    }

    /// Keeps this replica out of all quorums. This must precede the first step.
    pub(crate) fn start_copy_check(&mut self) {
        self.copy_check = Some(CopyCheck::new(self.replica.suspend()));
    }

    /// Returns the input with which this replica counts again. `voted` is the result of [`CopyCheck::conclude`].
    pub(crate) fn end_copy_check(&mut self, voted: View) -> Input {
        let target = self.log_recovery_target();
        self.copy_check = None;
        Input::Resume { target, voted }
    }

    /// The rank that the log must reach again after it was damaged.
    fn log_recovery_target(&self) -> Option<(View, Height)> {
        match &self.copy_check {
            Some(check) => check.recovery_target.filter(|target| self.chain().head().rank() < *target),
            None => self.replica.recovery_target(),
        }
    }
}

impl ConsensusView for CrashConsensus {
    fn me(&self) -> Slot {
        self.replica.me()
    }

    fn role(&self) -> RoleName {
        self.replica.role()
    }

    #[inline]
    fn leader(&self, now: Moment) -> Option<Slot> {
        match self.replica.leader_heard() {
            Some((contact, _)) if now.since(contact) > self.election_timeout => None,
            Some(_) | None => self.replica.leader(),
        }
    }

    fn chain(&self) -> &Chain {
        self.replica.chain()
    }

    fn committed(&self) -> BlockRef {
        self.replica.committed()
    }

    fn durable_height(&self) -> Height {
        self.replica.durable_height()
    }

    fn offered_snapshot(&self) -> Option<SnapshotRef> {
        self.replica.offered()
    }

    fn membership(&self) -> Membership<'_> {
        self.replica.membership()
    }

    fn peers(&self) -> BTreeSet<Slot> {
        self.replica.peers()
    }

    fn is_voter(&self, slot: Slot) -> bool {
        self.replica.is_active_voter(slot)
    }

    fn is_quorum(&self, slots: &BTreeSet<Slot>) -> bool {
        self.replica.is_quorum(slots)
    }

    fn acknowledged(&self, member: Slot, now: Moment) -> Option<(Height, bool)> {
        self.replica.acknowledged(member, now)
    }

    fn deadline(&self) -> Moment {
        self.replica.deadline()
    }

    fn accepts(&self, from: Slot, epoch: Epoch) -> bool {
        self.replica.accepts_from(from, epoch)
    }

    fn view(&self) -> View {
        self.replica.view()
    }

    fn is_recovering(&self) -> bool {
        self.log_recovery_target().is_some()
    }

    fn is_dispensable(&self) -> bool {
        self.replica.is_dispensable()
    }

    fn diagnostics(&self, now: Moment) -> Diagnostics {
        Diagnostics {
            standing: self.replica.standing(),
            leader_contact: self.replica.leader_heard(),
            disk_stall: self.replica.disk_hangs_for(now),
        }
    }
}
