//! Tests of one manifest with `spec.restore` that is applied again after a prune or the loss of its volumes.

use super::*;
use crate::build::restore::is_awaiting;

const RESTORE: &str = "restore: {store: {volume: {claimName: backups}}}";

fn manifest(fields: &[&str]) -> Service {
    service(&format!("{}\n  {}\n", include_str!("../../../../examples/kv.yaml"), fields.join("\n  ")))
}

fn service_id(id: ServiceId) -> String {
    format!("serviceId: '{id}'")
}

/// Returns the volumes of the service `OTHER`, as a resource with the spec of `last` has left them.
fn retained(service: &Service, last: &Service) -> Cluster {
    let mut cluster = cluster(service, &[(Foreign, N); 3]);
    cluster.claims.values_mut().for_each(|claim| (claim.service, claim.restore) = (Some(OTHER), restore::mark(last)));
    cluster
}

fn empty(service: &Service) -> Cluster {
    let mut cluster = cluster(service, &[(Fresh, N); 3]);
    cluster.claims.values_mut().for_each(|claim| claim.service = None);
    cluster
}

#[test]
fn pruned_manifest_gets_its_volumes_back_whatever_id_it_names() {
    for service in [manifest(&[RESTORE]), manifest(&[RESTORE, &service_id(FRESH)])] {
        let mut returned = retained(&service, &service);
        assert_eq!(summary(&run(&service, &returned)), "record 3 adopted");
        (returned.size, returned.revision) = (None, None);
        returned.objects.clear();
        returned.pods.clear();
        assert!(summary(&run(&service, &returned)).starts_with("apply"), "its pods start");
    }
}

#[test]
fn volumes_of_another_manifest_need_their_id() {
    let service = manifest(&[RESTORE]);
    for last in [example(), manifest(&["restore: {store: {volume: {claimName: backups}}, toHeight: 5}"])] {
        assert_eq!(summary(&run(&service, &retained(&service, &last))), "refuse VolumesFromAnotherService");
        for (id, expected) in [(OTHER, "record 3 adopted"), (FRESH, "refuse AdoptsAnotherService")] {
            let service = manifest(&[RESTORE, &service_id(id)]);
            assert_eq!(summary(&run(&service, &retained(&service, &last))), expected);
        }
    }
}

#[test]
fn lost_volumes_are_restored_although_the_manifest_names_their_service() {
    let (adopting, restoring) = (manifest(&[&service_id(OTHER)]), manifest(&[RESTORE, &service_id(OTHER)]));
    assert_eq!(summary(&run(&adopting, &empty(&adopting))), "refuse NothingToAdopt");
    assert_eq!(summary(&run(&restoring, &empty(&adopting))), "apply StatefulSet/kv", "the replicas must wait");
    assert_eq!(summary(&run(&restoring, &empty(&restoring))), "record 3");
    let reverted =
        build::build(&adopting, sizing(&adopting, &empty(&restoring)), empty(&restoring).stateful_set(), None);
    assert!(!reverted.iter().filter_map(Object::as_stateful_set).any(is_awaiting));
}

#[test]
fn claims_follow_the_restore_of_a_running_service_unless_it_came_too_late() {
    let mut service = with_genesis(manifest(&[RESTORE, &service_id(OTHER)]));
    let mut running = cluster(&service, &[(Leader, N), (Ready, N), (Ready, N)]);
    assert_eq!(summary(&run(&service, &running)), "mark 0,1,2");
    running.claims.values_mut().for_each(|claim| claim.restore = restore::mark(&service));
    assert_eq!(summary(&run(&service, &running)), "converged");

    // A recreated resource must not take these volumes for the state at that height.
    service.status.restore.get_or_insert_default().spec_hash = Some(restore::hash(&service));
    service.restore.as_mut().expect("a restore").to_height = Some(5);
    assert_eq!((summary(&run(&service, &running)).as_str(), restore::mark(&service)), ("mark 0,1,2", None));
}

#[test]
fn no_refusal_advises_deleting_volumes_that_a_recovery_could_use() {
    let too_few = Refusal::AdoptsTooFew { wanted: OTHER, present: 1, quorum: 2 }.describe(&example());
    assert!(too_few.contains("kubectl lockstep recover") && !too_few.contains("delete"), "{too_few}");

    let service = with_genesis(example());
    let mut lost = cluster(&service, &[(NotReady, N), (Empty, N), (Empty, N)]);
    assert_eq!(summary(&run(&service, &lost)), "refuse ReplicaLost");
    lost.pods.get_mut(&0).and_then(|pod| pod.replica.as_mut()).expect("a replica").retired = true;
    let Decision::Refuse(refusal) = run(&service, &lost) else { panic!("the operator acts") };
    let text = refusal.describe(&service);
    assert!(!text.contains("delete") || text.contains("while the condition Available is true"), "{text}");
}

#[test]
fn template_has_run_once_a_voter_has_stayed_ready_with_it() {
    let mut service = with_genesis(example());
    let check = |service: &Service, cluster: &Cluster| has_run(service, &build::tests::objects(service), cluster);
    let mut starting = cluster(&service, &[(Leader, O), (Ready, O), (Ready, N)]);
    starting.pods.get_mut(&2).expect("a pod").stable = false;
    assert!(check(&service, &starting), "the first settings replace none");
    service.status.proven = proven::record(&service, true);
    assert!(!check(&service, &starting));
    for (last, expected) in [(Ready, true), (Stuck, false), (NeverReady, false)] {
        assert_eq!(check(&service, &cluster(&service, &[(Leader, O), (Ready, O), (last, N)])), expected, "{last:?}");
    }
    let running = cluster(&service, &[(Leader, N), (Ready, N), (Ready, N)]);
    assert!(!check(&Service { image: "typo".into(), ..service }, &running), "the StatefulSet is not applied yet");
}
