//! Paces the writes while one snapshot replaces another.
//!
//! A *turnover* lasts from the start of a snapshot until the files that it supersedes are gone. For a large state that
//! takes minutes, and the log and the runs can only grow meanwhile. If clients could use the free space at once, they
//! would then wait for the whole rest of the snapshot, and fail. They get it in step with the snapshot instead, much as
//! TigerBeetle does a fixed share of its compaction with each commit.
//!
//! The *slack* is the space that the snapshot leaves to the log and the runs. For example, with 8 GiB of it:
//!
//! ```text
//! snapshot          begun   half written   written   being agreed and swept
//! growth allowed    2 GiB   4 GiB          6 GiB     7 GiB
//! ```
//!
//! The leader waits for the fullest voter. One whose disk is both tight and slow therefore sets the pace for all.

use lockstep_consensus::Moment;
use lockstep_types::Height;

/// Microseconds for which more files may be released after a sweep. The state keeps its old base until its next
/// checkpoint.
const SETTLING_TIME: u64 = 1_000_000;

/// What the snapshots on the disk are waiting for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Idle,
    /// A snapshot is being written.
    Writing(Written),
    /// The newest snapshot is complete, but no quorum has announced it yet.
    Unagreed,
    /// Files are being removed.
    Sweeping,
}

/// How far a snapshot has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Written {
    /// The size of its chunks so far.
    pub listed_bytes: u64,
    /// The size of those that no earlier snapshot has.
    pub new_bytes: u64,
}

/// The part of a measurement that a turnover needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub phase: Phase,
    /// The height and the size of the last snapshot that this process started to write.
    pub last_attempt: (Height, u64),
    pub agreed: Height,
    /// The free space beyond the reserve.
    pub usable: u64,
    /// The size of the log and the runs, which a snapshot frees.
    pub freeable: u64,
    /// The space that a snapshot would get which has not begun yet.
    pub for_snapshot: u64,
}

/// A division of the usable space.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shares {
    pub for_snapshot: u64,
    pub for_writes: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Turnover {
    height: Height,
    began: Moment,
    freeable_at_start: u64,
    /// The slack, and the time at which the snapshot was last seen being written.
    slack: u64,
    written_at: Moment,
    ends_at: Moment,
}

impl Turnover {
    /// Returns the turnover that is under way, given the one of the previous measurement.
    pub fn follow(previous: Option<Self>, now: Moment, reading: &Reading) -> Option<Self> {
        let (height, _) = reading.last_attempt;
        let same = previous.filter(|turnover| turnover.height == height);
        let ends_at = now.plus(SETTLING_TIME);
        match reading.phase {
            Phase::Writing(written) => {
                let first = Turnover {
                    height,
                    began: now,
                    freeable_at_start: reading.freeable,
                    slack: 0,
                    written_at: now,
                    ends_at,
                };
                let turnover = same.unwrap_or(first);
                // The slack grows when the disk drops an older snapshot.
                let unneeded = reading.usable.saturating_sub(reading.for_rest_of_snapshot(written));
                let slack = unneeded.saturating_add(turnover.growth(reading));
                Some(Turnover { slack, written_at: now, ends_at, ..turnover })
            }
            // A peer that needs twice as long has probably lost its snapshot, and another one must follow.
            Phase::Unagreed => same.filter(|turnover| {
                let writing_time = turnover.written_at.since(turnover.began);
                now.since(turnover.written_at) < writing_time + SETTLING_TIME
            }),
            // The write has failed.
            Phase::Idle | Phase::Sweeping if reading.agreed < height => None,
            Phase::Sweeping => same.map(|turnover| Turnover { ends_at, ..turnover }),
            Phase::Idle => same.filter(|turnover| now < turnover.ends_at),
        }
    }

    pub fn divide(&self, reading: &Reading) -> Shares {
        let Reading { phase, usable, for_snapshot, last_attempt: (_, total), .. } = *reading;
        let Phase::Writing(written) = phase else {
            // The superseded snapshot is about to make room for the next one.
            let allowed = (self.slack / 8 * 7).saturating_sub(self.growth(reading));
            let for_writes = allowed.clamp(usable.saturating_sub(for_snapshot), usable);
            return Shares { for_snapshot, for_writes };
        };

        let earned =
            u128::from(self.slack / 2) * u128::from(written.listed_bytes.min(total)) / u128::from(total.max(1));
        let allowed = self.slack.div_ceil(4) + earned as u64;
        let for_writes = allowed.saturating_sub(self.growth(reading));
        Shares { for_snapshot: reading.for_rest_of_snapshot(written), for_writes }
    }

    /// Returns the bytes by which the log and the runs have grown.
    fn growth(&self, reading: &Reading) -> u64 {
        reading.freeable.saturating_sub(self.freeable_at_start)
    }
}

impl Reading {
    /// The space of a reused chunk stays reserved. The superseded snapshot will not free it, and the next may need it.
    fn for_rest_of_snapshot(&self, written: Written) -> u64 {
        let (_, total) = self.last_attempt;
        total.saturating_sub(written.new_bytes).min(self.for_snapshot)
    }
}
