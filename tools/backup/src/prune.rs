//! Removes backups of one service, and the chunks and archived blocks that no other backup needs.
//!
//! Records are deleted before chunks, so a prune that dies leaves only unused objects, which the next one removes.
//! `lease` explains how a prune coexists with running backups.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use lockstep_types::{Digest, LogTime, ServiceId};

use crate::format::{self, ARCHIVE, BACKUPS, CHUNKS, DAMAGED, HEADS, LEASES};
use crate::head::Head;
use crate::lease::{self, Lease, Others};
use crate::record::ARCHIVER_PREFIX;
use crate::segment::SegmentName;
use crate::store::CONCURRENCY;
use crate::upload::Inventory;
use crate::{Backup, BackupError, Catalog, Name, Range, Store};

/// The age at which the temporary file of a put counts as abandoned.
const PARTIAL_AGE: Duration = Duration::from_secs(3600);

/// Which backups to keep. A backup stays if either rule keeps it. Without a rule, all stay.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Retention {
    /// Keep this many of the newest intact backups.
    pub keep: Option<u64>,
    /// Keep the backups that are at most this old, and the one from which the archive leads into that time.
    pub keep_for: Option<Duration>,
    /// Count only the backups whose names start with this, and remove only those. The archiver's own backups go too,
    /// if they are older than a matching one that stays.
    pub name_prefix: String,
}

/// Which backups to remove.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Removal {
    /// Those that the rules do not keep.
    Expired(Retention),
    /// Exactly these.
    Named {
        /// The names, all of which must exist. Their records may be unreadable.
        names: Vec<Name>,
        /// Remove them even if no backup is then left that leads to the end of the archive, or none at all.
        force: bool,
    },
}

/// What a prune has removed.
#[derive(Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pruned {
    /// The names of the backups, newest first.
    pub backups: Vec<Name>,
    /// The number of chunks.
    pub chunks: usize,
    /// The number of archive segments.
    pub segments: usize,
    /// What can still be restored.
    pub ranges: Vec<Range>,
    /// Whether the bucket has only hidden the objects, and keeps them as old versions. A [`preview`] cannot tell.
    pub versions_kept: bool,
}

impl Retention {
    /// Returns the time from which on `keep_for` keeps backups. A restore to the first moments of that window starts
    /// from the last backup before it.
    fn kept_since(&self, intact: &Catalog, now: LogTime) -> Option<LogTime> {
        let window = u64::try_from(self.keep_for?.as_millis()).unwrap_or(u64::MAX);
        let start = LogTime::from_millis(now.as_millis().saturating_sub(window));
        let leads_in = |base: &&Backup| intact.chain(base.height()).iter().any(|segment| segment.until >= start);
        Some(intact.backups.iter().rfind(|it| it.time <= start).filter(leads_in).map_or(start, |base| base.time))
    }

    /// Returns the backups to remove, newest first. The newest backup and the newest intact one always stay.
    fn expired(&self, backups: &[Backup], intact: &Catalog, now: LogTime) -> Vec<Name> {
        let since = self.kept_since(intact, now);
        let (mut counted, mut has_intact, mut has_successor) = (0, false, false);
        let mut is_kept = |backup: &Backup| {
            let (name, is_intact) = (backup.name.as_str(), intact.has(&backup.name));
            let matches = name.starts_with(&self.name_prefix);
            let is_exempt = !(matches || (has_successor && name.starts_with(ARCHIVER_PREFIX)));
            let is_wanted = match (self.keep, since) {
                (None, None) => true,
                (keep, since) => keep.is_some_and(|it| counted < it) || since.is_some_and(|it| backup.time >= it),
            };
            let is_newest =
                backups.last().is_some_and(|newest| newest.name == backup.name) || (is_intact && !has_intact);
            counted += u64::from(matches && is_intact);
            has_intact |= is_intact;
            has_successor |= matches && is_intact && (is_wanted || is_newest);
            is_exempt || is_wanted || is_newest
        };
        backups.iter().rev().filter(|backup| !is_kept(backup)).map(|backup| backup.name.clone()).collect()
    }
}

impl Removal {
    /// Returns the names of the backups to remove.
    fn select(&self, catalog: &Catalog, intact: &Catalog) -> Result<Vec<Name>, BackupError> {
        let (names, force) = match self {
            Removal::Expired(retention) => return Ok(retention.expired(&catalog.backups, intact, format::now())),
            Removal::Named { names, force } => (names, *force),
        };
        let refuse = |cause: String| Err(BackupError::NotPruned(Box::new(BackupError::Selection(cause))));
        if let Some(unknown) = names.iter().find(|name| !catalog.has(name)) {
            return refuse(format!("service {} has no backup named {unknown}", catalog.service));
        }
        let mut left = intact.clone();
        left.backups.retain(|backup| !names.contains(&backup.name));
        let reach = |catalog: &Catalog| catalog.ranges().last().map(|range| range.last);
        let is_last = left.backups.is_empty() && !intact.backups.is_empty();
        if !force && (is_last || reach(&left) < reach(intact).min(intact.archived_height())) {
            let what =
                if is_last { "no intact backup would be left" } else { "no backup would lead to the archive's end" };
            return refuse(format!("{what}; create another backup first, or pass --force"));
        }
        let all = catalog.backups.iter().rev().map(|it| &it.name).chain(catalog.unreadable.iter().map(|(it, _)| it));
        Ok(all.filter(|name| names.contains(name)).cloned().collect())
    }
}

/// Removes backups of a service. It is safe to run beside backups, archivers and other prunes.
///
/// # Errors
/// The store has nothing of the service, or it fails. If a record that would stay is corrupt or has a newer format,
/// nothing is removed.
pub async fn prune(store: &Store, service: ServiceId, removal: &Removal) -> Result<Pruned, BackupError> {
    require_service(store, service).await?;
    // An empty file needs no block, so a volume that is full can still be pruned.
    let lease = Lease::take(store, service, lease::PRUNE, Bytes::new()).await?;
    let remove = async {
        let (pruned, objects) = find_unused(store, service, removal, lease.others().await?, false).await?;
        for (kind, names) in objects {
            let folder = store.folder(service, kind);
            folder.delete(&names).await?;
            folder.delete_partial(PARTIAL_AGE).await?;
        }
        Ok(pruned)
    };
    let result = lease.guard(remove).await;
    lease.release().await;
    result.map(|pruned| Pruned { versions_kept: store.keeps_versions(), ..pruned })
}

/// Returns what [`prune`] would remove. It writes nothing, so it takes no lease and treats all others as live.
///
/// # Errors
/// As for [`prune`].
pub async fn preview(store: &Store, service: ServiceId, removal: &Removal) -> Result<Pruned, BackupError> {
    require_service(store, service).await?;
    let live = store.folder(service, LEASES).list().await?.into_iter().map(|entry| entry.name).collect();
    Ok(find_unused(store, service, removal, Others { live, expired: Vec::new() }, true).await?.0)
}

async fn require_service(store: &Store, service: ServiceId) -> Result<(), BackupError> {
    match store.services().await?.contains(&service) {
        true => Ok(()),
        false => Err(BackupError::Selection(format!("{} has no backup of service {service}", store.url()))),
    }
}

/// The objects to delete from each folder, in the order of their deletion.
type Unused = [(&'static str, Vec<String>); 6];

async fn find_unused(
    store: &Store,
    service: ServiceId,
    removal: &Removal,
    others: Others,
    is_dry_run: bool,
) -> Result<(Pruned, Unused), BackupError> {
    let running = running_backups(store, service, &others.live).await?;
    let mut catalog = Catalog::read(store, service).await?;
    let inventory = Inventory::read(store, service).await?;
    let backups = removal.select(&catalog, &catalog.clone().without_damage(&inventory))?;
    if let Some((_, error)) = catalog.unreadable.iter().find(|(name, _)| !backups.contains(name)) {
        return Err(BackupError::NotPruned(Box::new(error.clone())));
    }
    let removed: Vec<Backup> = catalog.backups.extract_if(.., |backup| backups.contains(&backup.name)).collect();
    let is_forced = matches!(removal, Removal::Named { force: true, .. });
    if let Some(successor) = catalog.backups.iter().rfind(|backup| !is_forced && inventory.has_all(backup)) {
        check_successor(store, successor, &removed, is_dry_run).await?;
    }

    let needed = || catalog.backups.iter().chain(&running);
    let used: BTreeSet<Digest> = needed().flat_map(|it| &it.manifest.chunks).map(|chunk| chunk.digest).collect();
    let unused = |digest: &Digest| (!used.contains(digest)).then(|| digest.to_hex());
    let chunks: Vec<String> = inventory.sizes.keys().filter_map(unused).collect();
    // An archive without any backup is kept, unless the user forced the removal of the last one.
    let oldest = needed().map(Backup::height).min();
    let obsolete = |it: &SegmentName| oldest.map_or(is_forced, |oldest| it.last < oldest).then(|| it.to_string());
    let segments: Vec<String> = catalog.segments.iter().filter_map(obsolete).collect();
    let marks = inventory.damaged.iter().filter_map(unused).chain(catalog.marked.iter().filter_map(obsolete)).collect();
    // A backup that the user deletes must not look lost. An unreadable one may have had any height.
    let is_deleted = |head: &Head| {
        let is_at_head = |backup: &Backup| backup.height() == head.height;
        let was_at_head = removed.iter().any(is_at_head) || !catalog.unreadable.is_empty();
        head.folder == BACKUPS && was_at_head && !catalog.backups.iter().any(is_at_head)
    };
    let highest = catalog.heads.iter().filter(|head| head.folder == ARCHIVE).map(|head| head.height).max();
    let is_superseded = |head: &Head| head.folder == ARCHIVE && Some(head.height) < highest;
    let is_obsolete = |head: &&Head| {
        is_deleted(head) || is_superseded(head) || oldest.map_or(is_forced, |oldest| head.height < oldest)
    };
    let heads = catalog.heads.iter().filter(is_obsolete).map(Head::to_string).collect();
    let (records, ranges) =
        (backups.iter().map(Name::to_string).collect(), catalog.without_damage(&inventory).ranges());
    let pruned = Pruned { chunks: chunks.len(), segments: segments.len(), backups, ranges, versions_kept: false };
    Ok((
        pruned,
        [
            (HEADS, heads),
            (BACKUPS, records),
            (ARCHIVE, segments),
            (CHUNKS, chunks),
            (DAMAGED, marks),
            (LEASES, others.expired),
        ],
    ))
}

/// Fails if the newest backup that stays has a corrupt chunk which one of the `removed` backups does not need. Only
/// reading shows that. The mark lets the next prune keep another backup, and the next backup repair this one.
async fn check_successor(
    store: &Store,
    successor: &Backup,
    removed: &[Backup],
    is_dry_run: bool,
) -> Result<(), BackupError> {
    let digests = |backup: &Backup| backup.manifest.chunks.iter().map(|chunk| chunk.digest).collect::<BTreeSet<_>>();
    let Some(shared) = removed.iter().map(digests).reduce(|all, next| &all & &next) else { return Ok(()) };
    let folder = &store.folder(successor.service(), CHUNKS);
    // A chunk that has gone since the listing was removed by another prune, which keeps a newer backup.
    let check = |digest: Digest| async move {
        let bytes = folder.get(&digest.to_hex()).await?;
        Ok::<_, BackupError>(bytes.filter(|bytes| Digest::of(bytes) != digest).map(|_| digest.to_hex()))
    };
    let checks = stream::iter(&digests(successor) - &shared).map(check).buffered(CONCURRENCY);
    let corrupt: Vec<String> = checks.try_collect::<Vec<_>>().await?.into_iter().flatten().collect();
    let Some(first) = corrupt.first() else { return Ok(()) };
    for name in corrupt.iter().filter(|_| !is_dry_run) {
        store.folder(successor.service(), DAMAGED).put(name, Bytes::new()).await?;
    }
    let (object, cause) = (format!("backup {}", successor.name), format!("{} is corrupt", folder.locate(first)));
    Err(BackupError::NotPruned(Box::new(BackupError::Damaged { object, cause })))
}

/// Reads the records in the leases of running backups. One whose lease is gone has failed or written its record.
async fn running_backups(store: &Store, service: ServiceId, leases: &[String]) -> Result<Vec<Backup>, BackupError> {
    let (folder, mut running) = (store.folder(service, LEASES), Vec::new());
    for name in leases.iter().filter(|name| name.starts_with(lease::BACKUP)).filter_map(|it| it.parse::<Name>().ok()) {
        let Some(record) = folder.get(name.as_str()).await? else { continue };
        let backup = Backup::decode(service, name.clone(), folder.locate(name.as_str()), record);
        running.push(backup.map_err(|error| BackupError::NotPruned(Box::new(error)))?);
    }
    Ok(running)
}
