//! Tests for replacing lost members.

use lockstep_api::reason::Reason;
use lockstep_types::{Change, Slot};

use super::stranded::placed;
use super::*;

/// Returns the identity of the empty replica in pod `ordinal`.
fn newcomer(ordinal: usize) -> ReplicaId {
    id(100 + ordinal)
}

/// Returns a cluster with up-to-date pods in which all bootstrapped replicas have applied `changes`.
fn changed(service: &Service, pods: &[State], changes: &[Change]) -> Cluster {
    let pods: Vec<_> = pods.iter().map(|state| (*state, N)).collect();
    let mut cluster = cluster(service, &pods);
    let mut configuration = genesis(u8::try_from(pods.len()).expect("small")).configuration();
    for change in changes {
        configuration = configuration.apply(change).expect("a valid change");
    }
    for pod in cluster.pods.values_mut() {
        if let Some(known) = pod.replica.as_mut().and_then(|replica| replica.members.as_mut()) {
            known.configuration = configuration.clone();
        }
    }
    cluster
}

/// Makes the replica at `ordinal` report that it has joined. With `votes`, it is also ready.
fn joined(cluster: &mut Cluster, ordinal: usize, caught_up: bool, votes: bool) {
    let members = cluster.members(&genesis(3));
    let replica = cluster.pods.get_mut(&ordinal).and_then(|pod| pod.replica.as_mut()).expect("a replica");
    replica.service = Some(FRESH);
    replica.members = Some(members);
    replica.caught_up = caught_up;
    replica.not_ready = (!votes).then_some(NotReadyCode::Standby);
}

fn add(ordinal: usize) -> Change {
    Change::AddStandby { replica: newcomer(ordinal) }
}

const PROMOTE: Change = Change::Promote { slot: Slot::new(4) };
const REMOVE: Change = Change::Remove { slot: Slot::new(3) };
const TWO_AND_NEW: [State; 3] = [Leader, Ready, Empty];

#[test]
fn lost_member_is_replaced_step_by_step() {
    let service = with_genesis(example());
    let mut cluster = changed(&service, &TWO_AND_NEW, &[]);
    assert_eq!(summary(&run(&service, &cluster)), format!("0: {}", add(2)));
    cluster = changed(&service, &TWO_AND_NEW, &[add(2)]);
    assert_eq!(summary(&run(&service, &cluster)), format!("join 2 in {}", Slot::new(4)));
    joined(&mut cluster, 2, false, false);
    assert_eq!(summary(&run(&service, &cluster)), "wait ReplacingMember");
    joined(&mut cluster, 2, true, false);
    assert_eq!(summary(&run(&service, &cluster)), format!("0: {PROMOTE}"));
    cluster = changed(&service, &TWO_AND_NEW, &[add(2), PROMOTE]);
    joined(&mut cluster, 2, true, true);
    assert_eq!(summary(&run(&service, &cluster)), format!("0: {REMOVE}"));
    cluster = changed(&service, &TWO_AND_NEW, &[add(2), PROMOTE, REMOVE]);
    joined(&mut cluster, 2, true, true);
    assert_eq!(summary(&run(&service, &cluster)), "converged");
}

#[test]
fn claim_of_a_newcomer_is_marked_before_it_joins() {
    let service = with_genesis(example());
    let mut cluster = changed(&service, &TWO_AND_NEW, &[add(2)]);
    cluster.claims.get_mut(&2).expect("a claim").service = None;
    assert_eq!(summary(&run(&service, &cluster)), "mark 2");
}

#[test]
fn change_carries_the_observed_epoch() {
    let service = with_genesis(example());
    let Decision::Act(Action::ChangeMembers { epoch, .. }) = run(&service, &changed(&service, &TWO_AND_NEW, &[]))
    else {
        panic!("a change")
    };
    assert_eq!(epoch, genesis(3).configuration().epoch());
}

#[test]
fn loss_of_a_quorum_of_volumes_is_refused() {
    let service = with_genesis(example());
    table(
        &service,
        &[
            (&[(Empty, N), (Empty, N), (Empty, N)], "refuse ReplicaLost"),
            (&[(NotReady, N), (Empty, N), (Empty, N)], "refuse ReplicaLost"),
            (&[(Fresh, N), (Ready, N), (Empty, N)], "send 0"),
        ],
    );
    table(&with_genesis(of_size(1)), &[(&[(Empty, N)], "refuse ReplicaLost")]);
    let text = Refusal::ReplicaLost { pods: vec![1, 2] }.describe(&service);
    assert!(text.contains("data-kv-1, data-kv-2 came up empty") && text.contains("no quorum"), "{text}");
}

#[test]
fn loading_replicas_are_waited_for() {
    let service = with_genesis(example());
    let mut reading = cluster(&service, &[(Loading, N); 3]);
    // All initial voters have been replaced.
    for (ordinal, pod) in &mut reading.pods {
        pod.replica.as_mut().expect("a replica").id = newcomer(*ordinal);
    }
    assert_eq!(summary(&run(&service, &reading)), "wait ReplicasNotReady");
    // The service has grown from one voter to three, so no pod may be replaced as if it were the only voter.
    let mut service = Service { replicas: 3, ..with_genesis(of_size(1)) };
    placed(&mut service, &[0, 1, 2]);
    table(&service, &[(&[(Loading, O), (Loading, O), (Loading, O)], "wait Rolling")]);
    service.status.members.truncate(1);
    table(&Service { replicas: 1, ..service }, &[(&[(Loading, O)], "delete 0")]);
}

#[test]
fn member_is_not_replaced_without_a_leader_or_a_ready_quorum() {
    let wait = "wait ReplacingMember";
    table(
        &with_genesis(example()),
        &[
            (&[(Ready, N), (Ready, N), (Empty, N)], wait),
            (&[(Leader, N), (NotReady, N), (Empty, N)], wait),
            // The pod that does not respond may run the missing member.
            (&[(Leader, N), (Down, N), (Empty, N)], wait),
            (&[(Leader, O), (Ready, O), (Empty, O)], &format!("0: {}", add(2))),
        ],
    );
}

#[test]
fn member_is_not_changed_before_the_last_change_has_settled() {
    let service = with_genesis(example());
    for changes in [&[add(2)][..], &[add(2), PROMOTE]] {
        let mut cluster = changed(&service, &TWO_AND_NEW, changes);
        joined(&mut cluster, 2, true, changes.len() == 2);
        for pod in cluster.pods.values_mut() {
            pod.replica.as_mut().and_then(|replica| replica.members.as_mut()).expect("members").settled = false;
        }
        assert_eq!(summary(&run(&service, &cluster)), "wait ReplacingMember", "{changes:?}");
    }
}

#[test]
fn replacement_waits_for_a_ready_quorum_at_each_step() {
    let service = with_genesis(example());
    let mut cluster = changed(&service, &[Leader, NotReady, Empty], &[add(2)]);
    joined(&mut cluster, 2, true, false);
    assert_eq!(summary(&run(&service, &cluster)), "wait ReplacingMember");
    // After the promotion there are four voters, so three must be ready.
    let mut cluster = changed(&service, &[Leader, NotReady, Empty], &[add(2), PROMOTE]);
    joined(&mut cluster, 2, true, true);
    assert_eq!(summary(&run(&service, &cluster)), "wait ReplacingMember");
}

#[test]
fn new_leader_continues_once_it_knows_the_membership() {
    let service = with_genesis(example());
    let mut cluster = changed(&service, &[Ready, Leader, Empty], &[add(2)]);
    joined(&mut cluster, 2, true, false);
    assert_eq!(summary(&run(&service, &cluster)), format!("1: {PROMOTE}"));
    let behind = Members { configuration: genesis(3).configuration(), settled: true };
    cluster.pods.get_mut(&1).and_then(|pod| pod.replica.as_mut()).expect("a replica").members = Some(behind);
    assert_eq!(summary(&run(&service, &cluster)), "wait ReplacingMember");
}

#[test]
fn lost_standby_is_removed_before_the_next_is_added() {
    let service = with_genesis(example());
    let gone = Change::AddStandby { replica: id(50) };
    let cluster = changed(&service, &TWO_AND_NEW, &[gone]);
    let remove = Change::Remove { slot: Slot::new(4) };
    assert_eq!(summary(&run(&service, &cluster)), format!("0: {remove}"));
    let cluster = changed(&service, &TWO_AND_NEW, &[gone, remove]);
    assert_eq!(summary(&run(&service, &cluster)), format!("0: {}", add(2)));
    // The standby is not known to be lost while its pod does not respond.
    let cluster = changed(&service, &[Leader, Ready, Down], &[gone]);
    assert_eq!(summary(&run(&service, &cluster)), "wait ReplacingMember");
}

#[test]
fn standby_is_removed_if_the_lost_member_returns() {
    let service = with_genesis(example());
    let cluster = changed(&service, &[Leader, Ready, Ready], &[add(2)]);
    let remove = Change::Remove { slot: Slot::new(4) };
    assert_eq!(summary(&run(&service, &cluster)), format!("0: {remove}"));
    let cluster = changed(&service, &[Leader, Ready, Ready], &[add(2), remove]);
    assert_eq!(summary(&run(&service, &cluster)), "converged");
}

#[test]
fn two_lost_members_are_replaced_in_sequence() {
    let service = with_genesis(of_size(5));
    let pods = [Leader, Ready, Ready, Empty, Empty];
    assert_eq!(summary(&run(&service, &changed(&service, &pods, &[]))), format!("0: {}", add(3)));
    let cluster = changed(&service, &pods, &[add(3)]);
    assert_eq!(summary(&run(&service, &cluster)), format!("join 3 in {}", Slot::new(6)));
    let promote = Change::Promote { slot: Slot::new(6) };
    let mut cluster = changed(&service, &pods, &[add(3), promote]);
    joined(&mut cluster, 3, true, true);
    // Two of six voters are lost. One is removed before the second new replica is added.
    let remove = Change::Remove { slot: Slot::new(4) };
    assert_eq!(summary(&run(&service, &cluster)), format!("0: {remove}"));
    let mut cluster = changed(&service, &pods, &[add(3), promote, remove]);
    joined(&mut cluster, 3, true, true);
    assert_eq!(summary(&run(&service, &cluster)), format!("0: {}", add(4)));
}

#[test]
fn removed_replica_on_an_unmarked_claim_is_refused() {
    let service = with_genesis(example());
    let other = Change::AddStandby { replica: id(50) };
    let mut cluster = changed(&service, &[Leader, Ready, NotReady], &[other, PROMOTE, REMOVE]);
    cluster.claims.get_mut(&2).expect("a claim").service = None;
    let Decision::Refuse(refusal) = run(&service, &cluster) else { panic!("a refusal") };
    assert_eq!(refusal.reason(), Reason::RemovedReplica);
    let text = refusal.describe(&service);
    assert!(text.contains("delete claim data-kv-2 and pod kv-2"), "{text}");
}

#[test]
fn retired_replica_is_refused_with_remedy() {
    let service = with_genesis(example());
    let mut cluster = changed(&service, &[Leader, Ready, NotReady], &[]);
    cluster.pods.get_mut(&2).and_then(|pod| pod.replica.as_mut()).expect("a replica").retired = true;
    let Decision::Refuse(refusal) = run(&service, &cluster) else { panic!("a refusal") };
    assert_eq!(refusal.reason(), Reason::RetiredReplica);
    let text = refusal.describe(&service);
    assert!(
        text.contains("its volume is an old copy") && text.contains("delete claim data-kv-2 and pod kv-2"),
        "{text}"
    );
}

#[test]
fn member_is_lost_once_its_pod_reports_another_identity() {
    let mut service = with_genesis(of_size(5));
    let cluster = changed(&service, &[Leader, Ready, Ready, Down, Empty], &[]);
    assert_eq!(summary(&run(&service, &cluster)), "wait ReplacingMember");
    service.status.members = vec![lockstep_api::status::Member {
        pod: Some("kv-4".into()),
        slot: 5,
        replica_id: id(4).to_string(),
        standby: false,
    }];
    assert_eq!(summary(&run(&service, &cluster)), format!("0: {}", add(4)));
}

#[test]
fn rollout_waits_for_a_member_replacement() {
    let service = with_genesis(example());
    let outdated = |cluster: &mut Cluster| cluster.pods.values_mut().for_each(|pod| pod.revision = "old".into());
    let mut cluster = changed(&service, &TWO_AND_NEW, &[add(2)]);
    joined(&mut cluster, 2, false, false);
    cluster.pods.get_mut(&0).expect("a pod").revision = "old".into();
    assert_eq!(summary(&run(&service, &cluster)), "wait ReplacingMember");
    let mut cluster = changed(&service, &TWO_AND_NEW, &[add(2), PROMOTE, REMOVE]);
    joined(&mut cluster, 2, true, true);
    outdated(&mut cluster);
    assert_eq!(summary(&run(&service, &cluster)), "evict 2");
}

#[test]
fn replica_on_a_claim_being_deleted_is_not_added() {
    let service = with_genesis(example());
    let mut cluster = changed(&service, &TWO_AND_NEW, &[]);
    cluster.claims.get_mut(&2).expect("a claim").terminating = true;
    assert_eq!(summary(&run(&service, &cluster)), "refuse VolumeBeingDeleted");
}
