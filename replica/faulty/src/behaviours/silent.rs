//! Keeps its connections open, but sends nothing to peers or clients.

use super::*;

#[derive(Default)]
pub(super) struct Silent;

impl Behaviour for Silent {
    fn on_send(&mut self, _: &mut Context, _: Slot, _: &Message) -> bool {
        false
    }

    fn on_send_other(&mut self, _: &mut Context, _: Slot, _: &PeerMessage) -> bool {
        false
    }

    fn on_receipts(&mut self, _: &mut Context, answers: &mut Answers) {
        answers.clear();
    }
}
