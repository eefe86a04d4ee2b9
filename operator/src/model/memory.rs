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

fn limit_in_spec(service: &Service) -> Option<u64> {
    bytes(service.pod.resources.as_ref()?.limits.as_ref()?.get("memory")?)
}

fn limit_of(pod: &Pod) -> Option<u64> {
    let replica = pod.spec.as_ref()?.containers.iter().find(|container| container.name == REPLICA_CONTAINER)?;
    bytes(replica.resources.as_ref()?.limits.as_ref()?.get("memory")?)
}

/// Describes the danger if the limit is too low. A LimitRange can set one that the resource does not name.
pub fn shortage(service: &Service, observed: &Observed) -> Option<String> {
    let bytes = limit_in_spec(service).or_else(|| observed.details.pods.values().find_map(limit_of))?;
    let shortage = service.code.as_ref()?.limits.shortage(bytes)?;
    Some(format!("{shortage}; see spec.pod.resources and spec.stateMachine.wasm.limits.memory"))
}

/// Describes the danger if the spec has a lower limit than a pod that runs now, and that limit is too low.
pub fn lowered_too_far(service: &Service, observed: &Observed) -> Option<String> {
    let limit = limit_in_spec(service)?;
    // Any limit is lower than none.
    let is_lowered = observed.details.pods.values().any(|pod| limit_of(pod).is_none_or(|running| running > limit));
    if !is_lowered {
        return None;
    }
    if let Some(shortage) = shortage(service, observed) {
        return Some(shortage);
    }

    let exceeds_limit = |usage: Usage| {
        // Releases before 0.1.3 hold the whole state in memory.
        let state_per_memory_byte = if usage.on_disk.is_some() { STATE_PER_MEMORY_BYTE } else { 1 };
        usage.state_bytes / state_per_memory_byte > limit
    };
    let is_state_too_large = match &observed.byzantine {
        Some(facts) => facts.usage.is_some_and(exceeds_limit),
        None => observed.details.reports.values().filter_map(|report| report.usage).any(exceeds_limit),
    };
    is_state_too_large.then(|| "a replica could not hold the state; see spec.pod.resources".to_owned())
}
