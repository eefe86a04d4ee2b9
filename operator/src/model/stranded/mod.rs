//! Detects stranded pods and volumes.
//!
//! A pod is *stranded* if it cannot run because its node is gone or not ready, or because no usable node can reach its
//! volume. Its volume is stranded as well if node affinity pins it to hosts that are all gone or not ready. If
//! `spec.storage.replaceAfter` is set, the operator deletes a volume that has been stranded for that long and replaces
//! its replica.
//!
//! That destroys data, so a volume counts as lost only on positive evidence. If its PersistentVolume or one of the
//! nodes cannot be read, or if the volume can be attached elsewhere, it is kept.

mod affinity;
mod outage;
mod scheduler;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

pub use affinity::{HOSTNAME, NodeState, VolumeAffinity};
pub use outage::Outage;
use scheduler::Unschedulable;

use crate::model::problem::WHILE_AVAILABLE;
use crate::model::validate::Service;

/// The observed state of a pod's node and volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// The name and state of the node that the pod is bound to.
    pub own: Option<(String, NodeState)>,
    /// The nodes from which the volume can be used.
    pub affinity: VolumeAffinity,
    /// The state of each host in [`VolumeAffinity::Hosts`].
    pub hosts: BTreeMap<String, NodeState>,
    /// The outage already recorded on the claim.
    pub outage: Option<Outage>,
}

/// The diagnosis of a stranded pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stranded {
    /// The reason why the pod cannot run.
    pub cause: Cause,
    /// The verdict on its volume.
    pub verdict: Verdict,
}

/// The reason why a stranded pod cannot run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The pod is bound to a node that is gone or not ready.
    Node {
        /// The node's name.
        name: String,
        /// True if the Node object does not exist.
        gone: bool,
    },
    /// The pod is unschedulable because no usable node can reach its volume.
    Volume {
        /// The hosts that the volume is pinned to, each with true if it is gone and false if it is not ready. Empty if
        /// the hosts are unknown.
        hosts: BTreeMap<String, bool>,
    },
    /// The pod was evicted from an unresponsive node, and the operator may not read nodes.
    Evicted,
}

/// The verdict on the volume of a stranded pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The volume is pinned to hosts that are all gone or not ready. It may be replaced if that lasts long enough.
    Lost {
        /// The outage that is, or should be, recorded on the claim.
        outage: Outage,
        /// The time since the latest of: the start of the outage, and the last transition of the pod or a node.
        lasted: Duration,
    },
    /// The volume is not replaced.
    Keep(KeepReason),
}

/// The reason for keeping a volume however long its pod is stranded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepReason {
    /// The operator lacks this permission, so it has no evidence that the volume is lost.
    Forbidden(&'static str),
    /// The volume can be used from other nodes.
    Reachable,
    /// No volume is bound to the claim.
    Unbound,
}

impl Stranded {
    /// Diagnoses a pod whose replica does not respond. Returns `None` if the pod is not stranded.
    pub fn read(pod: &core::Pod, evidence: &Evidence, now: Timestamp) -> Option<Self> {
        let (cause, since) = match &evidence.own {
            Some((name, node)) => on_node(pod, name, node)?,
            None => unscheduled(pod, evidence)?,
        };
        Some(Stranded { verdict: verdict(pod, evidence, since, now), cause })
    }

    /// Returns a message of the form "cause; remedy", which `lockstep why` parses.
    ///
    /// `replaceable` is true if the operator would replace a lost volume once `replaceAfter` has passed.
    pub fn describe(&self, service: &Service, ordinal: usize, replaceable: bool) -> String {
        let claim = service.claim_name(ordinal);
        let pod = service.pod_name(ordinal);
        let force = if self.cause.is_bound() { " by force" } else { "" };
        let mut deletion = format!("delete volume claim {claim} and pod {pod}{force}");
        if service.recorded.is_some() {
            deletion += &format!(", but only {WHILE_AVAILABLE}");
        }

        let remedy = match (&self.verdict, &service.replace_after_text) {
            (Verdict::Lost { .. }, _) if !replaceable => format!(
                "its volume was not created for this resource and may hold data, so it is kept; if the node will not \
                 return, {deletion}"
            ),
            (Verdict::Lost { .. }, Some(after)) if service.recorded.is_none() => {
                format!("the replica will be replaced after {after}")
            }
            (Verdict::Lost { .. }, Some(after)) => {
                format!("the replica will be replaced after {after} if the other voters form a quorum")
            }
            (Verdict::Lost { .. }, None) => {
                format!("if the node will not return, set spec.storage.replaceAfter, or {deletion}")
            }
            (Verdict::Keep(KeepReason::Forbidden(permission)), _) => format!(
                "the operator is not permitted to {permission}, so it keeps the volume; if the node will not return, \
                 {deletion}"
            ),
            (Verdict::Keep(KeepReason::Reachable), _) if self.cause.is_bound() => {
                "its volume is not pinned to that node and is kept; if the node will not return, delete the node so \
                 that the pod starts elsewhere"
                    .to_owned()
            }
            (Verdict::Keep(KeepReason::Reachable), _) => {
                "the volume is not pinned to one host and is kept; free capacity on a node that can reach it, or add \
                 such a node"
                    .to_owned()
            }
            (Verdict::Keep(KeepReason::Unbound), _) => {
                format!("volume claim {claim} has no bound volume, so it is kept")
            }
        };
        format!("{}; {remedy}", self.cause)
    }
}

impl Cause {
    /// Returns true if a freshly read `pod` still matches this cause: it has not moved and is not ready.
    pub fn matches(&self, pod: &core::Pod) -> bool {
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
        let has_not_moved = match self {
            Cause::Node { name, .. } => node == Some(name.as_str()),
            Cause::Volume { .. } => node.is_none(),
            Cause::Evicted => node.is_some(),
        };
        let is_ready = condition(pod, "Ready").is_some_and(|ready| ready.status == "True");
        has_not_moved && !is_ready
    }

    /// Returns true if the pod is bound to a node. Only that node can confirm a graceful deletion.
    pub fn is_bound(&self) -> bool {
        match self {
            Cause::Node { .. } | Cause::Evicted => true,
            Cause::Volume { .. } => false,
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = |gone: &bool| if *gone { "is gone" } else { "is not ready" };
        match self {
            Cause::Node { name, gone } => write!(f, "its node {name} {}", state(gone)),
            Cause::Volume { hosts } if hosts.is_empty() => f.write_str("no node can reach its volume"),
            Cause::Volume { hosts } => {
                let each = hosts.iter().map(|(name, gone)| format!("the node of its volume, {name}, {}", state(gone)));
                f.write_str(&each.collect::<Vec<_>>().join(", "))
            }
            Cause::Evicted => f.write_str("its node does not respond"),
        }
    }
}

/// Returns true if the pod's status makes it worth reading its node and volume.
pub fn may_be_stranded(pod: &core::Pod) -> bool {
    let is_scheduled = pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some());
    if is_scheduled { not_ready_since(pod).is_some() } else { scheduler::unschedulable(pod).is_some() }
}

/// Diagnoses a pod that is bound to a node. Also returns the time since which both have been not ready.
fn on_node(pod: &core::Pod, name: &str, node: &NodeState) -> Option<(Cause, Timestamp)> {
    let since = not_ready_since(pod)?;
    let cause = |gone| Cause::Node { name: name.to_owned(), gone };
    match node {
        NodeState::Ready => None,
        NodeState::Unreadable => is_evicted(pod).then_some((Cause::Evicted, since)),
        NodeState::Gone => Some((cause(true), since)),
        NodeState::NotReady(node_since) => Some((cause(false), since.max(*node_since))),
    }
}

/// Diagnoses an unschedulable pod, and also returns the time since which it has been unschedulable.
///
/// If all hosts of the volume are unreachable, the scheduler's reasons for rejecting other nodes do not matter: the pod
/// could not run there anyway.
fn unscheduled(pod: &core::Pod, evidence: &Evidence) -> Option<(Cause, Timestamp)> {
    let scheduler_blames_volume = match scheduler::unschedulable(pod)? {
        Unschedulable::ByVolume => true,
        Unschedulable::Otherwise => false,
    };
    let since = since(pod, condition(pod, "PodScheduled")?)?;
    // If the hosts or their states are unknown, only the scheduler's message can point to the volume.
    let without_hosts = || scheduler_blames_volume.then(|| (Cause::Volume { hosts: BTreeMap::new() }, since));
    match &evidence.affinity {
        VolumeAffinity::Unreadable | VolumeAffinity::Unbound | VolumeAffinity::Unpinned => without_hosts(),
        VolumeAffinity::Hosts(_) => {
            let mut hosts = BTreeMap::new();
            for (name, node) in &evidence.hosts {
                match node {
                    // The host is up. It is probably full or cordoned.
                    NodeState::Ready => return None,
                    NodeState::Unreadable => return without_hosts(),
                    NodeState::Gone => hosts.insert(name.clone(), true),
                    NodeState::NotReady(_) => hosts.insert(name.clone(), false),
                };
            }
            Some((Cause::Volume { hosts }, since))
        }
    }
}

/// Returns the verdict on the volume of a pod that has been stranded since `since`.
fn verdict(pod: &core::Pod, evidence: &Evidence, since: Timestamp, now: Timestamp) -> Verdict {
    let hosts = match &evidence.affinity {
        VolumeAffinity::Unreadable => return Verdict::Keep(KeepReason::Forbidden("get persistentvolumes")),
        VolumeAffinity::Unbound => return Verdict::Keep(KeepReason::Unbound),
        VolumeAffinity::Unpinned => return Verdict::Keep(KeepReason::Reachable),
        VolumeAffinity::Hosts(hosts) => hosts,
    };

    // The volume is lost only if each of its hosts, and the pod's own node, is known to be gone or not ready.
    let mut since = since;
    for node in evidence.hosts.values().chain(evidence.own.as_ref().map(|(_, node)| node)) {
        match node {
            NodeState::Unreadable => return Verdict::Keep(KeepReason::Forbidden("get and list nodes")),
            NodeState::Ready => return Verdict::Keep(KeepReason::Reachable),
            NodeState::Gone => {}
            NodeState::NotReady(node_since) => since = since.max(*node_since),
        }
    }

    let uid = pod.metadata.uid.clone().unwrap_or_default();
    let outage = match &evidence.outage {
        Some(recorded) if recorded.pod == uid && recorded.hosts == *hosts => recorded.clone(),
        Some(_) | None => {
            // The API server stores times in whole seconds.
            let start = Timestamp::from_second(now.as_second()).unwrap_or(now);
            Outage { pod: uid, hosts: hosts.clone(), since: Time(start) }
        }
    };
    let lasted = lasted(since.max(outage.since.0), now);
    Verdict::Lost { outage, lasted }
}

fn condition<'a>(pod: &'a core::Pod, type_: &str) -> Option<&'a core::PodCondition> {
    pod.status.as_ref()?.conditions.iter().flatten().find(|condition| condition.type_ == type_)
}

fn since(pod: &core::Pod, condition: &core::PodCondition) -> Option<Timestamp> {
    let since = condition.last_transition_time.as_ref().or(pod.metadata.creation_timestamp.as_ref());
    since.map(|since| since.0)
}

/// Returns the time since which a scheduled pod has been not ready.
fn not_ready_since(pod: &core::Pod) -> Option<Timestamp> {
    match condition(pod, "Ready") {
        Some(ready) if ready.status == "True" => None,
        Some(ready) => since(pod, ready),
        None => pod.metadata.creation_timestamp.as_ref().map(|since| since.0),
    }
}

/// Returns true if the taint manager is evicting the pod, as it does when a node stops responding.
fn is_evicted(pod: &core::Pod) -> bool {
    let disruption = condition(pod, "DisruptionTarget").filter(|condition| condition.status == "True");
    let by_taint = disruption.is_some_and(|condition| condition.reason.as_deref() == Some("DeletionByTaintManager"));
    by_taint && pod.metadata.deletion_timestamp.is_some()
}

fn lasted(since: Timestamp, now: Timestamp) -> Duration {
    if now > since { now.duration_since(since).unsigned_abs() } else { Duration::ZERO }
}

#[cfg(test)]
mod tests;
