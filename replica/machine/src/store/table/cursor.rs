//! Reads the records of a table in one direction.

use std::ops::Range;
use std::sync::Arc;

use super::Table;
use super::pages::Pages;
use crate::store::value::{record_key, records};

/// The most pages of one read. A cursor starts with one, and reads more as it goes on.
const READ_PAGES_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(in crate::store) struct TableCursor {
    table: Arc<Table>,
    is_back: bool,
    part: usize,
    pages: Pages,
    /// The pages of the part that are still ahead.
    unread: Range<usize>,
    pages_read: usize,
    buffer: Arc<[u8]>,
    /// The records in the buffer that are still ahead. The last is the current one.
    records: Vec<Range<usize>>,
}

impl TableCursor {
    /// Returns a cursor for the keys from `start` and below `end`, unless the table has none. It starts within the
    /// range, but does not stop at its other end.
    pub fn new(table: &Arc<Table>, start: &[u8], end: Option<&[u8]>, is_back: bool) -> Option<Self> {
        let first = table.parts.first()?;
        if *start > *table.last_key || end.is_some_and(|end| *end <= *first.lower) {
            return None;
        }
        let from = if is_back { end.unwrap_or(&table.last_key) } else { start };
        let part = table.find(from).unwrap_or(0);
        let pages = table.parts[part].pages();
        let unread = if is_back { 0..pages.find(from) + 1 } else { pages.find(from)..pages.count() };
        let (table, buffer, records) = (Arc::clone(table), Arc::default(), Vec::new());
        let mut cursor = TableCursor { table, is_back, part, pages, unread, pages_read: 0, buffer, records };
        cursor.fill();
        let is_early = |key: &[u8]| if is_back { end.is_some_and(|end| key >= end) } else { key < start };
        while is_early(record_key(cursor.record()?)) {
            cursor.advance();
        }
        Some(cursor)
    }

    #[inline]
    pub fn record(&self) -> Option<&[u8]> {
        self.records.last().map(|record| &self.buffer[record.clone()])
    }

    #[inline]
    pub fn advance(&mut self) {
        self.records.pop();
        if self.records.is_empty() {
            self.fill();
        }
    }

    /// Reads the next pages, if there are any. Only single ones use the cache, which a long scan would empty.
    fn fill(&mut self) {
        if self.unread.is_empty() {
            let next = if self.is_back { self.part.wrapping_sub(1) } else { self.part + 1 };
            let Some(part) = self.table.parts.get(next) else { return };
            (self.part, self.pages) = (next, part.pages());
            self.unread = 0..self.pages.count();
        }
        let count = self.pages_read.clamp(1, READ_PAGES_MAX).min(self.unread.len());
        self.pages_read += count;
        let first = if self.is_back { self.unread.end - count } else { self.unread.start };
        self.unread = if self.is_back { self.unread.start..first } else { first + count..self.unread.end };
        let file = &self.table.parts[self.part].records;
        self.buffer = match count {
            1 => file.page(self.pages.block(first)),
            _ => file.read(&Vec::from_iter((first..first + count).map(|page| self.pages.block(page)))),
        };
        let mut end = 0;
        self.records.extend(records(&self.buffer).map(|record| {
            end += record.len();
            end - record.len()..end
        }));
        if !self.is_back {
            self.records.reverse();
        }
    }
}
