//! Sends bursts of correctly signed messages for future rounds and heights, and of requests.

use lockstep_proof::{Body, Statement};
use lockstep_types::{Block, BlockHeader, Height};

use super::*;

/// The size of a large burst. It exceeds every buffer that a replica keeps for one peer, as counted in messages.
const LARGE_BURST: usize = 700;

#[derive(Default)]
pub(super) struct Flooder {
    /// The number of messages sent, which makes them all different.
    sent: u32,
}

impl Flooder {
    fn next_message(&mut self, context: &mut Context) -> Option<Message> {
        self.sent = self.sent.wrapping_add(1);
        let height = context.height.plus(context.pick(&[0, 0, 1, 2, 16, 17, 1 << 40]));
        let round = context.pick(&[1, 2, self.sent, self.sent]);
        let digest = context.random_digest();
        Some(match context.below(8) {
            0 => Message::Fetch(Height::ZERO),
            1 | 2 => {
                let epoch = context.configuration.epoch();
                let height = context.height.plus(self.sent.into());
                let statement =
                    Statement { epoch, height, block: digest, execution: digest, replies: digest, reply_count: 0 };
                Message::Statement(Box::new(statement.sign(context.service, &*context.signer)))
            }
            3 | 4 => {
                let block = context.next_block(&Body::default(), None)?;
                context.proposal(round, Block::new(BlockHeader { height, ..*block.header() }, block.body().clone()))
            }
            _ => context.support(height, round, Some(digest)),
        })
    }
}

impl Behaviour for Flooder {
    fn on_tick(&mut self, context: &mut Context) {
        let to = context.random_peer();
        let burst = if context.percent(1) { LARGE_BURST } else { 4 };
        for _ in 0..burst {
            if let Some(message) = self.next_message(context) {
                context.send(to, &message);
            }
        }
    }
}
