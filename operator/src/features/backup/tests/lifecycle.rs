//! Drives the plan through whole backups, with a model of the API server.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::ResourceExt;
use lockstep_api::backup::{BackupStatus, Phase};
use lockstep_api::reason::Reason;
use serde_json::json;

use super::*;
use crate::features::backup::job::{Progress, START_TIMEOUT};
use crate::features::backup::plan::{self, Step};
use crate::features::backup::{Health, archiver, health};

const HOURLY: &str = "backup: {S3, schedule: '0 * * * *', keep: 2, archive: true}";

fn reached(height: i64) -> Progress {
    Progress::Succeeded(json!({"replayedHeight": height}))
}

struct World {
    service: Service,
    backups: Vec<Backup>,
    /// The arguments and the progress of each Job.
    jobs: BTreeMap<String, (String, Progress)>,
    is_available: bool,
    /// What a check of the archive finds.
    checked_archive: Option<lockstep_api::resource::ArchiveStatus>,
    now: Time,
}

impl World {
    fn new(field: &str) -> Self {
        let (service, checked_archive) = (with(field), field.contains("archive").then(Default::default));
        World { service, backups: vec![], jobs: BTreeMap::new(), is_available: true, checked_archive, now: at("08:30") }
    }

    /// Reconciles until nothing changes.
    fn settle(&mut self) {
        for _ in 0..10 {
            let job = self.job_name().and_then(|name| Some(self.jobs.get(&name)?.1.clone()));
            let steps = plan::plan(&self.service, &self.backups, job.as_ref(), self.is_available, &self.now);
            let settings = self.service.backup.as_ref();
            self.service.status.backup =
                settings.map(|it| health::summary(&self.service, it, &self.backups, &self.now));
            if steps.is_empty() {
                if let Some(summary) = &mut self.service.status.backup {
                    summary.archive = summary.archive.take().or(self.checked_archive.clone());
                }
                return;
            }
            steps.into_iter().for_each(|step| self.apply(step));
        }
        panic!("the plan keeps writing: {:?}", self.backups);
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Create(mut backup) => {
                backup.metadata.uid = backup.metadata.name.clone();
                self.backups.push(*backup);
            }
            Step::Record(name, status) => {
                self.backups.iter_mut().find(|it| it.name_any() == name).expect("the backup").status = Some(*status);
            }
            Step::Delete(name) => self.backups.retain(|backup| backup.name_any() != name),
            Step::Start(job) => {
                assert_eq!(job.owner_references()[0].kind, "ReplicatedServiceBackup");
                let arguments = json!(job)["spec"]["template"]["spec"]["containers"][0]["args"].take();
                let arguments: Vec<String> = serde_json::from_value(arguments).expect("arguments");
                assert_eq!(self.jobs.insert(job.name_any(), (arguments.join(" "), Progress::Running)), None);
            }
            Step::DeleteJob(name) => drop(self.jobs.remove(&name)),
        }
    }

    fn job_name(&self) -> Option<String> {
        plan::current(&self.backups).and_then(plan::job_name)
    }

    /// Sets the progress of the current Job, and returns its arguments.
    fn set_job(&mut self, progress: Progress) -> String {
        let job = self.jobs.get_mut(&self.job_name().expect("a current backup")).expect("its Job");
        job.1 = progress;
        let arguments = job.0.clone();
        self.settle();
        arguments
    }

    fn succeed(&mut self) -> String {
        let report = json!({"height": 7, "time": "then", "digest": "d1", "bytes": 100, "uploadedBytes": 5});
        self.set_job(Progress::Succeeded(report))
    }

    fn advance_to(&mut self, clock: &str) {
        self.now = at(clock);
        self.settle();
    }

    /// Runs a scheduled backup whose pruning removes these, and returns the arguments of the pruning.
    fn back_up(&mut self, clock: &str, removed: &[&str]) -> String {
        self.take_and_verify(clock);
        if self.last().phase == Phase::Verifying {
            self.replay(reached(7));
        }
        self.set_job(Progress::Succeeded(json!({"removed": removed})))
    }

    fn take_and_verify(&mut self, clock: &str) {
        self.advance_to(clock);
        self.succeed();
        self.succeed();
    }

    /// Waits for the Job of the replay, ends it, and returns its arguments.
    fn replay(&mut self, progress: Progress) -> String {
        assert!(!self.jobs.contains_key(&self.job_name().expect("a current backup")), "the archiver gets its time");
        self.now = self.last().replay.as_ref().and_then(|replay| replay.start_time.clone()).expect("a replay");
        self.settle();
        self.set_job(progress)
    }

    /// Returns the last four characters of each name.
    fn names(&self) -> Vec<String> {
        self.backups.iter().map(|backup| backup.name_any().split_off(backup.name_any().len() - 4)).collect()
    }

    fn last(&self) -> &BackupStatus {
        self.backups.last().and_then(|backup| backup.status.as_ref()).expect("a status")
    }

    fn health(&self, archiver: Option<&str>) -> Health {
        let (settings, summary) = (self.service.backup.as_ref().unwrap(), self.service.status.backup.as_ref().unwrap());
        health::assess(&self.service, settings, summary, &self.backups, archiver.map(str::to_owned), &self.now)
    }
}

#[test]
fn scheduled_backup_is_taken_verified_and_pruned() {
    let mut world = World::new(HOURLY);
    world.settle();
    assert_eq!((world.health(None).reason, archiver::build(&world.service)), (Reason::NoBackup, None));
    let rest = "--store=s3://b/team/kv --report=/dev/termination-log";
    assert!(world.succeed().starts_with(&format!("backup create --name=kv-09090909-20270115-0800 {rest} ")));
    assert_eq!((world.last().phase, world.last().verified), (Phase::Verifying, false));
    assert_eq!(world.succeed(), format!("backup verify kv-09090909-20270115-0800 --expect=d1 {rest}"));
    let prune = format!("backup prune --service={} --name-prefix=kv-09090909- --keep=2 {rest}", "09".repeat(16));
    assert_eq!(world.set_job(Progress::Succeeded(json!({"removed": []}))), prune);

    let BackupStatus { phase, verified, height, bytes, uploaded_bytes, .. } = *world.last();
    assert_eq!((phase, verified, height, bytes, uploaded_bytes), (Phase::Completed, true, Some(7), Some(100), Some(5)));
    assert!(world.jobs.is_empty() && world.health(None).is_good() && archiver::build(&world.service).is_some());
    assert_eq!(world.health(Some("it exits")).reason, Reason::ArchiverDown);
    world.service.status.backup.get_or_insert_default().archive.get_or_insert_default().age_seconds = Some(121);
    assert_eq!(world.health(None).reason, Reason::ArchiveStale);
}

#[test]
fn schedule_catches_up_once_and_runs_one_backup_at_a_time() {
    let mut world = World::new(HOURLY);
    world.back_up("08:30", &[]);
    world.is_available = false;
    world.advance_to("10:00");
    assert!(world.health(None).is_good());
    world.advance_to("12:10");
    assert_eq!(world.health(None).reason, Reason::BackupOverdue);
    world.is_available = true;
    world.settle();
    world.advance_to("13:05");
    assert_eq!(world.names(), ["0800", "1200"]);
    world.back_up("13:06", &[]);
    assert_eq!(world.names(), ["0800", "1200", "1300"]);
}

#[test]
fn deleting_a_resource_neither_repeats_nor_forgets_its_backup() {
    let mut world = World::new(HOURLY);
    world.back_up("08:30", &[]);
    world.backups.clear();
    world.advance_to("08:59");
    assert!(world.backups.is_empty() && world.health(None).is_good());
}

#[test]
fn unverified_backups_push_out_no_good_one() {
    let mut world = World::new(HOURLY);
    world.back_up("08:00", &[]);
    for clock in ["09:00", "10:00"] {
        world.advance_to(clock);
        world.succeed();
        world.set_job(Progress::Failed("chunk 3 is corrupt".into()));
        assert_eq!((world.job_name(), world.last().phase), (None, Phase::Failed), "nothing is pruned");
    }
    let Health { reason, message } = world.health(None);
    assert!(reason == Reason::BackupUnverified && message.ends_with("chunk 3 is corrupt"), "{reason}: {message}");
    assert!(world.back_up("11:00", &[]).contains("--keep=4 "));
    // The list names only one of the three removed backups.
    assert!(world.back_up("12:00", &["kv-09090909-20270115-1000"]).contains("--keep=2 "));
    assert_eq!(world.names(), ["1100", "1200"]);
}

#[test]
fn another_digest_is_no_verification() {
    let mut world = World::new(HOURLY);
    world.settle();
    world.succeed();
    world.set_job(Progress::Succeeded(json!({"digest": "d2"})));
    assert_eq!((world.last().phase, world.last().verified), (Phase::Failed, false));
}

#[test]
fn failed_pruning_leaves_the_backup_completed() {
    let mut world = World::new("backup: {S3, schedule: '@hourly', keepFor: 30d}");
    world.settle();
    world.succeed();
    world.succeed();
    assert!(world.set_job(Progress::Failed("access denied".into())).contains("--keep=1 --keep-for=30d "));
    assert_eq!((world.last().phase, world.health(None).reason), (Phase::Completed, Reason::PruneFailed));
}

#[test]
fn pruning_succeeds_although_the_kubelet_has_cut_its_report() {
    let mut world = World::new("backup: {S3, schedule: '@hourly', keep: 1}");
    world.back_up("08:00", &[]);
    world.take_and_verify("09:00");
    let cut = jobs::exited(0, r#"{"removed":["kv-09090909-20270115-0800","kv-0909"#);
    world.set_job(jobs::progress(None, &[cut], None, "09:01"));
    assert_eq!((world.last().phase, world.health(None).reason), (Phase::Completed, Reason::BackupVerified));
    world.back_up("10:00", &["kv-09090909-20270115-0900"]);
    assert_eq!(world.names(), ["1000"]);
}

#[test]
fn other_access_to_a_bucket_keeps_its_backups_and_another_prefix_does_not() {
    for (from, to, names) in
        [("keys", "rotated", &["1000"][..]), ("team/kv/", "team/kv", &["1000"]), ("team", "other", &["0800", "1000"])]
    {
        let settings = HOURLY.replace("S3", S3);
        let mut world = World::new(&settings);
        world.back_up("08:00", &[]);
        world.service.backup = with(&settings.replace(from, to)).backup;
        world.back_up("09:00", &[]);
        assert_eq!(world.last().replay.as_ref().is_some_and(|it| it.from_backup.is_some()), names.len() == 1, "{to}");
        world.back_up("10:00", &["kv-09090909-20270115-0900"]);
        assert_eq!(world.names(), names, "{to}");
    }
}

#[test]
fn changed_store_is_not_vouched_for_until_its_own_backup_which_starts_at_once() {
    for (from, to) in [("bucket: b", "bucket: c"), ("team", "other"), ("keys", "rotated"), ("s3:8333", "other")] {
        let settings = HOURLY.replace("S3", S3);
        let mut world = World::new(&settings);
        world.back_up("08:00", &[]);
        world.service.backup = with(&settings.replace(from, to)).backup;
        world.advance_to("08:10");
        assert_eq!((world.health(None).reason, world.backups.len()), (Reason::NoBackup, 2), "{to}");
        world.back_up("08:10", &[]);
        assert_eq!((world.health(None).reason, world.backups.len()), (Reason::BackupVerified, 2), "{to}");
    }
}

#[test]
fn revert_of_a_bad_store_heals_at_once_and_makes_up_for_its_backup() {
    let stuck = Progress::Stuck { cause: "no volume".into(), waited: Duration::ZERO };
    for (from, progress) in [("keys", Progress::Failed("denied".into())), ("team", stuck)] {
        let settings = HOURLY.replace("S3", S3);
        let mut world = World::new(&settings);
        world.back_up("08:00", &[]);
        world.service.backup = with(&settings.replace(from, "typo")).backup;
        world.advance_to("09:00");
        world.set_job(progress);
        world.advance_to("09:05");
        assert!(!world.health(None).is_good() && world.backups.len() == 2, "the same settings get one attempt");
        world.service.backup = with(&settings).backup;
        world.advance_to("09:06");
        assert!(world.health(None).is_good(), "{from}: {:?}", world.health(None));
        assert_eq!((world.backups.len(), world.last().phase), (3, Phase::Running));
    }
}

#[test]
fn failed_backup_is_repeated_with_new_pod_settings() {
    let mut world = World::new(HOURLY);
    world.settle();
    world.succeed();
    world.set_job(Progress::Failed("the pod exceeded its memory limit".into()));
    world.service.pod = with("pod: {resources: {limits: {memory: 4Gi}}}").pod;
    world.back_up("08:40", &[]);
    assert!(world.health(None).is_good());
}

#[test]
fn archive_is_not_vouched_for_before_its_first_check() {
    let mut world = World { checked_archive: None, ..World::new(HOURLY) };
    world.back_up("08:00", &[]);
    assert_eq!(world.health(None).reason, Reason::WaitingForArchive);
}

#[test]
fn stuck_job_is_reported_and_times_out_and_old_failures_go() {
    let mut world = World::new(HOURLY);
    for clock in ["08:00", "09:00", "10:00", "11:00"] {
        world.advance_to(clock);
        let stuck = |waited| Progress::Stuck { cause: "secret \"keys\" not found".into(), waited };
        world.set_job(stuck(Duration::from_secs(5)));
        assert_eq!(world.health(None).reason, Reason::BackupStuck);
        world.set_job(stuck(START_TIMEOUT));
        let Health { reason, message } = world.health(None);
        assert!(reason == Reason::BackupFailed && message.contains("\"keys\"") && world.jobs.is_empty(), "{message}");
    }
    assert_eq!(world.names(), ["0900", "1000", "1100"]);
}

#[test]
fn manual_backups_queue_get_names_of_their_own_and_prune_nothing() {
    let mut world = World::new("backup: {S3}");
    world.backups = vec![manual("first", "1"), manual(&"a.b-".repeat(25), "2")];
    world.settle();
    assert_eq!((world.jobs.len(), world.last().message.as_deref()), (1, Some("waiting for an earlier backup")));
    let first = world.succeed();
    world.succeed();
    assert_eq!(world.backups[0].phase(), Phase::Completed);
    assert!(world.job_name().is_some_and(|name| name.len() <= 63 && !name.contains('.')));

    world.backups = vec![manual("first", "3")];
    world.settle();
    let again = world.succeed();
    assert!(first.contains("--name=manual.first.") && again.contains("--name=manual.first.") && first != again);
}

#[test]
fn backup_fails_without_a_store_or_after_its_service_was_replaced() {
    let mut world = World::new("");
    world.backups = vec![manual("first", "1")];
    world.settle();
    assert!(world.last().message.as_ref().is_some_and(|message| message.contains("has no store")));

    let mut world = World::new(HOURLY);
    world.settle();
    world.service.recorded = None;
    world.settle();
    assert!(world.last().phase == Phase::Failed && world.jobs.is_empty());
}

#[test]
fn unusable_schedule_is_reported() {
    for schedule in ["61 * * * *", "0 0 30 2 *"] {
        let mut world = World::new(&format!("backup: {{S3, schedule: '{schedule}'}}"));
        world.settle();
        assert_eq!((world.backups.len(), world.health(None).reason), (0, Reason::InvalidSchedule), "{schedule}");
    }
}

#[test]
fn archive_is_replayed_between_consecutive_backups() {
    for (attempts, reason, message) in [
        (vec![reached(9)], "BackupVerified", "0900"),
        (vec![reached(6), reached(7)], "BackupVerified", "0900"),
        (vec![reached(6), reached(6)], "ArchiveUnverified", "it ends at height 6, below 7"),
        (vec![Progress::Failed("a segment is damaged".into())], "ArchiveUnverified", "a segment is damaged"),
    ] {
        let mut world = World::new(HOURLY);
        world.back_up("08:00", &[]);
        world.take_and_verify("09:00");
        for attempt in attempts {
            assert!(world.replay(attempt).starts_with("backup verify kv-09090909-20270115-0800 --replay --service=09"));
        }
        assert!(world.succeed().starts_with("backup prune"));
        let health = world.health(None);
        assert!(health.reason.as_str() == reason && health.message.contains(message), "{health:?}");
        world.back_up("10:00", &[]);
        assert!(world.health(None).is_good());
    }
}

#[test]
fn backup_from_before_the_archive_is_not_replayed() {
    let mut world = World::new("backup: {S3, schedule: '@hourly'}");
    world.back_up("08:00", &[]);
    world.service.backup = with(HOURLY).backup;
    world.take_and_verify("09:00");
    assert_eq!(world.last().phase, Phase::Pruning);
}

#[test]
fn window_keeps_the_backup_before_it() {
    let mut world = World::new("backup: {S3, schedule: '@hourly', keepFor: 90min, archive: true}");
    let [.., last] = ["08:00", "09:00", "10:00", "11:00"].map(|clock| world.back_up(clock, &[]));
    assert!(last.contains("--keep=3 --keep-for=90min "), "{last}");
}

#[test]
fn retention_that_may_mean_months_prunes_nothing() {
    for (schedule, keep_for, expected) in [
        ("@daily", "3m", (Phase::Completed, "AmbiguousRetention")),
        ("@daily", "36m", (Phase::Completed, "AmbiguousRetention")),
        ("* * * * *", "3m", (Phase::Completed, "AmbiguousRetention")),
        ("* * * * *", "30m", (Phase::Pruning, "BackupVerified")),
        ("@daily", "3min", (Phase::Pruning, "BackupVerified")),
    ] {
        let mut world = World::new(&format!("backup: {{S3, schedule: '{schedule}', keepFor: {keep_for}}}"));
        world.take_and_verify("08:30");
        assert_eq!((world.last().phase, world.health(None).reason.as_str()), expected, "{schedule} {keep_for}");
    }
}

#[test]
fn nearly_full_store_is_a_problem_until_a_backup_finds_space() {
    let mut world = World::new("backup: {S3, schedule: '0 * * * *'}");
    world.settle();
    world.set_job(Progress::Succeeded(json!({"digest": "d1", "storeNearlyFull": true})));
    world.succeed();
    world.succeed();
    assert_eq!((world.last().phase, world.health(None).reason), (Phase::Completed, Reason::StoreNearlyFull));
    world.back_up("09:00", &[]);
    assert!(world.health(None).is_good());
}
