//! Tests for adopting objects, correcting the storage, and stopping and starting a service.

use super::*;

const RUNNING: [(State, bool); 3] = [(Leader, N), (Ready, N), (Ready, N)];
const ALL: &str = "PodDisruptionBudget kv, Service kv, Service kv-peers, ServiceAccount kv, StatefulSet kv";

/// Returns the example as a resource that was created again.
fn recreated() -> Service {
    let mut service = example();
    service.owner.uid = "second".into();
    service
}

/// Returns the example's objects without owners, each after `edit`.
fn orphaned(edit: impl Fn(&mut Value)) -> Cluster {
    let mut cluster = cluster(&example(), &RUNNING);
    for object in cluster.objects.values_mut() {
        let mut json = object.to_json();
        json["metadata"]["ownerReferences"] = Value::Null;
        edit(&mut json);
        *object = match object {
            Object::PodDisruptionBudget(_) => Object::PodDisruptionBudget(serde_json::from_value(json).unwrap()),
            Object::Secret(_) => Object::Secret(serde_json::from_value(json).unwrap()),
            Object::Service(_) => Object::Service(serde_json::from_value(json).unwrap()),
            Object::ServiceAccount(_) => Object::ServiceAccount(serde_json::from_value(json).unwrap()),
            Object::StatefulSet(_) => Object::StatefulSet(serde_json::from_value(json).unwrap()),
        };
    }
    cluster
}

#[test]
fn own_orphans_are_adopted_unless_the_service_id_names_another_service() {
    let decide = |adopt| summary(&run(&Service { adopt, ..recreated() }, &orphaned(|_| {})));
    assert_eq!(decide(Some(FRESH)), format!("adopted {ALL}"));
    assert_eq!(decide(None), format!("adopted {ALL}"));
    assert_eq!(decide(Some(OTHER)), "refuse AdoptsAnotherService");
}

#[test]
fn foreign_objects_are_all_named_and_nothing_is_adopted() {
    for label in ["name", "instance", "component", "managed-by"] {
        let cluster = orphaned(|json| json["metadata"]["labels"][format!("app.kubernetes.io/{label}")] = json!("x"));
        let Decision::Refuse(refusal) = run(&recreated(), &cluster) else { panic!("adopted without {label}") };
        assert!(refusal.describe(&recreated()).starts_with(&format!("{ALL} exist and do not belong")));
    }
    let mut cluster = orphaned(|_| {});
    cluster.stateful_set_mut().metadata.labels = None;
    assert_eq!(summary(&run(&recreated(), &cluster)), "refuse NameTaken");
}

#[test]
fn inherited_stateful_set_continues_its_service_at_its_size() {
    let inherited = |pods: &[(State, bool)]| Cluster {
        observed: Observed { budget: Some(2), ..cluster(&example(), pods).observed },
        ..Cluster::default()
    };
    let run_pods = |service: &Service, adopted: &Cluster| decide_pods(service, adopted, &adopted.history, FRESH);
    assert_eq!(summary(&run_pods(&recreated(), &inherited(&RUNNING))), "record 3 adopted");
    assert_eq!(summary(&run_pods(&example(), &inherited(&RUNNING))), "refuse VolumesFromAnotherService");
    // The objects were restored, but the contents of the volumes were not.
    assert_eq!(summary(&run_pods(&recreated(), &inherited(&[(Empty, N); 3]))), "refuse NothingToAdopt");
    let smaller = Service { replicas: 1, ..recreated() };
    assert_eq!(sizing(&smaller, &inherited(&RUNNING)), Sizing { pods: 3, min_available: 2 });
}

#[test]
fn kept_claims_are_protected_from_pruning() {
    let service = with_genesis(example());
    let mut cluster = cluster(&service, &RUNNING);
    cluster.claims.get_mut(&1).expect("a claim").prunable = true;
    assert_eq!(summary(&run(&service, &cluster)), "disown 1");
}

/// Returns the example's objects with three pending pods, whose claims have no volumes.
fn unprovisioned() -> Cluster {
    let mut cluster = cluster(&example(), &[(Stuck, N); 3]);
    cluster.stateful_set_mut().metadata.uid = Some("set".into());
    for claim in cluster.claims.values_mut() {
        *claim = Claim { uid: claim.uid.clone(), vacant: Some("7".into()), ..Claim::default() };
    }
    cluster
}

#[test]
fn corrected_storage_replaces_the_stateful_set_and_then_its_vacant_claims() {
    let corrected = Service { storage_class: Some("fast".into()), ..example() };
    let mut cluster = unprovisioned();
    assert_eq!(summary(&run(&example(), &cluster)), "wait ReplicasStarting");
    assert_eq!(summary(&run(&corrected, &cluster)), "delete set");
    cluster.objects.remove(&set_key());
    cluster.claims.get_mut(&1).expect("a claim").vacant = None;
    assert_eq!(summary(&run(&corrected, &cluster)), "delete vacant 0,2");
}

#[test]
fn storage_is_not_reset_if_a_volume_may_hold_data() {
    let corrected = Service { storage_class: Some("fast".into()), ..example() };
    let mut bound = unprovisioned();
    bound.claims.get_mut(&1).expect("a claim").vacant = None;
    assert_eq!(storage::reset(&corrected, &bound), None);
    assert_eq!(storage::reset(&with_genesis(corrected.clone()), &unprovisioned()), None);
    assert_eq!(storage::reset(&Service { adopt: Some(FRESH), ..corrected }, &unprovisioned()), None);
}

#[test]
fn stopping_removes_the_pods_but_waits_for_a_claim_that_is_being_deleted() {
    let stopped = Service { replicas: 0, ..with_genesis(example()) };
    let mut cluster = cluster_of_pods(&RUNNING);
    assert_eq!((size(&stopped, &cluster), summary(&run_pods(&stopped, &cluster))), (0, "wait Stopping".into()));
    cluster.claims.get_mut(&1).expect("a claim").terminating = true;
    let expected = (3, "refuse VolumeBeingDeleted".into());
    assert_eq!((size(&stopped, &cluster), summary(&run_pods(&stopped, &cluster))), expected);
    assert_eq!(summary(&run_pods(&stopped, &cluster_of_pods(&[(Absent, N); 3]))), "wait Stopped");
}

#[test]
fn starting_runs_every_member_and_no_foreign_volume() {
    let mut stopped = cluster(&example(), &[(Absent, N); 3]);
    stopped.size = Some(0);
    assert_eq!(size(&Service { replicas: 1, ..with_genesis(example()) }, &stopped), 3);
    // This resource was created in the stopped state, on the volumes of an earlier service.
    assert_eq!(summary(&run(&example(), &stopped)), "refuse VolumesFromAnotherService");
}

#[test]
fn budget_rises_for_each_copy_that_it_counts() {
    let mut cluster = cluster_of_pods(&RUNNING);
    cluster.lookalikes = [("copy".to_owned(), true), ("labelled".to_owned(), false)].into();
    assert_eq!(min_available(&with_genesis(example()), &cluster), 3);
}
