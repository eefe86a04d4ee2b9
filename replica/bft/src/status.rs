//! Read-only queries of a replica.

use lockstep_consensus::{Chain, Moment, RoleName, Standing};
use lockstep_proof::{Evidence, History};
use lockstep_types::{Configuration, Height, Slot};

use crate::{FrameClass, Replica};

impl Replica {
    /// Returns this replica's slot.
    pub fn me(&self) -> Slot {
        self.me
    }

    /// Returns the chain of decided blocks.
    pub fn chain(&self) -> &Chain {
        &self.chain
    }

    /// Returns the proven configurations.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Returns the newest known configuration. The chain of a replica that lags may have an older one.
    pub fn config(&self) -> &Configuration {
        std::cmp::max_by_key(self.chain.newest(), self.history.newest(), |configuration| configuration.epoch())
    }

    /// Returns the other members.
    pub fn peers(&self) -> Vec<Slot> {
        self.peers.slots()
    }

    /// Returns the round of the height that is being decided.
    pub fn round(&self) -> u32 {
        self.voting.round()
    }

    /// Returns the height up to which the chain is durable.
    pub fn durable_height(&self) -> Height {
        self.writes.durable_height
    }

    /// Returns the time at which the oldest record that is not durable yet was queued.
    pub fn oldest_write(&self) -> Option<Moment> {
        self.writes.oldest()
    }

    /// Iterates over the evidence, which includes that against removed members.
    pub fn evidence(&self) -> impl Iterator<Item = &Evidence> {
        self.evidence.values()
    }

    /// Returns the approximate memory of the pending frames and the deferred messages.
    pub fn buffered_bytes(&self) -> usize {
        self.mempool.bytes() + self.peers.deferred_bytes()
    }

    /// Returns true if this replica does not sign, because it may have lost ballots of the current height.
    pub fn is_recovering(&self) -> bool {
        self.voting.height <= self.silent_through.max(self.lost_through)
    }

    /// Returns the membership state of this replica.
    pub fn standing(&self) -> Standing {
        if self.config().is_removed(self.me) {
            Standing::Removed
        } else if self.chain.newest().voter(self.me).is_some() {
            Standing::Voter
        } else if self.chain.newest().member(self.me).is_some() {
            Standing::Standby
        } else {
            Standing::Joining
        }
    }

    /// Returns the proposer of round 0, if that round is under way and a quorum is able to vote.
    pub fn leader(&self) -> Option<Slot> {
        let proposer = self.proposer(0);
        let is_reachable = if proposer == self.me {
            // A former leader that returns has not seen the blocks of its successor yet.
            self.network_head() <= self.voting.height
        } else {
            self.peers.live(proposer, self.now).is_some()
        };
        let is_established = self.chain.head().height > Height::ZERO && self.voting.round() == 0;
        if is_established && is_reachable && self.has_signing_quorum() { Some(proposer) } else { None }
    }

    /// Returns the role for status reports. A replica is a candidate while the voters replace a leader.
    pub fn role(&self) -> RoleName {
        match self.leader() {
            Some(leader) if leader == self.me => RoleName::Leader,
            None if self.voting.round() > 0 && self.may_sign() => RoleName::Candidate,
            _ => RoleName::Follower,
        }
    }

    /// Returns the head that a member claims, and when it was last heard from, if that was recently.
    pub fn progress(&self, member: Slot) -> Option<(Height, Moment)> {
        if member == self.me {
            return Some((self.chain.head().height, self.now));
        }
        let status = self.peers.live(member, self.now)?;
        let heard_at = self.peers.get(member)?.heard_at?;
        Some((status.head, heard_at))
    }

    /// Returns the highest head that f+1 live voters claim, or the local one if that is higher.
    pub fn network_head(&self) -> Height {
        let mut heads: Vec<Height> =
            self.peers.live_voters(self.config(), self.now).map(|status| status.head).collect();
        heads.sort_unstable_by(|a, b| b.cmp(a));
        // The f highest claims may all be lies.
        let credible_head = heads.get(self.config().liars_max()).copied().unwrap_or_default();
        credible_head.max(self.chain.head().height)
    }

    /// Returns true if this replica and its live peers include a quorum.
    pub(crate) fn has_quorum(&self) -> bool {
        let configuration = self.chain.newest();
        let mut live = self.peers.live_voters(configuration, self.now).count();
        if configuration.voter(self.me).is_some() {
            live += 1;
        }
        live >= configuration.quorum()
    }

    /// Like [`Self::has_quorum`], without the voters that are silent because they may have lost ballots.
    fn has_signing_quorum(&self) -> bool {
        let others = self.peers.live_voters(self.chain.newest(), self.now).filter(|status| !status.wants_block);
        let mut signers = others.count();
        if self.may_sign() {
            signers += 1;
        }
        signers >= self.chain.newest().quorum()
    }

    /// Returns true if a correct member is waiting for the next block, or the disk has no space even for a read.
    pub fn awaits_decision(&self) -> bool {
        let has_begun = self.voting.round() > 0 || self.voting.ballots.turnout(0) > self.chain.newest().liars_max();
        has_begun || self.mempool.has_relayed() || !self.space.takes(FrameClass::Small)
    }

    /// Returns true if a voter may be expected to propose. Just after startup, peers have not had time to connect.
    pub(crate) fn is_willing(&self, voter: Slot) -> bool {
        if voter == self.me {
            return !self.declines();
        }
        match self.peers.live(voter, self.now) {
            Some(status) => !status.declines,
            None if self.peers.get(voter).is_some_and(|peer| peer.has_disconnected) => false,
            None => self.now.since(self.started_at) < self.options.timeout,
        }
    }
}
