//! Timeouts and retransmission, which keep a height moving.
//!
//! Tendermint assumes that there is always a block to decide, and that every message eventually reaches every replica.
//! Here the first timer of a height runs only while there is work, so an idle service decides nothing. A replica whose
//! height makes no progress repeats what its peers need to reach its round and to finish it.

use lockstep_consensus::Moment;
use lockstep_proof::Step;
use lockstep_types::{Slot, planted};

use crate::journal::Entry;
use crate::{Message, Replica};

/// The number of rounds after which timeouts stop growing, at about 60 times the first.
const GROWTH_ROUNDS_MAX: u32 = 10;
/// The rounds in which a quorum of nil precommits ends the round at once. Later rounds wait, because a replica may need
/// that time to learn of a block on which another one is locked.
const HASTY_ROUNDS: u32 = 2;

/// The timers of the current round.
#[derive(Debug)]
pub(crate) struct Timers {
    /// The time since which this replica has been waiting for a proposal.
    waiting_since: Option<Moment>,
    /// The deadlines of the other two steps, while their timers run.
    prevote: Option<Moment>,
    precommit: Option<Moment>,
    /// The start of the round, or the time of the last retransmission.
    resent_at: Moment,
    /// Whether this round has had a retransmission.
    has_resent: bool,
}

impl Timers {
    pub fn new(now: Moment) -> Self {
        Timers { waiting_since: None, prevote: None, precommit: None, resent_at: now, has_resent: false }
    }
}

impl Replica {
    /// Returns the timeout of each step in the current round. It grows by half with each round.
    fn timeout(&self) -> u64 {
        let mut time = self.block_timeout();
        for _ in 0..self.voting.round().min(GROWTH_ROUNDS_MAX) {
            time = time.saturating_add(time / 2);
        }
        time
    }

    pub(crate) fn start_timer(&mut self, step: Step) {
        // A quorum has voted already, so the remaining votes need less time than a block does.
        let at = Some(self.now.plus(self.timeout() / 4));
        match step {
            Step::Prevote => self.voting.timers.prevote = at,
            _ => self.voting.timers.precommit = at,
        }
    }

    /// Gives the driver the next timeout that has expired. Returns false if there is none.
    pub(crate) fn expire_timer(&mut self) -> bool {
        let now = self.now;
        let round = self.voting.round();
        let is_waiting = self.voting.driver.awaits_proposal() && (round > 0 || self.has_work());
        let nil_precommits = self.voting.ballots.count(round, Step::Precommit, None);
        let has_failed = nil_precommits >= self.chain.newest().quorum();
        let skips_precommit_wait = has_failed && round < HASTY_ROUNDS;

        // The propose timer runs only while this replica expects a proposal.
        let timers = &mut self.voting.timers;
        if is_waiting {
            timers.waiting_since.get_or_insert(now);
        } else {
            timers.waiting_since = None;
        }

        let step = if timers.prevote.is_some_and(|at| now >= at) {
            timers.prevote = None;
            Step::Prevote
        } else if timers.precommit.is_some_and(|at| now >= at || skips_precommit_wait) {
            timers.precommit = None;
            Step::Precommit
        } else if self.propose_deadline().is_some_and(|at| now >= at) {
            Step::Propose
        } else {
            return false;
        };
        self.feed(Entry::Timeout(round, step));
        true
    }

    /// Returns the time at which this replica stops waiting for a proposal. In the first turn of each voter, it does
    /// not wait for one that is evidently gone.
    fn propose_deadline(&self) -> Option<Moment> {
        let since = self.voting.timers.waiting_since?;
        let round = self.voting.round();
        let is_first_turn = (round as usize) < self.chain.newest().voters().len();
        let is_gone = is_first_turn && !self.is_willing(self.proposer(round)) && self.could_replace_leader();
        Some(if is_gone { since } else { since.plus(self.timeout()) })
    }

    /// Returns true if this replica expects a block in round 0.
    fn has_work(&self) -> bool {
        let has_requests = self.mempool.has_relayed() || self.is_block_due() || self.expects_snapshot();
        let others_have_work = self.voting.ballots.turnout(0) > self.chain.newest().liars_max();
        let is_leaderless = !self.is_willing(self.proposer(0)) && self.could_replace_leader();
        let can_take_requests = has_requests && !self.is_busy();
        can_take_requests || others_have_work || is_leaderless || self.voting.has_waiting_proposal()
    }

    /// Returns true if a later round could succeed: a quorum is live, and some voter would propose.
    fn could_replace_leader(&self) -> bool {
        self.has_quorum() && self.chain.newest().voters().keys().any(|voter| self.is_willing(*voter))
    }

    /// Returns the time of the next retransmission, if this replica has taken part in the height.
    fn resend_at(&self) -> Option<Moment> {
        let is_active = self.voting.round() > 0 || !self.voting.driver.awaits_proposal();
        if !is_active {
            return None;
        }
        let interval = self.timeout().min(4 * self.block_timeout()) / 2;
        Some(self.voting.timers.resent_at.plus(interval))
    }

    pub(crate) fn resend_if_due(&mut self) {
        match self.resend_at() {
            // The interval starts only when this replica takes part.
            None => self.voting.timers.resent_at = self.now,
            Some(at) if self.now >= at => {
                self.voting.timers.resent_at = self.now;
                for peer in self.peers.slots() {
                    self.resend(peer);
                }
                self.voting.timers.has_resent = true;
            }
            Some(_) => {}
        }
    }

    /// Sends a peer the votes of the previous and the current round, and the blocks that it may have missed.
    pub(crate) fn resend(&mut self, peer: Slot) {
        let is_at_same_height = self.peers.head(peer) == Some(self.chain.head().height);
        if !is_at_same_height || planted!("never-resends") {
            return;
        }
        let round = self.voting.round();
        let ballots = &self.voting.ballots;

        // Either the precommits of the previous round or f+1 votes of this one have started this round.
        let mut messages = Vec::new();
        for recent_round in round.saturating_sub(1)..=round {
            let votes: Vec<_> = ballots.votes(recent_round).map(|(_, signed)| *signed).collect();
            if !votes.is_empty() {
                messages.push(Message::Ballots(votes));
            }
        }

        // The peer's own votes show whether it lacks the polka or the proposal of this round.
        if let Some((valid_round, block)) = self.voting.driver.valid_block()
            && valid_round == round
        {
            let precommit = ballots.get(round, Step::Precommit, peer);
            let has_precommitted = precommit.is_some_and(|signed| signed.ballot.block == Some(block));
            if !has_precommitted {
                messages.extend(self.valid_block_messages());
            }
        } else if ballots.get(round, Step::Prevote, peer).is_none() {
            // A large block may still be on its way, and a copy from every voter would delay it further.
            let may_send_block = self.voting.timers.has_resent || self.proposer(round) == self.me;
            if may_send_block
                && let Some(signed) = self.voting.proposals(round).next()
                && let Some(proposal) = self.proposal_message(*signed)
            {
                messages.push(proposal);
            }
        }

        for message in messages {
            self.send(peer, message);
        }
    }

    /// Returns the time of the next timeout, retransmission or block for a timer.
    pub(crate) fn pacemaker_deadline(&self) -> Option<Moment> {
        let timers = &self.voting.timers;
        let tick = self.demand.tick_at().filter(|at| *at > self.now);
        [self.propose_deadline(), timers.prevote, timers.precommit, self.resend_at(), tick].into_iter().flatten().min()
    }
}
