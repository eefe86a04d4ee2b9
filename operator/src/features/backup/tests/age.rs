//! Tests of the check that reads the age of the archive.

use std::time::Duration;

use lockstep_api::resource::{ArchiveStatus, BackupSummary};
use serde_json::json;

use super::*;
use crate::features::backup::age::{plan, problem};
use crate::features::backup::health::assess;
use crate::features::backup::job::{Found, Progress};
use crate::features::backup::plan::Step;

const ARCHIVED: &str = "backup: {S3, schedule: '@daily', archive: true}";

/// Runs one check whose Job gets no further than `progress`, and returns the problem.
fn check(status: &mut Option<ArchiveStatus>, clock: &str, progress: Progress) -> Option<String> {
    let (service, now) = (with(ARCHIVED), at(clock));
    let Some(Step::Start(job)) = plan(&service, None, status, &now) else { panic!("no check at {clock}") };
    let mut job = Found { metadata: job.metadata, age: Duration::from_secs(300), progress };
    job.metadata.creation_timestamp = Some(now.clone());
    assert_eq!(plan(&service, Some(&job), status, &now), None, "the result is recorded first");
    assert_eq!(plan(&service, Some(&job), status, &now), Some(Step::DeleteJob("kv-archive-age".into())));
    assert_eq!(plan(&service, None, status, &now), None);
    status.as_ref().and_then(problem)
}

#[test]
fn archive_is_stale_if_it_is_old_unreadable_or_without_a_base() {
    let until = |clock: Option<&str>| Progress::Succeeded(json!({"archives": [{"archivedUntil": clock.map(at)}]}));
    let mut status = None;
    assert_eq!(check(&mut status, "08:00", until(Some("07:59:55"))), None);
    for (clock, progress, cause) in [
        ("08:05", until(Some("08:01")), "the archiver's log"),
        ("08:06", Progress::Failed("access denied".into()), "access denied"),
        ("08:07", Progress::Running, "did not end in time"),
        ("08:08", until(None), "no archive to which a backup leads"),
    ] {
        let message = check(&mut status, clock, progress).expect(cause);
        assert!(message.contains("since 2027-01-15T08:01:00Z") && message.contains(cause), "{message}");
    }
    assert_eq!(status.as_ref().and_then(|status| status.age_seconds), Some(420));
    assert_eq!(check(&mut status, "08:09", until(Some("08:09:02"))), None);
    let message = check(&mut status, "08:15", until(Some("20:00"))).expect("a problem");
    assert!(message.contains("lie in the future"), "{message}");
}

#[test]
fn new_backup_does_not_hide_a_stale_archive_of_an_earlier_release() {
    let ranges =
        [("07:00", "07:30"), ("08:00", "08:00")].map(|(from, to)| json!({"fromTime": at(from), "toTime": at(to)}));
    let message = check(&mut None, "08:00", Progress::Succeeded(json!({"ranges": ranges}))).expect("a problem");
    assert!(message.contains("07:30:00Z"), "{message}");
}

#[test]
fn gap_in_the_chain_is_a_problem_until_the_spec_accepts_it() {
    let (service, now) = (with(ARCHIVED), at("08:00"));
    let (mut settings, mut summary) = (service.backup.clone().expect("settings"), BackupSummary::default());
    (summary.last_backup, summary.last_backup_time) = (Some("first".into()), Some(now.clone()));
    for (chain, accepted, found, reason) in [
        (false, None, None, "BackupVerified"),
        (true, None, Some(1), "BackupVerified"),
        (true, None, None, "ChainIncomplete"),
        (true, None, Some(7), "ChainIncomplete"),
        (true, Some(7), Some(7), "BackupVerified"),
        (true, Some(7), Some(9), "ChainIncomplete"),
    ] {
        (settings.chain, settings.chain_from_height, summary.archive) = (chain, accepted, None);
        let report = json!({"archives": [{"archivedUntil": now, "chainFromHeight": found}]});
        check(&mut summary.archive, "08:00", Progress::Succeeded(report));
        assert_eq!(
            assess(&service, &settings, &summary, &[], None, &now).reason.as_str(),
            reason,
            "{accepted:?} {found:?}"
        );
    }
}

#[test]
fn nearly_full_store_is_a_problem_until_a_check_finds_space() {
    let (service, mut summary) = (with(ARCHIVED), BackupSummary::default());
    (summary.last_backup, summary.last_backup_time) = (Some("first".into()), Some(at("08:00")));
    for (clock, is_full, reason) in [("08:00", true, "StoreNearlyFull"), ("08:05", false, "BackupVerified")] {
        let report = json!({"archives": [{"archivedUntil": at(clock)}], "storeNearlyFull": is_full});
        check(&mut summary.archive, clock, Progress::Succeeded(report));
        let settings = service.backup.as_ref().expect("settings");
        assert_eq!(assess(&service, settings, &summary, &[], None, &at(clock)).reason.as_str(), reason);
    }
}
