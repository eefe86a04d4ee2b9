//! The immutable layers below the recent writes of a store that has spilled.
//!
//! From the top, these are a *sealed* tree that is being written to the disk, *runs*, and the *base*, which is the store's
//! part of a snapshot. Each seal starts a *generation*. A layer has the final record of every key that was written in
//! its generations, and may have older ones too. One rule therefore serves every change of the layers: a table that has
//! all the writes of some generations [replaces](Replacement) the layers that end in one of them.

use std::ops::RangeInclusive;
use std::sync::Arc;

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{DecodeError, planted};

use super::lookups::Lookups;
use super::table::{KeyHash, Table};
use super::tree::Tree;
use super::value::Value;
use super::volume::{FileId, Volume};

/// The generation of the base. It lies below all others.
const BASE: u64 = 0;
/// The runs that merge into one. Each eightfold growth of the runs writes a record once more.
const RUNS_PER_MERGE: usize = 8;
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
}

#[derive(Clone, Debug)]
struct Layer {
    /// The last generation that it has.
    generation: u64,
    /// The level of the compaction that would take it. The base has none.
    level: Option<usize>,
    content: Content,
}

#[derive(Clone, Debug)]
pub(super) enum Content {
    Tree(Tree),
    Table(Arc<Table>),
}

/// The layers that a new table is going to replace.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    lineage: u64,
    generations: RangeInclusive<u64>,
    /// The level of the compaction that writes the table, unless it is a base.
    level: Option<usize>,
}

/// A new table, and its place among the layers of a store.
#[derive(Debug)]
pub struct Replacement {
    pub(super) target: Target,
    table: Arc<Table>,
}

impl Replacement {
    pub(crate) fn new(target: Target, table: Table) -> Self {
        Replacement { target, table: Arc::new(table) }
    }
}

/// Layers that a store no longer needs. Dropping them can take a tenth of a second.
#[derive(Debug, Default)]
pub struct Retired(Vec<Content>);

impl Layers {
    pub fn new(volume: &Arc<Volume>, base: Option<Table>) -> Self {
        let base = base.map(|table| Layer { generation: BASE, level: None, content: Content::Table(table.into()) });
        let (volume, lineage) = (Arc::clone(volume), volume.next_number());
        Layers { volume, lineage, generation: BASE + 1, layers: Vec::from_iter(base), lookups: Lookups::default() }
    }

    /// Appends the layers from the bottom, or returns `None` if one of them is not on the disk.
    pub fn write(&self, out: &mut Writer) -> Option<()> {
        out.u64(self.layers.len() as u64);
        self.layers.iter().rev().try_for_each(|layer| {
            let Content::Table(table) = &layer.content else { return None };
            table.write(out.option(layer.level, |level, out| out.u8(level as u8)))
        })
    }

    pub fn read(reader: &mut Reader, volume: &Arc<Volume>) -> Result<Self, DecodeError> {
        let mut layers = Layers::new(volume, None);
        for _ in 0..reader.u64("layers")? {
            let level = reader.option(|reader| reader.u8("level"))?.map(usize::from);
            let generation = if level.is_some() { layers.generation } else { BASE };
            let content = Content::Table(Table::read(reader, volume)?.into());
            layers.layers.insert(0, Layer { generation, level, content });
            layers.generation = generation + 1;
        }
        Ok(layers)
    }

    pub fn run_bytes(&self) -> u64 {
        let bytes = |layer: &Layer| match &layer.content {
            Content::Table(table) if layer.level.is_some() => table.record_bytes,
            _ => 0,
        };
        self.layers.iter().map(bytes).sum()
    }

    pub fn contents(&self) -> impl Iterator<Item = &Content> {
        self.layers.iter().map(|layer| &layer.content)
    }

    /// Returns the entry of a key.
    pub fn get(&self, key: &[u8]) -> Option<Value> {
        let hash = KeyHash::of(key);
        self.lookups.get_or_find(key, hash, || {
            self.contents().find_map(|content| match content {
                Content::Tree(tree) => tree.find(key).1.cloned(),
                Content::Table(table) => table.get(key, hash),
            })
        })
    }

    /// Starts to read the page in which [`Self::get`] will probably find a key.
    pub fn prefetch(&self, key: &[u8]) {
        let hash = KeyHash::of(key);
        self.contents().find_map(|content| match content {
            Content::Tree(tree) => tree.find(key).1.map(drop),
            Content::Table(table) => table.page_of(key, hash).map(|(file, block)| file.prefetch(block)),
        });
    }

    pub fn reads_from(&self, file: FileId) -> bool {
        self.contents().any(|content| matches!(content, Content::Table(table) if table.reads_from(file)))
    }

    /// Puts the recent writes on top, and starts the next generation.
    pub fn seal(&mut self, recent: Tree) {
        self.layers.insert(0, Layer { generation: self.generation, level: Some(0), content: Content::Tree(recent) });
        self.generation += 1;
        self.lookups = Lookups::default();
    }

    /// Returns the layers that a snapshot of the store as it is now will replace. The recent writes stay above it.
    pub fn target_of_base(&self) -> Target {
        let last = if planted!("base-replaces-later-run") { self.generation } else { self.generation - 1 };
        Target { lineage: self.lineage, generations: BASE..=last, level: None }
    }

    /// Returns the layers that are due for a compaction of this level, newest first.
    pub fn due(&self, level: usize) -> Option<(Target, impl Iterator<Item = &Content>)> {
        let count = if level == 0 { 1 } else { RUNS_PER_MERGE };
        let due = self.layers.windows(count).rfind(|layers| layers.iter().all(|layer| layer.level == Some(level)))?;
        let generations = due[count - 1].generation..=due[0].generation;
        Some((Target { lineage: self.lineage, generations, level: Some(level) }, due.iter().map(|it| &it.content)))
    }

    /// Returns whether a new table would still replace anything. A snapshot may have made it unnecessary.
    pub fn has(&self, target: &Target) -> bool {
        target.lineage == self.lineage && self.layers.iter().any(|it| target.generations.contains(&it.generation))
    }

    /// Takes a new table, for which [`Self::has`] holds.
    pub fn replace(&mut self, Replacement { target, table }: &Replacement, retired: &mut Retired) {
        let is_replaced = |layer: &Layer| target.generations.contains(&layer.generation);
        let first = self.layers.iter().position(is_replaced).expect("the store has the target");
        let count = self.layers.iter().filter(|layer| is_replaced(layer)).count();
        let generation = if target.level.is_some() { *target.generations.end() } else { BASE };
        let layer = Layer { generation, level: target.level.map(|it| it + 1), content: Content::Table(table.clone()) };
        retired.0.extend(self.layers.splice(first..first + count, [layer]).map(|layer| layer.content));
    }
}
