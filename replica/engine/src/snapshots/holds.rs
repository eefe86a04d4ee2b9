//! Keeps the blocks that archivers have not stored yet, within the same limit as those for lagging followers.

use std::collections::BTreeMap;

use lockstep_consensus::Moment;
use lockstep_types::Height;

/// The most readers that can hold blocks at a time.
const HOLDS_MAX: usize = 16;
/// The longest time for which a request holds.
const HOLD_SECONDS_MAX: u64 = 600;

/// For each reader, the height above which it needs the blocks, and until when. A restart forgets them.
#[derive(Debug, Default)]
pub(crate) struct Holds(BTreeMap<u64, (Height, Moment)>);

impl Holds {
    /// Replaces the hold of `reader` and drops the expired ones. A reader beyond [`HOLDS_MAX`] gets no hold.
    pub fn set(&mut self, now: Moment, reader: u64, height: Height, seconds: u64) {
        self.0.retain(|other, (_, until)| *other != reader && now < *until);
        if self.0.len() < HOLDS_MAX {
            let until = now.plus(seconds.min(HOLD_SECONDS_MAX) * 1_000_000);
            self.0.insert(reader, (height, until));
        }
    }

    pub fn heights(&self, now: Moment) -> impl Iterator<Item = Height> {
        self.0.values().filter(move |(_, until)| now < *until).map(|(height, _)| *height)
    }
}
