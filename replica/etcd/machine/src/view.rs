//! Reads keys, events and leases from a live or a frozen store.

use std::ops::Bound;

use bytes::Bytes;
use lockstep_machine::{FrozenStore, Key, Store, Stored};

use crate::layout::{self, ATTACHED, EVENT, HEAD, Head, INLINE_BYTES, KEY, LEASE, Lease, Meta, OVERFLOW, Position};
use crate::{Error, pb};

/// A set of keys in etcd's notation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRange<'a> {
    /// The first key.
    pub key: &'a [u8],
    /// The key after the last. If it is empty, the range is only `key`. A single zero byte means that there is no end.
    pub end: &'a [u8],
}

impl KeyRange<'_> {
    /// Returns whether the range includes a key.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self.end {
            [] => key == self.key,
            [0] => key >= self.key,
            end => key >= self.key && key < end,
        }
    }
}

/// The work and the memory that a request may still use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// The number of entries that it may examine.
    pub entries: u64,
    /// The bytes of keys and values that it may hold.
    pub bytes: usize,
}

impl Budget {
    /// The budget of a read on the consensus thread. A larger read continues on a frozen store in another thread.
    pub const INLINE: Budget = Budget { entries: 256, bytes: 64 << 10 };

    /// Charges one entry.
    ///
    /// # Errors
    /// The budget is spent.
    pub fn charge_entry(&mut self) -> Result<(), Error> {
        self.entries = self.entries.checked_sub(1).ok_or(Error::ResponseTooLarge)?;
        Ok(())
    }

    /// Charges memory.
    ///
    /// # Errors
    /// The budget is spent.
    pub fn charge_bytes(&mut self, bytes: usize) -> Result<(), Error> {
        self.bytes = self.bytes.checked_sub(bytes).ok_or(Error::ResponseTooLarge)?;
        Ok(())
    }
}

/// An event in the history.
#[derive(Clone, Debug)]
pub struct StoredEvent<'a> {
    /// The position and the key's metadata.
    pub meta: Meta,
    entry: Stored<'a>,
    /// The offsets in the entry of the key and of the value's first part, which ends it.
    key_start: usize,
    value_start: usize,
}

impl<'a> StoredEvent<'a> {
    fn decode(entry: Stored<'a>) -> Option<Self> {
        let (meta, key, inline_value) = layout::decode_event(&entry)?;
        let value_start = entry.len() - inline_value.len();
        Some(StoredEvent { meta, key_start: value_start - key.len(), value_start, entry })
    }

    /// Returns the key.
    pub fn key(&self) -> &[u8] {
        &self.entry[self.key_start..self.value_start]
    }

    fn inline_value(&self) -> &[u8] {
        &self.entry[self.value_start..]
    }

    /// Returns whether the value may continue in another entry.
    pub(crate) fn may_overflow(&self) -> bool {
        self.inline_value().len() == INLINE_BYTES
    }
}

pub(crate) type Entries<'a> = Box<dyn Iterator<Item = (Key<'a>, Stored<'a>)> + 'a>;

/// The state of the etcd machine at one height.
#[derive(Clone, Copy, Debug)]
pub enum View<'a> {
    /// The executor's store.
    Live(&'a Store),
    /// A frozen copy, which any thread can read. Writes are slower while a copy exists.
    Frozen(&'a FrozenStore),
}

impl<'a> View<'a> {
    /// Returns the revisions of the store.
    pub fn head(self) -> Head {
        self.get(&[HEAD]).and_then(|head| Head::decode(&head)).unwrap_or_default()
    }

    /// Iterates over the events from a position on. They are complete if it is at least [`Head::retained`].
    pub fn events(self, from: Position) -> impl Iterator<Item = StoredEvent<'a>> + use<'a> {
        self.scan(&from.key(EVENT), &[EVENT + 1]).filter_map(|(_, entry)| StoredEvent::decode(entry))
    }

    /// Returns the key and value that an event has stored. For a delete, only the key and `mod_revision` are set.
    pub fn key_value(self, event: &StoredEvent<'_>) -> pb::KeyValue {
        let overflow = if event.may_overflow() { self.get(&event.meta.position.key(OVERFLOW)) } else { None };
        let value = match overflow {
            Some(rest) => [event.inline_value(), &rest].concat().into(),
            None => event.entry.slice_ref(event.inline_value()),
        };
        let key = event.entry.slice_ref(event.key());
        pb::KeyValue { value, ..without_value(key, &event.meta) }
    }

    /// Returns what an event's key held before the event's revision, which is a watch's `prev_kv`.
    pub fn previous(self, event: &StoredEvent<'_>) -> Option<pb::KeyValue> {
        let mut unlimited = Budget { entries: u64::MAX, bytes: 0 };
        let start_of_revision = Position::first(event.meta.position.revision);
        let previous = self.resolve(event.meta, start_of_revision, &mut unlimited).ok()??;
        self.load(&previous)
    }

    /// Returns what an event's key held just before the event, which is a write's `prev_kv`.
    pub(crate) fn replaced_by(self, event: &StoredEvent<'_>) -> Option<pb::KeyValue> {
        let previous = self.event(event.meta.previous)?;
        if previous.meta.is_delete() {
            return None;
        }
        Some(self.key_value(&previous))
    }

    /// Returns the key and value of the event that has this metadata.
    pub fn load(self, meta: &Meta) -> Option<pb::KeyValue> {
        Some(self.key_value(&self.event(meta.position)?))
    }

    /// Iterates in key order over the keys of a range that exist just before a position, with their metadata. The
    /// position must be at least [`Head::retained`]. Each entry that is examined is charged to the budget.
    pub fn keys<'b>(
        self,
        range: KeyRange<'a>,
        before: Position,
        budget: &'b mut Budget,
    ) -> impl Iterator<Item = Result<(Key<'a>, Meta), Error>> + use<'a, 'b> {
        // A single key takes a lookup and a range takes a scan. Chaining the two gives one type of iterator.
        let (single, several) = match range.end {
            [] => (self.get(&layout::key_entry(range.key)).map(|entry| (range.key.into(), entry)), None),
            [0] => (None, Some(self.scan(&layout::key_entry(range.key), &[KEY + 1]))),
            end => (None, Some(self.scan(&layout::key_entry(range.key), &layout::key_entry(end)))),
        };
        // The keys of a scan start with the byte of their table.
        let scanned = several.into_iter().flatten().map(|(key, entry)| (key.skip(1), entry));
        let entries = single.into_iter().chain(scanned);

        entries.filter_map(move |(key, entry)| {
            let newest = Meta::read(&mut &**entry)?;
            let resolved = budget.charge_entry().and_then(|()| self.resolve(newest, before, budget));
            match resolved {
                Ok(Some(meta)) => Some(Ok((key, meta))),
                Ok(None) => None,
                Err(error) => Some(Err(error)),
            }
        })
    }

    /// Returns a lease.
    pub fn lease(self, id: i64) -> Option<Lease> {
        Lease::decode(&self.get(&layout::lease_entry(LEASE, id))?)
    }

    /// Returns the number of leases.
    pub fn lease_count(self) -> u32 {
        let Some(count) = self.get(&[layout::LEASE_COUNT]) else { return 0 };
        count.first_chunk().copied().map_or(0, u32::from_be_bytes)
    }

    /// Iterates over the ids of all leases.
    pub fn leases(self) -> impl Iterator<Item = i64> + use<'a> {
        self.scan(&[LEASE], &[LEASE + 1]).filter_map(|(key, _)| Some(i64::from_be_bytes(key[1..].try_into().ok()?)))
    }

    /// Iterates over the ids of the leases that have keys. That includes one that has ended and expires in parts.
    pub fn leases_with_keys(self) -> impl Iterator<Item = i64> + use<'a> {
        // One seek for each lease skips its other keys. The entries are in the order of the ids as unsigned numbers.
        let first_from = move |id: u64| {
            let (key, _) = self.scan(&layout::lease_entry(ATTACHED, id.cast_signed()), &[ATTACHED + 1]).next()?;
            Some(u64::from_be_bytes(*key[1..].first_chunk()?))
        };
        std::iter::successors(first_from(0), move |id| first_from(id.checked_add(1)?)).map(u64::cast_signed)
    }

    /// Iterates over the keys of a lease in key order.
    pub fn attached(self, id: i64) -> impl Iterator<Item = Key<'a>> + use<'a> {
        self.attached_from(id, &[])
    }

    /// The same from a key on.
    pub fn attached_from(self, id: i64, first: &[u8]) -> impl Iterator<Item = Key<'a>> + use<'a> {
        let prefix = layout::lease_entry(ATTACHED, id);
        self.scan(&layout::attachment(id, first), &[ATTACHED + 1]).map_while(move |(key, _)| key.without(&prefix))
    }

    /// Returns the metadata of a key's newest event, which may be a delete.
    pub(crate) fn newest(self, key: &[u8]) -> Option<Meta> {
        Meta::read(&mut &**self.get(&layout::key_entry(key))?)
    }

    pub(crate) fn event(self, position: Position) -> Option<StoredEvent<'a>> {
        StoredEvent::decode(self.get(&position.key(EVENT))?)
    }

    /// Follows a key's events back to the last one before a position. Returns `None` if the key did not exist then.
    fn resolve(self, mut meta: Meta, before: Position, budget: &mut Budget) -> Result<Option<Meta>, Error> {
        while meta.position >= before {
            budget.charge_entry()?;
            // The shortcut is safe only if it is itself too new. Otherwise it could skip the wanted event.
            let earlier = if meta.shortcut >= before { meta.shortcut } else { meta.previous };
            // Compaction removes a delete without changing the link to it.
            let Some(event) = self.event(earlier) else { return Ok(None) };
            meta = event.meta;
        }
        if meta.is_delete() { Ok(None) } else { Ok(Some(meta)) }
    }

    pub(crate) fn get(self, key: &[u8]) -> Option<Stored<'a>> {
        match self {
            View::Live(store) => store.get(key),
            View::Frozen(store) => store.get(key),
        }
    }

    /// Iterates over the entries of the store from `start` up to, but not including, `end`.
    pub(crate) fn scan(self, start: &[u8], end: &[u8]) -> Entries<'a> {
        if start >= end {
            return Box::new(std::iter::empty());
        }
        match self {
            View::Live(store) => Box::new(store.range(Bound::Included(start), Bound::Excluded(end))),
            View::Frozen(store) => Box::new(store.range(Bound::Included(start), Bound::Excluded(end))),
        }
    }
}

pub(crate) fn without_value(key: Bytes, meta: &Meta) -> pb::KeyValue {
    let Meta { position, create_revision, version, lease, .. } = *meta;
    pb::KeyValue { key, create_revision, mod_revision: position.revision, version, value: Bytes::new(), lease }
}
