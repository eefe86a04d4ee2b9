//! Writes a sealed tree as a run, or merges runs, one pack at a time.
//!
//! Tombstones and gaps stay, because the base may have their keys. They end with the next snapshot.

use std::io;
use std::iter::Peekable;

use super::gaps::Union;
use super::layers::{Content, LayerContent, Layers, Replacement, Target};
use super::merge::Merge;
use super::sorted::Span;
use super::table::{Precision, Table, TableBuilder};
use super::value::Value;

/// A compaction in progress. It can run on any thread while the store changes.
#[derive(Debug)]
pub struct Compaction {
    pub(super) target: Target,
    inputs: Vec<LayerContent>,
    stage: Stage,
    part_bytes: usize,
    builder: TableBuilder,
}

/// What a compaction writes next. The table of the gaps follows that of the records in the same packs.
#[derive(Debug)]
enum Stage {
    /// The first step opens the inputs, because that reads from the disk.
    Unopened,
    Records(Peekable<Merge>),
    Gaps {
        records: Table,
        gaps: Peekable<Union>,
    },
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
    pub(super) fn due(layers: &Layers, level: usize, is_mirror: bool) -> Option<Box<Self>> {
        let (target, inputs) = layers.due(level, is_mirror)?;
        let precision = if is_mirror { Precision::High } else { Precision::Usual };
        Some(Box::new(Compaction {
            target,
            inputs: inputs.cloned().collect(),
            stage: Stage::Unopened,
            part_bytes: layers.volume.sizes.part,
            builder: TableBuilder::with_precision(&layers.volume, precision),
        }))
    }

    /// Writes the next pack. Call it within [`try_reading`](super::try_reading).
    ///
    /// # Errors
    /// The disk has refused the pack.
    pub fn step(mut self: Box<Self>) -> io::Result<Compacted> {
        if let Stage::Unopened = self.stage {
            self.stage = Stage::Records(Merge::new(self.inputs.iter().map(|input| &**input), Span::ALL).peekable());
        }
        if let Stage::Records(records) = &mut self.stage {
            fill_pack(&mut self.builder, records, self.part_bytes);
            if records.peek().is_none() {
                let gaps = Union::new(self.inputs.iter().map(|input| &input.gaps)).peekable();
                self.stage = Stage::Gaps { records: self.builder.take_table(), gaps };
            }
        }
        let mut finished = None;
        if let Stage::Gaps { records, gaps } = &mut self.stage {
            fill_pack(&mut self.builder, gaps, self.part_bytes);
            if gaps.peek().is_none() {
                finished = Some(Content::of_tables(std::mem::take(records), self.builder.take_table()));
            }
        }

        self.builder.end_pack()?;
        Ok(match finished {
            Some(run) => Compacted::Wholly(Replacement { target: self.target, content: run }),
            None => Compacted::Partly(self),
        })
    }
}

/// Adds whole parts, until the pack is full or the records have ended.
fn fill_pack(builder: &mut TableBuilder, records: &mut Peekable<impl Iterator<Item = Value>>, part_bytes: usize) {
    let mut part = Vec::new();
    while records.peek().is_some() && !builder.is_pack_full() {
        part.reserve(part_bytes);
        while let Some(record) = records.next_if(|_| part.len() < part_bytes) {
            part.extend_from_slice(record.record());
        }
        builder.add_records(&part);
        part.clear();
    }
}
