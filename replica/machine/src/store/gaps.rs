//! Remembers ranges without entries, so that a scan need not step over their tombstones.
//!
//! A queue is the common case: timers, events and idempotency keys are deleted from the front, where each block looks
//! for the next one. Its tombstones would be in the way until the next snapshot. A gap is a fact about the entries, so no
//! change of the layers affects it, and it may be forgotten at any time.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use imbl::OrdMap;
use lockstep_types::DecodeError;
use lockstep_types::codec::{Reader, Writer};

use super::value::successor;

/// The most gaps that a store remembers.
const GAPS_MAX: usize = 4096;

type Key = Arc<[u8]>;

/// The start and the end of each gap. They do not overlap, and a clone takes constant time.
#[derive(Clone, Debug, Default)]
pub(super) struct Gaps(OrdMap<Key, Key>);

impl Gaps {
    /// Returns the start of the gap in which a key lies, and the first key after it.
    pub fn around(&self, key: &[u8]) -> Option<(&Key, &Key)> {
        self.0.range::<_, [u8]>((Unbounded, Included(key))).next_back().filter(|(_, end)| *key < ***end)
    }

    /// Notes that there are no entries from `first` to `last`.
    pub fn add(&mut self, first: &[u8], last: &[u8]) {
        let start: Key = self.around(first).map_or_else(|| first.into(), |(start, _)| start.clone());
        let end: Key = self.around(last).map_or_else(|| successor(last).into(), |(_, end)| end.clone());
        let within = self.0.range::<_, [u8]>((Included(&*start), Excluded(&*end))).map(|(start, _)| start.clone());
        for covered in Vec::from_iter(within) {
            self.0.remove(&covered);
        }
        self.insert(start, end);
    }

    /// Notes that a key has got an entry.
    pub fn fill(&mut self, key: &[u8]) {
        let Some((start, end)) = self.around(key).map(|(start, end)| (start.clone(), end.clone())) else { return };
        self.0.remove(&start);
        self.insert(start, key.into());
        self.insert(successor(key).into(), end);
    }

    pub fn write(&self, out: &mut Writer) {
        out.list(&Vec::from_iter(&self.0), |(start, end), out| out.bytes(start).bytes(end));
    }

    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let key = |reader: &mut Reader| reader.bytes("end of a gap").map(|key| Key::from(&*key));
        Ok(Gaps(reader.list(GAPS_MAX, "gaps", |reader| Ok((key(reader)?, key(reader)?)))?.into_iter().collect()))
    }

    fn insert(&mut self, start: Key, end: Key) {
        if self.0.len() == GAPS_MAX {
            self.0.clear();
        }
        if start < end {
            self.0.insert(start, end);
        }
    }
}
