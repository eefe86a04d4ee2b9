//! Builds the Job for a [`Task`], and reads its progress and its result from its pods.

use std::time::Duration;

use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
use serde_json::{Value, json};

use super::pod::{self, CONTAINER, typed};
use super::task::Task;
use crate::model::drift;
use crate::model::object::HASH;
use crate::model::problem::quoted;
use crate::model::validate::Service;

/// The number of times that a Job starts its command.
const ATTEMPTS: i32 = 3;
/// The time after which Kubernetes ends a Job.
const DEADLINE: Duration = Duration::from_secs(21_600);
/// The time for which a pod may be missing or pending before that is reported.
pub const START_GRACE: Duration = Duration::from_secs(30);
/// The time after which a backup fails if its pod has not started.
pub const START_TIMEOUT: Duration = Duration::from_secs(600);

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
    /// Returns the delay after which the Job should be looked at again.
    pub fn recheck(&self) -> Duration {
        (self.age / 10).max(Duration::from_secs(1))
    }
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
            labels: Some(pod::labels(service)),
            annotations: Some([(HASH.to_owned(), drift::hash(&json!(template)))].into()),
            owner_references: Some(vec![owner]),
            ..Default::default()
        },
        spec: Some(JobSpec {
            template,
            backoff_limit: Some(ATTEMPTS - 1),
            active_deadline_seconds: DEADLINE.as_secs().try_into().ok(),
            pod_failure_policy: Some(typed(failure_policy)),
            ttl_seconds_after_finished: ttl,
            ..Default::default()
        }),
        status: None,
    }
}

/// Reads the progress of `job` from its `pods`, which are sorted by age. `warning` is the newest warning about the
/// object that [`held_up`] returns.
///
/// The result comes from the container, because a sidecar can keep the pod and the Job from ever completing.
pub fn progress(job: &Job, pods: &[Pod], warning: Option<&str>, now: &Time) -> Progress {
    if let Some(ended) = pods.iter().filter_map(termination).find(|ended| ended.exit_code == 0) {
        return match serde_json::from_str(ended.message.as_deref().unwrap_or_default()) {
            Ok(report) => Progress::Succeeded(report),
            Err(_) => Progress::Failed("the command wrote no report".to_owned()),
        };
    }
    let error = pods.iter().rev().find_map(last_error);
    let conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let mut holding = conditions.filter(|condition| condition.status == "True");
    if let Some(end) = holding.find(|condition| ["Failed", "Complete"].contains(&condition.type_.as_str())) {
        return Progress::Failed(match (end.reason.as_deref(), error) {
            (Some("DeadlineExceeded"), _) => format!("the Job did not end within {} hours", DEADLINE.as_secs() / 3600),
            (_, Some(error)) => error,
            (_, None) => "the Job has ended, but its pod is gone, so its result is unknown".to_owned(),
        });
    }
    let waited = held_up(job, pods).map_or(Duration::ZERO, |object| age(object, now));
    let warned = || quoted(warning.unwrap_or("no reason is known; see kubectl describe"));
    // An evicted pod is gone for a while before the next is created, so a missing pod counts only with a warning.
    let is_late = waited >= START_GRACE && (warning.is_some() || !pods.is_empty());
    let cause = pods.last().and_then(start_problem).or_else(|| is_late.then(warned));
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

/// Returns true if the pod's containers have not started.
pub fn is_pending(pod: &Pod) -> bool {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).is_none_or(|phase| phase == "Pending")
}

/// Returns the time since an object was created.
pub fn age(object: &ObjectMeta, now: &Time) -> Duration {
    let created = object.creation_timestamp.as_ref().unwrap_or(now);
    now.0.duration_since(created.0).try_into().unwrap_or_default()
}

fn container(pod: &Pod) -> Option<&ContainerStatus> {
    pod.status.as_ref()?.container_statuses.iter().flatten().find(|container| container.name == CONTAINER)
}

fn termination(pod: &Pod) -> Option<&ContainerStateTerminated> {
    container(pod)?.state.as_ref()?.terminated.as_ref()
}

/// Returns the error with which the pod's command has last exited.
pub fn last_error(pod: &Pod) -> Option<String> {
    let container = container(pod)?;
    let ended = termination(pod).or_else(|| container.last_state.as_ref()?.terminated.as_ref())?;
    let message = ended.message.as_deref().unwrap_or_default();
    let report: Value = serde_json::from_str(message).unwrap_or_default();
    Some(match (report["error"].as_str(), message.lines().rfind(|line| !line.trim().is_empty())) {
        _ if ended.reason.as_deref() == Some("OOMKilled") => {
            "the pod exceeded its memory limit; raise it in spec.pod.resources".to_owned()
        }
        (Some(error), _) => quoted(error),
        _ if message.contains("unrecognized subcommand") => {
            format!("image {} is too old for backups and restores; upgrade spec.image", container.image)
        }
        _ if message.starts_with("error: unexpected argument") => {
            let error = quoted(message.lines().next().unwrap_or_default());
            format!("image {} is too old for a field of the spec; upgrade spec.image ({error})", container.image)
        }
        // The parser of the arguments puts its error first, and advice last.
        _ if message.starts_with("error: ") => quoted(message.lines().next().unwrap_or_default()),
        (None, Some(line)) => quoted(line),
        (None, None) => format!("the command exited with code {}", ended.exit_code),
    })
}

/// Returns the reason why a pod cannot start, if its status has one. The text stays the same while Kubernetes retries.
pub fn start_problem(pod: &Pod) -> Option<String> {
    let container = container(pod)?;
    let waiting = container.state.as_ref()?.waiting.as_ref()?;
    match waiting.reason.as_deref()? {
        "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName" => {
            Some(format!("image {} cannot be pulled", container.image))
        }
        "CreateContainerConfigError" => waiting.message.as_deref().map(quoted),
        _ => None,
    }
}
