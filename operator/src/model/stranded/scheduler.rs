//! Reads why the scheduler cannot place a pod.
//!
//! Kubernetes gives this reason only as text, so known phrases are matched. A match only improves the status message.
//! It is never evidence that a volume is lost.

use k8s_openapi::api::core::v1 as core;

/// The scheduler's phrases for a node that cannot reach a pod's volume, in all supported Kubernetes releases.
const VOLUME_CONFLICT: [&str; 3] = [
    "node(s) didn't match PersistentVolume's node affinity",
    "node(s) had volume node affinity conflict",
    "node(s) didn't satisfy plugin(s) [VolumeBinding]",
];

/// The reason why a pod is unschedulable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unschedulable {
    /// At least one node was rejected because it cannot reach the volume.
    ByVolume,
    /// The scheduler does not mention the volume.
    Otherwise,
}

/// Returns the reason why the pod is unschedulable, or `None` if the scheduler has not marked it so.
pub fn unschedulable(pod: &core::Pod) -> Option<Unschedulable> {
    let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
    let condition = conditions.find(|condition| condition.type_ == "PodScheduled")?;
    if condition.status != "False" || condition.reason.as_deref() != Some("Unschedulable") {
        return None;
    }
    let message = condition.message.as_deref().unwrap_or_default();
    let by_volume = VOLUME_CONFLICT.iter().any(|phrase| message.contains(phrase));
    Some(if by_volume { Unschedulable::ByVolume } else { Unschedulable::Otherwise })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(message: &str) -> Option<Unschedulable> {
        let condition =
            json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message});
        unschedulable(
            &serde_json::from_value(json!({"metadata": {}, "status": {"conditions": [condition]}})).expect("a pod"),
        )
    }

    #[test]
    fn volume_conflict_on_any_node_is_recognized() {
        for message in [
            "0/3 nodes are available: 3 node(s) didn't match PersistentVolume's node affinity.",
            "0/3 nodes are available: 3 node(s) had volume node affinity conflict. preemption: 0/3 nodes are \
             available: 3 Preemption is not helpful for scheduling.",
            "0/4 nodes are available: 1 node(s) had untolerated taint {node.kubernetes.io/unreachable: }, 3 node(s) \
             didn't match PersistentVolume's node affinity. preemption: 0/4 nodes are available: 4 Preemption is not \
             helpful for scheduling.",
            "0/4 nodes are available: 1 node(s) had untolerated taint(s), 3 node(s) didn't satisfy plugin(s) \
             [VolumeBinding]. no new claims to deallocate, preemption: 0/4 nodes are available: 4 Preemption is not \
             helpful for scheduling.",
            "0/3 nodes are available: 1 Something of a later release, 2 node(s) had volume node affinity conflict.",
            "3 nodes, all with node(s) had volume node affinity conflict",
        ] {
            assert_eq!(read(message), Some(Unschedulable::ByVolume), "{message}");
        }
    }

    #[test]
    fn other_messages_are_not_volume_conflicts() {
        for message in [
            "0/3 nodes are available: 3 Insufficient cpu.",
            "0/3 nodes are available: 3 node(s) had untolerated taint(s).",
            "0/3 nodes are available: pod has unbound immediate PersistentVolumeClaims.",
            "0/3 nodes are available: 3 node(s) didn't satisfy plugin(s) [NodeAffinity VolumeBinding].",
            "no nodes available to schedule pods",
            "",
        ] {
            assert_eq!(read(message), Some(Unschedulable::Otherwise), "{message}");
        }
    }

    #[test]
    fn gated_or_scheduled_pod_is_not_unschedulable() {
        for (status, reason) in [("False", "SchedulingGated"), ("True", "Unschedulable")] {
            let condition = json!({"type": "PodScheduled", "status": status, "reason": reason});
            let pod = json!({"metadata": {}, "status": {"conditions": [condition]}});
            assert_eq!(unschedulable(&serde_json::from_value(pod).expect("a pod")), None);
        }
    }
}
