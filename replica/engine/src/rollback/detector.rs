//! The rollback detection component: observes peers, gossips records, and decides which members to ignore.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_consensus::Moment;
use lockstep_types::{ReplicaId, Slot};

use super::lost_blocks::Doubt;
use super::{BootId, BootReport, PeerRecord, PeerRecords, Rank, Rollback, Watermark};
use crate::consensus::{ConsensusView, CrashConsensus};

/// Microseconds between two gossip rounds, if the records have changed.
const GOSSIP_INTERVAL: u64 = 1_000_000;
/// Microseconds after which unchanged records are sent again, in case a message was lost.
const GOSSIP_REPEAT: u64 = 5 * GOSSIP_INTERVAL;
/// Microseconds between two samples of the peers' acknowledgements and votes. It is short because a leader drops the
/// acknowledgements when it steps down.
const OBSERVE_INTERVAL: u64 = 50_000;

/// Records to send to peers.
pub(crate) struct Gossip {
    pub recipients: BTreeSet<Slot>,
    pub records: Vec<(ReplicaId, PeerRecord)>,
}

/// The rollback detection component.
#[derive(Debug)]
pub(crate) struct RollbackDetector {
    me: ReplicaId,
    own_report: BootReport,
    /// The evidence that this replica's own data was rolled back.
    own_rollback: Option<Rollback>,
    records: PeerRecords,
    /// The last admitted boot report of each peer. Messages from the peer come from that process.
    admitted: BTreeMap<ReplicaId, BootReport>,
    /// The members whose admitted process has since been rejected or superseded.
    distrusted: BTreeSet<Slot>,
    /// The members whose last boot report this process has refused.
    refused: BTreeMap<ReplicaId, BootId>,
    /// The blocks that are in doubt because of the rollbacks that this process has learned of.
    doubt: Option<Doubt>,
    observe_at: Moment,
    gossip_at: Moment,
    /// The records in the last gossip round, and its time.
    last_gossip: Vec<(ReplicaId, PeerRecord)>,
    last_gossip_at: Moment,
}

impl RollbackDetector {
    pub fn new(me: ReplicaId, own_report: BootReport, records: PeerRecords) -> Self {
        RollbackDetector {
            me,
            own_report,
            own_rollback: None,
            records,
            admitted: BTreeMap::new(),
            distrusted: BTreeSet::new(),
            refused: BTreeMap::new(),
            doubt: None,
            observe_at: Moment::default(),
            gossip_at: Moment::default(),
            last_gossip: Vec::new(),
            last_gossip_at: Moment::default(),
        }
    }

    #[inline]
    pub fn own_rollback(&self) -> Option<Rollback> {
        self.own_rollback
    }

    pub fn records(&self) -> &PeerRecords {
        &self.records
    }

    /// Returns whether all messages from this member must be ignored.
    pub fn distrusts(&self, slot: Slot) -> bool {
        self.distrusted.contains(&slot)
    }

    #[inline]
    pub fn doubt(&self) -> Option<Doubt> {
        self.doubt
    }

    /// Returns the members whose newest process is known to be rolled back.
    pub fn rolled_back(&self, consensus: &CrashConsensus) -> BTreeSet<Slot> {
        let is_rolled_back = |replica: &ReplicaId| {
            let is_rejected = |record: PeerRecord| record.rejected.is_some_and(|(boot, _)| boot >= record.report.boot);
            self.refused.contains_key(replica) || self.records.get(*replica).is_some_and(is_rejected)
        };
        other_members(consensus).filter(|(_, replica)| is_rolled_back(replica)).map(|(slot, _)| slot).collect()
    }

    pub fn deadline(&self) -> Moment {
        self.gossip_at
    }

    /// Checks a peer's boot report. Also returns the newly distrusted members, whose votes consensus must discard.
    pub fn admit(
        &mut self,
        now: Moment,
        replica: ReplicaId,
        report: BootReport,
        consensus: &CrashConsensus,
    ) -> (Result<(), Rollback>, Vec<Slot>) {
        self.observe(now, consensus);
        let was_rejected = self.records.get(replica).is_some_and(|record| record.rejects(report));
        let admitted = self.records.admit(replica, report);
        if admitted.is_ok() {
            self.admitted.insert(replica, report);
            self.refused.remove(&replica);
        } else if is_member(replica, consensus) {
            let previously_refused = self.refused.insert(replica, report.id());
            let was_refused = previously_refused == Some(report.id());
            // A rolled-back process presents its report on every connection. Only the first one adds to the doubt.
            if !was_rejected && !was_refused {
                self.add_doubt(report.at_boot.rank, consensus);
            }
        }
        // The peer may have been cut off from all gossip, and other replicas may have admitted it without these
        // records.
        self.gossip_soon(now);
        (admitted, self.update_distrusted(now, consensus))
    }

    /// Merges a peer's records and checks the one about this replica against `own_watermark`. Returns the newly
    /// distrusted members, whose votes consensus must discard.
    #[must_use]
    pub fn on_gossip(
        &mut self,
        now: Moment,
        records: Vec<(ReplicaId, PeerRecord)>,
        own_watermark: Watermark,
        consensus: &CrashConsensus,
    ) -> Vec<Slot> {
        // Local observations go first. They may refute a boot that the sender trusts. They also give a new member a
        // record of its admitted boot before the sender can report an earlier one.
        self.observe(now, consensus);
        for (replica, record) in records {
            if replica == self.me {
                let own = PeerRecord::new(self.own_report, own_watermark);
                self.own_rollback = self.own_rollback.or(own.rollback_shown_by(&record));
            } else if is_member(replica, consensus) {
                self.merge_gossip(replica, record, consensus);
            }
        }
        self.update_distrusted(now, consensus)
    }

    /// Merges a peer's record of a member, and notes a rollback that is new to this replica.
    fn merge_gossip(&mut self, replica: ReplicaId, record: PeerRecord, consensus: &CrashConsensus) {
        let before = self.records.get(replica);
        self.records.merge(replica, record);
        let rejected = self.records.get(replica).and_then(|merged| merged.rejected);
        if rejected == before.and_then(|before| before.rejected) {
            return;
        }
        // A record names only the id of a rejected boot, so what that boot had may be unknown.
        let mut reports = before.into_iter().chain([record]).map(|record| record.report);
        let report = reports.find(|report| Some(report.id()) == rejected);
        let still_held = report.map(|report| report.at_boot.rank).unwrap_or_default();
        self.add_doubt(still_held, consensus);
    }

    /// Records that a member has lost what it had acknowledged `above` this rank.
    fn add_doubt(&mut self, above: Rank, consensus: &CrashConsensus) {
        // No election can replace the blocks of an earlier doubt once they are committed.
        let above = match self.doubt {
            Some(earlier) if earlier.upto > consensus.committed().rank() => earlier.above.min(above),
            _ => above,
        };
        self.doubt = Some(Doubt { above, upto: consensus.chain().head().rank() });
    }

    /// Observes the peers and returns gossip if it is due. The gossip includes this replica's `durable` watermark,
    /// because no peer sees a leader's acknowledgements of its own blocks.
    pub fn poll(&mut self, now: Moment, durable: Watermark, consensus: &CrashConsensus) -> Option<Gossip> {
        if now >= self.observe_at {
            self.observe_at = now.plus(OBSERVE_INTERVAL);
            self.observe(now, consensus);
        }
        if now < self.gossip_at {
            return None;
        }
        self.gossip_at = now.plus(GOSSIP_INTERVAL);
        self.records.retain(|replica| is_member(replica, consensus));

        // A replica on a copied directory relies on the sender's own record being the first.
        let own = (self.me, PeerRecord::new(self.own_report, durable));
        let records: Vec<_> = [own].into_iter().chain(self.records.iter()).collect();
        if records == self.last_gossip && now < self.last_gossip_at.plus(GOSSIP_REPEAT) {
            return None;
        }
        self.last_gossip = records.clone();
        self.last_gossip_at = now;
        let recipients = other_members(consensus).map(|(slot, _)| slot).collect();
        Some(Gossip { recipients, records })
    }

    /// Makes the next poll gossip, even if the records are unchanged.
    fn gossip_soon(&mut self, now: Moment) {
        self.last_gossip.clear();
        self.gossip_at = now;
    }

    /// Records the acknowledgements and votes that consensus has received from admitted peers.
    fn observe(&mut self, now: Moment, consensus: &CrashConsensus) {
        for (slot, replica) in other_members(consensus).filter(|(slot, _)| !self.distrusted.contains(slot)) {
            // The observation belongs to the admitted boot. The record may still name an earlier one if gossip is late.
            let Some(&report) = self.admitted.get(&replica) else { continue };
            let mut observed = Watermark::default();
            if let Some((height, _)) = consensus.acknowledged(slot, now)
                && let Some(block) = consensus.chain().at(height)
            {
                observed.rank = block.rank();
            }
            if let Some((view, block)) = consensus.last_vote(slot) {
                observed = observed.max(Watermark { rank: block.rank(), voted: view });
            }
            self.records.merge(replica, PeerRecord::new(report, observed));
        }
    }

    /// Recomputes the distrusted members and returns those that are new.
    fn update_distrusted(&mut self, now: Moment, consensus: &CrashConsensus) -> Vec<Slot> {
        let is_distrusted =
            |replica| self.admitted.get(&replica).is_some_and(|report| !self.records.trusts(replica, report.id()));
        let distrusted: BTreeSet<Slot> =
            members(consensus).filter(|(_, replica)| is_distrusted(*replica)).map(|(slot, _)| slot).collect();
        let added: Vec<Slot> = distrusted.difference(&self.distrusted).copied().collect();
        self.distrusted = distrusted;
        if !added.is_empty() {
            self.gossip_soon(now);
        }
        added
    }
}

/// The members of the newest and of the last committed configuration, each once.
fn members(consensus: &CrashConsensus) -> impl Iterator<Item = (Slot, ReplicaId)> {
    let (newest, committed) = (consensus.config(), consensus.membership().configuration);
    newest.members().chain(committed.members().filter(|(slot, _)| newest.member(*slot).is_none()))
}

fn is_member(replica: ReplicaId, consensus: &CrashConsensus) -> bool {
    members(consensus).any(|(_, member)| member == replica)
}

fn other_members(consensus: &CrashConsensus) -> impl Iterator<Item = (Slot, ReplicaId)> {
    members(consensus).filter(|(slot, _)| *slot != consensus.me())
}
