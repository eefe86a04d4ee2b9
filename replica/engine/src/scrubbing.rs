//! Finds latent corruption by slowly rereading files that are otherwise idle.
//!
//! Disk sectors can fail silently (Bairavasundaram et al., "An Analysis of Latent Sector Errors in Disk Drives", 2007).
//! It is best to find out while other replicas still have the data. Each pass reads the log's segments, up to the last
//! durable batch, then the manifests, then the chunks. It does not cover the log's sync markers or the small files,
//! which every startup checks.
//!
//! A damaged manifest is rewritten at once from memory. A damaged chunk, and each block that a damaged segment has
//! lost, is fetched from a peer. The segment itself stays damaged until it is compacted. The replica asks the leader
//! for the snapshots that allow that, because an idle service takes none. New snapshots also replace a chunk that no
//! peer has.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_consensus::Moment;
use lockstep_types::{Digest, Height};
use lockstep_wal::{Disk, SegmentCheck, segment_file};

use crate::damage::Damage;
use crate::jobs::{Check, CheckFailure, CheckTarget, Checked, Job};
use crate::log::{Log, ReadError};
use crate::output::{NEVER, OutputBuffer};
use crate::snapshot_files::SnapshotError;
use crate::snapshots::Snapshots;

/// The average read rate of a pass.
const BYTES_PER_SECOND: u64 = 4 << 20;
/// Microseconds before a failed read is repeated. Only a repeated failure counts as damage.
const RECHECK_DELAY: u64 = 1_000_000;
/// Microseconds for which a device may fail to read a block before the block counts as damaged.
const OUTAGE_TIMEOUT: u64 = 30_000_000;
/// Microseconds for which new snapshots are requested after damage is found.
const REQUEST_PERIOD: u64 = 60_000_000;

/// Scrubbing counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubbingCounters {
    /// The number of files that were read completely.
    pub checked: u64,
    /// The number of files that were found damaged.
    pub damaged: u64,
}

/// The progress of scrubbing, and the log damage that is known.
#[derive(Debug)]
pub(crate) struct Scrubber {
    /// Microseconds between two passes.
    pause: u64,
    /// The time of the next check. `None` while a check is running.
    next_at: Option<Moment>,
    /// The digest above which a pass begins with the chunks.
    chunks_origin: Digest,
    /// The last file that this pass has finished.
    last: Option<CheckTarget>,
    /// The first segment that is left to the next pass. Without this bound, a busy log would keep a pass from ending.
    segments_end: u64,
    /// The progress in a partly read segment.
    progress: Option<Box<SegmentCheck>>,
    /// The file whose check has failed once.
    suspect: Option<CheckTarget>,
    /// Blocks that could not be read, with the time of the first failure.
    unreadable_blocks: BTreeMap<Height, Moment>,
    /// Damaged segments, with a description of the damage.
    damaged_segments: BTreeMap<u64, String>,
    /// The damaged segments that may have lost more blocks than are known.
    to_examine: BTreeSet<u64>,
    request_until: Moment,
    counters: ScrubbingCounters,
}

impl Scrubber {
    /// The first pass starts at once if the start has not verified the whole log.
    pub fn new(now: Moment, pause: u64, chunks_origin: Digest, log: &mut Log<impl Disk>) -> Self {
        let damaged_segments = log.take_damaged_segments();
        Scrubber {
            pause,
            next_at: Some(if log.unread_segments().is_empty() { now.plus(pause) } else { now }),
            chunks_origin,
            last: None,
            segments_end: 0,
            progress: None,
            suspect: None,
            unreadable_blocks: BTreeMap::new(),
            to_examine: damaged_segments.keys().copied().collect(),
            damaged_segments,
            // Startup may have found damage.
            request_until: now.plus(REQUEST_PERIOD),
            counters: ScrubbingCounters::default(),
        }
    }

    pub fn deadline(&self) -> Moment {
        self.next_at.unwrap_or(NEVER)
    }

    pub fn counters(&self) -> ScrubbingCounters {
        self.counters
    }

    /// Starts the next check if it is due.
    pub fn poll(&mut self, now: Moment, log: &Log<impl Disk>, snapshots: &Snapshots, out: &mut OutputBuffer) {
        if now < self.deadline() {
            return;
        }
        if let Some(check) = self.next_check(log, snapshots) {
            self.next_at = None;
            out.start_job(Job::Check(log.id(), Box::new(check)));
        } else {
            self.last = None;
            self.next_at = Some(now.plus(self.pause));
            // Damage that is still unrepaired gets another chance after every pass.
            self.request_snapshots(now);
        }
    }

    /// Returns the next check of this pass, or `None` if the pass is complete.
    fn next_check(&mut self, log: &Log<impl Disk>, snapshots: &Snapshots) -> Option<Check> {
        let progress = self.progress.take();
        let (active, durable_end) = log.durable_end();
        let is_new_pass = self.last.is_none() && progress.is_none();
        if is_new_pass {
            self.segments_end = active + 1;
        }

        // The pass continues after its last file. `u64::MAX` skips the segments, and `None` skips the manifests.
        let (next_segment, manifests_above, last_chunk) = match self.last {
            None => (0, Some(Height::ZERO), None),
            Some(CheckTarget::Segment(segment)) => (segment + 1, Some(Height::ZERO), None),
            Some(CheckTarget::Manifest(height)) => (u64::MAX, Some(height), None),
            Some(CheckTarget::Chunk(chunk)) => (u64::MAX, None, Some(chunk)),
        };
        let segment = next_segment.max(log.full_segments().start);
        if segment < self.segments_end {
            // The partly read segment may have been compacted in the meantime.
            let progress = progress.filter(|check| check.segment() == segment);
            let durable_end = if segment == active { Some(durable_end) } else { None };
            return Some(Check::Segment { segment, durable_end, progress });
        }
        // Checking a manifest can rewrite it, which must not undo its removal by a sweep.
        if let Some(height) = manifests_above
            && snapshots.is_clean()
            && let Some((file, snapshot)) = snapshots.catalog().snapshot_above(height)
        {
            return Some(Check::Manifest { file, snapshot: snapshot.clone() });
        }
        snapshots.catalog().next_in_round(self.chunks_origin, last_chunk).map(Check::Chunk)
    }

    /// Handles the result of a check. Returns confirmed damage to a snapshot, for the snapshot component to record.
    #[must_use]
    pub fn on_checked(
        &mut self,
        now: Moment,
        target: CheckTarget,
        result: Result<Checked, CheckFailure>,
        log: &Log<impl Disk>,
        snapshots: &Snapshots,
        out: &mut OutputBuffer,
    ) -> Option<SnapshotError> {
        let failure = match result {
            Ok(checked) => {
                self.on_check_passed(now, target, checked, out);
                return None;
            }
            Err(failure) => failure,
        };
        // The check also fails if the file was removed in the meantime.
        let is_needed = match target {
            CheckTarget::Segment(segment) => segment >= log.full_segments().start,
            CheckTarget::Manifest(height) => snapshots.catalog().has_height(height),
            CheckTarget::Chunk(chunk) => snapshots.catalog().has_intact_chunk(chunk),
        };
        let is_first_failure = self.suspect != Some(target);
        if is_needed && is_first_failure {
            // The pass does not advance, so the next check reads the same file again.
            self.suspect = Some(target);
            self.next_at = Some(now.plus(RECHECK_DELAY));
            return None;
        }

        self.last = Some(target);
        self.next_at = Some(now);
        if !is_needed {
            return None;
        }
        self.request_snapshots(now);
        match failure {
            CheckFailure::Segment(segment, why) => {
                self.record_damaged_segment(segment, why, out);
                // Each pass does this, because known damage hides any that has followed it.
                self.to_examine.insert(segment);
                None
            }
            CheckFailure::Snapshot(error) => {
                self.counters.damaged += 1;
                Some(error)
            }
        }
    }

    /// Takes a damaged segment whose blocks must each be read, to find the lost ones.
    #[inline]
    pub fn take_segment_to_examine(&mut self) -> Option<u64> {
        self.to_examine.pop_first()
    }

    fn on_check_passed(&mut self, now: Moment, target: CheckTarget, checked: Checked, out: &mut OutputBuffer) {
        let pause = checked.bytes * 1_000_000 / BYTES_PER_SECOND;
        self.next_at = Some(now.plus(pause));
        self.progress = checked.progress;
        let is_file_finished = self.progress.is_none();
        if is_file_finished {
            out.report_damage(checked.repaired);
            self.last = Some(target);
            self.suspect = None;
            self.counters.checked += 1;
        }
    }

    /// Records that a block could not be read. Returns true once the failure has lasted long enough to count as damage.
    #[must_use]
    pub fn on_unreadable_block(
        &mut self,
        now: Moment,
        height: Height,
        error: &ReadError,
        log: &Log<impl Disk>,
        out: &mut OutputBuffer,
    ) -> bool {
        if !error.may_be_damage() {
            return false;
        }
        let since = *self.unreadable_blocks.entry(height).or_insert(now);
        // The whole device may be failing temporarily.
        let is_device_error = matches!(error, ReadError::Wal(lockstep_wal::ReadError::Io(_)));
        let timeout = if is_device_error { OUTAGE_TIMEOUT } else { RECHECK_DELAY };
        if now.since(since) < timeout {
            return false;
        }
        let segment = log.segment_of(height).expect("a block that was read from the disk has a segment");
        self.record_damaged_segment(segment, error.to_string(), out);
        self.request_snapshots(now);
        true
    }

    /// Clears an earlier read failure of this block.
    pub fn on_block_read(&mut self, height: Height) {
        self.unreadable_blocks.remove(&height);
    }

    /// Clears the read failures of all blocks up to `base`.
    pub fn on_log_compacted(&mut self, base: Height) {
        self.unreadable_blocks = self.unreadable_blocks.split_off(&base.next());
    }

    /// Records a damaged segment, and reports it if it is new.
    fn record_damaged_segment(&mut self, segment: u64, why: String, out: &mut OutputBuffer) {
        let damage = Damage::new(segment_file(segment), &why);
        if self.damaged_segments.insert(segment, why).is_none() {
            self.counters.damaged += 1;
            self.to_examine.insert(segment);
            out.report_damage([damage]);
        }
    }

    /// Starts a period in which known damage causes requests for new snapshots.
    pub fn request_snapshots(&mut self, now: Moment) {
        self.request_until = now.plus(REQUEST_PERIOD);
    }

    /// Returns whether to request snapshots to replace damaged files.
    pub fn wants_snapshots(&self, now: Moment, log: &Log<impl Disk>, snapshots: &Snapshots) -> bool {
        now < self.request_until && (self.first_damaged_segment(log).is_some() || snapshots.has_lasting_damage())
    }

    /// Describes the first damaged segment that is still part of the log.
    pub fn describe_log_damage(&self, log: &Log<impl Disk>) -> Option<String> {
        let (segment, why) = self.first_damaged_segment(log)?;
        Some(format!(
            "{} is corrupt on the disk, {why}; the replica needs its peers' copies of any lost blocks until a \
             snapshot replaces it",
            segment_file(*segment)
        ))
    }

    fn first_damaged_segment(&self, log: &Log<impl Disk>) -> Option<(&u64, &String)> {
        self.damaged_segments.range(log.full_segments().start..).next()
    }
}
