//! The sliding window of a session's sequence numbers.
//!
//! For example, with a limit of 4:
//!
//! | Call | `acknowledged` | `answered` | `writes` | `next` | Has capacity |
//! |---|---|---|---|---|---|
//! | `assign`, three times | 0 | | 1, 2, 3 | 4 | No |
//! | `settle(2)` | 0 | 2 | 1, 3 | 4 | No, because 1 holds the window back |
//! | `settle(1)` | 2 | | 3 | 4 | Yes, for 4 and 5 |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lockstep_types::limits::SESSION_WINDOW;

use crate::{Micros, Ticket};

/// A write that has a sequence number but no final outcome.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) request: Request,
    pub(crate) phase: Phase,
    /// True if an attempt ended in a way that does not rule out that it reached a log.
    pub(crate) maybe_proposed: bool,
    /// The number of unanswered attempts.
    pub(crate) attempts: u32,
}

/// A write submitted by the application.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) ticket: Ticket,
    /// The submission order, which is also the sending order.
    pub(crate) order: u64,
    pub(crate) body: Bytes,
    pub(crate) deadline: Micros,
}

/// The stage of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The write is sent as an execute.
    Executing,
    /// The outcome was reported as unknown. The write is sent as a resolve, and the result is kept.
    Resolving,
    /// The application needs no result, but a resolve must still consume the sequence number.
    Discarding,
}

impl Write {
    /// Returns true if no attempt can have reached a log.
    pub(crate) fn is_unproposed(&self) -> bool {
        !self.maybe_proposed && self.attempts == 0
    }
}

/// The sequence numbers of one session. Every unanswered one is above `acknowledged` and below `next`.
#[derive(Clone, Debug)]
pub(crate) struct Window {
    acknowledged: u64,
    /// Sequence numbers answered out of order, above `acknowledged + 1`.
    answered: BTreeSet<u64>,
    next: u64,
    limit: u64,
    pub(crate) writes: BTreeMap<u64, Write>,
}

impl Window {
    pub(crate) fn new() -> Self {
        Window { acknowledged: 0, answered: BTreeSet::new(), next: 1, limit: SESSION_WINDOW, writes: BTreeMap::new() }
    }

    /// Returns the sequence number up to which all are answered.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Returns true if another write may be assigned a sequence number.
    pub(crate) fn has_capacity(&self) -> bool {
        self.next < self.acknowledged + self.limit
    }

    /// Assigns the next sequence number to `request`.
    pub(crate) fn assign(&mut self, request: Request) -> u64 {
        let sequence = self.next;
        self.next += 1;
        self.writes.insert(sequence, Write { request, phase: Phase::Executing, maybe_proposed: false, attempts: 0 });
        sequence
    }

    /// Removes a write that has its final outcome, and advances the window if possible.
    pub(crate) fn settle(&mut self, sequence: u64) -> Option<Write> {
        let write = self.writes.remove(&sequence)?;
        self.answered.insert(sequence);
        while self.answered.remove(&(self.acknowledged + 1)) {
            self.acknowledged += 1;
        }
        Some(write)
    }

    /// Shrinks the window to the limit that the service reported.
    pub(crate) fn shrink(&mut self, limit: u64) {
        // With a limit below 2, no write would ever get a sequence number.
        self.limit = self.limit.min(limit.max(2));
    }
}
