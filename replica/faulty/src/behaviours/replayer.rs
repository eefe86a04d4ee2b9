//! Puts old frames into the log again, including the admin's, and sends old messages of other replicas as its own.

use lockstep_proof::Body;
use lockstep_types::{Block, Height};

use super::*;

/// The number of frames and of messages that it keeps.
const KEPT: usize = 64;

#[derive(Default)]
pub(super) struct Replayer {
    frames: Vec<Frame>,
    messages: Vec<Message>,
    /// The frame that it adds to its proposals. A replica may include it even if its key has been revoked.
    extra: Option<Frame>,
}

fn keep<T>(context: &mut Context, kept: &mut Vec<T>, new: T) {
    if kept.len() < KEPT {
        kept.push(new);
    } else if context.percent(10) {
        kept[context.below(KEPT)] = new;
    }
}

impl Behaviour for Replayer {
    fn on_receive(&mut self, context: &mut Context, _: Slot, message: &Message) -> bool {
        if !matches!(message, Message::Status(_)) {
            keep(context, &mut self.messages, message.clone());
        }
        true
    }

    fn on_send(&mut self, context: &mut Context, to: Slot, message: &Message) -> bool {
        let Some((proposal, extra)) = context.own_proposal(message).zip(self.extra.clone()) else { return true };
        let mut body = proposal.body.clone();
        body.frames.insert(0, extra);
        let body = body.to_bytes_with_tick(Body::tick_of(proposal.block.body()));
        context.propose(to, proposal.signed.ballot.round, Block::new(*proposal.block.header(), body));
        false
    }

    fn on_tick(&mut self, context: &mut Context) {
        let decided = context.head.as_ref().and_then(|head| Body::from_bytes(head.block.body()).ok());
        for frame in decided.unwrap_or_default().frames {
            if !self.frames.contains(&frame) {
                keep(context, &mut self.frames, frame);
            }
        }
        if !self.frames.is_empty() {
            self.extra = context.percent(30).then(|| context.pick(&self.frames));
            if context.percent(40) {
                let to = context.random_peer();
                let frames = vec![context.pick(&self.frames)];
                context.send(to, &Message::Frames { head: Height::new(u64::MAX), frames });
            }
        }
        if !self.messages.is_empty() {
            let message = context.pick(&self.messages);
            context.broadcast(&message);
        }
    }
}
