//! Tests for bootstrapping a new service and for adopting retained volumes.

use super::*;

#[test]
fn new_service_is_built_then_bootstrapped() {
    let service = example();
    let mut empty = Cluster::default();
    assert_eq!(summary(&run(&service, &empty)), "token");
    empty.token = Token::Present("token".into());
    assert_eq!(
        summary(&run(&service, &empty)),
        "apply ServiceAccount/kv,Service/kv-peers,Service/kv,PodDisruptionBudget/kv,StatefulSet/kv"
    );
    table(
        &service,
        &[
            (&[(Absent, N), (Absent, N), (Absent, N)], "wait ReplicasStarting"),
            (&[(Fresh, N), (Fresh, N), (Down, N)], "wait ReplicasStarting"),
            (&[(Fresh, N), (Fresh, N), (Stuck, N)], "wait ReplicasStarting"),
            (&[(Fresh, N), (Fresh, N), (Terminating, N)], "wait ReplicasStarting"),
            (&[(Fresh, N), (Fresh, N), (Fresh, N)], "record 3"),
        ],
    );
}

#[test]
fn genesis_lists_replicas_in_ordinal_order() {
    let service = example();
    let decision = run(&service, &cluster(&service, &[(Fresh, N); 3]));
    let Decision::Act(Action::RecordGenesis { genesis: recorded, adopted: false }) = decision else {
        panic!("{decision:?}")
    };
    assert_eq!(recorded, genesis(3));
    assert_eq!(recorded.validate(), Ok(()));
}

#[test]
fn genesis_is_sent_to_voters_that_lack_it() {
    table(
        &with_genesis(example()),
        &[
            (&[(Fresh, N), (Fresh, N), (Fresh, N)], "send 0,1,2"),
            (&[(Fresh, N), (NotReady, N), (Down, N)], "send 0"),
            (&[(NotReady, N), (NotReady, N), (Down, N)], "wait ReplicasNotReady"),
            (&[(Leader, N), (Ready, N), (Ready, N)], "converged"),
        ],
    );
}

#[test]
fn retained_volumes_are_refused_with_remedies() {
    let service = example();
    table(
        &service,
        &[
            (&[(Foreign, N), (Absent, N), (Down, N)], "refuse VolumesFromAnotherService"),
            (&[(Foreign, N), (Fresh, N), (Fresh, N)], "refuse VolumesFromAnotherService"),
            (&[(Foreign, N), (Foreign, N), (Foreign, N)], "refuse VolumesFromAnotherService"),
        ],
    );
    let decision = run(&service, &cluster(&service, &[(Foreign, N), (Foreign, N), (Foreign, N)]));
    let Decision::Refuse(refusal) = decision else { panic!("{decision:?}") };
    let text = refusal.describe(&service);
    assert!(text.contains(&format!("set spec.serviceId: \"{OTHER}\"")), "{text}");
    assert!(text.contains("data-kv-0, data-kv-1, data-kv-2"), "{text}");
}

#[test]
fn retained_volumes_are_adopted_by_service_id() {
    let mut service = example();
    service.adopt = Some(OTHER);
    table(
        &service,
        &[
            (&[(Foreign, N), (Foreign, N), (Down, N)], "wait ReplicasStarting"),
            (&[(Foreign, N), (Foreign, N), (Foreign, N)], "record 3 adopted"),
            (&[(Foreign, N), (Foreign, N), (Fresh, N)], "record 3 adopted"),
            (&[(Foreign, N), (Fresh, N), (Fresh, N)], "refuse NoQuorumToAdopt"),
            (&[(Fresh, N), (Fresh, N), (Fresh, N)], "refuse NothingToAdopt"),
            (&[(Foreign, N), (Foreign, N), (Ready, N)], "refuse AdoptsAnotherService"),
        ],
    );
    let mut kept = cluster(&service, &[(Foreign, N); 3]);
    for pod in kept.pods.values_mut() {
        let replica = pod.replica.as_mut().expect("a replica");
        replica.genesis = Some(Genesis { service: OTHER, machine: "Other".into(), ..genesis(3) });
    }
    assert_eq!(summary(&run(&service, &kept)), "refuse AdoptsDifferentService");
    service.snapshot_bytes = 1 << 20;
    let decision = run(&service, &cluster(&service, &[(Foreign, N); 3]));
    let Decision::Refuse(refusal @ Refusal::AdoptsDifferent { .. }) = decision else { panic!("{decision:?}") };
    let text = refusal.describe(&service);
    assert!(text.contains("snapshots.everyBytes \"67108864\"; delete this resource"), "{text}");
}

#[test]
fn service_id_that_differs_from_the_genesis_is_refused() {
    let mut service = with_genesis(example());
    service.adopt = Some(OTHER);
    table(&service, &[(&[(Leader, N), (Ready, N), (Ready, N)], "refuse ServiceIdDiffers")]);
}

#[test]
fn volume_of_another_service_after_genesis_is_refused() {
    table(&with_genesis(example()), &[(&[(Leader, N), (Ready, N), (Foreign, N)], "refuse ForeignVolume")]);
}

#[test]
fn cloned_volume_is_refused_before_and_after_genesis() {
    for service in [example(), with_genesis(example())] {
        let state = if service.recorded.is_some() { Ready } else { Fresh };
        let mut cloned = cluster(&service, &[(state, N); 3]);
        cloned.pods.get_mut(&2).and_then(|pod| pod.replica.as_mut()).expect("a replica").id = id(0);
        assert_eq!(summary(&run(&service, &cloned)), "refuse ClonedVolume");
    }
}
