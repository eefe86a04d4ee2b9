//! The messages that wait for an answer (`docs/internals/protocol.md#outbox`).
//!
//! Messages that must not overtake each other share a *queue*, of which only the first is *ready*. A ready message has
//! a *ticket*, by which workers page through a destination. The order is thus replicated state: it survives the worker,
//! and a long queue costs the worker no memory and hides no other message. From feature level 6 on, a message also
//! waits for its [turn](super::deliveries).
//!
//! For example, a machine sends three messages to one HTTP destination:
//!
//! ```text
//! id   order key   state              state once the handler has taken the answer to message 1
//! 1    "a"         ready, ticket 1    removed
//! 2    "a"         waiting            ready, ticket 3
//! 3    none        ready, ticket 2    ready, ticket 2
//! ```
//!
//! A worker that has fetched up to ticket 2 thus finds message 2 on its next page.

use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::outbox::{
    Answer, Backlog, Declaration, DeliveryKey, HttpRequest, Message, MessageState, Salt, Stream, is_name,
};
use lockstep_types::{DecodeError, Deployment, Digest, LogTime, ServiceId, planted};

use super::deliveries::Tracking;
use super::registers::count;
use super::{Job, System, key, split_number};
use crate::transaction::Outgoing;

pub(super) const SETTINGS: u8 = b'd';
pub(super) const COUNTERS: u8 = b'n';
pub(super) const MESSAGES: u8 = b'o';
pub(super) const QUEUES: u8 = b'p';
pub(super) const TICKETS: u8 = b'q';
pub(super) const STATES: u8 = b's';
/// The tables that a restore carries over.
pub(super) const EXPORTED: [u8; 5] = [COUNTERS, MESSAGES, QUEUES, TICKETS, STATES];

/// The approximate memory that a message's entries need in addition to its content.
const MESSAGE_OVERHEAD: u64 = 1024;

pub(super) type Queue = [u8; 16];

/// A copy of the small entries, and sums over the others. A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub(super) struct Outbox {
    pub settings: Settings,
    pub last_id: u64,
    pub last_ticket: u64,
    pub tracking: Tracking,
    /// The sums for each destination that has messages.
    pub backlogs: OrdMap<String, Backlog>,
}

/// What admins have decided. It describes the service, so a restore does not carry it over.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Settings {
    pub declaration: Option<Arc<Declaration>>,
    pub is_paused: bool,
    /// Whether delivery was resumed after the service had been restored.
    pub has_resumed_restore: bool,
    /// The number of changes.
    pub generation: u64,
    /// No inquiry returns it.
    pub salt: Option<Salt>,
}

/// A message, and what only the service knows about it.
#[derive(Debug)]
pub(crate) struct Record {
    pub message: Message,
    pub tag: Bytes,
    queue: Option<Queue>,
}

impl Record {
    /// Returns the size as the quota counts it.
    pub fn bytes(&self) -> u64 {
        message_bytes(&self.message.request, &self.tag)
    }

    pub fn job(&self) -> Job<'_> {
        Job::Answer(&self.message.destination, self.message.key.id)
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let message = Message::read(reader)?;
        let tag = reader.bytes("tag")?;
        let queue = reader.option(|reader| reader.array("queue"))?;
        Ok(Record { message, tag, queue })
    }

    pub(super) fn key(&self, table: u8) -> Vec<u8> {
        numbered(table, &self.message.destination, self.message.key.id)
    }

    /// Returns the prefix of the message's queue, and the message's key in it.
    fn queue_keys(&self) -> Option<(Vec<u8>, Vec<u8>)> {
        let queue = self.queue?;
        let prefix = key(QUEUES, &[&queue]);
        let place = key(QUEUES, &[&queue, &self.message.key.id.to_be_bytes()]);
        Some((prefix, place))
    }
}

/// Returns the size of a message as the quota counts it.
pub(crate) fn message_bytes(request: &HttpRequest, tag: &[u8]) -> u64 {
    MESSAGE_OVERHEAD + (request.bytes() + tag.len()) as u64
}

/// Returns the key of a destination's entry with this id or ticket.
pub(super) fn numbered(table: u8, destination: &str, number: u64) -> Vec<u8> {
    key(table, &[destination.as_bytes(), &[0], &number.to_be_bytes()])
}

/// Returns whether the rest of a key, after its table, is such a name and number.
pub(super) fn is_numbered(rest: &[u8]) -> bool {
    // The name is followed by a zero byte and the eight bytes of the number.
    let Some((name, _)) = rest.split_last_chunk::<9>() else { return false };
    str::from_utf8(name).is_ok_and(is_name)
}

/// What a backlog counts.
#[derive(Clone, Copy)]
enum Item<'a> {
    Message(&'a Record),
    State(&'a MessageState),
}

impl Settings {
    /// Returns whether workers get no messages. The original of a restored service may be alive, or may have delivered
    /// the same messages long ago.
    pub fn pauses(&self, has_import: bool, deployment: &Deployment) -> bool {
        let is_restored_with_code = has_import && deployment.active.is_some();
        self.is_paused || (is_restored_with_code && !self.has_resumed_restore)
    }
}

impl System {
    /// Returns whether workers may deliver to a destination.
    pub(super) fn may_deliver_to(&self, destination: &str) -> bool {
        let is_paused = self.outbox.settings.pauses(self.import.is_some(), &self.registers.deployment);
        !is_paused && self.declaration().is_some_and(|declaration| declaration.destination(destination).is_some())
    }

    /// Returns whether the service was restored, and its delivery has not been resumed.
    pub(super) fn awaits_resume(&self) -> bool {
        self.import.is_some() && !self.outbox.settings.has_resumed_restore
    }

    /// Returns the size of a destination's messages and kept answers.
    pub fn backlog_bytes(&self, destination: &str) -> u64 {
        self.outbox.backlogs.get(destination).map_or(0, |backlog| backlog.bytes)
    }

    pub fn declaration(&self) -> Option<&Arc<Declaration>> {
        self.outbox.settings.declaration.as_ref()
    }

    pub fn last_message(&self) -> u64 {
        self.outbox.last_id
    }

    pub fn declare(&mut self, declaration: Declaration) {
        self.change_settings(Settings { declaration: Some(Arc::new(declaration)), ..self.outbox.settings.clone() });
    }

    /// Keeps the first salt. A second one would leave the results of the old streams behind at every receiver.
    pub fn set_salt(&mut self, salt: Salt) {
        let salt = self.outbox.settings.salt.or(Some(salt));
        self.change_settings(Settings { salt, ..self.outbox.settings.clone() });
    }

    pub fn pause(&mut self, is_paused: bool) {
        let has_resumed_restore = !is_paused && self.import.is_some();
        self.change_settings(Settings { is_paused, has_resumed_restore, ..self.outbox.settings.clone() });
    }

    fn change_settings(&mut self, settings: Settings) {
        if self.outbox.settings != settings {
            self.outbox.settings = settings;
            self.next_generation();
        }
    }

    /// Makes the workers fetch their messages again, and stores the settings.
    pub fn next_generation(&mut self) {
        self.outbox.settings.generation += 1;
        let Settings { declaration, is_paused, has_resumed_restore, generation, salt } = &self.outbox.settings;
        let value = Writer::encode(|out| {
            out.option(declaration.as_deref(), |declaration, out| declaration.write(out));
            out.u8((*is_paused).into()).u8((*has_resumed_restore).into()).u64(*generation);
            out.raw(salt.as_ref().map_or(&[], |salt| salt))
        });
        self.store.put(&[SETTINGS], &value);
    }

    /// Adds a message that a transaction has accepted.
    pub fn enqueue(&mut self, service: ServiceId, time: LogTime, outgoing: &Outgoing) {
        let Outgoing { destination, request, order_key, tag } = outgoing;
        if self.tracks_attempts() {
            self.start_tracking();
        }
        self.outbox.last_id += 1;
        let id = self.outbox.last_id;

        // Choose the queue. To another Lockstep service, a message goes in one of 256 lanes, and each lane is a queue.
        // Otherwise, the messages with one order key form a queue, and those without one need none.
        let queue_of = |kind: u8, name: &[u8]| -> Queue {
            let digest = Digest::of_parts(&[destination.as_bytes(), &[kind], name]);
            *digest.as_bytes().first_chunk().expect("a digest has 32 bytes")
        };
        let queue_of_lane = |lane: u8| queue_of(1, &[lane]);
        let is_ordered = !order_key.is_empty() && !planted!("order-key-ignored");
        let order_queue = if is_ordered { Some(queue_of(0, order_key)) } else { None };
        let declared = self.declaration().and_then(|declaration| declaration.destination(destination));
        let is_lockstep = declared.is_some_and(|declared| declared.is_lockstep);
        let is_in_use = |queue: Queue| self.first_in_queue(&key(QUEUES, &[&queue])).is_some();
        let lane = match order_queue {
            None if is_lockstep => Some(id as u8),
            None => None,
            // If the destination's type has changed, a message still follows the earlier ones with its order key.
            Some(queue) if is_in_use(queue) => None,
            Some([lane, ..]) if is_lockstep || is_in_use(queue_of_lane(lane)) => Some(lane),
            Some(_) => None,
        };
        let queue = lane.map(queue_of_lane).or(order_queue);

        // Store the message.
        let stream = Stream::of(service, self.outbox.settings.salt.as_ref(), destination);
        let message = Message::new(destination.clone(), DeliveryKey::new(stream, id, lane), time, request.clone());
        let record = Record { message, tag: Bytes::copy_from_slice(tag), queue };
        let value = Writer::encode(|out| {
            record.message.write(out).bytes(tag).option(record.queue, |queue, out| out.raw(&queue))
        });
        self.store.put(&record.key(MESSAGES), &value);
        self.count_backlog(Item::Message(&record), 1);

        // Line it up for the handler and for delivery.
        if let Some(order_queue) = order_queue
            && self.tracks_attempts()
        {
            self.take_turn(&record, order_queue);
        }
        let mut is_first = true;
        if let Some((prefix, place)) = record.queue_keys() {
            self.store.put(&place, &[]);
            is_first = self.first_in_queue(&prefix) == Some(id);
        }
        if is_first && self.may_go(&record) {
            self.make_ready(destination, id);
        } else {
            // The last id has changed. `make_ready` saves it too.
            self.save_counters();
        }
    }

    pub fn message(&self, destination: &str, id: u64) -> Option<(Record, MessageState)> {
        let record = self.decoded(&numbered(MESSAGES, destination, id), Record::read)?;
        let state = self.decoded(&record.key(STATES), MessageState::read);
        Some((record, state.unwrap_or(MessageState::Waiting)))
    }

    /// Ends the delivery of a message, and keeps its answer for a retry of the handler.
    pub fn keep_answer(&mut self, record: &Record, answer: &Answer) {
        self.set_answer(record, &MessageState::Answered(answer.clone()));
        self.retry_timer(&record.job().timer(), 0);
    }

    /// Ends the delivery of a message with a state that has its answer.
    pub(super) fn set_answer(&mut self, record: &Record, state: &MessageState) {
        self.end_delivery(record);
        self.store.put(&record.key(STATES), &Writer::encode(|out| state.write(out)));
        self.count_backlog(Item::State(state), 1);
    }

    /// Ends the backoff of messages. A worker keeps its delays by ticket, so it sends a message with a new one at once.
    pub fn retry_messages(&mut self, destination: &str, ids: &[u64]) {
        for id in ids {
            match self.message(destination, *id) {
                Some((record, MessageState::Ready(ticket))) => {
                    self.reset_attempts(&record);
                    self.store.delete(&numbered(TICKETS, destination, ticket));
                    self.make_ready(destination, *id);
                }
                Some((record, MessageState::Answered(_))) => self.set_timer(&record.job().timer(), 0),
                _ => {}
            }
        }
        // After its next scan, a worker allows for an attempt under the old ticket that is still running.
        self.next_generation();
    }

    pub fn remove_message(&mut self, record: &Record) {
        self.end_delivery(record);
        self.store.delete(&record.key(MESSAGES));
        self.count_backlog(Item::Message(record), -1);
        self.forget_delivery(record);
    }

    /// Drops the state of a message, and lets the next one in its queue go.
    fn end_delivery(&mut self, record: &Record) {
        let destination = &record.message.destination;
        match self.decoded(&record.key(STATES), MessageState::read) {
            Some(MessageState::Ready(ticket)) => _ = self.store.delete(&numbered(TICKETS, destination, ticket)),
            Some(state) if state.answer().is_some() => {
                self.count_backlog(Item::State(&state), -1);
                self.cancel_timer(&record.job().timer());
            }
            _ => {}
        }
        self.store.delete(&record.key(STATES));

        let Some((prefix, place)) = record.queue_keys() else { return };
        // A message whose answer was kept has left its queue already.
        let was_queued = self.store.delete(&place);
        if was_queued
            && let Some(next_id) = self.first_in_queue(&prefix)
            && let Some((next, MessageState::Waiting)) = self.message(destination, next_id)
            && !planted!("queue-not-released")
        {
            self.release(&next);
        }
    }

    /// Makes a waiting message ready, unless it still has to wait.
    pub(super) fn release(&mut self, record: &Record) {
        let id = record.message.key.id;
        let is_first = match record.queue_keys() {
            Some((prefix, _)) => self.first_in_queue(&prefix) == Some(id),
            None => true,
        };
        if is_first && self.may_go(record) {
            self.make_ready(&record.message.destination, id);
        }
    }

    /// Returns whether the first message of a queue may become ready.
    ///
    /// A message waits for the handlers of the earlier ones, which may cancel it. In a lane, that would also hold up
    /// the messages with other order keys, so only its answer waits there.
    fn may_go(&self, Record { message, .. }: &Record) -> bool {
        message.key.lane.is_some() || self.has_turn(&message.destination, message.key.id)
    }

    /// Returns the lowest id in the queue whose keys have this prefix.
    pub(super) fn first_in_queue(&self, prefix: &[u8]) -> Option<u64> {
        let (place, _) = self.under(prefix).next()?;
        let (id, _) = split_number(&place)?;
        Some(id)
    }

    /// Gives a message the next ticket, under which workers find it.
    fn make_ready(&mut self, destination: &str, id: u64) {
        self.outbox.last_ticket += 1;
        let ticket = self.outbox.last_ticket;
        self.store.put(&numbered(TICKETS, destination, ticket), &id.to_be_bytes());
        let state = Writer::encode(|out| MessageState::Ready(ticket).write(out));
        self.store.put(&numbered(STATES, destination, id), &state);
        self.save_counters();
    }

    fn save_counters(&mut self) {
        self.store.put(&[COUNTERS], &Writer::encode(|out| out.u64(self.outbox.last_id).u64(self.outbox.last_ticket)));
    }

    /// Adds a message or a kept answer to the sums, or subtracts it if `sign` is -1.
    fn count_backlog(&mut self, item: Item<'_>, sign: i64) {
        let (destination, bytes) = match item {
            Item::Message(record) => (&record.message.destination, record.bytes()),
            Item::State(state) => {
                let Some(answer) = state.answer() else { return };
                (&answer.destination, answer.bytes() as u64)
            }
        };
        let add = |sum: &mut u64, amount: u64| *sum = sum.saturating_add_signed(sign * amount.cast_signed());
        let backlog = self.outbox.backlogs.entry(destination.to_owned()).or_default();
        match item {
            Item::Message(_) => add(&mut backlog.messages, 1),
            Item::State(MessageState::Answered(_)) => add(&mut backlog.unhandled, 1),
            Item::State(_) => {}
        }
        add(&mut backlog.bytes, bytes);
        add(&mut self.totals.message_bytes, bytes);
        if backlog.bytes == 0 {
            self.outbox.backlogs.remove(destination);
        }
    }

    /// Validates an entry of one of this module's tables, and adds it to the sums.
    pub(super) fn restore_outbox(&mut self, key: &[u8], value: &Bytes) -> Result<(), &'static str> {
        let is_valid = Reader::decode(value.clone(), |reader| match key {
            [SETTINGS] => {
                self.outbox.settings = Settings {
                    declaration: reader.option(Declaration::read)?.map(Arc::new),
                    is_paused: reader.flag("pause")?,
                    has_resumed_restore: reader.flag("resumption")?,
                    generation: count(reader, "generation")?,
                    salt: if reader.remaining() > 0 { Some(reader.array("salt")?) } else { None },
                };
                Ok(true)
            }
            [COUNTERS] => {
                let last_id = count(reader, "last id")?;
                let last_ticket = count(reader, "last ticket")?;
                self.outbox.last_id = last_id;
                self.outbox.last_ticket = last_ticket;
                Ok(true)
            }
            [MESSAGES, ..] => {
                let record = Record::read(reader)?;
                self.count_backlog(Item::Message(&record), 1);
                Ok(key == record.key(MESSAGES))
            }
            [STATES, rest @ ..] => {
                let state = MessageState::read(reader)?;
                self.count_backlog(Item::State(&state), 1);
                match state.answer() {
                    Some(answer) => Ok(key == numbered(STATES, &answer.destination, answer.key.id)),
                    None => Ok(is_numbered(rest)),
                }
            }
            [TICKETS, rest @ ..] => reader.u64("id").map(|_| is_numbered(rest)),
            [QUEUES, rest @ ..] => Ok(rest.len() == size_of::<(Queue, u64)>()),
            _ => Ok(false),
        });
        if is_valid == Ok(true) { Ok(()) } else { Err("malformed entry of the outbox") }
    }
}
