//! Builds a table part by part, and writes each pack when it is full.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use lockstep_types::Digest;

use super::filter::{self, KeyHash, Precision};
use super::pages::{Page, Pages};
use super::{Part, Table};
use crate::store::unchanged::KeptPart;
use crate::store::value::{record_key, records};
use crate::store::volume::{Block, File, FileId, Volume};

#[derive(Debug)]
pub(crate) struct TableBuilder {
    volume: Arc<Volume>,
    precision: Precision,
    table: Table,
    /// The pack that is being filled, and its contents.
    pack: Option<Arc<File>>,
    contents: Vec<u8>,
    /// Whether the last part was kept unread, so that the table's last key is only an upper bound.
    has_kept_last: bool,
}

/// A page whose records are being counted.
struct PageDraft<'a> {
    first_key: &'a [u8],
    /// The shortest key between the page and the one before.
    separator: &'a [u8],
    /// Its place in the part.
    bytes: Range<usize>,
    records: u32,
}

impl TableBuilder {
    pub fn new(volume: &Arc<Volume>) -> Self {
        TableBuilder::with_precision(volume, Precision::Usual)
    }

    pub(in crate::store) fn with_precision(volume: &Arc<Volume>, precision: Precision) -> Self {
        TableBuilder {
            volume: Arc::clone(volume),
            precision,
            table: Table::default(),
            pack: None,
            contents: Vec::new(),
            has_kept_last: false,
        }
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

    /// Adds a part of the previous base without reading its records. Call it within
    /// [`try_reading`](crate::try_reading).
    pub fn keep(&mut self, kept: &KeptPart) {
        let mut part = kept.base.parts[kept.number].clone();
        // A few parts would keep a whole pack on the disk, so the indexes move out of one that is mostly unused. One
        // that is only in memory gets another chance to be written.
        let is_pack_worth_keeping = part.pack.is_written() && 2 * kept.used_pack_bytes >= self.volume.sizes.pack;
        if !is_pack_worth_keeping {
            part.filter = self.add_index(&part.pack.read(&[part.filter]));
            part.pages = self.add_index(&part.pack.read(&[part.pages]));
            part.pack = self.pack();
        }
        self.table.parts.push(part);
        self.table.last_key.clone_from(&kept.base.last_key);
        self.has_kept_last = true;
        if self.is_pack_full() {
            self.end_pack_of_indexes();
        }
    }

    /// Adds the records of the parts that were kept to the table's totals.
    pub fn count_kept(&mut self, records: usize, record_bytes: u64) {
        self.table.records += records;
        self.table.record_bytes += record_bytes;
    }

    /// Returns the table of the chunks. They are *stable* if all later snapshots are cut by the same rule.
    pub fn finish_base(mut self, has_stable_chunks: bool) -> Table {
        self.end_pack_of_indexes();
        Table { has_stable_chunks, ..self.table }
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

    /// Returns the table so far, which can be read once its last pack is written. The next one continues that pack.
    pub(in crate::store) fn take_table(&mut self) -> Table {
        std::mem::take(&mut self.table)
    }

    fn pack(&mut self) -> Arc<File> {
        Arc::clone(self.pack.get_or_insert_with(|| self.volume.new_pack()))
    }

    /// Indexes the records that lie at an offset of a file.
    fn add_part(&mut self, file: Arc<File>, offset: usize, contents: &[u8]) {
        let mut hashes = Vec::new();
        let mut drafts: Vec<PageDraft<'_>> = Vec::new();
        let knows_previous = !self.table.parts.is_empty() && !self.has_kept_last;
        let mut previous = if knows_previous { Some(&*self.table.last_key) } else { None };
        for record in records(contents) {
            let key = record_key(record);
            match drafts.last_mut() {
                Some(page) if page.bytes.len() + record.len() <= self.volume.sizes.page => {
                    page.bytes.end += record.len();
                    page.records += 1;
                }
                full_page => {
                    let start = full_page.map_or(0, |page| page.bytes.end);
                    let separator = previous.map_or(key, |previous| separator(previous, key));
                    drafts.push(PageDraft {
                        first_key: key,
                        separator,
                        bytes: start..start + record.len(),
                        records: 1,
                    });
                }
            }
            hashes.push(KeyHash::of(key));
            previous = Some(key);
        }
        let lower = drafts[0].separator.into();
        let pages = drafts.into_iter().map(|draft| Page {
            lower: if draft.records == 1 { draft.first_key } else { draft.separator },
            block: Block::of(offset + draft.bytes.start, &contents[draft.bytes]),
            is_lone: draft.records == 1,
        });
        let pages = Pages::encode(&Vec::from_iter(pages));
        self.table.last_key = previous.expect("a part has a record").to_vec();
        self.has_kept_last = false;
        self.table.records += hashes.len();
        self.table.record_bytes += contents.len() as u64;

        let filter = self.add_index(&filter::build(&hashes, self.precision));
        let pages = self.add_index(&pages);
        let pack = self.pack();
        self.table.parts.push(Part { lower, records: file, pack, filter, pages });
    }

    /// Appends a filter or an index of pages to the current pack.
    fn add_index(&mut self, index: &[u8]) -> Block {
        let offset = self.contents.len();
        self.contents.extend_from_slice(index);
        Block::of(offset, index)
    }
}

/// Returns the shortest start of `key` that is above `previous`.
fn separator<'a>(previous: &[u8], key: &'a [u8]) -> &'a [u8] {
    &key[..=previous.iter().zip(key).take_while(|(previous, next)| previous == next).count()]
}
