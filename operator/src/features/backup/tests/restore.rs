//! Tests of the plan for a restore, and of the status that it gives.

use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use lockstep_api::resource::{RestorePhase, Status};
use lockstep_client::{ReplicaStatus, StatusReport};
use lockstep_types::{FaultModel, Genesis};
use serde_json::json;

use super::*;
use crate::build::command_pod::typed;
use crate::decide::Decision;
use crate::features::backup::job::{Found, Progress};
use crate::features::backup::restore::{Change, Report, follow_claim};
use crate::model::observed::Observed;
use crate::model::stored::Stored;
use crate::{build, conditions};

const RESTORE: &str = "restore: {S3, backup: nightly, toTime: '2027-01-15T08:00:00Z'}";

/// Returns three ready replicas in the objects of `service`. The first `finished` report the end of the import.
fn observed(service: &Service, finished: usize) -> Observed {
    let mut observed = conditions::tests::observed(3);
    observed.objects = build::tests::objects(service).into_iter().map(|object| (object.key(), object)).collect();
    for (ordinal, id) in genesis(3).voters.into_iter().enumerate() {
        let status = ReplicaStatus { service: Some(genesis(3).service), ..ReplicaStatus::unborn(id, 1) };
        let mut report = StatusReport::new(status, None);
        report.restore.get_or_insert_default().finished = ordinal < finished;
        observed.details.reports.insert(ordinal, report);
    }
    observed
}

fn plan(service: &Service, observed: &Observed, found: Option<&Found>) -> (Report, Option<Change>) {
    crate::features::backup::restore::plan(service, observed, &Stored::Unneeded, found)
}

fn started(service: &Service) -> Job {
    match plan(service, &observed(service, 0), None) {
        (_, Some(Change::Start(job))) => *job,
        other => panic!("no Job starts: {other:?}"),
    }
}

fn found(service: &Service, progress: Progress) -> Found {
    Found { metadata: started(service).metadata, age: Duration::ZERO, progress }
}

fn status(service: &Service, report: &Report) -> Status {
    conditions::status(service, &observed(service, 0), &Decision::Converged, None, &[report], &at("08:00"))
}

/// Returns the status and the reason of Ready, Available and Degraded.
fn summary(status: &Status) -> String {
    let each = ["Ready", "Available", "Degraded"].map(|type_| status.condition(type_).expect("a condition"));
    each.map(|condition| format!("{}:{}", &condition.status[..1], condition.reason)).join(" ")
}

fn awaits(service: &Service, existing: Option<&Observed>) -> bool {
    let sizing = build::tests::initial_sizing(service);
    let objects = build::build(service, sizing, existing.and_then(Observed::stateful_set), None);
    objects.iter().any(|object| object.to_json().to_string().contains("LOCKSTEP_AWAIT_RESTORE"))
}

#[test]
fn service_is_unavailable_until_a_replica_reports_the_end_and_is_never_restored_again() {
    let mut service = with(RESTORE);
    assert_eq!(plan(&service, &Observed::default(), None).1, None, "the replicas are not ready");
    let arguments = json!(started(&service))["spec"]["template"]["spec"]["containers"][0]["args"].take();
    let expected = json!(["backup", "restore", "--name=nightly", "--to-time=2027-01-15T08:00:00Z"]);
    assert_eq!(json!(arguments.as_array().expect("arguments")[..4]), expected);

    let job = found(&service, Progress::Succeeded(json!({"sourceService": "old", "height": 7})));
    let (report, _) = plan(&service, &observed(&service, 0), Some(&job));
    assert_eq!(summary(&status(&service, &report)), "F:Restoring F:Restoring F:AsExpected");

    let (report, change) = plan(&service, &observed(&service, 1), Some(&job));
    assert_eq!((report.status.height, change), (Some(7), None), "the Job stays until its result is recorded");
    service.status = status(&service, &report);
    assert_eq!(summary(&service.status), "T:AllReplicasReady T:QuorumReady F:AsExpected");
    assert_eq!(plan(&service, &Observed::default(), Some(&job)), (report.clone(), Some(Change::Delete)));
    assert_eq!(plan(&service, &observed(&service, 0), None), (report, None));
}

#[test]
fn one_byzantine_replica_cannot_end_the_restore() {
    let service =
        Service { recorded: Some(Genesis { fault_model: FaultModel::Byzantine, ..genesis(4) }), ..with(RESTORE) };
    let is_unfinished = |finished| {
        let mut observed = observed(&service, finished);
        observed.pods.clear();
        plan(&service, &observed, None).0.is_unfinished()
    };
    assert_eq!([is_unfinished(1), is_unfinished(2)], [true, false]);

    let mut with_non_voter = observed(&service, 2);
    with_non_voter.pods.clear();
    with_non_voter.details.reports.get_mut(&1).expect("a report").status.replica = genesis(5).voters[4];
    assert!(plan(&service, &with_non_voter, None).0.is_unfinished(), "only reports from voters count");
}

#[test]
fn failed_restore_stays_until_its_job_is_deleted_or_its_spec_is_corrected() {
    let service = with(RESTORE);
    let job = found(&service, Progress::Failed("no backup nightly".into()));
    let (report, change) = plan(&service, &observed(&service, 0), Some(&job));
    assert_eq!(change, None);
    assert_eq!(summary(&status(&service, &report)), "F:RestoreFailed F:Restoring T:RestoreFailed");
    let message = report.status.message.expect("a message");
    assert!(message.contains("no backup nightly") && message.ends_with("kubectl delete job kv-restore -n apps"));

    let corrected = with(&RESTORE.replace("nightly", "daily"));
    assert_eq!(plan(&corrected, &observed(&service, 0), Some(&job)).1, Some(Change::Delete));
    let running = found(&service, Progress::Running);
    assert_eq!(plan(&corrected, &observed(&service, 0), Some(&running)).1, None);
}

#[test]
fn manual_restore_starts_no_job_and_follows_the_replicas() {
    let mut service = Service { machine: Genesis::ETCD.to_owned(), ..with("restore: {manual: true}") };
    assert!(awaits(&service, None));
    let mut waiting = observed(&service, 0);
    let (report, change) = plan(&service, &waiting, None);
    assert_eq!((report.status.phase, change), (RestorePhase::Pending, None));
    assert_eq!(summary(&status(&service, &report)), "F:Restoring F:Restoring F:AsExpected");
    assert!(report.status.message.expect("a message").ends_with("lockstep import etcd --from URL -n apps -s kv"));

    let failed = found(&with(RESTORE), Progress::Failed("no backup nightly".into()));
    assert_eq!(plan(&service, &waiting, Some(&failed)).1, Some(Change::Delete), "the spec was corrected");

    waiting.details.reports.get_mut(&0).expect("a report").restore.get_or_insert_default().source = vec![1].into();
    assert_eq!(plan(&service, &waiting, None).0.status.phase, RestorePhase::Running);
    let (report, change) = plan(&service, &observed(&service, 1), None);
    assert_eq!((report.status.phase, change), (RestorePhase::Completed, None));
    service.status = status(&service, &report);
    assert_eq!(summary(&service.status), "T:AllReplicasReady T:QuorumReady F:AsExpected");
}

#[test]
fn adopted_service_is_not_restored_over_and_keeps_its_clients() {
    let (mut service, running) = (with(RESTORE), observed(&with(""), 0));
    assert!(awaits(&service, None) && !awaits(&service, Some(&running)));
    let (report, change) = plan(&service, &running, None);
    assert_eq!((report.status.phase, change), (RestorePhase::Refused, None));
    service.status = status(&service, &report);
    assert_eq!(summary(&service.status), "F:RestoreRefused T:QuorumReady T:RestoreRefused");
    assert!(!awaits(&service, None), "not even if the StatefulSet is deleted");
}

#[test]
fn restore_from_the_own_store_can_stay_and_follows_successors() {
    let mut service = with("backup: {S3}\n  restore: {S3}");
    let follows = |service: &Service| json!(started(service)).to_string().contains("LOCKSTEP_FOLLOW_SUCCESSORS");
    assert_eq!([&service, &with("restore: {S3}")].map(follows), [true, false]);

    // The field was added to a running service, or its replicas wait on volumes that have data.
    let mut adopted = observed(&service, 0);
    for report in adopted.details.reports.values_mut() {
        (report.restore, report.usage) = (None, Some(Default::default()));
    }
    for running in [observed(&with(""), 0), adopted] {
        service.status = Status::default();
        let (report, change) = plan(&service, &running, None);
        assert_eq!((report.status.phase, change), (RestorePhase::Refused, None));
        assert_eq!(summary(&status(&service, &report)), "T:AllReplicasReady T:QuorumReady F:AsExpected");
    }
}

#[test]
fn other_restore_after_a_completed_one_is_refused_until_it_is_reverted() {
    let mut service = with(RESTORE);
    service.status = status(&service, &plan(&service, &observed(&service, 1), None).0);
    for (field, expected) in [
        ("restore: {S3, toHeight: 5}", "F:RestoreRefused T:QuorumReady T:RestoreRefused"),
        ("", "T:AllReplicasReady T:QuorumReady F:AsExpected"),
        (RESTORE, "T:AllReplicasReady T:QuorumReady F:AsExpected"),
        ("backup: {S3}\n  restore: {S3}", "T:AllReplicasReady T:QuorumReady F:AsExpected"),
    ] {
        service = Service { status: service.status, ..with(field) };
        let (report, change) = plan(&service, &observed(&service, 1), None);
        service.status = status(&service, &report);
        assert_eq!((summary(&service.status).as_str(), change), (expected, None), "{field}");
    }
}

#[test]
fn removing_the_field_restarts_no_replica() {
    assert!(awaits(&with(""), Some(&observed(&with(RESTORE), 3))));
}

#[test]
fn surviving_volume_is_read_in_place_without_a_change_of_ownership() {
    let mut job = started(&with(&format!("restore: {{volume: {{claimName: data-old-1, block: {}}}}}", "a".repeat(64))));
    let user = |claim: &str, node: &str| {
        let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": claim}});
        typed(json!({"metadata": {}, "spec": {"containers": [], "nodeName": node, "volumes": [volume]}}))
    };
    follow_claim(&mut job, "data-old-1", &[user("data-old-0", "n0"), user("data-old-1", "n1")]);
    let pod = json!(job)["spec"]["template"]["spec"].take();
    assert!(pod["affinity"].to_string().contains(r#""values":["n1"]"#), "{}", pod["affinity"]);
    assert_eq!(pod["volumes"][0]["persistentVolumeClaim"], json!({"claimName": "data-old-1", "readOnly": true}));
    assert_eq!(pod["containers"][0]["volumeMounts"][0]["readOnly"], true);
    let context = &pod["securityContext"];
    assert!(context["fsGroup"].is_null() && context["supplementalGroups"] == json!([65532]), "{context}");
    assert_eq!(pod["volumes"][1]["secret"]["defaultMode"], 0o444, "the token is readable without fsGroup");
}

#[test]
fn loss_is_accepted_only_by_the_field_and_stays_in_the_status() {
    let accepts = |service: &Service| json!(started(service)).to_string().contains("--allow-incomplete");
    let service = with("restore: {S3, allowIncomplete: true}");
    assert_eq!([accepts(&with("restore: {S3}")), accepts(&service)], [false, true]);
    let result = |report| {
        let status =
            plan(&service, &observed(&service, 1), Some(&found(&service, Progress::Succeeded(report)))).0.status;
        (status.complete, status.message)
    };
    assert_eq!(result(json!({"complete": true})), (Some(true), None));
    assert_eq!(result(json!({"complete": false, "missing": "a gap"})), (Some(false), Some("a gap".into())));
    assert_eq!(result(json!({"complete": true, "warning": "newer"})), (Some(true), Some("newer".into())));
    assert!(matches!(result(json!({})), (None, Some(doubt)) if doubt.contains("stops at a gap")));

    let mut beside_empty_site = found(&service, Progress::Succeeded(json!({"complete": true})));
    let annotations = beside_empty_site.metadata.annotations.get_or_insert_default();
    annotations.insert("lockstep.dev/sites-without-backups".into(), "c".into());
    let message = plan(&service, &observed(&service, 1), Some(&beside_empty_site)).0.status.message;
    assert!(message.is_some_and(|message| message.contains("site c had an empty store")));

    let mut of_older_site = found(&service, Progress::Succeeded(json!({"complete": true})));
    of_older_site
        .metadata
        .annotations
        .get_or_insert_default()
        .insert("lockstep.dev/instead-of-site".into(), "b".into());
    assert_eq!(plan(&service, &observed(&service, 1), Some(&of_older_site)).0.status.complete, Some(false));
}

#[test]
fn versions_are_raised_only_on_request() {
    let raises = |spec| json!(started(&with(spec))).to_string().contains("--raise-versions");
    assert_eq!(["restore: {S3}", "restore: {S3, raiseVersions: 1000}"].map(raises), [false, true]);
}

#[test]
fn byzantine_manifest_restores_with_its_admin_key_or_waits_for_a_council() {
    let byzantine = |field| Service { fault_model: FaultModel::Byzantine, ..with(field) };
    let from_store = json!(started(&byzantine("backup: {S3}\n  restore: {S3}"))).to_string();
    assert!(from_store.contains("--credentials") && from_store.contains("LOCKSTEP_FOLLOW_SUCCESSORS"), "{from_store}");

    // The field leaves the running service alone, also if it replaces a restore that has completed.
    let mut manual = byzantine("backup: {S3}\n  restore: {manual: true}");
    let (report, change) = plan(&manual, &observed(&with(""), 0), None);
    assert!(!report.is_unsatisfied && !report.is_unfinished() && change.is_none());
    assert_eq!(plan(&manual, &observed(&manual, 0), None).1, None);
    assert!(awaits(&manual, None));

    let restored = with(RESTORE);
    manual.status = status(&restored, &plan(&restored, &observed(&restored, 1), None).0);
    assert!(!plan(&manual, &observed(&manual, 1), None).0.is_unsatisfied);
}
