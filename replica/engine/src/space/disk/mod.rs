//! Divides this replica's free disk space between the log, the next snapshot and the reserve for deletes.

use lockstep_bft::LogSpace;
use lockstep_consensus::Moment;
use lockstep_types::Height;

use super::Resources;
use super::turnover::{Phase, Reading, Shares, Turnover};

/// The segments that ordinary writes leave free. Deletes use one, one is always allocated ahead, and the third covers
/// the space that is too small for a whole segment.
pub(super) const RESERVE_SEGMENTS: u64 = 3;
/// Microseconds for which writes wait for space after the last snapshot has ended, and at most, before they fail.
const WAIT_IDLE: u64 = 2_000_000;
const WAIT_MAX: u64 = 30_000_000;
/// The initial and the maximum microseconds before a snapshot that freed nothing is requested again. Each request takes
/// space in the log.
const RETRY_PAUSE: u64 = 1_000_000;
const RETRY_PAUSE_MAX: u64 = 256_000_000;
/// The least amount by which the state must shrink to be worth a snapshot.
const SHRINKAGE_MIN: u64 = 64 << 10;

/// How much of a disk's reserve is in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskLevel {
    /// Writes are possible, at least after a short wait.
    #[default]
    Normal,
    /// The remaining space is reserved for deletes and snapshots.
    Low,
    /// Half of the reserve is used, so that even refusals must stay out of the log.
    Critical,
    /// The disk refuses the recent writes, and these have filled their memory. Even deletes must be refused.
    Exhausted,
}

/// The state of the log and the snapshots at the time of a measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Storage {
    /// The segment to which the engine assigns batches, and the space that is left in it.
    pub active_segment: (u64, u64),
    /// The number of full segments.
    pub full_segments: u64,
    /// Whether a full segment holds blocks above the newest agreed snapshot, so that only a new snapshot can free it.
    pub has_uncovered_segment: bool,
    pub queued_bytes: u64,
    /// The height of the newest agreed snapshot.
    pub agreed: Height,
    /// The size that a snapshot of the current state would have.
    pub snapshot_bytes: u64,
    /// The size of the runs of a state that has spilled, which a snapshot frees too.
    pub run_bytes: u64,
    /// The height and the size of the last snapshot that this process started to write.
    pub last_attempt: (Height, u64),
    pub phase: Phase,
    /// Whether the state can take no further writes, as in [`DiskLevel::Exhausted`].
    pub is_exhausted: bool,
}

impl Storage {
    fn is_writing_snapshot(&self) -> bool {
        matches!(self.phase, Phase::Writing(_))
    }
}

/// The result of one measurement.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Assessment {
    /// The bytes by which ordinary writes may extend the log.
    pub writable_bytes: u64,
    pub level: DiskLevel,
    /// Whether old snapshots and the log should be dropped as early as possible.
    pub is_tight: bool,
    /// Whether writes lack space, and not only because they keep in step with a snapshot.
    pub is_full: bool,
    /// Whether a new snapshot would free space.
    pub wants_snapshot: bool,
    /// The space for signed frames, in the Byzantine model.
    pub for_frames: LogSpace,
}

/// The history that an assessment needs.
#[derive(Debug)]
pub(super) struct DiskBudget {
    segment_bytes: u64,
    level: DiskLevel,
    /// While no write fits: the time since which that is so, and the last time at which a snapshot was under way.
    waiting: Option<(Moment, Moment)>,
    turnover: Option<Turnover>,
    /// Whether the disk was tight at the last measurement, and if so, whether it has yet to drop what it can.
    was_tight: bool,
    is_shedding: bool,
    /// The size of the newest agreed snapshot.
    stored_bytes: u64,
    /// The height of the last snapshot attempt, and the time and the pause of its retry.
    attempt: Height,
    retry_at: Moment,
    retry_pause: u64,
}

impl DiskBudget {
    /// `snapshot_bytes` is the size of the snapshot from which the replica starts.
    pub fn new(segment_bytes: u64, snapshot_bytes: u64) -> Self {
        DiskBudget {
            segment_bytes,
            level: DiskLevel::Normal,
            waiting: None,
            turnover: None,
            was_tight: false,
            is_shedding: false,
            stored_bytes: snapshot_bytes,
            attempt: Height::ZERO,
            retry_at: Moment::default(),
            retry_pause: RETRY_PAUSE,
        }
    }

    /// Divides the space of one measurement, and updates the level.
    ///
    /// ```text
    /// |<--------------- unused ---------------->|
    /// | reserve | for_snapshot | writable_bytes |
    ///           |<---------- usable ----------->|
    /// ```
    pub fn assess(&mut self, now: Moment, resources: &Resources, storage: &Storage) -> Assessment {
        let segment = self.segment_bytes;
        let (active, left_in_active) = storage.active_segment;
        // The engine assigns batches ahead of the log's writer.
        let promised = active.saturating_sub(resources.active_segment) * segment + storage.queued_bytes;
        let free_bytes = if resources.lacks_inodes() { 0 } else { resources.disk_free_bytes };
        let preallocated = resources.spare_segments * segment + left_in_active;
        let unused = free_bytes.saturating_add(preallocated).saturating_sub(promised);
        let usable = unused.saturating_sub(RESERVE_SEGMENTS * segment);

        // A state within the capacity always gets the space for a whole snapshot. A larger one shares what there is with
        // the log and the runs, because it could otherwise never be written to.
        let freeable = storage.full_segments * segment + storage.run_bytes;
        let for_snapshot = storage.snapshot_bytes.min(usable.saturating_add(freeable) / 2);
        let Storage { phase, last_attempt, agreed, .. } = *storage;
        let reading = Reading { phase, last_attempt, agreed, usable, freeable, for_snapshot };
        self.turnover = Turnover::follow(self.turnover, now, &reading);
        let Shares { for_snapshot, for_writes: writable_bytes } = match &self.turnover {
            Some(turnover) => turnover.divide(&reading),
            None => Shares { for_snapshot, for_writes: usable.saturating_sub(for_snapshot) },
        };

        let tight_below = 2 * segment + storage.snapshot_bytes + storage.snapshot_bytes / 2;
        let is_tight = usable < tight_below;
        // Without regard to the snapshot that is about to go, a busy replica would write one after another.
        let leaving_bytes = if self.expects_space(is_tight, phase) { storage.snapshot_bytes } else { 0 };
        let stays_tight = usable.saturating_add(leaving_bytes) < tight_below || (is_tight && writable_bytes == 0);
        // This call also tracks the snapshot attempts, so it must run even if the disk is not tight.
        let would_help = self.snapshot_would_help(now, storage);
        let wants_snapshot = would_help && stays_tight;
        let is_writing_snapshot = storage.is_writing_snapshot();
        let awaits_snapshot = wants_snapshot || is_writing_snapshot;
        self.update_level(now, writable_bytes, unused, awaits_snapshot);
        let is_low = self.level > DiskLevel::Normal;
        let is_full = is_low || (writable_bytes == 0 && self.turnover.is_none());

        if storage.is_exhausted {
            let for_frames = LogSpace { bytes: [0; 3], is_low: true, wants_snapshot, is_writing_snapshot };
            let level = DiskLevel::Exhausted;
            return Assessment { writable_bytes: 0, level, is_tight, is_full: true, wants_snapshot, for_frames };
        }

        // Reads and refused writes go through a Byzantine log, so they get a part of the reserve too. Small frames may
        // start the last segment, because a snapshot frees only full ones.
        let too_small_for_segment = free_bytes % segment;
        let for_awaited_snapshot = if awaits_snapshot { for_snapshot } else { 0 };
        let kept = too_small_for_segment.max(for_awaited_snapshot);
        // The space that large, small and freeing frames must leave unused, in that order.
        let floors = [for_snapshot + RESERVE_SEGMENTS * segment / 2, kept + segment / 2, kept + segment / 4];
        let bytes = floors.map(|floor| if is_low { unused.saturating_sub(floor) } else { writable_bytes });
        let for_frames = LogSpace { bytes, is_low, wants_snapshot, is_writing_snapshot };
        Assessment { writable_bytes, level: self.level, is_tight, is_full, wants_snapshot, for_frames }
    }

    /// Returns whether a snapshot is about to leave the disk: after a newer one, or because the disk has become tight.
    fn expects_space(&mut self, is_tight: bool, phase: Phase) -> bool {
        let has_become_tight = is_tight && !self.was_tight;
        self.was_tight = is_tight;
        self.is_shedding = has_become_tight || (self.is_shedding && phase == Phase::Sweeping);
        self.is_shedding || self.turnover.is_some()
    }

    fn update_level(&mut self, now: Moment, writable_bytes: u64, unused: u64, awaits_snapshot: bool) {
        // A low disk must regain some space before it is normal again, so that the level does not flap.
        let enough = if self.level == DiskLevel::Normal { 1 } else { self.segment_bytes / 8 };
        if writable_bytes >= enough {
            self.level = DiskLevel::Normal;
            self.waiting = None;
            return;
        }

        let (since, active_at) = self.waiting.get_or_insert((now, now));
        if awaits_snapshot {
            *active_at = now;
        }
        let has_waited_enough = now.since(*active_at) >= WAIT_IDLE || now.since(*since) >= WAIT_MAX;
        if self.level > DiskLevel::Normal || has_waited_enough {
            let is_critical = unused < RESERVE_SEGMENTS * self.segment_bytes / 2;
            self.level = if is_critical { DiskLevel::Critical } else { DiskLevel::Low };
        }
    }

    /// Returns whether a new snapshot would free space. After an attempt that no quorum has agreed on, the answer is no
    /// until the state has shrunk or a growing pause has passed.
    fn snapshot_would_help(&mut self, now: Moment, storage: &Storage) -> bool {
        let (height, attempt_bytes) = storage.last_attempt;
        let is_new_attempt = height != self.attempt;
        if is_new_attempt {
            self.attempt = height;
            self.retry_at = now.plus(self.retry_pause);
            self.retry_pause = (2 * self.retry_pause).min(RETRY_PAUSE_MAX);
        }
        if storage.is_writing_snapshot() {
            // The peers need time to agree on the snapshot.
            self.retry_at = self.retry_at.max(now.plus(RETRY_PAUSE));
            return false;
        }
        let has_succeeded = storage.agreed >= height;
        if has_succeeded && height > Height::ZERO {
            self.stored_bytes = attempt_bytes;
            self.retry_pause = RETRY_PAUSE;
        }

        let has_shrunk = |before: u64| storage.snapshot_bytes + (before / 8).max(SHRINKAGE_MIN) <= before;
        let frees_space =
            storage.has_uncovered_segment || storage.run_bytes >= self.segment_bytes || has_shrunk(self.stored_bytes);
        frees_space && (has_succeeded || has_shrunk(attempt_bytes) || now >= self.retry_at)
    }
}

#[cfg(test)]
mod tests;
