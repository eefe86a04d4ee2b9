//! Plans a backup between the times of the schedule, after the store or the settings of its pods have changed, or the
//! store has lost the newest backup.
//!
//! Without it, a new store would stay empty, and a corrected mistake would show, until the next time in the schedule.
//! Each scheduled backup records the settings that it was created for, so the same settings get one attempt.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use lockstep_api::backup::ReplicatedServiceBackup as Backup;

use super::schedule::{self, Schedule};
use super::{health, plan};
use crate::model::object::{HASH, annotation};
use crate::model::validate::Service;

/// Returns the resource of such a backup, if one is due. `backups` have all ended, and are sorted by age.
pub fn due(service: &Service, backups: &[Backup], now: &Time) -> Option<Backup> {
    // Only a service with a valid schedule gets such a backup.
    let settings = service.backup.as_ref()?;
    Schedule::parse(settings.schedule.as_ref()?, now).ok()?;

    // The name has seconds, so it differs from that of every time in the schedule.
    let next = schedule::resource(service, &now.0.strftime("%Y%m%d-%H%M%S").to_string())?;
    let last = backups.iter().rfind(|backup| schedule::is_scheduled(service, backup));
    let last_status = last.and_then(|last| last.status.as_ref());
    let last_has_missed = last_status.is_some_and(|status| !status.verified || !plan::is_in(status, &settings.store));
    let summary = health::summary(service, settings, backups, now);

    let was_tried = last.is_some_and(|last| annotation(&last.metadata, HASH) == annotation(&next.metadata, HASH));
    let lacks_backup = last_has_missed || !health::is_proven(settings, &summary);
    if lacks_backup && !was_tried {
        return Some(next);
    }

    // A replacement that fails is not repeated either.
    let is_lost = summary.check.is_some_and(|check| check.backup_lost);
    if is_lost && !last_has_missed { Some(next) } else { None }
}
