//! Reads several layers as one, in which the newest record of each key counts.

use std::collections::VecDeque;
use std::ops::Bound::{Included, Unbounded};

use super::layers::Content;
use super::table::TableCursor;
use super::tree::Tree;
use super::value::{Value, record_key, successor};

/// The most entries that a cursor takes from a tree at a time.
const BATCH_MAX: usize = 256;

/// An iterator over the entries and the tombstones of a range. It owns what it reads.
#[derive(Clone, Debug)]
pub(super) struct Merge {
    /// The cursors that have a record, each with the age of its layer. The one whose record comes next is the last.
    cursors: Vec<(Cursor, usize)>,
    is_back: bool,
    /// The lowest key if the merge runs backwards, and otherwise the first key after the range.
    limit: Option<Vec<u8>>,
}

impl Merge {
    /// Starts on the keys from `start` and below `end`. The newest layer comes first.
    pub fn new<'a>(layers: impl Iterator<Item = &'a Content>, start: &[u8], end: Option<&[u8]>, is_back: bool) -> Self {
        let limit = if is_back { Some(start) } else { end }.map(<[u8]>::to_vec);
        let mut merge = Merge { cursors: Vec::new(), is_back, limit };
        for (age, layer) in layers.enumerate() {
            let cursor = match layer {
                Content::Tree(tree) => Some(Cursor::Tree(TreeCursor::new(tree, start, end, is_back))),
                Content::Table(table) => TableCursor::new(table, start, end, is_back).map(Cursor::Table),
            };
            if let Some(cursor) = cursor {
                merge.cursors.push((cursor, age));
                merge.settle();
            }
        }
        merge
    }

    /// Moves the last cursor to its place. One layer usually has most of the records, so that takes one comparison.
    fn settle(&mut self) {
        let is_beyond = |key: &[u8]| self.limit.as_deref().is_some_and(|limit| (key < limit) == self.is_back);
        let Some(((last, age), others)) = self.cursors.split_last() else { return };
        let Some(key) = last.key().filter(|key| !is_beyond(key)) else { return drop(self.cursors.pop()) };
        let comes_later = |(other, other_age): &(Cursor, usize)| {
            let order = other.key().cmp(&Some(key));
            (if self.is_back { order.reverse() } else { order }).then(other_age.cmp(age)).is_gt()
        };
        let place = others.iter().rposition(comes_later).map_or(0, |later| later + 1);
        if place < others.len() {
            self.cursors[place..].rotate_right(1);
        }
    }
}

impl Iterator for Merge {
    type Item = Value;

    fn next(&mut self) -> Option<Value> {
        let entry = self.cursors.last()?.0.entry()?;
        while let Some((cursor, _)) = self.cursors.last_mut().filter(|(cursor, _)| cursor.key() == Some(entry.key())) {
            cursor.advance();
            self.settle();
        }
        Some(entry)
    }
}

#[derive(Clone, Debug)]
enum Cursor {
    Tree(TreeCursor),
    Table(TableCursor),
}

impl Cursor {
    #[inline]
    fn key(&self) -> Option<&[u8]> {
        match self {
            Cursor::Tree(cursor) => cursor.batch.front().map(Value::key),
            Cursor::Table(cursor) => cursor.record().map(record_key),
        }
    }

    fn entry(&self) -> Option<Value> {
        match self {
            Cursor::Tree(cursor) => cursor.batch.front().cloned(),
            Cursor::Table(cursor) => cursor.record().map(Value::from_record),
        }
    }

    fn advance(&mut self) {
        match self {
            Cursor::Tree(cursor) => cursor.advance(),
            Cursor::Table(cursor) => cursor.advance(),
        }
    }
}

/// The iterators of a tree borrow it, so this takes its entries in growing batches.
#[derive(Clone, Debug)]
struct TreeCursor {
    tree: Tree,
    is_back: bool,
    batch: VecDeque<Value>,
    batch_len: usize,
}

impl TreeCursor {
    fn new(tree: &Tree, start: &[u8], end: Option<&[u8]>, is_back: bool) -> Self {
        let mut cursor = TreeCursor { tree: tree.clone(), is_back, batch: VecDeque::new(), batch_len: 2 };
        cursor.fill(start, end);
        cursor
    }

    fn advance(&mut self) {
        if let Some(last) = self.batch.pop_front().filter(|_| self.batch.is_empty()) {
            self.fill(&successor(last.key()), Some(last.key()));
        }
    }

    fn fill(&mut self, start: &[u8], end: Option<&[u8]>) {
        self.batch_len = BATCH_MAX.min(2 * self.batch_len);
        if self.is_back {
            self.batch.extend(self.tree.below(end).take(self.batch_len).cloned());
        } else {
            self.batch.extend(self.tree.range(Included(start), Unbounded).take(self.batch_len).cloned());
        }
    }
}
