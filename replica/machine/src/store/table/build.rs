//! Builds a table part by part, and writes each pack when it is full.

use std::io;
use std::sync::Arc;

use lockstep_types::Digest;

use super::filter::{self, KeyHash};
use super::pages::Pages;
use super::{Part, Table};
use crate::store::value::{record_key, records};
use crate::store::volume::{Block, File, FileId, Volume};

#[derive(Debug)]
pub(crate) struct TableBuilder {
    volume: Arc<Volume>,
    table: Table,
    /// The pack that is being filled, and its contents.
    pack: Option<Arc<File>>,
    contents: Vec<u8>,
}

impl TableBuilder {
    pub fn new(volume: &Arc<Volume>) -> Self {
        TableBuilder { volume: Arc::clone(volume), table: Table::default(), pack: None, contents: Vec::new() }
    }

    /// Adds the records of a valid chunk, which follow the byte for its kind. They are copied unless the volume has the
    /// chunk as a `file`.
    pub fn add_chunk(&mut self, file: Option<Digest>, chunk: &[u8]) {
        match file {
            Some(digest) => self.add_part(self.volume.open(FileId::Chunk(digest)), 1, &chunk[1..]),
            None => self.add_records(&chunk[1..]),
        }
        if self.is_pack_full() {
            self.end_pack_of_indexes();
        }
    }

    /// Returns the table of the chunks.
    pub fn finish_base(mut self) -> Table {
        self.end_pack_of_indexes();
        self.table
    }

    /// Indexes stay in memory if the disk refuses them. They have about a hundredth of the size of their chunks, and
    /// a replica with a full disk needs its state in order to delete from it.
    fn end_pack_of_indexes(&mut self) {
        if let Some(pack) = self.pack.take() {
            let contents = std::mem::take(&mut self.contents);
            if pack.write(&contents).is_err() {
                pack.keep_in_memory(contents);
            }
        }
    }

    /// Adds some records to a run.
    pub(in crate::store) fn add_records(&mut self, records: &[u8]) {
        let (pack, offset) = (self.pack(), self.contents.len());
        self.contents.extend_from_slice(records);
        self.add_part(pack, offset, records);
    }

    pub(in crate::store) fn is_pack_full(&self) -> bool {
        self.contents.len() >= self.volume.sizes.pack
    }

    /// Writes the current pack of a run. The builder is of no use after an error.
    pub(in crate::store) fn end_pack(&mut self) -> io::Result<()> {
        let written = self.pack.take().map_or(Ok(()), |pack| pack.write(&self.contents));
        self.contents.clear();
        written
    }

    pub(in crate::store) fn finish_run(self) -> Table {
        assert!(self.pack.is_none(), "the last pack of a run was not written");
        self.table
    }

    fn pack(&mut self) -> Arc<File> {
        Arc::clone(self.pack.get_or_insert_with(|| self.volume.open(FileId::Pack(self.volume.next_number()))))
    }

    /// Indexes the records that lie at an offset of a file.
    fn add_part(&mut self, file: Arc<File>, offset: usize, contents: &[u8]) {
        let (mut hashes, mut starts) = (Vec::new(), Vec::<(&[u8], usize)>::new());
        let (mut previous, mut position) = (self.table.parts.last().map(|_| &*self.table.last_key), 0);
        for record in records(contents) {
            let key = record_key(record);
            if starts.last().is_none_or(|(_, start)| position + record.len() - start > self.volume.sizes.page) {
                starts.push((previous.map_or(key, |previous| separator(previous, key)), position));
            }
            hashes.push(KeyHash::of(key));
            (previous, position) = (Some(key), position + record.len());
        }
        let ends = starts.iter().skip(1).map(|(_, start)| *start).chain([contents.len()]);
        let pages = starts
            .iter()
            .zip(ends)
            .map(|(&(lower, start), end)| (lower, Block::of(offset + start, &contents[start..end])));
        let (lower, pages) = (starts[0].0.into(), Pages::encode(&Vec::from_iter(pages)));
        self.table.last_key = previous.expect("a part has a record").to_vec();
        self.table.records += hashes.len();
        self.table.record_bytes += contents.len() as u64;

        let [filter, pages] = [filter::build(&hashes), pages].map(|block| {
            let offset = self.contents.len();
            self.contents.extend_from_slice(&block);
            Block::of(offset, &block)
        });
        let pack = self.pack();
        self.table.parts.push(Part { lower, records: file, pack, filter, pages });
    }
}

/// Returns the shortest start of `key` that is above `previous`.
fn separator<'a>(previous: &[u8], key: &'a [u8]) -> &'a [u8] {
    &key[..=previous.iter().zip(key).take_while(|(previous, next)| previous == next).count()]
}
