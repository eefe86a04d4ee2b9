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
    let (service, name) = (cluster.service, format!("{}-store-check", cluster.service.name));
    if service.backup.as_ref().is_none_or(|settings| settings.archive && !service.is_stopped()) {
        summary.check = None;
        return Ok(());
    }
    let check = summary.check.as_ref();
    let checked = check.and_then(|it| it.check_time.as_ref()).max(summary.last_backup_time.as_ref());
    let last = (checked, check.is_some_and(|it| it.error.is_some()));
    let job = cluster.job(&name, now).await?;
    match listing::next(service, &name, job.as_ref(), last, now) {
        // The listing would lack the backup that is the newest one by the time of its result.
        Next::Step(Some(Step::Start(_))) if plan::current(backups).is_some_and(|it| it.phase() != Phase::Pending) => {}
        Next::Step(step) => cluster.carry_out(&[], step.into_iter().collect()).await?,
        Next::Blocked(error) => summary.check.get_or_insert_default().error = Some(error),
        Next::Record(began, listed) => {
            let newest = backups.iter().flat_map(|it| &it.status).find(|it| it.backup_name == summary.last_backup);
            let height = newest.and_then(|status| status.height).unwrap_or(0);
            let mut check = StoreCheck::default();
            check.backup_lost = listed.as_ref().is_ok_and(|report| !reaches(report, height));
            let lost =
                || format!("backup {} is missing or damaged", summary.last_backup.as_deref().unwrap_or_default());
            (check.check_time, check.error) = (Some(began), listed.err().or_else(|| check.backup_lost.then(lost)));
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
            report["truncated"] == true || backups.any(|it| it["damaged"] != true && is_enough(&it["height"]))
        }
    }
}
