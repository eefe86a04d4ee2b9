//! Decides the next steps for the backups of one service. The functions are pure.
//!
//! One backup runs at a time, and has a Job in each of the phases Running, Verifying and Pruning. The result of a Job
//! is recorded before the Job is deleted. Only a scheduled backup that has been verified leads to pruning.
//!
//! With an archive, Verifying has a second Job, which replays the blocks since the previous backup. Its failure does
//! not fail the new backup, which is then needed all the more.
//!
//! For example, a scheduled backup of a service with an archive takes these steps, one row in each reconcile:
//!
//! ```text
//! Phase      Job of the phase   Steps
//! Pending    -                  Record(Running)
//! Running    none               Start(create)
//! Running    succeeded          Record(Verifying, digest), DeleteJob(create)
//! Verifying  none               Start(verify)
//! Verifying  succeeded          Record(verified), DeleteJob(verify)
//! Verifying  none               Start(replay)
//! Verifying  succeeded          Record(Pruning), DeleteJob(replay)
//! Pruning    none               Start(prune)
//! Pruning    succeeded          Delete(each removed backup), Record(Completed), DeleteJob(prune)
//! ```

use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{Resource, ResourceExt};
use lockstep_api::backup::{self, BackupStatus, Phase, ReplayStatus, ReplicatedServiceBackup as Backup};
use lockstep_api::resource::Store;
use serde_json::Value;

use super::job::{self, Progress, START_TIMEOUT};
use super::schedule::{self, is_scheduled};
use super::task::Task;
use super::{catch_up, retention};
use crate::model::command_pod::age;
use crate::model::validate::Service;

/// The time that the archiver gets to upload the blocks up to a new backup.
const REPLAY_DELAY: Duration = Duration::from_secs(15);
/// The further time that it gets, once, if the replay ended below that backup.
const REPLAY_GRACE: Duration = Duration::from_secs(120);
/// The number of resources that are kept of scheduled backups that stored nothing.
const FAILURES_KEPT: usize = 3;
/// The time for which a failed Job and its logs are kept.
const FAILED_JOB_SECONDS: i32 = 3600;

/// One write to the API server.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Create the resource of a scheduled backup.
    Create(Box<Backup>),
    /// Write the status of the backup with this name.
    Record(String, Box<BackupStatus>),
    /// Delete the resource with this name. Its data stays.
    Delete(String),
    /// Create this Job.
    Start(Box<Job>),
    /// Delete the Job with this name.
    DeleteJob(String),
}

/// Returns the backup that has started, or else the oldest that waits. `backups` are sorted by age.
pub fn current(backups: &[Backup]) -> Option<&Backup> {
    let unfinished = backups.iter().filter(|backup| !backup.is_finished());
    // `false` sorts first, and the first of equal keys wins.
    unfinished.min_by_key(|backup| backup.phase() == Phase::Pending)
}

/// Returns the name of the Job for the backup's phase. It fits in a label.
pub fn job_name(backup: &Backup) -> Option<String> {
    let step = match backup.phase() {
        Phase::Running => "create",
        Phase::Verifying => match replay(backup) {
            None => "verify",
            Some(ReplayStatus { height: None, .. }) => "replay",
            // The first replay has ended below the backup.
            Some(_) => "repeat",
        },
        Phase::Pruning => "prune",
        _ => return None,
    };
    // With the step, the suffix and two hyphens, the name stays within the 63 characters of a label.
    let start: String = backup.name_any().replace('.', "-").chars().take(46).collect();
    Some(format!("{start}-{step}-{}", schedule::suffix(backup)))
}

/// Returns the replay, if that is the backup's current step.
fn replay(backup: &Backup) -> Option<&ReplayStatus> {
    let status = backup.status.as_ref()?;
    if status.phase == Phase::Verifying && status.verified { status.replay.as_ref() } else { None }
}

/// Returns the steps, in order. `job` is the progress of the Job of the [`current`] backup, if that exists.
pub fn plan(
    service: &Service,
    backups: &[Backup],
    job: Option<&Progress>,
    is_available: bool,
    now: &Time,
) -> Vec<Step> {
    let Some(backup) = current(backups) else { return plan_idle(service, backups, is_available, now) };
    let mut steps = match job_name(backup) {
        None => start(service, backup, is_available, now).into_iter().collect(),
        Some(name) => Running { service, backups, backup, job: name, now }.next(job),
    };
    if let Some(deletion) = steps.iter().position(|step| matches!(step, Step::DeleteJob(_))) {
        debug_assert!(
            steps[..deletion].iter().any(|step| matches!(step, Step::Record(..))),
            "the result of a Job must be recorded before the Job is deleted"
        );
    }

    for other in backups {
        let is_queued = other.phase() == Phase::Pending && other.name_any() != backup.name_any();
        if is_queued && let Some(step) = note(other, Some("waiting for an earlier backup".to_owned())) {
            steps.push(step);
        }
    }
    steps
}

/// Returns the steps while all backups have ended: creates the next one if it is due, and deletes old failures.
fn plan_idle(service: &Service, backups: &[Backup], is_available: bool, now: &Time) -> Vec<Step> {
    let can_create = |due: &Backup| is_available && backups.iter().all(|backup| backup.name_any() != due.name_any());
    let scheduled = schedule::due(service, now).map(|(due, _)| due).filter(can_create);
    let due = scheduled.or_else(|| catch_up::due(service, backups, now).filter(can_create));

    let mut steps = Vec::new();
    if let Some(due) = due {
        steps.push(Step::Create(Box::new(due)));
    }
    steps.extend(old_failures(service, backups));
    steps
}

/// Returns the step for a pending backup that may not use its store. It fails in the end, because others wait for it.
pub fn hold(backup: &Backup, cause: String, now: &Time) -> Option<Step> {
    if age(&backup.metadata, now) < START_TIMEOUT {
        return note(backup, Some(cause));
    }
    Some(record(backup, |status| finish(status, Some(cause), now)))
}

/// Returns the step that sets the backup's message, unless it has that message.
pub fn note(backup: &Backup, message: Option<String>) -> Option<Step> {
    let is_known = backup.status.as_ref().is_some_and(|status| status.message == message);
    if is_known {
        return None;
    }
    Some(record(backup, |status| status.message = message))
}

/// Returns the step that writes the backup's status after `change`. The message is cleared unless `change` sets one.
fn record(backup: &Backup, change: impl FnOnce(&mut BackupStatus)) -> Step {
    let mut status = backup.status.clone().unwrap_or_default();
    status.message = None;
    change(&mut status);
    Step::Record(backup.name_any(), Box::new(status))
}

/// Ends a backup. It has completed if it is verified, even if pruning then fails.
fn finish(status: &mut BackupStatus, message: Option<String>, now: &Time) {
    status.phase = if status.verified { Phase::Completed } else { Phase::Failed };
    status.message = message;
    status.completion_time = Some(now.clone());
}

/// Starts a pending backup. Its store is recorded, so that a change of the spec cannot separate its Jobs.
fn start(service: &Service, backup: &Backup, is_available: bool, now: &Time) -> Option<Step> {
    let fail = |message: String| Some(record(backup, |status| finish(status, Some(message), now)));
    if let Err(errors) = backup::validate(backup) {
        return fail(errors.join("; "));
    }
    let service_store = service.backup.as_ref().map(|settings| &settings.store);
    let Some(store) = backup.spec.store.as_ref().or(service_store) else {
        return fail(
            "the backup has no store; create another with spec.store, or set the service's spec.backup".into(),
        );
    };
    let genesis = if is_available { service.recorded.as_ref() } else { None };
    let Some(genesis) = genesis else {
        return note(backup, Some("waiting until the service is available".to_owned()));
    };
    Some(record(backup, |status| {
        status.phase = Phase::Running;
        status.start_time = Some(now.clone());
        status.store = Some(store.clone());
        status.service_id = Some(genesis.service.to_string());
        status.backup_name = Some(schedule::stored_name(service, backup));
    }))
}

/// Returns the deletions of the scheduled backups that stored nothing, except for the newest [`FAILURES_KEPT`].
fn old_failures(service: &Service, backups: &[Backup]) -> impl Iterator<Item = Step> {
    let failed = backups.iter().rev().filter(move |backup| is_scheduled(service, backup) && !is_stored(backup));
    failed.skip(FAILURES_KEPT).map(|backup| Step::Delete(backup.name_any()))
}

fn is_stored(backup: &Backup) -> bool {
    backup.status.as_ref().is_some_and(|status| status.digest.is_some())
}

/// Returns true if the backup went to `store`, with whatever credentials.
pub fn is_in(status: &BackupStatus, store: &Store) -> bool {
    status.store.as_ref().is_some_and(|own| own.is_same_place(store))
}

/// A backup that has started.
struct Running<'a> {
    service: &'a Service,
    backups: &'a [Backup],
    backup: &'a Backup,
    /// The name of the Job for its phase.
    job: String,
    now: &'a Time,
}

impl Running<'_> {
    /// Returns the steps for the progress of the phase's Job, which is `None` if that Job does not exist.
    fn next(&self, job: Option<&Progress>) -> Vec<Step> {
        let backup = self.backup;
        let delete_job = Step::DeleteJob(self.job.clone());
        let Some(task) = self.task() else {
            // Pruning may be suspended, or the schedule may have been removed since the verification.
            if backup.phase() == Phase::Pruning {
                return vec![self.finish(None), delete_job];
            }
            let message = "the service was replaced while the backup was running".to_owned();
            return vec![self.finish(Some(message)), delete_job];
        };
        match job {
            // The archiver still has time to upload the blocks.
            None if replay(backup).is_some_and(|replay| replay.start_time.as_ref() > Some(self.now)) => Vec::new(),
            None => {
                let owner = backup.controller_owner_ref(&()).unwrap_or_default();
                let job = job::build(self.service, self.job.clone(), owner, &task, Some(FAILED_JOB_SECONDS));
                vec![Step::Start(Box::new(job))]
            }
            Some(Progress::Running) => note(backup, None).into_iter().collect(),
            Some(Progress::Stuck { .. } | Progress::Retrying(_)) if self.has_former_store() => {
                vec![self.fail("spec.backup.store has changed"), delete_job]
            }
            Some(Progress::Stuck { cause, waited }) if *waited >= START_TIMEOUT => vec![self.fail(cause), delete_job],
            Some(Progress::Stuck { cause, .. } | Progress::Retrying(cause)) => {
                note(backup, Some(format!("Job {}: {cause}", self.job))).into_iter().collect()
            }
            // A failed Job stays for its logs, until Kubernetes deletes it.
            Some(Progress::Failed(error)) => vec![self.fail(error)],
            // The next pruning deletes the resources of the backups that this one has removed.
            Some(Progress::Unreported) if backup.phase() == Phase::Pruning => vec![self.finish(None), delete_job],
            Some(Progress::Unreported) => vec![self.fail(job::UNREPORTED)],
            Some(Progress::Succeeded(report)) => [self.conclude(report), vec![delete_job]].concat(),
        }
    }

    /// Returns true if the backup is unverified, and uses settings of the store that the service no longer has.
    fn has_former_store(&self) -> bool {
        let (Some(status), Some(settings)) = (&self.backup.status, &self.service.backup) else { return false };
        let uses_service_store = self.backup.spec.store.is_none();
        uses_service_store && !status.verified && status.store.as_ref() != Some(&settings.store)
    }

    /// Returns the command of the phase, unless it no longer applies to the service.
    fn task(&self) -> Option<Task<'_>> {
        let status = self.backup.status.as_ref()?;
        let store = status.store.as_ref()?;
        let name = status.backup_name.as_deref()?;
        let id = status.service_id.as_deref()?;
        let is_same_service = self.service.recorded.as_ref().is_some_and(|genesis| genesis.service.to_string() == id);
        match status.phase {
            Phase::Running => is_same_service.then_some(Task::Create { store, name }),
            Phase::Verifying => Some(match replay(self.backup) {
                Some(replay) => Task::Replay { store, service: id, from: replay.from_backup.as_deref()? },
                None => Task::Verify { store, name, digest: status.digest.as_deref()? },
            }),
            _ => {
                let settings = self.service.backup.as_ref()?;
                let is_store_of_schedule = settings.schedule.is_some() && settings.store.is_same_place(store);
                if !is_store_of_schedule || !is_same_service || retention::ambiguity(settings, self.now).is_some() {
                    return None;
                }
                let stored: Vec<_> = self.siblings().map(|(_, status)| status).collect();
                let keep = retention::keep(settings, &stored, self.now);
                let prefix = schedule::prefix(self.service)?;
                Some(Task::Prune { store, service: id, prefix, keep, keep_for: settings.keep_for.as_deref() })
            }
        }
    }

    /// Returns the scheduled backups in this backup's store, newest first.
    fn siblings(&self) -> impl Iterator<Item = (String, &BackupStatus)> {
        let store = self.backup.status.as_ref().and_then(|status| status.store.as_ref());
        let stored = self.backups.iter().rev().filter(|backup| is_scheduled(self.service, backup) && is_stored(backup));
        let statuses = stored.filter_map(|backup| Some((backup.name_any(), backup.status.as_ref()?)));
        statuses.filter(move |(_, status)| store.is_some_and(|store| is_in(status, store)))
    }

    /// Plans the replay if the service archives to this backup's store. A backup from before the archive has no
    /// `replay`, and is not expected to lead anywhere.
    fn plan_replay(&self, own: &BackupStatus) -> Option<ReplayStatus> {
        let settings = self.service.backup.as_ref()?;
        if !settings.archive || !is_in(own, &settings.store) {
            return None;
        }
        let statuses = self.backups.iter().filter_map(|backup| backup.status.as_ref());
        let earlier = statuses
            .filter(|other| other.verified && is_in(other, &settings.store) && other.service_id == own.service_id);
        let previous = earlier.max_by_key(|other| other.height);

        // Even an empty replay tells the next backup that the archive should lead on from this one.
        let mut replay = ReplayStatus::default();
        if let Some(previous) = previous
            && previous.replay.is_some()
        {
            replay.from_backup = previous.backup_name.clone();
            replay.start_time = Some(Time(self.now.0 + REPLAY_DELAY));
        }
        Some(replay)
    }

    /// Records the height that the replay has reached, or its error.
    fn conclude_replay(&self, result: Result<i64, &str>) -> Step {
        record(self.backup, |status| {
            let goal = status.height.unwrap_or_default();
            let replay = status.replay.get_or_insert_default();
            let is_first = replay.height.is_none();
            replay.height = result.ok();
            match result {
                Ok(height) if height >= goal => {}
                // The archiver may only be late, so the phase stays and the replay is repeated once.
                Ok(_) if is_first => {
                    replay.start_time = Some(Time(self.now.0 + REPLAY_GRACE));
                    return;
                }
                Ok(height) => replay.error = Some(format!("it ends at height {height}, below {goal}")),
                Err(error) => replay.error = Some(error.to_owned()),
            }
            self.end_verification(status);
        })
    }

    /// Moves a scheduled backup on to pruning, and completes a manual one.
    fn end_verification(&self, status: &mut BackupStatus) {
        debug_assert!(status.verified, "only a verified backup may lead to pruning");
        if is_scheduled(self.service, self.backup) {
            status.phase = Phase::Pruning;
        } else {
            finish(status, None, self.now);
        }
    }

    /// Records the report of the phase's Job, and moves to the next phase.
    fn conclude(&self, report: &Value) -> Vec<Step> {
        let text = |field: &str| report[field].as_str().map(str::to_owned);
        let digest = text("digest").filter(|digest| digest.chars().all(|digit| digit.is_ascii_hexdigit()));
        let recorded = self.backup.status.as_ref().and_then(|status| status.digest.clone());
        match self.backup.phase() {
            Phase::Running if digest.is_some() => vec![record(self.backup, |status| {
                status.phase = Phase::Verifying;
                status.digest = digest;
                status.time = text("time");
                status.height = report["height"].as_i64();
                status.bytes = report["bytes"].as_i64();
                status.uploaded_bytes = report["uploadedBytes"].as_i64();
                status.store_nearly_full = report["storeNearlyFull"] == true;
                status.replay = self.plan_replay(status);
            })],
            Phase::Verifying if replay(self.backup).is_some() => {
                let height = report["replayedHeight"].as_i64().ok_or("the command reported no height");
                vec![self.conclude_replay(height)]
            }
            Phase::Verifying if digest == recorded => vec![record(self.backup, |status| {
                status.verified = true;
                let needs_replay = status.replay.as_ref().is_some_and(|replay| replay.from_backup.is_some());
                if !needs_replay {
                    self.end_verification(status);
                }
            })],
            Phase::Pruning => {
                // The list may be truncated, or lack what an interrupted attempt removed. Pruning goes by age, so
                // whatever is older than a removed backup is gone too.
                let removed = report["removed"].as_array().map_or(&[][..], Vec::as_slice);
                let is_removed = |name: &str| removed.iter().any(|listed| listed == name);
                let gone = self.siblings().skip_while(|(name, _)| !is_removed(name));
                let mut steps: Vec<Step> = gone.map(|(name, _)| Step::Delete(name)).collect();
                steps.push(self.finish(None));
                steps
            }
            _ => vec![self.fail("the command did not report the expected digest")],
        }
    }

    /// Records the failure of the phase's Job. It ends the backup, unless the Job is a replay.
    fn fail(&self, error: &str) -> Step {
        let what = match self.backup.phase() {
            Phase::Running => "the backup",
            Phase::Verifying if replay(self.backup).is_some() => return self.conclude_replay(Err(error)),
            Phase::Verifying => "the verification",
            _ => "pruning",
        };
        self.finish(Some(format!("{what} failed: {error}")))
    }

    fn finish(&self, message: Option<String>) -> Step {
        record(self.backup, |status| finish(status, message, self.now))
    }
}
