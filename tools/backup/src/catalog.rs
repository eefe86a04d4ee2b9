//! What a store holds of one service, and which states can be restored from it.
//!
//! A state can be restored if a backup lies at or below it, and segments cover every block in between:
//!
//! ```text
//! backups    10        25                  70
//! segments   11..=20   21..=40   51..=60   71..=90
//!
//! ranges     10..=40                       70..=90
//! gaps                      41..=69
//! ```
//!
//! The plan for height 30 loads the backup at 25, and executes the blocks 26 to 30 of the second segment. The third
//! segment restores nothing, because no backup leads to it.

use futures::{StreamExt, TryStreamExt, stream};
use lockstep_types::{BlockRef, Digest, Height, LogTime, ServiceId};

use crate::format::{ARCHIVE, BACKUPS, DAMAGED, format_time};
use crate::head::Head;
use crate::segment::SegmentName;
use crate::store::CONCURRENCY;
use crate::upload::Inventory;
use crate::{Backup, BackupError, Name, Store};

/// The backups and the archive of one service.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Catalog {
    /// The id of the service.
    pub service: ServiceId,
    /// The backups, oldest first.
    pub backups: Vec<Backup>,
    /// The records that are corrupt or have a newer format.
    pub unreadable: Vec<(Name, BackupError)>,
    /// The segments, in order.
    pub(crate) segments: Vec<SegmentName>,
    /// The segments that an earlier read found corrupt.
    pub(crate) marked: Vec<SegmentName>,
    pub(crate) heads: Vec<Head>,
    /// The height of the newest backup, if its record is missing or unreadable.
    lost_backup: Option<Height>,
    /// The greatest height that any object names. It stays if damaged objects are left out.
    pub(crate) newest: Height,
}

/// Blocks that the archive lacks, although it has later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// The first height that cannot be restored.
    pub first: Height,
    /// The last one.
    pub last: Height,
}

/// A part of a service's history in which every state can be restored. It starts with a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Range {
    /// The height of the first state.
    pub first: Height,
    /// The time of the first state.
    pub since: LogTime,
    /// The height of the last state.
    pub last: Height,
    /// The time until which the last state is known to have been current.
    pub until: LogTime,
}

/// The state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Point {
    /// The newest state in the store.
    Newest,
    /// The state of a backup, without archived blocks.
    Backup,
    /// The state after this block.
    Height(Height),
    /// The state at this time.
    Time(LogTime),
}

/// A backup, and the archived blocks to execute after it.
#[derive(Clone, Debug)]
pub struct Plan {
    pub(crate) backup: Backup,
    pub(crate) segments: Vec<SegmentName>,
    /// No block above this height or after this time is executed.
    pub(crate) limit: (Height, LogTime),
    /// The last block and the execution digest of each later backup. The replay must arrive at the same ones.
    pub(crate) checkpoints: Vec<(BlockRef, Digest)>,
    /// See [`Catalog::marked`].
    pub(crate) marked: Vec<SegmentName>,
}

impl Plan {
    /// Returns the backup from which the plan starts.
    pub fn backup(&self) -> &Backup {
        &self.backup
    }
}

impl Catalog {
    /// Reads the records and lists the archive of a service.
    ///
    /// # Errors
    /// The store fails. A record that cannot be decoded is listed in [`Catalog::unreadable`].
    pub async fn read(store: &Store, service: ServiceId) -> Result<Self, BackupError> {
        // A head is written after its object. In this order, a concurrent write cannot look like a lost object.
        let heads = Head::list(store, service).await?;

        let folder = &store.folder(service, BACKUPS);
        let names = folder.list().await?.into_iter().filter_map(|entry| entry.name.parse::<Name>().ok());
        let get = |name: Name| async move { folder.get(name.as_str()).await.map(|bytes| (name, bytes)) };
        let mut records = stream::iter(names).map(get).buffered(CONCURRENCY);
        let mut backups = Vec::new();
        let mut unreadable = Vec::new();
        while let Some((name, bytes)) = records.try_next().await? {
            // A prune may have removed the record since the listing.
            let Some(bytes) = bytes else { continue };
            match Backup::decode(service, name.clone(), folder.locate(name.as_str()), bytes) {
                Ok(backup) => backups.push(backup),
                Err(error) => unreadable.push((name, error)),
            }
        }
        backups.sort_by_key(|backup| (backup.height(), backup.time, backup.name.clone()));

        let segments = SegmentName::list(&store.folder(service, ARCHIVE)).await?;
        let marked = SegmentName::list(&store.folder(service, DAMAGED)).await?;

        let newest_backup = backups.last().map(Backup::height);
        let newest_backup_head = heads.iter().filter(|head| head.folder == BACKUPS).map(|head| head.height).max();
        let lost_backup = if newest_backup_head > newest_backup { newest_backup_head } else { None };
        let segment_ends = segments.iter().map(|segment| segment.last);
        let head_heights = heads.iter().map(|head| head.height);
        let newest = segment_ends.chain(head_heights).chain(newest_backup).max().unwrap_or_default();
        Ok(Catalog { service, backups, unreadable, segments, marked, heads, lost_backup, newest })
    }

    /// Leaves out the backups and the segments that are known to be damaged. It reads no contents.
    ///
    /// # Errors
    /// The store fails.
    pub async fn intact(self, store: &Store) -> Result<Self, BackupError> {
        let inventory = Inventory::read(store, self.service).await?;
        Ok(self.without_damage(&inventory))
    }

    pub(crate) fn without_damage(mut self, inventory: &Inventory) -> Self {
        self.backups.retain(|backup| inventory.has_all(backup));
        self.segments.retain(|segment| !self.marked.contains(segment));
        self
    }

    /// Reads the catalog of `service`, or those of all services. One that has lost its backups is included, so that no
    /// other service is taken for it.
    ///
    /// # Errors
    /// The store fails.
    pub async fn read_all(store: &Store, service: Option<ServiceId>) -> Result<Vec<Self>, BackupError> {
        let services = match service {
            Some(service) => vec![service],
            None => store.services().await?,
        };
        Catalog::read_each(store, services).await
    }

    /// Like [`Catalog::read_all`], for services that the caller has listed.
    pub(crate) async fn read_each(store: &Store, mut services: Vec<ServiceId>) -> Result<Vec<Self>, BackupError> {
        services.sort_unstable();
        let mut catalogs = Vec::new();
        for service in services {
            catalogs.push(Catalog::read(store, service).await?);
        }
        catalogs.retain(|catalog| catalog.newest > Height::ZERO || !catalog.unreadable.is_empty());
        Ok(catalogs)
    }

    /// Returns whether the service has a backup with this name, readable or not.
    pub fn has(&self, name: &Name) -> bool {
        self.backups.iter().any(|backup| backup.name == *name) || self.unreadable.iter().any(|(other, _)| other == name)
    }

    /// Returns the ranges that can be restored, oldest first. A backup that the archive does not reach or continue is
    /// a range of one state.
    pub fn ranges(&self) -> Vec<Range> {
        let mut ranges: Vec<Range> = Vec::new();
        for backup in &self.backups {
            // A backup within the previous range adds no state, but it may show that the last one lasted longer.
            if let Some(range) = ranges.last_mut()
                && backup.height() <= range.last
            {
                range.until = range.until.max(backup.time);
                continue;
            }
            let segments = self.segments_from(backup.height());
            let last = segments.last().map_or(backup.height(), |segment| segment.last);
            let until = segments.iter().map(|segment| segment.until).fold(backup.time, LogTime::max);
            ranges.push(Range { first: backup.height(), since: backup.time, last, until });
        }
        ranges
    }

    /// Returns the segments that continue from `height` without a gap, including those that add only time.
    pub(crate) fn segments_from(&self, mut height: Height) -> Vec<SegmentName> {
        let mut continuing = Vec::new();
        for segment in &self.segments {
            if (segment.after..=segment.last).contains(&height) {
                height = segment.last;
                continuing.push(*segment);
            }
        }
        continuing
    }

    /// Returns the last height that was archived, even if its segment is missing.
    pub fn archived_height(&self) -> Option<Height> {
        let recorded = self.heads.iter().filter(|head| head.folder == ARCHIVE).map(|head| head.height);
        self.segments.iter().map(|segment| segment.last).chain(recorded).max()
    }

    /// Returns the time until which the archive is current. Only segments to which a backup leads count.
    pub fn archived_until(&self) -> Option<LogTime> {
        self.ranges().iter().flat_map(|range| self.segments_from(range.first)).map(|segment| segment.until).max()
    }

    /// Returns the heights that cannot be restored, from the start of the archive to its end or to a lost backup.
    pub fn gaps(&self) -> Vec<Gap> {
        let segment_bounds = self.segments.iter().chain(&self.marked).flat_map(|segment| [segment.after, segment.last]);
        let heights = segment_bounds.chain(self.archived_height()).chain(self.lost_backup);
        let (Some(start), Some(end)) = (heights.clone().min(), heights.max()) else {
            return Vec::new();
        };
        let ranges = self.ranges();
        if ranges.is_empty() {
            return vec![Gap { first: start, last: end }];
        }

        let mut gaps = Vec::new();
        for (index, range) in ranges.iter().enumerate() {
            let first = range.last.next();
            let last = match ranges.get(index + 1) {
                Some(next_range) => next_range.first.prev(),
                None => end,
            };
            // The space between two backups is no gap if it lies before the archive's start or after its end.
            let overlaps_archive = first <= end && last >= start;
            if first <= last && overlaps_archive {
                gaps.push(Gap { first, last });
            }
        }
        gaps
    }

    /// Plans how to reach `point` from the backup `name`, or else from the newest backup at or before that point.
    ///
    /// # Errors
    /// There is no such backup, or its record is unreadable. The error is [`BackupError::Incomplete`] if the store
    /// leads only to an earlier state.
    pub fn plan(&self, name: Option<&Name>, point: Point) -> Result<Plan, BackupError> {
        match self.nearest(name, point)? {
            (plan, None) => Ok(plan),
            (plan, Some(cause)) => Err(BackupError::Incomplete { cause, reachable: plan.limit.0 }),
        }
    }

    /// Plans how to get as close to `point` as possible without passing it. Also returns why that falls short.
    pub(crate) fn nearest(&self, name: Option<&Name>, point: Point) -> Result<(Plan, Option<String>), BackupError> {
        let is_selected = |other: &Name| name.is_none_or(|name| name == other);
        let unreadable = self.unreadable.iter().find(|(other, _)| is_selected(other)).map(|(_, error)| error.clone());
        let forever = LogTime::from_millis(u64::MAX);
        let (height_max, time_max) = match point {
            Point::Newest | Point::Backup => (Height::new(u64::MAX), forever),
            Point::Height(height) => (height, forever),
            Point::Time(time) => (Height::new(u64::MAX), time),
        };

        // Choose the backup. If none fits, an unreadable record may be the reason, so its error takes precedence.
        let uncovered = || unreadable.clone().unwrap_or_else(|| self.uncovered(name, point));
        let is_within_limit = |backup: &&Backup| backup.height() <= height_max && backup.time <= time_max;
        let mut selected = self.backups.iter().filter(|backup| is_selected(&backup.name));
        let backup = selected.rfind(is_within_limit).ok_or_else(uncovered)?;
        let range = self.ranges().into_iter().rfind(|range| range.first <= backup.height()).ok_or_else(uncovered)?;

        // Find out whether the backup's range falls short of the point.
        let end = if name.is_some() { self.archived_height().unwrap_or_default() } else { self.newest };
        let missing = match (point, &unreadable) {
            (Point::Height(height), _) if height > range.last => Some(uncovered().to_string()),
            (Point::Time(time), _) if time > range.until => Some(uncovered().to_string()),
            (Point::Newest | Point::Backup, Some(error)) => Some(format!("{error}; it may be the newest backup")),
            (Point::Backup, None) if name.is_none() => self
                .lost_backup
                .map(|height| format!("the record of the newest backup, at height {height}, is missing")),
            (Point::Newest, None) if end > range.last => Some(format!(
                "the store has reached height {end}, but a gap lies between that and height {} ({})",
                range.last,
                format_time(range.until)
            )),
            _ => None,
        };

        // Keep only the segments that add blocks on the way to the last height.
        let last = if point == Point::Backup { backup.height() } else { range.last.min(height_max) };
        let mut segments = Vec::new();
        let mut reached = backup.height();
        for segment in self.segments_from(backup.height()) {
            if reached >= last {
                break;
            }
            if segment.last > reached {
                segments.push(segment);
                reached = segment.last;
            }
        }

        let is_passed = |later: &&Backup| (backup.height().next()..=last).contains(&later.height());
        let passed_backups = self.backups.iter().filter(is_passed);
        let checkpoints = passed_backups.map(|later| (later.manifest.block, later.manifest.digest)).collect();
        let marked = self.marked.clone();
        Ok((Plan { backup: backup.clone(), segments, limit: (last, time_max), checkpoints, marked }, missing))
    }

    /// Returns the error for a point that the store does not cover. It lists the ranges around that point.
    fn uncovered(&self, name: Option<&Name>, point: Point) -> BackupError {
        /// The most ranges that the message lists.
        const SHOWN: usize = 3;
        let service = self.service;
        let from = name.map(|name| format!(" from backup {name}")).unwrap_or_default();
        let (wanted, is_before): (String, &dyn Fn(&Range) -> bool) = match point {
            _ if self.backups.is_empty() => {
                return BackupError::Selection(format!("service {service} has no usable backup to start from"));
            }
            Point::Height(height) => (format!("height {height}"), &move |range| range.first <= height),
            Point::Time(time) => (format_time(time), &move |range| range.since <= time),
            Point::Newest | Point::Backup => {
                return BackupError::Selection(format!("service {service} has no such backup"));
            }
        };
        let ranges = self.ranges();
        let first_later = ranges.partition_point(is_before);
        let nearest = ranges.iter().skip(first_later.saturating_sub(SHOWN - 1)).take(SHOWN);
        let describe = |range: &Range| {
            let since = format_time(range.since);
            let until = format_time(range.until);
            format!("heights {} to {} ({since} to {until})", range.first, range.last)
        };
        BackupError::Selection(format!(
            "service {service} cannot be restored{from} to {wanted}; the nearest ranges that the store covers are {}",
            nearest.map(describe).collect::<Vec<_>>().join(", ")
        ))
    }
}
