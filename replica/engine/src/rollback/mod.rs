//! Detects replicas whose data was rolled back.
//!
//! Consensus assumes that a replica never loses what it has reported as durable. That assumption fails if a volume is
//! restored from an old copy, is cloned, or drops synced writes. Such a replica could contradict its own votes and
//! cause the loss of a committed block (counterexample "restored-volume"). It cannot always notice this by itself, so
//! its peers do:
//!
//! 1. At startup, a replica creates a *boot report* ([`BootReport`]) with its boot count and a *watermark*
//!    ([`Watermark`]) of what its disk holds. It presents the report on every connection.
//! 2. Each replica keeps a record ([`PeerRecord`]) of the highest watermark that it has observed of every peer, from
//!    acknowledgements and votes. Replicas gossip these records, and their own watermarks, once per second.
//! 3. A boot report that falls short of the record reveals a rollback ([`Rollback`]). The peers ignore that process
//!    from then on, and it retires its identity as soon as it learns of this.
//!
//! For example, a replica's volume is restored from a copy that was made at block 40:
//!
//! ```text
//!                 boot report           a peer's record afterwards
//! first start     boot 1, empty log     boot 1, observed up to block 90
//! after restore   boot 2, block 40      boot 1, observed up to block 90, boot 2 rejected
//! ```
//!
//! The records are stored in the metadata of every log batch, so they need no writes of their own.
//!
//! This is detection and not prevention, and it has two gaps. An observation is lost if the only observer fails within
//! the second before it gossips. And if only a vote was observed, but no later block, an old copy goes unnoticed if it
//! casts the same vote again before it connects. See `docs/internals/protocol.md#rollback-detection`.
//!
//! Detection also cannot undo everything. A leader that was elected with the copy's vote stays in office. A copy and a
//! removed replica that is unaware of its removal can form a quorum of the old membership. A complete copy cannot be
//! told from its original, so the one that started last stays. If each lacks something that the other sent, both
//! retire.
//!
//! | Module | Contents |
//! |---|---|
//! | `detector`, `records` | The detection by peers |
//! | [`origin`], `copy` | Prevention, for a copy of the files: noticing it, and keeping its replica out of quorums |
//! | [`lost_blocks`] | Keeping and reporting the blocks that a rollback has cost after all |

mod copy;
mod detector;
pub mod lost_blocks;
pub mod origin;
mod records;

use std::collections::BTreeSet;
use std::fmt;

use lockstep_types::{Height, NotReadyCode, Slot, View};
use thiserror::Error;

pub(crate) use copy::{CopyCheck, HeadReport};
pub(crate) use detector::RollbackDetector;
pub(crate) use lost_blocks::LostBlocks;
pub use records::PeerRecords;
pub(crate) use records::{ENCODED_BYTES_MAX, decode_watermark, encode_watermark};

/// The rank of a block. Blocks are ordered by view and then by height.
pub type Rank = (View, Height);

/// The identifier of one run of a replica: its boot count and its nonce.
pub type BootId = (u64, u64);

/// A nonce that no process uses.
const NO_NONCE: u64 = 0;

/// A watermark: how far a replica's log and its votes have advanced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Watermark {
    /// The rank of the highest block that the replica has written or acknowledged.
    pub rank: Rank,
    /// The highest view that the replica has voted for.
    pub voted: View,
}

impl Watermark {
    /// Returns the maximum of each field.
    pub fn max(self, other: Watermark) -> Watermark {
        Watermark { rank: self.rank.max(other.rank), voted: self.voted.max(other.voted) }
    }

    /// Returns whether both fields are at least those of `other`.
    pub fn covers(self, other: Watermark) -> bool {
        self.rank >= other.rank && self.voted >= other.voted
    }
}

impl fmt::Display for Watermark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (view, height) = self.rank;
        write!(f, "block {height}@{view}, vote {}", self.voted)
    }
}

/// A boot report: the description that a replica gives of itself for the lifetime of one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct BootReport {
    /// The number of times that the replica has started, including this time.
    pub boot: u64,
    /// A random number that distinguishes two processes with the same boot count.
    pub nonce: u64,
    /// The watermark of the disk at startup.
    pub at_boot: Watermark,
}

impl BootReport {
    pub(crate) fn id(&self) -> BootId {
        (self.boot, self.nonce)
    }
}

/// The record that one replica keeps about another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct PeerRecord {
    /// The newest boot report that has not been rejected.
    pub report: BootReport,
    /// The highest watermark that was observed, in that boot or an earlier one.
    pub observed: Watermark,
    /// The newest boot that was rejected as rolled back.
    pub rejected: Option<BootId>,
}

impl PeerRecord {
    /// Creates a record without a rejected boot.
    fn new(report: BootReport, observed: Watermark) -> Self {
        PeerRecord { report, observed, rejected: None }
    }

    /// Compares a replica's record of itself with a peer's record of it, and returns the rollback that this reveals.
    fn rollback_shown_by(&self, other: &PeerRecord) -> Option<Rollback> {
        let (boot, nonce) = self.report.id();
        if other.rejects(self.report) || !self.observed.covers(other.observed) {
            Some(Rollback::DataLost { at_boot: self.report.at_boot, observed: other.observed })
        } else if other.report.boot > boot {
            Some(Rollback::BootCountDecreased { reported: boot, observed: other.report.boot })
        } else if other.report.boot == boot && other.report.nonce < nonce {
            Some(Rollback::Duplicate { boot })
        } else {
            None
        }
    }

    fn rejects(&self, report: BootReport) -> bool {
        self.rejected == Some(report.id())
    }

    fn reject(&mut self, report: BootReport) {
        self.rejected = self.rejected.max(Some(report.id()));
    }

    /// Merges two records of the same replica. The observed watermark never decreases, except for observations of a
    /// boot that the other record has already rejected.
    fn merge(self, other: PeerRecord) -> PeerRecord {
        let observed = self.observed.max(other.observed);
        let rejected = self.rejected.max(other.rejected);
        let with_report = |report| PeerRecord { report, observed, rejected };
        // The original once held what the copy started with. What the copy did afterwards does not bind the original.
        let without_copy = |original: PeerRecord, copy: PeerRecord| PeerRecord {
            observed: original.observed.max(copy.report.at_boot),
            ..with_report(original.report)
        };
        match (self.rejects(other.report), other.rejects(self.report)) {
            (true, true) => return self.reject_both(other),
            (true, false) => return without_copy(self, other),
            (false, true) => return without_copy(other, self),
            (false, false) if self.report.id() == other.report.id() => return with_report(self.report),
            (false, false) => {}
        }

        // The records name different boots, and neither knows the other to be a copy.
        let (older, newer) = if other.report.id() < self.report.id() { (other, self) } else { (self, other) };
        let (original, copy) = if older.report.boot == newer.report.boot {
            // The copy is the one that lacks what was observed of the other. If neither does, the lower nonce wins, so
            // that all replicas make the same choice.
            if older.report.at_boot.covers(newer.observed) {
                (older, newer)
            } else if newer.report.at_boot.covers(older.observed) {
                (newer, older)
            } else {
                return self.reject_both(other);
            }
        } else if newer.report.at_boot.covers(older.observed) {
            // This is an ordinary restart.
            return with_report(newer.report);
        } else if older.observed.covers(newer.observed) {
            // The newer boot started with less than the older one had, and has done nothing that the older one lacks.
            (older, newer)
        } else {
            return self.reject_both(other);
        };
        let mut merged = with_report(original.report);
        merged.reject(copy.report);
        merged
    }

    /// Merges two boots of which each did something that the other lacks. The result has a boot report that matches no
    /// process and a watermark that neither disk reaches.
    fn reject_both(self, other: PeerRecord) -> PeerRecord {
        let observed = self.observed.max(other.observed);
        let report = BootReport { boot: self.report.boot.max(other.report.boot), nonce: NO_NONCE, at_boot: observed };
        let mut merged =
            PeerRecord { rejected: self.rejected.max(other.rejected), ..PeerRecord::new(report, observed) };
        merged.reject(self.report);
        merged.reject(other.report);
        merged
    }
}

/// What a replica reports about copied directories and their consequences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RollbackStatus {
    /// Set while the replica does not vote because its directory is a copy: the voters that it has not heard from.
    pub copy_awaits: Option<BTreeSet<Slot>>,
    /// The files with blocks that the service has lost, and that may have been acknowledged.
    pub lost_block_files: Vec<String>,
    /// The replica has committed blocks that the others lack, and ignores its peers.
    pub has_forked: bool,
}

impl RollbackStatus {
    /// Describes why a replica on a copied directory waits, in words that follow its name.
    pub fn describe_copy(&self) -> Option<String> {
        let unheard: Vec<String> = self.copy_awaits.as_ref()?.iter().map(Slot::to_string).collect();
        let until = if unheard.is_empty() {
            "it has fetched the blocks of the other voters".to_owned()
        } else {
            format!("it has heard from {}, or the others have a leader without it", unheard.join(", "))
        };
        Some(format!(
            "its data directory is a copy that may lack acknowledged writes, so it does not vote until {until}"
        ))
    }

    /// Returns why the replica is not ready, if the cause is here.
    pub(crate) fn not_ready(&self) -> Option<(NotReadyCode, String)> {
        if self.has_forked {
            let text = "has committed blocks that the other replicas have lost; it keeps its data and ignores them";
            return Some((NotReadyCode::Diverged, text.to_owned()));
        }
        self.describe_copy().map(|text| (NotReadyCode::RecoveringLog, text))
    }
}

/// The evidence that a replica's data was rolled back or cloned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Rollback {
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
        at_boot: Watermark,
        /// The watermark on record.
        observed: Watermark,
    },
}

#[cfg(test)]
mod tests;
