//! Compares the replicas' memory limit with their state, and with what one call of their code can take.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use lockstep_api::quantity::Amount;
use lockstep_client::Usage;
use lockstep_types::quota::STATE_PER_MEMORY_BYTE;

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

/// Describes the danger if the spec has a lower limit than a pod that runs now, and that limit is too low.
pub fn lowered_too_far(service: &Service, observed: &Observed) -> Option<String> {
    let is_lower = |new: &u64| observed.details.pods.values().any(|pod| limit_of(pod).is_none_or(|old| old > *new));
    let limit = specified(service).filter(is_lower)?;
    // Releases before 0.1.3 hold the whole state in memory.
    let factor = |usage: &Usage| if usage.on_disk.is_some() { STATE_PER_MEMORY_BYTE } else { 1 };
    let outgrows = |usage: Option<Usage>| usage.is_some_and(|usage| usage.state_bytes / factor(&usage) > limit);
    let is_outgrown = match &observed.byzantine {
        Some(facts) => outgrows(facts.usage),
        None => observed.details.reports.values().any(|report| outgrows(report.usage)),
    };
    let state = || "a replica could not hold the state; see spec.pod.resources".to_owned();
    shortage(service, observed).or_else(|| is_outgrown.then(state))
}
