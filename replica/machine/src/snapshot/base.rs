//! Indexes the chunks of a snapshot, so that a state can read its entries from them.
//!
//! A replica builds the indexes from chunks that it has encoded or validated itself, and never takes a peer's.

use std::sync::Arc;

use lockstep_types::Digest;

use super::chunker::Boundaries;
use super::{Chunks, KeptChunk, STORE, SYSTEM};
use crate::store::{KeptPart, Replacement, Store, Table, TableBuilder, Target, Volume};

/// The tables of the machine's store and of the system store, while their chunks arrive.
#[derive(Debug)]
pub(super) struct Bases {
    volume: Arc<Volume>,
    builders: [TableBuilder; 2],
    boundaries: Boundaries,
    /// Whether the volume lacks the chunks, so that the packs need their records too.
    copies: bool,
}

impl Bases {
    pub fn new(volume: &Arc<Volume>, boundaries: Boundaries, copies: bool) -> Self {
        Bases { volume: Arc::clone(volume), builders: [(); 2].map(|()| TableBuilder::new(volume)), boundaries, copies }
    }

    pub fn add(&mut self, digest: Digest, chunk: &[u8]) {
        let file = if self.copies { None } else { Some(digest) };
        if let Some(builder) = self.builder(chunk[0]) {
            builder.add_chunk(file, chunk);
        }
    }

    /// Adds a part of an earlier base. Call it within [`try_reading`](crate::try_reading).
    pub fn keep(&mut self, kind: u8, part: &KeptPart) {
        self.builder(kind).expect("a base has only entries").keep(part);
    }

    /// Counts the records of the machine's store that were kept unread.
    pub fn count_kept(&mut self, records: usize, record_bytes: u64) {
        self.builders[0].count_kept(records, record_bytes);
    }

    /// Returns the builder for the chunks of a kind, unless they have no entries.
    fn builder(&mut self, kind: u8) -> Option<&mut TableBuilder> {
        match kind {
            STORE => Some(&mut self.builders[0]),
            SYSTEM => Some(&mut self.builders[1]),
            _ => None,
        }
    }

    fn into_tables(self) -> [Table; 2] {
        let has_stable_chunks = self.boundaries == Boundaries::PerByte;
        self.builders.map(|builder| builder.finish_base(has_stable_chunks))
    }

    /// Makes the tables the mirrors of two resident stores that have the same entries.
    pub fn into_mirrors(self, stores: [&mut Store; 2]) {
        let volume = Arc::clone(&self.volume);
        for (store, table) in stores.into_iter().zip(self.into_tables()) {
            store.start_mirror(&volume, Some(table));
        }
    }

    pub fn into_stores(self) -> [Store; 2] {
        let volume = Arc::clone(&self.volume);
        self.into_tables().map(|table| Store::on_base(&volume, table))
    }
}

/// The new base for a state that has layers, while its snapshot is being written.
#[derive(Debug)]
pub struct Rebase {
    bases: Bases,
    targets: [Target; 2],
    /// The number of the entries of each store, and the size of their records.
    totals: [(usize, u64); 2],
}

impl Chunks {
    /// Starts a new base, if the state has layers.
    pub fn rebase(&self) -> Option<Rebase> {
        let (volume, store) = self.frozen.store.target_of_base()?;
        let (_, system) = self.frozen.system.target_of_base()?;
        let totals = [&self.frozen.store, &self.frozen.system].map(|store| (store.entries(), store.encoded_bytes()));
        Some(Rebase { bases: Bases::new(volume, self.boundaries(), false), targets: [store, system], totals })
    }
}

impl Rebase {
    /// Adds the next of the state's [`Chunks`].
    pub fn add(&mut self, digest: Digest, chunk: &[u8]) {
        self.bases.add(digest, chunk);
    }

    /// Adds the next chunk, which the previous base has too. Call it within [`try_reading`](crate::try_reading).
    pub fn keep(&mut self, chunk: &KeptChunk) {
        self.bases.keep(chunk.kind, &chunk.part);
    }

    /// Returns what the executor may take once all chunks are on the disk.
    pub fn finish(self) -> Vec<Replacement> {
        let tables = self.bases.into_tables().into_iter().zip(self.totals);
        let bases = tables.map(|(table, (records, bytes))| table.with_totals(records, bytes));
        self.targets.into_iter().zip(bases).map(|(target, base)| Replacement::of_base(target, base)).collect()
    }
}
