//! Reads the node and the PersistentVolume of a pod whose replica does not respond.
//!
//! The operator does not watch nodes or PersistentVolumes. These reads are by name or by host name label, and bypass
//! the [cache of nodes](crate::cluster::nodes), because a volume may be deleted on their evidence.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node as KubernetesNode, PersistentVolume, Pod as KubernetesPod};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ListParams};

use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::model::observed::Claim;
use crate::model::stranded::{Evidence, HOSTNAME, NodeState, Stranded, VolumeAffinity, may_be_stranded};

/// Diagnoses whether `pod` is stranded. `volume` is the name of the PersistentVolume that is bound to its `claim`.
pub async fn stranded(
    context: &Context,
    pod: &KubernetesPod,
    claim: Option<&Claim>,
    volume: Option<&str>,
) -> Result<Option<Stranded>, Error> {
    if !may_be_stranded(pod) {
        return Ok(None);
    }
    let own = match pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) {
        None => None,
        Some(name) => match node_state(context, name).await? {
            NodeState::Ready => return Ok(None),
            node @ (NodeState::Unreadable | NodeState::Gone | NodeState::NotReady(_)) => Some((name.to_owned(), node)),
        },
    };
    let affinity = match (claim, volume) {
        (Some(claim), Some(volume)) => affinity(context, claim, volume).await?,
        (Some(_) | None, _) => VolumeAffinity::Unbound,
    };
    let mut hosts = BTreeMap::new();
    match &affinity {
        VolumeAffinity::Unreadable | VolumeAffinity::Unbound | VolumeAffinity::Unpinned => {}
        VolumeAffinity::Hosts(names) => {
            for name in names {
                hosts.insert(name.clone(), host_state(context, name).await?);
            }
        }
    }
    let evidence = Evidence { own, affinity, hosts, outage: claim.and_then(|claim| claim.outage.clone()) };
    Ok(Stranded::read(pod, &evidence, Timestamp::now()))
}

async fn affinity(context: &Context, claim: &Claim, volume: &str) -> Result<VolumeAffinity, Error> {
    let api: Api<PersistentVolume> = Api::all(context.client.clone());
    let found = readable(api.get_opt(volume).await, "failed to read a persistent volume")?;
    Ok(found.map_or(VolumeAffinity::Unreadable, |volume| VolumeAffinity::read(volume.as_ref(), &claim.uid)))
}

/// Returns the state of the node with this name.
async fn node_state(context: &Context, name: &str) -> Result<NodeState, Error> {
    let api: Api<KubernetesNode> = Api::all(context.client.clone());
    let found = readable(api.get_opt(name).await, "failed to read a node")?;
    Ok(found.map_or(NodeState::Unreadable, |node| NodeState::read(&node)))
}

/// Returns the state of a host in a volume's affinity. The name may refer to a node's label or to its name.
async fn host_state(context: &Context, name: &str) -> Result<NodeState, Error> {
    let api: Api<KubernetesNode> = Api::all(context.client.clone());
    let selector = ListParams::default().labels(&format!("{HOSTNAME}={name}"));
    let by_label = readable(api.list(&selector).await, "failed to list the nodes of a host")?;
    let by_name = readable(api.get_opt(name).await, "failed to read a node")?;
    Ok(match (by_label, by_name) {
        (Some(by_label), Some(by_name)) => NodeState::read(by_label.items.iter().chain(&by_name)),
        (Some(_) | None, _) => NodeState::Unreadable,
    })
}

/// Maps 403 Forbidden to `None`. An operator that is restricted to one namespace may not read cluster-scoped objects.
fn readable<T>(read: kube::Result<T>, message: &str) -> Result<Option<T>, Error> {
    match read {
        Ok(found) => Ok(Some(found)),
        Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
        Err(error) => Err(Error::kube(message)(error)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster::fake_api::{FakeApi, Reply};
    use crate::model::stranded::{KeepReason, Verdict};

    const LABELLED: &str = "/api/v1/nodes?&labelSelector=kubernetes.io%2Fhostname%3Dh3";

    fn pod() -> KubernetesPod {
        let ready = json!({"type": "Ready", "status": "False", "lastTransitionTime": "2026-01-15T08:00:00Z"});
        serde_json::from_value(json!({
            "metadata": {"name": "kv-2", "uid": "uid-2"}, "spec": {"containers": [], "nodeName": "n3"},
            "status": {"conditions": [ready]},
        }))
        .expect("a pod")
    }

    /// Responds as if node n3 had been deleted. The volume is pinned to h3, the host name of n3.
    fn gone(path: &str) -> Reply {
        match path {
            "/api/v1/persistentvolumes/pv-2" => {
                let host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["h3"]});
                let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [host]}]}});
                let spec = json!({"claimRef": {"uid": "claim-2"}, "nodeAffinity": affinity});
                Reply::Ok(json!({"metadata": {"name": "pv-2"}, "spec": spec}))
            }
            LABELLED => Reply::Ok(json!({"metadata": {}, "items": []})),
            "/api/v1/nodes/n3" | "/api/v1/nodes/h3" => Reply::NotFound,
            _ => panic!("{path}"),
        }
    }

    fn node(ready: &str) -> Value {
        json!({"metadata": {"name": "n"}, "status": {"conditions": [{"type": "Ready", "status": ready}]}})
    }

    async fn diagnose(other: impl Fn(&str) -> Option<Reply> + Clone + Send + 'static) -> Option<Verdict> {
        let api = FakeApi::new(move |_: &str, path: &str| other(path).unwrap_or_else(|| gone(path)));
        let claim = Claim { uid: "claim-2".into(), ..Claim::default() };
        let stranded = stranded(&api.context(), &pod(), Some(&claim), Some("pv-2")).await.expect("the reads succeed");
        stranded.map(|stranded| stranded.verdict)
    }

    #[tokio::test]
    async fn volume_on_a_host_without_a_node_is_lost() {
        assert!(matches!(diagnose(|_| None).await, Some(Verdict::Lost { .. })));
    }

    #[tokio::test]
    async fn host_is_found_by_its_label_and_by_its_name() {
        let by_label =
            |path: &str| (path == LABELLED).then(|| Reply::Ok(json!({"metadata": {}, "items": [node("True")]})));
        assert_eq!(diagnose(by_label).await, Some(Verdict::Keep(KeepReason::Reachable)));
        let named = |path: &str| (path == "/api/v1/nodes/h3").then(|| Reply::Ok(node("True")));
        assert_eq!(diagnose(named).await, Some(Verdict::Keep(KeepReason::Reachable)));
        let own = |path: &str| (path == "/api/v1/nodes/n3").then(|| Reply::Ok(node("True")));
        assert_eq!(diagnose(own).await, None);
    }

    #[tokio::test]
    async fn forbidden_read_or_missing_volume_keeps_the_claim() {
        for (refused, permission) in
            [("/api/v1/persistentvolumes/pv-2", "get persistentvolumes"), (LABELLED, "get and list nodes")]
        {
            let forbidden = move |path: &str| (path == refused).then_some(Reply::Forbidden);
            assert_eq!(diagnose(forbidden).await, Some(Verdict::Keep(KeepReason::Forbidden(permission))));
        }
        let no_volume = |path: &str| (path == "/api/v1/persistentvolumes/pv-2").then_some(Reply::NotFound);
        assert_eq!(diagnose(no_volume).await, Some(Verdict::Keep(KeepReason::Unbound)));
    }
}
