//! Explains why existing pods do not run, from their statuses and from their own and their claims' events.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStatus, Event, PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use lockstep_api::reason::Reason;

use crate::build::CLIENT_PORT;
use crate::cluster::context::Context;
use crate::cluster::events::{is_warning, list_events, newest_event};
use crate::model::observed::{self, Observed};
use crate::model::problem::{Problem, quoted};
use crate::model::validate::Service;

/// The age from which the events of a pending pod count. Earlier warnings are common and go away by themselves.
const PENDING_GRACE: SignedDuration = SignedDuration::from_secs(30);

/// Returns one problem for each distinct cause, with the pods that it affects.
pub async fn problems(context: &Context, service: &Service, observed: &Observed) -> Vec<Problem> {
    let mut causes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    // The waits already describe pods that are terminating or stranded.
    for (ordinal, pod) in observed.pods.iter().filter(|(_, pod)| !pod.terminating && pod.stranded.is_none()) {
        let Some(details) = observed.details.pods.get(ordinal) else { continue };
        let cause = match &pod.replica {
            Some(replica) if pod.overdue && replica.not_ready.is_none() => Some(
                "its replica is ready but the pod is not, so it gets no clients; check its node, its other containers \
                 and its readiness gates"
                    .to_owned(),
            ),
            Some(_) => None,
            None => cause(context, service, pod, details, observed.details.claims.get(ordinal)).await,
        };
        if let Some(cause) = cause {
            causes.entry(cause).or_default().push(service.pod_name(*ordinal));
        }
    }
    let problem = |(cause, pods): (String, Vec<String>)| Problem {
        reason: Reason::PodsStuck,
        message: format!("{}: {cause}", pods.join(", ")),
    };
    causes.into_iter().map(problem).collect()
}

/// Explains why a pod's replica does not respond, if the cause is known and lasting.
async fn cause(
    context: &Context,
    service: &Service,
    pod: &observed::Pod,
    details: &Pod,
    claim: Option<&PersistentVolumeClaim>,
) -> Option<String> {
    let status = details.status.as_ref()?;
    let created = details.metadata.creation_timestamp.as_ref();
    let is_old = created.is_some_and(|created| Timestamp::now().duration_since(created.0) >= PENDING_GRACE);
    let is_past_grace = is_old || pod.unschedulable;

    // The causes are tried in the order in which a pod starts: its volume, its node, its containers, and the network.
    if is_past_grace
        && let Some(claim) = claim
        && let Some(cause) = claim_cause(context, service, claim).await
    {
        return Some(cause);
    }
    let mut conditions = status.conditions.iter().flatten();
    let unscheduled = conditions.find(|condition| condition.type_ == "PodScheduled" && condition.status == "False");
    if is_past_grace && let Some(unscheduled) = unscheduled {
        return Some(format!(
            "the pod is not scheduled: {}; provide a node that fits, or change the resources, node selector, \
             tolerations or affinity in spec.pod",
            quoted(unscheduled.message.as_deref().unwrap_or("no reason given"))
        ));
    }
    let containers = status.init_container_statuses.iter().chain(&status.container_statuses);
    if let Some(cause) = containers.flatten().find_map(container_cause) {
        return Some(cause);
    }
    if is_old && status.phase.as_deref() == Some("Pending") {
        // A pod keeps the scheduler's warnings after it has got a node.
        let matches = |event: &Event| is_warning(event) && event.reason.as_deref() != Some("FailedScheduling");
        return match newest_event(context, service, &details.metadata, matches).await {
            Some(why) => Some(format!("the pod does not start: {}; repair that volume, Secret or node", quoted(&why))),
            None => pod.overdue.then(|| "the pod is still pending; see kubectl describe pod".to_owned()),
        };
    }
    let all_started = status.container_statuses.iter().flatten().all(|container| container.started == Some(true));
    let is_running = all_started && status.phase.as_deref() == Some("Running");
    if pod.overdue && is_running {
        return Some(format!(
            "the pod runs, but the operator gets no response on port {CLIENT_PORT}; allow that in your \
             NetworkPolicies, and put the operator in the same service mesh"
        ));
    }
    None
}

/// Explains why a claim has no volume, if its phase and its events show that.
async fn claim_cause(context: &Context, service: &Service, claim: &PersistentVolumeClaim) -> Option<String> {
    match claim.status.as_ref()?.phase.as_deref()? {
        "Lost" => Some("the volume claim has lost its volume; restore the PersistentVolume".to_owned()),
        "Pending" => {
            // A missing provisioner and a missing default class cause only events of type Normal.
            let waits =
                |event: &&Event| matches!(event.reason.as_deref(), Some("ExternalProvisioning" | "FailedBinding"));
            let events = list_events(context, service, &claim.metadata).await?;
            let event = events.iter().rfind(|event| is_warning(event)).or_else(|| events.iter().rfind(waits))?;
            Some(format!(
                "the volume claim has no volume: {}; correct spec.storage, or repair the storage class and its \
                 provisioner",
                quoted(event.message.as_deref()?)
            ))
        }
        _ => None,
    }
}

/// Explains why a container does not run. The text is the same in every phase of Kubernetes' retries, so that the
/// status does not change with them.
fn container_cause(container: &ContainerStatus) -> Option<String> {
    let name = &container.name;
    let state = container.state.as_ref()?;
    let waiting = state.waiting.as_ref();
    match waiting.and_then(|waiting| waiting.reason.as_deref()) {
        Some("ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName") => Some(format!(
            "the image of container {name} cannot be pulled; correct spec.image, spec.imagePullPolicy or \
             spec.pod.imagePullSecrets"
        )),
        Some("CreateContainerConfigError") => Some(format!(
            "container {name} cannot be created: {}; provide what it lacks",
            quoted(waiting?.message.as_deref().unwrap_or("no reason given"))
        )),
        _ => {
            let last = state.terminated.as_ref().or_else(|| container.last_state.as_ref()?.terminated.as_ref())?;
            let crashes = !container.ready && container.restart_count > 0 && last.exit_code != 0;
            if !crashes {
                return None;
            }
            Some(match last.reason.as_deref() {
                Some("OOMKilled") => {
                    format!("container {name} exceeds its memory limit; raise it in spec.pod.resources")
                }
                _ => format!("container {name} keeps exiting; kubectl lockstep why shows its last error"),
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::fake_api::{FakeApi, Reply};
    use crate::model::validate::tests::example;

    #[tokio::test]
    async fn pending_claim_costs_one_list_of_events() {
        let event = json!({"metadata": {}, "involvedObject": {}, "reason": "FailedBinding", "message": "no class"});
        let api = FakeApi::new(move |_: &str, _: &str| Reply::Ok(json!({"metadata": {}, "items": [event]})));
        let claim = json!({"metadata": {"uid": "claim"}, "status": {"phase": "Pending"}});
        let cause = claim_cause(&api.context(), &example(), &serde_json::from_value(claim).unwrap()).await;
        assert!(cause.as_deref().is_some_and(|cause| cause.contains("no class")), "{cause:?}");
        assert_eq!(api.requests().len(), 1);
    }
}
