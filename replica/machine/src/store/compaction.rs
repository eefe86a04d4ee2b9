//! Writes a sealed tree as a run, or merges runs, one pack at a time.
//!
//! Tombstones stay, because the base may have their keys. They end with the next snapshot.

use std::io;
use std::iter::Peekable;

use super::layers::{Content, Layers, Replacement, Target};
use super::merge::Merge;
use super::table::TableBuilder;

/// A compaction in progress. It can run on any thread while the store changes.
#[derive(Debug)]
pub struct Compaction {
    pub(super) target: Target,
    inputs: Vec<Content>,
    /// The first step opens them, because that reads from the disk.
    entries: Option<Peekable<Merge>>,
    part_bytes: usize,
    builder: TableBuilder,
}

/// The result of a step of a [`Compaction`].
#[derive(Debug)]
pub enum Compacted {
    /// There are more steps.
    Partly(Box<Compaction>),
    /// The run is on the disk.
    Wholly(Replacement),
}

impl Compaction {
    pub(super) fn due(layers: &Layers, level: usize) -> Option<Box<Self>> {
        let (target, inputs) = layers.due(level)?;
        let (inputs, builder) = (inputs.cloned().collect(), TableBuilder::new(&layers.volume));
        Some(Box::new(Compaction { target, inputs, entries: None, part_bytes: layers.volume.sizes.part, builder }))
    }

    /// Writes the next pack. Call it within [`try_reading`](super::try_reading).
    ///
    /// # Errors
    /// The disk has refused the pack.
    pub fn step(mut self: Box<Self>) -> io::Result<Compacted> {
        let entries = self.entries.get_or_insert_with(|| Merge::new(self.inputs.iter(), &[], None, false).peekable());
        let mut part = Vec::with_capacity(self.part_bytes);
        while entries.peek().is_some() && !self.builder.is_pack_full() {
            while let Some(entry) = entries.next_if(|_| part.len() < self.part_bytes) {
                part.extend_from_slice(entry.record());
            }
            self.builder.add_records(&part);
            part.clear();
        }
        self.builder.end_pack()?;
        Ok(match entries.peek() {
            Some(_) => Compacted::Partly(self),
            None => Compacted::Wholly(Replacement::new(self.target, self.builder.finish_run())),
        })
    }
}
