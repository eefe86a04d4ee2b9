//! Leaves out the frames of one client key. It keeps proposing an old frame, so its blocks are never late.

use lockstep_proof::PublicKey;

use super::*;

#[derive(Default)]
pub(super) struct Censor {
    /// The first frame that it has seen.
    filler: Option<Frame>,
    /// The signer of the second frame.
    victim: Option<PublicKey>,
}

impl Censor {
    fn admits(&mut self, frame: &Frame) -> bool {
        self.filler.get_or_insert_with(|| frame.clone()) == frame
            || *self.victim.get_or_insert(frame.signer()) != frame.signer()
    }
}

impl Behaviour for Censor {
    fn on_receive(&mut self, context: &mut Context, _: Slot, message: &Message) -> bool {
        let Message::Frames { frames, .. } = message else { return true };
        let admitted: Vec<Frame> = frames.iter().filter(|frame| self.admits(frame)).cloned().collect();
        let is_complete = admitted.len() == frames.len();
        if !is_complete {
            context.inject_frames(admitted);
        }
        is_complete
    }

    fn on_frame(&mut self, _: &mut Context, _: Token, frame: &Frame) -> bool {
        self.admits(frame)
    }

    fn on_send(&mut self, _: &mut Context, _: Slot, message: &Message) -> bool {
        !matches!(message, Message::Frames { .. })
    }

    fn on_tick(&mut self, context: &mut Context) {
        if self.victim.is_some() && context.head.as_ref().is_some_and(|head| head.block.view().leader == context.me) {
            context.inject_frames(self.filler.iter().cloned().collect());
        }
    }
}
