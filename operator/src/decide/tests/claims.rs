//! Tests for volume claims: deletion under a running pod, retained volumes, owners and growth.

use lockstep_api::reason::Reason;
use lockstep_types::{Change, Slot};

use super::scaling::next;
use super::*;

/// Returns a cluster in which `claims` are being deleted.
fn deleting_claims(service: &Service, pods: &[(State, bool)], claims: &[usize]) -> Cluster {
    let mut cluster = cluster(service, pods);
    for ordinal in claims {
        cluster.claims.get_mut(ordinal).expect("a claim").terminating = true;
    }
    cluster
}

#[test]
fn rollout_is_refused_while_a_claim_is_being_deleted() {
    let service = with_genesis(example());
    let rolling = [(Ready, O), (Leader, O), (Ready, O)];
    for claims in [&[0][..], &[1], &[2], &[0, 1, 2]] {
        assert_eq!(summary(&run(&service, &deleting_claims(&service, &rolling, claims))), "refuse VolumeBeingDeleted");
    }
    let Decision::Refuse(refusal) = run(&service, &deleting_claims(&service, &rolling, &[2])) else {
        panic!("a refusal")
    };
    let text = refusal.describe(&service);
    for part in ["data-kv-2 is being deleted", "leave pod kv-2 running", "Retain", "delete pod kv-2"] {
        assert!(text.contains(part), "no {part:?} in {text}");
    }
}

#[test]
fn claim_being_deleted_is_reported_on_an_idle_service() {
    let service = with_genesis(example());
    let cluster = deleting_claims(&service, &[(Leader, N), (Ready, N), (Ready, N)], &[1]);
    assert_eq!(summary(&run(&service, &cluster)), "refuse VolumeBeingDeleted");
}

#[test]
fn bootstrap_is_refused_while_a_claim_is_being_deleted() {
    let mut service = example();
    let fresh = deleting_claims(&service, &[(Fresh, N); 3], &[0]);
    let Decision::Refuse(refusal) = run(&service, &fresh) else { panic!("a refusal") };
    assert_eq!(refusal.reason(), Reason::VolumeBeingDeleted);
    assert!(refusal.describe(&service).contains("delete pod kv-0"), "{}", refusal.describe(&service));
    let outdated = deleting_claims(&service, &[(Fresh, O), (Fresh, N), (Fresh, N)], &[0]);
    assert_eq!(summary(&run(&service, &outdated)), "refuse VolumeBeingDeleted");
    service.adopt = Some(OTHER);
    assert_eq!(
        summary(&run(&service, &deleting_claims(&service, &[(Foreign, N); 3], &[1]))),
        "refuse VolumeBeingDeleted"
    );
}

#[test]
fn stuck_pod_is_kept_if_its_claim_is_being_deleted() {
    let service = with_genesis(example());
    let pods = [(Leader, O), (Stuck, O), (Stuck, O)];
    assert_eq!(summary(&run(&service, &deleting_claims(&service, &pods, &[1]))), "delete 2");
    assert_eq!(summary(&run(&service, &deleting_claims(&service, &pods, &[1, 2]))), "refuse VolumeBeingDeleted");
}

#[test]
fn claim_deleted_together_with_its_pod_is_waited_for() {
    let service = with_genesis(example());
    let pods = [(Leader, N), (Ready, N), (Terminating, N)];
    assert_eq!(summary(&run(&service, &deleting_claims(&service, &pods, &[2]))), "wait ReplicasNotReady");
    let pods = [(Leader, N), (Ready, N), (Absent, N)];
    assert_eq!(summary(&run(&service, &deleting_claims(&service, &pods, &[2]))), "wait ReplicasNotReady");
}

#[test]
fn recorded_genesis_is_sent_despite_a_claim_being_deleted() {
    let service = with_genesis(example());
    assert_eq!(
        summary(&run(&service, &deleting_claims(&service, &[(Fresh, N), (NotReady, N), (NotReady, N)], &[0]))),
        "send 0"
    );
}

/// Returns a cluster with only the claims that a deleted resource leaves behind, each with the mark `marked`.
fn left(marked: Option<ServiceId>) -> Cluster {
    let mut cluster = cluster_of_pods(&[(Absent, N); 3]);
    (cluster.revision, cluster.size) = (None, None);
    cluster.claims.values_mut().for_each(|claim| claim.service = marked);
    cluster
}

#[test]
fn marked_volumes_are_refused_before_pods_start() {
    let mut service = example();
    let Decision::Refuse(refusal) = run(&service, &left(Some(OTHER))) else { panic!("a refusal") };
    assert_eq!(refusal.reason(), Reason::VolumesFromAnotherService);
    let text = refusal.describe(&service);
    assert!(text.contains(&format!("set spec.serviceId: \"{OTHER}\"")), "{text}");
    service.adopt = Some(FRESH);
    assert_eq!(summary(&run(&service, &left(Some(OTHER)))), "refuse AdoptsAnotherService");
    // Pods may start if the claims are adopted, unmarked or being deleted.
    service.adopt = Some(OTHER);
    let built = "apply ServiceAccount/kv,Service/kv-peers,Service/kv,PodDisruptionBudget/kv,StatefulSet/kv";
    assert_eq!(summary(&run(&service, &left(Some(OTHER)))), built);
    service.adopt = None;
    assert_eq!(summary(&run(&service, &left(None))), built);
    let mut deleting = left(Some(OTHER));
    deleting.claims.values_mut().for_each(|claim| claim.terminating = true);
    assert_eq!(summary(&run(&service, &deleting)), built);
    // The deleted StatefulSet of a bootstrapped service is recreated.
    assert_eq!(summary(&run(&with_genesis(example()), &left(Some(FRESH)))), built);
}

#[test]
fn claims_are_marked_once_replicas_report_their_service() {
    let service = with_genesis(example());
    let unmarked = |pods: &[(State, bool)]| {
        let mut cluster = cluster(&service, pods);
        cluster.claims.values_mut().for_each(|claim| claim.service = None);
        summary(&run(&service, &cluster))
    };
    assert_eq!(unmarked(&[(Leader, N), (Ready, N), (Ready, N)]), "mark 0,1,2");
    assert_eq!(unmarked(&[(Leader, O), (NotReady, N), (Down, N)]), "mark 0,1");
    assert_eq!(unmarked(&[(Fresh, N), (Fresh, N), (Fresh, N)]), "send 0,1,2");
    assert_eq!(unmarked(&[(Leader, N), (Ready, N), (Foreign, N)]), "refuse ForeignVolume");
    assert_eq!(unmarked(&[(Leader, N), (Ready, N), (Empty, N)]), "mark 0,1");
}

#[test]
fn adoption_waits_until_replicas_report_the_membership() {
    let mut service = example();
    service.adopt = Some(OTHER);
    let mut kept = cluster(&service, &[(Foreign, N); 3]);
    // Two of the three initial voters have been replaced.
    let mut configuration = Genesis { service: OTHER, ..genesis(3) }.configuration();
    for (ordinal, old, new) in [(1, 2, 4), (2, 3, 5)] {
        let replica = id(100 + ordinal);
        kept.pods.get_mut(&ordinal).and_then(|pod| pod.replica.as_mut()).expect("a replica").id = replica;
        for change in [
            Change::AddStandby { replica },
            Change::Promote { slot: Slot::new(new) },
            Change::Remove { slot: Slot::new(old) },
        ] {
            configuration = configuration.apply(&change).expect("a valid change");
        }
    }
    let all = |kept: &mut Cluster, members: Option<Members>| {
        kept.pods.values_mut().filter_map(|pod| pod.replica.as_mut()).for_each(|it| it.members = members.clone());
    };
    all(&mut kept, None);
    assert_eq!(summary(&run(&service, &kept)), "wait ReplicasStarting");
    all(&mut kept, Some(Members { configuration, settled: true }));
    assert_eq!(summary(&run(&service, &kept)), "record 3 adopted");
}

#[test]
fn claims_are_owned_by_the_resource_on_request_and_never_by_the_set() {
    let delete = Service { keep_volumes: false, ..with_genesis(example()) };
    let keep = with_genesis(example());
    let by = |uid: &str, kind: &str| (uid.to_owned(), kind.to_owned());
    let (resource, set) = (by(&keep.owner.uid, "ReplicatedService"), by("set", "StatefulSet"));
    let mut cluster = cluster(&keep, &[(Leader, N), (Ready, N), (Ready, N)]);
    let mut owners = |of: &[(String, String)]| {
        cluster.claims.get_mut(&1).expect("a claim").owners = of.iter().cloned().collect();
        (next(&keep, &cluster), next(&delete, &cluster))
    };
    let expected = |keep: &str, delete: &str| (keep.to_owned(), delete.to_owned());
    assert_eq!(owners(&[]), expected("converged", "own 0,1,2"));
    assert_eq!(owners(std::slice::from_ref(&resource)), expected("disown 1", "own 0,2"));
    assert_eq!(owners(std::slice::from_ref(&set)), expected("disown 1", "own 0,1,2"), "as an earlier release left it");
    for claim in cluster.claims.values_mut() {
        claim.owners = [resource.clone()].into();
    }
    assert_eq!(next(&delete, &cluster), "converged");
    cluster.claims.get_mut(&2).expect("a claim").owners.insert(set.0, set.1);
    let Decision::Act(Action::OwnVolumes { claims, owned, .. }) = run_pods(&delete, &cluster) else {
        panic!("one owner too many")
    };
    assert_eq!((claims, owned), (vec![(2, vec!["set".to_owned()])], true));
}

#[test]
fn claims_are_disowned_even_while_an_eviction_is_blocked() {
    let keep = with_genesis(example());
    let mut cluster = cluster(&keep, &[(Ready, O), (Leader, O), (Ready, O)]);
    let resource = (keep.owner.uid.clone(), "ReplicatedService".to_owned());
    cluster.claims.values_mut().for_each(|claim| claim.owners = [resource.clone()].into());
    assert_eq!(summary(&run(&keep, &cluster)), "evict 2");
    cluster.history.blocked_eviction = Some("uid-2".to_owned());
    let Decision::Act(Action::OwnVolumes { underlying, owned, .. }) = run(&keep, &cluster) else {
        panic!("an owner update")
    };
    assert_eq!((summary(&underlying).as_str(), owned), ("wait EvictionHeldBack", false));
    cluster.claims.values_mut().for_each(|claim| claim.owners.clear());
    assert_eq!(summary(&run(&keep, &cluster)), "evict 2", "the eviction is retried");
}

#[test]
fn owners_are_not_changed_while_the_set_would_restore_them() {
    let keep = with_genesis(example());
    let mut cluster = cluster(&keep, &[(Leader, N), (Ready, N), (Ready, N)]);
    cluster.claims.values_mut().for_each(|claim| claim.owners = [("set".to_owned(), "StatefulSet".to_owned())].into());
    cluster
        .edit_stateful_set(|set| set["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"] = json!("Delete"));
    assert_eq!(summary(&run(&keep, &cluster)), "apply StatefulSet/kv");
    cluster.token = Token::Malformed;
    assert!(summary(&run(&keep, &cluster)).starts_with("refuse"), "{:?}", run(&keep, &cluster));
}

#[test]
fn claims_are_not_changed_while_a_name_is_taken() {
    let keep = with_genesis(example());
    let mut cluster = cluster(&keep, &[(Leader, N), (Ready, N), (Ready, N)]);
    for claim in cluster.claims.values_mut() {
        claim.owners = [("set".to_owned(), "StatefulSet".to_owned())].into();
    }
    assert_eq!(summary(&run(&keep, &cluster)), "disown 0,1,2");
    cluster.foreign_pods.insert(2, Owner::Foreign);
    assert_eq!(summary(&run(&keep, &cluster)), "refuse NameTaken");
    cluster.foreign_pods.insert(2, Owner::FormerSet { overdue: true });
    assert_eq!(summary(&run(&keep, &cluster)), "wait WaitingForDeletion");
}

#[test]
fn resource_never_owns_volumes_that_it_did_not_adopt() {
    let mut delete = Service { keep_volumes: false, ..example() };
    let mut kept = cluster(&delete, &[(Foreign, N), (Fresh, N), (Down, N)]);
    kept.claims.values_mut().for_each(|claim| claim.service = None);
    let Decision::Act(Action::OwnVolumes { claims, underlying, .. }) = run(&delete, &kept) else {
        panic!("an owner update")
    };
    assert_eq!((claims, summary(&underlying)), (vec![(1, vec![])], "refuse VolumesFromAnotherService".to_owned()));
    kept.claims.get_mut(&1).expect("a claim").service = Some(OTHER);
    assert_eq!(summary(&run(&delete, &kept)), "refuse VolumesFromAnotherService");
    delete.adopt = Some(OTHER);
    assert_eq!(summary(&run(&delete, &kept)), "wait ReplicasStarting");
}

#[test]
fn growth_keeps_the_underlying_decision_and_ends_when_granted() {
    let mut service = with_genesis(example());
    let size = |text: &str| Amount::parse(text).expect("a size");
    service.size_bytes = size("2Gi");
    let mut cluster = cluster(&service, &[(Leader, N), (Ready, N), (Down, N)]);
    let Decision::Act(Action::GrowVolumes { underlying, .. }) = run(&service, &cluster) else { panic!("an expansion") };
    assert_eq!(summary(&underlying), "wait ReplicasNotReady");
    // Kubernetes would reject the expansion of an unbound claim.
    cluster.claims.get_mut(&0).expect("a claim").capacity = None;
    assert_eq!(next(&service, &cluster), "grow 1,2");
    cluster.claims.get_mut(&0).expect("a claim").capacity = Some(size("1Gi"));
    cluster.claims.values_mut().for_each(|claim| claim.request = Some(size("2Gi")));
    assert_eq!(next(&service, &cluster), "wait ReplicasNotReady");
    let claims = cluster.observed.claims;
    let mut cluster = cluster_of_pods(&[(Leader, N), (Ready, N), (Ready, N)]);
    cluster.claims = claims;
    let Decision::Wait(wait) = run_pods(&service, &cluster) else { panic!("a wait") };
    assert!(wait.describe(&service).starts_with("waiting until the storage has grown data-kv-0"), "{wait:?}");
    cluster.claims.values_mut().for_each(|claim| claim.capacity = Some(size("2Gi")));
    assert_eq!(next(&service, &cluster), "converged");
    // A size that was never granted can be reverted.
    cluster.claims.values_mut().for_each(|claim| claim.capacity = Some(size("1Gi")));
    service.size_bytes = size("1Gi");
    assert_eq!(next(&service, &cluster), "converged");
}

#[test]
fn volumes_grow_unless_a_pod_can_be_replaced() {
    let mut service = with_genesis(example());
    service.size_bytes = Amount::parse("2Gi").expect("a size");
    table(
        &service,
        &[
            (&[(Leader, N), (Ready, N), (Ready, N)], "grow 0,1,2"),
            (&[(Leader, N), (Ready, N), (NotReady, N)], "grow 0,1,2"),
            (&[(Leader, O), (Ready, O), (Ready, O)], "evict 2"),
            (&[(Leader, O), (Ready, O), (NotReady, N)], "grow 0,1,2"),
        ],
    );
}

/// The claims may be the only copies, also before a resource has adopted them.
#[test]
fn advice_on_a_claim_that_is_being_deleted_saves_its_data_first() {
    let advice = |service: &Service| Refusal::VolumeBeingDeleted { claims: vec![0] }.describe(service);
    let [adopting, running] = [of_size(1), with_genesis(of_size(1))].map(|service| advice(&service));
    for message in [&adopting, &running] {
        assert!(message.find("Retain").is_some_and(|at| Some(at) < message.find("delete pod")), "{message}");
    }
    assert!(running.contains("while the condition FaultTolerant is true"), "{running}");
}
