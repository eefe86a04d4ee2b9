//! The times of scheduled backups, and the names that tell them from manual ones.

use std::time::Duration;

use chrono::{DateTime, Utc};
use croner::Cron;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use lockstep_api::backup::{BackupSpec, ReplicatedServiceBackup};
use lockstep_api::resource::BACKUP_OF_LABEL;
use serde_json::json;

use crate::model::drift;
use crate::model::validate::Service;

/// A cron expression in UTC.
pub struct Schedule(Cron);

impl Schedule {
    /// Parses `spec.backup.schedule`.
    ///
    /// # Errors
    /// A message for the status, if the expression is malformed or matches no date.
    pub fn parse(text: &str, now: &Time) -> Result<Self, String> {
        let cron = text.parse().map_err(|error| format!("spec.backup.schedule is invalid: {error}"))?;
        let schedule = Schedule(cron);
        schedule.next(now).map(|_| schedule).ok_or_else(|| "spec.backup.schedule matches no date".to_owned())
    }

    /// Returns the latest time in the schedule that is not after `now`. Earlier ones that were missed are skipped.
    pub fn latest(&self, now: &Time) -> Option<Time> {
        from_chrono(self.0.find_previous_occurrence(&to_chrono(now)?, true).ok()?)
    }

    /// Returns the time between two runs. For an irregular schedule, it always takes the same two.
    pub fn interval(&self) -> Option<Duration> {
        let first = self.next(&Time(Timestamp::UNIX_EPOCH))?;
        Some(self.next(&first)?.0.duration_since(first.0).unsigned_abs())
    }

    /// Returns the first time in the schedule after `time`.
    pub fn next(&self, time: &Time) -> Option<Time> {
        from_chrono(self.0.find_next_occurrence(&to_chrono(time)?, false).ok()?)
    }
}

fn to_chrono(time: &Time) -> Option<DateTime<Utc>> {
    DateTime::from_timestamp(time.0.as_second(), 0)
}

fn from_chrono(time: DateTime<Utc>) -> Option<Time> {
    Timestamp::from_second(time.timestamp()).ok().map(Time)
}

/// Returns the start of the names of the service's scheduled backups. It has a part of the service's id, because
/// services of the same name may share a store.
pub fn prefix(service: &Service) -> Option<String> {
    let id = service.recorded.as_ref()?.service.to_string();
    Some(format!("{}-{}-", service.name, &id[..8]))
}

/// Returns the resource for the latest time in the service's schedule, and that time, unless it was created before.
pub fn due(service: &Service, now: &Time) -> Option<(ReplicatedServiceBackup, Time)> {
    let time = Schedule::parse(service.backup.as_ref()?.schedule.as_ref()?, now).ok()?.latest(now)?;
    let last = service.status.backup.as_ref().and_then(|summary| summary.last_schedule_time.as_ref());
    if last >= Some(&time) {
        return None;
    }
    let name = format!("{}{}", prefix(service)?, time.0.strftime("%Y%m%d-%H%M"));
    // It has no owner, so that the list of backups survives the deletion of the service.
    let mut backup = ReplicatedServiceBackup::new(&name, BackupSpec::of(&service.name));
    backup.labels_mut().insert(BACKUP_OF_LABEL.to_owned(), service.name.clone());
    Some((backup, time))
}

/// Returns true if the service's schedule has created `backup`.
pub fn is_scheduled(service: &Service, backup: &ReplicatedServiceBackup) -> bool {
    let has_prefix = prefix(service).is_some_and(|prefix| backup.name_any().starts_with(&prefix));
    has_prefix && backup.labels().contains_key(BACKUP_OF_LABEL) && backup.spec.store.is_none()
}

/// Returns the name under which `backup` is stored. A manual backup gets a name of its own even if an earlier resource
/// had the same name, because `lockstep backup create` would otherwise return the earlier backup.
pub fn stored_name(service: &Service, backup: &ReplicatedServiceBackup) -> String {
    match is_scheduled(service, backup) {
        true => backup.name_any(),
        false => format!("manual.{}.{}", backup.name_any(), suffix(backup)),
    }
}

/// Returns eight characters that tell `backup` from other resources with a similar or the same name.
pub fn suffix(backup: &ReplicatedServiceBackup) -> String {
    drift::hash(&json!([backup.name_any(), backup.uid()])).split_off(8)
}
