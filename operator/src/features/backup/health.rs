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

/// Clears all that `summary` says about the contents of a store.
fn forget(summary: &mut BackupSummary) {
    summary.last_backup = None;
    summary.last_backup_time = None;
    summary.store = None;
    summary.archive = None;
    summary.check = None;
}

/// Disregards the backups that went to `store` before its claim was created.
pub fn void_before(since: &Time, store: &Store, summary: Option<&mut BackupSummary>, backups: &mut [Backup]) {
    let is_earlier = |time: &Option<Time>| time.as_ref().is_some_and(|time| time < since);
    if let Some(summary) = summary
        && is_earlier(&summary.last_backup_time)
    {
        forget(summary);
    }
    for backup in backups.iter_mut().filter(|backup| backup.is_finished()) {
        let Some(status) = &mut backup.status else { continue };
        if super::plan::is_in(status, store) && is_earlier(&status.start_time) {
            // Without its store, the backup counts for none. Without its hash, `catch_up` tries the settings again.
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
        let mut statuses = backups.iter().flat_map(|backup| &backup.status);
        let last = statuses.find(|status| status.backup_name == summary.last_backup);
        let recorded_store = last.and_then(|status| status.store.as_ref());
        summary.store = Some(recorded_store.unwrap_or(&settings.store).clone());
    }
    if summary.store.as_ref().is_some_and(|store| !store.is_same_place(&settings.store)) {
        forget(&mut summary);
    }

    // A time in the schedule counts as served once its resource exists.
    if let Some((due, time)) = schedule::due(service, now)
        && backups.iter().any(|backup| backup.name_any() == due.name_any())
    {
        summary.last_schedule_time = Some(time);
    }

    let statuses = own(service, settings, backups).into_iter().map(|(_, status)| status);
    let verified: Vec<_> = statuses.filter(|status| status.verified).collect();
    if let Some(newest) = verified.first()
        && newest.start_time >= summary.last_backup_time
    {
        // A verification is newer evidence than any check before it.
        if summary.last_backup != newest.backup_name {
            summary.check = None;
        }
        summary.last_backup = newest.backup_name.clone();
        summary.last_backup_time = newest.start_time.clone();
        if summary.store.is_none() {
            summary.store = newest.store.clone();
        }
    }
    // The place is the same by now, but only a backup with the same settings shows that they work.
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

    // First come the problems of the running backups, and of the newest one that has ended.
    let own = own(service, settings, backups);
    // A failure with other credentials says nothing about these.
    let attempts = own.iter().filter(|(_, status)| status.store.as_ref() == Some(&settings.store));
    let (finished, running): (Vec<_>, Vec<_>) = attempts.partition(|(_, status)| status.completion_time.is_some());
    if let Some(problem) = running.iter().chain(finished.first()).find_map(|(name, status)| problem(name, status)) {
        return problem;
    }

    let (name, time) = match (&summary.last_backup, &summary.last_backup_time) {
        (Some(name), Some(time)) if is_proven(settings, summary) => (name, time),
        _ => {
            let message = "no backup has been verified yet with the present settings of spec.backup.store".to_owned();
            return Health { reason: Reason::NoBackup, message };
        }
    };

    // There is a verified backup. The first of the remaining problems that applies is reported.
    let newest = format!("the newest verified backup is {name}, from {}", time.0);
    let is_late = |due: &Time| Duration::try_from(now.0.duration_since(due.0)).is_ok_and(|late| late > OVERDUE_AFTER);
    let next_due = schedule.and_then(|schedule| schedule.next(time));
    let overdue = next_due.filter(|due| running.is_empty() && is_late(due));
    let completed = own.iter().find(|(_, status)| status.phase == Phase::Completed);
    let replayed = if settings.archive { completed } else { None };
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
    for (reason, message) in problems {
        if let Some(message) = message {
            return Health { reason, message };
        }
    }
    Health { reason: Reason::BackupVerified, message: newest }
}

fn replay_problem(name: &str, status: &BackupStatus) -> Option<String> {
    let replay = status.replay.as_ref()?;
    let from = replay.from_backup.as_ref()?;
    let error = replay.error.as_ref()?;
    Some(format!("the archive does not lead from backup {from} to {name}: {error}"))
}

/// Returns the problem of a backup, if its status has a message. The phase tells which step the message is about.
fn problem(name: &str, status: &BackupStatus) -> Option<Health> {
    let reason = match status.phase {
        Phase::Completed => Reason::PruneFailed,
        Phase::Failed if status.digest.is_some() => Reason::BackupUnverified,
        Phase::Failed => Reason::BackupFailed,
        _ => Reason::BackupStuck,
    };
    Some(Health { reason, message: format!("backup {name}: {}", status.message.as_ref()?) })
}
