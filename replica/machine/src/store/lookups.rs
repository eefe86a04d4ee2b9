//! What the latest lookups in the layers have found.
//!
//! A key is often announced, then read, and then written, and the write must know what it replaces. Each of the three
//! would probe the filter of every layer again.

use std::sync::Mutex;

use super::table::KeyHash;
use super::value::Value;
use super::volume::lock;

/// Few of the keys that are announced together share one of this many slots.
const SLOTS: usize = 256;
/// Larger records are not kept. Their lookup costs little beside the copy of their bytes.
const RECORD_BYTES_MAX: usize = 1024;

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
pub(super) struct Lookups(Mutex<[Option<Slot>; SLOTS]>);

#[derive(Debug)]
struct Slot {
    /// A record with the key.
    name: Value,
    known: Known,
}

impl Default for Lookups {
    fn default() -> Self {
        Lookups(Mutex::new([const { None }; SLOTS]))
    }
}

impl Clone for Lookups {
    fn clone(&self) -> Self {
        Lookups::default()
    }
}

impl Lookups {
    pub fn get(&self, key: &[u8], hash: KeyHash) -> Known {
        match &lock(&self.0)[hash.slot(SLOTS)] {
            Some(Slot { name, known }) if name.key() == key => known.clone(),
            _ => Known::Below(0),
        }
    }

    pub fn remember(&self, record: &Value, hash: KeyHash) {
        if record.record().len() <= RECORD_BYTES_MAX {
            lock(&self.0)[hash.slot(SLOTS)] = Some(Slot { name: record.clone(), known: Known::Record(record.clone()) });
        }
    }

    /// Notes that this many of the newest layers have no record of a key.
    pub fn remember_below(&self, key: &[u8], hash: KeyHash, layers: usize) {
        lock(&self.0)[hash.slot(SLOTS)] = Some(Slot { name: Value::tombstone(key), known: Known::Below(layers) });
    }
}
