//! The ordered map of a store: a tree, and the layers below it once the store has spilled.

mod mirror;

use std::borrow::Cow;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::quota::ENTRY_OVERHEAD;
use lockstep_types::{DecodeError, planted};

pub(crate) use self::mirror::Warming;
use crate::store::gaps::{Gap, Gaps};
use crate::store::journal::Journal;
use crate::store::layers::{Content, Found, LayerContent, Layers, Layout};
use crate::store::merge::Merge;
use crate::store::sorted::{Sorted, Span};
use crate::store::suspects::{Suspect, Suspects};
use crate::store::table::Table;
use crate::store::tree::{Below, Place, Range, Tree};
use crate::store::unchanged::BaseParts;
use crate::store::value::{Stored, Value, successor};
use crate::store::volume::Volume;

/// What a write has replaced.
#[derive(Clone, Debug)]
pub(super) enum Replaced {
    /// An entry or a tombstone in memory, or nothing at all.
    Recent(Option<Value>),
    /// An entry of the layers, whose record has this size. It is not kept, because one call can delete gigabytes.
    Below(usize),
    /// The write was a delete, after which gaps have replaced tombstones.
    Tombstones(Box<BeforeGaps>),
}

/// What a delete has replaced, and the gaps that have followed it, oldest first.
#[derive(Clone, Debug)]
pub(super) struct BeforeGaps {
    replaced: Replaced,
    created: Vec<CreatedGap>,
}

/// A new gap, and the recent records that it has replaced. A copy of the trees would keep a path of nodes for each gap.
#[derive(Clone, Debug)]
struct CreatedGap {
    gap: Gap,
    joined: Vec<Gap>,
    tombstones: Vec<Value>,
}

/// Entries in key order. A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub(super) struct Entries {
    /// All entries until the store spills. From then on, the writes since the last seal, with tombstones for deletes.
    recent: Tree,
    spilled: Option<Box<Spilled>>,
    /// The layers of a store that has not spilled, if it has any.
    mirror: Option<Arc<Layers>>,
    /// The writes that the mirror lacks, or those that the warm-up of a store that has spilled lacks.
    journal: Option<Arc<Journal>>,
    /// The size of the write sets of all blocks since the store came into being in this process.
    pub written_bytes: u64,
}

#[derive(Clone, Debug)]
struct Spilled {
    layers: Arc<Layers>,
    /// The gaps since the last seal, which belong to the recent writes.
    gaps: Tree,
    suspects: Suspects,
    /// The number of the entries and the size of their records, over all layers.
    len: usize,
    record_bytes: u64,
}

impl Spilled {
    fn new(layers: Layers, len: usize, record_bytes: u64) -> Box<Self> {
        let suspects = Suspects::new(layers.volume.sizes.gap, layers.lineage);
        Box::new(Spilled { layers: Arc::new(layers), gaps: Tree::default(), suspects, len, record_bytes })
    }

    fn recent_gaps(&self) -> Gaps {
        Gaps(Sorted::Tree(self.gaps.clone()))
    }

    fn is_in_recent_gap(&self, key: &[u8]) -> bool {
        self.gaps.len() > 0 && self.recent_gaps().contain(key)
    }

    /// Returns the entry of a key for which the recent writes have no record.
    fn find_below(&self, key: &[u8]) -> Option<Found<'_>> {
        if self.is_in_recent_gap(key) { None } else { self.layers.find(key) }
    }

    /// Returns the entry of a key, given what the recent writes have for it.
    #[inline(never)]
    fn resolve<'a>(&self, key: &[u8], recent: Option<&'a Value>) -> Option<Stored<'a>> {
        match recent {
            Some(record) if record.is_tombstone() => None,
            Some(entry) => Some(Cow::Borrowed(entry)),
            None => Some(Cow::Owned(self.find_below(key)?.into_entry(key))),
        }
    }

    /// Like [`Self::resolve`], for the size of the entry's record. It reads no large value.
    #[inline(never)]
    fn resolve_bytes(&self, key: &[u8], recent: Option<&Value>) -> Option<usize> {
        match recent {
            Some(record) => entry_bytes(record),
            None => Some(self.find_below(key)?.record_bytes()),
        }
    }

    /// Counts a change of one key's entry, given the sizes of its record.
    fn count(&mut self, before: Option<usize>, after: Option<usize>) {
        self.len = self.len + usize::from(after.is_some()) - usize::from(before.is_some());
        self.record_bytes = self.record_bytes + after.unwrap_or(0) as u64 - before.unwrap_or(0) as u64;
    }

    /// Returns a gap of any layer that ends at a key's entry.
    fn gap_beside(&self, key: &[u8]) -> Option<Gap> {
        let recent = if self.gaps.len() > 0 { self.recent_gaps().beside(key) } else { None };
        recent.or_else(|| self.layers.contents().find_map(|layer| layer.gaps.beside(key)))
    }

    /// Adds a gap to the recent ones, and joins it with those that it overlaps. Returns the result, and those gaps.
    fn add_gap(&mut self, mut gap: Gap) -> (Gap, Vec<Gap>) {
        let mut joined = Vec::new();
        loop {
            let last = self.gaps.below(gap.end()).next().cloned().map(Gap);
            let Some(overlapping) = last.filter(|last| !last.ends_below(gap.start())) else { break };
            self.gaps.remove(&self.gaps.find(overlapping.start()).0);
            gap = gap.join(&overlapping);
            joined.push(overlapping);
        }
        self.gaps.set(&self.gaps.find(gap.start()).0, gap.0.clone());
        (gap, joined)
    }
}

impl Entries {
    /// Returns the entries of a snapshot's table.
    pub fn on_base(volume: &Arc<Volume>, base: Table) -> Self {
        let Table { records, record_bytes, .. } = base;
        let spilled = Spilled::new(Layers::new(volume, Some(base)), records, record_bytes);
        Entries { spilled: Some(spilled), ..Entries::default() }
    }

    pub fn write_layout(&self, out: &mut Writer) -> Option<()> {
        let spilled = self.spilled.as_deref().filter(|_| !self.has_recent_writes())?;
        out.u64(spilled.len as u64).u64(spilled.record_bytes);
        spilled.layers.write(out)
    }

    pub fn read_layout(reader: &mut Reader, layout: Layout, volume: &Arc<Volume>) -> Result<Self, DecodeError> {
        let len = reader.u64("entries")? as usize;
        let record_bytes = reader.u64("size of the entries")?;
        let listed_gaps = match layout {
            Layout::GapsInList => reader.list(usize::MAX, "gaps", Gap::read)?,
            Layout::GapsInLayers => Vec::new(),
        };
        let mut spilled = Spilled::new(Layers::read(reader, layout, volume)?, len, record_bytes);
        for gap in listed_gaps {
            spilled.add_gap(gap);
        }
        Ok(Entries { spilled: Some(spilled), ..Entries::default() })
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

    /// Stores an entry in place of any that its key has.
    #[inline]
    pub fn put(&mut self, entry: Value) -> Replaced {
        let (place, recent) = self.recent.find(entry.key());
        let Some(spilled) = &self.spilled else { return Replaced::Recent(self.recent.set(&place, entry)) };
        let replaced_bytes = spilled.resolve_bytes(entry.key(), recent);
        self.set_above_layers(&place, replaced_bytes, Some(entry))
    }

    /// Replaces the entry of a key with what `change` makes of it.
    #[inline]
    pub fn update(&mut self, key: &[u8], change: impl FnOnce(Option<&Value>) -> Value) -> Replaced {
        let (place, recent) = self.recent.find(key);
        let resolved = self.spilled.as_ref().map(|spilled| spilled.resolve(key, recent).map(Cow::into_owned));
        let entry = change(resolved.as_ref().map_or(recent, Option::as_ref));
        match resolved {
            None => Replaced::Recent(self.recent.set(&place, entry)),
            Some(current) => self.set_above_layers(&place, current.as_ref().and_then(entry_bytes), Some(entry)),
        }
    }

    /// Removes the entry of a key, if it has one.
    pub fn remove(&mut self, key: &[u8]) -> Option<Replaced> {
        let (place, recent) = self.recent.find(key);
        let Some(spilled) = &mut self.spilled else {
            return self.recent.remove(&place).map(|entry| Replaced::Recent(Some(entry)));
        };
        let replaced_bytes = Some(spilled.resolve_bytes(key, recent)?);
        if spilled.is_in_recent_gap(key) {
            // The gap already hides whatever lies below, so a short queue leaves no tombstones.
            return Some(self.set_above_layers(&place, replaced_bytes, None));
        }

        let tombstone = Value::tombstone(key);
        let suspect = Suspect { tombstone: tombstone.clone(), beside: spilled.gap_beside(key) };
        let due = spilled.suspects.on_delete(suspect);
        let replaced = self.set_above_layers(&place, replaced_bytes, Some(tombstone));
        Some(if due.is_empty() { replaced } else { self.create_gaps(&due, replaced) })
    }

    /// Sets or removes the recent record of a key whose entry has `replaced_bytes`, in a store that has spilled.
    #[inline(never)]
    fn set_above_layers(&mut self, place: &Place, replaced_bytes: Option<usize>, record: Option<Value>) -> Replaced {
        self.spilled_mut().count(replaced_bytes, record.as_ref().and_then(entry_bytes));
        match (self.set_recent(place, record), replaced_bytes) {
            (None, Some(bytes)) => Replaced::Below(bytes),
            (replaced, _) => Replaced::Recent(replaced),
        }
    }

    fn set_recent(&mut self, place: &Place, record: Option<Value>) -> Option<Value> {
        match record {
            Some(record) => self.recent.set(place, record),
            None => self.recent.remove(place),
        }
    }

    /// Returns the entry that a write of this block has replaced.
    pub fn before<'a>(&self, key: &[u8], replaced: &'a Replaced) -> Option<Stored<'a>> {
        match replaced {
            Replaced::Recent(record) => record.as_ref().filter(|record| !record.is_tombstone()).map(Cow::Borrowed),
            Replaced::Below(_) => Some(Cow::Owned(self.layers()?.find(key)?.into_entry(key))),
            Replaced::Tombstones(before) => self.before(key, &before.replaced),
        }
    }

    /// Undoes the last write, which has this key. It leaves no trace, and reads nothing from the disk.
    pub fn undo(&mut self, key: &[u8], replaced: Replaced) {
        let (record, bytes) = match replaced {
            Replaced::Recent(record) => {
                let bytes = record.as_ref().and_then(entry_bytes);
                (record, bytes)
            }
            Replaced::Below(bytes) => (None, Some(bytes)),
            Replaced::Tombstones(before) => {
                before.created.into_iter().rev().for_each(|created| self.undo_gap(created));
                return self.undo(key, before.replaced);
            }
        };
        let (place, written) = self.recent.find(key);
        if let Some(spilled) = &mut self.spilled {
            spilled.count(written.and_then(entry_bytes), bytes);
        }
        self.set_recent(&place, record);
    }

    fn undo_gap(&mut self, created: CreatedGap) {
        let gaps = &mut self.spilled_mut().gaps;
        gaps.remove(&gaps.find(created.gap.start()).0);
        for gap in created.joined {
            gaps.set(&gaps.find(gap.start()).0, gap.0);
        }
        for tombstone in created.tombstones {
            self.recent.set(&self.recent.find(tombstone.key()).0, tombstone);
        }
    }

    /// Replaces the tombstones around some keys with gaps, where that pays. It follows the delete of `replaced`.
    fn create_gaps(&mut self, suspects: &[Suspect], replaced: Replaced) -> Replaced {
        let mut created = Vec::new();
        for suspect in suspects {
            let Some(gap) = self.gap_around(suspect) else { continue };
            let end = gap.end().map_or(Unbounded, Excluded);
            let tombstones = Vec::from_iter(self.recent.range(Included(gap.start()), end).cloned());
            for tombstone in &tombstones {
                assert!(tombstone.is_tombstone(), "a new gap has no entry");
                self.recent.remove(&self.recent.find(tombstone.key()).0);
            }
            let (gap, joined) = self.spilled_mut().add_gap(gap);
            created.push(CreatedGap { gap, joined, tombstones });
        }
        if created.is_empty() { replaced } else { Replaced::Tombstones(Box::new(BeforeGaps { replaced, created })) }
    }

    /// Returns the span between the two entries around a deleted key, if it is worth a gap.
    fn gap_around(&self, suspect: &Suspect) -> Option<Gap> {
        let spilled = self.spilled.as_deref()?;
        let key = suspect.tombstone.key();
        if spilled.is_in_recent_gap(key) {
            return None;
        }
        let (tombstones_before, previous) =
            self.merge(Span { start: &[], end: Some(key), is_back: true })?.find_entry();
        let (tombstones_after, next) = self.merge(Span { start: key, end: None, is_back: false })?.find_entry();
        let start = previous.map_or_else(Vec::new, |previous| successor(&previous));
        if next.as_ref() == Some(&start) {
            // The key has an entry again, and no other key fits between that and the previous one.
            return None;
        }
        let gap = Gap::new(&start, next.as_deref());

        // A gap that has got entries since is not continued. Each of its two ends could start a new one, until every
        // delete in a busy table caused a search.
        let is_continued = |earlier: &Gap| gap.start() <= earlier.start() && gap.reaches(earlier.end());
        let has_enough = tombstones_before + tombstones_after >= spilled.layers.volume.sizes.gap;
        if has_enough || suspect.beside.as_ref().is_some_and(is_continued) { Some(gap) } else { None }
    }

    fn spilled_mut(&mut self) -> &mut Spilled {
        self.spilled.as_mut().expect("the store has spilled")
    }

    /// Inserts an entry whose key is greater than all others, into a store that has not spilled.
    pub fn push(&mut self, entry: Value) {
        assert!(self.spilled.is_none(), "entries were restored above a base");
        self.recent.push(entry);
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
        let span = Span { start: &start, end: end.as_deref(), is_back: false };
        Iter::Spilled(self.scan(span).expect("the store has spilled"))
    }

    /// Iterates over the entries below `end`, from the highest key and at least down to `start`.
    pub fn range_back<'a>(&'a self, start: &[u8], end: Option<&[u8]>) -> Iter<Below<'a>> {
        match self.scan(Span { start, end, is_back: true }) {
            Some(scan) => Iter::Spilled(scan),
            None => Iter::Resident(self.recent.below(end)),
        }
    }

    /// Returns an iterator that owns what it reads, if the store has spilled. It starts to read at once.
    pub fn scan(&self, span: Span<'_>) -> Option<Box<Scan>> {
        self.merge(span).map(|merge| Box::new(Scan(merge)))
    }

    fn merge(&self, span: Span<'_>) -> Option<Merge> {
        let spilled = self.spilled.as_deref()?;
        let recent = self.recent_layer(spilled);
        Some(Merge::new([&recent].into_iter().chain(spilled.layers.contents()), span))
    }

    fn recent_layer(&self, spilled: &Spilled) -> Content {
        Content { records: Sorted::Tree(self.recent.clone()), gaps: spilled.recent_gaps() }
    }

    pub fn base_parts(&self) -> Option<BaseParts> {
        let mut above = Vec::from_iter(self.layers()?.contents().cloned());
        let Sorted::Table(bottom) = above.pop()?.records else { return None };
        if !bottom.has_stable_chunks {
            return None;
        }
        above.push(match &self.spilled {
            Some(spilled) => self.recent_layer(spilled),
            None => self.journal.as_ref()?.to_layer(&self.recent),
        });
        Some(BaseParts::new(bottom, above))
    }

    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let Some(spilled) = &self.spilled else { return self.recent.prefetch(keys) };
        // The first key is needed at once.
        keys.skip(1).filter(|key| self.recent.find(key).1.is_none()).for_each(|key| spilled.layers.prefetch(key));
    }

    /// Looks keys up in the layers, which remember the results for all copies of the store.
    pub fn look_up<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let Some(spilled) = &self.spilled else { return };
        let below = Vec::from_iter(keys.filter(|key| self.recent.find(key).1.is_none()));
        // The device works on all reads while this waits for the first.
        below.iter().for_each(|key| spilled.layers.prefetch(key));
        below.iter().for_each(|key| spilled.layers.look_ahead(key));
    }

    /// Returns the approximate memory of the writes that are not sealed.
    pub fn recent_bytes(&self) -> u64 {
        let gap_bytes = self.spilled.as_ref().map_or(0, |spilled| spilled.gaps.bytes(ENTRY_OVERHEAD));
        self.recent.bytes(ENTRY_OVERHEAD) + gap_bytes
    }

    fn has_recent_writes(&self) -> bool {
        self.recent.len() > 0 || self.spilled.as_ref().is_some_and(|spilled| spilled.gaps.len() > 0)
    }

    #[inline]
    pub fn has_spilled(&self) -> bool {
        self.spilled.is_some()
    }

    /// Returns the layers of a store that has spilled or is mirrored.
    pub fn layers(&self) -> Option<&Layers> {
        self.spilled.as_ref().map(|spilled| &*spilled.layers).or(self.mirror.as_deref())
    }

    pub fn layers_mut(&mut self) -> Option<&mut Layers> {
        self.spilled.as_mut().map(|spilled| &mut spilled.layers).or(self.mirror.as_mut()).map(Arc::make_mut)
    }

    /// Turns the recent writes into a layer, which a compaction can write to the disk. The store has then spilled.
    pub fn seal(&mut self, volume: &Arc<Volume>) {
        if self.is_mirrored() {
            self.spill_to_mirror();
        }
        let has_writes = self.has_recent_writes();
        let recent = std::mem::take(&mut self.recent);
        let first = || Spilled::new(Layers::new(volume, None), recent.len(), recent.bytes(Value::RECORD_OVERHEAD));
        let spilled = self.spilled.get_or_insert_with(first);
        let mut gaps = std::mem::take(&mut spilled.gaps);
        if planted!("gaps-lost-at-seal") {
            gaps = Tree::default();
        }
        if has_writes {
            let content = Content { records: Sorted::Tree(recent), gaps: Gaps(Sorted::Tree(gaps)) };
            Arc::make_mut(&mut spilled.layers).seal(LayerContent::Ready(content));
        }
    }
}

/// Returns the size of a record, unless it is a tombstone.
fn entry_bytes(record: &Value) -> Option<usize> {
    if record.is_tombstone() { None } else { Some(record.record().len()) }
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
pub(crate) struct Scan(Merge);

impl Iterator for Scan {
    type Item = Value;

    fn next(&mut self) -> Option<Value> {
        self.0.find(|record| !record.is_tombstone())
    }
}
