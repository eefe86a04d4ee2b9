//! What the latest lookups in the layers have found.
//!
//! A key is often announced, then read, and then written, and the write must know what it replaces. Each of the three
//! would probe the filter of every layer again. A [look-ahead](crate::LookAhead) also leaves its results here.

use std::sync::Mutex;

use super::table::KeyHash;
use super::value::Value;
use super::volume::lock;

/// Few of the keys of one look-ahead share one of this many slots.
const SLOTS: usize = 8192;
/// Larger records are not kept. Their lookup costs little beside the copy of their bytes.
pub(super) const RECORD_BYTES_MAX: usize = 1024;
/// A look-ahead keeps larger ones, because a call is sure to need them.
pub(super) const AHEAD_RECORD_BYTES_MAX: usize = 4096;
/// The records get this fraction of the cache's size, and at least the second number of bytes.
const CACHE_DIVISOR: usize = 16;
const BYTES_MIN: usize = 256 << 10;

/// What is known about a key.
#[derive(Clone, Debug)]
pub(super) enum Known {
    /// Its entry, or a tombstone if it has none.
    Record(Value),
    /// This many of the newest layers have no record of it.
    Below(usize),
}

/// A clone is empty, because its layers may change.
#[derive(Debug)]
pub(super) struct Lookups {
    bytes_max: usize,
    contents: Mutex<Contents>,
}

#[derive(Debug, Default)]
struct Contents {
    /// Empty until the first lookup, because most copies of the layers have none.
    slots: Vec<Option<Slot>>,
    bytes: usize,
}

#[derive(Clone, Debug)]
struct Slot {
    /// A record with the key.
    name: Value,
    known: Known,
}

impl Clone for Lookups {
    fn clone(&self) -> Self {
        Lookups { bytes_max: self.bytes_max, contents: Mutex::default() }
    }
}

impl Lookups {
    pub fn new(cache_bytes: usize) -> Self {
        Lookups { bytes_max: (cache_bytes / CACHE_DIVISOR).max(BYTES_MIN), contents: Mutex::default() }
    }

    pub fn forget_all(&mut self) {
        self.contents = Mutex::default();
    }

    pub fn get(&self, key: &[u8], hash: KeyHash) -> Known {
        match lock(&self.contents).slots.get(hash.slot(SLOTS)) {
            Some(Some(Slot { name, known })) if name.key() == key => known.clone(),
            _ => Known::Below(0),
        }
    }

    pub fn remember(&self, record: &Value, hash: KeyHash) {
        self.set(hash, Slot { name: record.clone(), known: Known::Record(record.clone()) });
    }

    /// Notes that this many of the newest layers have no record of a key.
    pub fn remember_below(&self, key: &[u8], hash: KeyHash, layers: usize) {
        self.set(hash, Slot { name: Value::tombstone(key), known: Known::Below(layers) });
    }

    fn set(&self, hash: KeyHash, slot: Slot) {
        let Contents { slots, bytes } = &mut *lock(&self.contents);
        // Most results are used once, so the oldest are not worth finding.
        if *bytes > self.bytes_max {
            slots.clear();
            *bytes = 0;
        }
        slots.resize(SLOTS, None);
        *bytes += slot.name.record().len();
        if let Some(replaced) = slots[hash.slot(SLOTS)].replace(slot) {
            *bytes -= replaced.name.record().len();
        }
    }
}
