//! Signs a second, conflicting vote in each step. A peer gets one of the two votes, or both.

use lockstep_proof::{Ballot, Step};

use super::*;

#[derive(Default)]
pub(super) struct DoubleVoter;

impl Behaviour for DoubleVoter {
    fn on_send(&mut self, context: &mut Context, to: Slot, message: &Message) -> bool {
        let Message::Ballots(ballots) = message else { return true };
        let [signed] = ballots[..] else { return true };
        if !context.is_own(&signed) || signed.ballot.step == Step::Propose || context.percent(40) {
            return true;
        }
        let votes_for_block = signed.ballot.block.is_none() || context.percent(50);
        let block = votes_for_block.then(|| context.random_digest());
        context.send(to, &Message::Ballots(vec![context.sign(Ballot { block, ..signed.ballot })]));
        context.percent(50)
    }
}
