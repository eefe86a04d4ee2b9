//! A *table* is an immutable sequence of records on the disk, in key order.
//!
//! It consists of *parts* of 256 KiB or more, and those of *pages* of about 4 KiB. A part has a [`filter`] and an index
//! of its [`pages`], which lie in a pack. Its records lie in the same pack if the table is a run. Those of the base are
//! a chunk of a snapshot, unchanged. Only the list of parts must stay in memory, which takes about 0.07 % of the table.

mod build;
mod cursor;
mod filter;
mod pages;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

pub(crate) use build::TableBuilder;
use bytes::Bytes;
pub(super) use cursor::TableCursor;
pub(super) use filter::{KeyHash, Precision};
use lockstep_types::DecodeError;
use lockstep_types::codec::{Reader, Writer};
use pages::Pages;

use super::layers::Layout;
use super::sorted::Span;
use super::value::{Value, record_key, records};
use super::volume::{Block, File, FileId, Volume};

/// The number of parts from which a table's list of them goes into a pack of its own, which all checkpoints share.
const LISTED_PARTS_MIN: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct Table {
    parts: Vec<Part>,
    /// The pack with the list of the parts, once a checkpoint has written one.
    listing: OnceLock<(Arc<File>, Block)>,
    last_key: Vec<u8>,
    /// The number of the records and their size, including tombstones.
    pub(super) records: usize,
    pub(super) record_bytes: u64,
    /// Whether it is a base that was cut by the newest rule, so that later snapshots can have the same chunks.
    pub(super) has_stable_chunks: bool,
}

#[derive(Clone, Debug)]
struct Part {
    /// A key that is at most the part's first one, and above those of the part before.
    lower: Box<[u8]>,
    records: Arc<File>,
    pack: Arc<File>,
    filter: Block,
    pages: Block,
}

impl Part {
    fn pages(&self) -> Pages {
        Pages(self.pack.index(self.pages))
    }

    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.bytes(&self.lower);
        self.records.id.write(out);
        self.pack.id.write(out);
        self.filter.write(out);
        self.pages.write(out)
    }

    fn read(reader: &mut Reader, volume: &Arc<Volume>) -> Result<Self, DecodeError> {
        Ok(Part {
            lower: (*reader.bytes("key")?).into(),
            records: volume.open(FileId::read(reader)?),
            pack: volume.open(FileId::read(reader)?),
            filter: Block::read(reader)?,
            pages: Block::read(reader)?,
        })
    }
}

/// The page of a table that may have a key.
pub(super) struct Location<'a> {
    file: &'a File,
    block: Block,
    /// Whether the index shows that the page is the key's entry and nothing else.
    is_entry: bool,
}

impl Location<'_> {
    /// Returns the size of the key's entry, if that is known without a read.
    pub fn entry_bytes(&self) -> Option<usize> {
        self.is_entry.then_some(self.block.bytes as usize)
    }

    /// Returns the entry or the tombstone of the key.
    pub fn read(&self, key: &[u8]) -> Option<Value> {
        // Neighbours share their first bytes, so the last one saves most calls of `memcmp`.
        let is_wanted = |other: &[u8]| other.last() == key.last() && other == key;
        records(&self.file.page(self.block)).find(|record| is_wanted(record_key(record))).map(Value::from_record)
    }

    /// Prepares [`Self::read`] without waiting.
    pub fn prefetch(&self) {
        self.file.prefetch(self.block);
    }
}

impl Table {
    /// Returns the page that may have a key.
    pub(super) fn locate(&self, key: &[u8], hash: KeyHash) -> Option<Location<'_>> {
        if *key > *self.last_key {
            return None;
        }
        let part = &self.parts[self.find(key)?];
        if !filter::may_contain(&part.pack.index(part.filter), hash) {
            return None;
        }
        let pages = part.pages();
        let page = pages.find(key);
        if pages.lone_key(page).is_some_and(|lone_key| lone_key != key) {
            return None;
        }
        Some(Location { file: &part.records, block: pages.block(page), is_entry: pages.is_value(page) })
    }

    /// Returns the last record whose key is below `end`.
    pub(super) fn last_below(self: &Arc<Self>, end: Option<&[u8]>) -> Option<Value> {
        let mut cursor = TableCursor::open(self, Span { start: &[], end, is_back: true })?;
        cursor.record().map(Value::from_record)
    }

    pub(super) fn reads_from(&self, file: FileId) -> bool {
        self.parts.iter().any(|part| part.records.id == file || part.pack.id == file)
    }

    /// Returns a key that separates a part from the one before, if the table has that part.
    pub(super) fn lower_bound(&self, part: usize) -> Option<&[u8]> {
        self.parts.get(part).map(|part| &*part.lower)
    }

    /// Returns the file with the records of a part, and the pack with its indexes.
    pub(super) fn files_of(&self, part: usize) -> [FileId; 2] {
        [self.parts[part].records.id, self.parts[part].pack.id]
    }

    /// Returns the size of the table's indexes in each pack.
    pub(super) fn index_bytes(&self) -> BTreeMap<FileId, usize> {
        let mut by_pack = BTreeMap::new();
        for Part { pack, filter, pages, .. } in &self.parts {
            *by_pack.entry(pack.id).or_default() += (filter.bytes + pages.bytes) as usize;
        }
        by_pack
    }

    /// Sets the number and the size of the records, which a builder cannot count in the parts that it keeps unread.
    pub(crate) fn with_totals(self, records: usize, record_bytes: u64) -> Self {
        Table { records, record_bytes, ..self }
    }

    /// Appends what a checkpoint needs to open the table, or returns `None` if a pack is only in memory.
    ///
    /// A checkpoint is written every few seconds, and the list of a large table's parts has megabytes. The first
    /// checkpoint therefore writes that list to a pack, and each of them names only the pack.
    pub(super) fn write(&self, out: &mut Writer) -> Option<()> {
        let Table { parts, last_key, records, record_bytes, .. } = self;
        if !parts.iter().all(|part| part.pack.is_written()) {
            return None;
        }
        out.bytes(last_key).u64(*records as u64).u64(*record_bytes);
        match self.listing.get().or_else(|| self.write_listing()) {
            Some((pack, block)) => block.write(pack.id.write(out.u8(1))),
            None => out.u8(0).list(parts, Part::write),
        };
        Some(())
    }

    /// Returns `None` if the table is small, or the disk refuses the pack.
    fn write_listing(&self) -> Option<&(Arc<File>, Block)> {
        if self.parts.len() < LISTED_PARTS_MIN {
            return None;
        }
        let mut listing = Writer::default();
        listing.list(&self.parts, Part::write);
        let listing = listing.finish();
        let pack = self.parts[0].pack.volume.new_pack();
        pack.write(&listing).ok()?;
        Some(self.listing.get_or_init(|| (pack, Block::of(0, &listing))))
    }

    /// Opens a table of a checkpoint. Call it within [`try_reading`](super::try_reading).
    pub(super) fn read(reader: &mut Reader, layout: Layout, volume: &Arc<Volume>) -> Result<Self, DecodeError> {
        let mut table = Table {
            last_key: reader.bytes("last key")?.to_vec(),
            records: reader.u64("records")? as usize,
            record_bytes: reader.u64("size of the records")?,
            ..Table::default()
        };
        let read_parts = |reader: &mut Reader| reader.list(usize::MAX, "parts", |reader| Part::read(reader, volume));
        let has_listing = layout != Layout::GapsInList && reader.flag("place of the parts")?;
        if has_listing {
            let pack = volume.open(FileId::read(reader)?);
            let block = Block::read(reader)?;
            table.parts = read_parts(&mut Reader::new(Bytes::from_owner(pack.read(&[block]))))?;
            table.listing = OnceLock::from((pack, block));
        } else {
            table.parts = read_parts(reader)?;
        }
        Ok(table)
    }

    /// Returns the part to which a key belongs, unless it is below all.
    pub(super) fn find(&self, key: &[u8]) -> Option<usize> {
        self.parts.partition_point(|part| *part.lower <= *key).checked_sub(1)
    }
}
