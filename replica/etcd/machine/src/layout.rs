//! The entries in the store. Numbers in keys are big-endian, so that key order is numeric order.
//!
//! | Key | Value |
//! |---|---|
//! | `a`, lease id, key | Empty. The key is attached to the lease. |
//! | `b` | The service clock at the last election, if there were leases then and have been since |
//! | `e`, position | An event: its [`Meta`], the length of its key, the key and the value |
//! | `h` | The [`Head`] |
//! | `k`, key | The [`Meta`] of the key's newest event |
//! | `l`, lease id | The [`Lease`] |
//! | `n` | The number of leases, unless it is 0 |
//! | `o`, position | The part of an event's value beyond [`INLINE_BYTES`] |
//! | `r`, name | A role, as etcd's message |
//! | `s` | The [`Settings`](crate::auth::Settings) of authentication, once they have changed |
//! | `t`, digest | A [`Token`](crate::auth::Token) |
//! | `u`, name | A [`StoredUser`](crate::auth::StoredUser) |
//!
//! The tables `b` and `r` to `u` need feature level 5.
//!
//! For example, a put of `x` at revision 2, a put of `y` at revision 3 and a delete of `x` at revision 4 leave these
//! entries. A position is written as revision.index.
//!
//! ```text
//! e 2.0   x, version 1, its value    no previous event
//! e 3.0   y, version 1, its value    no previous event
//! e 4.0   x, version 0 (a delete)    previous event 2.0
//! h       revision 4
//! k x     the meta of event 4.0
//! k y     the meta of event 3.0
//! ```
//!
//! A read of `x` at revision 3 starts at `k x`, finds that event 4.0 is too new, and follows its link to event 2.0.
//!
//! A snapshot is checked entry by entry, so readers tolerate a missing counterpart.

use lockstep_machine::Store;
use lockstep_types::FeatureLevel;

use crate::limits::{KEY_BYTES_MAX, LEASE_KEYS_MAX, TTL_MAX};

pub(crate) const ATTACHED: u8 = b'a';
pub(crate) const ELECTED: u8 = b'b';
pub(crate) const EVENT: u8 = b'e';
pub(crate) const HEAD: u8 = b'h';
pub(crate) const KEY: u8 = b'k';
pub(crate) const LEASE: u8 = b'l';
pub(crate) const LEASE_COUNT: u8 = b'n';
pub(crate) const OVERFLOW: u8 = b'o';
pub(crate) const ROLE: u8 = b'r';
pub(crate) const AUTH: u8 = b's';
pub(crate) const TOKEN: u8 = b't';
pub(crate) const USER: u8 = b'u';

/// The largest part of a value that its event holds. etcd's values can be larger than those of the store.
pub(crate) const INLINE_BYTES: usize = 1 << 20;
/// The bound on stored revisions and versions, which keeps increments from overflowing.
const NUMBER_MAX: i64 = i64::MAX / 2;
/// The maximum size of an encoded [`Meta`] and a key's length.
const META_BYTES_MAX: usize = 96;

const _: () = assert!(META_BYTES_MAX + KEY_BYTES_MAX + INLINE_BYTES <= Store::VALUE_BYTES_MAX);
const _: () = assert!(9 + KEY_BYTES_MAX <= Store::KEY_BYTES_MAX);

/// The place of an event in the history. The default value precedes all events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The revision.
    pub revision: i64,
    /// The index among the events of that revision.
    pub index: u32,
}

impl Position {
    /// Returns the position of a revision's first event.
    pub fn first(revision: i64) -> Self {
        Position { revision, index: 0 }
    }

    /// Returns the lowest position after all events of a revision.
    pub fn after(revision: i64) -> Self {
        Position::first(revision.saturating_add(1))
    }

    /// Returns the key of this position in a table.
    pub(crate) fn key(self, table: u8) -> [u8; 13] {
        let mut key = [table; 13];
        key[1..9].copy_from_slice(&self.revision.max(0).to_be_bytes());
        key[9..].copy_from_slice(&self.index.to_be_bytes());
        key
    }

    fn write(self, out: &mut Vec<u8>) {
        write_numbers(out, [self.revision.cast_unsigned(), self.index.into()]);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        let revision = read_bounded(bytes)?;
        let index = read_number(bytes)?.try_into().ok()?;
        Some(Position { revision, index })
    }
}

/// The revisions of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The newest revision.
    pub revision: i64,
    /// The revision of the last compaction, or -1. New reads and watches below it are refused.
    pub compacted: i64,
    /// The start of the intact history. Events from here on exist, and so do the values that they replaced. It follows
    /// `compacted` with a delay.
    pub retained: Position,
    /// The revision below which compacted events are being removed.
    pub(crate) sweep_to: i64,
}

impl Default for Head {
    fn default() -> Self {
        Head { revision: 1, compacted: -1, retained: Position::default(), sweep_to: 0 }
    }
}

impl Head {
    /// Returns whether compacted events are waiting to be removed.
    pub fn is_compacting(&self) -> bool {
        self.retained.revision < self.compacted.max(self.sweep_to)
    }

    /// Returns whether [`Request::Reclaim`](crate::Request) has events to remove.
    pub fn is_reclaimable(&self) -> bool {
        self.retained.revision <= self.compacted
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        // The fixed size keeps a write of the head from growing a full store.
        let numbers =
            [self.revision, self.compacted, self.retained.revision, self.retained.index.into(), self.sweep_to];
        numbers.map(i64::to_be_bytes).as_flattened().to_vec()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let [revision, compacted, retained, index, sweep_to] = fixed_numbers(bytes)?;
        let retained = Position { revision: retained, index: index.try_into().ok()? };
        let is_valid = (1..=NUMBER_MAX).contains(&revision)
            && (-1..=revision).contains(&compacted)
            && (0..=revision + 1).contains(&retained.revision)
            && (0..=revision + 1).contains(&sweep_to);
        is_valid.then_some(Head { revision, compacted, retained, sweep_to })
    }
}

/// What an event says about its key, apart from the value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// The position. Its revision is the key's `mod_revision`.
    pub position: Position,
    /// The revision that created the key, or 0 for a delete.
    pub create_revision: i64,
    /// The number of puts since the key was created, or 0 for a delete.
    pub version: i64,
    /// The lease, or 0.
    pub lease: i64,
    /// The key's previous event, or the default if it has none.
    pub(crate) previous: Position,
    /// An event of the key that is up to 256 events older. It shortens the search for an old version.
    pub(crate) shortcut: Position,
    /// The number of earlier events with the same `shortcut`.
    pub(crate) depth: u8,
}

impl Meta {
    /// Returns whether the event is a delete.
    pub fn is_delete(&self) -> bool {
        self.version == 0
    }

    /// Returns a delete at `position` that follows the key's `newest` event.
    pub(crate) fn after(newest: Option<&Meta>, position: Position) -> Self {
        let Some(newest) = newest else { return Meta { position, ..Meta::default() } };
        // The depth wraps after 256 events, which starts a new group of events that share a shortcut.
        let depth = newest.depth.wrapping_add(1);
        let shortcut = if depth == 0 { newest.position } else { newest.shortcut };
        Meta { position, previous: newest.position, shortcut, depth, ..Meta::default() }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(META_BYTES_MAX);
        self.position.write(&mut out);
        write_numbers(&mut out, [self.create_revision, self.version, self.lease].map(i64::cast_unsigned));
        self.previous.write(&mut out);
        self.shortcut.write(&mut out);
        write_numbers(&mut out, [self.depth.into()]);
        out
    }

    /// Reads a prefix of `bytes`. The links must point back, so that following them ends.
    pub(crate) fn read(bytes: &mut &[u8]) -> Option<Self> {
        let meta = Meta {
            position: Position::read(bytes)?,
            create_revision: read_bounded(bytes)?,
            version: read_bounded(bytes)?,
            lease: read_number(bytes)?.cast_signed(),
            previous: Position::read(bytes)?,
            shortcut: Position::read(bytes)?,
            depth: read_number(bytes)?.try_into().ok()?,
        };
        let links_point_back = meta.previous.max(meta.shortcut) < meta.position;
        links_point_back.then_some(meta)
    }
}

/// Splits an event into its meta, its key and the inline part of its value.
pub(crate) fn decode_event(mut bytes: &[u8]) -> Option<(Meta, &[u8], &[u8])> {
    let meta = Meta::read(&mut bytes)?;
    let length = usize::try_from(read_number(&mut bytes)?).ok()?;
    let (key, value) = bytes.split_at_checked(length)?;
    Some((meta, key, value))
}

/// A lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The granted TTL in seconds.
    pub ttl: i64,
    /// The time of the service clock at the last renewal, in microseconds. It wraps around for an imported lease that
    /// was renewed before the clock started.
    pub(crate) renewed: u64,
    /// The number of attached keys.
    pub keys: u64,
}

impl Lease {
    pub(crate) fn encode(&self) -> Vec<u8> {
        [self.ttl.cast_unsigned(), self.renewed, self.keys].map(u64::to_be_bytes).as_flattened().to_vec()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let [ttl, renewed, keys] = fixed_numbers(bytes)?;
        let lease = Lease { ttl, renewed: renewed.cast_unsigned(), keys: keys.cast_unsigned() };
        let is_valid = (1..=TTL_MAX).contains(&ttl) && lease.keys <= LEASE_KEYS_MAX;
        is_valid.then_some(lease)
    }
}

/// Returns the key of the entry that names a key's newest event.
pub(crate) fn key_entry(key: &[u8]) -> Vec<u8> {
    [&[KEY], key].concat()
}

/// Returns the key of a lease in a table. In [`LEASE`], it is also the name of the lease's timer.
pub(crate) fn lease_entry(table: u8, id: i64) -> [u8; 9] {
    let mut key = [table; 9];
    key[1..].copy_from_slice(&id.to_be_bytes());
    key
}

/// Returns the key of the entry that attaches a key to a lease.
pub(crate) fn attachment(id: i64, key: &[u8]) -> Vec<u8> {
    [&lease_entry(ATTACHED, id), key].concat()
}

/// Returns whether the machine could have written an entry.
pub(crate) fn is_valid(key: &[u8], mut value: &[u8]) -> bool {
    let is_key = |key: &[u8]| (1..=KEY_BYTES_MAX).contains(&key.len());
    match key.split_first() {
        Some((&ATTACHED, rest)) => rest.get(8..).is_some_and(is_key) && value.is_empty(),
        Some((&EVENT, _)) => decode_event(value).is_some_and(|(meta, name, value)| {
            meta.position.key(EVENT) == key && is_key(name) && value.len() <= INLINE_BYTES
        }),
        Some((&HEAD, [])) => Head::decode(value).is_some(),
        Some((&KEY, name)) => is_key(name) && Meta::read(&mut value).is_some() && value.is_empty(),
        Some((&LEASE, id)) => id.len() == 8 && Lease::decode(value).is_some(),
        Some((&LEASE_COUNT, [])) => value.len() == 4,
        Some((&OVERFLOW, position)) => position.len() == 12 && value.len() <= INLINE_BYTES,
        Some((&ELECTED, [])) => value.len() == 8,
        Some((&table, name)) => crate::auth::is_valid(table, name, value),
        None => false,
    }
}

/// Returns the feature level that an entry needs.
pub(crate) fn level_of(key: &[u8]) -> FeatureLevel {
    match key.first() {
        Some(&ELECTED) => FeatureLevel::ETCD_TTL_RESTART,
        Some(&(ROLE..=USER)) => FeatureLevel::ETCD_USERS,
        _ => FeatureLevel::BASE,
    }
}

/// Decodes exactly `N` big-endian numbers of eight bytes each.
pub(crate) fn fixed_numbers<const N: usize>(bytes: &[u8]) -> Option<[i64; N]> {
    let (chunks, []) = bytes.as_chunks() else { return None };
    let numbers = <[[u8; 8]; N]>::try_from(chunks).ok()?;
    Some(numbers.map(i64::from_be_bytes))
}

/// Appends numbers as the varints of protocol buffers.
pub(crate) fn write_numbers(out: &mut Vec<u8>, numbers: impl IntoIterator<Item = u64>) {
    for number in numbers {
        prost::encoding::encode_varint(number, out);
    }
}

pub(crate) fn read_number(bytes: &mut &[u8]) -> Option<u64> {
    prost::encoding::decode_varint(bytes).ok()
}

/// Reads a revision or a version, which must not exceed [`NUMBER_MAX`].
fn read_bounded(bytes: &mut &[u8]) -> Option<i64> {
    let number = read_number(bytes)?.cast_signed();
    (0..=NUMBER_MAX).contains(&number).then_some(number)
}
