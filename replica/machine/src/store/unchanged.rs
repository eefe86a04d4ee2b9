//! Finds the chunks of the base that the next snapshot would only encode again, so that it need not read them.
//!
//! A chunk recurs if the snapshot starts one at the same entry, and no layer above the base has a record or a gap in
//! it. The same must hold for the entry after it, because a chunk also ends where the next record does not fit. The
//! base does not know that key, so the whole next part stands in for it:
//!
//! ```text
//! above the base                      m=2
//! base             [a b c] [e f] [h j] [k m] [p q] [s t]
//! next snapshot     kept    kept  read  read  kept  kept
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_types::{Digest, planted};

use super::layers::Content;
use super::sorted::{Cursor, Span};
use super::table::Table;
use super::volume::FileId;

/// The base of a frozen store, and what has been written since.
#[derive(Clone, Debug)]
pub(crate) struct BaseParts {
    base: Arc<Table>,
    above: Vec<Content>,
    /// The bytes of each pack that the base uses.
    index_bytes: BTreeMap<FileId, usize>,
    /// The result of the last search. It answers for all parts up to it, so an unchanged span costs one search.
    next_change: NextChange,
}

#[derive(Clone, Debug)]
enum NextChange {
    Unknown,
    At(Vec<u8>),
    None,
}

/// A part of the base whose chunk the next snapshot has too.
#[derive(Debug)]
pub(crate) struct KeptPart {
    pub chunk: Digest,
    pub(super) base: Arc<Table>,
    pub(super) number: usize,
    /// The bytes that the base uses of the pack with the part's indexes.
    pub(super) used_pack_bytes: usize,
}

impl BaseParts {
    pub fn unchanged_base(base: Arc<Table>) -> Self {
        BaseParts::new(base, Vec::new())
    }

    pub(super) fn new(base: Arc<Table>, above: Vec<Content>) -> Self {
        BaseParts { index_bytes: base.index_bytes(), base, above, next_change: NextChange::Unknown }
    }

    /// Returns the lowest key that belongs to a part, or `None` beyond the last one.
    pub fn start_of(&self, part: usize) -> Option<&[u8]> {
        let lower = self.base.lower_bound(part)?;
        Some(if part == 0 { &[] } else { lower })
    }

    /// Returns the part to which a key belongs, unless it is below all.
    pub fn part_of(&self, key: &[u8]) -> Option<usize> {
        self.base.find(key)
    }

    /// Returns the part that begins between two consecutive entries, if one does.
    pub fn part_between(&self, previous: &[u8], next: &[u8]) -> Option<usize> {
        let part = self.base.find(next)?;
        if previous < self.start_of(part)? { Some(part) } else { None }
    }

    /// Returns the chunk that has the records of a part, unless a pack has them.
    pub fn chunk_of(&self, part: usize) -> Option<Digest> {
        self.start_of(part)?;
        let [FileId::Chunk(chunk), _] = self.base.files_of(part) else { return None };
        Some(chunk)
    }

    /// Returns a part if a chunk that starts with it would be its own. The parts of the calls must not descend.
    pub fn unchanged(&mut self, part: usize) -> Option<KeptPart> {
        let chunk = self.chunk_of(part)?;
        let start = self.start_of(part)?;
        let is_outdated = match &self.next_change {
            NextChange::Unknown => true,
            NextChange::At(key) => key.as_slice() < start,
            NextChange::None => false,
        };
        if is_outdated {
            self.next_change = self.next_change_from(start, part).map_or(NextChange::None, NextChange::At);
        }
        if let NextChange::At(key) = &self.next_change
            && self.affects(key, part)
        {
            return None;
        }

        let [_, pack] = self.base.files_of(part);
        Some(KeptPart { chunk, base: Arc::clone(&self.base), number: part, used_pack_bytes: self.index_bytes[&pack] })
    }

    /// Returns whether a change at a key, which is not below a part, lies in that part or the next.
    fn affects(&self, key: &[u8], part: usize) -> bool {
        self.start_of(part + 2).is_none_or(|end| key < end)
    }

    /// Returns a key that affects the part at `start`, or else the lowest one above it that has a record or a gap in a
    /// layer. Each layer costs a read, so the search ends at the first one that affects the part.
    fn next_change_from(&self, start: &[u8], part: usize) -> Option<Vec<u8>> {
        let span = Span { start, end: None, is_back: false };
        let first_record = |layer: &Content| Some(Cursor::open(&layer.records, span)?.key()?.to_vec());
        let first_in_gap = |layer: &Content| {
            let gap = layer.gaps.first_in(span).filter(|_| !planted!("chunk-kept-below-gap"))?;
            Some(gap.start().max(start).to_vec())
        };
        let mut later_changes = Vec::new();
        for key in self.above.iter().flat_map(|layer| [first_record(layer), first_in_gap(layer)]).flatten() {
            if self.affects(&key, part) {
                return Some(key);
            }
            later_changes.push(key);
        }
        later_changes.into_iter().min()
    }
}
