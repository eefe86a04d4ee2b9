//! The pod that tries a new template before the only replica gets it.
//!
//! It runs a replica on an empty directory. No Service or budget of the service selects it, and it knows no peer.

use k8s_openapi::api::core::v1::{
    Affinity, Container, NodeSelector, NodeSelectorTerm, Pod, PodSpec, PodTemplateSpec, ResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use lockstep_api::quantity::Amount;
use serde_json::json;

use super::PEER_PORT;
use super::command_pod::{self, typed};
use crate::model::object::REPLICA_CONTAINER;
use crate::model::validate::{CLAIM, Service};

/// The label whose value names the service.
pub const TRIAL_OF: &str = "lockstep.dev/trial-of";
/// The annotation with the StatefulSet's revision that the pod tries.
pub const REVISION: &str = "lockstep.dev/revision";

/// Builds the pod for the `template` of a `revision`. `volume` selects the nodes that can use the replica's volume.
pub fn pod(service: &Service, template: &PodTemplateSpec, revision: &str, volume: Option<NodeSelector>) -> Pod {
    let ObjectMeta { labels, annotations, .. } = template.metadata.clone().unwrap_or_default();
    let mut labels = labels.unwrap_or_default();
    let mut annotations = annotations.unwrap_or_default();
    labels.remove("app.kubernetes.io/instance");
    labels.extend(command_pod::labels(service, "trial", TRIAL_OF));
    annotations.insert(REVISION.to_owned(), revision.to_owned());
    let metadata = ObjectMeta {
        generate_name: Some(format!("{}-trial-", service.name)),
        labels: Some(labels),
        annotations: Some(annotations),
        owner_references: Some(vec![service.owner.clone()]),
        ..Default::default()
    };

    let mut spec = template.spec.clone().unwrap_or_default();
    spec.volumes.get_or_insert_default().push(typed(json!({"name": CLAIM, "emptyDir": {}})));
    let arguments = spec.containers.iter_mut().flat_map(|container| container.args.iter_mut().flatten());
    for argument in arguments.filter(|argument| argument.starts_with("--peers=")) {
        *argument = format!("--peers=127.0.0.1:{PEER_PORT}");
    }

    // The rules that keep replicas apart would keep the pod from the node that the replica is going to leave.
    let mut affinity = Affinity { pod_anti_affinity: None, ..spec.affinity.take().unwrap_or_default() };
    if let Some(volume) = volume {
        let nodes = affinity.node_affinity.get_or_insert_default();
        let required = &mut nodes.required_during_scheduling_ignored_during_execution;
        *required = match required {
            Some(own) => Some(intersection(own, &volume)),
            None => Some(volume),
        };
    }
    spec.affinity = Some(affinity);
    spec.topology_spread_constraints = None;
    spec.termination_grace_period_seconds = Some(1);
    Pod { metadata, spec: Some(spec), status: None }
}

/// Returns a selector for the nodes that match both. A node matches a selector if it matches any of its terms.
fn intersection(first: &NodeSelector, second: &NodeSelector) -> NodeSelector {
    let mut terms = Vec::new();
    for one in &first.node_selector_terms {
        for other in &second.node_selector_terms {
            let expressions = one.match_expressions.iter().chain(&other.match_expressions).flatten().cloned().collect();
            let fields = one.match_fields.iter().chain(&other.match_fields).flatten().cloned().collect();
            terms.push(NodeSelectorTerm { match_expressions: Some(expressions), match_fields: Some(fields) });
        }
    }
    NodeSelector { node_selector_terms: terms }
}

/// Returns the `trial` with only the requests that exceed those of the `old` pod. It then fits beside that pod if the
/// new replica fits in its place.
pub fn reduce_requests(mut trial: Pod, old: Option<&Pod>) -> Pod {
    let is_replica = |container: &Container| container.name == REPLICA_CONTAINER;
    let old_replica = old.and_then(|pod| pod.spec.as_ref()?.containers.iter().find(|container| is_replica(container)));
    let old_resources = old_replica.and_then(|container| container.resources.as_ref());

    let containers = trial.spec.iter_mut().flat_map(|spec: &mut PodSpec| &mut spec.containers);
    for container in containers.filter(|container| is_replica(container)) {
        let Some(resources) = &mut container.resources else { continue };
        for name in ["cpu", "memory", "ephemeral-storage"] {
            let Some(new) = reserved(resources, name) else { continue };
            let old = old_resources.and_then(|resources| reserved(resources, name)).unwrap_or(0);
            let added_thousandths = new.saturating_sub(old);
            let added =
                if name == "cpu" { format!("{added_thousandths}m") } else { (added_thousandths / 1000).to_string() };
            resources.requests.get_or_insert_default().insert(name.to_owned(), Quantity(added));
        }
    }
    trial
}

/// Returns a request in thousandths. Kubernetes takes the limit for an absent one.
fn reserved(resources: &ResourceRequirements, name: &str) -> Option<u128> {
    let quantity = resources.requests.iter().chain(&resources.limits).find_map(|amounts| amounts.get(name))?;
    Amount::parse(&quantity.0).map(Amount::thousandths)
}
