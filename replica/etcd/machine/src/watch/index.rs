//! Finds the watches of a key without visiting the others.
//!
//! Equal ranges form a group. A group is stored under the prefix that all of its keys share, so a key needs one lookup
//! for each prefix length that is in use.
//!
//! ```text
//! range            stored under
//! /a/ to /a0       "/a/"
//! /b/1 to /b/5     "/b/"
//! /a/x alone       "/a/x"
//! /c to the end    ""
//! ```
//!
//! Here the ranges use the lengths 0 and 3, so the key `/a/x` is looked up under "", under "/a/" and under itself.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::page::Record;
use super::{Selector, StreamId};
use crate::KeyRange;

/// The streams and ids of the watches of one range.
type Group = BTreeSet<(StreamId, i64)>;

#[derive(Debug, Default)]
pub(super) struct Index {
    /// The groups by their prefix, and then by the start and the end of their range.
    groups: HashMap<Bytes, BTreeMap<(Bytes, Bytes), Group>>,
    /// The number of watches for each prefix length. Watches of a single key are not counted.
    lengths: BTreeMap<usize, usize>,
}

impl Index {
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub fn insert(&mut self, selector: &Selector, watch: (StreamId, i64)) {
        let prefix = selector.prefix();
        if !selector.end.is_empty() {
            *self.lengths.entry(prefix.len()).or_default() += 1;
        }
        let range = (selector.key.clone(), selector.end.clone());
        self.groups.entry(prefix).or_default().entry(range).or_default().insert(watch);
    }

    pub fn remove(&mut self, selector: &Selector, watch: (StreamId, i64)) {
        let prefix = selector.prefix();
        let range = (selector.key.clone(), selector.end.clone());
        let Some(groups) = self.groups.get_mut(&prefix) else { return };
        if let Some(group) = groups.get_mut(&range) {
            let was_member = group.remove(&watch);
            if was_member && group.is_empty() {
                groups.remove(&range);
            }
        }
        if groups.is_empty() {
            self.groups.remove(&prefix);
        }

        let is_counted = !selector.end.is_empty();
        if is_counted && let Some(count) = self.lengths.get_mut(&prefix.len()) {
            *count -= 1;
            if *count == 0 {
                self.lengths.remove(&prefix.len());
            }
        }
    }

    /// Returns each group that has events among the records, with the revisions of its first and its last event.
    pub fn matches(&self, records: &[Record]) -> Vec<(&Group, RangeInclusive<i64>)> {
        let mut found = Vec::new();
        // The index of each group in `found`, by the group's address.
        let mut places = HashMap::new();
        for record in records {
            let revision = record.kv.mod_revision;
            for group in self.groups_of(&record.kv.key) {
                let place = *places.entry(std::ptr::from_ref(group)).or_insert_with(|| {
                    found.push((group, revision..=revision));
                    found.len() - 1
                });
                let (_, revisions) = &mut found[place];
                *revisions = *revisions.start()..=revision;
            }
        }
        found
    }

    /// Iterates over the groups whose range contains a key.
    fn groups_of<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a Group> {
        let lengths = self.lengths.range(..key.len()).map(|(length, _)| *length).chain([key.len()]);
        let stored = lengths.filter_map(move |length| self.groups.get(&key[..length]));
        // All open-ended ranges share the empty prefix, and those that start at or before the key contain it.
        let candidates =
            stored.flat_map(move |groups| groups.iter().take_while(move |((start, _), _)| **start <= *key));
        candidates.filter(move |((start, end), _)| KeyRange { key: start, end }.contains(key)).map(|(_, group)| group)
    }
}
