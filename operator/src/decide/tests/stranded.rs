//! Tests for stranded volumes: recording the outage, deleting the volume after `replaceAfter`, and resuming an
//! interrupted replacement.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use lockstep_types::{Change, Slot};

use super::scaling::{next, scaled, scaled_from, wanting};
use super::*;
use crate::model::stranded::{Cause, KeepReason, Outage, Stranded, Verdict};

fn outage(ordinal: usize) -> Outage {
    let since = Time(Timestamp::from_second(1_800_000_000).expect("a time"));
    Outage { pod: format!("uid-{ordinal}"), hosts: ["n".to_owned()].into(), since }
}

/// Strands this pod and its volume, with an outage that was recorded `seconds` ago.
fn strand_for(cluster: &mut Cluster, ordinal: usize, seconds: u64) {
    set_stranded(cluster, ordinal, Verdict::Lost { outage: outage(ordinal), lasted: Duration::from_secs(seconds) });
    cluster.claims.get_mut(&ordinal).expect("a claim").outage = Some(outage(ordinal));
}

fn set_stranded(cluster: &mut Cluster, ordinal: usize, verdict: Verdict) {
    let cause = Cause::Node { name: "n".into(), gone: true };
    cluster.pods.get_mut(&ordinal).expect("a pod").stranded = Some(Stranded { cause, verdict });
}

fn with_replace_after(after: u64) -> Service {
    let text = Some(format!("{after}s"));
    Service { replace_after: Some(Duration::from_secs(after)), replace_after_text: text, ..wanting(3) }
}

#[test]
fn stranded_volume_is_replaced_after_the_delay_with_a_quorum() {
    let service = with_replace_after(600);
    let mut cluster = scaled(&[Leader, Ready, LongDown], &[]);
    strand_for(&mut cluster, 2, 600);
    let Decision::Act(Action::ReplaceVolume { ordinal, pod, claim, why }) = run(&service, &cluster) else {
        panic!("a new volume")
    };
    assert_eq!((ordinal, pod.as_str(), claim.as_deref(), why.force()), (2, "uid-2", Some("claim-2"), true));
    strand_for(&mut cluster, 2, 599);
    assert_eq!(next(&service, &cluster), "wait ReplicasNotReady");
    let mut alone = scaled(&[Leader, NotReady, LongDown], &[]);
    strand_for(&mut alone, 2, 6000);
    assert_eq!(next(&service, &alone), "wait ReplicasNotReady");
    let mut responding = scaled(&[Leader, Ready, NotReady], &[]);
    strand_for(&mut responding, 2, 6000);
    assert_eq!(next(&service, &responding), "outage no 2", "the replica responds");
}

#[test]
fn stranded_volume_is_kept_while_another_voter_is_retired() {
    let service = Service { replicas: 5, ..with_replace_after(600) };
    let mut cluster = scaled_from(5, &[Leader, Ready, Ready, NotReady, LongDown], &[]);
    strand_for(&mut cluster, 4, 600);
    assert_eq!(next(&service, &cluster), "replace volume 4");
    cluster.pods.get_mut(&3).and_then(|pod| pod.replica.as_mut()).expect("a replica").retired = true;
    assert_eq!(next(&service, &cluster), "refuse RetiredReplica");
}

#[test]
fn stranded_volume_without_replace_after_is_reported() {
    let mut cluster = scaled(&[Leader, Ready, LongDown], &[]);
    set_stranded(&mut cluster, 2, Verdict::Lost { outage: outage(2), lasted: Duration::ZERO });
    let Decision::Wait(wait) = run(&wanting(3), &cluster) else { panic!("a wait") };
    let text = wait.describe(&wanting(3));
    assert!(text.contains("its node n is gone") && text.contains("set spec.storage.replaceAfter"), "{text}");
}

#[test]
fn outage_is_recorded_before_the_countdown_starts() {
    let service = with_replace_after(600);
    let mut cluster = scaled(&[Leader, Ready, LongDown], &[]);
    set_stranded(&mut cluster, 2, Verdict::Lost { outage: outage(2), lasted: Duration::from_secs(6000) });
    let Decision::Act(Action::RecordOutages { outages, underlying }) = run(&service, &cluster) else {
        panic!("an outage update")
    };
    assert_eq!(outages, [(2, Some(outage(2)))]);
    assert_eq!(summary(&underlying), "wait ReplicasNotReady");
    // The recorded outage belongs to another pod, so the countdown restarts.
    cluster.claims.get_mut(&2).expect("a claim").outage = Some(Outage { pod: "uid-before".into(), ..outage(2) });
    assert_eq!(next(&service, &cluster), "outage 2");
    // Outages are recorded even without a quorum.
    let mut alone = scaled(&[NotReady, LongDown, LongDown], &[]);
    for ordinal in [1, 2] {
        set_stranded(&mut alone, ordinal, Verdict::Lost { outage: outage(ordinal), lasted: Duration::ZERO });
    }
    assert_eq!(next(&service, &alone), "outage 1,2");
}

#[test]
fn outage_is_cleared_on_recovery_or_without_replace_after() {
    let mut cluster = scaled(&[Leader, Ready, LongDown], &[]);
    strand_for(&mut cluster, 2, 6000);
    assert_eq!(next(&wanting(3), &cluster), "outage no 2", "setting replaceAfter later starts from zero");
    cluster.pods.get_mut(&2).expect("a pod").stranded = None;
    assert_eq!(next(&with_replace_after(600), &cluster), "outage no 2");
    cluster.claims.get_mut(&2).expect("a claim").outage = None;
    assert_eq!(next(&with_replace_after(600), &cluster), "wait ReplicasNotReady");
}

#[test]
fn volume_that_may_be_reachable_is_never_replaced() {
    let service = with_replace_after(1);
    for kept in [KeepReason::Forbidden("get persistentvolumes"), KeepReason::Reachable, KeepReason::Unbound] {
        let mut cluster = scaled(&[Leader, Ready, LongDown], &[]);
        strand_for(&mut cluster, 2, 6000);
        set_stranded(&mut cluster, 2, Verdict::Keep(kept));
        assert_eq!(next(&service, &cluster), "outage no 2", "{kept:?}");
        cluster.claims.get_mut(&2).expect("a claim").outage = None;
        let Decision::Wait(wait) = run(&service, &cluster) else { panic!("a wait") };
        assert!(wait.describe(&service).contains("its node n is gone; "), "{kept:?}");
    }
}

/// Records in the status that these initial voters were last seen in their own pods.
pub fn placed(service: &mut Service, ordinals: &[usize]) {
    let member = |ordinal: &usize| lockstep_api::status::Member {
        pod: Some(service.pod_name(*ordinal)),
        slot: i64::try_from(*ordinal).expect("small") + 1,
        replica_id: id(*ordinal).to_string(),
        standby: false,
    };
    service.status.members = ordinals.iter().map(member).collect();
}

#[test]
fn second_volume_waits_until_the_first_member_is_replaced() {
    let mut service = Service { replicas: 5, recorded: Some(genesis(5)), ..with_replace_after(600) };
    placed(&mut service, &[0, 1, 2, 3, 4]);
    let stranded_cluster = |pods: &[State; 5]| {
        let mut cluster = scaled_from(5, pods, &[]);
        pods.iter()
            .enumerate()
            .filter(|(_, state)| **state == LongDown)
            .for_each(|(it, _)| strand_for(&mut cluster, it, 600));
        cluster
    };
    assert_eq!(next(&service, &stranded_cluster(&[Leader, Ready, Ready, LongDown, LongDown])), "replace volume 3");
    // The first volume is replaced: its claim is unmarked, missing or still being deleted.
    for state in [Absent, Missed] {
        let mut cluster = stranded_cluster(&[Leader, Ready, Ready, state, LongDown]);
        cluster.claims.get_mut(&3).expect("a claim").service = None;
        assert_eq!(next(&service, &cluster), "wait ReplicasNotReady", "{state:?}");
        cluster.claims.remove(&3);
        assert_eq!(next(&service, &cluster), "wait ReplicasNotReady", "{state:?}");
        let mut cluster = stranded_cluster(&[Leader, Ready, Ready, state, LongDown]);
        cluster.claims.get_mut(&3).expect("a claim").terminating = true;
        assert_ne!(next(&service, &cluster), "replace volume 4", "{state:?}");
    }
    let mut cluster = stranded_cluster(&[Leader, Ready, Ready, Ready, LongDown]);
    replacing(&mut cluster, 3, "uid-before");
    assert_eq!(next(&service, &cluster), "refuse VolumeBeingDeleted", "it responds, but its claim is being deleted");
    let mut cluster = stranded_cluster(&[Leader, Ready, Ready, Empty, LongDown]);
    let add = Change::AddStandby { replica: id(103) };
    assert_eq!(next(&service, &cluster), format!("0: {add}"));
    let promote = Change::Promote { slot: Slot::new(6) };
    for changes in [&[add][..], &[add, promote]] {
        cluster = scaled_from(5, &[Leader, Ready, Ready, Missed, LongDown], changes);
        strand_for(&mut cluster, 4, 600);
        assert_ne!(next(&service, &cluster), "replace volume 4", "{changes:?}");
    }
    // One voter whose pod is unknown may be on this volume, but two cannot both be.
    placed(&mut service, &[0, 1, 2]);
    let cluster = stranded_cluster(&[Leader, Ready, Ready, Ready, LongDown]);
    assert_eq!(next(&service, &cluster), "replace volume 4");
    let cluster = stranded_cluster(&[Leader, Ready, Ready, Missed, LongDown]);
    assert_eq!(next(&service, &cluster), "wait ReplicasNotReady");
}

#[test]
fn volume_stranded_during_scale_up_is_reported_and_replaced() {
    let mut service = Service { replicas: 5, ..with_replace_after(600) };
    placed(&mut service, &[0, 1, 2, 3]);
    let (standby, promote) = ([Change::AddStandby { replica: id(3) }], Change::Promote { slot: Slot::new(4) });
    let mut cluster = scaled(&[Leader, LongDown, Ready, Ready, Absent], &standby);
    strand_for(&mut cluster, 1, 599);
    let Decision::Wait(wait) = run_pods(&service, &cluster) else { panic!("a wait") };
    let text = wait.describe(&service);
    assert!(text.contains("remaining voters are ready: kv-1 (its node n is gone; the replica will be"), "{text}");
    strand_for(&mut cluster, 1, 600);
    assert_eq!(next(&service, &cluster), "replace volume 1");
    let cluster = scaled(&[Leader, Empty, Ready, Ready, Absent], &standby);
    assert_eq!(next(&service, &cluster), format!("0: {promote}"));
    // Two stranded volumes are replaced in sequence.
    let mut service = Service { replicas: 7, recorded: Some(genesis(5)), ..service };
    placed(&mut service, &[0, 1, 2, 3, 4, 5]);
    let mut cluster =
        scaled_from(5, &[Leader, Ready, Ready, LongDown, LongDown, Ready], &[Change::AddStandby { replica: id(5) }]);
    strand_for(&mut cluster, 3, 600);
    strand_for(&mut cluster, 4, 600);
    assert_eq!(next(&service, &cluster), "replace volume 3");
}

#[test]
fn volume_is_kept_until_its_replica_is_confirmed_down() {
    let mut service = with_replace_after(600);
    let mut cluster = scaled(&[Leader, Ready, Missed], &[]);
    strand_for(&mut cluster, 2, 600);
    assert_eq!(next(&service, &cluster), "wait ReplicasNotReady", "one missed response is not enough");
    cluster.set_down(2, true);
    assert_eq!(next(&service, &cluster), "replace volume 2");
    let leader = cluster.pods.get_mut(&0).and_then(|pod| pod.replica.as_mut()).expect("a replica");
    leader.connected_peers = [id(1), id(2)].into();
    assert_eq!(next(&service, &cluster), "outage no 2", "contact with the leader ends the outage");
    cluster.claims.get_mut(&2).expect("a claim").outage = None;
    let Decision::Wait(wait) = run(&service, &cluster) else { panic!("a wait") };
    let text = wait.describe(&service);
    assert_eq!(text, "waiting until kv-2 (unreachable from the operator, but connected to the leader) is ready");
    // The peer that the leader is connected to is known to be in another pod.
    service.status.members = vec![lockstep_api::status::Member {
        pod: Some("kv-4".into()),
        slot: 3,
        replica_id: id(2).to_string(),
        standby: false,
    }];
    let there = cluster.claims[&1].clone();
    cluster.claims.insert(4, there);
    strand_for(&mut cluster, 2, 6000);
    assert_eq!(next(&service, &cluster), "replace volume 2");
}

/// Marks this claim as being deleted, with the intent to replace `pod` as well.
fn replacing(cluster: &mut Cluster, ordinal: usize, pod: &str) {
    let claim = cluster.claims.get_mut(&ordinal).expect("a claim");
    (claim.terminating, claim.replacing) = (true, Some(pod.to_owned()));
}

#[test]
fn interrupted_replacement_completes_even_if_the_node_returns() {
    let service = with_replace_after(600);
    for (state, force) in [(Ready, false), (NotReady, false), (LongDown, false)] {
        let mut cluster = scaled(&[Leader, Ready, state], &[]);
        replacing(&mut cluster, 2, "uid-2");
        let Decision::Act(Action::ReplaceVolume { ordinal, pod, claim, why }) = run(&service, &cluster) else {
            panic!("{state:?}: the replacement should complete")
        };
        assert_eq!((ordinal, pod.as_str(), claim, why.force()), (2, "uid-2", None, force), "{state:?}");
    }
    // It also completes after `replaceAfter` has been unset.
    let mut cluster = scaled(&[Leader, Ready, LongDown], &[]);
    replacing(&mut cluster, 2, "uid-2");
    strand_for(&mut cluster, 2, 1);
    let Decision::Act(Action::ReplaceVolume { why, .. }) = run(&wanting(3), &cluster) else { panic!("a replacement") };
    assert!(why.force());
}

#[test]
fn only_a_blank_volume_is_replaced_before_bootstrap() {
    let service = Service { recorded: None, ..with_replace_after(600) };
    let mut cluster = cluster_of_pods(&[(Fresh, N), (Fresh, N), (LongDown, N)]);
    let for_it = |claim: &mut Claim| (claim.service, claim.made_for) = (None, Some(service.owner.uid.clone()));
    cluster.claims.values_mut().for_each(for_it);
    let message = |service: &Service, cluster: &Cluster| match run_pods(service, cluster) {
        Decision::Wait(wait) => wait.describe(service),
        decision => panic!("{decision:?}"),
    };
    set_stranded(&mut cluster, 2, Verdict::Lost { outage: outage(2), lasted: Duration::ZERO });
    assert_eq!(next(&service, &cluster), "outage 2");
    strand_for(&mut cluster, 2, 599);
    let text = message(&service, &cluster);
    assert!(text.ends_with("kv-2 (its node n is gone; the replica will be replaced after 600s)"), "{text}");
    strand_for(&mut cluster, 2, 600);
    assert_eq!(next(&service, &cluster), "replace volume 2");
    let adopts = Service { adopt: Some(OTHER), ..service.clone() };
    let mut kept = cluster.clone();
    kept.claims.get_mut(&2).expect("a claim").service = Some(OTHER);
    let mut by_hand = cluster.clone();
    by_hand.claims.get_mut(&2).expect("a claim").made_for = None;
    for (service, cluster) in [(&service, &kept), (&service, &by_hand), (&adopts, &kept), (&adopts, &cluster)] {
        let text = message(service, cluster);
        assert!(text.contains("delete volume claim data-kv-2 and pod kv-2 by force"), "{text}");
    }
    // A replacement that was interrupted after deleting the claim completes, even if the node has returned.
    replacing(&mut cluster, 2, "uid-2");
    assert_eq!(next(&service, &cluster), "replace volume 2");
    let mut back = cluster_of_pods(&[(Fresh, N); 3]);
    replacing(&mut back, 2, "uid-2");
    assert_eq!(next(&service, &back), "replace volume 2");
    let mut holds = cluster_of_pods(&[(Fresh, N), (Fresh, N), (Foreign, N)]);
    replacing(&mut holds, 2, "uid-2");
    assert_eq!(next(&service, &holds), "refuse VolumeBeingDeleted", "deleting the pod would destroy data");
}

#[test]
fn interrupted_replacement_waits_for_a_quorum_of_the_others() {
    let service = with_replace_after(600);
    for pods in [[Leader, NotReady, Ready], [Ready, Ready, Ready], [Leader, LongDown, Ready]] {
        let mut cluster = scaled(&pods, &[]);
        replacing(&mut cluster, 2, "uid-2");
        assert_eq!(next(&service, &cluster), "refuse VolumeBeingDeleted", "{pods:?}");
    }
    let mut cluster = scaled(&[Leader, Ready, Missed], &[]);
    replacing(&mut cluster, 2, "uid-2");
    assert_eq!(next(&service, &cluster), "refuse VolumeBeingDeleted", "one missed response is not enough");
    let mut is_leader = scaled(&[Ready, Ready, Leader], &[]);
    replacing(&mut is_leader, 2, "uid-2");
    assert_eq!(next(&service, &is_leader), "replace volume 2", "it transfers leadership on shutdown");
}

#[test]
fn claim_deleted_by_someone_else_keeps_its_pod() {
    let service = with_replace_after(600);
    let mut cluster = scaled(&[Leader, Ready, Ready], &[]);
    replacing(&mut cluster, 2, "uid-before");
    assert_eq!(next(&service, &cluster), "refuse VolumeBeingDeleted", "the intent names another pod");
    // A leftover intent is cleared, so that it cannot apply when someone deletes the claim for another reason.
    cluster.claims.get_mut(&2).expect("a claim").terminating = false;
    assert_eq!(next(&service, &cluster), "outage no 2");
}

#[test]
fn terminating_pod_is_force_deleted_only_on_an_unreachable_node() {
    let service = with_replace_after(600);
    let mut cluster = scaled(&[Leader, Ready, Terminating], &[]);
    replacing(&mut cluster, 2, "uid-2");
    assert_eq!(next(&service, &cluster), "wait ReplicasNotReady", "it terminates normally");
    cluster.pods.get_mut(&2).expect("a pod").replica = None;
    cluster.set_down(2, true);
    strand_for(&mut cluster, 2, 600);
    let Decision::Act(Action::ReplaceVolume { why, .. }) = run(&service, &cluster) else { panic!("a replacement") };
    assert!(why.force());
}
