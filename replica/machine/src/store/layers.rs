//! The immutable layers below the recent writes of a store that has spilled.
//!
//! From the top, these are a *sealed* tree that is being written to the disk, *runs*, and the *base*, which is the
//! store's part of a snapshot. Each seal starts a *generation*. A layer has the final record of every key that was
//! written in its generations, or a gap if the key was deleted, and may have older ones too. One rule therefore serves
//! every change of the layers: one that has all the writes of some generations [replaces](Replacement) those that end
//! in one of them.

use std::ops::{Deref, RangeInclusive};
use std::sync::{Arc, LazyLock};

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{DecodeError, planted};

use super::gaps::Gaps;
use super::lookups::{AHEAD_RECORD_BYTES_MAX, Known, Lookups, RECORD_BYTES_MAX};
use super::sorted::Sorted;
use super::table::{KeyHash, Location, Table};
use super::value::Value;
use super::volume::{FileId, Volume};

/// The generation of the base. It lies below all others.
const BASE: u64 = 0;
/// The runs that merge into one. Each eightfold growth of the runs writes a record once more.
const RUNS_PER_MERGE: usize = 8;
/// The same for a mirror. Its runs are read only for some seconds after a restart.
const MIRRORED_RUNS_PER_MERGE: usize = 48;
/// The number of levels that a compaction can have. Level 0 writes a sealed tree, and each further one merges the runs
/// that the one before has written.
pub const COMPACTION_LEVELS: usize = 6;

#[derive(Clone, Debug)]
pub(super) struct Layers {
    pub volume: Arc<Volume>,
    /// Tells this store from the others on the volume, including one that it has replaced.
    pub lineage: u64,
    /// The generation of the recent writes.
    generation: u64,
    /// Newest first.
    layers: Vec<Layer>,
    lookups: Lookups,
    /// Whether the layers lack the entries from before their first generation, as those of a new mirror do.
    lacks_base: bool,
}

#[derive(Clone, Debug)]
struct Layer {
    /// The last generation that it has.
    generation: u64,
    /// The level of the compaction that would take it. The base has none.
    level: Option<usize>,
    content: LayerContent,
}

/// The ways in which a checkpoint describes a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Layout {
    /// That of release 0.1.3. One list has spans without any entry, and the layers keep all their tombstones.
    GapsInList,
    GapsInLayers,
}

/// What a layer has. A clone takes constant time.
#[derive(Clone, Debug)]
pub(super) struct Content {
    /// The entries and the tombstones.
    pub records: Sorted,
    pub gaps: Gaps,
}

impl Content {
    pub fn of_tables(records: Table, gaps: Table) -> Self {
        Content { records: Sorted::Table(records.into()), gaps: Gaps(Sorted::Table(gaps.into())) }
    }
}

/// The content of a layer. That of a mirror's sealed journal is computed when it is first read, usually by a job.
#[derive(Clone, Debug)]
pub(super) enum LayerContent {
    Ready(Content),
    Deferred(Arc<LazyLock<Content, Box<dyn FnOnce() -> Content + Send>>>),
}

impl LayerContent {
    pub fn deferred(compute: impl FnOnce() -> Content + Send + 'static) -> Self {
        LayerContent::Deferred(Arc::new(LazyLock::new(Box::new(compute))))
    }

    /// Returns both tables, unless the layer is in memory.
    fn tables(&self) -> Option<[&Table; 2]> {
        let LayerContent::Ready(Content { records, gaps }) = self else { return None };
        Some([records.table()?, gaps.0.table()?])
    }
}

impl Deref for LayerContent {
    type Target = Content;

    #[inline]
    fn deref(&self) -> &Content {
        match self {
            LayerContent::Ready(content) => content,
            LayerContent::Deferred(content) => content,
        }
    }
}

/// The entry of a key in the layers.
pub(super) enum Found<'a> {
    Read(Value),
    /// It is alone in its page and has this size. A write that replaces it need not read it.
    Unread(Location<'a>, usize),
}

impl Found<'_> {
    pub fn record_bytes(&self) -> usize {
        match self {
            Found::Read(entry) => entry.record().len(),
            Found::Unread(_, bytes) => *bytes,
        }
    }

    pub fn into_entry(self, key: &[u8]) -> Value {
        match self {
            Found::Read(entry) => entry,
            Found::Unread(location, _) => location.read(key).expect("the index has the key of the page"),
        }
    }
}

/// The layers that a new table is going to replace.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    lineage: u64,
    generations: RangeInclusive<u64>,
    /// The level of the compaction that writes the table, unless it is a base.
    level: Option<usize>,
}

/// A new layer on the disk, and its place among the layers of a store.
#[derive(Debug)]
pub struct Replacement {
    pub(super) target: Target,
    pub(super) content: Content,
}

impl Replacement {
    pub(crate) fn of_base(target: Target, base: Table) -> Self {
        Replacement { target, content: Content::of_tables(base, Table::default()) }
    }
}

/// Layers that a store no longer needs. Dropping them can take a tenth of a second.
#[derive(Debug, Default)]
pub struct Retired(Vec<LayerContent>);

impl Layers {
    pub fn new(volume: &Arc<Volume>, base: Option<Table>) -> Self {
        let base = base.map(|table| LayerContent::Ready(Content::of_tables(table, Table::default())));
        Layers {
            volume: Arc::clone(volume),
            lineage: volume.next_number(),
            generation: BASE + 1,
            layers: Vec::from_iter(base.map(|content| Layer { generation: BASE, level: None, content })),
            lookups: Lookups::new(volume.sizes.cache),
            lacks_base: false,
        }
    }

    /// Returns layers whose base is only a placeholder, until a snapshot replaces it.
    pub fn without_base(volume: &Arc<Volume>) -> Self {
        Layers { lacks_base: true, ..Layers::new(volume, Some(Table::default())) }
    }

    pub fn base(&self) -> Option<Arc<Table>> {
        let bottom = self.layers.last().filter(|layer| layer.level.is_none())?;
        let Sorted::Table(base) = &bottom.content.records else { return None };
        Some(Arc::clone(base))
    }

    pub fn has_base(&self) -> bool {
        !self.lacks_base
    }

    /// Appends the layers from the bottom, or returns `None` if one of them is not on the disk.
    pub fn write(&self, out: &mut Writer) -> Option<()> {
        out.u64(self.layers.len() as u64);
        for layer in self.layers.iter().rev() {
            out.option(layer.level, |level, out| out.u8(level as u8));
            let [records, gaps] = layer.content.tables()?;
            records.write(out)?;
            gaps.write(out)?;
            out.u8(records.has_stable_chunks.into());
        }
        Some(())
    }

    pub fn read(reader: &mut Reader, layout: Layout, volume: &Arc<Volume>) -> Result<Self, DecodeError> {
        let mut layers = Layers::new(volume, None);
        for _ in 0..reader.u64("layers")? {
            let level = reader.option(|reader| reader.u8("level"))?.map(usize::from);
            let generation = if level.is_some() { layers.generation } else { BASE };
            let mut records = Table::read(reader, layout, volume)?;
            let mut gaps = Table::default();
            if layout == Layout::GapsInLayers {
                gaps = Table::read(reader, layout, volume)?;
                records.has_stable_chunks = reader.flag("stable chunks")?;
            }
            let content = LayerContent::Ready(Content::of_tables(records, gaps));
            layers.layers.insert(0, Layer { generation, level, content });
            layers.generation = generation + 1;
        }
        Ok(layers)
    }

    pub fn run_bytes(&self) -> u64 {
        let runs = self.layers.iter().filter(|layer| layer.level.is_some());
        runs.filter_map(|run| run.content.tables()).flatten().map(|table| table.record_bytes).sum()
    }

    pub fn contents(&self) -> impl Iterator<Item = &Content> {
        self.layers.iter().map(|layer| &*layer.content)
    }

    /// Returns the entry of a key.
    pub fn find(&self, key: &[u8]) -> Option<Found<'_>> {
        self.find_and_remember(key, RECORD_BYTES_MAX)
    }

    /// Looks a key up for a later call of [`Self::find`].
    pub fn look_ahead(&self, key: &[u8]) {
        self.find_and_remember(key, AHEAD_RECORD_BYTES_MAX);
    }

    fn find_and_remember(&self, key: &[u8], record_bytes_max: usize) -> Option<Found<'_>> {
        let hash = KeyHash::of(key);
        let record = match self.lookups.get(key, hash) {
            Known::Record(record) => record,
            Known::Below(skipped) => {
                let record = match self.search(key, hash, skipped) {
                    Some(Found::Read(record)) => record,
                    Some(unread) => return Some(unread),
                    None => Value::tombstone(key),
                };
                if record.record().len() <= record_bytes_max {
                    self.lookups.remember(&record, hash);
                }
                record
            }
        };
        if record.is_tombstone() { None } else { Some(Found::Read(record)) }
    }

    /// Returns the newest record of a key, which may be a tombstone, unless a gap hides it. The `skipped` newest
    /// layers are known to have none.
    fn search(&self, key: &[u8], hash: KeyHash, skipped: usize) -> Option<Found<'_>> {
        // Most lookups pass no filter, so the gaps are consulted only above a layer that seems to have the key.
        let mut checked = 0;
        let mut is_hidden = |age: usize| {
            let newer = &self.layers[checked..age];
            checked = age;
            newer.iter().any(|layer| layer.content.gaps.contain(key))
        };
        for (age, layer) in self.layers.iter().enumerate().skip(skipped) {
            match &layer.content.records {
                Sorted::Tree(tree) => {
                    let Some(record) = tree.find(key).1 else { continue };
                    return if is_hidden(age) { None } else { Some(Found::Read(record.clone())) };
                }
                Sorted::Table(table) => {
                    let Some(location) = table.locate(key, hash) else { continue };
                    if is_hidden(age) {
                        return None;
                    }
                    if let Some(bytes) = location.entry_bytes() {
                        return Some(Found::Unread(location, bytes));
                    }
                    if let Some(record) = location.read(key) {
                        return Some(Found::Read(record));
                    }
                }
            }
        }
        None
    }

    /// Starts to read the page in which [`Self::find`] will probably find a key.
    pub fn prefetch(&self, key: &[u8]) {
        let hash = KeyHash::of(key);
        let announce = |content: &Content| match &content.records {
            Sorted::Tree(tree) => tree.find(key).1.is_some(),
            Sorted::Table(table) => table.locate(key, hash).inspect(Location::prefetch).is_some(),
        };
        if let Known::Below(0) = self.lookups.get(key, hash) {
            let skipped = self.contents().position(announce).unwrap_or(self.layers.len());
            self.lookups.remember_below(key, hash, skipped);
        }
    }

    pub fn reads_from(&self, file: FileId) -> bool {
        self.layers.iter().filter_map(|layer| layer.content.tables()).flatten().any(|table| table.reads_from(file))
    }

    /// Puts the recent writes on top, and starts the next generation.
    pub fn seal(&mut self, recent: LayerContent) {
        self.layers.insert(0, Layer { generation: self.generation, level: Some(0), content: recent });
        self.generation += 1;
        self.lookups.forget_all();
    }

    /// Returns the layers that a snapshot of the store as it is now will replace. The recent writes stay above it.
    pub fn target_of_base(&self) -> Target {
        let last = if planted!("base-replaces-later-run") { self.generation } else { self.generation - 1 };
        Target { lineage: self.lineage, generations: BASE..=last, level: None }
    }

    /// Returns the layers that are due for a compaction of this level, newest first.
    pub fn due(&self, level: usize, is_mirror: bool) -> Option<(Target, impl Iterator<Item = &LayerContent>)> {
        let count = match level {
            0 => 1,
            1 if is_mirror => MIRRORED_RUNS_PER_MERGE,
            _ => RUNS_PER_MERGE,
        };
        let due = self.layers.windows(count).rfind(|layers| layers.iter().all(|layer| layer.level == Some(level)))?;
        let generations = due[count - 1].generation..=due[0].generation;
        Some((
            Target { lineage: self.lineage, generations, level: Some(level) },
            due.iter().map(|layer| &layer.content),
        ))
    }

    /// Returns whether a new table would still replace anything. A snapshot may have made it unnecessary.
    pub fn has(&self, target: &Target) -> bool {
        target.lineage == self.lineage && self.layers.iter().any(|layer| target.generations.contains(&layer.generation))
    }

    /// Takes a new table, for which [`Self::has`] holds.
    pub fn replace(&mut self, Replacement { target, content }: &Replacement, retired: &mut Retired) {
        let is_replaced = |layer: &Layer| target.generations.contains(&layer.generation);
        let first = self.layers.iter().position(is_replaced).expect("the store has the target");
        let count = self.layers.iter().filter(|layer| is_replaced(layer)).count();
        let generation = if target.level.is_some() { *target.generations.end() } else { BASE };
        self.lacks_base &= target.level.is_some();
        self.lookups.forget_all();
        let content = LayerContent::Ready(content.clone());
        let layer = Layer { generation, level: target.level.map(|level| level + 1), content };
        retired.0.extend(self.layers.splice(first..first + count, [layer]).map(|layer| layer.content));
    }
}
