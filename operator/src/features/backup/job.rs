//! Builds the Job for a [`Task`], and reads its progress and its result from its pods.

use std::time::Duration;

use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
use serde_json::{Value, json};

use super::pod;
use super::task::Task;
use crate::build::command_pod::typed;
use crate::model::command_pod::{CONTAINER, START_GRACE, age, is_pending, last_error, start_problem, termination};
use crate::model::drift;
use crate::model::object::{HASH, controller, with_user_labels};
use crate::model::problem::quoted;
use crate::model::validate::Service;

/// The number of times that a Job starts its command.
const ATTEMPTS: i32 = 3;
/// The least time after which Kubernetes ends a Job.
const DEADLINE: Duration = Duration::from_secs(21_600);
/// The time that a Job gets for each GiB of a large volume. A third of that is state, so this allows 6 MiB a second.
const SECONDS_PER_GIB: u64 = 60;
/// The time after which a backup fails if its pod has not started.
pub const START_TIMEOUT: Duration = Duration::from_secs(600);
/// The time after which Kubernetes deletes a Job that was left behind.
pub const LEFT_JOB_SECONDS: i32 = 600;
/// The cause of [`Progress::Unreported`].
pub const UNREPORTED: &str =
    "its report is missing, or was cut short because the pod has many sidecars; upgrade spec.image, or remove sidecars";

/// How far a Job has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The command runs, or is about to.
    Running,
    /// An attempt has failed with this error, and Kubernetes makes another.
    Retrying(String),
    /// The pod does not start. It has been trying for `waited`.
    Stuck { cause: String, waited: Duration },
    /// The command has ended with this report.
    Succeeded(Value),
    /// The command has succeeded, but its report is unreadable. [`UNREPORTED`] says why.
    Unreported,
    /// The Job has given up with this error.
    Failed(String),
}

/// A Job in the cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Found {
    /// Its metadata.
    pub metadata: ObjectMeta,
    /// The time since its creation.
    pub age: Duration,
    /// Its progress.
    pub progress: Progress,
}

impl Found {
    /// Returns true if the resource of `service` has created the Job.
    pub fn belongs_to(&self, service: &Service) -> bool {
        controller(&self.metadata).is_some_and(|owner| owner.uid == service.owner.uid)
    }

    /// Returns the delay after which the Job should be looked at again.
    pub fn recheck(&self) -> Duration {
        (self.age / 10).max(Duration::from_secs(1))
    }
}

/// Returns the message about a Job of this name that does not [belong](Found::belongs_to) to the service.
pub fn name_taken(name: &str) -> String {
    format!("Job {name} belongs to something else; delete it if nothing needs it")
}

/// Builds the Job `name`. Kubernetes deletes it `ttl` after it has ended.
pub fn build(service: &Service, name: String, owner: OwnerReference, task: &Task<'_>, ttl: Option<i32>) -> Job {
    let mut template = pod::template(service, task);
    template.spec.get_or_insert_default().restart_policy = Some("Never".to_owned());
    let failure_policy = json!({"rules": [
        // The command has rejected its arguments, which another attempt cannot change.
        {"action": "FailJob", "onExitCodes": {"containerName": CONTAINER, "operator": "In", "values": [2]}},
        {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
    ]});
    Job {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: Some(service.namespace.clone()),
            labels: Some(with_user_labels(service, pod::labels(service))),
            annotations: Some([(HASH.to_owned(), drift::hash(&json!(template)))].into()),
            owner_references: Some(vec![owner]),
            ..Default::default()
        },
        spec: Some(JobSpec {
            template,
            backoff_limit: Some(ATTEMPTS - 1),
            active_deadline_seconds: deadline_seconds(service).try_into().ok(),
            pod_failure_policy: Some(typed(failure_policy)),
            ttl_seconds_after_finished: ttl,
            ..Default::default()
        }),
        status: None,
    }
}

fn deadline_seconds(service: &Service) -> u64 {
    let volume_gib = service.size_bytes.bytes().unwrap_or(u64::MAX) >> 30;
    DEADLINE.as_secs().max(volume_gib * SECONDS_PER_GIB)
}

/// Reads the progress of `job` from its `pods`, which are sorted by age. `warning` is the newest warning about the
/// object that [`held_up`] returns.
///
/// The result comes from the container, because a sidecar can keep the pod and the Job from ever completing.
pub fn progress(job: &Job, pods: &[Pod], warning: Option<&str>, now: &Time) -> Progress {
    if let Some(ended) = pods.iter().filter_map(termination).find(|ended| ended.exit_code == 0) {
        return match serde_json::from_str(ended.message.as_deref().unwrap_or_default()) {
            Ok(report) => Progress::Succeeded(report),
            Err(_) => Progress::Unreported,
        };
    }

    // No pod has succeeded, so a Job that has ended gives no result, even if it is complete.
    let error = pods.iter().rev().find_map(last_error);
    let conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let mut holding = conditions.filter(|condition| condition.status == "True");
    let end = holding.find(|condition| matches!(condition.type_.as_str(), "Failed" | "Complete"));
    if let Some(end) = end {
        return Progress::Failed(match (end.reason.as_deref(), error) {
            (Some("DeadlineExceeded"), _) => {
                let allowed = job.spec.as_ref().and_then(|spec| spec.active_deadline_seconds);
                let seconds = allowed.map_or(DEADLINE.as_secs(), i64::unsigned_abs);
                format!("the Job did not end within {} hours", seconds / 3600)
            }
            (_, Some(error)) => error,
            (_, None) => "the Job has ended, but its pod is gone, so its result is unknown".to_owned(),
        });
    }

    let waited = held_up(job, pods).map_or(Duration::ZERO, |object| age(object, now));
    // An evicted pod is gone for a while before the next is created, so a missing pod counts only with a warning.
    let is_late = waited >= START_GRACE && (warning.is_some() || !pods.is_empty());
    let mut cause = pods.last().and_then(start_problem);
    if cause.is_none() && is_late {
        cause = Some(quoted(warning.unwrap_or("no reason is known; see kubectl describe")));
    }
    match (cause, error) {
        (Some(cause), _) => Progress::Stuck { cause: format!("the pod does not start: {cause}"), waited },
        (None, Some(error)) => Progress::Retrying(error),
        (None, None) => Progress::Running,
    }
}

/// Returns the Job if it has no pod, or its newest pod if that is pending.
pub fn held_up<'a>(job: &'a Job, pods: &'a [Pod]) -> Option<&'a ObjectMeta> {
    match pods.last() {
        None => Some(&job.metadata),
        Some(pod) => is_pending(pod).then_some(&pod.metadata),
    }
}
