//! Reads from which hosts a volume can be used, and the state of their nodes.
//!
//! Only the node affinity of the PersistentVolume counts. The node on which a volume was provisioned does not, because
//! a zonal volume outlives that node.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::jiff::Timestamp;

/// The node label that holds the host name.
pub const HOSTNAME: &str = "kubernetes.io/hostname";
/// The node field that holds the node name.
const NAME: &str = "metadata.name";

/// The state of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The operator may not read nodes.
    Unreadable,
    /// The Node object does not exist.
    Gone,
    /// The node has been not ready, or unresponsive, since this time.
    NotReady(Timestamp),
    /// The node is ready.
    Ready,
}

/// The nodes from which a volume can be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeAffinity {
    /// The operator may not read PersistentVolumes.
    Unreadable,
    /// No volume is bound to the claim.
    Unbound,
    /// The volume is not pinned to named hosts. It can be used in a whole zone, for example.
    Unpinned,
    /// The volume is pinned to these hosts. The set is not empty.
    Hosts(BTreeSet<String>),
}

impl NodeState {
    /// Returns the healthiest state among the nodes that a host name may refer to, or `Gone` if there are none.
    pub fn read<'a>(nodes: impl IntoIterator<Item = &'a core::Node>) -> Self {
        let mut healthiest = NodeState::Gone;
        for state in nodes.into_iter().map(Self::of_node) {
            let is_healthier = match (&healthiest, &state) {
                (NodeState::Ready, _) | (_, NodeState::Gone) => false,
                // Of two nodes that are not ready, the one that failed later gives the shorter outage.
                (NodeState::NotReady(best_since), NodeState::NotReady(since)) => since > best_since,
                (NodeState::Unreadable | NodeState::Gone | NodeState::NotReady(_), _) => true,
            };
            if is_healthier {
                healthiest = state;
            }
        }
        healthiest
    }

    fn of_node(node: &core::Node) -> Self {
        let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        match conditions.into_iter().find(|condition| condition.type_ == "Ready") {
            Some(ready) if ready.status != "True" => {
                let since = ready.last_transition_time.as_ref().or(node.metadata.creation_timestamp.as_ref());
                since.map_or(NodeState::Ready, |since| NodeState::NotReady(since.0))
            }
            // A node without a Ready condition has only just registered.
            Some(_) | None => NodeState::Ready,
        }
    }
}

impl VolumeAffinity {
    /// Reads the affinity of the volume of the claim with UID `claim`. `volume` is `None` if it does not exist.
    pub fn read(volume: Option<&core::PersistentVolume>, claim: &str) -> Self {
        let Some(spec) = volume.and_then(|volume| volume.spec.as_ref()) else { return VolumeAffinity::Unbound };
        if spec.claim_ref.as_ref().and_then(|bound| bound.uid.as_deref()) != Some(claim) {
            return VolumeAffinity::Unbound;
        }
        let terms = spec.node_affinity.as_ref().and_then(|affinity| affinity.required.as_ref());
        let terms = terms.map(|required| required.node_selector_terms.as_slice()).unwrap_or_default();
        // A node needs to match only one term, so the volume is pinned only if every term names hosts.
        let mut all_hosts = BTreeSet::new();
        for term in terms {
            let Some(term_hosts) = hosts(term) else { return VolumeAffinity::Unpinned };
            all_hosts.extend(term_hosts);
        }
        if all_hosts.is_empty() { VolumeAffinity::Unpinned } else { VolumeAffinity::Hosts(all_hosts) }
    }
}

/// Returns the hosts that a term is restricted to. Its other requirements can only narrow that set.
fn hosts(term: &core::NodeSelectorTerm) -> Option<BTreeSet<String>> {
    let allowed_values = |requirements: &Option<Vec<core::NodeSelectorRequirement>>, key: &str| {
        let mut requirements = requirements.iter().flatten();
        let found = requirements.find(|requirement| requirement.key == key && requirement.operator == "In")?;
        found.values.clone()
    };
    let by_label = allowed_values(&term.match_expressions, HOSTNAME);
    let hosts = by_label.or_else(|| allowed_values(&term.match_fields, NAME))?;
    if !hosts.iter().all(|host| is_label(host)) {
        return None;
    }
    Some(hosts.into_iter().collect())
}

/// Returns true if `host` is a valid label value, so that it can be used in a label selector.
fn is_label(host: &str) -> bool {
    let is_alphanumeric = |letter: char| letter.is_ascii_alphanumeric();
    let has_valid_ends = host.starts_with(is_alphanumeric) && host.ends_with(is_alphanumeric);
    has_valid_ends && host.len() <= 63 && host.chars().all(|letter| is_alphanumeric(letter) || "-._".contains(letter))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + second).expect("a time")
    }

    fn affinity(terms: &Value) -> VolumeAffinity {
        let volume = json!({"metadata": {}, "spec": {
            "claimRef": {"uid": "claim-2"}, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}},
        }});
        VolumeAffinity::read(Some(&serde_json::from_value(volume).expect("a volume")), "claim-2")
    }

    fn values(key: &str, values: &[&str]) -> Value {
        json!({"key": key, "operator": "In", "values": values})
    }

    fn on(names: &[&str]) -> VolumeAffinity {
        VolumeAffinity::Hosts(names.iter().map(|name| (*name).to_owned()).collect())
    }

    #[test]
    fn volume_is_pinned_only_if_every_term_names_hosts() {
        let host = json!({"matchExpressions": [values(HOSTNAME, &["n3"])]});
        assert_eq!(affinity(&json!([host])), on(&["n3"]));
        assert_eq!(affinity(&json!([{"matchFields": [values("metadata.name", &["n3"])]}])), on(&["n3"]));
        let both =
            json!({"matchExpressions": [values("topology.kubernetes.io/zone", &["a"]), values(HOSTNAME, &["n4"])]});
        assert_eq!(affinity(&json!([host, both])), on(&["n3", "n4"]));
        let zone = json!({"matchExpressions": [values("topology.kubernetes.io/zone", &["a"])]});
        assert_eq!(affinity(&json!([zone])), VolumeAffinity::Unpinned, "a zone can have other nodes");
        assert_eq!(affinity(&json!([host, zone])), VolumeAffinity::Unpinned);
        let not = json!({"matchExpressions": [{"key": HOSTNAME, "operator": "NotIn", "values": ["n3"]}]});
        assert_eq!(affinity(&json!([not])), VolumeAffinity::Unpinned);
        assert_eq!(
            affinity(&json!([{"matchExpressions": [values(HOSTNAME, &["n3", "a=b"])]}])),
            VolumeAffinity::Unpinned
        );
        assert_eq!(affinity(&json!([{"matchExpressions": [values(HOSTNAME, &[])]}])), VolumeAffinity::Unpinned);
        assert_eq!(affinity(&json!([])), VolumeAffinity::Unpinned);
    }

    #[test]
    fn missing_or_foreign_volume_is_unbound() {
        let volume: core::PersistentVolume =
            serde_json::from_value(json!({"metadata": {}, "spec": {"claimRef": {"uid": "claim-2"}}}))
                .expect("a volume");
        assert_eq!(VolumeAffinity::read(Some(&volume), "claim-2"), VolumeAffinity::Unpinned);
        assert_eq!(VolumeAffinity::read(Some(&volume), "claim-9"), VolumeAffinity::Unbound);
        assert_eq!(VolumeAffinity::read(None, "claim-2"), VolumeAffinity::Unbound);
    }

    #[test]
    fn host_takes_the_state_of_its_healthiest_node() {
        let node = |status: &str, since: i64| -> core::Node {
            let ready = json!([{"type": "Ready", "status": status, "lastTransitionTime": at(since)}]);
            serde_json::from_value(json!({"metadata": {}, "status": {"conditions": ready}})).expect("a node")
        };
        let (ready, unknown, late) = (node("True", 1), node("Unknown", 5), node("False", 7));
        assert_eq!(NodeState::read([]), NodeState::Gone);
        assert_eq!(NodeState::read([&ready]), NodeState::Ready);
        assert_eq!(NodeState::read([&unknown]), NodeState::NotReady(at(5)));
        assert_eq!(NodeState::read([&late, &unknown]), NodeState::NotReady(at(7)));
        assert_eq!(NodeState::read([&unknown, &late]), NodeState::NotReady(at(7)));
        assert_eq!(NodeState::read([&unknown, &ready, &late]), NodeState::Ready);
        let new: core::Node = serde_json::from_value(json!({"metadata": {}})).expect("a node");
        assert_eq!(NodeState::read([&new]), NodeState::Ready, "a new node has no conditions");
    }
}
