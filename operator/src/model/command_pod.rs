//! Reads the state of a pod that runs a `lockstep` command, such as a backup or the delivery worker.

use std::time::Duration;

use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde_json::Value;

use crate::model::problem::quoted;

/// The name of the only container.
pub const CONTAINER: &str = "lockstep";
/// The time for which a pod may be missing or pending before that is reported.
pub const START_GRACE: Duration = Duration::from_secs(30);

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

/// Returns true if the command has had time to start, and runs without being ready.
pub fn is_unready(pod: &Pod, now: &Time) -> bool {
    let Some(container) = container(pod) else { return false };
    let running = container.state.as_ref().and_then(|state| state.running.as_ref());
    let Some(started) = running.and_then(|running| running.started_at.as_ref()) else { return false };
    !container.ready && started.0 + START_GRACE < now.0
}

/// Returns how the command has ended, if it has.
pub fn termination(pod: &Pod) -> Option<&ContainerStateTerminated> {
    container(pod)?.state.as_ref()?.terminated.as_ref()
}

/// Returns the error with which the pod's command has last exited.
pub fn last_error(pod: &Pod) -> Option<String> {
    let container = container(pod)?;
    let ended = termination(pod).or_else(|| container.last_state.as_ref()?.terminated.as_ref())?;
    if ended.reason.as_deref() == Some("OOMKilled") {
        return Some("the pod exceeded its memory limit; raise it in spec.pod.resources".to_owned());
    }

    let message = ended.message.as_deref().unwrap_or_default();
    let report: Value = serde_json::from_str(message).unwrap_or_default();
    if let Some(error) = report["error"].as_str() {
        return Some(quoted(error));
    }

    // The parser of the arguments puts its error first, and advice last.
    let first_line = message.lines().next().unwrap_or_default();
    if message.contains("unrecognized subcommand") {
        return Some(format!("image {} is too old for this command; upgrade spec.image", container.image));
    }
    if message.starts_with("error: unexpected argument") {
        let image = &container.image;
        let error = quoted(first_line);
        return Some(format!("image {image} is too old for a field of the spec; upgrade spec.image ({error})"));
    }
    if message.starts_with("error: ") {
        return Some(quoted(first_line));
    }

    match message.lines().rfind(|line| !line.trim().is_empty()) {
        Some(last_line) => Some(quoted(last_line)),
        None => Some(format!("the command exited with code {}", ended.exit_code)),
    }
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
