//! The history of events. It is replicated state, so a client can resume a watch on any replica.
//!
//! Event numbers are consecutive, except where a restore has skipped some. The events before such a gap stay readable,
//! and a watch that reaches the gap ends as if the history were compacted there.

use std::ops::Bound;

use bytes::Bytes;
use lockstep_proof::EventPage;
use lockstep_types::{FeatureLevel, MachineEvent, planted};

use super::{System, key, split_number};
use crate::store::FrozenStore;
use crate::transaction::is_topic;

pub(super) const EVENTS: u8 = b'e';

/// The approximate memory that an event needs in addition to its content.
const EVENT_OVERHEAD: u64 = 192;
/// The size at which a page of events is full.
const PAGE_BYTES: u64 = 256 << 10;

impl System {
    pub(super) fn append_event(&mut self, topic: &str, payload: &[u8]) {
        let topic_bytes = u8::try_from(topic.len()).expect("the transaction limits the topic");
        let value = [&[topic_bytes], topic.as_bytes(), payload].concat();
        self.registers.last_event += 1;
        self.count_event(self.registers.last_event, &value);
        self.store.put(&key(EVENTS, &[&self.registers.last_event.to_be_bytes()]), &value);
    }

    /// Drops the oldest events until the history fits its limits.
    pub(super) fn compact_events(&mut self) {
        while self.totals.event_bytes > self.retention.event_bytes.max(self.block.floor.events) {
            let Some((sequence, bytes)) = self.oldest_event() else { break };
            if self.keeps_event(sequence) {
                break;
            }
            self.totals.events -= 1;
            self.totals.event_bytes -= bytes;
            self.store.delete(&key(EVENTS, &[&sequence.to_be_bytes()]));
            self.on_event_dropped(sequence);
        }
    }

    /// Returns the number and the size of the oldest event.
    fn oldest_event(&self) -> Option<(u64, u64)> {
        let (entry, value) = self.first::<EVENTS>()?;
        let (sequence, _) = split_number(&entry)?;
        Some((sequence, event_bytes(&value)))
    }

    /// Returns the lowest number after which the history is complete.
    pub(super) fn compacted_event(&self) -> u64 {
        let newest = self.registers.last_event;
        let by_count = newest.saturating_sub(self.totals.events);
        // Below this level, no restore skips numbers, so the count tells where the history starts.
        if self.level() < FeatureLevel::RENUMBERING {
            return by_count;
        }
        let (before_run, last_of_run) = self.totals.event_run;
        // The newest number is that of no event if a restore has skipped to it.
        if last_of_run == newest { by_count.max(before_run) } else { newest }
    }

    /// Returns the next events above `after`, up to a page.
    pub fn event_page(&self, after: u64) -> EventPage {
        let status = self.status();
        let store = self.store.freeze();
        let may_read = after >= status.compacted_event || self.level() >= FeatureLevel::RENUMBERING;

        let mut events = Vec::new();
        if let Some(following) = self::after(&store, after, status.compacted_event)
            && may_read
        {
            let mut bytes = 0;
            for event in following {
                if bytes >= PAGE_BYTES {
                    break;
                }
                bytes += event_bytes(&event.payload);
                events.push(event);
            }
        }
        EventPage { compacted: status.compacted_event, last: status.last_event, events }
    }

    pub(super) fn restore_event(&mut self, sequence: &[u8], value: &Bytes) -> Result<(), &'static str> {
        match decode(sequence, value) {
            Some(event) if (1..=self.registers.last_event).contains(&event.sequence) => {
                self.count_event(event.sequence, value)
            }
            _ => return Err("malformed event"),
        }
        Ok(())
    }

    /// Adds an event to the totals. It must be newer than all that they count.
    fn count_event(&mut self, sequence: u64, value: &[u8]) {
        let (before_run, last_of_run) = self.totals.event_run;
        let continues_run = sequence == last_of_run + 1;
        self.totals.event_run = if continues_run { (before_run, sequence) } else { (sequence - 1, sequence) };
        self.totals.events += 1;
        self.totals.event_bytes += event_bytes(value);
    }
}

fn event_bytes(value: &[u8]) -> u64 {
    EVENT_OVERHEAD + value.len() as u64
}

/// Iterates over the events that follow `after` without a gap. Returns `None` if a gap comes first.
pub(super) fn after(store: &FrozenStore, after: u64, compacted: u64) -> Option<impl Iterator<Item = MachineEvent>> {
    let is_complete = after >= compacted;
    let after = if planted!("event-repeated") { after.saturating_sub(1) } else { after };
    let start = key(EVENTS, &[&after.to_be_bytes()]);
    let entries = store.range(Bound::Excluded(&start), Bound::Excluded(&[EVENTS + 1]));
    let stored = entries.filter_map(|(key, value)| decode(&key[1..], &value.to_bytes()));

    // Where the history may have gaps, the n-th event must have the number `after + n`.
    let counted = stored.zip(1..);
    let consecutive = counted.take_while(move |(event, count)| is_complete || event.sequence - after == *count);
    let mut events = consecutive.map(|(event, _)| event).peekable();
    if !is_complete && events.peek().is_none() {
        return None;
    }
    Some(events)
}

fn decode(sequence: &[u8], value: &Bytes) -> Option<MachineEvent> {
    let (sequence, []) = split_number(sequence)? else { return None };
    let (topic_bytes, rest) = value.split_first()?;
    let (topic, payload) = rest.split_at_checked(usize::from(*topic_bytes))?;
    if !is_topic(topic) {
        return None;
    }
    Some(MachineEvent {
        sequence,
        topic: String::from_utf8_lossy(topic).into_owned(),
        payload: value.slice_ref(payload),
    })
}
