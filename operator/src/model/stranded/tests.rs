//! Tests for diagnosing stranded pods, with pods as the API server returns them.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::*;
use crate::model::validate::tests::{example, genesis, service};

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + second).expect("a time")
}

fn pod(node: Option<&str>, conditions: Value) -> core::Pod {
    let pod = json!({
        "metadata": {"uid": "uid-2", "creationTimestamp": at(0)},
        "spec": {"containers": [], "nodeName": node},
        "status": {"conditions": conditions},
    });
    serde_json::from_value(pod).expect("a pod")
}

fn on_node(since: i64) -> core::Pod {
    pod(Some("n3"), json!([{"type": "Ready", "status": "False", "lastTransitionTime": at(since)}]))
}

fn pending(message: &str) -> core::Pod {
    pod(
        None,
        json!([{"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message,
                "lastTransitionTime": at(10)}]),
    )
}

const CONFLICT: &str = "0/4 nodes are available: 1 node(s) had untolerated taint(s), 3 node(s) didn't match \
                        PersistentVolume's node affinity.";

/// The affinity of a volume that is pinned to n3.
fn local() -> VolumeAffinity {
    VolumeAffinity::Hosts(["n3".to_owned()].into())
}

/// Returns evidence in which the pod's node and all hosts of its volume are in state `node`.
fn evidence(pod: &core::Pod, affinity: VolumeAffinity, node: &NodeState) -> Evidence {
    let own = pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).map(|name| (name, node.clone()));
    let hosts = match &affinity {
        VolumeAffinity::Hosts(hosts) => hosts.iter().map(|host| (host.clone(), node.clone())).collect(),
        VolumeAffinity::Unreadable | VolumeAffinity::Unbound | VolumeAffinity::Unpinned => BTreeMap::new(),
    };
    Evidence { own, affinity, hosts, outage: None }
}

fn outage_since(since: i64) -> Outage {
    Outage { pod: "uid-2".into(), hosts: ["n3".to_owned()].into(), since: Time(at(since)) }
}

/// Diagnoses, at time 100, a pod whose volume is pinned to n3 and has an outage recorded at time 5. Returns the cause
/// and the duration.
fn diagnose(pod: &core::Pod, node: &NodeState) -> Option<(String, u64)> {
    let evidence = Evidence { outage: Some(outage_since(5)), ..evidence(pod, local(), node) };
    let stranded = Stranded::read(pod, &evidence, at(100))?;
    match stranded.verdict {
        Verdict::Lost { lasted, .. } => Some((stranded.cause.to_string(), lasted.as_secs())),
        Verdict::Keep(kept) => panic!("{kept:?}"),
    }
}

fn kept(pod: &core::Pod, evidence: &Evidence) -> Option<KeepReason> {
    match Stranded::read(pod, evidence, at(100)).expect("stranded").verdict {
        Verdict::Lost { .. } => None,
        Verdict::Keep(kept) => Some(kept),
    }
}

#[test]
fn duration_counts_from_the_latest_of_pod_node_and_outage() {
    let text = |text: &str| text.to_owned();
    assert_eq!(diagnose(&on_node(40), &NodeState::Gone), Some((text("its node n3 is gone"), 60)));
    assert_eq!(diagnose(&on_node(40), &NodeState::NotReady(at(30))), Some((text("its node n3 is not ready"), 60)));
    assert_eq!(diagnose(&on_node(40), &NodeState::NotReady(at(70))), Some((text("its node n3 is not ready"), 30)));
    assert_eq!(diagnose(&on_node(1), &NodeState::NotReady(at(2))), Some((text("its node n3 is not ready"), 95)));
    assert_eq!(diagnose(&on_node(40), &NodeState::Ready), None);
    let ready = pod(Some("n3"), json!([{"type": "Ready", "status": "True", "lastTransitionTime": at(1)}]));
    assert_eq!(diagnose(&ready, &NodeState::Gone), None);
}

#[test]
fn outage_restarts_for_another_pod_or_other_hosts() {
    let pod = on_node(1);
    let read = |outage: Option<Outage>| {
        let evidence = Evidence { outage, ..evidence(&pod, local(), &NodeState::Gone) };
        let Some(Stranded { verdict: Verdict::Lost { outage, lasted }, .. }) = Stranded::read(&pod, &evidence, at(100))
        else {
            panic!("lost")
        };
        (outage, lasted.as_secs())
    };
    // The pod has long been not ready, but the operator sees only now that its node is gone.
    assert_eq!(read(None), (outage_since(100), 0));
    assert_eq!(read(Some(outage_since(60))), (outage_since(60), 40), "any operator may have recorded it");
    assert_eq!(read(Some(Outage { pod: "uid-1".into(), ..outage_since(60) })), (outage_since(100), 0));
    let others: BTreeSet<_> = ["n3".to_owned(), "n4".to_owned()].into();
    assert_eq!(read(Some(Outage { hosts: others, ..outage_since(60) })), (outage_since(100), 0));
    assert_eq!(read(Some(outage_since(160))), (outage_since(160), 0), "recorded by a clock that is ahead");
}

#[test]
fn volume_that_is_not_known_to_be_pinned_is_kept() {
    for pod in [on_node(40), pending(CONFLICT)] {
        for (affinity, expected) in [
            (VolumeAffinity::Unpinned, KeepReason::Reachable),
            (VolumeAffinity::Unbound, KeepReason::Unbound),
            (VolumeAffinity::Unreadable, KeepReason::Forbidden("get persistentvolumes")),
        ] {
            assert_eq!(kept(&pod, &evidence(&pod, affinity, &NodeState::Gone)), Some(expected));
        }
        assert_eq!(kept(&pod, &evidence(&pod, local(), &NodeState::Gone)), None);
    }
}

#[test]
fn volume_with_one_usable_host_is_kept() {
    let mut known =
        evidence(&on_node(40), VolumeAffinity::Hosts(["n3".to_owned(), "n4".to_owned()].into()), &NodeState::Gone);
    assert_eq!(kept(&on_node(40), &known), None);
    known.hosts.insert("n4".into(), NodeState::Ready);
    assert_eq!(kept(&on_node(40), &known), Some(KeepReason::Reachable));
    let pending = pending(CONFLICT);
    assert_eq!(Stranded::read(&pending, &Evidence { own: None, ..known.clone() }, at(100)), None, "n4 is full");
    known.hosts.insert("n4".into(), NodeState::Unreadable);
    assert_eq!(kept(&on_node(40), &known), Some(KeepReason::Forbidden("get and list nodes")));
}

#[test]
fn unschedulable_pod_is_stranded_only_if_its_host_is_down() {
    let expected = |text: &str| Some((text.to_owned(), 90));
    assert_eq!(diagnose(&pending(CONFLICT), &NodeState::Gone), expected("the node of its volume, n3, is gone"));
    assert_eq!(
        diagnose(&pending(CONFLICT), &NodeState::NotReady(at(2))),
        expected("the node of its volume, n3, is not ready")
    );
    assert_eq!(diagnose(&pending(CONFLICT), &NodeState::Ready), None, "the node is full, or cordoned");
}

#[test]
fn verdict_depends_on_hosts_and_not_on_the_scheduler_message() {
    for message in [
        "0/3 nodes are available: 1 Insufficient cpu, 2 node(s) had volume node affinity conflict.",
        "0/3 nodes are available: 1 node(s) were unschedulable, 2 node(s) didn't match PersistentVolume's \
         node affinity.",
        "0/3 nodes are available: 1 Something of a later release, 2 node(s) had volume node affinity conflict.",
        "0/3 nodes are available: 3 Insufficient cpu.",
    ] {
        let pod = pending(message);
        let expected = |text: &str| Some((text.to_owned(), 90));
        assert_eq!(diagnose(&pod, &NodeState::Gone), expected("the node of its volume, n3, is gone"), "{message}");
        assert_eq!(
            diagnose(&pod, &NodeState::NotReady(at(2))),
            expected("the node of its volume, n3, is not ready"),
            "{message}"
        );
        assert_eq!(diagnose(&pod, &NodeState::Ready), None, "{message}");
        let nodes = KeepReason::Forbidden("get and list nodes");
        let unreadable = Stranded::read(&pod, &evidence(&pod, local(), &NodeState::Unreadable), at(100));
        assert!(unreadable.is_none_or(|stranded| stranded.verdict == Verdict::Keep(nodes)), "{message}");
    }
    let full = pending("0/3 nodes are available: 3 Insufficient cpu.");
    assert_eq!(
        Stranded::read(&full, &evidence(&full, VolumeAffinity::Unpinned, &NodeState::Gone), at(100)),
        None,
        "the scheduler does not mention the volume"
    );
}

#[test]
fn missing_permission_keeps_the_volume_and_is_reported() {
    let nodes = Some(KeepReason::Forbidden("get and list nodes"));
    let pending = pending(CONFLICT);
    assert_eq!(kept(&pending, &evidence(&pending, local(), &NodeState::Unreadable)), nodes);
    let stays = on_node(1);
    assert_eq!(Stranded::read(&stays, &evidence(&stays, local(), &NodeState::Unreadable), at(100)), None);
    let mut evicted = pod(
        Some("n3"),
        json!([{"type": "Ready", "status": "False", "lastTransitionTime": at(1)},
               {"type": "DisruptionTarget", "status": "True", "reason": "DeletionByTaintManager"}]),
    );
    assert_eq!(Stranded::read(&evicted, &evidence(&evicted, local(), &NodeState::Unreadable), at(100)), None);
    evicted.metadata.deletion_timestamp = Some(Time(at(30)));
    assert_eq!(kept(&evicted, &evidence(&evicted, local(), &NodeState::Unreadable)), nodes);
    let stranded =
        Stranded::read(&evicted, &evidence(&evicted, VolumeAffinity::Unreadable, &NodeState::Unreadable), at(100));
    assert_eq!(
        stranded.expect("stranded").describe(&example(), 2, true),
        "its node does not respond; the operator is not permitted to get persistentvolumes, so it keeps the volume; if \
         the node will not return, delete volume claim data-kv-2 and pod kv-2 by force"
    );
}

#[test]
fn stranded_message_gives_cause_and_remedy() {
    let read = |pod: &core::Pod, affinity: VolumeAffinity| {
        Stranded::read(pod, &evidence(pod, affinity, &NodeState::Gone), at(100)).expect("stranded")
    };
    let set =
        service(&include_str!("../../../../examples/kv.yaml").replace("size: 1Gi", "size: 1Gi\n    replaceAfter: 10m"));
    let set = Service { recorded: Some(genesis(3)), ..set };
    let lost = read(&on_node(1), local());
    assert_eq!(
        lost.describe(&example(), 2, true),
        "its node n3 is gone; if the node will not return, set spec.storage.replaceAfter, or delete volume claim \
         data-kv-2 and pod kv-2 by force"
    );
    assert_eq!(
        lost.describe(&set, 2, true),
        "its node n3 is gone; the replica will be replaced after 10m if the other voters form a quorum"
    );
    let unbootstrapped = Service { recorded: None, ..set.clone() };
    assert_eq!(lost.describe(&unbootstrapped, 2, true), "its node n3 is gone; the replica will be replaced after 10m");
    assert_eq!(
        lost.describe(&unbootstrapped, 2, false),
        "its node n3 is gone; its volume was not created for this resource and may hold data, so it is kept; if the \
         node will not return, delete volume claim data-kv-2 and pod kv-2 by force"
    );
    assert_eq!(
        read(&on_node(1), VolumeAffinity::Unpinned).describe(&set, 2, true),
        "its node n3 is gone; its volume is not pinned to that node and is kept; if the node will not return, delete \
         the node so that the pod starts elsewhere"
    );
    assert_eq!(
        read(&pending(CONFLICT), VolumeAffinity::Unpinned).describe(&set, 2, true),
        "no node can reach its volume; the volume is not pinned to one host and is kept; free capacity on a node that \
         can reach it, or add such a node"
    );
}
