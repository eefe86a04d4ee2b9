//! Derives findings from the pods' statuses. All functions are pure.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use kube::ResourceExt;

use super::{conditions, pod_of};
use crate::commands::why::{Context, Finding, Reason, Severity};
use crate::kubectl::k8s::gather::{ClusterState, REPLICA, event_summary, is_warning};
use crate::view::replica_messages::is_disk_full;

/// The time past a pod's deletion timestamp after which its node counts as unresponsive. The grace period is 30 s.
const STUCK_AFTER_SECONDS: i64 = 60;

/// Returns the findings about failing and missing pods.
pub fn findings(state: &ClusterState, context: &Context) -> Vec<Finding> {
    // If the pods could not be listed, they must not be reported as missing.
    let Some(pods) = &state.pods else { return Vec::new() };
    let mut found: Vec<Finding> = pods.iter().filter_map(|pod| check_pod(state, context, pod)).collect();
    if !state.is_stopped() && conditions::degraded(state, "PodsRejected").is_none() {
        found.extend(missing(state, context, pods));
    }
    found
}

/// Returns the first problem of a pod: it does not terminate, cannot be scheduled, or has a container that fails.
fn check_pod(state: &ClusterState, context: &Context, pod: &Pod) -> Option<Finding> {
    let kubectl = &context.kubectl;
    let name = pod.name_any();
    let namespace = state.namespace();
    let describe = format!("{kubectl} describe pod {name} -n {namespace}");
    let problem = |reason, message: String, next: &str| Finding::new(Severity::Wrong, reason, &name, message, next);

    if let Some(since) = &pod.metadata.deletion_timestamp {
        let seconds = state.now.as_second() - since.0.as_second();
        if seconds <= STUCK_AFTER_SECONDS {
            return None;
        }
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).unwrap_or_default();
        let message = format!("the pod should have terminated {seconds} s ago; its node {node} is not responding");
        let next = "restore the node; if it is permanently lost, delete the node or set spec.storage.replaceAfter";
        return Some(problem(Reason::PodStuck, message, next).with_command(format!("{kubectl} describe node {node}")));
    }

    let status = pod.status.as_ref()?;
    let unscheduled = status.conditions.iter().flatten().find(|condition| {
        condition.type_ == "PodScheduled"
            && condition.status == "False"
            && condition.reason.as_deref() == Some("Unschedulable")
    });
    if let Some(condition) = unscheduled {
        let why = condition.message.as_deref().unwrap_or("no reason given");
        let claim = state.claims.iter().flatten().find(|claim| pod_of(claim) == name);
        let next = match claim.and_then(|claim| state.provisioning_problem(claim)) {
            Some(_) => "fix its volume claim first",
            None => {
                "provide a node that is not cordoned, can reach the pod's volume, and fits the resources, node \
                 selector and tolerations in spec.pod"
            }
        };
        return Some(
            problem(Reason::Unschedulable, format!("the pod cannot be scheduled: {why}"), next).with_command(describe),
        );
    }

    // Check the replica's container before any sidecars.
    let containers = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    let (own, sidecars): (Vec<_>, Vec<_>) = containers.partition(|container| container.name == REPLICA);
    for container in own.into_iter().chain(sidecars) {
        if let Some(finding) = check_container(state, context, &name, container) {
            return Some(finding);
        }
    }

    // No container shows a problem, but an event may say why the pod is still pending.
    if status.phase.as_deref() != Some("Pending") {
        return None;
    }
    // A pod keeps the scheduler's warnings after it has got a node.
    let warning = state.newest_event("Pod", &pod.metadata, |event| {
        is_warning(event) && event.reason.as_deref() != Some("FailedScheduling")
    })?;
    let message = format!("the pod does not start: {}", event_summary(warning));
    let next = "repair the volume, Secret or node that the message names";
    Some(problem(Reason::ContainerNotCreated, message, next).with_command(describe))
}

/// Returns a finding if a container of the pod `name` cannot be started, or keeps crashing.
fn check_container(
    state: &ClusterState,
    context: &Context,
    name: &str,
    container: &ContainerStatus,
) -> Option<Finding> {
    let kubectl = &context.kubectl;
    let service = state.resource.name_any();
    let namespace = state.namespace();
    let problem = |reason, message: String, next: &str| Finding::new(Severity::Wrong, reason, name, message, next);
    let describe = format!("{kubectl} describe pod {name} -n {namespace}");
    let edit = format!("{kubectl} edit replicatedservice {service} -n {namespace}");

    let container_state = container.state.as_ref();
    let waiting = container_state.and_then(|state| state.waiting.as_ref());
    let detail = || match waiting.and_then(|waiting| waiting.message.as_deref()).map(str::trim) {
        Some(message) if !message.is_empty() => format!(": {message}"),
        _ => state.warning("Pod", name).map(|event| format!(": {}", event_summary(event))).unwrap_or_default(),
    };
    match waiting.and_then(|waiting| waiting.reason.as_deref()) {
        Some("ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName") => {
            let message = format!("image {} cannot be pulled{}", container.image, detail());
            let next =
                "use an image that the node can pull (spec.image, spec.imagePullPolicy, spec.pod.imagePullSecrets)";
            return Some(problem(Reason::ImageNotPulled, message, next).with_command(edit));
        }
        Some("CreateContainerConfigError" | "CreateContainerError" | "RunContainerError") => {
            let message = format!("the container cannot be created{}", detail());
            let next = "check the pod's events for a missing Secret or other dependency";
            return Some(problem(Reason::ContainerNotCreated, message, next).with_command(describe));
        }
        _ => {}
    }

    let terminated = container_state.and_then(|state| state.terminated.as_ref());
    let last = terminated.or_else(|| container.last_state.as_ref().and_then(|state| state.terminated.as_ref()))?;
    if container.ready || container.restart_count == 0 || last.exit_code == 0 {
        return None;
    }
    let times = container.restart_count;
    let logs = format!("{kubectl} logs {name} -c {} -n {namespace} --previous", container.name);
    let read_the_log = "read the log of the previous container";

    if container.name != REPLICA {
        let message = format!(
            "sidecar container {} exited with code {} and was restarted {times} times",
            container.name, last.exit_code
        );
        return Some(problem(Reason::Crashes, message, read_the_log).with_command(logs));
    }
    if last.reason.as_deref() == Some("OOMKilled") {
        let message = format!("the replica exceeded its memory limit and was killed; restarted {times} times");
        let next = "raise the memory limit in spec.pod.resources";
        return Some(problem(Reason::Crashes, message, next).with_command(edit));
    }
    let Some(log_error) = state.last_log_errors.get(name) else {
        let message = format!("the replica exited with code {} and was restarted {times} times", last.exit_code);
        return Some(problem(Reason::Crashes, message, read_the_log).with_command(logs));
    };

    let message = format!("the replica exited and was restarted {times} times; last error: {log_error}");
    if is_disk_full(log_error) {
        let next = "raise spec.storage.size; the storage class must allow volume expansion";
        return Some(problem(Reason::DiskFull, message, next).with_command(edit));
    }
    let lacks_permission = log_error.contains("is not writable") || log_error.contains("Permission denied");
    let next = if lacks_permission {
        "give the storage class a file system type, so that fsGroup applies, or set the volume's owner in \
         spec.pod.securityContext"
    } else {
        "fix the cause in the error; the log has details"
    };
    Some(problem(Reason::Crashes, message, next).with_command(logs))
}

/// Returns a finding for each pod that does not exist, with the StatefulSet's latest warning. A pod that holds no
/// member yet counts only if there is such a warning.
fn missing(state: &ClusterState, context: &Context, pods: &[Pod]) -> Vec<Finding> {
    let kubectl = &context.kubectl;
    let service = state.resource.name_any();
    let namespace = state.namespace();
    let warning = state.warning("StatefulSet", &service);
    let members = state.resource.status.iter().flat_map(|status| &status.members);
    let mut expected: BTreeSet<String> = members.filter_map(|member| member.pod.clone()).collect();
    // The pods of other sites are named SITE/POD.
    expected.retain(|pod| !pod.contains('/'));
    if warning.is_some() {
        expected.extend((0..state.resource.spec.replicas).map(|ordinal| format!("{service}-{ordinal}")));
    }
    for existing in pods {
        expected.remove(&existing.name_any());
    }

    let why = warning.map(|event| format!(": {}", event_summary(event))).unwrap_or_default();
    let message = format!("the pod does not exist{why}");
    let next = "find out why the StatefulSet does not create it";
    let command = format!("{kubectl} describe statefulset {service} -n {namespace}");
    let finding =
        |pod: &String| Finding::new(Severity::Wrong, Reason::PodMissing, pod, &message, next).with_command(&command);
    expected.iter().map(finding).collect()
}
