//! Keeps a replica that runs on a [copied directory](super::origin) out of every quorum, until it has all that it may
//! have acknowledged.
//!
//! The copy may be old. Its replica therefore fetches blocks, but sends no vote, no acknowledgement and no reply to a
//! heartbeat. Either of two facts ends that:
//!
//! - **It has the blocks up to a read index that it obtained after its start.** A quorum without any such copy has then
//!   confirmed the leader, so those blocks include all that were committed with this replica's help. This is the usual
//!   case, and takes a few round trips.
//! - **It has heard the head and the vote of every other voter, and its own log ranks at least as high.** Then no voter
//!   has a block that it could have acknowledged and lost. It also votes above any view that it could have led. This
//!   lets a service start whose volumes were all copied.
//!
//! A quorum of answers would not be enough for the second fact. A block may have been only on the original of this
//! directory and on the voter that has not answered.
//!
//! A peer that still holds a lost vote or acknowledgement in its memory has refused this replica before it answered.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_consensus::{Effects, Input, Message};
use lockstep_types::{Height, ReplicaId, Slot, View, planted};

use super::{PeerRecord, Rank};
use crate::consensus::ConsensusView;

/// What a replica on a copied directory has learned from its peers.
#[derive(Debug)]
pub(crate) struct CopyCheck {
    /// The target of a log recovery that is in progress as well.
    pub recovery_target: Option<Rank>,
    /// The highest head that each peer has reported.
    heads: BTreeMap<Slot, Rank>,
    /// The highest block that each peer may ever have written.
    written: BTreeMap<Slot, Rank>,
    /// The highest view that each peer has reported a vote for.
    votes: BTreeMap<Slot, View>,
}

/// A peer's head, from its reply to a pre-vote.
pub(crate) struct HeadReport {
    from: Slot,
    head: Rank,
}

impl HeadReport {
    pub fn of(input: &Input) -> Option<HeadReport> {
        match input {
            Input::Receive { from, message: Message::PreCheckReply { head, .. }, .. } => {
                Some(HeadReport { from: *from, head: head.rank() })
            }
            _ => None,
        }
    }
}

impl CopyCheck {
    pub fn new(recovery_target: Option<Rank>) -> Self {
        CopyCheck { recovery_target, heads: BTreeMap::new(), written: BTreeMap::new(), votes: BTreeMap::new() }
    }

    pub fn on_head(&mut self, report: HeadReport) {
        let highest = self.heads.entry(report.from).or_default();
        *highest = report.head.max(*highest);
    }

    /// Records a peer's vote and its highest block from its gossip, which starts with its record of itself. A peer
    /// whose log is damaged reports a lower head than it has acknowledged.
    pub fn on_gossip(&mut self, from: Slot, records: &[(ReplicaId, PeerRecord)]) {
        let Some((_, own_record)) = records.first() else { return };
        let voted = self.votes.entry(from).or_default();
        *voted = own_record.observed.voted.max(*voted);
        let written = self.written.entry(from).or_default();
        *written = own_record.observed.rank.max(*written);
    }

    /// Removes the messages by which this replica would count toward a quorum. Consensus itself casts no vote.
    pub fn withhold(effects: &mut Effects) {
        let counts = |message: &Message| matches!(message, Message::Ack { .. } | Message::HeartbeatReply { .. });
        effects.send.retain(|envelope| !counts(&envelope.message));
        effects.send_after.retain(|(_, envelope)| !counts(&envelope.message));
    }

    /// Returns the other voters whose heads or votes are unknown, except for those that were `rolled_back`.
    pub fn unheard(&self, rolled_back: &BTreeSet<Slot>, consensus: &impl ConsensusView) -> BTreeSet<Slot> {
        let is_heard = |peer: &Slot| self.heads.contains_key(peer) && self.votes.contains_key(peer);
        let mut unheard = consensus.peers();
        unheard.retain(|peer| must_answer(*peer, rolled_back, consensus) && !is_heard(peer));
        unheard
    }

    /// Returns `None` while the disk may lack a block that the original has helped to commit. After that, returns a
    /// view above which the original has led none.
    pub fn conclude(
        &self,
        read_index: Option<Height>,
        rolled_back: &BTreeSet<Slot>,
        consensus: &impl ConsensusView,
    ) -> Option<View> {
        let durable = consensus.durable_height();
        let has_reached_read_index = read_index.is_some_and(|index| index <= durable.min(consensus.committed().height));
        if has_reached_read_index {
            return Some(consensus.view());
        }

        if !self.unheard(rolled_back, consensus).is_empty() && !planted!("copy-asks-too-few") {
            return None;
        }
        let own_head = consensus.chain().at(durable)?.rank();
        for (peer, reported) in self.heads.iter().chain(&self.written) {
            if must_answer(*peer, rolled_back, consensus) && *reported > own_head {
                return None;
            }
        }
        let highest_vote = self.votes.values().copied().max().unwrap_or_default();
        Some(highest_vote)
    }
}

/// Returns whether the check depends on a peer's report. A removed member is in no quorum, and may report a rank that
/// no block will ever reach. A voter that was `rolled_back` will never answer.
fn must_answer(peer: Slot, rolled_back: &BTreeSet<Slot>, consensus: &impl ConsensusView) -> bool {
    consensus.is_voter(peer) && !rolled_back.contains(&peer)
}
