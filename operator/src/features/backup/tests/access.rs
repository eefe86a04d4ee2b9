//! Tests of the consent that a store, a restore and a backup need, and of a store that changes.

use lockstep_api::backup::Phase;
use lockstep_api::reason::Reason;

use super::api::{run, writes};
use super::*;
use crate::build::command_pod::typed;
use crate::cluster::fake_api::{FakeApi, Reply};
use crate::cluster::namespace::Cluster;
use crate::conditions::{self, SECURITY_WARNING};
use crate::decide::Decision;
use crate::features::backup::{State, archiver};
use crate::features::security;

const VOLUME: &str = "backup: {store: {volume: {claimName: shared}}, schedule: '@daily', archive: true}";

/// Returns a server with these backups and objects, by the end of their paths. It accepts every write.
pub fn serving(objects: &[(&'static str, Value)], backups: &[Backup]) -> FakeApi {
    let (objects, backups) = (objects.to_vec(), json!({"metadata": {}, "items": backups}));
    FakeApi::new(move |method: &str, path: &str| match objects.iter().find(|(end, _)| path.ends_with(end)) {
        _ if method != "GET" && path.contains("backups") => Reply::Ok(json!(manual("written", "1"))),
        _ if method != "GET" => Reply::Ok(json!({"metadata": {}})),
        Some((_, object)) => Reply::Ok(object.clone()),
        None if path.contains("/pods") => Reply::Ok(json!({"metadata": {}, "items": []})),
        None if path.ends_with("backups") => Reply::Ok(backups.clone()),
        None => Reply::NotFound,
    })
}

/// Returns a service whose store has had today's backup, and its archiver.
fn backed_up(field: &str) -> (Service, Value) {
    let mut service = with(field);
    let store = service.backup.as_ref().map(|settings| settings.store.clone());
    let summary = service.status.backup.get_or_insert_default();
    (summary.last_backup, summary.last_backup_time, summary.store) = (Some("b".into()), Some(at("00:01")), store);
    summary.last_schedule_time = Some(at("00:00"));
    summary.archive.get_or_insert_default().check_time = Some(at("08:29"));
    let mut archiver = json!(archiver::build(&service).expect("a Deployment"));
    archiver["status"] = json!({"availableReplicas": 1});
    (service, archiver)
}

async fn reason(api: &FakeApi, service: &Service) -> Reason {
    run(api, service).await.health.expect("a condition").reason
}

#[tokio::test]
async fn restore_reads_only_what_allows_the_service() {
    let volume = format!("restore: {{volume: {{claimName: keys, block: '{}'}}}}", "0".repeat(64));
    for field in [&volume, "restore: {S3}", "restore: {store: {volume: {claimName: keys}}}"] {
        for (objects, starts) in [
            (vec![], false),
            (vec![("/keys", json!({"metadata": {}}))], false),
            (vec![("/keys", allowing("shop"))], false),
            (vec![("/keys", allowing("kv"))], true),
        ] {
            let (api, observed) = (serving(&objects, &[]), conditions::tests::observed(3));
            let report = restore_step(&api.context(), &with(field), &observed, true, &mut State::default()).await;
            let message = report.and_then(|report| report.status.message).expect("a message");
            assert_eq!(writes(&api) == ["POST jobs"], starts, "{field}: {objects:?}");
            assert_eq!(message.ends_with("/keys allow.lockstep.dev/kv=true -n apps"), !starts, "{message}");
        }
    }
}

#[tokio::test]
async fn claim_is_taken_only_if_it_has_no_volume_and_no_service() {
    let replica = json!({"metadata": {"labels": {"app.kubernetes.io/name": "lockstep"}}});
    let bound = json!({"metadata": {}, "spec": {"volumeName": "pv"}});
    let cloned =
        json!({"metadata": {}, "spec": {"dataSource": {"kind": "PersistentVolumeClaim", "name": "data-shop-0"}}});
    for claim in [replica, bound, cloned, allowing("shop")] {
        let api = serving(&[("/shared", claim.clone())], &[]);
        assert_eq!((reason(&api, &with(VOLUME)).await, writes(&api)), (Reason::ConsentMissing, vec![]), "{claim}");
    }
    let api = serving(&[("/shared", json!({"metadata": {"resourceVersion": "7"}}))], &[]);
    assert_eq!(reason(&api, &with(VOLUME)).await, Reason::NoBackup);
    assert_eq!(writes(&api), ["PATCH persistentvolumeclaims/shared", "POST replicatedservicebackups"]);
    let patch = api.requests().into_iter().find(|(line, _)| line.starts_with("PATCH")).expect("a patch").1;
    assert_eq!(patch["metadata"], json!({"resourceVersion": "7", "labels": {"allow.lockstep.dev/kv": "true"}}));
}

#[tokio::test]
async fn store_is_vouched_for_only_while_its_claim_is_the_same_and_consents() {
    let (service, archiver) = backed_up(VOLUME);
    let claim = |field: &str, clock: &str| {
        let mut claim = allowing("kv");
        claim["metadata"][field] = json!(at(clock));
        Some(claim)
    };
    for (claim, expected, written) in [
        (claim("creationTimestamp", "00:00"), Reason::BackupVerified, &[][..]),
        (claim("creationTimestamp", "08:00"), Reason::NoBackup, &["POST replicatedservicebackups"]),
        (claim("deletionTimestamp", "08:00"), Reason::ConsentMissing, &[]),
        (None, Reason::ConsentMissing, &[]),
        (Some(allowing("shop")), Reason::ConsentMissing, &["DELETE deployments/kv-archiver"]),
    ] {
        let objects =
            Vec::from_iter(claim.map(|it| ("/shared", it)).into_iter().chain([("-archiver", archiver.clone())]));
        let api = serving(&objects, &[]);
        assert_eq!(reason(&api, &service).await, expected);
        assert_eq!(writes(&api), written, "{expected}");
    }
}

#[tokio::test]
async fn archiver_stays_with_its_store_until_a_backup_has_proven_the_new_one() {
    let (mut service, archiver) = backed_up(VOLUME);
    service.backup = with(&VOLUME.replace("shared", "other")).backup;
    for (claim, expected, written) in [
        (None, Reason::ConsentMissing, &[][..]),
        (Some(allowing("shop")), Reason::ConsentMissing, &[]),
        (Some(allowing("kv")), Reason::NoBackup, &["POST replicatedservicebackups"]),
    ] {
        let objects =
            Vec::from_iter(claim.map(|it| ("/other", it)).into_iter().chain([("-archiver", archiver.clone())]));
        let api = serving(&objects, &[]);
        let report = run(&api, &service).await;
        assert_eq!(
            (report.health.expect("a condition").reason, report.summary.expect("one").last_backup),
            (expected, None)
        );
        assert_eq!(writes(&api), written);
    }
}

#[tokio::test]
async fn service_of_an_earlier_release_keeps_its_store_without_a_label() {
    let (mut service, archiver) = backed_up("backup: {S3, schedule: '@daily', archive: true}");
    service.status.genesis = Some("recorded".into());
    service.status.backup.as_mut().expect("a summary").store = None;
    let api = serving(&[("/keys", json!({"metadata": {}})), ("-archiver", archiver)], &[]);
    assert_eq!((reason(&api, &service).await, writes(&api)), (Reason::BackupVerified, vec![]));
}

#[tokio::test]
async fn backup_goes_only_to_a_store_that_the_service_allows() {
    let service = with("backup: {S3}\n  backupBuckets: [{bucket: listed, workloadIdentity: {roleArn: 'arn:a'}}]");
    let own = |field: &str, value: &str| {
        let mut store = json!(service.backup.as_ref().expect("settings").store);
        store["s3"][field] = json!(value);
        store
    };
    let role = |audience: Option<&str>| {
        let identity = json!({"roleArn": "arn:a", "audience": audience});
        json!({"s3": {"bucket": "listed", "workloadIdentity": identity}})
    };
    for (store, starts) in [
        (own("prefix", "elsewhere"), true),
        (own("endpoint", "http://theirs"), false),
        (own("bucket", "theirs"), false),
        (own("credentialsSecret", "other"), false),
        (role(None), true),
        (role(Some("vault")), false),
        (json!({"volume": {"claimName": "keys"}}), true),
        (json!({"volume": {"claimName": "theirs"}}), false),
    ] {
        for (created, waiting) in [("08:29", Phase::Pending), ("08:00", Phase::Failed)] {
            let mut backup = manual("copy", "1");
            (backup.spec.store, backup.metadata.creation_timestamp) = (typed(store.clone()), Some(at(created)));
            let objects = [("/keys", allowing("kv")), ("/other", allowing("kv")), ("/theirs", json!({"metadata": {}}))];
            let api = serving(&objects, &[backup]);
            run(&api, &service).await;
            let (_, written) = api.requests().into_iter().find(|(line, _)| line.starts_with("PUT")).expect("a status");
            assert_eq!(written["status"]["phase"], json!(if starts { Phase::Running } else { waiting }), "{store}");
        }
    }
}

#[tokio::test]
async fn service_of_an_earlier_release_keeps_only_the_buckets_of_its_backups() {
    let to = |bucket: &str| {
        let mut backup = manual("copy", "1");
        backup.spec.store = typed(json!({"s3": {"bucket": bucket, "credentialsSecret": "offsite"}}));
        backup.metadata.creation_timestamp = Some(at("08:29"));
        serving(&[("/offsite", json!({"metadata": {}}))], &[backup])
    };
    let mut service = with("");
    service.status.genesis = Some("recorded".into());
    let findings = security::step(&Cluster { context: &to("used").context(), service: &service }).await;
    let observed = conditions::tests::observed(3);
    service.status = conditions::status(&service, &observed, &Decision::Converged, None, &[&findings], &at("08:29"));
    let warning = &service.status.condition(SECURITY_WARNING).expect("a warning").message;
    assert!(warning.contains("kubectl label secret/offsite") && warning.contains("the bucket used;"), "{warning}");

    for (api, phase) in [(to("used"), Phase::Running), (to("new"), Phase::Pending)] {
        run(&api, &service).await;
        let (_, written) = api.requests().into_iter().find(|(line, _)| line.starts_with("PUT")).expect("a status");
        assert_eq!(written["status"]["phase"], json!(phase));
    }
}

#[tokio::test]
async fn archiver_of_a_former_store_stops_when_that_withdraws_its_consent() {
    for (field, name) in [(VOLUME, "/shared"), ("backup: {S3, schedule: '@daily', archive: true}", "/keys")] {
        let (mut service, archiver) = backed_up(field);
        service.backup = with(&VOLUME.replace("shared", "missing")).backup;
        for (user, written) in [("kv", &[][..]), ("shop", &["DELETE deployments/kv-archiver"])] {
            let api = serving(&[(name, allowing(user)), ("-archiver", archiver.clone())], &[]);
            run(&api, &service).await;
            assert_eq!(writes(&api), written, "{name} allows {user}");
        }
    }
}
