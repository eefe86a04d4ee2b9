//! What a store holds of one service, and which states can be restored from it.

use futures::{StreamExt, TryStreamExt, stream};
use lockstep_types::{Height, LogTime, ServiceId};

use crate::format::{ARCHIVE, BACKUPS, format_time};
use crate::segment::SegmentName;
use crate::store::CONCURRENCY;
use crate::{Backup, BackupError, Name, Store};

/// The backups and the archive of one service.
#[derive(Debug)]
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
        let folder = &store.folder(service, BACKUPS);
        let names = folder.list().await?.into_iter().filter_map(|entry| entry.name.parse::<Name>().ok());
        let get = |name: Name| async move { folder.get(name.as_str()).await.map(|bytes| (name, bytes)) };
        let mut records = stream::iter(names).map(get).buffered(CONCURRENCY);
        let mut catalog = Catalog { service, backups: Vec::new(), unreadable: Vec::new(), segments: Vec::new() };
        while let Some((name, bytes)) = records.try_next().await? {
            // A prune may have removed the record since the listing.
            let Some(bytes) = bytes else { continue };
            match Backup::decode(service, name.clone(), folder.locate(name.as_str()), bytes) {
                Ok(backup) => catalog.backups.push(backup),
                Err(error) => catalog.unreadable.push((name, error)),
            }
        }
        catalog.backups.sort_by_key(|backup| (backup.height(), backup.time, backup.name.clone()));
        let segments = store.folder(service, ARCHIVE).list().await?;
        catalog.segments = segments.iter().filter_map(|entry| SegmentName::parse(&entry.name)).collect();
        catalog.segments.sort_unstable();
        Ok(catalog)
    }

    /// Reads the catalog of `service`, or those of all services. Services without backups are left out.
    ///
    /// # Errors
    /// The store fails.
    pub async fn read_all(store: &Store, service: Option<ServiceId>) -> Result<Vec<Self>, BackupError> {
        let mut services = match service {
            Some(service) => vec![service],
            None => store.services().await?,
        };
        services.sort_unstable();
        let mut catalogs = Vec::new();
        for service in services {
            catalogs.push(Catalog::read(store, service).await?);
        }
        catalogs.retain(|catalog| !catalog.backups.is_empty() || !catalog.unreadable.is_empty());
        Ok(catalogs)
    }

    /// Returns whether the service has a backup with this name, readable or not.
    pub fn has(&self, name: &Name) -> bool {
        self.backups.iter().any(|it| it.name == *name) || self.unreadable.iter().any(|(it, _)| it == name)
    }

    /// Returns the ranges that can be restored, oldest first. A backup that the archive does not reach or continue is
    /// a range of one state.
    pub fn ranges(&self) -> Vec<Range> {
        let mut ranges: Vec<Range> = Vec::new();
        for backup in &self.backups {
            if let Some(range) = ranges.last_mut().filter(|range| backup.height() <= range.last) {
                range.until = range.until.max(backup.time);
                continue;
            }
            let chain = self.chain(backup.height());
            let last = chain.last().map_or(backup.height(), |segment| segment.last);
            let until = chain.iter().map(|segment| segment.until).fold(backup.time, LogTime::max);
            ranges.push(Range { first: backup.height(), since: backup.time, last, until });
        }
        ranges
    }

    /// Returns the segments that continue from `height` without a gap, including those that add only time.
    pub(crate) fn chain(&self, mut height: Height) -> Vec<SegmentName> {
        let mut chain = Vec::new();
        for segment in &self.segments {
            if (segment.after..=segment.last).contains(&height) {
                height = segment.last;
                chain.push(*segment);
            }
        }
        chain
    }

    /// Returns the last archived height if it lies beyond a gap, so that no backup leads to it.
    pub fn unreachable_height(&self) -> Option<Height> {
        let reached = self.ranges().last().map(|range| range.last);
        self.segments.iter().map(|segment| segment.last).max().filter(|last| Some(*last) > reached)
    }

    /// Plans how to reach `point` from the backup `name`, or else from the newest backup at or before that point.
    ///
    /// # Errors
    /// There is no such backup, its record is unreadable, or the archive does not cover the point.
    pub fn plan(&self, name: Option<&Name>, point: Point) -> Result<Plan, BackupError> {
        let is_selected = |other: &Name| name.is_none_or(|name| name == other);
        let unreadable = self.unreadable.iter().find(|(other, _)| is_selected(other)).map(|(_, error)| error.clone());
        // The unreadable backup may be the newest one, and an older state must not take its place unnoticed.
        if let Some(error) = unreadable.clone().filter(|_| matches!(point, Point::Newest | Point::Backup)) {
            return Err(error);
        }
        let forever = LogTime::from_millis(u64::MAX);
        let limit = match point {
            Point::Newest | Point::Backup => (Height::new(u64::MAX), forever),
            Point::Height(height) => (height, forever),
            Point::Time(time) => (Height::new(u64::MAX), time),
        };
        let uncovered = || unreadable.clone().unwrap_or_else(|| self.uncovered(name, point));
        let is_before = |backup: &&Backup| backup.height() <= limit.0 && backup.time <= limit.1;
        let backup = self.backups.iter().filter(|it| is_selected(&it.name)).rfind(is_before).ok_or_else(uncovered)?;
        let range = self.ranges().into_iter().rfind(|range| range.first <= backup.height()).ok_or_else(uncovered)?;
        let last = match point {
            Point::Backup => backup.height(),
            Point::Height(height) if height > range.last => return Err(uncovered()),
            Point::Time(time) if time > range.until => return Err(uncovered()),
            _ => range.last.min(limit.0),
        };
        let (mut segments, mut reached) = (self.chain(backup.height()), backup.height());
        segments.retain(|segment| reached < last && std::mem::replace(&mut reached, segment.last) < segment.last);
        Ok(Plan { backup: backup.clone(), segments, limit: (last, limit.1) })
    }

    fn uncovered(&self, name: Option<&Name>, point: Point) -> BackupError {
        /// The most ranges that the message lists.
        const SHOWN: usize = 3;
        let (service, from) = (self.service, name.map(|name| format!(" from backup {name}")).unwrap_or_default());
        let (wanted, is_before): (String, &dyn Fn(&Range) -> bool) = match point {
            Point::Height(height) => (format!("height {height}"), &move |range| range.first <= height),
            Point::Time(time) => (format_time(time), &move |range| range.since <= time),
            Point::Newest | Point::Backup => {
                return BackupError::Selection(format!("service {service} has no such backup"));
            }
        };
        let ranges = self.ranges();
        let nearest = ranges.iter().skip(ranges.partition_point(is_before).saturating_sub(SHOWN - 1)).take(SHOWN);
        let describe = |range: &Range| {
            let (since, until) = (format_time(range.since), format_time(range.until));
            format!("heights {} to {} ({since} to {until})", range.first, range.last)
        };
        BackupError::Selection(format!(
            "service {service} cannot be restored{from} to {wanted}; the nearest ranges that the store covers are {}",
            nearest.map(describe).collect::<Vec<_>>().join(", ")
        ))
    }
}
