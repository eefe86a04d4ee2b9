//! The exchange of execution digests between replicas.
//!
//! Each message carries the digests that the receiver has not acknowledged yet, and acknowledges the receiver's.
//! Replicas that are up to date with each other send nothing.
//!
//! A replica starts a new *generation* whenever its state is rebuilt or replaced, and at every startup. A peer that
//! sees a newer generation drops all digests of the older one.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_consensus::Moment;
use lockstep_types::{Digest, Height, Slot};

use super::digests::Digests;
use super::verdict::{self, Verdict, Voters};
use crate::consensus::ConsensusView;
use crate::message::{DIGESTS_MAX, PeerMessage};
use crate::output::OutputBuffer;

/// The number of new digests that are sent without waiting for the interval.
const SEND_THRESHOLD: u64 = 256;
/// The low bits of a generation count the rebuilds within one process. The remaining bits hold the boot count.
const REBUILD_BITS: u32 = 20;

/// The digests of this replica and of its peers.
#[derive(Debug)]
pub(super) struct Exchange {
    generation: u64,
    local: Digests,
    peers: BTreeMap<Slot, Peer>,
    /// Microseconds between two rounds of messages.
    interval: u64,
    send_at: Moment,
    /// The local height at the last round of messages.
    sent_height: Height,
}

#[derive(Debug, Default)]
struct Peer {
    /// The peer's generation, to which all other fields belong.
    generation: u64,
    digests: Digests,
    /// The peer is fenced or rebuilding, so it has no digests to compare.
    stateless: bool,
    /// The peer differs at a block for which an agreed snapshot confirms the local execution.
    refuted: bool,
    /// The local generation and height up to which the peer has acknowledged digests.
    acknowledged: (u64, Height),
    /// The peer has sent digests that are not acknowledged yet.
    needs_ack: bool,
}

impl<C: ConsensusView> Voters for C {
    fn is_voter(&self, slot: Slot) -> bool {
        ConsensusView::is_voter(self, slot)
    }

    fn is_quorum(&self, slots: &BTreeSet<Slot>) -> bool {
        ConsensusView::is_quorum(self, slots)
    }

    fn liars_max(&self) -> usize {
        if lockstep_types::planted!("liar-halts") { 0 } else { self.config().liars_max() }
    }
}

impl Exchange {
    pub fn new(boot: u64, interval: u64, applied: Height, digest: Digest) -> Self {
        Exchange {
            generation: boot << REBUILD_BITS,
            local: Digests::starting_at(applied, digest),
            peers: BTreeMap::new(),
            interval,
            send_at: Moment::default(),
            sent_height: Height::ZERO,
        }
    }

    pub fn deadline(&self) -> Moment {
        self.send_at
    }

    /// Makes the next poll send messages.
    pub fn send_soon(&mut self, now: Moment) {
        self.send_at = now;
    }

    pub fn local_digest(&self, height: Height) -> Option<Digest> {
        self.local.get(height)
    }

    pub fn on_applied(&mut self, height: Height, digest: Digest) {
        self.local.push(height, digest);
    }

    pub fn next_generation(&mut self) {
        self.generation += 1;
    }

    pub fn clear_local(&mut self) {
        self.local = Digests::default();
    }

    /// Starts a new local execution. Refutations were relative to the old one and no longer hold.
    pub fn restart_local(&mut self, height: Height, digest: Digest) {
        self.local = Digests::starting_at(height, digest);
        for peer in self.peers.values_mut() {
            peer.refuted = false;
        }
    }

    /// Marks the peers that differ at or below `confirmed`, the height up to which a quorum has confirmed the local
    /// execution.
    pub fn refute_up_to(&mut self, confirmed: Height) {
        for peer in self.peers.values_mut().filter(|peer| !peer.refuted) {
            peer.refuted = self.local.first_difference(&peer.digests).is_some_and(|block| block <= confirmed);
        }
    }

    pub fn verdict(&self, consensus: &impl ConsensusView) -> Verdict {
        let refuted = self.peers.iter().filter(|(_, peer)| peer.refuted).map(|(slot, _)| *slot).collect();
        verdict::verdict(consensus.me(), &self.local, &self.peer_digests(), &refuted, consensus)
    }

    /// Returns whether a quorum agrees with the local execution of `block`.
    pub fn is_upheld(&self, block: Height, consensus: &impl ConsensusView) -> bool {
        verdict::is_upheld(consensus.me(), &self.local, &self.peer_digests(), consensus, block)
    }

    fn peer_digests(&self) -> BTreeMap<Slot, &Digests> {
        self.peers.iter().map(|(slot, peer)| (*slot, &peer.digests)).collect()
    }

    /// The peers that are known to have a different state or none.
    pub fn suspects(&self) -> impl Iterator<Item = Slot> {
        let is_suspect = |peer: &Peer| peer.stateless || self.local.first_difference(&peer.digests).is_some();
        self.peers.iter().filter(move |(_, peer)| is_suspect(peer)).map(|(slot, _)| *slot)
    }

    /// The peers whose execution is known to differ from the local one.
    pub fn differing(&self) -> BTreeSet<Slot> {
        let differs = |peer: &Peer| self.local.first_difference(&peer.digests).is_some();
        self.peers.iter().filter(|(_, peer)| differs(peer)).map(|(slot, _)| *slot).collect()
    }

    /// The lowest height at which a peer's digests begin, among the peers that are entirely ahead of the local digests.
    /// Zero if there is no such peer.
    pub fn next_comparable_height(&self) -> Height {
        let firsts = self.peers.values().filter(|peer| !peer.digests.is_empty()).map(|peer| peer.digests.first());
        firsts.filter(|first| *first > self.local.last()).min().unwrap_or(Height::ZERO)
    }

    /// Records a peer's message. Returns false if it is outdated or its heights overflow.
    pub fn receive(
        &mut self,
        from: Slot,
        generation: u64,
        first: Height,
        digests: &[Digest],
        ack: (u64, Height),
    ) -> bool {
        let digests = &digests[..digests.len().min(DIGESTS_MAX)];
        let peer = self.peers.entry(from).or_default();
        let is_outdated = generation < peer.generation;
        let overflows = first.get().checked_add(digests.len() as u64 + 1).is_none();
        if is_outdated || overflows {
            return false;
        }

        if generation > peer.generation {
            *peer = Peer { generation, ..Peer::default() };
        }
        peer.stateless = first == Height::ZERO;
        peer.digests.extend(first, digests);
        peer.acknowledged = ack;
        peer.needs_ack |= !digests.is_empty();
        true
    }

    /// Sends digests and acknowledgements if they are due. Without `is_comparable`, the messages say that this replica
    /// has no state.
    pub fn send(&mut self, now: Moment, is_comparable: bool, consensus: &impl ConsensusView, out: &mut OutputBuffer) {
        let is_due = now >= self.send_at || self.local.last().above(self.sent_height) >= SEND_THRESHOLD;
        if !is_due {
            return;
        }
        self.send_at = now.plus(self.interval);
        self.sent_height = self.local.last();

        let members = consensus.peers();
        self.peers.retain(|slot, _| members.contains(slot));
        for to in members {
            if let Some(message) = self.message_for(to, is_comparable) {
                out.send(to, message);
            }
        }
    }

    /// Returns the next message for a peer, or `None` if it is up to date.
    fn message_for(&mut self, to: Slot, is_comparable: bool) -> Option<PeerMessage> {
        let is_new = !self.peers.contains_key(&to);
        let peer = self.peers.entry(to).or_default();
        let (acked_generation, acked_height) = peer.acknowledged;
        let is_behind = acked_generation != self.generation || acked_height < self.local.last();
        let needs_message = is_new || peer.needs_ack || (is_comparable && is_behind);
        if !needs_message {
            return None;
        }
        peer.needs_ack = false;

        let before_local = self.local.first().prev();
        // An acknowledgement of another generation says nothing about the current digests, so all of them are sent.
        let after =
            if acked_generation == self.generation { acked_height.min(self.local.last()) } else { before_local };
        let (first, digests) =
            if is_comparable { self.local.above(after, DIGESTS_MAX) } else { (Height::ZERO, Vec::new()) };
        // Digests below the local range cannot be compared, so they are acknowledged without having been received.
        let received = if peer.digests.is_empty() { before_local } else { peer.digests.last() };
        let acknowledged = (peer.generation, received);
        Some(PeerMessage::Digests { generation: self.generation, first, digests, acknowledged })
    }
}
