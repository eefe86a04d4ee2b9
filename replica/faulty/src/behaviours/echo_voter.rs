//! Answers each peer's prevote with a prevote and a precommit for the same block, and casts no other votes.
//!
//! Each side of a split therefore counts this replica as its own. With f+1 such replicas, both sides have a quorum.

use lockstep_proof::{Ballot, Step};

use super::*;

#[derive(Default)]
pub(super) struct EchoVoter;

impl Behaviour for EchoVoter {
    fn on_receive(&mut self, context: &mut Context, from: Slot, message: &Message) -> bool {
        // An echo has two ballots, so two such replicas do not answer each other for ever.
        if let Message::Ballots(ballots) = message
            && let [signed] = ballots[..]
            && let Ballot { height, round, step: Step::Prevote, block, .. } = signed.ballot
        {
            context.send(from, &context.support(height, round, block));
        }
        true
    }

    fn on_send(&mut self, context: &mut Context, _: Slot, message: &Message) -> bool {
        !matches!(message, Message::Ballots(ballots) if ballots.len() == 1 && context.is_own(&ballots[0]))
    }
}
