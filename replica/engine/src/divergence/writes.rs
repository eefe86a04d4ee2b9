//! Finds the first key that two executions of a block wrote differently. This only serves the diagnosis.

use std::collections::VecDeque;

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_machine::first_difference;
use lockstep_types::Height;

/// The bytes of writes that are kept per block. A difference beyond this prefix cannot be attributed to a key.
pub(crate) const KEPT_WRITE_BYTES: usize = 256 << 10;
/// The bytes of writes that are kept in total.
const TOTAL_BYTES: usize = 4 << 20;
/// The maximum number of blocks whose writes are kept.
const BLOCKS_MAX: usize = 4096;
/// The maximum number of requests for a peer's writes, and the microseconds between two of them.
const REQUESTS_MAX: u32 = 8;
const REQUEST_INTERVAL: u64 = 1_000_000;

/// The writes of the most recently executed blocks, oldest first.
#[derive(Debug, Default)]
pub(super) struct RecentWrites {
    blocks: VecDeque<(Height, Bytes)>,
    bytes: usize,
}

impl RecentWrites {
    /// Adds the canonically encoded writes of a block, truncated to [`KEPT_WRITE_BYTES`].
    pub fn push(&mut self, height: Height, writes: Bytes) {
        self.bytes += writes.len();
        self.blocks.push_back((height, writes));
        while self.bytes > TOTAL_BYTES || self.blocks.len() > BLOCKS_MAX {
            let (_, evicted) = self.blocks.pop_front().expect("an empty list exceeds no limit");
            self.bytes -= evicted.len();
        }
    }

    /// Returns the writes of the last execution of a block, if they are still kept.
    pub fn get(&self, height: Height) -> Option<Bytes> {
        self.blocks.iter().rfind(|(block, _)| *block == height).map(|(_, writes)| writes.clone())
    }
}

/// The search for the key on which a disputed block differs.
#[derive(Debug)]
pub(super) struct KeySearch {
    /// The writes of the block's first local execution.
    original: Option<Bytes>,
    key: Option<Bytes>,
    request_at: Moment,
    requests: u32,
}

impl KeySearch {
    pub fn new(now: Moment, original: Option<Bytes>) -> Self {
        KeySearch { original, key: None, request_at: now, requests: 0 }
    }

    /// Returns a search with the same findings and a fresh request budget. `writes` is used if the original ones are
    /// missing.
    pub fn restarted(&self, now: Moment, writes: Option<Bytes>) -> Self {
        let original = self.original.clone().or(writes);
        KeySearch { key: self.key.clone(), ..KeySearch::new(now, original) }
    }

    pub fn key(&self) -> Option<Bytes> {
        self.key.clone()
    }

    /// Compares the original writes with those of a peer or of a replay.
    pub fn compare(&mut self, other: Option<Bytes>) {
        if self.key.is_none()
            && let Some(original) = &self.original
            && let Some(other) = other
        {
            self.key = first_difference(original, &other);
        }
    }

    /// Returns whether to request the peer's writes now, and if so counts the request.
    pub fn start_request(&mut self, now: Moment) -> bool {
        let is_useful = self.key.is_none() && self.original.is_some();
        let is_due = is_useful && self.requests < REQUESTS_MAX && now >= self.request_at;
        if is_due {
            self.requests += 1;
            self.request_at = now.plus(REQUEST_INTERVAL);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_writes_are_kept_up_to_a_limit() {
        let mut writes = RecentWrites::default();
        (1..=40).for_each(|height| writes.push(Height::new(height), vec![height as u8; KEPT_WRITE_BYTES].into()));
        assert_eq!(writes.get(Height::new(24)), None);
        assert_eq!(writes.get(Height::new(25)), Some(Bytes::from(vec![25; KEPT_WRITE_BYTES])));
        // After a replay, the last execution counts.
        writes.push(Height::new(40), Bytes::from_static(b"again"));
        assert_eq!(writes.get(Height::new(40)), Some(Bytes::from_static(b"again")));
    }
}
