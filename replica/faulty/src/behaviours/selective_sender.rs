//! Sends each consensus message to some of the peers only. Its status reaches all of them, so it looks healthy.

use super::*;

#[derive(Default)]
pub(super) struct SelectiveSender {
    favoured: Vec<Slot>,
}

impl Behaviour for SelectiveSender {
    fn on_send(&mut self, context: &mut Context, to: Slot, message: &Message) -> bool {
        matches!(message, Message::Status(_)) || self.favoured.contains(&to) || context.percent(20)
    }

    fn on_tick(&mut self, context: &mut Context) {
        if self.favoured.is_empty() || context.percent(20) {
            self.favoured = context.half_of_peers();
        }
    }
}
