//! Removes backups of one service, and the chunks and archived blocks that no other backup needs.
//!
//! Records are deleted before chunks, so a prune that dies leaves only unused objects, which the next one removes.
//! `lease` explains how a prune coexists with running backups.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use lockstep_types::{Digest, Height, LogTime, ServiceId};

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
        let Some(base) = intact.backups.iter().rfind(|backup| backup.time <= start) else { return Some(start) };
        let leads_into_window = intact.segments_from(base.height()).iter().any(|segment| segment.until >= start);
        Some(if leads_into_window { base.time } else { start })
    }

    /// Returns the backups to remove, newest first. The newest backup and the newest intact one always stay.
    fn expired(&self, backups: &[Backup], intact: &Catalog, now: LogTime) -> Vec<Name> {
        let since = self.kept_since(intact, now);
        let has_no_rule = self.keep.is_none() && since.is_none();

        // These three describe the backups that are newer than the one at hand. Only those that are intact and match
        // the prefix count towards `keep`, and one of them that stays is a successor to the archiver's backups.
        let mut counted = 0;
        let mut has_intact = false;
        let mut has_successor = false;
        let mut expired = Vec::new();
        for backup in backups.iter().rev() {
            let name = backup.name.as_str();
            let is_intact = intact.has(&backup.name);
            let matches_prefix = name.starts_with(&self.name_prefix);
            let is_removable = matches_prefix || (has_successor && name.starts_with(ARCHIVER_PREFIX));

            let is_kept_by_count = self.keep.is_some_and(|keep| counted < keep);
            let is_kept_by_age = since.is_some_and(|since| backup.time >= since);
            let is_newest = backups.last().is_some_and(|newest| newest.name == backup.name);
            let is_newest_intact = is_intact && !has_intact;
            let is_kept = has_no_rule || is_kept_by_count || is_kept_by_age || is_newest || is_newest_intact;
            if is_removable && !is_kept {
                expired.push(backup.name.clone());
            }

            has_intact |= is_intact;
            if matches_prefix && is_intact {
                counted += 1;
                has_successor |= is_kept;
            }
        }
        expired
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
        // An end of the archive that is already out of reach is no reason to refuse.
        let strands_archive = || reach(&left) < reach(intact).min(intact.archived_height());
        if !force && (is_last || strands_archive()) {
            let what =
                if is_last { "no intact backup would be left" } else { "no backup would lead to the archive's end" };
            return refuse(format!("{what}; create another backup first, or pass --force"));
        }

        let readable = catalog.backups.iter().rev().map(|backup| &backup.name);
        let unreadable = catalog.unreadable.iter().map(|(name, _)| name);
        Ok(readable.chain(unreadable).filter(|name| names.contains(name)).cloned().collect())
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
        let others = lease.others().await?;
        let (pruned, objects) = find_unused(store, service, removal, others, false).await?;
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
    let others = Others { live, expired: Vec::new() };
    let (pruned, _) = find_unused(store, service, removal, others, true).await?;
    Ok(pruned)
}

async fn require_service(store: &Store, service: ServiceId) -> Result<(), BackupError> {
    if !store.services().await?.contains(&service) {
        return Err(BackupError::Selection(format!("{} has no backup of service {service}", store.url())));
    }
    Ok(())
}

/// The objects to delete from each folder, in the order of their deletion.
type Unused = [(&'static str, Vec<String>); 6];

/// Decides what a prune removes. It deletes nothing, but marks the corrupt chunks that it finds unless `is_dry_run`.
async fn find_unused(
    store: &Store,
    service: ServiceId,
    removal: &Removal,
    others: Others,
    is_dry_run: bool,
) -> Result<(Pruned, Unused), BackupError> {
    // A backup writes its record before it deletes its lease. In this order, the prune sees at least one of the two.
    let running = running_backups(store, service, &others.live).await?;
    let mut catalog = Catalog::read(store, service).await?;
    let inventory = Inventory::read(store, service).await?;

    let backups = removal.select(&catalog, &catalog.clone().without_damage(&inventory))?;
    // An unreadable record that stays could name any chunk.
    if let Some((_, error)) = catalog.unreadable.iter().find(|(name, _)| !backups.contains(name)) {
        return Err(BackupError::NotPruned(Box::new(error.clone())));
    }
    // From here on, the catalog has only the backups that stay.
    let removed: Vec<Backup> = catalog.backups.extract_if(.., |backup| backups.contains(&backup.name)).collect();
    let is_forced = matches!(removal, Removal::Named { force: true, .. });
    if !is_forced && let Some(successor) = catalog.backups.iter().rfind(|backup| inventory.has_all(backup)) {
        check_successor(store, successor, &removed, is_dry_run).await?;
    }

    let needed = || catalog.backups.iter().chain(&running);
    let used: BTreeSet<Digest> =
        needed().flat_map(|backup| &backup.manifest.chunks).map(|chunk| chunk.digest).collect();
    let is_unused = |digest: &&Digest| !used.contains(*digest);
    let chunks: Vec<String> = inventory.sizes.keys().filter(is_unused).map(|digest| digest.to_hex()).collect();

    let oldest = needed().map(Backup::height).min();
    let is_below_backups = |height: Height| match oldest {
        Some(oldest) => height < oldest,
        // An archive without any backup is kept, unless the user forced the removal of the last one.
        None => is_forced,
    };
    let is_obsolete_segment = |segment: &&SegmentName| is_below_backups(segment.last);
    let segments: Vec<String> =
        catalog.segments.iter().filter(is_obsolete_segment).map(SegmentName::to_string).collect();

    let chunk_marks = inventory.damaged.iter().filter(is_unused).map(|digest| digest.to_hex());
    let segment_marks = catalog.marked.iter().filter(is_obsolete_segment).map(SegmentName::to_string);
    let marks = chunk_marks.chain(segment_marks).collect();

    // A backup that the user deletes must not look lost. An unreadable one may have had any height.
    let is_deleted = |head: &Head| {
        let is_at_head = |backup: &Backup| backup.height() == head.height;
        let was_at_head = removed.iter().any(is_at_head) || !catalog.unreadable.is_empty();
        head.folder == BACKUPS && was_at_head && !catalog.backups.iter().any(is_at_head)
    };
    let highest = catalog.heads.iter().filter(|head| head.folder == ARCHIVE).map(|head| head.height).max();
    let is_superseded = |head: &Head| head.folder == ARCHIVE && Some(head.height) < highest;
    let is_obsolete_head = |head: &&Head| is_deleted(head) || is_superseded(head) || is_below_backups(head.height);
    let heads = catalog.heads.iter().filter(is_obsolete_head).map(Head::to_string).collect();

    let records = backups.iter().map(Name::to_string).collect();
    let ranges = catalog.without_damage(&inventory).ranges();
    let pruned = Pruned { chunks: chunks.len(), segments: segments.len(), backups, ranges, versions_kept: false };
    let unused = [
        (HEADS, heads),
        (BACKUPS, records),
        (ARCHIVE, segments),
        (CHUNKS, chunks),
        (DAMAGED, marks),
        (LEASES, others.expired),
    ];
    Ok((pruned, unused))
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
    // A corrupt chunk that all removed backups share damages them too, so keeping them would not help.
    let Some(shared) = removed.iter().map(digests).reduce(|all, next| &all & &next) else { return Ok(()) };
    let to_check = &digests(successor) - &shared;

    let folder = &store.folder(successor.service(), CHUNKS);
    let name_if_corrupt = |digest: Digest| async move {
        let bytes = folder.get(&digest.to_hex()).await?;
        // A chunk that has gone since the listing was removed by another prune, which keeps a newer backup.
        let is_corrupt = bytes.is_some_and(|bytes| Digest::of(&bytes) != digest);
        Ok::<_, BackupError>(is_corrupt.then(|| digest.to_hex()))
    };
    let checks = stream::iter(to_check).map(name_if_corrupt).buffered(CONCURRENCY);
    let corrupt: Vec<String> = checks.try_collect::<Vec<_>>().await?.into_iter().flatten().collect();
    let Some(first) = corrupt.first() else { return Ok(()) };

    if !is_dry_run {
        for name in &corrupt {
            store.folder(successor.service(), DAMAGED).put(name, Bytes::new()).await?;
        }
    }
    let object = format!("backup {}", successor.name);
    let cause = format!("{} is corrupt", folder.locate(first));
    Err(BackupError::NotPruned(Box::new(BackupError::Damaged { object, cause })))
}

/// Reads the records in the leases of running backups. One whose lease is gone has failed or written its record.
async fn running_backups(store: &Store, service: ServiceId, leases: &[String]) -> Result<Vec<Backup>, BackupError> {
    let folder = store.folder(service, LEASES);
    let mut running = Vec::new();
    for name in leases.iter().filter(|name| name.starts_with(lease::BACKUP)) {
        let Ok(name) = name.parse::<Name>() else { continue };
        let Some(record) = folder.get(name.as_str()).await? else { continue };
        let backup = Backup::decode(service, name.clone(), folder.locate(name.as_str()), record);
        running.push(backup.map_err(|error| BackupError::NotPruned(Box::new(error)))?);
    }
    Ok(running)
}
