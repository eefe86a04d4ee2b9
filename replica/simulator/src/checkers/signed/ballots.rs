//! Checks the ballots that correct replicas send against Tendermint's rules.
//!
//! The checks assume that every untrusted voter has signed whatever would justify a ballot or a decision.

use std::collections::BTreeMap;

use lockstep_proof::{Ballot, Step};
use lockstep_types::{BlockRef, Height, Slot};

use super::SignedCheckers;
use crate::checkers::{Violation, require};
use crate::counters::{Counters, Kind};

/// The ballots that trusted voters have sent.
#[derive(Default)]
pub(super) struct Ballots(BTreeMap<(Height, u32, Step, Slot), Ballot>);

impl Ballots {
    fn of_height(&self, height: Height) -> impl DoubleEndedIterator<Item = (Slot, &Ballot)> {
        let first = |height| (height, 0, Step::Propose, Slot::new(0));
        self.0.range(first(height)..first(height.next())).map(|((.., voter), ballot)| (*voter, ballot))
    }

    fn last_round(&self, height: Height) -> u32 {
        self.of_height(height).next_back().map_or(0, |(_, ballot)| ballot.round)
    }
}

impl SignedCheckers {
    /// Checks a ballot that its signer sends, alone or in a certificate. Returns false if it was sent before.
    pub fn on_ballot(&mut self, me: Slot, ballot: Ballot, counters: &mut Counters) -> Result<bool, Violation> {
        // An untrusted voter may sign anything, and `may_have_quorum` assumes that it has.
        if self.untrusted.contains(&me) {
            return Ok(false);
        }
        if let Some(first) = self.ballots.0.insert((ballot.height, ballot.round, ballot.step, me), ballot) {
            require!(first == ballot, "one ballot per step", "{me} sends {ballot} after {first}");
            return Ok(false);
        }
        match (ballot.step, ballot.block) {
            (Step::Propose, _) => counters.add_many(Kind::Reproposed, ballot.valid_round.is_some().into()),
            (Step::Prevote, Some(_)) => self.check_lock(me, ballot, counters)?,
            (Step::Precommit, Some(_)) => require!(
                self.may_have_quorum(me, Ballot { step: Step::Prevote, ..ballot }),
                "a precommit has a polka",
                "{me} sends {ballot}"
            ),
            (_, None) => {}
        }
        Ok(true)
    }

    /// Checks that a voter prevotes against its last precommit only if there was a polka for the new block since.
    fn check_lock(&self, me: Slot, prevote: Ballot, counters: &mut Counters) -> Result<(), Violation> {
        let own = self.ballots.of_height(prevote.height).filter(|(voter, _)| *voter == me);
        let is_lock =
            |ballot: &&Ballot| ballot.step == Step::Precommit && ballot.block.is_some() && ballot.round < prevote.round;
        let Some(lock) = own.map(|(_, ballot)| ballot).rfind(is_lock) else { return Ok(()) };
        if lock.block == prevote.block {
            return Ok(());
        }
        let has_polka = |round| self.may_have_quorum(me, Ballot { round, ..prevote });
        require!((lock.round..prevote.round).any(has_polka), "locks hold", "{me} sends {prevote} after {lock}");
        counters.add(Kind::Unlocked);
        Ok(())
    }

    /// Checks that a quorum has precommitted a block, and returns the first round in which it may have.
    pub(super) fn check_decision(&self, me: Slot, block: BlockRef) -> Result<u32, Violation> {
        let precommit = |round| Ballot::vote(block.height, round, Step::Precommit, Some(block.hash));
        // No trusted voter has sent a ballot after the last round, so the next round stands for all later ones.
        let mut rounds = 0..=self.ballots.last_round(block.height) + 1;
        let round = rounds.find(|round| self.may_have_quorum(me, precommit(*round)));
        round.ok_or_else(|| Violation {
            property: "a decision has a quorum",
            detail: format!("{me} applies {block} {}, which too few voters have precommitted", block.hash),
        })
    }

    /// Returns false if `me` cannot have seen a quorum for a vote. Its own vote may be durable but unsent.
    fn may_have_quorum(&self, me: Slot, vote: Ballot) -> bool {
        // The voters of a height are unknown until the block below it has been applied.
        let Some(configuration) = self.configuration_at(vote.height) else { return true };
        let may_have_signed = |voter: Slot| {
            if self.untrusted.contains(&voter) {
                return true;
            }
            match self.ballots.0.get(&(vote.height, vote.round, vote.step, voter)) {
                Some(sent) => *sent == vote,
                None => voter == me,
            }
        };
        let voters = configuration.voters();
        let signers = voters.keys().filter(|voter| may_have_signed(**voter)).count();
        3 * signers > 2 * voters.len()
    }
}
