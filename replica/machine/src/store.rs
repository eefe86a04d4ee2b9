//! The ordered map that holds a state machine's state, and the write set of a block.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_types::codec::Reader;
use lockstep_types::kv::KEY_BYTES_MAX;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use lockstep_types::quota::ENTRY_OVERHEAD;

use crate::entries::{Entries, Indexed, PREFETCH_BATCH};

/// A map from byte strings to byte strings, in key order. It also records the writes of the current block, in order.
///
/// The store can be frozen for a snapshot in constant time. Later writes copy only the parts that they share with the
/// frozen state. `clone` also copies the key index and is meant for tests.
///
/// Keys and values own their memory, and are limited to [`Store::KEY_BYTES_MAX`] and [`Store::VALUE_BYTES_MAX`].
#[derive(Clone, Debug, Default)]
pub struct Store {
    entries: Indexed,
    /// The writes since [`Store::begin`]. A put is encoded as 1, key, value and a delete as 2, key, with the byte
    /// strings of [`lockstep_types::codec`]. One reusable buffer hashes several times faster than thousands of small
    /// writes would.
    writes: Vec<u8>,
    /// The writes since [`Store::commit`]: the offset of each in `writes`, and the value that it replaced.
    undo: Vec<(usize, Option<Bytes>)>,
}

/// The entries of a [`Store`] at one moment. A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub struct FrozenStore(Entries);

impl FrozenStore {
    /// Returns the size of the entries in a snapshot, where each key and each value has a length prefix.
    pub(crate) fn encoded_bytes(&self) -> u64 {
        self.0.bytes(LENGTH_PREFIXES)
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.0.get(key)
    }

    /// Iterates over the entries from `start` to `end` in key order.
    pub fn range<'a>(
        &'a self,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a [u8], &'a Bytes)> + use<'a> {
        self.0.range(start, end).map(|(key, value)| (&**key, value))
    }
}

/// The action that [`Store::update`] takes on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Leaves the key unchanged.
    Keep,
    /// Sets the key to this value.
    Put(Vec<u8>),
    /// Removes the key.
    Delete,
}

impl Store {
    /// The maximum size of a key.
    pub const KEY_BYTES_MAX: usize = KEY_BYTES_MAX;
    /// The best number of keys to pass to one call of [`Store::prefetch`].
    pub const PREFETCH_BATCH: usize = PREFETCH_BATCH;
    /// The maximum size of a value: the largest request plus 4 KiB for the machine's metadata. A value must fit in one
    /// snapshot chunk.
    pub const VALUE_BYTES_MAX: usize = REQUEST_BYTES_MAX + 4096;

    /// Sets `key` to `value`.
    pub fn put(&mut self, key: &[u8], value: Vec<u8>) {
        self.update(key, |_| (Change::Put(value), ()));
    }

    /// Removes `key` and returns whether it existed.
    pub fn delete(&mut self, key: &[u8]) -> bool {
        self.update(key, |current| (Change::Delete, current.is_some()))
    }

    /// Reads and modifies a key with one lookup. `change` receives the current value and returns the action to take.
    /// Removing a missing key does not count as a write.
    ///
    /// # Panics
    /// If the key or the new value exceeds its limit.
    pub fn update<R>(&mut self, key: &[u8], change: impl FnOnce(Option<&Bytes>) -> (Change, R)) -> R {
        let (slot, current) = self.entries.find(key).unzip();
        let (change, result) = change(current);
        match (change, slot) {
            (Change::Keep, _) | (Change::Delete, None) => {}
            (Change::Put(value), slot) => {
                assert_bounded(key, &value);
                self.write(key, slot, value);
            }
            (Change::Delete, Some(slot)) => {
                self.undo.push((self.writes.len(), Some(self.entries.remove(slot))));
                record_delete(&mut self.writes, key);
            }
        }
        result
    }

    /// Sets `key` to a value that may exceed [`Store::VALUE_BYTES_MAX`]. It must still fit in a snapshot chunk.
    pub(crate) fn put_unbounded(&mut self, key: &[u8], value: Vec<u8>) {
        self.write(key, self.entries.find(key).map(|(slot, _)| slot), value);
    }

    fn write(&mut self, key: &[u8], slot: Option<u32>, value: Vec<u8>) {
        let offset = self.writes.len();
        record_put(&mut self.writes, key, &value);
        self.undo.push((offset, self.entries.set(key, slot, value.into())));
    }

    /// Makes the writes so far final.
    pub(crate) fn commit(&mut self) {
        self.undo.clear();
    }

    /// Undoes the writes since [`Store::commit`], and removes them from the write set.
    pub(crate) fn roll_back(&mut self) {
        while let Some((offset, replaced)) = self.undo.pop() {
            let key = Reader::new(&self.writes[offset + 1..]).bytes("key").expect("a write starts with its key");
            let slot = self.entries.find(key).map(|(slot, _)| slot);
            match replaced {
                Some(value) => self.entries.set(key, slot, value),
                None => slot.map(|slot| self.entries.remove(slot)),
            };
            self.writes.truncate(offset);
        }
    }

    /// Iterates over the keys that were written since [`Store::commit`], each with the value that the write replaced.
    pub(crate) fn uncommitted(&self) -> impl Iterator<Item = (&[u8], Option<&Bytes>)> {
        self.undo.iter().map(|(offset, replaced)| {
            let key = Reader::new(&self.writes[offset + 1..]).bytes("key").expect("a write starts with its key");
            (key, replaced.as_ref())
        })
    }

    /// Loads the entries of these keys into the CPU cache. A machine can speed up a block by calling this for
    /// [`Store::PREFETCH_BATCH`] keys at a time before it uses them.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        std::hint::black_box(self.entries.prefetch(keys));
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.entries.find(key).map(|(_, value)| value)
    }

    /// Iterates over all entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &Bytes)> {
        self.range(Bound::Unbounded, Bound::Unbounded)
    }

    /// Iterates over the entries from `start` to `end` in key order.
    pub fn range<'a>(
        &'a self,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a [u8], &'a Bytes)> + use<'a> {
        self.entries.entries().range(start, end).map(|(key, value)| (&**key, value))
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.entries.entries().len()
    }

    /// Returns the size of the store as the quota counts it.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.entries.entries().bytes(ENTRY_OVERHEAD)
    }

    /// Returns the size of the entries in a snapshot.
    pub(crate) fn encoded_bytes(&self) -> u64 {
        self.entries.entries().bytes(LENGTH_PREFIXES)
    }

    /// Returns true if the store is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a frozen copy of the entries, in constant time.
    pub fn freeze(&self) -> FrozenStore {
        FrozenStore(self.entries.entries().clone())
    }

    /// Inserts a new key from a snapshot, without recording a write.
    pub(crate) fn restore(&mut self, key: Arc<[u8]>, value: Bytes) {
        self.entries.insert(key, value);
    }

    /// Clears the write set at the start of a block.
    pub(crate) fn begin(&mut self) {
        self.writes.clear();
        self.writes.shrink_to(WRITES_CAPACITY_KEPT);
        self.undo.clear();
    }

    /// Returns the encoded writes since [`Store::begin`].
    pub(crate) fn writes(&self) -> &[u8] {
        &self.writes
    }
}

/// The size of the lengths of an entry's key and value in a snapshot.
const LENGTH_PREFIXES: u64 = 8;
/// The capacity that the write set keeps between blocks. A migration can grow it to many times that.
const WRITES_CAPACITY_KEPT: usize = 4 << 20;

const PUT: u8 = 1;
const DELETE: u8 = 2;

/// Fails at the write if an entry is too large. It would otherwise break the next snapshot on every replica.
fn assert_bounded(key: &[u8], value: &[u8]) {
    assert!(
        key.len() <= Store::KEY_BYTES_MAX && value.len() <= Store::VALUE_BYTES_MAX,
        "the machine wrote a value of {} bytes under a key of {} bytes",
        value.len(),
        key.len()
    );
}

fn record_put(writes: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    writes.push(PUT);
    record_bytes(writes, key);
    record_bytes(writes, value);
}

fn record_delete(writes: &mut Vec<u8>, key: &[u8]) {
    writes.push(DELETE);
    record_bytes(writes, key);
}

fn record_bytes(writes: &mut Vec<u8>, bytes: &[u8]) {
    let length = u32::try_from(bytes.len()).expect("keys and values are bounded far below 4 GiB");
    writes.extend_from_slice(&length.to_le_bytes());
    writes.extend_from_slice(bytes);
}

/// Returns the key of the first write that differs between two write sets of one block, as returned by
/// [`Executor::writes`](crate::Executor::writes).
///
/// If one write set ends first, the result is the next key of the other. Either input may be truncated, in which case a
/// later difference is not found.
pub fn first_difference(local: &[u8], remote: &[u8]) -> Option<Bytes> {
    let (mut local, mut remote) =
        (Reader::new(Bytes::copy_from_slice(local)), Reader::new(Bytes::copy_from_slice(remote)));
    loop {
        match (next_write(&mut local), next_write(&mut remote)) {
            (Some(local), Some(remote)) if local == remote => {}
            // It is unknown which side is correct. Report the lower key, so that both replicas name the same one.
            (Some((local, _)), Some((remote, _))) => return Some(local.min(remote)),
            (Some((key, _)), None) | (None, Some((key, _))) => return Some(key),
            (None, None) => return None,
        }
    }
}

/// Reads one write: the key, and the new value or `None` for a delete.
fn next_write(writes: &mut Reader) -> Option<(Bytes, Option<Bytes>)> {
    match writes.u8("write").ok()? {
        PUT => Some((writes.bytes("key").ok()?, Some(writes.bytes("value").ok()?))),
        DELETE => Some((writes.bytes("key").ok()?, None)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_set_keeps_order_and_overwritten_writes() {
        let mut store = Store::default();
        store.put(b"b", vec![1]);
        store.put(b"a", vec![2, 3]);
        store.put(b"b", vec![]);
        assert!(store.delete(b"a"));
        let put_b = [1, 1, 0, 0, 0, b'b', 1, 0, 0, 0, 1];
        let put_a = [1, 1, 0, 0, 0, b'a', 2, 0, 0, 0, 2, 3];
        let put_b_again = [1, 1, 0, 0, 0, b'b', 0, 0, 0, 0];
        let delete_a = [2, 1, 0, 0, 0, b'a'];
        assert_eq!(store.writes(), [&put_b[..], &put_a, &put_b_again, &delete_a].concat());
    }

    #[test]
    fn write_set_of_no_change_is_empty() {
        // Neither `Keep` nor deleting a missing key is a write.
        let mut store = Store::default();
        store.put(b"a", vec![1]);
        store.begin();
        assert!(!store.delete(b"b"));
        assert_eq!(store.update(b"a", |current| (Change::Keep, current.cloned())), Some(Bytes::from_static(&[1])));
        assert!(store.writes().is_empty());
    }

    #[test]
    fn first_difference_returns_first_differing_key() {
        let writes = |changes: &[(&[u8], Option<&[u8]>)]| {
            let mut store = Store::default();
            store.put(b"gone", vec![]);
            store.begin();
            for (key, value) in changes {
                match value {
                    Some(value) => store.put(key, value.to_vec()),
                    None => assert!(store.delete(key)),
                }
            }
            store.writes().to_vec()
        };
        let both = writes(&[(b"b", Some(b"1")), (b"a", Some(b"1"))]);
        let key = |local: &[u8], remote: &[u8]| first_difference(local, remote);
        assert_eq!(key(&both, &both), None);
        assert_eq!(key(&both, &writes(&[(b"b", Some(b"1")), (b"a", Some(b"2"))])).as_deref(), Some(&b"a"[..]));
        assert_eq!(key(&both, &writes(&[(b"b", Some(b"1"))])).as_deref(), Some(&b"a"[..]), "one write set is shorter");
        assert_eq!(key(&both, &writes(&[(b"gone", None)])).as_deref(), Some(&b"b"[..]), "the lower of two keys");
        // A peer's write set may be malformed.
        assert_eq!(key(&[], &[9, 9, 9]), None);
        assert_eq!(key(&both[..7], &both), Some(Bytes::from_static(b"b")), "truncated");
    }

    #[test]
    fn entries_are_in_key_order() {
        let mut store = Store::default();
        for key in [&b"b"[..], b"", b"ab", b"a"] {
            store.put(key, key.to_vec());
        }
        let keys: Vec<&[u8]> = store.iter().map(|(key, _)| key).collect();
        assert_eq!((keys, store.len()), (vec![&b""[..], b"a", b"ab", b"b"], 4));
    }

    #[test]
    fn clone_is_independent_of_original() {
        let mut store = Store::default();
        for number in 0..1000u32 {
            store.put(&number.to_be_bytes(), vec![0]);
        }
        let before: Vec<(Vec<u8>, Bytes)> = store.iter().map(|(key, value)| (key.to_vec(), value.clone())).collect();
        let mut clone = store.clone();
        for number in 0..1000u32 {
            match number % 3 {
                0 => store.put(&number.to_be_bytes(), vec![1]),
                1 => assert!(store.delete(&number.to_be_bytes())),
                _ => store.put(&(number + 5000).to_be_bytes(), vec![2]),
            }
        }
        assert!(clone.iter().eq(before.iter().map(|(key, value)| (&**key, value))));
        clone.put(&2u32.to_be_bytes(), vec![3]);
        assert_eq!(store.get(&2u32.to_be_bytes()), Some(&Bytes::from_static(&[0])));
    }

    #[test]
    #[should_panic(expected = "the machine wrote a value of 1052673 bytes under a key of 1 bytes")]
    fn value_above_the_limit_panics() {
        Store::default().put(b"k", vec![0; Store::VALUE_BYTES_MAX + 1]);
    }

    #[test]
    fn range_respects_its_bounds() {
        let mut store = Store::default();
        for key in [&b"a"[..], b"ab", b"b", b"c"] {
            store.put(key, vec![]);
        }
        let keys = |start, end| store.range(start, end).map(|(key, _)| key).collect::<Vec<_>>();
        assert_eq!(keys(Bound::Included(b"ab"), Bound::Excluded(b"c")), [&b"ab"[..], b"b"]);
        assert_eq!(keys(Bound::Excluded(b"ab"), Bound::Unbounded), [&b"b"[..], b"c"]);
        assert_eq!(keys(Bound::Included(b"c"), Bound::Excluded(b"b")), [&b""[..]; 0]);
    }
}
