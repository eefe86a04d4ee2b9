//! Compares the replicas' memory limit with what one call of their code can take.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use lockstep_api::quantity::Amount;

use crate::model::object::REPLICA_CONTAINER;
use crate::model::observed::Observed;
use crate::model::validate::Service;

fn bytes(quantity: &Quantity) -> Option<u64> {
    Amount::parse(&quantity.0)?.bytes()
}

fn specified(service: &Service) -> Option<u64> {
    bytes(service.pod.resources.as_ref()?.limits.as_ref()?.get("memory")?)
}

fn limit_of(pod: &Pod) -> Option<u64> {
    let replica = pod.spec.as_ref()?.containers.iter().find(|container| container.name == REPLICA_CONTAINER)?;
    bytes(replica.resources.as_ref()?.limits.as_ref()?.get("memory")?)
}

/// Describes the danger if the limit is too low. A LimitRange can set one that the resource does not name.
pub fn shortage(service: &Service, observed: &Observed) -> Option<String> {
    let bytes = specified(service).or_else(|| observed.details.pods.values().find_map(limit_of))?;
    let shortage = service.code.as_ref()?.limits.shortage(bytes)?;
    Some(format!("{shortage}; see spec.pod.resources and spec.stateMachine.wasm.limits.memory"))
}

/// Returns whether the spec has a lower limit than a pod that runs now.
pub fn is_lowered(service: &Service, observed: &Observed) -> bool {
    let has_more = |wanted| observed.details.pods.values().any(|pod| limit_of(pod).is_none_or(|bytes| bytes > wanted));
    specified(service).is_some_and(has_more)
}
