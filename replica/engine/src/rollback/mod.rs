//! Detects replicas whose data was rolled back.
//!
//! Consensus assumes that a replica never loses what it has reported as durable. That assumption fails if a volume is
//! restored from an old copy, is cloned, or drops synced writes. Such a replica could contradict its own votes and
//! cause the loss of a committed block (counterexample "restored-volume"). It cannot notice this by itself, so its
//! peers do:
//!
//! 1. At startup, a replica creates a *boot report* ([`Claim`]) with its boot count and a *watermark* ([`Mark`]) of
//!    what its disk holds. It presents the report on every connection.
//! 2. Each replica keeps a record ([`Remembered`]) of the highest watermark that it has observed of every peer, from
//!    acknowledgements and votes. Replicas gossip these records, and their own watermarks, once per second.
//! 3. A boot report that falls short of the record reveals a rollback ([`Amnesia`]). The peers ignore that process from
//!    then on, and it retires its identity as soon as it learns of this.
//!
//! The records are stored in the metadata of every log batch, so they need no writes of their own.
//!
//! This is detection and not prevention, and it has two gaps. An observation is lost if the only observer fails within
//! the second before it gossips. And if only a vote was observed, but no later block, an old copy goes unnoticed if it
//! casts the same vote again before it connects. See `docs/protocol.md#rollback-detection`.

mod detector;
mod records;

use std::fmt;

use lockstep_types::{Height, View};
use thiserror::Error;

pub(crate) use detector::RollbackDetector;
pub use records::Witness;
pub(crate) use records::{NOTE_BYTES_MAX, mark, put};

/// The rank of a block. Blocks are ordered by view and then by height.
pub type Rank = (View, Height);

/// The identifier of one run of a replica: its boot count and its nonce.
pub type BootId = (u64, u64);

/// A nonce that no process uses.
const NO_NONCE: u64 = 0;

/// A watermark: how far a replica's log and its votes have advanced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
// RENAME: Watermark
pub struct Mark {
    /// The rank of the highest block that the replica has written or acknowledged.
    pub rank: Rank,
    /// The highest view that the replica has voted for.
    // RENAME: voted
    pub promised: View,
}

impl Mark {
    /// Returns the maximum of each field.
    pub fn max(self, other: Mark) -> Mark {
        Mark { rank: self.rank.max(other.rank), promised: self.promised.max(other.promised) }
    }

    /// Returns whether both fields are at least those of `other`.
    pub fn covers(self, other: Mark) -> bool {
        self.rank >= other.rank && self.promised >= other.promised
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (view, height) = self.rank;
        write!(f, "block {height}@{view}, vote {}", self.promised)
    }
}

/// A boot report: the description that a replica gives of itself for the lifetime of one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
// RENAME: BootReport
pub struct Claim {
    /// The number of times that the replica has started, including this time.
    pub boot: u64,
    /// A random number that distinguishes two processes with the same boot count.
    // RENAME: nonce
    pub start: u64,
    /// The watermark of the disk at startup.
    // RENAME: at_boot
    pub holds: Mark,
}

impl Claim {
    pub(crate) fn id(&self) -> BootId {
        (self.boot, self.start)
    }
}

/// The record that one replica keeps about another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
// RENAME: PeerRecord
pub struct Remembered {
    /// The newest boot report that has not been rejected.
    // RENAME: report
    pub claim: Claim,
    /// The highest watermark that was observed, in that boot or an earlier one.
    // RENAME: observed
    pub heard: Mark,
    /// The newest boot that was rejected as rolled back.
    // RENAME: rejected
    pub found_out: Option<BootId>,
}

impl Remembered {
    /// Creates a record without a rejected boot.
    fn new(report: Claim, observed: Mark) -> Self {
        Remembered { claim: report, heard: observed, found_out: None }
    }

    /// Compares a replica's record of itself with a peer's record of it, and returns the rollback that this reveals.
    fn rollback_shown_by(&self, other: &Remembered) -> Option<Amnesia> {
        let (boot, nonce) = self.claim.id();
        if other.rejects(self.claim) || !self.heard.covers(other.heard) {
            Some(Amnesia::DataLost { at_boot: self.claim.holds, observed: other.heard })
        } else if other.claim.boot > boot {
            Some(Amnesia::BootCountDecreased { reported: boot, observed: other.claim.boot })
        } else if other.claim.boot == boot && other.claim.start < nonce {
            Some(Amnesia::Duplicate { boot })
        } else {
            None
        }
    }

    fn rejects(&self, report: Claim) -> bool {
        self.found_out == Some(report.id())
    }

    fn reject(&mut self, report: Claim) {
        self.found_out = self.found_out.max(Some(report.id()));
    }

    /// Merges two records of the same replica. The observed watermark never decreases, except for observations of a
    /// boot that the other record has already rejected.
    fn merge(self, other: Remembered) -> Remembered {
        let (observed, rejected) = (self.heard.max(other.heard), self.found_out.max(other.found_out));
        let with_report = |report| Remembered { claim: report, heard: observed, found_out: rejected };
        // The original once held what the copy started with. What the copy did afterwards does not bind the original.
        let without_copy = |original: Remembered, copy: Remembered| Remembered {
            heard: original.heard.max(copy.claim.holds),
            ..with_report(original.claim)
        };
        match (self.rejects(other.claim), other.rejects(self.claim)) {
            (true, true) => return self.reject_both(other),
            (true, false) => return without_copy(self, other),
            (false, true) => return without_copy(other, self),
            (false, false) if self.claim.id() == other.claim.id() => return with_report(self.claim),
            (false, false) => {}
        }

        let (older, newer) = if other.claim.id() < self.claim.id() { (other, self) } else { (self, other) };
        let (original, copy) = if older.claim.boot == newer.claim.boot {
            // The copy is the one that lacks what was observed of the other. If neither does, the lower nonce wins, so
            // that all replicas make the same choice.
            if older.claim.holds.covers(newer.heard) {
                (older, newer)
            } else if newer.claim.holds.covers(older.heard) {
                (newer, older)
            } else {
                return self.reject_both(other);
            }
        } else if newer.claim.holds.covers(older.heard) {
            // This is an ordinary restart.
            return with_report(newer.claim);
        } else if older.heard.covers(newer.heard) {
            (older, newer)
        } else {
            return self.reject_both(other);
        };
        let mut merged = with_report(original.claim);
        merged.reject(copy.claim);
        merged
    }

    /// Merges two boots of which each did something that the other lacks. The result has a boot report that matches no
    /// process and a watermark that neither disk reaches.
    fn reject_both(self, other: Remembered) -> Remembered {
        let observed = self.heard.max(other.heard);
        let report = Claim { boot: self.claim.boot.max(other.claim.boot), start: NO_NONCE, holds: observed };
        let mut merged =
            Remembered { found_out: self.found_out.max(other.found_out), ..Remembered::new(report, observed) };
        merged.reject(self.claim);
        merged.reject(other.claim);
        merged
    }
}

/// The evidence that a replica's data was rolled back or cloned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
// RENAME: Rollback
pub enum Amnesia {
    /// The replica reports a lower boot count than it did before.
    #[error("it reports boot count {reported}, but it had already started {observed} times")]
    BootCountDecreased {
        /// The boot count in its report.
        reported: u64,
        /// The boot count on record.
        observed: u64,
    },
    /// Two processes report the same boot count.
    #[error("another process runs with the same identity and boot count ({boot}); the volume may have been cloned")]
    Duplicate {
        /// The boot count.
        boot: u64,
    },
    /// The replica's disk lacks blocks that it acknowledged or a vote that it cast.
    #[error("its disk holds {at_boot}, but it had reached {observed}")]
    DataLost {
        /// The watermark in its report.
        at_boot: Mark,
        /// The watermark on record.
        observed: Mark,
    },
}

#[cfg(test)]
mod tests;
