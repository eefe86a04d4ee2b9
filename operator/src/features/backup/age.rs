//! Reads the age of a service's archive from its store, with a [`listing`].
//!
//! A running archiver proves nothing: it may be retrying, or writing segments to which no backup leads. The listing
//! shows what a restore would find, and works with the images of earlier releases too.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use lockstep_api::resource::{ArchiveStatus, BackupSettings};
use serde_json::Value;

use super::archiver::Archiver;
use super::job::Found;
use super::listing::{self, Next};
use super::plan::Step;
use crate::cluster::error::Error;
use crate::cluster::namespace::Cluster;
use crate::model::validate::Service;

/// The age above which the archive is stale. The archiver uploads every ten seconds.
const STALE_SECONDS: i64 = 120;

fn job_name(service: &Service) -> String {
    format!("{}-archive-age", service.name)
}

/// Takes the next step of the check, and updates `status`.
pub async fn check(
    cluster: &Cluster<'_>,
    archiver: &Archiver,
    status: &mut Option<ArchiveStatus>,
    now: &Time,
) -> Result<(), Error> {
    // The checks begin once an archiver has run, and go on while it is down.
    let has_never_run = status.is_none() && *archiver != Archiver::Running;
    if *archiver == Archiver::Absent || has_never_run {
        *status = None;
        return Ok(());
    }
    let job = cluster.job(&job_name(cluster.service), now).await?;
    let step = plan(cluster.service, job.as_ref(), status, now);
    cluster.carry_out(&[], step.into_iter().collect()).await
}

/// Returns the change to the Job, or records its result in `status`.
pub fn plan(service: &Service, job: Option<&Found>, status: &mut Option<ArchiveStatus>, now: &Time) -> Option<Step> {
    let check_time = status.as_ref().and_then(|status| status.check_time.as_ref());
    let has_problem = status.as_ref().and_then(problem).is_some();
    let (began, listed) = match listing::next(service, &job_name(service), job, (check_time, has_problem), now) {
        Next::Step(step) => return step,
        Next::Blocked(error) => {
            status.get_or_insert_default().error = Some(error);
            return None;
        }
        Next::Record(began, listed) => (began, listed),
    };

    let status = status.get_or_insert_default();
    match listed {
        Ok(report) => {
            let until = archived_until(report);
            status.error = match &until {
                None => Some("the store has no archive to which a backup leads".to_owned()),
                Some(until) if until.0.duration_since(now.0).as_secs() > STALE_SECONDS => {
                    Some("its times lie in the future and cannot show its age; check the clocks".to_owned())
                }
                Some(_) => None,
            };
            if until.is_some() {
                status.archived_until = until;
            }
            status.chain_from_height = report["archives"][0]["chainFromHeight"].as_i64();
            status.store_nearly_full = report["storeNearlyFull"] == true;
        }
        Err(error) => status.error = Some(error),
    }
    // The age counts up to the start of the Job, so a slow Job does not make the archive look stale.
    let age_seconds = |until: &Time| began.0.duration_since(until.0).as_secs().max(0);
    status.age_seconds = status.archived_until.as_ref().map(age_seconds);
    status.check_time = Some(began);
    None
}

/// Reads the end of the archive from the report of `backup list`, in the whole seconds that a status stores.
fn archived_until(report: &Value) -> Option<Time> {
    let text = match report.get("archives") {
        Some(archives) => &archives[0]["archivedUntil"],
        // Release 0.1.1 has only ranges. One without a duration is a single backup.
        None => {
            let ranges = report["ranges"].as_array()?;
            let newest = ranges.iter().rfind(|range| range["fromTime"] != range["toTime"])?;
            &newest["toTime"]
        }
    };
    let precise: Timestamp = text.as_str()?.parse().ok()?;
    Timestamp::from_second(precise.as_second()).ok().map(Time)
}

/// Says why the archive is stale, if it is.
pub fn problem(status: &ArchiveStatus) -> Option<String> {
    let is_old = status.age_seconds > Some(STALE_SECONDS);
    let cause = match &status.error {
        Some(error) => error.as_str(),
        None if is_old => "the archiver's log has the cause",
        None => return None,
    };
    Some(match &status.archived_until {
        Some(until) => format!("the archive is stale, so a restore may lose the writes since {}; {cause}", until.0),
        None => format!("the archive is stale; {cause}"),
    })
}

/// Says what the certified chain lacks. A gap never closes, so the spec can accept it.
pub fn chain_problem(settings: &BackupSettings, status: &ArchiveStatus) -> Option<String> {
    if !settings.chain {
        return None;
    }
    match status.chain_from_height {
        None => Some("the certified chain ends before the archive; the archiver's log has the cause".to_owned()),
        Some(from) if from <= settings.chain_from_height.unwrap_or(1) => None,
        Some(from) => Some(format!(
            "the certified chain lacks blocks below {from}; to accept that, set spec.backup.chainFromHeight to {from}"
        )),
    }
}
