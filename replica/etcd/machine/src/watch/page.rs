//! Recent events, which all watches of a replica share.

use std::sync::OnceLock;

use prost::Message;

use crate::pb::event::EventType;
use crate::{Position, StoredEvent, View, pb};

/// A page ends at this number of events, so that reading it takes about a millisecond.
const PAGE_EVENTS: usize = 1024;
/// A page ends once its events can occupy this much memory.
const PAGE_BYTES: usize = 2 << 20;
/// The number of the field `events` in a `WatchResponse`.
const EVENTS_FIELD: u32 = 11;

/// An event and its encodings, which are made on first use.
#[derive(Debug)]
pub(super) struct Record {
    pub kv: pb::KeyValue,
    previous: Option<pb::KeyValue>,
    /// The encodings without and with the previous value.
    encoded: [OnceLock<Box<[u8]>>; 2],
}

impl Record {
    pub fn load(view: View<'_>, event: &StoredEvent<'_>, prev_kv: bool) -> Self {
        // As in etcd, a put that creates a key has no previous value, even if the same revision has deleted one.
        let creates = event.meta.create_revision == event.meta.position.revision;
        let previous = if prev_kv && !creates { view.previous(event) } else { None };
        Record { kv: view.key_value(event), previous, encoded: Default::default() }
    }

    pub fn is_delete(&self) -> bool {
        self.kv.version == 0
    }

    /// Returns the event as a field of a `WatchResponse`.
    pub fn encoded(&self, prev_kv: bool) -> &[u8] {
        let previous = if prev_kv { self.previous.as_ref() } else { None };
        let [without_previous, with_previous] = &self.encoded;
        let encoding = if previous.is_some() { with_previous } else { without_previous };
        encoding.get_or_init(|| {
            let kind = if self.is_delete() { EventType::Delete } else { EventType::Put };
            let event = pb::Event { r#type: kind.into(), kv: Some(self.kv.clone()), prev_kv: previous.cloned() };
            let mut out = Vec::with_capacity(prost::encoding::message::encoded_len(EVENTS_FIELD, &event));
            prost::encoding::message::encode(EVENTS_FIELD, &event, &mut out);
            out.into()
        })
    }

    /// Returns the memory of the record with both encodings. The values themselves are shared with the store.
    fn bytes(&self) -> usize {
        size_of::<Self>() + 2 * self.kv.encoded_len() + self.previous.as_ref().map_or(0, Message::encoded_len)
    }
}

/// Consecutive events. A page can end within a revision.
#[derive(Debug)]
pub struct Page {
    pub(super) from: Position,
    /// The position at which the next page starts.
    pub(super) next: Position,
    pub(super) records: Vec<Record>,
    pub(super) bytes: usize,
    /// Whether compaction has removed events at `from`. The page then has no records and ends at the newest revision.
    pub(super) is_gap: bool,
    is_last: bool,
}

impl Page {
    /// Reads a bounded number of events.
    pub fn read(view: View<'_>, from: Position) -> Self {
        let head = view.head();
        let next = Position::after(head.revision).max(from);
        let is_gap = from < head.retained;
        let mut page = Page { from, next, records: Vec::new(), bytes: size_of::<Self>(), is_gap, is_last: true };
        if is_gap {
            return page;
        }
        for event in view.events(from) {
            if page.records.len() == PAGE_EVENTS || page.bytes >= PAGE_BYTES {
                page.next = event.meta.position;
                page.is_last = false;
                break;
            }
            let record = Record::load(view, &event, true);
            page.bytes += record.bytes();
            page.records.push(record);
        }
        page.records.shrink_to_fit();
        page
    }

    /// Returns whether the store had no later event.
    pub fn is_last(&self) -> bool {
        self.is_last
    }
}

/// Returns the newest revision that has an event before a position.
pub(super) fn last_begun(next: Position) -> i64 {
    if next.index == 0 { next.revision - 1 } else { next.revision }
}
