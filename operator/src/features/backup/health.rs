//! Derives `status.backup` and the BackedUp condition from the service's backups. The functions are pure.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use lockstep_api::backup::{BackupStatus, Phase, ReplicatedServiceBackup as Backup};
use lockstep_api::reason::Reason;
use lockstep_api::resource::{BackupSettings, BackupSummary, Store};

use super::schedule::{self, Schedule};
use super::{age, retention};
use crate::model::object::HASH;
use crate::model::validate::Service;

/// The time after which a scheduled backup that has not started counts as overdue.
const OVERDUE_AFTER: Duration = Duration::from_secs(3600);

/// The reason and the message of the BackedUp condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// The reason.
    pub reason: Reason,
    /// The message, which contains nothing that changes on its own.
    pub message: String,
}

impl Health {
    /// Returns true if the condition holds.
    pub fn is_good(&self) -> bool {
        self.reason == Reason::BackupVerified
    }
}

/// Returns the backups of this service that have started and use its own store, newest first.
fn own<'a>(service: &Service, settings: &BackupSettings, backups: &'a [Backup]) -> Vec<(String, &'a BackupStatus)> {
    let id = service.recorded.as_ref().map(|genesis| genesis.service.to_string());
    let statuses = backups.iter().rev().filter_map(|backup| Some((backup.name_any(), backup.status.as_ref()?)));
    statuses.filter(|(_, status)| status.service_id == id && super::plan::is_in(status, &settings.store)).collect()
}

/// Returns true if a backup has been verified with the present settings of the store.
pub fn is_proven(settings: &BackupSettings, summary: &BackupSummary) -> bool {
    summary.last_backup.is_some() && summary.store.as_ref().is_none_or(|store| *store == settings.store)
}

fn forget(summary: &mut BackupSummary) {
    (summary.last_backup, summary.last_backup_time, summary.store, summary.archive) = (None, None, None, None);
    summary.check = None;
}

/// Disregards the backups that went to `store` before its claim was created.
pub fn void_before(since: &Time, store: &Store, summary: Option<&mut BackupSummary>, backups: &mut [Backup]) {
    let is_earlier = |time: &Option<Time>| time.as_ref().is_some_and(|time| time < since);
    summary.into_iter().filter(|summary| is_earlier(&summary.last_backup_time)).for_each(forget);
    for backup in backups.iter_mut().filter(|backup| backup.is_finished()) {
        if let Some(status) =
            backup.status.as_mut().filter(|it| super::plan::is_in(it, store) && is_earlier(&it.start_time))
        {
            status.store = None;
            backup.annotations_mut().remove(HASH);
        }
    }
}

/// Returns `status.backup`. For one store it never goes back, so deleting a resource neither repeats nor forgets its
/// backup.
pub fn summary(service: &Service, settings: &BackupSettings, backups: &[Backup], now: &Time) -> BackupSummary {
    let mut summary = service.status.backup.clone().unwrap_or_default();
    if summary.store.is_none() && summary.last_backup.is_some() {
        // Release 0.1.2 recorded the store only in the backup's resource.
        let last = backups.iter().flat_map(|it| &it.status).find(|it| it.backup_name == summary.last_backup);
        summary.store = last.and_then(|it| it.store.clone()).or_else(|| Some(settings.store.clone()));
    }
    if summary.store.as_ref().is_some_and(|store| !store.is_same_place(&settings.store)) {
        forget(&mut summary);
    }
    if let Some((due, time)) = schedule::due(service, now)
        && backups.iter().any(|backup| backup.name_any() == due.name_any())
    {
        summary.last_schedule_time = Some(time);
    }
    let verified: Vec<_> =
        own(service, settings, backups).into_iter().map(|it| it.1).filter(|it| it.verified).collect();
    if let Some(newest) = verified.first().filter(|newest| newest.start_time >= summary.last_backup_time) {
        // A verification is newer evidence than any check before it.
        summary.check.take_if(|_| summary.last_backup != newest.backup_name);
        (summary.last_backup, summary.last_backup_time) = (newest.backup_name.clone(), newest.start_time.clone());
        summary.store = summary.store.or_else(|| newest.store.clone());
    }
    if verified.iter().any(|status| status.store.as_ref() == Some(&settings.store)) {
        summary.store = Some(settings.store.clone());
    }
    summary
}

/// Returns the condition. `archiver` is the reason why the archiver is down, if it is.
pub fn assess(
    service: &Service,
    settings: &BackupSettings,
    summary: &BackupSummary,
    backups: &[Backup],
    archiver: Option<String>,
    now: &Time,
) -> Health {
    let schedule = match settings.schedule.as_ref().map(|text| Schedule::parse(text, now)).transpose() {
        Ok(schedule) => schedule,
        Err(message) => return Health { reason: Reason::InvalidSchedule, message },
    };
    let own = own(service, settings, backups);
    // A failure with other credentials says nothing about these.
    let attempts = own.iter().filter(|(_, status)| status.store.as_ref() == Some(&settings.store));
    let (finished, running): (Vec<_>, Vec<_>) = attempts.partition(|(_, status)| status.completion_time.is_some());
    if let Some(problem) = running.iter().chain(finished.first()).find_map(|(name, status)| problem(name, status)) {
        return problem;
    }
    let last = summary.last_backup.as_ref().zip(summary.last_backup_time.as_ref());
    let Some((name, time)) = last.filter(|_| is_proven(settings, summary)) else {
        let message = "no backup has been verified yet with the present settings of spec.backup.store".to_owned();
        return Health { reason: Reason::NoBackup, message };
    };
    let newest = format!("the newest verified backup is {name}, from {}", time.0);
    let is_late = |due: &Time| Duration::try_from(now.0.duration_since(due.0)).is_ok_and(|late| late > OVERDUE_AFTER);
    let overdue = schedule.and_then(|schedule| schedule.next(time)).filter(|due| running.is_empty() && is_late(due));
    let completed = own.iter().find(|(_, status)| status.phase == Phase::Completed);
    let replayed = completed.filter(|_| settings.archive);
    // The check of an archive is at most minutes old.
    let is_nearly_full = match &summary.archive {
        Some(archive) => archive.store_nearly_full,
        None => completed.is_some_and(|(_, status)| status.store_nearly_full),
    };
    let is_unchecked = settings.archive && summary.archive.is_none() && !service.is_stopped();
    let problems = [
        (Reason::StoreDamaged, summary.check.as_ref().and_then(|check| check.error.clone())),
        (Reason::BackupOverdue, overdue.map(|due| format!("{newest}; another was due at {}", due.0))),
        (Reason::ArchiverDown, archiver.map(|cause| format!("blocks are not archived: {cause}"))),
        (Reason::ArchiveStale, summary.archive.as_ref().and_then(age::problem)),
        (Reason::ArchiveUnverified, replayed.and_then(|(name, status)| replay_problem(name, status))),
        (Reason::AmbiguousRetention, retention::ambiguity(settings, now)),
        (Reason::ChainIncomplete, summary.archive.as_ref().and_then(|status| age::chain_problem(settings, status))),
        (Reason::StoreNearlyFull, is_nearly_full.then(|| format!("the store's volume is nearly full; {newest}"))),
        (Reason::WaitingForArchive, is_unchecked.then(|| format!("the archive has not been checked yet; {newest}"))),
    ];
    let first = problems.into_iter().find_map(|(reason, message)| Some(Health { reason, message: message? }));
    first.unwrap_or(Health { reason: Reason::BackupVerified, message: newest })
}

fn replay_problem(name: &str, status: &BackupStatus) -> Option<String> {
    let replay = status.replay.as_ref()?;
    let (from, error) = (replay.from_backup.as_ref()?, replay.error.as_ref()?);
    Some(format!("the archive does not lead from backup {from} to {name}: {error}"))
}

fn problem(name: &str, status: &BackupStatus) -> Option<Health> {
    let reason = match status.phase {
        Phase::Completed => Reason::PruneFailed,
        Phase::Failed if status.digest.is_some() => Reason::BackupUnverified,
        Phase::Failed => Reason::BackupFailed,
        _ => Reason::BackupStuck,
    };
    Some(Health { reason, message: format!("backup {name}: {}", status.message.as_ref()?) })
}
