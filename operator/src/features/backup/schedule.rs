//! The times of scheduled backups, and the names that tell them from manual ones.

use std::ops::RangeInclusive;
use std::time::Duration;

use chrono::{DateTime, Utc};
use croner::Cron;
use croner::parser::CronParser;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use lockstep_api::backup::{BackupSpec, ReplicatedServiceBackup};
use lockstep_api::resource::BACKUP_OF_LABEL;
use serde_json::json;

use super::pod;
use super::task::Task;
use crate::model::drift;
use crate::model::object::{HASH, with_user_labels};
use crate::model::validate::Service;

/// The range of `@every`. The names of backups differ only in the minute.
const INTERVALS: RangeInclusive<Duration> = Duration::from_mins(1)..=Duration::from_hours(366 * 24);

/// A schedule in the syntax of a CronJob, in UTC.
pub enum Schedule {
    /// Five fields, or a macro such as `@daily`.
    Cron(Box<Cron>),
    /// The multiples of this number of seconds since 1970, so that a restart of the operator shifts nothing.
    Every(i64),
}

impl Schedule {
    /// Parses `spec.backup.schedule`.
    ///
    /// # Errors
    /// A message for the status, if the expression is malformed or matches no date.
    pub fn parse(text: &str, now: &Time) -> Result<Self, String> {
        if let Some(interval) = text.trim().strip_prefix("@every ") {
            let is_valid = |it: &SignedDuration| INTERVALS.contains(&it.unsigned_abs()) && it.is_positive();
            let every = interval.parse().ok().filter(is_valid).map(|it| Schedule::Every(it.as_secs()));
            return every.ok_or_else(|| "@every in spec.backup.schedule needs an interval from 1m to 8784h".to_owned());
        }
        let cron = CronParser::builder().sloppy_ranges(true).build().parse(&for_croner(text));
        let schedule =
            Schedule::Cron(cron.map_err(|error| format!("spec.backup.schedule is invalid: {error}"))?.into());
        schedule.next(now).map(|_| schedule).ok_or_else(|| "spec.backup.schedule matches no date".to_owned())
    }

    /// Returns the latest time in the schedule that is not after `now`. Earlier ones that were missed are skipped.
    pub fn latest(&self, now: &Time) -> Option<Time> {
        match self {
            Schedule::Cron(cron) => {
                from_second(cron.find_previous_occurrence(&to_chrono(now)?, true).ok()?.timestamp())
            }
            Schedule::Every(seconds) => from_second(now.0.as_second() / seconds * seconds),
        }
    }

    /// Returns the time between two runs. For an irregular schedule, it always takes the same two.
    pub fn interval(&self) -> Option<Duration> {
        let first = self.next(&Time(Timestamp::UNIX_EPOCH))?;
        Some(self.next(&first)?.0.duration_since(first.0).unsigned_abs())
    }

    /// Returns the first time in the schedule after `time`.
    pub fn next(&self, time: &Time) -> Option<Time> {
        match self {
            Schedule::Cron(cron) => from_second(cron.find_next_occurrence(&to_chrono(time)?, false).ok()?.timestamp()),
            Schedule::Every(seconds) => from_second(self.latest(time)?.0.as_second() + seconds),
        }
    }
}

/// Rewrites what `croner` reads differently from Kubernetes: `?` in any field, empty items in lists, and a step from a
/// weekday, which ends on Saturday and not on the second Sunday, 7.
fn for_croner(text: &str) -> String {
    const WEEKDAY: usize = 4;
    let rewrite = |(position, field): (usize, &str)| {
        let item = |item: &str| match item.split_once('/') {
            Some((day, step)) if position == WEEKDAY && !day.contains(['*', '-']) => format!("{day}-6/{step}"),
            _ => item.to_owned(),
        };
        field.split(',').filter(|item| !item.is_empty()).map(item).collect::<Vec<_>>().join(",")
    };
    text.replace('?', "*").split_whitespace().enumerate().map(rewrite).collect::<Vec<_>>().join(" ")
}

fn to_chrono(time: &Time) -> Option<DateTime<Utc>> {
    DateTime::from_timestamp(time.0.as_second(), 0)
}

fn from_second(second: i64) -> Option<Time> {
    Timestamp::from_second(second).ok().map(Time)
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
    Some((resource(service, &time.0.strftime("%Y%m%d-%H%M").to_string())?, time))
}

/// Builds the resource of a scheduled backup whose name ends with `time`.
pub fn resource(service: &Service, time: &str) -> Option<ReplicatedServiceBackup> {
    // It has no owner, so that the list of backups survives the deletion of the service.
    let mut backup =
        ReplicatedServiceBackup::new(&format!("{}{time}", prefix(service)?), BackupSpec::of(&service.name));
    *backup.labels_mut() = with_user_labels(service, [(BACKUP_OF_LABEL.to_owned(), service.name.clone())].into());
    let pod = pod::template(service, &Task::Create { store: &service.backup.as_ref()?.store, name: "" });
    backup.annotations_mut().insert(HASH.to_owned(), drift::hash(&json!(pod)));
    Some(backup)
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
