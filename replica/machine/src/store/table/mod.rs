//! A *table* is an immutable sequence of records on the disk, in key order.
//!
//! It consists of *parts* of about 256 KiB, and those of *pages* of about 4 KiB. A part has a [`filter`] and an index of
//! its [`pages`], which lie in a pack. Its records lie in the same pack if the table is a run. Those of the base are a
//! chunk of a snapshot, unchanged. Only the list of parts must stay in memory, which takes about 0.07 % of the table.

mod build;
mod cursor;
mod filter;
mod pages;

use std::sync::Arc;

pub(crate) use build::TableBuilder;
pub(super) use cursor::TableCursor;
pub(super) use filter::KeyHash;
use pages::Pages;

use super::value::{Value, record_key, records};
use super::volume::{Block, File, FileId};

#[derive(Debug, Default)]
pub(crate) struct Table {
    parts: Vec<Part>,
    last_key: Vec<u8>,
    /// The number of the records and their size, including tombstones.
    pub(super) records: usize,
    pub(super) record_bytes: u64,
}

#[derive(Debug)]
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
}

impl Table {
    /// Returns the entry or the tombstone of a key.
    pub(super) fn get(&self, key: &[u8], hash: KeyHash) -> Option<Value> {
        if *key > *self.last_key {
            return None;
        }
        let part = &self.parts[self.find(key)?];
        if !filter::may_contain(&part.pack.index(part.filter), hash) {
            return None;
        }
        let pages = part.pages();
        let page = part.records.page(pages.block(pages.find(key)));
        records(&page).find(|record| record_key(record) == key).map(Value::from_record)
    }

    pub(super) fn reads_from(&self, file: FileId) -> bool {
        self.parts.iter().any(|part| part.records.id == file || part.pack.id == file)
    }

    /// Returns the part to which a key belongs, unless it is below all.
    fn find(&self, key: &[u8]) -> Option<usize> {
        self.parts.partition_point(|part| *part.lower <= *key).checked_sub(1)
    }
}
