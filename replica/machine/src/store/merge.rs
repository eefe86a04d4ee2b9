//! Reads several layers as one, in which the newest record of each key counts unless a newer gap hides it.

use super::gaps::{Gap, Gaps};
use super::layers::Content;
use super::sorted::{Cursor, Span};
use super::value::{Value, successor};

/// An iterator over the entries and the tombstones of a span. It owns what it reads.
#[derive(Clone, Debug)]
pub(super) struct Merge {
    /// The cursors that have a record, each with the age of its layer. The one whose record comes next is the last.
    /// They are boxed, because a merge of many runs moves half of them for each record.
    cursors: Vec<(Box<Cursor>, usize)>,
    /// The layers that have gaps in the span, newest first.
    shadows: Vec<Shadow>,
    limit: Limit,
}

/// The end of the span at which a merge stops.
#[derive(Clone, Debug)]
struct Limit {
    is_back: bool,
    /// The lowest key if the merge runs backwards, and otherwise the lowest key above the span.
    key: Option<Vec<u8>>,
}

/// The gaps of one layer.
#[derive(Clone, Debug)]
struct Shadow {
    age: usize,
    gaps: Gaps,
    /// The first one that the merge is not known to have passed.
    next: Option<Gap>,
}

impl Merge {
    /// Starts at the beginning of a span. The newest layer comes first.
    pub fn new<'a>(layers: impl Iterator<Item = &'a Content>, span: Span<'_>) -> Self {
        let key = if span.is_back { Some(span.start) } else { span.end };
        let limit = Limit { is_back: span.is_back, key: key.map(<[u8]>::to_vec) };
        let mut merge = Merge { cursors: Vec::new(), shadows: Vec::new(), limit };

        // Below a gap that covers the beginning, the layers are opened at its other end. An empty queue opens none.
        let mut skipped: Option<Gap> = None;
        for (age, layer) in layers.enumerate() {
            let rest = skipped.as_ref().map_or(Some(span), |gap| gap.rest_of(span));
            let Some(rest) = rest else { break };
            merge.add(Cursor::open(&layer.records, rest), age);

            let Some(gap) = layer.gaps.first_in(rest) else { continue };
            merge.shadows.push(Shadow { age, gaps: layer.gaps.clone(), next: Some(gap.clone()) });
            if gap.covers_beginning_of(rest) {
                skipped = Some(gap);
            }
        }
        merge
    }

    /// Returns the number of tombstones before the next entry, and the key of that. It reads no large value.
    pub fn find_entry(mut self) -> (usize, Option<Vec<u8>>) {
        let mut tombstones = 0;
        while let Some(cursor) = self.next_visible() {
            let key = cursor.key().expect("a cursor of a merge has a record").to_vec();
            if !cursor.is_at_tombstone() {
                return (tombstones, Some(key));
            }
            tombstones += 1;
            self.pass(&key);
        }
        (tombstones, None)
    }

    /// Moves cursors past the gaps that hide their records, and returns the one with the next record.
    #[inline]
    fn next_visible(&mut self) -> Option<&mut Cursor> {
        while !self.shadows.is_empty()
            && let Some(gap) = self.gap_over_next()
        {
            let (cursor, age) = self.cursors.pop()?;
            let rest = gap.rest_of(self.limit.span());
            let cursor = rest.and_then(|rest| cursor.seek(rest));
            self.add(cursor, age);
        }
        self.cursors.last_mut().map(|(cursor, _)| &mut **cursor)
    }

    /// Returns a gap that hides the next record.
    fn gap_over_next(&mut self) -> Option<Gap> {
        let (cursor, age) = self.cursors.last()?;
        let key = cursor.key()?;
        let mut newer = self.shadows.iter_mut().take_while(|shadow| shadow.age < *age);
        newer.find_map(|shadow| shadow.gap_around(key, &self.limit).cloned())
    }

    /// Moves all cursors past their records for a key.
    #[inline]
    fn pass(&mut self, key: &[u8]) {
        while let Some((cursor, _)) = self.cursors.last_mut().filter(|(cursor, _)| cursor.key() == Some(key)) {
            #[cfg(test)]
            RECORDS_PASSED.set(RECORDS_PASSED.get() + 1);
            cursor.advance();
            self.settle();
        }
    }

    fn add(&mut self, cursor: Option<Cursor>, age: usize) {
        #[cfg(test)]
        RECORDS_PASSED.set(RECORDS_PASSED.get() + 1);
        if let Some(cursor) = cursor {
            self.cursors.push((Box::new(cursor), age));
            self.settle();
        }
    }

    /// Moves the last cursor to its place. One layer usually has most of the records, so that takes one comparison.
    fn settle(&mut self) {
        let Some(((last, age), others)) = self.cursors.split_last() else { return };
        let Some(key) = last.key().filter(|key| !self.limit.excludes(key)) else {
            self.cursors.pop();
            return;
        };
        let comes_later = |(other, other_age): &(Box<Cursor>, usize)| {
            let order = other.key().cmp(&Some(key));
            let order = if self.limit.is_back { order.reverse() } else { order };
            order.then(other_age.cmp(age)).is_gt()
        };
        if others.last().is_none_or(comes_later) {
            return;
        }
        let place = others.partition_point(comes_later);
        self.cursors[place..].rotate_right(1);
    }
}

impl Iterator for Merge {
    type Item = Value;

    fn next(&mut self) -> Option<Value> {
        let record = self.next_visible()?.record()?;
        self.pass(record.key());
        Some(record)
    }
}

impl Limit {
    #[inline]
    fn excludes(&self, key: &[u8]) -> bool {
        self.key.as_deref().is_some_and(|limit| (key < limit) == self.is_back)
    }

    /// Returns all keys on this side of the limit.
    fn span(&self) -> Span<'_> {
        if self.is_back {
            Span { start: self.key.as_deref().unwrap_or_default(), end: None, is_back: true }
        } else {
            Span { start: &[], end: self.key.as_deref(), is_back: false }
        }
    }
}

impl Shadow {
    /// Returns the gap in which a key lies. The keys of the calls must follow the direction of the merge.
    fn gap_around(&mut self, key: &[u8], limit: &Limit) -> Option<&Gap> {
        let is_ahead = |gap: &Gap| if limit.is_back { gap.ends_below(key) } else { gap.starts_above(key) };
        let is_passed = |gap: &Gap| if limit.is_back { gap.starts_above(key) } else { gap.ends_below(key) };
        let next = self.next.as_ref()?;
        if is_ahead(next) {
            return None;
        }
        if is_passed(next) {
            let after_key = successor(key);
            let rest = if limit.is_back {
                Span { end: Some(&after_key), ..limit.span() }
            } else {
                Span { start: key, ..limit.span() }
            };
            self.next = self.gaps.first_in(rest);
        }
        self.next.as_ref().filter(|gap| !is_ahead(gap))
    }
}

#[cfg(test)]
thread_local! {
    /// Counts each record that a merge of this thread has passed, and each seek. Neither needs to read the disk.
    pub(super) static RECORDS_PASSED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}
