//! The writes of whole blocks, which a store collects for its mirror or its warm-up (see `entries::mirror`).
//!
//! The executor only copies the write set that it has encoded anyway. Sorting is left to a background job.

use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use lockstep_types::codec::Reader;
use lockstep_types::planted;
use lockstep_types::quota::ENTRY_OVERHEAD;

use super::gaps::{Gap, Gaps};
use super::layers::Content;
use super::next_write;
use super::sorted::Sorted;
use super::tree::Tree;
use super::value::{Value, successor};

/// The write sets of consecutive blocks. A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub(super) struct Journal {
    blocks: imbl::Vector<Bytes>,
    /// The approximate memory that the writes take once they are sorted.
    bytes: u64,
    has_deletes: bool,
}

/// One write of a block.
#[derive(Clone, Copy)]
pub(super) struct Write<'a> {
    pub key: &'a [u8],
    /// The key and the new value as a record, or `None` for a delete.
    pub record: Option<&'a [u8]>,
}

impl Journal {
    pub fn push(&mut self, write_set: &[u8]) {
        self.bytes += write_set.len() as u64;
        for write in writes_of(write_set) {
            self.bytes += ENTRY_OVERHEAD;
            self.has_deletes |= write.record.is_none();
        }
        self.blocks.push_back(Bytes::copy_from_slice(write_set));
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn has_deletes(&self) -> bool {
        self.has_deletes
    }

    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Iterates over the writes in the order of their execution.
    pub fn writes(&self) -> impl Iterator<Item = Write<'_>> {
        self.blocks.iter().flat_map(|write_set| writes_of(write_set))
    }

    /// Returns the layer with the last write of each key. `entries` is the whole store after the last block.
    ///
    /// That store shows which entries surround a deleted key, so each delete becomes a gap, and none a tombstone. A
    /// journal without deletes does not use it.
    pub fn to_layer(&self, entries: &Tree) -> Content {
        let mut records = Tree::default();
        let mut gaps = Tree::default();
        let mut last_gap: Option<Gap> = None;
        for Write { key, record } in self.last_writes() {
            if let Some(record) = record {
                records.push(Value::from_record(record));
                continue;
            }
            let is_covered = last_gap.as_ref().is_some_and(|gap| !gap.ends_below(key));
            if !is_covered && !planted!("mirror-keeps-deleted") {
                let gap = gap_around(entries, key);
                gaps.push(gap.0.clone());
                last_gap = Some(gap);
            }
        }
        Content { records: Sorted::Tree(records), gaps: Gaps(Sorted::Tree(gaps)) }
    }

    /// Iterates over the last write of each key, in key order.
    fn last_writes(&self) -> impl Iterator<Item = Write<'_>> {
        let writes = Vec::from_iter(self.writes());
        // The keys are scattered over megabytes. With their first bytes at hand, few comparisons need to visit them.
        let mut order = Vec::from_iter(writes.iter().enumerate().map(|(index, write)| (first_bytes(write.key), index)));
        order.sort_unstable_by(|(one_start, one), (other_start, other)| {
            let by_key = || writes[*one].key.cmp(writes[*other].key);
            one_start.cmp(other_start).then_with(by_key).then(other.cmp(one))
        });
        // The latest write of each key now comes first.
        order.dedup_by(|(one_start, one), (other_start, other)| {
            one_start == other_start && writes[*one].key == writes[*other].key
        });
        order.into_iter().map(move |(_, index)| writes[index])
    }
}

fn writes_of(write_set: &[u8]) -> impl Iterator<Item = Write<'_>> {
    let mut reader = Reader::new(write_set);
    std::iter::from_fn(move || {
        let start = write_set.len() - reader.remaining();
        let (key, value) = next_write(&mut reader)?;
        let end = write_set.len() - reader.remaining();
        // A put is one byte for its kind, followed by the record.
        Some(Write { key, record: value.map(|_| &write_set[start + 1..end]) })
    })
}

/// Returns a number that is ordered like the keys, unless their first 16 bytes are equal.
fn first_bytes(key: &[u8]) -> u128 {
    let mut bytes = [0; 16];
    let length = key.len().min(bytes.len());
    bytes[..length].copy_from_slice(&key[..length]);
    u128::from_be_bytes(bytes)
}

/// Returns the span between the two entries around a key that has none.
fn gap_around(entries: &Tree, key: &[u8]) -> Gap {
    let start = entries.below(Some(key)).next().map_or_else(Vec::new, |previous| successor(previous.key()));
    let next = entries.range(Excluded(key), Unbounded).next();
    Gap::new(&start, next.map(Value::key))
}
