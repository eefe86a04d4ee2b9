//! Checks the outbox that a replica shows against the history of each message.
//!
//! The history has no queues, tickets or lanes. It records only when a message was sent, answered and removed.

use lockstep_machine::{MachineView, Outgoing};
use lockstep_types::Height;
use lockstep_types::codec::Reader;
use lockstep_types::control::{Cursor, Inquiry, Page};
use lockstep_types::outbox::{DeliveryKey, MessageState};

use super::machine_model::Delivery;
use super::{Violation, require};
use crate::machine::application::{ITSELF, PROVIDER, Verdict};

const ONCE: &str = "each answer is handled exactly once";

/// The history of a message. Its id is its position among all messages, from 1.
#[derive(Debug)]
pub(super) struct Sent {
    pub message: Outgoing,
    pub sent_in: Height,
    /// Whether its handler waits for those of the earlier messages with its order key.
    pub takes_turns: bool,
    pub delivery: Delivery,
    pub ending: Option<Ending>,
    /// The block in which its handler succeeded, or an admin discarded it.
    pub removed_in: Option<Height>,
    /// The key with which a replica first showed it.
    pub key: Option<DeliveryKey>,
}

/// The end of a delivery.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ending {
    pub height: Height,
    pub verdict: Verdict,
    /// The block in which the handler first got the answer. It is held until then.
    pub kept_in: Option<Height>,
}

impl Sent {
    pub fn awaits_answer(&self) -> bool {
        self.ending.is_none() && self.removed_in.is_none()
    }

    pub fn takes_turns_with(&self, other: &Sent) -> bool {
        let has_same_destination = self.message.destination == other.message.destination;
        let has_same_order_key = self.message.order_key == other.message.order_key;
        self.takes_turns && other.takes_turns && has_same_destination && has_same_order_key
    }

    fn exists_at(&self, height: Height) -> bool {
        self.sent_in <= height && self.removed_in.is_none_or(|removed| height < removed)
    }
}

/// Checks a view of the state after the block at `height`. It must show exactly the messages that exist then, each
/// unchanged, and a message without an answer must wait if and only if an earlier one holds it back.
pub(super) fn check(history: &mut [Sent], view: &MachineView, height: Height) -> Result<(), Violation> {
    for destination in [PROVIDER, ITSELF] {
        let list = view.inquire(&Inquiry::List(Cursor::new(destination, 0, u32::MAX))).expect("a list never fails");
        let shown = Reader::decode(list, Page::read).expect("a list is a page").messages;
        let exists = |sent: &Sent| sent.message.destination == destination && sent.exists_at(height);
        let (ids, expected): (Vec<u64>, Vec<_>) = (1..).zip(&mut *history).filter(|(_, sent)| exists(sent)).unzip();
        let shown_ids: Vec<u64> = shown.iter().map(|(message, _)| message.key.id).collect();
        require!(shown_ids == ids, ONCE, "{destination} has the messages {shown_ids:?} at {height}, not {ids:?}");

        // The order keys and the lanes of the earlier messages that have no answer.
        let mut order_keys = Vec::new();
        let mut lanes = Vec::new();
        // The order keys of the earlier messages whose handlers have to go first.
        let mut turns = Vec::new();
        for ((message, state), sent) in shown.iter().zip(expected) {
            let key = message.key;
            let order_key = &sent.message.order_key;
            let first_key = *sent.key.get_or_insert(key);
            let is_same = key == first_key && message.request == sent.message.request;
            require!(is_same, "a message and its key never change", "{message:?} was sent as {:?}", sent.key);
            // The history may be ahead of this replica, so ignore what happened above `height`.
            let ending = sent.ending.filter(|ending| ending.height <= height);
            let kept_in = ending.and_then(|ending| ending.kept_in);
            let is_kept = kept_in.is_some_and(|kept_in| kept_in <= height);
            require!(matches!(state, MessageState::Answered(_)) == is_kept, ONCE, "{key} is {state:?} at {height}");
            let lacks_turn = turns.contains(&order_key);
            if sent.takes_turns {
                turns.push(order_key);
            }
            if ending.is_some() {
                require!(!matches!(state, MessageState::Ready(_)), ONCE, "{key} is {state:?} at {height}");
                continue;
            }
            let is_held_back = match key.lane {
                Some(lane) => lanes.contains(&lane),
                None => lacks_turn,
            };
            let must_wait = order_keys.contains(&order_key) || is_held_back;
            let property = if must_wait { "messages keep their order" } else { "the outbox drains" };
            require!(must_wait == (*state == MessageState::Waiting), property, "{key} is {state:?} at {height}");
            if !order_key.is_empty() {
                order_keys.push(order_key);
            }
            lanes.extend(key.lane);
        }
    }
    Ok(())
}
