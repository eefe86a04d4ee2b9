//! Remembers in `status.proven` the parts of the spec that have worked, so that a bad change does not break them.
//!
//! A rollout stops at the first replica that fails, and new code becomes active only if it starts. The worker, the
//! archiver and the Jobs have no such protection of their own. They therefore get an image and pod settings only after
//! a replica has run with them, and a destination changes or goes only once the code of the same spec is active.

use std::collections::BTreeMap;

use lockstep_api::resource::{Destination, ProvenStatus, SecurityContext, Spec, Status};
use lockstep_api::spec::{ImagePullPolicy, PodOptions};
use lockstep_api::transition::{self, Transition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::model::validate::Service;

const _: () = assert!(transition::DESTINATIONS_MAX == lockstep_types::outbox::DESTINATIONS_MAX);

/// What other pods inherit from the replicas.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodSettings {
    image: String,
    pull_policy: Option<ImagePullPolicy>,
    pod: PodOptions,
    security: Option<SecurityContext>,
    labels: BTreeMap<String, String>,
}

/// Decodes a record. One that another release wrote in another form counts as absent.
fn read<T: DeserializeOwned>(status: &Status, field: fn(&ProvenStatus) -> &Option<String>) -> Option<T> {
    let proven = status.proven.as_ref()?;
    let json = field(proven).as_ref()?;
    serde_json::from_str(json).ok()
}

fn pod_settings(status: &Status) -> Option<PodSettings> {
    read(status, |proven| &proven.pod_settings)
}

/// Returns true if a replica has ever proven pod settings.
pub fn has_pod_settings(service: &Service) -> bool {
    pod_settings(&service.status).is_some()
}

/// Returns the service as the pods beside the replicas should see it.
pub fn with_proven_pods(service: &Service) -> Service {
    match pod_settings(&service.status) {
        Some(PodSettings { image, pull_policy, pod, security, labels }) => {
            Service { image, pull_policy, pod, security, labels, ..service.clone() }
        }
        None => service.clone(),
    }
}

/// Returns the destinations that are in force. `image` is that of the spec, which the worker may need for new settings.
pub fn destinations(spec: &Spec, status: &Status, image: &str) -> (Vec<Destination>, Transition) {
    let wanted = spec.destinations();
    let code = spec.state_machine.wasm.as_ref();
    let runs_other_code = code.zip(status.code.as_ref()).is_some_and(|(wanted, active)| wanted.sha256 != active.sha256);
    let has_other_image = pod_settings(status).is_some_and(|proven| proven.image != image);
    if !runs_other_code && !has_other_image {
        return (wanted.to_vec(), Transition::Complete);
    }
    // Without a record, the active code has no destinations. Those of the spec are still unproven.
    let earlier: Vec<Destination> = read(status, |proven| &proven.destinations).unwrap_or_default();
    transition::between(&earlier, wanted)
}

/// Returns the next value of `status.proven`. `has_run` is true if a replica is ready with the template of the spec.
pub fn record(service: &Service, has_run: bool) -> Option<ProvenStatus> {
    let mut proven = service.status.proven.clone().unwrap_or_default();
    if has_run {
        let Service { image, pull_policy, pod, security, labels, .. } = service.clone();
        proven.pod_settings = Some(json!(PodSettings { image, pull_policy, pod, security, labels }).to_string());
    }
    if service.transition == Transition::Complete {
        proven.destinations = (!service.destinations.is_empty()).then(|| json!(service.destinations).to_string());
    }
    if proven == ProvenStatus::default() { None } else { Some(proven) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_destination_is_unproven_until_its_code_is_active() {
        let destinations_in_force = |active: &str| {
            let wasm = json!({"sha256": "new", "destinations": [{"name": "pay", "url": "https://a"}]});
            let spec = json!({"replicas": 1, "stateMachine": {"wasm": wasm}, "storage": {"size": "1Gi"}});
            let status = json!({"code": {"sha256": active, "version": 1}});
            destinations(&serde_json::from_value(spec).unwrap(), &serde_json::from_value(status).unwrap(), "image")
        };
        let (in_force, transition) = destinations_in_force("old");
        assert_eq!((in_force.len(), transition), (1, Transition::Retaining(vec![])));
        assert_eq!(destinations_in_force("new").1, Transition::Complete);
    }
}
