//! Proposes blocks whose timestamps are in the future, or whose ticks would expire keys early or freeze timers.

use lockstep_proof::Body;
use lockstep_types::{Block, LogTime};

use super::*;

/// The milliseconds that it adds, by height. Voters tolerate the first amount.
const AHEAD: [u64; 3] = [1_000, 60_000, 86_400_000];

#[derive(Default)]
pub(super) struct WrongClock;

impl Behaviour for WrongClock {
    fn on_send(&mut self, context: &mut Context, to: Slot, message: &Message) -> bool {
        let Some(proposal) = context.own_proposal(message) else { return true };
        let mut header = *proposal.block.header();
        let mut tick = Body::tick_of(proposal.block.body());
        let ahead = AHEAD[header.height.get() as usize % AHEAD.len()];
        match (&mut tick, header.view.round % 3) {
            (Some(tick), 0) => *tick = 0,
            (Some(tick), _) if header.height.get().is_multiple_of(2) => *tick = tick.saturating_add(1_000 * ahead),
            _ => header.log_time = LogTime::from_millis(header.log_time.as_millis().saturating_add(ahead)),
        }
        context.propose(to, proposal.signed.ballot.round, Block::new(header, proposal.body.to_bytes_with_tick(tick)));
        false
    }
}
