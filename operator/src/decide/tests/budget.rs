//! Tests for the disruption budget's `minAvailable`.

use lockstep_types::{Change, Configuration, Slot};

use super::*;

const ADD: Change = Change::AddStandby { replica: ReplicaId::from_bytes([4; 16]) };
const PROMOTE: Change = Change::Promote { slot: Slot::new(4) };
const REMOVE: Change = Change::Remove { slot: Slot::new(4) };

/// Returns four pods after `changes` to three initial voters, with a budget of `kept`.
fn changed(kept: usize, changes: &[Change]) -> Cluster {
    let mut cluster = cluster_of_pods(&[(Leader, N), (Ready, N), (Ready, N), (Ready, N)]);
    cluster.budget = Some(kept);
    let next = |members: Configuration, change: &Change| members.apply(change).expect("a valid change");
    let configuration = changes.iter().fold(genesis(3).configuration(), next);
    for replica in cluster.pods.values_mut().filter_map(|pod| pod.replica.as_mut()) {
        replica.members = Some(Members { configuration: configuration.clone(), settled: true });
    }
    cluster
}

fn each(cluster: &mut Cluster, change: impl Fn(&mut Replica)) {
    cluster.pods.values_mut().filter_map(|pod| pod.replica.as_mut()).for_each(change);
}

#[test]
fn budget_counts_a_standby_before_it_votes() {
    let service = with_genesis(example());
    assert_eq!(min_available(&service, &changed(2, &[])), 2);
    let mut standby = changed(2, &[ADD]);
    assert_eq!(min_available(&service, &standby), 3);
    let behind = |cluster: &mut Cluster, caught_up| {
        cluster.pods.get_mut(&3).and_then(|pod| pod.replica.as_mut()).expect("a replica").caught_up = caught_up;
    };
    behind(&mut standby, false);
    assert_eq!(min_available(&service, &standby), 2, "it cannot be promoted yet");
    standby.pods.get_mut(&3).expect("a pod").replica = None;
    assert_eq!(min_available(&service, &standby), 3, "it may have caught up");
    assert_eq!(min_available(&service, &changed(3, &[ADD, PROMOTE])), 3);
    // Both of two voters are needed until the promotion of a third has settled.
    let two = Change::Remove { slot: Slot::new(3) };
    assert_eq!(min_available(&service, &changed(2, &[two, ADD])), 3);
    let unbootstrapped = Service { recorded: None, ..service };
    assert_eq!(min_available(&unbootstrapped, &Cluster::default()), 2);
}

#[test]
fn budget_falls_only_after_the_change_has_settled() {
    let service = with_genesis(example());
    let fewer = || changed(3, &[ADD, PROMOTE, REMOVE]);
    assert_eq!(min_available(&service, &fewer()), 2);
    let mut unsettled = fewer();
    each(&mut unsettled, |replica| replica.members.as_mut().expect("members").settled = false);
    assert_eq!(min_available(&service, &unsettled), 3, "the removed voter may still be needed");
    let mut leaderless = fewer();
    each(&mut leaderless, |replica| replica.is_leader = false);
    assert_eq!(min_available(&service, &leaderless), 3, "there is no leader");
    let mut behind = fewer();
    each(&mut behind, |replica| replica.not_ready = Some(NotReadyCode::Lagging));
    assert_eq!(min_available(&service, &behind), 3, "the replicas may be out of date");
}

#[test]
fn budget_uses_the_status_while_no_replica_responds() {
    let mut service = with_genesis(example());
    let mut unresponsive = changed(3, &[]);
    unresponsive.pods.values_mut().for_each(|pod| pod.replica = None);
    assert_eq!(min_available(&service, &unresponsive), 3);
    let member = |slot: u8| lockstep_api::status::Member {
        pod: None,
        slot: slot.into(),
        replica_id: ReplicaId::from_bytes([slot; 16]).to_string(),
        standby: false,
    };
    // The PodDisruptionBudget was deleted in the meantime.
    unresponsive.budget = None;
    service.status.members = (1..=5).map(member).collect();
    assert_eq!(min_available(&service, &unresponsive), 3);
    // The genesis lists more voters than the service has now.
    service.status.members = vec![member(1)];
    unresponsive.budget = Some(0);
    assert_eq!(min_available(&service, &unresponsive), 0);
}
