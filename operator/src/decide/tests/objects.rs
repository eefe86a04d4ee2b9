//! Tests for decisions about the service's objects: drift, and objects that have another owner.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use super::*;

#[test]
fn stale_stateful_set_status_is_waited_for() {
    let service = with_genesis(example());
    let mut cluster = cluster(&service, &[(Leader, O), (Ready, O), (Ready, O)]);
    cluster.revision = Some(Revision { update_revision: "new".into(), up_to_date: false });
    assert_eq!(summary(&run(&service, &cluster)), "wait WaitingForPods");
}

#[test]
fn only_the_drifted_object_is_applied() {
    let service = with_genesis(example());
    let mut cluster = cluster(&service, &[(Leader, N), (Ready, N), (Ready, N)]);
    let key = ObjectKey { kind: Kind::Service, name: "kv-peers".into() };
    let Some(Object::Service(peers)) = cluster.objects.get_mut(&key) else { panic!("no peer Service") };
    peers.spec.as_mut().expect("a spec").publish_not_ready_addresses = Some(false);
    assert_eq!(summary(&run(&service, &cluster)), "apply Service/kv-peers");
}

#[test]
fn rejected_client_service_does_not_stop_a_rollout() {
    let service = with_genesis(example());
    for (template, is_rolling) in [(N, false), (O, true)] {
        let mut cluster = cluster(&service, &[(Leader, template), (Ready, template), (Ready, template)]);
        let next = summary(&run(&service, &cluster));
        cluster.objects.remove(&ObjectKey { kind: Kind::Service, name: "kv".into() });
        assert_eq!(summary(&run(&service, &cluster)), "apply Service/kv");
        cluster.history.client_service_failed = true;
        assert_eq!(summary(&run(&service, &cluster)), if is_rolling { next.as_str() } else { "apply Service/kv" });
    }
}

#[test]
fn object_mutated_by_a_webhook_is_applied_only_once() {
    let service = with_genesis(example());
    let mut cluster = cluster(&service, &[(Leader, N), (Ready, N), (Ready, N)]);
    cluster
        .edit_stateful_set(|set| set["spec"]["template"]["spec"]["containers"][0]["image"] = json!("mirror/lockstep"));
    assert_eq!(summary(&run(&service, &cluster)), "apply StatefulSet/kv");
    cluster.history.unchanged_objects.insert(set_key());
    assert_eq!(summary(&run(&service, &cluster)), "converged");
    // A change of the desired object is still applied.
    let corrected = Service { image: "localhost/lockstep:corrected".into(), ..service };
    assert_eq!(summary(&run(&corrected, &cluster)), "apply StatefulSet/kv");
}

#[test]
fn foreign_object_is_refused_and_leftover_is_waited_for() {
    let service = example();
    let mut cluster = cluster(&service, &[]);
    cluster.edit_stateful_set(|set| set["metadata"]["ownerReferences"][0]["uid"] = json!("former"));
    assert_eq!(summary(&run(&service, &cluster)), "wait WaitingForDeletion");
    cluster.stateful_set_mut().metadata.owner_references = None;
    cluster.stateful_set_mut().metadata.labels = None;
    assert_eq!(summary(&run(&service, &cluster)), "refuse NameTaken");
    cluster.edit_stateful_set(|set| set["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"));
    assert_eq!(summary(&run(&service, &cluster)), "wait WaitingForDeletion");
}

#[test]
fn object_with_another_controller_is_refused() {
    let service = example();
    let mut cluster = cluster(&service, &[]);
    let owners = cluster.stateful_set_mut().metadata.owner_references.as_mut().expect("owners");
    owners[0].controller = Some(false);
    let (kind, name, uid) = ("Database".into(), "kv".into(), "other".into());
    owners.push(OwnerReference { kind, name, uid, controller: Some(true), ..Default::default() });
    assert_eq!(summary(&run(&service, &cluster)), "refuse NameTaken");
}

#[test]
fn pod_with_another_owner_blocks_all_pod_actions() {
    for service in [example(), with_genesis(example())] {
        for (owner, expected) in [
            (Owner::FormerSet { overdue: false }, "wait WaitingForDeletion"),
            (Owner::Orphan, "wait WaitingForPods"),
            (Owner::Foreign, "refuse NameTaken"),
        ] {
            for pods in [&[(Fresh, N), (Fresh, N)][..], &[(Leader, O), (Ready, O)], &[(Stuck, O), (Stuck, O)]] {
                let mut cluster = cluster(&service, pods);
                cluster.foreign_pods.insert(2, owner.clone());
                assert_eq!(summary(&run(&service, &cluster)), expected, "{owner:?} {pods:?}");
            }
        }
    }
}

#[test]
fn leftover_pod_stuck_terminating_is_reported_with_remedy() {
    let mut cluster = cluster(&example(), &[(Fresh, N), (Fresh, N)]);
    cluster.foreign_pods.insert(2, Owner::FormerSet { overdue: true });
    let Decision::Wait(wait) = run(&example(), &cluster) else { panic!("a wait") };
    let text = wait.describe(&example());
    assert!(text.contains("Pod kv-2 of a former resource") && text.ends_with("delete pod kv-2 by force"), "{text}");
}

#[test]
fn secret_without_a_token_is_refused() {
    let service = example();
    let mut cluster = cluster(&service, &[]);
    cluster.token = Token::Malformed;
    assert_eq!(summary(&run(&service, &cluster)), "refuse TokenMalformed");
}
