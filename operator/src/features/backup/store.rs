//! Checks with a [`listing`] that the store can still be read, and still has the newest verified backup.
//!
//! While there is an archiver, the check of the archive's [`age`](super::age) shows that a restore would succeed.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use lockstep_api::backup::{Phase, ReplicatedServiceBackup as Backup};
use lockstep_api::resource::{BackupSummary, StoreCheck};
use serde_json::Value;

use super::listing::{self, Next};
use super::plan::{self, Step};
use crate::cluster::error::Error;
use crate::cluster::namespace::Cluster;

/// Takes the next step of the check, and updates `summary`, which has a verified backup.
pub async fn check(
    cluster: &Cluster<'_>,
    backups: &[Backup],
    summary: &mut BackupSummary,
    now: &Time,
) -> Result<(), Error> {
    let service = cluster.service;
    let name = format!("{}-store-check", service.name);
    let needs_check = service.backup.as_ref().is_some_and(|settings| !settings.archive || service.is_stopped());
    if !needs_check {
        summary.check = None;
        return Ok(());
    }

    // The verification of a backup has read the store too, so it counts as a check.
    let last_check = summary.check.as_ref();
    let check_time = last_check.and_then(|check| check.check_time.as_ref());
    let evidence_time = check_time.max(summary.last_backup_time.as_ref());
    let has_problem = last_check.is_some_and(|check| check.error.is_some());
    let is_backing_up = plan::current(backups).is_some_and(|backup| backup.phase() != Phase::Pending);

    let job = cluster.job(&name, now).await?;
    match listing::next(service, &name, job.as_ref(), (evidence_time, has_problem), now) {
        // The listing would lack the backup that is the newest one by the time of its result.
        Next::Step(Some(Step::Start(_))) if is_backing_up => {}
        Next::Step(step) => cluster.carry_out(&[], step.into_iter().collect()).await?,
        Next::Blocked(error) => summary.check.get_or_insert_default().error = Some(error),
        Next::Record(began, listed) => {
            let mut statuses = backups.iter().flat_map(|backup| &backup.status);
            let newest = statuses.find(|status| status.backup_name == summary.last_backup);
            let height = newest.and_then(|status| status.height).unwrap_or(0);

            let mut check = StoreCheck::default();
            check.check_time = Some(began);
            match listed {
                Ok(report) if reaches(report, height) => {}
                Ok(_) => {
                    let lost = summary.last_backup.as_deref().unwrap_or_default();
                    check.backup_lost = true;
                    check.error = Some(format!("backup {lost} is missing or damaged"));
                }
                Err(error) => check.error = Some(error),
            }
            summary.check = Some(check);
        }
    }
    Ok(())
}

/// Returns false if the report of `backup list` shows that the store has no intact backup of this height or above.
fn reaches(report: &Value, height: i64) -> bool {
    let is_enough = |found: &Value| found.as_i64() >= Some(height);
    match report["archives"][0].get("newestBackupHeight") {
        Some(newest) => is_enough(newest),
        // The store is empty, or the image is older than release 0.1.3. A shortened list lacks the newest backups.
        None => {
            let mut backups = report["backups"].as_array().into_iter().flatten();
            report["truncated"] == true
                || backups.any(|backup| backup["damaged"] != true && is_enough(&backup["height"]))
        }
    }
}
