//! Tests of the check that a store without an archive still has the newest backup.

use lockstep_api::backup::{BackupStatus, Phase};

use super::access::serving;
use super::api::{run, writes};
use super::*;
use crate::cluster::fake_api::{FakeApi, Reply};
use crate::features::backup::task::Task;
use crate::features::backup::{job, schedule};

/// A service whose store has had today's backup, at height 7.
struct World {
    service: Service,
    backups: Vec<Backup>,
}

impl World {
    fn new(began: &str) -> Self {
        let mut service = with("backup: {S3, schedule: '@daily'}");
        service.status.backup.get_or_insert_default().last_schedule_time = Some(at("00:00"));
        let mut world = World { service, backups: vec![] };
        world.back_up(began, Phase::Completed);
        world
    }

    fn back_up(&mut self, began: &str, phase: Phase) {
        let (mut backup, mut status) =
            (schedule::resource(&self.service, began).expect("one"), BackupStatus::default());
        (status.phase, status.verified, status.height) = (phase, phase == Phase::Completed, Some(7));
        (status.start_time, status.completion_time) = (Some(at(began)), Some(at(began)));
        (status.backup_name, status.service_id) = (backup.metadata.name.clone(), Some("09".repeat(16)));
        status.store = self.service.backup.as_ref().map(|settings| settings.store.clone());
        backup.status = Some(status);
        self.backups.push(backup);
    }

    /// Reconciles, and returns the reason of the condition and the writes.
    async fn reconcile(&mut self, api: FakeApi) -> String {
        let report = run(&api, &self.service).await;
        self.service.status.backup = report.summary;
        [vec![report.health.expect("a condition").reason.to_string()], writes(&api)].concat().join(" ")
    }

    async fn without_job(&mut self) -> String {
        self.reconcile(serving(&[("/keys", allowing("kv"))], &self.backups)).await
    }

    /// Reconciles with a Job for the store of `of` that began at this time, and has ended with this report.
    async fn with_job(&mut self, of: &Service, began: &str, report: Value) -> String {
        let (store, id) = (&of.backup.as_ref().expect("settings").store, "09".repeat(16));
        let mut job = json!(job::build(of, "job".into(), of.owner.clone(), &Task::List { store, service: &id }, None));
        job["metadata"]["creationTimestamp"] = json!(at(began));
        job["status"] = json!({"conditions": [{"type": "Failed", "status": "True"}]});
        let ended = json!({"exitCode": i32::from(report["error"].is_string()), "message": report.to_string()});
        let pod = json!({"status": {"containerStatuses": [{"name": "lockstep", "state": {"terminated": ended}}]}});
        let backups = self.backups.clone();
        self.reconcile(FakeApi::new(move |method: &str, path: &str| match method {
            "POST" => Reply::Ok(json!(manual("written", "1"))),
            _ if path.contains("/jobs/kv-store-check") => Reply::Ok(job.clone()),
            _ if path.contains("/pods") => Reply::Ok(json!({"metadata": {}, "items": [pod]})),
            _ if path.contains("/secrets/") => Reply::Ok(allowing("kv")),
            _ if path.ends_with("backups") => Reply::Ok(json!({"metadata": {}, "items": backups})),
            _ => Reply::NotFound,
        }))
        .await
    }

    async fn check(&mut self, began: &str, report: Value) -> String {
        self.with_job(&self.service.clone(), began, report).await
    }
}

fn newest(height: Option<i64>) -> Value {
    json!({"archives": [{"newestBackupHeight": height}], "truncated": true})
}

#[tokio::test]
async fn store_is_listed_five_minutes_after_the_last_evidence() {
    assert_eq!(World::new("08:26").without_job().await, "BackupVerified");
    let mut world = World::new("08:00");
    assert_eq!(world.without_job().await, "BackupVerified POST jobs");
    assert_eq!(world.check("08:26", newest(Some(7))).await, "BackupVerified");
    assert_eq!(world.check("08:26", newest(Some(7))).await, "BackupVerified DELETE jobs/kv-store-check");
    assert_eq!(world.without_job().await, "BackupVerified");
}

#[tokio::test]
async fn store_must_be_readable_and_have_the_newest_backup() {
    // Earlier releases report only the lists, which may be shortened.
    let listed = |damaged: bool| json!({"backups": [{"height": 3}, {"height": 7, "damaged": damaged}]});
    for (report, expected) in [
        (json!({"error": "access denied"}), "StoreDamaged"),
        (json!({"archives": [], "backups": []}), "StoreDamaged"),
        (newest(None), "StoreDamaged"),
        (newest(Some(6)), "StoreDamaged"),
        (newest(Some(8)), "BackupVerified"),
        (listed(true), "StoreDamaged"),
        (listed(false), "BackupVerified"),
        (json!({"backups": [{"height": 3}], "truncated": true}), "BackupVerified"),
    ] {
        assert_eq!(World::new("08:00").check("08:29", report.clone()).await, expected, "{report}");
    }
}

#[tokio::test]
async fn listing_of_another_store_or_from_before_the_backup_is_discarded() {
    let (mut world, other) = (World::new("08:00"), with("backup: {store: {volume: {claimName: former}}}"));
    assert_eq!(world.with_job(&other, "08:29", newest(None)).await, "BackupVerified DELETE jobs/kv-store-check");
    assert_eq!(world.check("07:59", newest(None)).await, "BackupVerified DELETE jobs/kv-store-check");
}

#[tokio::test]
async fn store_heals_once_it_is_readable_or_has_a_new_backup() {
    let mut world = World::new("08:00");
    world.check("08:28", json!({"error": "access denied"})).await;
    assert_eq!(world.without_job().await, "StoreDamaged POST jobs");
    assert_eq!(world.check("08:29", newest(Some(7))).await, "BackupVerified");

    world.check("08:29:30", newest(None)).await;
    assert_eq!(world.without_job().await, "StoreDamaged POST replicatedservicebackups");
    world.back_up("08:29:40", Phase::Failed);
    assert_eq!(world.without_job().await, "StoreDamaged", "a backup that fails is not repeated");
    world.back_up("08:29:50", Phase::Completed);
    assert_eq!(world.without_job().await, "BackupVerified");
}
