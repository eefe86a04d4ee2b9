//! The view of the Byzantine protocol.

use std::collections::BTreeSet;

use lockstep_bft::Replica;
use lockstep_consensus::{Chain, Membership, Moment, RoleName};
use lockstep_types::{BlockRef, Configuration, Epoch, Height, Slot, SnapshotRef, View};

use super::{ConsensusView, Diagnostics};

/// The Byzantine protocol of `lockstep-bft`. Its effects accumulate in the replica, from which the engine takes them.
#[derive(Debug)]
pub struct ByzantineConsensus {
    pub replica: Replica,
    pub offer: Option<SnapshotRef>,
    /// The microseconds after which a pending write counts as hung.
    slow_disk: u64,
}

impl ByzantineConsensus {
    pub fn new(replica: Replica, slow_disk: u64) -> Self {
        ByzantineConsensus { replica, offer: None, slow_disk }
    }
}

impl ConsensusView for ByzantineConsensus {
    fn me(&self) -> Slot {
        self.replica.me()
    }

    fn role(&self) -> RoleName {
        self.replica.role()
    }

    fn leader(&self, _: Moment) -> Option<Slot> {
        self.replica.leader()
    }

    fn chain(&self) -> &Chain {
        self.replica.chain()
    }

    fn committed(&self) -> BlockRef {
        self.replica.chain().head()
    }

    fn durable_height(&self) -> Height {
        self.replica.durable_height()
    }

    fn offered_snapshot(&self) -> Option<SnapshotRef> {
        self.offer
    }

    fn membership(&self) -> Membership<'_> {
        let last_change = self.replica.history().changes_from(Epoch::FIRST).last();
        let changed_at = last_change.map_or(Height::ZERO, |change| change.header.height);
        let height = changed_at.max(self.chain().newest_since());
        // A certificate is final, so no later decision needs the vote of a removed member.
        Membership { configuration: self.config(), height, settled: true }
    }

    fn peers(&self) -> BTreeSet<Slot> {
        self.replica.peers().into_iter().collect()
    }

    fn is_voter(&self, slot: Slot) -> bool {
        self.config().voter(slot).is_some()
    }

    fn is_quorum(&self, slots: &BTreeSet<Slot>) -> bool {
        self.config().is_quorum(slots.iter().copied())
    }

    fn acknowledged(&self, member: Slot, _: Moment) -> Option<(Height, bool)> {
        self.replica.progress(member).map(|(head, _)| (head, true))
    }

    fn config(&self) -> &Configuration {
        self.replica.config()
    }

    fn deadline(&self) -> Moment {
        self.replica.deadline()
    }

    fn accepts(&self, from: Slot, _: Epoch) -> bool {
        from != self.me() && self.config().member(from).is_some()
    }

    fn view(&self) -> View {
        self.committed().view
    }

    fn is_recovering(&self) -> bool {
        self.replica.is_recovering()
    }

    fn is_dispensable(&self) -> bool {
        true
    }

    fn diagnostics(&self, now: Moment) -> Diagnostics {
        let leader = self.replica.leader().filter(|leader| *leader != self.me());
        // A faulty leader could claim any head.
        let head = BlockRef { height: self.replica.network_head(), ..self.committed() };
        let leader_progress = leader.and_then(|leader| self.replica.progress(leader));
        let write_wait = self.replica.oldest_write().map(|since| now.since(since));
        Diagnostics {
            standing: self.replica.standing(),
            leader_contact: leader_progress.map(|(_, heard_at)| (heard_at, head)),
            disk_stall: write_wait.filter(|wait| *wait >= self.slow_disk),
        }
    }
}
