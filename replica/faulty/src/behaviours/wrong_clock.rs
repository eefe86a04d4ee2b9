//! Proposes blocks whose timestamps are in the future, which would fire timers early.

use lockstep_types::{Block, BlockHeader, LogTime};

use super::*;

/// The milliseconds that it adds, by height. Voters tolerate the first amount.
const AHEAD: [u64; 3] = [1_000, 60_000, 86_400_000];

#[derive(Default)]
pub(super) struct WrongClock;

impl Behaviour for WrongClock {
    fn on_send(&mut self, context: &mut Context, to: Slot, message: &Message) -> bool {
        let Some(proposal) = context.own_proposal(message) else { return true };
        let header = *proposal.block.header();
        let ahead = AHEAD[header.height.get() as usize % AHEAD.len()];
        let header =
            BlockHeader { log_time: LogTime::from_millis(header.log_time.as_millis().saturating_add(ahead)), ..header };
        context.propose(to, proposal.signed.ballot.round, Block::new(header, proposal.block.body().clone()));
        false
    }
}
