//! Derives findings from a service's Kubernetes objects: its volume claims and the operator.
//! Also merges them with the findings that come from the replicas. All functions are pure.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Container, Pod};
use kube::ResourceExt;

use super::conditions::{self, BLOCKED_ADVICE};
use super::{pod_of, pods};
use crate::commands::why::{Context, Finding, Reason, Redundancy, Severity};
use crate::kubectl::k8s::gather::{ClusterState, OPERATOR, OPERATOR_LABELS, event_summary};

/// Returns the findings that follow from the Kubernetes objects alone.
pub fn findings(state: &ClusterState, context: &Context, redundancy: &Redundancy) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(finding) = operator(state, context) {
        found.push(finding);
    }
    found.extend(claims(state, context, redundancy));
    found.extend(pods::findings(state, context));
    let has_problem = found.iter().any(is_problem);
    found.extend(conditions::findings(state, context, has_problem));
    for text in &state.unread {
        let next = "the diagnosis may be incomplete; try again, or request the permission (see docs/reference/cli.md)";
        found.push(Finding::new(Severity::Note, Reason::Unread, &state.resource.name_any(), text.clone(), next));
    }
    found
}

fn is_problem(finding: &Finding) -> bool {
    finding.severity != Severity::Note
}

/// Merges the cluster's findings with the replicas'.
///
/// A finding about a pod replaces the symptoms that its replica shows, such as being unreachable. For an unreachable
/// replica without such a finding, the message gains the pod's node.
pub fn join(
    state: &ClusterState,
    cluster: Vec<Finding>,
    replicas: Vec<Finding>,
    redundancy: &Redundancy,
) -> Vec<Finding> {
    // Drop the replicas' symptoms whose cause the cluster's findings state.
    let explained: BTreeSet<&str> =
        cluster.iter().filter(|finding| is_problem(finding)).map(|finding| finding.about.as_str()).collect();
    let symptoms = [Reason::ReplicaSilent, Reason::ReplicaNotReady, Reason::DiskFull];
    let is_explained =
        |finding: &Finding| symptoms.contains(&finding.reason) && explained.contains(finding.about.as_str());
    let mut from_replicas: Vec<Finding> = replicas.into_iter().filter(|finding| !is_explained(finding)).collect();
    // If the API server rejects pods, that explains each unreachable replica whose pod does not exist.
    if conditions::degraded(state, "PodsRejected").is_some() {
        let pod_exists = |name: &str| state.pods.iter().flatten().any(|pod| pod.name_any() == name);
        from_replicas.retain(|finding| finding.reason != Reason::ReplicaSilent || pod_exists(&finding.about));
    }

    // An unreachable or unready replica may recover without help, unless its node is the cause.
    let transient = [Reason::ReplicaSilent, Reason::ReplicaNotReady];
    let mut needs_intervention =
        from_replicas.iter().any(|finding| is_problem(finding) && !transient.contains(&finding.reason));
    for unreachable in from_replicas.iter_mut().filter(|finding| finding.reason == Reason::ReplicaSilent) {
        if let Some((cause, next)) = node_problem(state, &unreachable.about) {
            unreachable.message += &format!("; {cause}");
            unreachable.next = redundancy.deletion_warning(&unreachable.about).unwrap_or_else(|| next.to_owned());
            needs_intervention = true;
            continue;
        }
        let pod = state.pods.iter().flatten().find(|pod| pod.name_any() == unreachable.about);
        if let Some(node) = pod.and_then(|pod| pod.spec.as_ref()?.node_name.as_ref()) {
            unreachable.message += &format!("; its pod is on node {node}");
        }
    }

    // Unreachable replicas, and replicas without a genesis, do not show why that is so.
    let is_cause = |finding: &Finding| !matches!(finding.reason, Reason::NoAnswer | Reason::NoGenesis);
    let replicas_show_cause = from_replicas.iter().any(|finding| is_problem(finding) && is_cause(finding));
    let mut joined = Vec::new();
    for mut finding in cluster {
        // The Degraded condition only repeats what the replicas report in more detail.
        if finding.reason == Reason::Degraded && replicas_show_cause {
            continue;
        }
        if finding.reason == Reason::Progressing && needs_intervention {
            BLOCKED_ADVICE.clone_into(&mut finding.next);
        }
        joined.push(finding);
    }
    joined.extend(from_replicas);
    joined
}

/// Returns the operator's description of a pod's unavailable node, and its advice.
///
/// The operator puts both in a condition message, in the form `POD (its node …; ADVICE)`.
fn node_problem<'a>(state: &'a ClusterState, pod: &str) -> Option<(&'a str, &'a str)> {
    let opening = format!("{pod} (");
    for condition in &state.resource.status.as_ref()?.conditions {
        let Some((_, after_opening)) = condition.message.split_once(&opening) else { continue };
        let Some((in_parentheses, _)) = after_opening.split_once(')') else { continue };
        if in_parentheses.starts_with("its node ") {
            return in_parentheses.split_once("; ");
        }
    }
    None
}

/// Completes the cluster's findings when the replicas cannot be queried. Availability then comes from the Available
/// condition.
pub fn without_replicas(mut cluster: Vec<Finding>, state: &ClusterState, why: &str) -> Vec<Finding> {
    let name = state.resource.name_any();
    let message = format!("the replicas cannot be queried: {why}");
    let next =
        "this diagnosis relies on the operator's last report; docs/reference/cli.md lists the required permissions";
    cluster.push(Finding::new(Severity::Note, Reason::Unread, &name, message, next));
    let status = state.resource.status.as_ref();
    let available = status.and_then(|status| status.condition("Available"));
    if let Some(available) = available.filter(|condition| condition.status == "False") {
        let next = "find out why the missing replicas are down";
        let (reason, next) = match available.reason.as_str() {
            "NoGenesis" => (Reason::NoGenesis, next),
            "NoProgress" => (Reason::NoProgress, "check the replicas' disks, and the network between them"),
            _ => (Reason::QuorumLost, next),
        };
        cluster.push(Finding::new(Severity::Down, reason, &name, available.message.clone(), next));
    }
    cluster
}

/// Returns a finding if no operator is running for this namespace, or if the operator has not reconciled the latest
/// change.
fn operator(state: &ClusterState, context: &Context) -> Option<Finding> {
    let Context { kubectl, helm, .. } = context;
    let name = state.resource.name_any();
    let namespace = state.namespace();
    let latest = state.resource.metadata.generation.unwrap_or_default();
    let observed = state
        .resource
        .status
        .as_ref()
        .and_then(|status| status.observed_generation)
        .filter(|generation| *generation > 0);
    let has_no_available_pod = |deployment: &&Deployment| {
        deployment.status.as_ref().and_then(|status| status.available_replicas).unwrap_or_default() == 0
    };
    let progress = match observed {
        Some(observed) => {
            format!("the operator has reconciled generation {observed} of the resource, but the latest is {latest}")
        }
        None => "the resource has not been reconciled yet".to_owned(),
    };
    let absent = |message, next| Finding::new(Severity::Wrong, Reason::OperatorAbsent, "operator", message, next);

    // Several chart releases may each watch one namespace. Only operators that watch this namespace count.
    let watching_and_others: Option<(Vec<_>, Vec<_>)> =
        state.operators.as_ref().map(|all| all.iter().partition(|deployment| watches(deployment, &namespace)));
    if let Some((operators, _)) = &watching_and_others
        && let Some(deployment) = operators.first()
        && operators.iter().all(has_no_available_pod)
    {
        let operator = deployment.name_any();
        let its_namespace = deployment.namespace().unwrap_or_default();
        let message = format!(
            "Deployment {operator} in namespace {its_namespace} has no available pod, so the resource is not being \
             reconciled"
        );
        let next = "find out why; the replicas keep serving, but nothing is repaired or updated";
        let command = format!("{kubectl} describe pods -n {its_namespace} -l app.kubernetes.io/component=operator");
        return Some(absent(message, next).with_command(command));
    }
    if observed == Some(latest) {
        return None;
    }
    Some(match &watching_and_others {
        Some((operators, others)) if operators.is_empty() && !others.is_empty() => {
            let message = format!("no visible operator watches namespace {namespace}; {progress}");
            let next =
                "install an operator for this namespace (chart value watchNamespace), or let one watch all namespaces";
            absent(message, next).with_command(format!("{kubectl} get deployments -A -l {OPERATOR_LABELS}"))
        }
        Some((operators, _)) if operators.is_empty() => {
            let message = format!("no operator was found; {progress}");
            let command =
                format!("{helm} install lockstep charts/lockstep --namespace lockstep-system --create-namespace");
            absent(message, "install the operator").with_command(command)
        }
        Some(_) | None => {
            let next = "check the operator's log, and that it watches this namespace (chart value watchNamespace)";
            let command = format!("{kubectl} describe replicatedservice {name} -n {namespace}");
            Finding::new(Severity::Wrong, Reason::OperatorBehind, "operator", progress, next).with_command(command)
        }
    })
}

/// Returns `true` if an operator's options make it watch `namespace` or all namespaces.
fn watches(operator: &Deployment, namespace: &str) -> bool {
    let pod = operator.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
    let mut containers = pod.iter().flat_map(|pod| &pod.containers);
    let container = containers.find(|container| container.name == OPERATOR);
    match container.and_then(watched_namespace) {
        Some(watched) => watched == namespace,
        None => true,
    }
}

/// Returns the namespace to which the arguments, or else the environment, limit an operator's container.
fn watched_namespace(container: &Container) -> Option<&str> {
    let args: Vec<&str> = container.command.iter().chain(&container.args).flatten().map(String::as_str).collect();
    if let Some(namespace) = args.iter().find_map(|arg| arg.strip_prefix("--namespace=")) {
        return Some(namespace);
    }
    if let Some(index) = args.iter().position(|arg| *arg == "--namespace")
        && let Some(&namespace) = args.get(index + 1)
    {
        return Some(namespace);
    }
    let variable = container.env.iter().flatten().find(|variable| variable.name == "LOCKSTEP_NAMESPACE")?;
    variable.value.as_deref()
}

/// Returns a finding for each volume claim that is being deleted, has lost its volume, or gets none.
fn claims(state: &ClusterState, context: &Context, redundancy: &Redundancy) -> Vec<Finding> {
    let kubectl = &context.kubectl;
    let namespace = state.namespace();
    let mut found = Vec::new();
    for claim in state.claims.iter().flatten() {
        let name = claim.name_any();
        let pod = &pod_of(claim);
        let problem = |reason, message: String, next: &str| Finding::new(Severity::Wrong, reason, &name, message, next);
        let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
        let is_mounted = state.pods.iter().flatten().any(|pod| mounts(pod, &name));
        if claim.metadata.deletion_timestamp.is_some() && is_mounted {
            let message =
                format!("the volume claim is being deleted; its data will be lost as soon as pod {pod} is deleted");
            found.push(match redundancy.deletion_warning(pod) {
                Some(deletion_warning) => problem(Reason::ClaimBeingDeleted, message, &deletion_warning),
                None => {
                    let next = "to keep the data, leave the pod running and follow the service's Degraded condition; \
                                to discard it, delete the pod once all other replicas are ready, and the operator \
                                replaces the replica";
                    let command = format!("{kubectl} delete pod {pod} -n {namespace}");
                    problem(Reason::ClaimBeingDeleted, message, next).with_command(command)
                }
            });
        } else if phase == Some("Lost") {
            let message = format!("the volume claim has lost its volume, and with it the data of pod {pod}");
            found.push(match redundancy.deletion_warning(pod) {
                Some(deletion_warning) => problem(Reason::ClaimLost, message, &deletion_warning),
                None => {
                    let next = "restore the volume; if it is permanently lost, delete the claim and the pod, and the \
                                operator replaces the replica";
                    let command = format!("{kubectl} delete pvc/{name} pod/{pod} -n {namespace} --wait=false");
                    problem(Reason::ClaimLost, message, next).with_command(command)
                }
            });
        } else if let Some(warning) = state.provisioning_problem(claim) {
            let message = format!("no volume has been provisioned: {}", event_summary(warning));
            let next = "correct spec.storage, or repair the storage class and its provisioner";
            found.push(
                problem(Reason::ClaimPending, message, next)
                    .with_command(format!("{kubectl} describe pvc {name} -n {namespace}")),
            );
        }
    }
    found
}

fn mounts(pod: &Pod, claim: &str) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let mut claims = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
    claims.any(|mounted| mounted.claim_name == claim)
}
