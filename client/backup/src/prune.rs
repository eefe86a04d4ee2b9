//! Removes old backups of one service, and the chunks and archived blocks that no other backup needs.
//!
//! Records are deleted before chunks, so a prune that dies leaves only unused objects, which the next one removes.
//! `lease` explains how a prune coexists with running backups.

use std::collections::BTreeSet;
use std::time::Duration;

use lockstep_types::{Digest, LogTime, ServiceId};

use crate::format::{self, ARCHIVE, BACKUPS, CHUNKS, DAMAGED, LEASES};
use crate::lease::{self, Lease};
use crate::record::ARCHIVER_PREFIX;
use crate::upload::Inventory;
use crate::{Backup, BackupError, Catalog, Name, Store};

/// The age at which the temporary file of a put counts as abandoned.
const PARTIAL_AGE: Duration = Duration::from_secs(3600);

/// Which backups to keep. A backup stays if either rule keeps it. Without a rule, all stay.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Retention {
    /// Keep this many of the newest intact backups.
    pub keep: Option<u64>,
    /// Keep the backups that are at most this old.
    pub keep_for: Option<Duration>,
    /// Count only the backups whose names start with this, and remove only those. The archiver's own backups go too,
    /// if they are older than a matching one that stays.
    pub name_prefix: String,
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
}

impl Retention {
    /// Splits the backups, which are given oldest first, into those to keep and those to remove. The newest backup and
    /// the newest intact one always stay.
    fn split<'a>(
        &self,
        backups: &'a [Backup],
        is_intact: impl Fn(&Backup) -> bool,
        now: LogTime,
    ) -> (Vec<&'a Backup>, Vec<&'a Backup>) {
        let (mut counted, mut has_intact, mut has_successor) = (0, false, false);
        let is_kept = |backup: &&Backup| {
            let (name, is_intact) = (backup.name.as_str(), is_intact(backup));
            let age = Duration::from_millis(now.as_millis().saturating_sub(backup.time.as_millis()));
            let matches = name.starts_with(&self.name_prefix);
            let is_exempt = !(matches || (has_successor && name.starts_with(ARCHIVER_PREFIX)));
            let is_wanted = match (self.keep, self.keep_for) {
                (None, None) => true,
                (keep, keep_for) => keep.is_some_and(|it| counted < it) || keep_for.is_some_and(|it| age <= it),
            };
            let is_newest =
                backups.last().is_some_and(|newest| newest.name == backup.name) || (is_intact && !has_intact);
            counted += u64::from(matches && is_intact);
            has_intact |= is_intact;
            has_successor |= matches && is_intact && (is_wanted || is_newest);
            is_exempt || is_wanted || is_newest
        };
        backups.iter().rev().partition(is_kept)
    }
}

/// Applies `retention` to the backups of a service. It is safe to run beside backups, archivers and other prunes.
///
/// # Errors
/// The store has nothing of the service, or it fails. If a record is corrupt or has a newer format, nothing is removed.
pub async fn prune(store: &Store, service: ServiceId, retention: &Retention) -> Result<Pruned, BackupError> {
    if !store.services().await?.contains(&service) {
        return Err(BackupError::Selection(format!("{} has no backup of service {service}", store.url())));
    }
    let lease = Lease::take(store, service, lease::PRUNE, format::seal(|_| {})).await?;
    let result = lease.guard(remove_unused(store, service, retention, &lease)).await;
    lease.release().await;
    result
}

async fn remove_unused(
    store: &Store,
    service: ServiceId,
    retention: &Retention,
    lease: &Lease,
) -> Result<Pruned, BackupError> {
    let others = lease.others().await?;
    let running = running_backups(store, service, &others.live).await?;
    let catalog = Catalog::read(store, service).await?;
    if let Some((_, error)) = catalog.unreadable.first() {
        return Err(BackupError::NotPruned(Box::new(error.clone())));
    }
    let inventory = Inventory::read(store, service).await?;
    let is_intact = |backup: &Backup| backup.manifest.chunks.iter().all(|chunk| inventory.has(chunk));
    let (kept, removed) = retention.split(&catalog.backups, is_intact, format::now());

    let needed = || kept.iter().copied().chain(&running);
    let used: BTreeSet<Digest> = needed().flat_map(|it| &it.manifest.chunks).map(|chunk| chunk.digest).collect();
    let unused = |digest: &Digest| (!used.contains(digest)).then(|| digest.to_hex());
    let chunks: Vec<String> = inventory.sizes.keys().filter_map(unused).collect();
    let oldest = needed().map(Backup::height).min().unwrap_or_default();
    let segments: Vec<String> =
        catalog.segments.iter().filter(|it| it.last < oldest).map(ToString::to_string).collect();
    let backups: Vec<Name> = removed.iter().map(|backup| backup.name.clone()).collect();
    let pruned = Pruned { chunks: chunks.len(), segments: segments.len(), backups };
    for (kind, names) in [
        (BACKUPS, pruned.backups.iter().map(ToString::to_string).collect()),
        (ARCHIVE, segments),
        (CHUNKS, chunks),
        (DAMAGED, inventory.damaged.iter().filter_map(unused).collect()),
        (LEASES, others.expired),
    ] {
        let folder = store.folder(service, kind);
        folder.delete(&names).await?;
        folder.delete_partial(PARTIAL_AGE).await?;
    }
    Ok(pruned)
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
