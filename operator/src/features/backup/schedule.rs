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
            return match interval.parse::<SignedDuration>() {
                Ok(interval) if interval.is_positive() && INTERVALS.contains(&interval.unsigned_abs()) => {
                    Ok(Schedule::Every(interval.as_secs()))
                }
                _ => Err("@every in spec.backup.schedule needs an interval from 1m to 8784h".to_owned()),
            };
        }
        let parsed = CronParser::builder().sloppy_ranges(true).build().parse(&for_croner(text));
        let cron = parsed.map_err(|error| format!("spec.backup.schedule is invalid: {error}"))?;
        let schedule = Schedule::Cron(Box::new(cron));
        if schedule.next(now).is_none() {
            return Err("spec.backup.schedule matches no date".to_owned());
        }
        Ok(schedule)
    }

    /// Returns the latest time in the schedule that is not after `now`. Earlier ones that were missed are skipped.
    pub fn latest(&self, now: &Time) -> Option<Time> {
        match self {
            Schedule::Cron(cron) => {
                let latest = cron.find_previous_occurrence(&to_chrono(now)?, true).ok()?;
                from_second(latest.timestamp())
            }
            Schedule::Every(seconds) => from_second(now.0.as_second() / seconds * seconds),
        }
    }

    /// Returns the time between two runs. For an irregular schedule, it always takes the same two.
    pub fn interval(&self) -> Option<Duration> {
        let first = self.next(&Time(Timestamp::UNIX_EPOCH))?;
        let second = self.next(&first)?;
        Some(second.0.duration_since(first.0).unsigned_abs())
    }

    /// Returns the first time in the schedule after `time`.
    pub fn next(&self, time: &Time) -> Option<Time> {
        match self {
            Schedule::Cron(cron) => {
                let next = cron.find_next_occurrence(&to_chrono(time)?, false).ok()?;
                from_second(next.timestamp())
            }
            Schedule::Every(seconds) => from_second(self.latest(time)?.0.as_second() + seconds),
        }
    }
}

/// Rewrites what `croner` reads differently from Kubernetes: `?` in any field, empty items in lists, and a step from a
/// weekday, which ends on Saturday and not on the second Sunday, 7.
fn for_croner(text: &str) -> String {
    const WEEKDAY: usize = 4;
    let mut fields = Vec::new();
    for (position, field) in text.replace('?', "*").split_whitespace().enumerate() {
        let rewrite = |item: &str| match item.split_once('/') {
            Some((day, step)) if position == WEEKDAY && !day.contains(['*', '-']) => format!("{day}-6/{step}"),
            _ => item.to_owned(),
        };
        let items: Vec<String> = field.split(',').filter(|item| !item.is_empty()).map(rewrite).collect();
        fields.push(items.join(","));
    }
    fields.join(" ")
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
    let text = service.backup.as_ref()?.schedule.as_ref()?;
    let time = Schedule::parse(text, now).ok()?.latest(now)?;
    let last = service.status.backup.as_ref().and_then(|summary| summary.last_schedule_time.as_ref());
    if last >= Some(&time) {
        return None;
    }
    let backup = resource(service, &time.0.strftime("%Y%m%d-%H%M").to_string())?;
    Some((backup, time))
}

/// Builds the resource of a scheduled backup whose name ends with `time`.
pub fn resource(service: &Service, time: &str) -> Option<ReplicatedServiceBackup> {
    let name = format!("{}{time}", prefix(service)?);
    // It has no owner, so that the list of backups survives the deletion of the service.
    let mut backup = ReplicatedServiceBackup::new(&name, BackupSpec::of(&service.name));
    *backup.labels_mut() = with_user_labels(service, [(BACKUP_OF_LABEL.to_owned(), service.name.clone())].into());

    // The hash tells `catch_up` which settings have had an attempt, so it leaves out the name.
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
    if is_scheduled(service, backup) {
        backup.name_any()
    } else {
        format!("manual.{}.{}", backup.name_any(), suffix(backup))
    }
}

/// Returns eight characters that tell `backup` from other resources with a similar or the same name.
pub fn suffix(backup: &ReplicatedServiceBackup) -> String {
    drift::hash(&json!([backup.name_any(), backup.uid()])).split_off(8)
}
