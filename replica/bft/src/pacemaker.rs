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
    prevote: Option<Moment>,
    precommit: Option<Moment>,
    /// The start of the round, or the time of the last retransmission.
    resent_at: Moment,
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
        (0..self.voting.round().min(GROWTH_ROUNDS_MAX))
            .fold(self.block_timeout(), |time, _| time.saturating_add(time / 2))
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
        let (now, round) = (self.now, self.voting.round());
        let is_waiting = self.voting.driver.awaits_proposal() && (round > 0 || self.has_work());
        let has_failed = self.voting.ballots.count(round, Step::Precommit, None) >= self.chain.newest().quorum();
        let timers = &mut self.voting.timers;
        timers.waiting_since = is_waiting.then(|| timers.waiting_since.unwrap_or(now));
        let step = if timers.prevote.take_if(|at| now >= *at).is_some() {
            Step::Prevote
        } else if timers.precommit.take_if(|at| now >= *at || (has_failed && round < HASTY_ROUNDS)).is_some() {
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
        let (since, round) = (self.voting.timers.waiting_since?, self.voting.round());
        let is_first_turn = (round as usize) < self.chain.newest().voters().len();
        let is_gone = is_first_turn && !self.is_willing(self.proposer(round)) && self.could_replace_leader();
        Some(if is_gone { since } else { since.plus(self.timeout()) })
    }

    /// Returns true if this replica expects a block in round 0.
    fn has_work(&self) -> bool {
        let has_requests = self.mempool.has_relayed() || self.is_block_due() || self.expects_snapshot();
        let others_have_work = self.voting.ballots.turnout(0) > self.chain.newest().liars_max();
        let is_leaderless = !self.is_willing(self.proposer(0)) && self.could_replace_leader();
        (has_requests && !self.is_busy()) || others_have_work || is_leaderless || self.voting.has_waiting_proposal()
    }

    fn could_replace_leader(&self) -> bool {
        self.has_quorum() && self.chain.newest().voters().keys().any(|voter| self.is_willing(*voter))
    }

    /// Returns the time of the next retransmission, if this replica has taken part in the height.
    fn resend_at(&self) -> Option<Moment> {
        let is_active = self.voting.round() > 0 || !self.voting.driver.awaits_proposal();
        is_active.then(|| self.voting.timers.resent_at.plus(self.timeout().min(4 * self.block_timeout()) / 2))
    }

    pub(crate) fn resend_if_due(&mut self) {
        match self.resend_at() {
            None => self.voting.timers.resent_at = self.now,
            Some(at) if self.now >= at => {
                self.voting.timers.resent_at = self.now;
                self.peers.slots().into_iter().for_each(|peer| self.resend(peer));
                self.voting.timers.has_resent = true;
            }
            Some(_) => {}
        }
    }

    /// Sends a peer the votes of the previous and the current round, and the blocks that it may have missed.
    pub(crate) fn resend(&mut self, peer: Slot) {
        if self.peers.head(peer) != Some(self.chain.head().height) || planted!("never-resends") {
            return;
        }
        let (round, ballots) = (self.voting.round(), &self.voting.ballots);
        // Either the precommits of the previous round or f+1 votes of this one have started this round.
        let votes = |round| ballots.votes(round).map(|(_, signed)| *signed).collect::<Vec<_>>();
        let rounds = (round.saturating_sub(1)..=round).map(votes).filter(|votes| !votes.is_empty());
        let mut messages: Vec<Message> = rounds.map(Message::Ballots).collect();
        let has_voted_for = |step, block| ballots.get(round, step, peer).is_some_and(|it| it.ballot.block == block);
        // A large block may still be on its way, and a copy from every voter would delay it further.
        let may_send_block = self.voting.timers.has_resent || self.proposer(round) == self.me;
        let valid = self.voting.driver.valid_block();
        if let Some((_, block)) = valid.filter(|(valid_round, _)| *valid_round == round) {
            if !has_voted_for(Step::Precommit, Some(block)) {
                messages.extend(self.valid_block_messages());
            }
        } else if ballots.get(round, Step::Prevote, peer).is_none() && may_send_block {
            messages.extend(self.voting.proposals(round).next().and_then(|signed| self.proposal_message(*signed)));
        }
        messages.into_iter().for_each(|message| self.send(peer, message));
    }

    /// Returns the time of the next timeout, retransmission or block for a timer.
    pub(crate) fn pacemaker_deadline(&self) -> Option<Moment> {
        let timers = &self.voting.timers;
        let tick = self.demand.tick_at().filter(|at| *at > self.now);
        [self.propose_deadline(), timers.prevote, timers.precommit, self.resend_at(), tick].into_iter().flatten().min()
    }
}
