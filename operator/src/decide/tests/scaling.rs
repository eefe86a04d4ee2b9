//! Tests for scaling. Scaling down removes members first, then pods, then claims.

use lockstep_api::reason::Reason;
use lockstep_types::{Change, Configuration, Slot};

use super::stranded::placed;
use super::*;

/// Returns a service that was bootstrapped with three voters and now asks for `wanted`.
pub fn wanting(wanted: usize) -> Service {
    let mut service = with_genesis(example());
    service.replicas = wanted;
    service
}

/// Returns a cluster with up-to-date pods after `changes` to three initial voters.
pub fn scaled(pods: &[State], changes: &[Change]) -> Cluster {
    scaled_from(3, pods, changes)
}

/// Like [`scaled`], with `initial_voters` initial voters.
pub fn scaled_from(initial_voters: u8, pods: &[State], changes: &[Change]) -> Cluster {
    let pods: Vec<_> = pods.iter().map(|state| (*state, N)).collect();
    let mut cluster = cluster(&example(), &pods);
    let next = |members: Configuration, change: &Change| members.apply(change).expect("a valid change");
    let configuration = changes.iter().fold(genesis(initial_voters).configuration(), next);
    for replica in cluster.pods.values_mut().filter_map(|pod| pod.replica.as_mut()) {
        if replica.service.is_some() {
            replica.genesis = Some(genesis(initial_voters));
            replica.members = Some(Members { configuration: configuration.clone(), settled: true });
            let votes = configuration.voters().values().any(|id| *id == replica.id);
            replica.not_ready = replica.not_ready.take().or((!votes).then_some(NotReadyCode::Standby));
        }
    }
    cluster.edit_stateful_set(|set| set["spec"]["replicas"] = json!(pods.len()));
    // Keep that edit from counting as drift.
    cluster.history.unchanged_objects.insert(set_key());
    cluster
}

/// Summarizes the decision as if the objects were up to date.
pub fn next(service: &Service, cluster: &Cluster) -> String {
    summary(&run_pods(service, cluster))
}

fn lost(ordinal: usize) -> ReplicaId {
    id(100 + ordinal)
}

fn add(replica: ReplicaId) -> Change {
    Change::AddStandby { replica }
}

fn promote(slot: u32) -> Change {
    Change::Promote { slot: Slot::new(slot) }
}

fn remove(slot: u32) -> Change {
    Change::Remove { slot: Slot::new(slot) }
}

/// The changes that take three voters to five.
const GREW: [fn() -> Change; 4] = [|| add(id(3)), || promote(4), || add(id(4)), || promote(5)];

fn grew() -> Vec<Change> {
    GREW.iter().map(|change| change()).collect()
}

#[test]
fn scale_up_adds_and_promotes_one_standby_at_a_time() {
    let service = wanting(5);
    assert_eq!(size(&service, &scaled(&[Leader, Ready, Ready], &[])), 5);
    let pods = [Leader, Ready, Ready, Empty, Empty];
    assert_eq!(next(&service, &scaled(&pods, &[])), format!("0: {}", add(lost(3))));
    assert_eq!(next(&service, &scaled(&pods, &[add(lost(3))])), format!("join 3 in {}", Slot::new(4)));
    let standby = [Leader, Ready, Ready, Ready, Empty];
    assert_eq!(next(&service, &scaled(&standby, &[add(id(3))])), format!("0: {}", promote(4)));
    let four = [add(id(3)), promote(4)];
    assert_eq!(next(&service, &scaled(&standby, &four)), format!("0: {}", add(lost(4))));
    assert_eq!(next(&service, &scaled(&[Leader, Ready, Ready, Ready, Ready], &grew())), "converged");
}

#[test]
fn unresponsive_standby_does_not_block_a_replacement() {
    let mut service = wanting(5);
    service.status.members = vec![lockstep_api::status::Member {
        pod: Some("kv-3".into()),
        slot: 4,
        replica_id: id(3).to_string(),
        standby: true,
    }];
    let standby = [add(id(3))];
    let cluster = scaled(&[Leader, Empty, Ready, LongDown, Absent], &standby);
    assert_eq!(next(&service, &cluster), "wait ScalingUp", "the missing voter may be in kv-3");
    service.status.members.push(lockstep_api::status::Member {
        pod: Some("kv-1".into()),
        slot: 2,
        replica_id: id(1).to_string(),
        standby: false,
    });
    assert_eq!(next(&service, &cluster), format!("0: {}", add(lost(1))));
    let both = [add(id(3)), add(lost(1))];
    assert_eq!(
        next(&service, &scaled(&[Leader, Empty, Ready, LongDown, Absent], &both)),
        format!("join 1 in {}", Slot::new(5))
    );
    let mut cluster = scaled(&[Leader, Empty, Ready, LongDown, Absent], &both);
    let members = cluster.members(&genesis(3));
    let replica = cluster.pods.get_mut(&1).and_then(|pod| pod.replica.as_mut()).expect("a replica");
    (replica.service, replica.members, replica.caught_up) = (Some(FRESH), Some(members), true);
    assert_eq!(next(&service, &cluster), format!("0: {}", promote(5)));
    // If no voter is lost, the unresponsive standby is waited for.
    let cluster = scaled(&[Leader, Ready, Ready, LongDown, Empty], &standby);
    assert_eq!(next(&service, &cluster), "wait ScalingUp");
}

#[test]
fn new_pods_block_a_rollout_only_if_the_template_is_suspect() {
    let service = wanting(5);
    let mut cluster = scaled(&[Leader, Ready, Ready, Stuck, Absent], &[]);
    let Decision::Wait(wait) = run_pods(&service, &cluster) else { panic!("a wait") };
    assert_eq!(
        wait.describe(&service),
        "scaling to 5, 3 of 5 replicas vote; waiting for kv-3 (cannot pull the image), kv-4 (no pod yet)"
    );
    [0, 1, 2].iter().for_each(|ordinal| cluster.pods.get_mut(ordinal).expect("a pod").revision = "old".into());
    assert_eq!(next(&service, &cluster), "wait Rolling", "kv-2 could not pull it either");
    cluster.pods.get_mut(&3).expect("a pod").unschedulable = true;
    assert_eq!(next(&service, &cluster), "evict 2");
    // The same bad template while scaling from one voter to three must not reach the only voter.
    let mut cluster = scaled_from(1, &[Leader, Stuck, Down], &[]);
    cluster.pods.get_mut(&0).expect("a pod").revision = "old".into();
    assert_eq!(next(&wanting(3), &cluster), "wait Rolling");
    // The new pods may become schedulable only after the first pod has been updated to request less.
    [1, 2].iter().for_each(|ordinal| cluster.pods.get_mut(ordinal).expect("a pod").unschedulable = true);
    assert_eq!(next(&wanting(3), &cluster), "evict 0");
    // A ready voter with the new template shows that it works.
    let mut cluster = scaled(&[Leader, Ready, Ready, Down, Ready], &[add(id(4)), promote(4)]);
    for ordinal in [0, 1, 2] {
        cluster.pods.get_mut(&ordinal).expect("a pod").revision = "old".into();
    }
    assert_eq!(next(&wanting(5), &cluster), "evict 2");
}

#[test]
fn retired_replica_does_not_block_healing_or_scaling() {
    let mut cluster = scaled(&[Leader, Ready, Ready, Ready, NotReady], &grew());
    cluster.pods.get_mut(&4).and_then(|pod| pod.replica.as_mut()).expect("a replica").retired = true;
    assert_eq!(next(&wanting(5), &cluster), "refuse RetiredReplica");
    assert_eq!(next(&wanting(3), &cluster), format!("0: {}", remove(5)));
    cluster.pods.get_mut(&3).expect("a pod").revision = "old".into();
    cluster.pods.get_mut(&3).and_then(|pod| pod.replica.as_mut()).expect("a replica").not_ready =
        Some(NotReadyCode::NoLeader);
    assert_eq!(next(&wanting(5), &cluster), "refuse RetiredReplica", "kv-3 is not overdue yet");
    [3, 4].iter().for_each(|ordinal| cluster.pods.get_mut(ordinal).expect("a pod").overdue = true);
    assert_eq!(next(&wanting(5), &cluster), "delete 3");
}

#[test]
fn scale_down_removes_the_highest_ordinal_after_a_transfer() {
    let service = wanting(3);
    let five = [Ready, Ready, Ready, Ready, Leader];
    assert_eq!(size(&service, &scaled(&five, &grew())), 5);
    assert_eq!(next(&service, &scaled(&five, &grew())), "transfer 4→0");
    let handed = [Leader, Ready, Ready, Ready, Ready];
    assert_eq!(next(&service, &scaled(&handed, &grew())), format!("0: {}", remove(5)));
    let mut changes = grew();
    changes.push(remove(5));
    assert_eq!(next(&service, &scaled(&handed, &changes)), format!("0: {}", remove(4)));
    assert_eq!(size(&service, &scaled(&handed, &changes)), 4);
    changes.push(remove(4));
    assert_eq!(size(&service, &scaled(&handed, &changes)), 3);
}

#[test]
fn pod_that_may_run_a_member_is_kept() {
    let service = wanting(3);
    let mut changes = grew();
    changes.extend([remove(5), remove(4)]);
    let mut unsettled = scaled(&[Leader, Ready, Ready, Ready, Ready], &changes);
    for replica in unsettled.pods.values_mut().filter_map(|pod| pod.replica.as_mut()) {
        replica.members.as_mut().expect("members").settled = false;
    }
    assert_eq!(size(&service, &unsettled), 5, "removed voters may still be needed");
    assert_eq!(
        size(&service, &scaled(&[Ready, Ready, Ready, Ready, Ready], &changes)),
        5,
        "no leader confirms the change"
    );
    assert_eq!(size(&service, &scaled(&[Leader, Ready, Ready, Down, Down], &changes)), 3);
    assert_eq!(size(&service, &scaled(&[Leader, Ready, Down, Down, Ready], &changes)), 4, "r3 may be in kv-3");
}

#[test]
fn manual_scale_down_of_the_stateful_set_is_reverted() {
    let mut service = wanting(1);
    placed(&mut service, &[0, 1, 2]);
    let mut cluster = scaled(&[NotReady, Absent, Absent], &[]);
    cluster.size = Some(1);
    assert_eq!(size(&service, &cluster), 3, "one of three voters cannot remove the others");
    cluster.pods.clear();
    cluster.size = Some(0);
    assert_eq!(size(&service, &cluster), 3, "no replica reports a membership");
    // A removed member that the status still lists is not brought back.
    let removed = scaled(&[Leader], &[remove(3), remove(2)]);
    assert_eq!(size(&service, &removed), 1);
}

#[test]
fn claims_are_deleted_after_their_members_and_pods() {
    let service = wanting(3);
    let mut changes = grew();
    changes.extend([remove(5), remove(4)]);
    let left = |pods: &[State]| {
        let mut cluster = scaled(pods, &changes);
        cluster.size = Some(3);
        cluster
    };
    assert_eq!(next(&service, &left(&[Leader, Ready, Ready, Terminating, Absent])), "delete claims 4");
    assert_eq!(next(&service, &left(&[Leader, Ready, Ready, Absent, Absent])), "delete claims 3,4");
    let mut cluster = left(&[Leader, Ready, Ready, Absent, Absent]);
    cluster.claims.get_mut(&3).expect("a claim").service = None;
    assert_eq!(next(&service, &cluster), "delete claims 4", "data-kv-3 is not marked");
    cluster.claims.remove(&4);
    assert_eq!(next(&service, &cluster), "converged");
    assert_eq!(next(&service, &left(&[Leader, Ready, Down, Absent, Absent])), "wait ReplicasNotReady");
}

#[test]
fn surplus_pod_stuck_terminating_is_reported_with_remedy() {
    let mut changes = grew();
    changes.extend([remove(5), remove(4)]);
    let mut cluster = scaled(&[Leader, Ready, Ready, Absent, LongDown], &changes);
    (cluster.size, cluster.pods.get_mut(&4).expect("a pod").terminating) = (Some(3), true);
    cluster.claims.remove(&3);
    let Decision::Wait(wait) = run_pods(&wanting(3), &cluster) else { panic!("a wait") };
    assert_eq!(
        wait.describe(&wanting(3)),
        "scaled to 3; waiting until kv-4 (is stuck terminating; if its node will not return, delete pod kv-4 by force) \
         is gone"
    );
}

#[test]
fn scaling_waits_while_a_voter_that_stays_is_not_ready() {
    for (wanted, pods, changes) in [
        (3, [Leader, NotReady, Ready, Ready, Ready], grew()),
        (5, [Leader, NotReady, Ready, Empty, Empty], vec![]),
        (5, [Leader, NotReady, Ready, Ready, Empty], vec![add(id(3))]),
    ] {
        let service = wanting(wanted);
        let Decision::Wait(wait) = run_pods(&service, &scaled(&pods, &changes)) else { panic!("a wait") };
        let expected = "waiting until all remaining voters are ready: kv-1 (has no leader)";
        assert!(wait.describe(&service).ends_with(expected), "{pods:?}");
    }
    // A voter that is being removed need not be ready.
    let service = wanting(3);
    assert_eq!(next(&service, &scaled(&[Leader, Ready, Ready, Ready, NotReady], &grew())), format!("0: {}", remove(5)));
}

#[test]
fn unready_surplus_voter_is_removed_first() {
    let service = wanting(3);
    let first = |pods: [State; 5], changes: &[Change]| next(&service, &scaled(&pods, changes));
    assert_eq!(first([Leader, Ready, Ready, NotReady, Ready], &grew()), format!("0: {}", remove(4)));
    assert_eq!(first([Leader, Ready, Ready, NotReady, NotReady], &grew()), format!("0: {}", remove(5)));
    let mut without = grew();
    without.push(remove(5));
    assert_eq!(first([Leader, Ready, Ready, NotReady, NotReady], &without), format!("0: {}", remove(4)));
    // A remaining voter is not ready either, so only a surplus voter that is not ready may be removed.
    assert_eq!(first([Leader, NotReady, Ready, Ready, NotReady], &grew()), format!("0: {}", remove(5)));
    assert_eq!(first([Leader, NotReady, Ready, Ready, NotReady], &without), "wait ScalingDown");
    // Without a quorum nothing is removed.
    assert_eq!(first([Leader, NotReady, Ready, NotReady, NotReady], &grew()), "wait ScalingDown");
    // A member that does not respond is located by its pod in the status.
    let mut known = service.clone();
    known.status.members = vec![lockstep_api::status::Member {
        pod: Some("kv-3".into()),
        slot: 4,
        replica_id: id(3).to_string(),
        standby: false,
    }];
    let cluster = scaled(&[Leader, Ready, Ready, Down, Ready], &grew());
    assert_eq!(next(&known, &cluster), format!("0: {}", remove(4)));
}

#[test]
fn single_voter_scales_up_only_with_two_standbys() {
    let service = Service { replicas: 3, ..with_genesis(of_size(1)) };
    let from_one = |pods: [State; 3], changes: &[Change]| scaled_from(1, &pods, changes);
    // Scaling does not start until both new replicas respond. A rollout can proceed in the meantime.
    let mut alone = from_one([Leader, Empty, Down], &[]);
    assert_eq!(next(&service, &alone), "wait ScalingUp");
    alone.pods.get_mut(&0).expect("a pod").revision = "old".into();
    assert_eq!(next(&service, &alone), "evict 0");
    assert_eq!(next(&service, &from_one([Leader, Empty, Empty], &[])), format!("0: {}", add(lost(1))));
    assert_eq!(
        next(&service, &from_one([Leader, Empty, Empty], &[add(lost(1))])),
        format!("join 1 in {}", Slot::new(2))
    );
    let first = [add(id(1))];
    assert_eq!(next(&service, &from_one([Leader, Ready, Empty], &first)), format!("0: {}", add(lost(2))));
    let Decision::Wait(wait) = run_pods(&service, &from_one([Leader, Ready, Down], &first)) else { panic!("a wait") };
    assert_eq!(wait.describe(&service), "scaling to 3, 1 of 3 replicas vote; waiting for kv-2 (does not respond)");
    let both = [add(id(1)), add(id(2))];
    let mut lags = from_one([Leader, Ready, Ready], &both);
    lags.pods.get_mut(&2).and_then(|pod| pod.replica.as_mut()).expect("a replica").caught_up = false;
    assert_eq!(next(&service, &lags), "wait ScalingUp");
    assert_eq!(next(&service, &from_one([Leader, Ready, Ready], &both)), format!("0: {}", promote(2)));
    let two = [add(id(1)), add(id(2)), promote(2)];
    assert_eq!(next(&service, &from_one([Leader, Ready, Ready], &two)), format!("0: {}", promote(3)));
    // If `spec.replicas` is reverted, both standbys are removed.
    let single = with_genesis(of_size(1));
    assert_eq!(next(&single, &from_one([Leader, Ready, Ready], &both)), format!("0: {}", remove(2)));
}

#[test]
fn two_voters_block_a_rollout() {
    let service = Service { replicas: 3, ..with_genesis(of_size(1)) };
    let mut cluster = scaled_from(1, &[Leader, Ready, Stuck], &[add(id(1)), promote(2)]);
    for ordinal in [0, 1] {
        cluster.pods.get_mut(&ordinal).expect("a pod").revision = "old".into();
    }
    let Decision::Wait(wait) = run_pods(&service, &cluster) else { panic!("a wait") };
    assert_eq!(
        wait.describe(&service),
        "replacing pods one by one; 2 replicas vote and none can be spared, waiting until kv-2 (cannot pull the image) \
         votes"
    );
}

#[test]
fn replicas_can_be_edited_during_scaling() {
    let standby = [add(id(3))];
    let pods = [Leader, Ready, Ready, Ready, Empty];
    assert_eq!(next(&wanting(3), &scaled(&pods, &standby)), format!("0: {}", remove(4)));
    let four = [add(id(3)), promote(4)];
    assert_eq!(next(&wanting(3), &scaled(&pods, &four)), format!("0: {}", remove(4)));
    assert_eq!(next(&wanting(1), &scaled(&pods, &four)), format!("0: {}", remove(4)));
    let three = [add(id(3)), promote(4), remove(4)];
    assert_eq!(next(&wanting(1), &scaled(&pods, &three)), format!("0: {}", remove(3)));
    // Scaling up again while the removed replica's pod still exists: it cannot rejoin, so its volume is replaced.
    assert_eq!(next(&wanting(5), &scaled(&pods, &three)), "replace volume 3");
}

#[test]
fn member_lost_during_scale_down_is_replaced_before_the_last_removal() {
    let service = wanting(3);
    let mut known = service.clone();
    known.status.members = vec![lockstep_api::status::Member {
        pod: Some("kv-1".into()),
        slot: 2,
        replica_id: id(1).to_string(),
        standby: false,
    }];
    let pods = [Leader, Empty, Ready, Ready, Ready];
    assert_eq!(next(&known, &scaled(&pods, &grew())), format!("0: {}", remove(2)));
    let mut changes = grew();
    changes.push(remove(2));
    assert_eq!(next(&service, &scaled(&pods, &changes)), format!("0: {}", remove(5)));
    changes.push(remove(5));
    assert_eq!(next(&service, &scaled(&pods, &changes)), format!("0: {}", add(lost(1))));
    let pods = [Leader, Ready, Ready, Ready, Ready];
    changes.extend([add(id(8)), promote(6)]);
    let mut cluster = scaled(&pods, &changes);
    let replica = cluster.pods.get_mut(&1).and_then(|pod| pod.replica.as_mut()).expect("a replica");
    (replica.id, replica.not_ready) = (id(8), None);
    assert_eq!(next(&service, &cluster), format!("0: {}", remove(4)));
}

#[test]
fn scale_up_onto_a_foreign_claim_is_refused() {
    let service = wanting(5);
    let mut cluster = scaled(&[Leader, Ready, Ready], &[]);
    let claim = Claim { service: Some(OTHER), ..cluster.claims[&0].clone() };
    cluster.claims.insert(4, claim);
    let Decision::Refuse(refusal) = run(&service, &cluster) else { panic!("a refusal") };
    assert_eq!(refusal.reason(), Reason::ForeignVolume);
    let text = refusal.describe(&service);
    assert!(text.contains("data-kv-4 holds") && text.contains("delete claim data-kv-4"), "{text}");
    assert_eq!(summary(&run(&wanting(3), &cluster)), "converged");
}

#[test]
fn all_marked_volumes_run_until_the_membership_is_known() {
    let mut service = example();
    service.adopt = Some(OTHER);
    let mut cluster = cluster_of_pods(&[(Absent, N); 5]);
    (cluster.revision, cluster.size) = (None, None);
    cluster.claims.values_mut().for_each(|claim| claim.service = Some(OTHER));
    assert_eq!(size(&service, &cluster), 5);
    // The StatefulSet of a bootstrapped service was deleted.
    cluster.claims.values_mut().for_each(|claim| claim.service = Some(FRESH));
    assert_eq!(size(&wanting(3), &cluster), 5);
}
