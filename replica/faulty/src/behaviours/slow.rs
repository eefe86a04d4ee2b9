//! Delays its consensus messages by just less than the timeout. Its status is on time, so it looks healthy.

use super::*;

#[derive(Default)]
pub(super) struct Slow;

impl Behaviour for Slow {
    fn on_send(&mut self, context: &mut Context, to: Slot, message: &Message) -> bool {
        let is_status = matches!(message, Message::Status(_));
        if !is_status {
            context.send_later(context.timeout * 9 / 10, to, message);
        }
        is_status
    }
}
