//! Checks the outbox that a replica shows against the history of each message.
//!
//! The history has no queues, tickets or lanes. It records only when a message was sent, answered and removed.

use lockstep_machine::{MachineView, Outgoing};
use lockstep_types::Height;
use lockstep_types::codec::Reader;
use lockstep_types::control::{Cursor, Inquiry, Page};
use lockstep_types::outbox::{DeliveryKey, HttpResponse, MessageState};

use super::{Violation, require};
use crate::machine::application::{ITSELF, PROVIDER};

const ONCE: &str = "each answer is handled exactly once";

/// The history of a message. Its id is its position among all messages, from 1.
#[derive(Debug)]
pub(super) struct Sent {
    pub message: Outgoing,
    pub sent_in: Height,
    /// The block with its first answer, and the response unless the delivery was given up.
    pub answer: Option<(Height, Option<HttpResponse>)>,
    /// The block in which its handler succeeded, or an admin discarded it.
    pub removed_in: Option<Height>,
    /// The key with which a replica first showed it.
    pub key: Option<DeliveryKey>,
}

impl Sent {
    pub fn awaits_answer(&self) -> bool {
        self.answer.is_none() && self.removed_in.is_none()
    }

    fn exists_at(&self, height: Height) -> bool {
        self.sent_in <= height && self.removed_in.is_none_or(|removed| height < removed)
    }
}

/// Checks a view of the state after the block at `height`.
pub(super) fn check(history: &mut [Sent], view: &MachineView, height: Height) -> Result<(), Violation> {
    for destination in [PROVIDER, ITSELF] {
        let list = view.inquire(&Inquiry::List(Cursor::new(destination, 0, u32::MAX))).expect("a list never fails");
        let shown = Reader::decode(list, Page::read).expect("a list is a page").messages;
        let exists = |sent: &Sent| sent.message.destination == destination && sent.exists_at(height);
        let (ids, expected): (Vec<u64>, Vec<_>) = (1..).zip(&mut *history).filter(|(_, sent)| exists(sent)).unzip();
        let shown_ids: Vec<u64> = shown.iter().map(|(message, _)| message.key.id).collect();
        require!(shown_ids == ids, ONCE, "{destination} has the messages {shown_ids:?} at {height}, not {ids:?}");

        // The order keys and the lanes of the earlier messages that have no answer.
        let (mut order_keys, mut lanes) = (Vec::new(), Vec::new());
        for ((message, state), sent) in shown.iter().zip(expected) {
            let (key, order_key) = (message.key, &sent.message.order_key);
            let is_same = key == *sent.key.get_or_insert(key) && message.request == sent.message.request;
            require!(is_same, "a message and its key never change", "{message:?} was sent as {:?}", sent.key);
            let is_answered = sent.answer.as_ref().is_some_and(|(answered_in, _)| *answered_in <= height);
            let shows_answer = matches!(state, MessageState::Answered(_));
            require!(shows_answer == is_answered, ONCE, "{key} is {state:?} at {height}");
            if is_answered {
                continue;
            }
            let must_wait = order_keys.contains(&order_key) || key.lane.is_some_and(|lane| lanes.contains(&lane));
            let property = if must_wait { "messages keep their order" } else { "the outbox drains" };
            require!(must_wait == (*state == MessageState::Waiting), property, "{key} is {state:?} at {height}");
            order_keys.extend(Some(order_key).filter(|key| !key.is_empty()));
            lanes.extend(key.lane);
        }
    }
    Ok(())
}
