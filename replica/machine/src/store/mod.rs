//! The ordered map that holds a state machine's state, and the write set of a block.
//!
//! A store is a tree in memory until it *spills*. It then becomes a log-structured merge tree: the tree keeps only the
//! recent writes, older ones lie in sorted *runs* on the disk, and the bottom layer is the newest snapshot. Nothing that
//! a machine can observe depends on the layers, so each replica arranges its own.
//!
//! | Module | Subject |
//! |---|---|
//! | `entries`, `tree` | The map, and its part in memory |
//! | `layers`, `compaction` | The parts below that, and how they are replaced |
//! | `entries::mirror`, `journal` | The layers of a store that is wholly in memory too, and the way back there |
//! | `table` | The form of a layer on the disk |
//! | `sorted`, `merge` | Scans over one layer, and over several |
//! | `gaps`, `suspects` | The spans of deleted keys that scans skip, and how they are found |
//! | `unchanged` | The parts of the bottom layer that the next snapshot keeps unread |
//! | `volume`, `cache`, `lookups` | The files, reads that fail, and reads that need not be repeated |
//!
//! An embedded database would be a second copy beside the snapshots, which must be loaded after each transfer and
//! compacted on its own. Here, the snapshot that the log needs anyway is the only compaction of the whole state. The
//! libraries also fall short in detecting corruption: redb does not verify its reads, and lsm-tree accepts a block of
//! another table and cannot run on the simulator's disk.

mod cache;
mod compaction;
mod entries;
mod gaps;
mod journal;
mod layers;
mod lookups;
mod merge;
mod sorted;
mod suspects;
mod table;
#[cfg(test)]
mod tests;
mod tree;
mod unchanged;
mod value;
mod volume;

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_types::DecodeError;
use lockstep_types::codec::{ByteString, Reader, Writer};
use lockstep_types::kv::KEY_BYTES_MAX;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use lockstep_types::quota::ENTRY_OVERHEAD;

pub use compaction::{Compacted, Compaction};
use entries::{Entries, Replaced};
pub(crate) use entries::{Scan, Warming};
use layers::Layers;
pub use layers::{COMPACTION_LEVELS, Replacement, Retired};
pub(crate) use layers::{Layout, Target};
use sorted::Span;
pub(crate) use table::{Table, TableBuilder};
use tree::PREFETCH_BATCH;
pub(crate) use unchanged::{BaseParts, KeptPart};
pub use value::{Key, Stored, Value};
use value::{append_bytes, append_with};
pub use volume::{FileId, Files, ReadFault, Volume, VolumeEvents, VolumeSizes, try_reading};

use crate::index::Indexes;
use crate::reads::Recorder;

/// A map from byte strings to byte strings, in key order. It also records the writes of the current block, in order.
///
/// The store can be frozen for a snapshot in constant time. Later writes copy only the parts that they share with the
/// frozen state.
///
/// Keys and values own their memory, and are limited to [`Store::KEY_BYTES_MAX`] and [`Store::VALUE_BYTES_MAX`].
#[derive(Clone, Debug, Default)]
pub struct Store {
    entries: Entries,
    /// The writes since [`Store::begin`]. A put is encoded as 1, key, value and a delete as 2, key, with the byte
    /// strings of [`lockstep_types::codec`]. One reusable buffer hashes several times faster than thousands of small
    /// writes would.
    writes: Vec<u8>,
    /// The writes since [`Store::commit`]: the offset of each in `writes`, and what it replaced.
    undo: Vec<(usize, Replaced)>,
    /// The indexes over the entries. Only the store of a call or a query has them.
    pub(crate) indexes: Option<Box<Indexes>>,
    /// Only the store of a live query has one.
    pub(crate) recorder: Option<Recorder>,
    /// Set in the store of a [look-ahead](crate::LookAhead), where a prefetch completes its lookups.
    looks_ahead: bool,
}

/// The entries of a [`Store`] at one moment. A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub struct FrozenStore(Entries);

impl FrozenStore {
    /// Returns the number of keys.
    pub fn entries(&self) -> usize {
        self.0.len()
    }

    /// Returns the size of the entries in a snapshot, where each key and each value has a length prefix.
    pub(crate) fn encoded_bytes(&self) -> u64 {
        self.0.bytes(Value::RECORD_OVERHEAD)
    }

    /// Returns the value of `key`.
    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<Stored<'_>> {
        self.0.get(key)
    }

    /// Iterates over the entries from `start` to `end` in key order.
    pub fn range<'a>(
        &'a self,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> impl Iterator<Item = (Key<'a>, Stored<'a>)> + use<'a> {
        self.0.range(start, end).map(Key::with)
    }

    /// Returns an iterator over the entries from `start` on that does not borrow the store, if it has spilled.
    pub(crate) fn scan(&self, start: &[u8]) -> Option<Box<Scan>> {
        self.0.scan(Span { start, ..Span::ALL })
    }

    pub(crate) fn for_look_ahead(&self) -> Store {
        Store { entries: self.0.clone(), looks_ahead: true, ..Store::default() }
    }

    /// Returns the base, if the store reads from one.
    pub(crate) fn base(&self) -> Option<Arc<Table>> {
        self.0.layers().filter(|_| self.has_spilled())?.base()
    }

    /// Returns the parts of the base, if the store has one with [stable chunks](TableBuilder::finish_base).
    pub(crate) fn base_parts(&self) -> Option<BaseParts> {
        self.0.base_parts()
    }

    pub(crate) fn has_spilled(&self) -> bool {
        self.0.has_spilled()
    }

    /// Returns the layers that a snapshot of these entries replaces, if the store has any.
    pub(crate) fn target_of_base(&self) -> Option<(&Arc<Volume>, Target)> {
        self.0.layers().map(|layers| (&layers.volume, layers.target_of_base()))
    }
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
    ///
    /// # Panics
    /// If the key or the value exceeds its limit.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        assert_bounded(key, value);
        self.put_unbounded(key, value);
    }

    /// Like [`Store::put`], with one lookup for a value that depends on the current one. `write` receives that and must
    /// append the new value to the buffer.
    #[inline]
    pub(crate) fn put_with<R>(&mut self, key: &[u8], write: impl FnOnce(Option<&Value>, &mut Vec<u8>) -> R) -> R {
        let offset = self.writes.len();
        let mut result = None;
        let replaced = self.entries.update(key, |current| {
            self.writes.push(PUT);
            append_bytes(&mut self.writes, key);
            append_with(&mut self.writes, |out| {
                let start = out.len();
                result = Some(write(current, out));
                assert_bounded(key, &out[start..]);
            });
            Value::from_record(&self.writes[offset + 1..])
        });
        self.undo.push((offset, replaced));
        result.expect("an update calls its function")
    }

    /// Sets `key` to a value that may exceed [`Store::VALUE_BYTES_MAX`]. It must still fit in a snapshot chunk.
    pub(crate) fn put_unbounded(&mut self, key: &[u8], value: &[u8]) {
        let offset = self.writes.len();
        self.writes.push(PUT);
        append_bytes(&mut self.writes, key);
        append_bytes(&mut self.writes, value);
        let replaced = self.entries.put(Value::from_record(&self.writes[offset + 1..]));
        self.undo.push((offset, replaced));
    }

    /// Removes `key` and returns whether it existed. Removing a missing key does not count as a write.
    pub fn delete(&mut self, key: &[u8]) -> bool {
        let Some(removed) = self.entries.remove(key) else { return false };
        self.undo.push((self.writes.len(), removed));
        self.writes.push(DELETE);
        append_bytes(&mut self.writes, key);
        true
    }

    /// Makes the writes so far final.
    pub(crate) fn commit(&mut self) {
        self.undo.clear();
    }

    /// Undoes the writes since [`Store::commit`], and removes them from the write set.
    pub(crate) fn roll_back(&mut self) {
        while let Some((offset, replaced)) = self.undo.pop() {
            let key = Reader::new(&self.writes[offset + 1..]).bytes("key").expect("a write starts with its key");
            self.entries.undo(key, replaced);
            self.writes.truncate(offset);
        }
    }

    /// Iterates over the keys that were written since [`Store::commit`], each with the value that the write replaced.
    pub(crate) fn uncommitted(&self) -> impl Iterator<Item = (&[u8], Option<Stored<'_>>)> {
        self.undo.iter().map(|(offset, replaced)| {
            let key = Reader::new(&self.writes[offset + 1..]).bytes("key").expect("a write starts with its key");
            (key, self.entries.before(key, replaced))
        })
    }

    /// Loads the entries of these keys into the CPU cache, or lets the disk read them at the same time. A machine can
    /// speed up a block by calling this for [`Store::PREFETCH_BATCH`] keys at a time before it uses them.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        if self.looks_ahead { self.entries.look_up(keys) } else { self.entries.prefetch(keys) }
    }

    /// Returns the value of `key`.
    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<Stored<'_>> {
        self.entries.get(key)
    }

    /// Iterates over all entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = (Key<'_>, Stored<'_>)> {
        self.range(Bound::Unbounded, Bound::Unbounded)
    }

    /// Iterates over the entries from `start` to `end` in key order.
    pub fn range<'a>(
        &'a self,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> impl Iterator<Item = (Key<'a>, Stored<'a>)> + use<'a> {
        self.entries.range(start, end).map(Key::with)
    }

    /// Iterates over the entries whose keys start with `prefix`, in key order.
    pub(crate) fn under<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = (Key<'a>, Stored<'a>)> {
        // In memory, the end would cost a second search. On the disk, it spares the tables and tombstones beyond it.
        let end = self.has_spilled().then(|| end_of_prefix(prefix)).flatten();
        let entries = self.range(Bound::Included(prefix), end.as_deref().map_or(Bound::Unbounded, Bound::Excluded));
        entries.take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Iterates over the entries below `end` and down to `start`, from the highest key.
    pub fn range_back<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&[u8]>,
    ) -> impl Iterator<Item = (Key<'a>, Stored<'a>)> + use<'a> {
        self.entries.range_back(start, end).map(Key::with).take_while(move |(key, _)| **key >= *start)
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the size of the store as the quota counts it.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.entries.bytes(ENTRY_OVERHEAD)
    }

    /// Returns the size of the entries in a snapshot.
    pub(crate) fn encoded_bytes(&self) -> u64 {
        self.entries.bytes(Value::RECORD_OVERHEAD)
    }

    /// Returns true if the store is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a frozen copy of the entries, in constant time.
    pub fn freeze(&self) -> FrozenStore {
        FrozenStore(self.entries.clone())
    }

    /// Returns a store with the same entries and indexes and no write set, in constant time.
    pub fn share(&self) -> Store {
        let indexes = self.indexes.as_ref().map(|indexes| Box::new(indexes.share()));
        Store { entries: self.entries.clone(), indexes, recorder: self.recorder.clone(), ..Store::default() }
    }

    /// Inserts an entry from a snapshot, without recording a write. Its key must be greater than all others.
    pub(crate) fn restore(&mut self, entry: Value) {
        self.entries.push(entry);
    }

    /// Clears the write set at the start of a block.
    pub(crate) fn begin(&mut self) {
        self.writes.clear();
        self.writes.shrink_to(WRITES_CAPACITY_KEPT);
        self.undo.clear();
        self.undo.shrink_to(WRITES_CAPACITY_KEPT / size_of::<(usize, Replaced)>());
    }

    /// Returns the encoded writes since [`Store::begin`].
    pub(crate) fn writes(&self) -> &[u8] {
        &self.writes
    }

    /// Iterates over the keys of those writes.
    pub(crate) fn written_keys(&self) -> impl Iterator<Item = &[u8]> {
        let mut writes = Reader::new(&*self.writes);
        std::iter::from_fn(move || next_write(&mut writes)).map(|(key, _)| key)
    }
}

// See `executor::spill` for these.
impl Store {
    pub(crate) fn on_base(volume: &Arc<Volume>, base: Table) -> Self {
        Store { entries: Entries::on_base(volume, base), ..Store::default() }
    }

    #[inline]
    pub(crate) fn has_spilled(&self) -> bool {
        self.entries.has_spilled()
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.entries.written_bytes
    }

    pub(crate) fn recent_bytes(&self) -> u64 {
        self.entries.recent_bytes()
    }

    pub(crate) fn run_bytes(&self) -> u64 {
        self.entries.layers().map_or(0, Layers::run_bytes)
    }

    pub(crate) fn lineage(&self) -> Option<u64> {
        self.entries.layers().map(|layers| layers.lineage)
    }

    /// Appends the place of all entries on the volume, or returns `None` if some are only in memory.
    pub(crate) fn write_layout(&self, out: &mut Writer) -> Option<()> {
        self.entries.write_layout(out)
    }

    pub(crate) fn read_layout(reader: &mut Reader, layout: Layout, volume: &Arc<Volume>) -> Result<Self, DecodeError> {
        Ok(Store { entries: Entries::read_layout(reader, layout, volume)?, ..Store::default() })
    }

    pub(crate) fn seal(&mut self, volume: &Arc<Volume>) {
        // A seal lies between two blocks. The last writes could keep the sealed tree in memory until the next one.
        self.commit();
        self.entries.seal(volume);
    }

    pub(crate) fn compaction(&self, level: usize) -> Option<Box<Compaction>> {
        Compaction::due(self.entries.layers()?, level, self.is_mirrored())
    }

    pub(crate) fn awaits(&self, compaction: &Compaction) -> bool {
        self.entries.layers().is_some_and(|layers| layers.has(&compaction.target))
    }

    pub(crate) fn replace_layers(&mut self, replacement: &Replacement, retired: &mut Retired) {
        if let Some(layers) = self.entries.layers_mut().filter(|layers| layers.has(&replacement.target)) {
            layers.replace(replacement, retired);
        }
    }

    pub(crate) fn reads_from(&self, file: FileId) -> bool {
        self.has_spilled() && self.entries.layers().is_some_and(|layers| layers.reads_from(file))
    }
}

// See `executor::mirror` for these.
impl Store {
    #[inline]
    pub(crate) fn is_mirrored(&self) -> bool {
        self.entries.is_mirrored()
    }

    pub(crate) fn has_complete_layers(&self) -> bool {
        self.entries.layers().is_some_and(Layers::has_base)
    }

    pub(crate) fn start_mirror(&mut self, volume: &Arc<Volume>, base: Option<Table>) {
        self.entries.start_mirror(volume, base);
    }

    pub(crate) fn stop_journal(&mut self) {
        self.entries.stop_journal();
    }

    /// Completes the writes since [`Store::begin`].
    #[inline]
    pub(crate) fn end_block(&mut self) {
        self.entries.on_block(&self.writes);
    }

    pub(crate) fn journal_bytes(&self) -> u64 {
        self.entries.journal_bytes()
    }

    pub(crate) fn seal_mirror(&mut self) {
        self.entries.seal_mirror();
    }

    pub(crate) fn as_spilled(&self) -> Option<Store> {
        Some(Store { entries: self.entries.as_spilled()?, ..Store::default() })
    }

    pub(crate) fn update_warming(&mut self, warming: &mut Warming) {
        self.entries.update_warming(warming);
    }

    pub(crate) fn finish_warming(&mut self, warming: Warming) {
        // What the last call has replaced refers to the layers.
        self.commit();
        self.entries.finish_warming(warming);
    }
}

/// Returns the lowest key above all that start with `prefix`, if there is one.
fn end_of_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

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
fn next_write<B: ByteString>(writes: &mut Reader<B>) -> Option<(B, Option<B>)> {
    match writes.u8("write").ok()? {
        PUT => Some((writes.bytes("key").ok()?, Some(writes.bytes("value").ok()?))),
        DELETE => Some((writes.bytes("key").ok()?, None)),
        _ => None,
    }
}
