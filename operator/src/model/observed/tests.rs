//! Tests for reading pods and StatefulSets as the API server returns them.

use serde_json::{Value, json};

use super::*;

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + second).expect("a time")
}

fn pod(status: Value) -> Pod {
    let pod = json!({"metadata": {"uid": "u", "labels": {"controller-revision-hash": "r"}}, "status": status});
    Pod::read(&serde_json::from_value(pod).expect("a pod"), None, None, at(0))
}

fn stateful_set(set: Value) -> StatefulSet {
    serde_json::from_value(set).expect("a StatefulSet")
}
fn container(state: Value, last: Value, restarts: i32) -> Value {
    json!({"containerStatuses": [{
        "name": "replica", "image": "example/image:1", "imageID": "", "ready": false,
        "restartCount": restarts, "state": state, "lastState": last,
    }]})
}

#[test]
fn stuck_reason_is_stable_across_retries() {
    let waiting = |reason: &str| container(json!({"waiting": {"reason": reason}}), json!({}), 0);
    let cannot_pull = Some("cannot pull image example/image:1".to_owned());
    assert_eq!(pod(waiting("ErrImagePull")).stuck, cannot_pull);
    assert_eq!(pod(waiting("ImagePullBackOff")).stuck, cannot_pull);
    assert_eq!(pod(waiting("ContainerCreating")).stuck, None);
    let ended = json!({"terminated": {"exitCode": 3}});
    let crashes = Some("keeps crashing with exit code 3".to_owned());
    assert_eq!(pod(container(json!({"waiting": {"reason": "CrashLoopBackOff"}}), ended.clone(), 2)).stuck, crashes);
    assert_eq!(pod(container(json!({"running": {}}), ended.clone(), 2)).stuck, crashes);
    assert_eq!(pod(container(ended, json!({}), 2)).stuck, crashes);
    let unscheduled = json!({"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]});
    assert_eq!(pod(unscheduled).stuck.as_deref(), Some("cannot be scheduled"));
}

#[test]
fn pod_is_overdue_only_after_the_threshold() {
    let read = |ready: &str, since: i64, deleted: Option<i64>, now: i64| {
        let pod = json!({
            "metadata": {"creationTimestamp": at(0), "deletionTimestamp": deleted.map(at)},
            "status": {
                "startTime": at(1),
                "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": at(since)}],
            },
        });
        let pod = Pod::read(&serde_json::from_value(pod).expect("a pod"), None, None, at(now));
        (pod.overdue, pod.was_ready)
    };
    assert_eq!(read("False", 1, None, 50), (false, false));
    assert_eq!(read("False", 1, None, 70), (true, false));
    assert_eq!(read("False", 90, None, 100), (false, true));
    assert_eq!(read("False", 90, None, 200), (true, true));
    assert_eq!(read("True", 3, None, 200), (false, true));
    // The threshold counts from the deletion deadline, which is at 130.
    assert_eq!(read("True", 3, Some(130), 100), (false, true));
    assert_eq!(read("True", 3, Some(130), 200), (true, true));
    let pending = json!({"metadata": {"creationTimestamp": at(0)}, "status": {"phase": "Pending"}});
    let pending = Pod::read(&serde_json::from_value(pending).expect("a pod"), None, None, at(70));
    assert_eq!((pending.overdue, pending.was_ready), (true, false));
}

#[test]
fn pod_is_stable_after_the_minimum_ready_time() {
    let read = |ready: &str, now: i64| {
        let conditions = json!([{"type": "Ready", "status": ready, "lastTransitionTime": at(10)}]);
        let pod = json!({"metadata": {}, "status": {"conditions": conditions}});
        Pod::read(&serde_json::from_value(pod).expect("a pod"), None, None, at(now)).stable
    };
    assert_eq!((read("True", 14), read("True", 15), read("False", 99)), (false, true, false));
    assert_eq!((read("True", 9), read("True", 1)), (false, true), "its node's clock is ahead");
}

#[test]
fn former_stateful_set_is_distinguished_by_uid() {
    let owned = |owners: Value| -> ObjectMeta {
        serde_json::from_value(json!({"name": "kv-0", "ownerReferences": owners})).expect("metadata")
    };
    let by = |kind: &str, name: &str, uid: &str, controller: bool| {
        owned(json!([{"apiVersion": "v1", "kind": kind, "name": name, "uid": uid, "controller": controller}]))
    };
    let read = |pod: &ObjectMeta, set| Owner::read(pod, set, at(100));
    let (now, former) = (("kv", Some("new")), Owner::FormerSet { overdue: false });
    assert_eq!(read(&by("StatefulSet", "kv", "new", true), now), Owner::Set);
    assert_eq!(read(&by("StatefulSet", "kv", "old", true), now), former);
    assert_eq!(read(&by("StatefulSet", "kv", "old", true), ("kv", None)), former);
    let due = |second| {
        let pod = ObjectMeta { deletion_timestamp: Some(Time(at(second))), ..by("StatefulSet", "kv", "old", true) };
        read(&pod, now) == Owner::FormerSet { overdue: true }
    };
    assert_eq!((due(50), due(30), due(130)), (false, true, false));
    assert_eq!(read(&by("StatefulSet", "kv", "new", false), now), Owner::Orphan);
    assert_eq!(read(&owned(json!([])), now), Owner::Orphan);
    assert_eq!(read(&by("ReplicaSet", "web", "x", true), now), Owner::Foreign);
}

#[test]
fn stateful_set_counts_only_if_the_resource_controls_it() {
    let set = |owners: Value| stateful_set(json!({"metadata": {"uid": "set", "ownerReferences": owners}}));
    let owned = |owner: &str, controller: bool| set(json!([{"uid": owner, "controller": controller}]));
    assert_eq!(set_uid(&owned("resource", true), "resource"), Some("set"));
    assert_eq!(set_uid(&owned("former", true), "resource"), None);
    assert_eq!(set_uid(&owned("resource", false), "resource"), None);
    assert_eq!(set_uid(&set(Value::Null), "resource"), None);
}

#[test]
fn revision_is_up_to_date_once_the_generation_is_observed() {
    let set = |generation: i64| {
        Revision::read(&stateful_set(json!({
            "metadata": {"generation": 2}, "status": {"updateRevision": "r", "observedGeneration": generation}
        })))
    };
    assert_eq!(set(1).map(|set| set.up_to_date), Some(false));
    assert_eq!(set(2).map(|set| set.up_to_date), Some(true));
    assert_eq!(Revision::read(&stateful_set(json!({"metadata": {"generation": 1}}))), None);
}
