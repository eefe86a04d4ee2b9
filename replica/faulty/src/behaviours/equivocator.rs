//! As a proposer, sends half of the peers another valid block, together with votes for it.

use lockstep_proof::Ballot;
use lockstep_types::{Block, BlockHeader, LogTime};

use super::*;

#[derive(Default)]
pub(super) struct Equivocator {
    /// The engine's last proposal.
    proposal: Option<Ballot>,
    /// The peers that get the other block in its place.
    deceived: Vec<Slot>,
}

impl Behaviour for Equivocator {
    fn on_send(&mut self, context: &mut Context, to: Slot, message: &Message) -> bool {
        let Some(proposal) = context.own_proposal(message) else { return true };
        let ballot = proposal.signed.ballot;
        if self.proposal.replace(ballot) != Some(ballot) {
            self.deceived = context.half_of_peers();
        }
        if !self.deceived.contains(&to) {
            return true;
        }
        let header = *proposal.block.header();
        let header =
            BlockHeader { log_time: LogTime::from_millis(header.log_time.as_millis().wrapping_add(1)), ..header };
        context.propose(to, ballot.round, Block::new(header, proposal.block.body().clone()));
        // Some peers get both blocks.
        context.percent(20)
    }
}
