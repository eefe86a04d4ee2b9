//! The ordered map of a store: a tree, and the layers below it once the store has spilled.

use std::borrow::Cow;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

use lockstep_types::DecodeError;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::quota::ENTRY_OVERHEAD;

use super::gaps::Gaps;
use super::layers::{Content, Layers};
use super::merge::Merge;
use super::table::Table;
use super::tree::{Below, Range, Tree};
use super::value::{Stored, Value, successor};
use super::volume::Volume;

/// One delete in this many looks for a gap around its key.
const DELETES_PER_SEARCH: u32 = 32;
/// The tombstones in a row that are worth a gap. Passing one takes a search in each layer.
const GAP_TOMBSTONES_MIN: usize = 16;
/// The size of a record whose tombstone is worth a gap alone. Passing a tombstone reads the record below it.
const GAP_RECORD_BYTES_MIN: usize = 64 << 10;

/// What a write has replaced.
#[derive(Clone, Debug)]
pub(super) enum Replaced {
    /// An entry in memory, or none.
    Recent(Option<Value>),
    /// An entry of the layers. It is not kept, because one call can delete gigabytes.
    Below,
}

/// Entries in key order. A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub(super) struct Entries {
    /// All entries until the store spills. From then on, the writes since the last seal, with tombstones for deletes.
    recent: Tree,
    spilled: Option<Box<Spilled>>,
}

#[derive(Clone, Debug)]
struct Spilled {
    layers: Arc<Layers>,
    gaps: Gaps,
    /// The number of the entries and the size of their records, over all layers.
    len: usize,
    record_bytes: u64,
}

impl Spilled {
    fn new(layers: Layers, len: usize, record_bytes: u64) -> Box<Self> {
        Box::new(Spilled { layers: Arc::new(layers), gaps: Gaps::default(), len, record_bytes })
    }

    /// Returns the entry of a key, given what the recent writes have for it.
    #[inline(never)]
    fn resolve<'a>(&self, key: &[u8], recent: Option<&'a Value>) -> Option<Stored<'a>> {
        recent.map(Cow::Borrowed).or_else(|| self.layers.get(key).map(Cow::Owned)).filter(|it| !it.is_tombstone())
    }
}

impl Entries {
    /// Returns the entries of a snapshot's table.
    pub fn on_base(volume: &Arc<Volume>, base: Table) -> Self {
        let (len, record_bytes) = (base.records, base.record_bytes);
        Entries {
            recent: Tree::default(),
            spilled: Some(Spilled::new(Layers::new(volume, Some(base)), len, record_bytes)),
        }
    }

    pub fn write_layout(&self, out: &mut Writer) -> Option<()> {
        let Spilled { layers, gaps, len, record_bytes } = self.spilled.as_deref().filter(|_| self.recent.len() == 0)?;
        gaps.write(out.u64(*len as u64).u64(*record_bytes));
        layers.write(out)
    }

    pub fn read_layout(reader: &mut Reader, volume: &Arc<Volume>) -> Result<Self, DecodeError> {
        let (len, record_bytes) = (reader.u64("entries")? as usize, reader.u64("size of the entries")?);
        let (gaps, layers) = (Gaps::read(reader)?, Layers::read(reader, volume)?.into());
        Ok(Entries { recent: Tree::default(), spilled: Some(Box::new(Spilled { layers, gaps, len, record_bytes })) })
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.spilled.as_ref().map_or(self.recent.len(), |spilled| spilled.len)
    }

    /// Returns the total size of the keys and values, plus `overhead` for each entry.
    #[inline]
    pub fn bytes(&self, overhead: u64) -> u64 {
        let Some(Spilled { len, record_bytes, .. }) = self.spilled.as_deref() else {
            return self.recent.bytes(overhead);
        };
        record_bytes - Value::RECORD_OVERHEAD * *len as u64 + overhead * *len as u64
    }

    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<Stored<'_>> {
        let recent = self.recent.find(key).1;
        match &self.spilled {
            None => recent.map(Cow::Borrowed),
            Some(spilled) => spilled.resolve(key, recent),
        }
    }

    /// Replaces the entry of a key with what `change` makes of it.
    #[inline]
    pub fn update(&mut self, key: &[u8], change: impl FnOnce(Option<&Value>) -> Value) -> Replaced {
        let (place, recent) = self.recent.find(key);
        let current = self.spilled.as_ref().map(|spilled| spilled.resolve(key, recent).map(Cow::into_owned));
        let entry = change(current.as_ref().map_or(recent, Option::as_ref));
        if let (Some(spilled), Some(current)) = (&mut self.spilled, &current) {
            spilled.record_bytes += entry.record().len() as u64;
            spilled.record_bytes -= current.as_ref().map_or(0, |it| it.record().len() as u64);
            spilled.len += usize::from(current.is_none());
            if current.is_none() {
                spilled.gaps.fill(key);
            }
        }
        let replaced = self.recent.set(&place, entry);
        match current {
            Some(Some(_)) if replaced.is_none() => Replaced::Below,
            current => Replaced::Recent(current.unwrap_or(replaced)),
        }
    }

    /// Removes the entry of a key, if it has one.
    pub fn remove(&mut self, key: &[u8]) -> Option<Replaced> {
        let (place, recent) = self.recent.find(key);
        let Some(spilled) = &mut self.spilled else {
            return self.recent.remove(&place).map(|it| Replaced::Recent(Some(it)));
        };
        let removed = spilled.resolve(key, recent)?.into_owned();
        spilled.record_bytes -= removed.record().len() as u64;
        spilled.len -= 1;
        let replaced = self.recent.set(&place, Value::tombstone(key));
        if removed.record().len() >= GAP_RECORD_BYTES_MIN {
            self.find_gap(key, 1);
        } else if crc32fast::hash(key).is_multiple_of(DELETES_PER_SEARCH) {
            // A counter would always pick the same one of two tables that lose their entries in turn.
            self.find_gap(key, GAP_TOMBSTONES_MIN);
        }
        Some(replaced.map_or(Replaced::Below, |entry| Replaced::Recent(Some(entry))))
    }

    /// Returns the entry that a write of this block has replaced.
    pub fn before<'a>(&self, key: &[u8], replaced: &'a Replaced) -> Option<Stored<'a>> {
        match replaced {
            Replaced::Recent(entry) => entry.as_ref().map(Cow::Borrowed),
            Replaced::Below => self.layers()?.get(key).map(Cow::Owned),
        }
    }

    /// Undoes the last write of a key.
    pub fn undo(&mut self, key: &[u8], replaced: Replaced) {
        let is_below = matches!(replaced, Replaced::Below);
        match self.before(key, &replaced).map(Cow::into_owned) {
            Some(entry) => drop(self.update(key, |_| entry)),
            None => drop(self.remove(key)),
        }
        if is_below {
            let (place, _) = self.recent.find(key);
            self.recent.remove(&place);
        }
    }

    /// Remembers the tombstones around a deleted key, if they are at least this many.
    fn find_gap(&mut self, key: &[u8], tombstones_min: usize) {
        let (mut count, mut ends) = (0, [key.to_vec(), key.to_vec()]);
        for (end, is_back) in ends.iter_mut().zip([true, false]) {
            let scan = if is_back {
                self.scan(Vec::new(), Some(key.to_vec()), true)
            } else {
                self.scan(key.to_vec(), None, false)
            };
            let mut scan = scan.expect("the store has spilled");
            while let Some(tombstone) = scan.next_record().filter(Value::is_tombstone) {
                count += if scan.gaps.around(tombstone.key()).is_some() { GAP_TOMBSTONES_MIN } else { 1 };
                tombstone.key().clone_into(end);
            }
        }
        if let Some(spilled) = self.spilled.as_mut().filter(|_| count >= tombstones_min) {
            spilled.gaps.add(&ends[0], &ends[1]);
        }
    }

    /// Inserts an entry whose key is greater than all others, into a store that has not spilled.
    pub fn push(&mut self, entry: Value) {
        assert!(self.spilled.is_none(), "entries were restored above a base");
        self.recent.set(&self.recent.end(), entry);
    }

    /// Iterates over the entries from `start` to `end` in key order.
    #[inline]
    pub fn range<'a>(&'a self, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Iter<Range<'a>> {
        if self.spilled.is_none() {
            return Iter::Resident(self.recent.range(start, end));
        }
        let start = match start {
            Included(key) => key.to_vec(),
            Excluded(key) => successor(key),
            Unbounded => Vec::new(),
        };
        let end = match end {
            Included(key) => Some(successor(key)),
            Excluded(key) => Some(key.to_vec()),
            Unbounded => None,
        };
        Iter::Spilled(self.scan(start, end, false).expect("the store has spilled"))
    }

    /// Iterates over the entries below `end`, from the highest key and at least down to `start`.
    pub fn range_back<'a>(&'a self, start: &[u8], end: Option<&[u8]>) -> Iter<Below<'a>> {
        match self.spilled {
            None => Iter::Resident(self.recent.below(end)),
            Some(_) => {
                Iter::Spilled(self.scan(start.to_vec(), end.map(<[u8]>::to_vec), true).expect("the store has spilled"))
            }
        }
    }

    /// Returns an iterator that owns what it reads, if the store has spilled.
    pub fn scan(&self, start: Vec<u8>, end: Option<Vec<u8>>, is_back: bool) -> Option<Box<Scan>> {
        let Spilled { layers, gaps, .. } = self.spilled.as_deref()?;
        let (recent, layers, gaps) = (Content::Tree(self.recent.clone()), Arc::clone(layers), gaps.clone());
        Some(Box::new(Scan { recent, layers, gaps, start, end, is_back, merge: None }))
    }

    /// A store that is smaller than the cache seldom waits for the device, so it saves the second lookup.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let Some(spilled) = &self.spilled else { return self.recent.prefetch(keys) };
        if spilled.record_bytes <= spilled.layers.volume.sizes.cache as u64 {
            return;
        }
        // The first key is needed at once.
        keys.skip(1).filter(|key| self.recent.find(key).1.is_none()).for_each(|key| spilled.layers.prefetch(key));
    }

    /// Returns the approximate memory of the entries that are not sealed.
    pub fn recent_bytes(&self) -> u64 {
        self.recent.bytes(ENTRY_OVERHEAD)
    }

    pub fn layers(&self) -> Option<&Layers> {
        self.spilled.as_ref().map(|spilled| &*spilled.layers)
    }

    pub fn layers_mut(&mut self) -> Option<&mut Layers> {
        self.spilled.as_mut().map(|spilled| Arc::make_mut(&mut spilled.layers))
    }

    /// Turns the recent writes into a layer, which a compaction can write to the disk.
    pub fn seal(&mut self, volume: &Arc<Volume>) {
        let recent = std::mem::take(&mut self.recent);
        let first = || Spilled::new(Layers::new(volume, None), recent.len(), recent.bytes(Value::RECORD_OVERHEAD));
        let spilled = self.spilled.get_or_insert_with(first);
        if recent.len() > 0 {
            Arc::make_mut(&mut spilled.layers).seal(recent);
        }
    }
}

/// An iterator over entries, which for a store in memory is that of its tree.
pub(super) enum Iter<T> {
    Resident(T),
    Spilled(Box<Scan>),
}

impl<'a, T: Iterator<Item = &'a Value>> Iterator for Iter<T> {
    type Item = Stored<'a>;

    #[inline]
    fn next(&mut self) -> Option<Stored<'a>> {
        match self {
            Iter::Resident(entries) => entries.next().map(Cow::Borrowed),
            Iter::Spilled(entries) => entries.next().map(Cow::Owned),
        }
    }
}

/// An iterator over the entries of a store that has spilled.
#[derive(Clone, Debug)]
pub(crate) struct Scan {
    recent: Content,
    layers: Arc<Layers>,
    gaps: Gaps,
    /// The keys that remain after the last gap: from `start`, and below `end`.
    start: Vec<u8>,
    end: Option<Vec<u8>>,
    is_back: bool,
    merge: Option<Merge>,
}

impl Scan {
    /// Returns the next entry or tombstone. Of the tombstones in a gap, it returns only the first.
    fn next_record(&mut self) -> Option<Value> {
        let merge = self.merge.get_or_insert_with(|| {
            let layers = [&self.recent].into_iter().chain(self.layers.contents());
            Merge::new(layers, &self.start, self.end.as_deref(), self.is_back)
        });
        let record = merge.next()?;
        if record.is_tombstone()
            && let Some((start, end)) = self.gaps.around(record.key())
        {
            match self.is_back {
                true => self.end = Some(start.to_vec()),
                false => self.start = end.to_vec(),
            }
            self.merge = None;
        }
        Some(record)
    }
}

impl Iterator for Scan {
    type Item = Value;

    fn next(&mut self) -> Option<Value> {
        std::iter::from_fn(|| self.next_record()).find(|record| !record.is_tombstone())
    }
}
