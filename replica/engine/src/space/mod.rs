//! Keeps the state and the log within the memory and the disks of the voters (`docs/internals/protocol.md#quota`).
//!
//! The host measures its [`Resources`] several times a second. From each measurement the replica derives a
//! [`SpaceReport`] and sends it to its peers. The leader acts on the voters' reports:
//!
//! - It logs the smallest capacity as the automatic quota, once the state approaches it.
//! - It enforces that quota itself while a member may not support quotas.
//! - It requests a snapshot when that would free space on a tight disk.
//! - It holds writes back while a disk has no space for them, and refuses them if that lasts.
//! - It continues without a voter whose disk stays full while a quorum has ample space.
//!
//! The leader reacts to the fullest voter in stages. A *tight* disk drops its older snapshot and asks for a new one,
//! which may use the reserve. While no write fits, the leader holds requests back. If that lasts, the disk is *low*:
//! the leader admits only requests that may free space, and every call that grows the state fails with `disk_full`.
//! Once half of the reserve is used, the disk is *critical*, and even refusals stay out of the log. If another program
//! has taken the reserve, the deletes pile up in memory until the replica is *exhausted*. The leader then refuses them
//! too, because reads would wait for blocks that no replica can apply.
//!
//! Without measurements the component does nothing. In the Byzantine model nobody may act on a peer's report, so each
//! member signs its own capacity into the log instead, and votes only for blocks that fit on its own disk.
//!
//! The first full disk stops writes only if the others are nearly full too. A replica that the others overran would
//! have no space for the snapshot that frees its log, so deletes could not cure it. A disk that alone is full is a
//! fault of one replica, which the service must tolerate.
//!
//! | Module | Contents |
//! |---|---|
//! | `capacity` | The capacity of one replica, and the automatic quota |
//! | `disk` | The division of the local disk's free space |
//! | `recent` | The blocks that a report does not reflect yet |
//! | `screen` | The commands that may use the reserve |
//! | `turnover` | The pace of the writes during a snapshot |
//! | `unlogged` | The quota of a service whose feature level cannot be raised |

mod capacity;
mod disk;
mod recent;
mod screen;
mod turnover;
mod unlogged;

use std::collections::{BTreeMap, BTreeSet};

use lockstep_bft::LogSpace;
use lockstep_consensus::Moment;
use lockstep_types::{Capacity, FeatureLevel, Height, Slot};

pub use capacity::ReplicaCapacity;
pub use disk::DiskLevel;
pub(crate) use disk::Storage;
use disk::{Assessment, DiskBudget};
use recent::RecentBlocks;
pub(crate) use screen::{FrameScreen, Screened, screen};
pub(crate) use turnover::{Phase, Written};
use unlogged::UnloggedQuota;

use crate::consensus::{ConsensusView, CrashConsensus};
use crate::execution::Summary;

/// Microseconds for which a report on a disk counts. A replica that is down does not hold up the others.
const REPORT_LIFETIME: u64 = 2_000_000;
/// The space that a block may need in the log beyond its body, because a batch is padded to whole disk blocks.
const BLOCK_OVERHEAD: u64 = 4096;
/// The segments of writable space that show a disk to be in a different situation than a full one. Equal volumes differ
/// by less once snapshots have freed what they can.
const AMPLE_SEGMENTS: u64 = 2;
/// The inodes that ordinary writes leave free.
const RESERVE_INODES: u64 = 16;

/// A measurement of the host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// The memory that the process may use, if it is known.
    pub memory_bytes: Option<u64>,
    /// The size of the volume, or 0 if it is not known.
    pub disk_total_bytes: u64,
    /// The free space of the volume, or `u64::MAX` if it is not known.
    pub disk_free_bytes: u64,
    /// The segment that the log's writer is using.
    pub active_segment: u64,
    /// The number of allocated segments that the writer has not used yet.
    pub spare_segments: u64,
    /// The number of further files that the volume can hold, if it has a limit.
    pub free_inodes: Option<u64>,
}

impl Resources {
    /// Returns true if the volume has only the inodes left that the log and a small snapshot need. It counts as full.
    pub fn lacks_inodes(&self) -> bool {
        self.free_inodes.is_some_and(|free| free < RESERVE_INODES)
    }
}

/// A replica's report on its memory and its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceReport {
    /// What the replica can hold.
    pub capacity: ReplicaCapacity,
    /// The last block in the replica's log.
    pub head: Height,
    /// The bytes by which ordinary writes may extend the log above `head`.
    pub writable_bytes: u64,
    /// How much of the disk's reserve is in use.
    pub level: DiskLevel,
    /// Set to the applied height if a new snapshot would free space that the replica needs.
    pub wants_snapshot: Option<Height>,
}

impl SpaceReport {
    /// Returns the capacity that a member of a Byzantine service should sign, given the one that it has signed before.
    pub(crate) fn to_signed(self, signed: Option<Capacity>, state: &Summary) -> Capacity {
        self.capacity.for_state(state).to_log(signed, 0, true, self.level > DiskLevel::Normal)
    }
}

/// The size of the state against its quota, and the space on this replica's volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The quota, whether it is logged already or will be in time. `None` before the first measurement.
    pub quota_bytes: Option<u64>,
    /// True if the quota is in the replicated state.
    pub is_quota_logged: bool,
    /// False if an administrator has set the quota.
    pub quota_automatic: bool,
    /// The largest state that this replica can hold safely.
    pub capacity_bytes: Option<u64>,
    /// The last measurement.
    pub resources: Option<Resources>,
    /// True if this replica's disk has only its reserve left.
    pub disk_low: bool,
    /// True if this replica can take no further write, not even a delete.
    pub disk_exhausted: bool,
}

/// What the leader does with client writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// It proposes them.
    Open,
    /// It keeps them queued, because space is about to be freed.
    Hold,
    /// It proposes only those that may free space.
    Refuse(Refusals),
}

/// The way in which the leader can refuse a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusals {
    /// A refusal may go through the log.
    Logged,
    /// A refusal must take no space.
    Unlogged,
    /// The same, and it also applies to the requests that may free space.
    All,
    /// A member does not know the commands and the failure code of a refusal.
    Unsupported,
}

/// The leader's decisions for its next block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub admission: Admission,
    /// A capacity that differs from the logged one.
    pub capacity: Option<Capacity>,
    /// Whether a voter waits for a snapshot.
    pub snapshot: bool,
    /// Whether the state cannot grow much further without [`FeatureLevel::LARGE_STATES`].
    pub needs_large_states: bool,
}

/// The space component.
#[derive(Debug)]
pub(crate) struct Space {
    segment_bytes: u64,
    budget: DiskBudget,
    /// The last measurement and the resulting report.
    own: Option<(Resources, SpaceReport)>,
    is_disk_full: bool,
    /// The last report of each voter, with the time of its arrival.
    reports: BTreeMap<Slot, (Moment, SpaceReport)>,
    /// The voters whose full disks do not limit the service's writes.
    left_behind: BTreeSet<Slot>,
    recent: RecentBlocks,
    unlogged: UnloggedQuota,
    /// The last capacity that this replica proposed, with the height of its block.
    proposed: Option<(Height, Capacity)>,
    /// The height of the last snapshot command that this replica proposed for a report.
    snapshot_height: Height,
    /// Whether a report has arrived since the last plan.
    has_events: bool,
    held_since: Option<Moment>,
}

impl Space {
    pub fn new(segment_bytes: u64, state: &Summary) -> Self {
        Space {
            segment_bytes,
            budget: DiskBudget::new(segment_bytes, state.stats.snapshot_bytes),
            own: None,
            is_disk_full: false,
            reports: BTreeMap::new(),
            left_behind: BTreeSet::new(),
            recent: RecentBlocks::default(),
            unlogged: UnloggedQuota::default(),
            proposed: None,
            snapshot_height: Height::ZERO,
            has_events: false,
            held_since: None,
        }
    }

    /// Handles a measurement. Returns the report for the peers, whether the disk is tight, and the space for frames.
    pub fn on_measured(
        &mut self,
        now: Moment,
        resources: Resources,
        storage: &Storage,
        state: &Summary,
        is_halted: bool,
        consensus: &impl ConsensusView,
    ) -> (SpaceReport, bool, LogSpace) {
        let Assessment { writable_bytes, level, is_tight, is_full, wants_snapshot, for_frames } =
            self.budget.assess(now, &resources, storage);
        let report = SpaceReport {
            capacity: ReplicaCapacity::of(&resources, self.segment_bytes, state.has_large_writes),
            head: consensus.chain().head().height,
            writable_bytes,
            level,
            // A halted replica takes no snapshots.
            wants_snapshot: (wants_snapshot && !is_halted).then_some(state.applied),
        };
        self.own = Some((resources, report));
        self.is_disk_full = is_full;
        self.recent.expire(now, REPORT_LIFETIME);
        self.reports.retain(|slot, _| consensus.is_voter(*slot));
        self.left_behind.retain(|slot| consensus.is_voter(*slot));
        self.record(now, consensus.me(), report, consensus);
        (report, is_tight, LogSpace { wants_snapshot: report.wants_snapshot.is_some(), ..for_frames })
    }

    /// Takes a peer's word for its space.
    pub fn on_report(&mut self, now: Moment, from: Slot, report: SpaceReport, consensus: &CrashConsensus) {
        self.record(now, from, report, consensus);
    }

    fn record(&mut self, now: Moment, from: Slot, report: SpaceReport, consensus: &impl ConsensusView) {
        if !consensus.is_voter(from) {
            return;
        }
        self.reports.insert(from, (now, report));
        self.has_events = true;
        // The decision stands until the disk recovers, because the space on the other disks varies between snapshots.
        if report.level == DiskLevel::Normal {
            self.left_behind.remove(&from);
        } else if self.quorum_has_ample_space(now, consensus) {
            self.left_behind.insert(from);
        }
    }

    fn fresh_reports(&self, now: Moment) -> impl Iterator<Item = (Slot, &SpaceReport)> {
        let fresh = self.reports.iter().filter(move |(_, (at, _))| now.since(*at) <= REPORT_LIFETIME);
        fresh.map(|(slot, (_, report))| (*slot, report))
    }

    fn quorum_has_ample_space(&self, now: Moment, consensus: &impl ConsensusView) -> bool {
        let ample_bytes = AMPLE_SEGMENTS * self.segment_bytes;
        let ample = self.fresh_reports(now).filter(|(_, report)| report.writable_bytes >= ample_bytes);
        consensus.is_quorum(&ample.map(|(slot, _)| slot).collect())
    }

    /// Returns whether the voters that are up form a quorum without those that are left behind.
    fn others_are_a_quorum(&self, now: Moment, consensus: &impl ConsensusView) -> bool {
        let others = self.fresh_reports(now).map(|(slot, _)| slot).filter(|slot| !self.left_behind.contains(slot));
        consensus.is_quorum(&others.collect())
    }

    pub fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Returns the size of the volume without the segments that the log always needs.
    pub fn unreserved_disk_bytes(&self, resources: &Resources) -> u64 {
        match resources.disk_total_bytes {
            0 => u64::MAX,
            total => total.saturating_sub(capacity::LOG_SEGMENTS * self.segment_bytes),
        }
    }

    /// Returns whether this replica's disk holds up the writes, so that nothing optional should take space.
    #[inline]
    pub fn is_disk_full(&self) -> bool {
        self.is_disk_full
    }

    /// Returns whether a new snapshot would free space that this replica needs.
    pub fn wants_snapshot(&self) -> bool {
        self.own.is_some_and(|(_, report)| report.wants_snapshot.is_some())
    }

    /// Returns the last measurement, if its report does not say that the replica is exhausted.
    pub fn measurement_before_exhaustion(&self) -> Option<Resources> {
        let (resources, report) = self.own?;
        if report.level == DiskLevel::Exhausted { None } else { Some(resources) }
    }

    /// Returns whether the leader should make a plan even if it has nothing else to propose.
    pub fn has_events(&self) -> bool {
        self.has_events
    }

    /// Returns the time since which every plan has held the writes back.
    pub fn held_since(&self) -> Option<Moment> {
        self.held_since
    }

    /// Decides on the leader's next block. `queued_bytes` is the size of the commands that it could contain.
    pub fn plan(
        &mut self,
        now: Moment,
        state: &Summary,
        queued_bytes: u64,
        supports_quotas: impl Fn() -> bool,
        supports_large_states: impl Fn(Slot) -> bool,
        consensus: &impl ConsensusView,
    ) -> Plan {
        self.has_events = false;

        // The fullest disk decides, among those of the voters that the service waits for.
        let mut level = DiskLevel::Normal;
        let mut has_space = true;
        let mut snapshot = false;
        let may_leave_behind = !self.left_behind.is_empty() && self.others_are_a_quorum(now, consensus);
        for (voter, report) in self.fresh_reports(now) {
            // A wish from before the last snapshot command is about to be met by that command.
            snapshot |= report.wants_snapshot.is_some_and(|applied| applied >= self.snapshot_height);
            let is_left_behind = may_leave_behind && self.left_behind.contains(&voter);
            if !is_left_behind {
                level = level.max(report.level);
                has_space &= report.writable_bytes > self.recent.bytes_above(report.head);
            }
        }

        let unlogged = self.unlogged_admission(state, &supports_quotas, consensus);
        let admission = match level {
            DiskLevel::Normal if has_space => unlogged.unwrap_or(Admission::Open),
            DiskLevel::Normal => Admission::Hold,
            _ if !supports_quotas() => Admission::Refuse(Refusals::Unsupported),
            DiskLevel::Low => Admission::Refuse(Refusals::Logged),
            DiskLevel::Critical => Admission::Refuse(Refusals::Unlogged),
            DiskLevel::Exhausted => Admission::Refuse(Refusals::All),
        };
        // Nobody can renew a timer in either case, so the service clock stops.
        let is_holding = matches!(admission, Admission::Hold | Admission::Refuse(Refusals::All));
        self.held_since = if is_holding { self.held_since.or(Some(now)) } else { None };

        // Older releases report a smaller table size. Using it would raise the level early, and so prevent a rollback.
        let current = self.reports.iter().filter(|(voter, _)| state.has_large_writes && supports_large_states(**voter));
        let ceiling = current.filter_map(|(_, (_, report))| report.capacity.memory_ceiling(state)).min();
        let disk_low = level > DiskLevel::Normal;
        let changed = self.changed_capacity(state, queued_bytes, ceiling, disk_low, consensus);
        let capacity = if changed.is_some() && supports_quotas() { changed } else { None };
        Plan { admission, capacity, snapshot, needs_large_states: ceiling.is_some() }
    }

    /// Returns whether every voter has the capacity for a snapshot that shares no chunk with the earlier ones.
    pub fn has_capacity_for_copy(&self, state: &Summary, consensus: &impl ConsensusView) -> bool {
        let Some(smallest) = self.smallest() else { return false };
        state.stats.state_bytes <= smallest.state_bytes && self.knows_all(consensus)
    }

    /// Returns the capacity that the log should have, if it needs one and has another or none. `ceiling` limits the
    /// size of the state further.
    fn changed_capacity(
        &self,
        state: &Summary,
        queued_bytes: u64,
        ceiling: Option<u64>,
        disk_low: bool,
        consensus: &impl ConsensusView,
    ) -> Option<Capacity> {
        let mut smallest = self.smallest()?.for_state(state);
        // Logging the first capacity raises the feature level, which rules out a rollback to the previous release.
        let pending_bytes = queued_bytes + self.recent.bytes_above(state.applied);
        let is_needed = state.level >= FeatureLevel::QUOTAS || disk_low || smallest.is_near(state, pending_bytes);
        if !is_needed {
            return None;
        }

        if let Some(ceiling) = ceiling {
            smallest.state_bytes = smallest.state_bytes.min(ceiling);
        }
        let logged = self.logged(state);
        let capacity = smallest.to_log(logged, state.stats.state_bytes, self.knows_all(consensus), disk_low);
        if Some(capacity) == logged { None } else { Some(capacity) }
    }

    /// Returns the decision of the quota that the leader enforces itself, or `None` if it need not enforce one.
    fn unlogged_admission(
        &mut self,
        state: &Summary,
        supports_quotas: impl Fn() -> bool,
        consensus: &impl ConsensusView,
    ) -> Option<Admission> {
        let smallest = self.smallest()?.for_state(state);
        self.unlogged.observe(state, consensus.chain().head().height);
        let admission = self.unlogged.admission(smallest, state, self.recent.bytes_above(state.applied));
        if admission == Admission::Open || supports_quotas() {
            return None;
        }
        Some(admission)
    }

    /// Records the block that followed from a plan.
    pub fn on_proposed(&mut self, now: Moment, height: Height, body_bytes: usize, plan: &Plan) {
        if self.own.is_some() {
            self.recent.expire(now, REPORT_LIFETIME);
            self.recent.push(now, height, body_bytes as u64 + BLOCK_OVERHEAD);
        }
        if let Some(capacity) = plan.capacity {
            self.proposed = Some((height, capacity));
        }
        if plan.snapshot {
            self.snapshot_height = height;
        }
    }

    /// Forgets this replica's proposals, because another leader may replace them.
    pub fn on_not_leader(&mut self) {
        self.proposed = None;
        self.snapshot_height = Height::ZERO;
        self.has_events = false;
        self.held_since = None;
    }

    pub fn usage(&self, state: &Summary, supports_quotas: bool) -> Usage {
        let unlogged = |smallest: ReplicaCapacity| {
            let smallest = smallest.for_state(state);
            if supports_quotas {
                smallest.first_quota_bytes(state.stats.state_bytes)
            } else {
                self.unlogged.bytes(smallest, state)
            }
        };
        Usage {
            quota_bytes: state.quota.bytes().or(self.smallest().map(unlogged)),
            is_quota_logged: state.quota.bytes().is_some(),
            quota_automatic: state.quota.explicit.is_none(),
            capacity_bytes: self.own.map(|(_, report)| report.capacity.for_state(state).state_bytes),
            resources: self.own.map(|(resources, _)| resources),
            disk_low: self.own.is_some_and(|(_, report)| report.level > DiskLevel::Normal),
            disk_exhausted: self.own.is_some_and(|(_, report)| report.level == DiskLevel::Exhausted),
        }
    }

    /// Returns the newest capacity in the log, as far as this replica knows.
    fn logged(&self, state: &Summary) -> Option<Capacity> {
        match self.proposed {
            Some((height, capacity)) if height > state.applied => Some(capacity),
            _ => state.quota.capacity,
        }
    }

    fn smallest(&self) -> Option<ReplicaCapacity> {
        self.reports.values().map(|(_, report)| report.capacity).reduce(ReplicaCapacity::min)
    }

    fn knows_all(&self, consensus: &impl ConsensusView) -> bool {
        consensus.config().voters().keys().all(|voter| self.reports.contains_key(voter))
    }
}
