//! Decides whether a pod that does not respond to the operator is really down.
//!
//! A response can get lost, and the operator can be cut off from a replica that its peers still reach. A pod is
//! therefore *confirmed down* only if neither the operator nor the leader has reached it for several reconciles.

use std::collections::BTreeSet;

use crate::model::history::History;
use crate::model::observed::Observed;
use crate::model::validate::Service;

/// Returns the UIDs of the pods that neither the operator nor the leader reaches in this observation.
pub fn unreachable_pods(service: &Service, observed: &Observed) -> BTreeSet<String> {
    let unresponsive = observed.pods.iter().filter(|(_, pod)| pod.replica.is_none());
    let unreachable = unresponsive.filter(|(ordinal, _)| !is_connected_to_leader(service, observed, **ordinal));
    unreachable.map(|(_, pod)| pod.uid.clone()).collect()
}

/// Returns true if the pod of this ordinal is confirmed down.
pub fn is_down(service: &Service, observed: &Observed, history: &History, ordinal: usize) -> bool {
    let Some(pod) = observed.pods.get(&ordinal) else { return false };
    pod.replica.is_none() && history.down_pods.contains(&pod.uid) && !is_connected_to_leader(service, observed, ordinal)
}

/// Returns true if the leader is connected to a member that did not respond to the operator and may run in this pod. In
/// a Byzantine service, f+1 voters take the place of the leader.
pub fn is_connected_to_leader(service: &Service, observed: &Observed, ordinal: usize) -> bool {
    let connected = match &observed.byzantine {
        Some(facts) => &facts.connected,
        None => {
            let leader = service.recorded.as_ref().and_then(|genesis| observed.leader(genesis));
            let Some(leader) = leader.and_then(|place| observed.replica_at(place)) else { return false };
            &leader.connected_peers
        }
    };

    let mut unresponsive = connected.iter().filter(|id| observed.place_of(**id).is_none());
    unresponsive.any(|id| match observed.last_pod_name(service, *id) {
        Some(pod) => pod == service.pod_name(ordinal),
        // A member whose pod is unknown may run in any pod.
        None => true,
    })
}
