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
    let pod = observed.pods.get(&ordinal);
    pod.is_some_and(|pod| pod.replica.is_none() && history.down_pods.contains(&pod.uid))
        && !is_connected_to_leader(service, observed, ordinal)
}

/// Returns true if the leader is connected to a member that did not respond to the operator and may run in this pod. In
/// a Byzantine service, f+1 voters take the place of the leader.
pub fn is_connected_to_leader(service: &Service, observed: &Observed, ordinal: usize) -> bool {
    let leader = service.recorded.as_ref().and_then(|genesis| observed.leader(genesis));
    let by_leader = leader.and_then(|leader| observed.replica(leader)).map(|leader| &leader.connected_peers);
    let connected = observed.byzantine.as_ref().map(|facts| &facts.connected).or(by_leader);
    let elsewhere = |id| {
        let pod = observed.last_pod_name(service, id);
        observed.place_of(id).is_some() || pod.is_some_and(|pod| pod != service.pod_name(ordinal))
    };
    connected.into_iter().flatten().any(|id| !elsewhere(*id))
}
