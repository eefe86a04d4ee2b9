//! The data structures behind the store: a hash index for lookups, an ordered map for scans, and constant-time copies
//! for snapshots.
//!
//! A lookup in an ordered map of 100,000 keys makes about 17 comparisons, each likely a cache miss. Most requests name
//! an existing key, so they use the hash index instead. The ordered map is updated only when keys are added or removed.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashTable;
use hashbrown::hash_table::OccupiedEntry;
use imbl::{OrdMap, Vector};
use smallvec::SmallVec;

/// The number of keys to prefetch together. It is about the number of loads that a CPU can have in flight, and their
/// data fits in the L1 cache.
pub(crate) const PREFETCH_BATCH: usize = 32;

/// The capacity below which the hash index never shrinks.
const INDEX_CAPACITY_KEPT: usize = 1 << 14;

/// A key and its value.
type Entry = (Arc<[u8]>, Bytes);

/// The entries in a dense vector, and their key order. Both are persistent: a clone takes constant time, and a write
/// copies only the nodes that a clone shares.
///
/// `order` maps each key to its slot, which is its index in `slots`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Entries {
    slots: Vector<Entry>,
    order: OrdMap<Arc<[u8]>, u32>,
    /// The total size of the keys and values.
    content_bytes: u64,
}

impl Entries {
    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns the total size of the keys and values, plus `overhead` for each entry.
    #[inline]
    pub fn bytes(&self, overhead: u64) -> u64 {
        self.content_bytes + overhead * self.len() as u64
    }

    /// Returns the value of a key. [`Indexed::find`] is faster.
    pub fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.order.get(key).map(|slot| &self.slots[*slot as usize].1)
    }

    /// Iterates over the entries from `start` to `end` in key order.
    pub fn range<'a>(
        &'a self,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a Arc<[u8]>, &'a Bytes)> + use<'a> {
        let range: (Bound<&[u8]>, Bound<&[u8]>) = (start, end);
        self.order.range::<_, [u8]>(range).map(|(key, slot)| (key, &self.slots[*slot as usize].1))
    }
}

/// [`Entries`] with a hash index from keys to slots. A clone copies the index.
///
/// The hash is seeded randomly in each process, so clients cannot choose colliding keys. The index is never iterated,
/// so the seed does not affect determinism.
#[derive(Clone, Debug, Default)]
pub(crate) struct Indexed {
    entries: Entries,
    index: HashTable<IndexEntry>,
    seed: RandomState,
}

/// An entry of the hash index. Storing the hash avoids reading keys when the table grows or when buckets collide.
#[derive(Clone, Copy, Debug)]
struct IndexEntry {
    hash: u32,
    slot: u32,
}

impl IndexEntry {
    /// Widens the hash, because the table takes bucket numbers from the low bits and tags from the high bits.
    fn spread(hash: u32) -> u64 {
        u64::from(hash) << 32 | u64::from(hash)
    }
}

impl Indexed {
    /// Returns the entries without the index.
    pub fn entries(&self) -> &Entries {
        &self.entries
    }

    /// Returns the slot and the value of a key. The slot is valid until any key is removed.
    pub fn find(&self, key: &[u8]) -> Option<(u32, &Bytes)> {
        let hash = self.hash(key);
        let candidates = self.index.iter_hash(IndexEntry::spread(hash)).filter(|entry| entry.hash == hash);
        let mut entries = candidates.map(|entry| (entry.slot, &self.entries.slots[entry.slot as usize]));
        entries.find(|(_, (found, _))| **found == *key).map(|(slot, (_, value))| (slot, value))
    }

    /// Touches the memory that lookups of these keys will need. One lookup is a chain of four dependent loads, and
    /// doing each stage for all keys lets their cache misses overlap. The result only keeps the loads from being
    /// optimized away.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> usize {
        let hashes: SmallVec<[u32; PREFETCH_BATCH]> = keys.map(|key| self.hash(key)).collect();
        let lookup = |hash: &u32| self.index.find(IndexEntry::spread(*hash), |entry| entry.hash == *hash);
        let slots: SmallVec<[u32; PREFETCH_BATCH]> = hashes.iter().filter_map(lookup).map(|entry| entry.slot).collect();
        let entries = slots.iter().map(|slot| &self.entries.slots[*slot as usize]);
        let entries: SmallVec<[&Entry; PREFETCH_BATCH]> = entries.collect();
        let first = |bytes: &[u8]| usize::from(bytes.first().copied().unwrap_or(0));
        entries.iter().map(|(key, value)| first(key) + first(value)).sum()
    }

    /// Sets the value of a key, given its slot if it exists. Returns the previous value.
    pub fn set(&mut self, key: &[u8], slot: Option<u32>, value: Bytes) -> Option<Bytes> {
        let Some(slot) = slot else {
            self.insert(key.into(), value);
            return None;
        };
        self.entries.content_bytes += value.len() as u64;
        let previous = std::mem::replace(&mut self.entries.slots[slot as usize].1, value);
        self.entries.content_bytes -= previous.len() as u64;
        Some(previous)
    }

    /// Inserts a key that does not exist yet.
    pub fn insert(&mut self, key: Arc<[u8]>, value: Bytes) {
        let slot = u32::try_from(self.entries.len()).expect("the number of keys fits in u32");
        let hash = self.hash(&key);
        self.index
            .insert_unique(IndexEntry::spread(hash), IndexEntry { hash, slot }, |entry| IndexEntry::spread(entry.hash));
        self.entries.order.insert(key.clone(), slot);
        self.entries.content_bytes += (key.len() + value.len()) as u64;
        self.entries.slots.push_back((key, value));
    }

    /// Removes the entry in a slot and returns its value. The last entry moves into that slot to keep the vector dense.
    pub fn remove(&mut self, slot: u32) -> Bytes {
        let (key, value) = &self.entries.slots[slot as usize];
        self.entries.content_bytes -= (key.len() + value.len()) as u64;
        let removed = key.clone();
        self.index_entry(&removed, slot).remove();
        if self.index.capacity() > INDEX_CAPACITY_KEPT.max(8 * self.index.len()) {
            self.index.shrink_to_fit(|entry| IndexEntry::spread(entry.hash));
        }
        self.entries.order.remove(&removed);
        let last = self.entries.slots.pop_back().expect("the slot exists");
        let from = self.entries.len() as u32;
        if slot == from {
            return last.1;
        }
        self.index_entry(&last.0, from).get_mut().slot = slot;
        self.entries.order.insert(last.0.clone(), slot);
        self.entries.slots.set(slot as usize, last).1
    }

    /// Returns the index entry for the key in this slot.
    fn index_entry(&mut self, key: &[u8], slot: u32) -> OccupiedEntry<'_, IndexEntry> {
        let hash = self.hash(key);
        let entry = self.index.find_entry(IndexEntry::spread(hash), |entry| entry.slot == slot);
        entry.expect("every slot is indexed")
    }

    fn hash(&self, key: &[u8]) -> u32 {
        let mut hasher = self.seed.build_hasher();
        hasher.write(key);
        hasher.finish() as u32
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn entries_match_a_btree_map(writes in proptest::collection::vec((0..200u8, 0..3u8), 0..1000)) {
            // Lookups and key order stay correct as entries move between slots, and a frozen copy never changes.
            let (mut indexed, mut model) = (Indexed::default(), BTreeMap::new());
            let content = |entries: &Entries| -> Vec<(Vec<u8>, Bytes)> {
                let all = entries.range(Bound::Unbounded, Bound::Unbounded);
                all.map(|(key, value)| (key.to_vec(), value.clone())).collect()
            };
            let mut frozen = (Entries::default(), Vec::new());
            for (number, (key, action)) in writes.into_iter().enumerate() {
                let (key, value) = (vec![key], Bytes::from(number.to_string()));
                match (indexed.find(&key).map(|(slot, _)| slot), action) {
                    (Some(slot), 0) => {
                        indexed.remove(slot);
                        model.remove(&key);
                    }
                    (Some(slot), _) => {
                        indexed.set(&key, Some(slot), value.clone());
                        model.insert(key, value);
                    }
                    (None, _) => {
                        indexed.insert((*key).into(), value.clone());
                        model.insert(key, value);
                    }
                }
                if number == 300 {
                    frozen = (indexed.entries().clone(), content(indexed.entries()));
                }
            }
            prop_assert_eq!(content(indexed.entries()), model.clone().into_iter().collect::<Vec<_>>());
            for key in 0..200u8 {
                prop_assert_eq!(indexed.find(&[key]).map(|(_, value)| value), model.get(&vec![key]));
            }
            let bytes: usize = model.iter().map(|(key, value)| key.len() + value.len() + 7).sum();
            prop_assert_eq!(indexed.entries().bytes(7), bytes as u64);
            prop_assert_eq!(content(&frozen.0), frozen.1);
        }
    }
}
