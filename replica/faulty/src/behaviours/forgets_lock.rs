//! Votes for every proposal at once. As a proposer, it builds a new block where it should repeat the one with a polka.

use lockstep_proof::{Ballot, Body};

use super::*;

#[derive(Default)]
pub(super) struct ForgetsLock {
    /// The last proposal that got its votes.
    supported: Option<Ballot>,
}

impl Behaviour for ForgetsLock {
    fn on_receive(&mut self, context: &mut Context, _: Slot, message: &Message) -> bool {
        if let Message::Proposal(proposal) = message
            && let ballot = proposal.signed.ballot
            && self.supported.replace(ballot) != Some(ballot)
        {
            context.broadcast(&context.support(ballot.height, ballot.round, ballot.block));
        }
        true
    }

    fn on_send(&mut self, context: &mut Context, to: Slot, message: &Message) -> bool {
        let Some(repeated) = context.own_proposal(message) else { return true };
        // Only a proposal with a polka repeats an earlier block.
        if repeated.polka.is_none() {
            return true;
        }
        let Some(block) = context.next_block(&Body::default(), None) else { return true };
        context.propose(to, repeated.signed.ballot.round, block);
        false
    }
}
