//! Tests for computing the status.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use lockstep_api::status::{Operation, OperationStep};
use lockstep_types::{Change, Configuration, Epoch, NotReadyCode, ReplicaId, Slot, View};

use super::*;
use crate::decide::{Blocker, ChangeStep, MemberChange, Refusal, Removal};
use crate::model::object::{Kind, ObjectKey};
use crate::model::observed::{Claim, Diverged, Members, Pod, Replica, Revision};
use crate::model::site::Place;
use crate::model::validate::tests::{example, genesis};

pub fn at(second: i64) -> Time {
    Time(Timestamp::from_second(second).expect("a time"))
}

/// Returns three pods, of which the first leads and the first `ready` are ready.
pub fn observed(ready: usize) -> Observed {
    let pod = |ordinal: usize| Pod {
        uid: format!("uid-{ordinal}"),
        revision: "new".into(),
        terminating: false,
        overdue: false,
        was_ready: true,
        stable: true,
        stuck: None,
        unschedulable: false,
        stranded: None,
        replica: Some(Replica {
            id: ReplicaId::from_bytes([u8::try_from(ordinal).expect("small") + 1; 16]),
            service: Some(genesis(3).service),
            genesis: None,
            is_leader: ordinal == 0,
            connected_peers: Default::default(),
            view: View::new(1, Slot::new(1)),
            retired: false,
            diverged: None,
            not_ready: (ordinal >= ready).then_some(NotReadyCode::NoLeader),
            members: Some(Members { configuration: genesis(3).configuration(), settled: true }),
            caught_up: ordinal < ready,
            deployment: None,
        }),
    };
    Observed {
        revision: Some(Revision { update_revision: "new".into(), up_to_date: true }),
        pods: (0..3).map(|ordinal| (ordinal, pod(ordinal))).collect::<BTreeMap<_, _>>(),
        ..Default::default()
    }
}

fn bootstrapped() -> Service {
    Service { recorded: Some(genesis(3)), ..example() }
}

fn apply(kind: Kind, path: &str) -> Decision {
    Decision::Act(Action::Apply(vec![(ObjectKey { kind, name: "kv".into() }, path.into())]))
}
fn summary(status: &Status) -> String {
    let one = |c: &Condition| format!("{}={}", c.type_, &c.status[..1]);
    // The tests of the features cover these two.
    status
        .conditions
        .iter()
        .filter(|c| ![STALLED, RECONCILING].contains(&&*c.type_))
        .map(one)
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn converged_service_is_ready_and_names_leader_and_members() {
    let status = status(&bootstrapped(), &observed(3), &Decision::Converged, None, &[], &at(1));
    assert_eq!(summary(&status), "Ready=T Available=T FaultTolerant=T Progressing=F Degraded=F");
    assert_eq!(status.leader.as_deref(), Some("kv-0"));
    assert_eq!(status.service_id, Some("09".repeat(16)));
    let members: Vec<_> = status.members.iter().map(|m| (m.pod.clone().expect("a pod"), m.slot)).collect();
    assert_eq!(members, [("kv-0".into(), 1), ("kv-1".into(), 2), ("kv-2".into(), 3)]);
    assert_eq!(status.selector.as_deref(), Some(build::selector_text("kv").as_str()));
    assert_eq!(status.operation, None);
}

#[test]
fn status_does_not_change_with_time() {
    let mut service = bootstrapped();
    let first = status(&service, &observed(3), &Decision::Converged, None, &[], &at(1));
    service.status = first.clone();
    assert_eq!(status(&service, &observed(3), &Decision::Converged, None, &[], &at(99)), first);
}

#[test]
fn divergence_degrades_and_a_rebuild_is_reported() {
    let with = |resolved| {
        let mut observed = observed(3);
        let replica = observed.pods.get_mut(&1).and_then(|pod| pod.replica.as_mut()).expect("a replica");
        replica.diverged = Some(Diverged { resolved, text: "block 57, key \"a\"".into() });
        let status = status(&bootstrapped(), &observed, &Decision::Converged, None, &[], &at(1));
        let degraded = status.condition(DEGRADED).expect("a Degraded condition");
        (degraded.status.clone(), degraded.reason.clone(), degraded.message.clone())
    };
    let message = "kv-1: block 57, key \"a\"".to_owned();
    assert_eq!(with(false), ("True".into(), "StateDiverged".into(), message.clone()));
    assert_eq!(with(true), ("False".into(), "StateRebuilt".into(), message));
}

#[test]
fn transition_time_changes_only_with_the_status_of_its_condition() {
    let mut service = bootstrapped();
    service.status = status(&service, &observed(3), &Decision::Converged, None, &[], &at(1));
    let wait = Decision::Wait(Wait::NotReady(vec![(2, None)]));
    let later = status(&service, &observed(2), &wait, None, &[], &at(99));
    assert_eq!(summary(&later), "Ready=F Available=T FaultTolerant=F Progressing=F Degraded=T");
    let time = |type_: &str| later.condition(type_).map(|c| c.last_transition_time.clone());
    assert_eq!(time(READY), Some(at(99)));
    assert_eq!(time(AVAILABLE), Some(at(1)));
}

#[test]
fn unresponsive_member_keeps_its_last_known_pod() {
    let mut service = bootstrapped();
    service.status = status(&service, &observed(3), &Decision::Converged, None, &[], &at(1));
    let mut unresponsive = observed(3);
    unresponsive.pods.get_mut(&1).expect("a pod").replica = None;
    let wait = Decision::Wait(Wait::NotReady(vec![(1, None)]));
    assert_eq!(status(&service, &unresponsive, &wait, None, &[], &at(2)).members, service.status.members);
}

#[test]
fn lost_quorum_is_not_available() {
    let wait = Decision::Wait(Wait::NotReady(vec![(1, None), (2, None)]));
    let status = status(&bootstrapped(), &observed(1), &wait, None, &[], &at(1));
    assert_eq!(summary(&status), "Ready=F Available=F FaultTolerant=F Progressing=F Degraded=T");
    assert_eq!(status.operation.map(|operation| operation.kind), Some(OperationKind::Recover));
}

#[test]
fn bootstrap_is_degraded_only_after_its_grace_period() {
    let decision = Decision::Act(Action::RecordGenesis { genesis: genesis(3), adopted: false });
    let mut service = bootstrapped();
    service.status = status(&example(), &observed(0), &decision, None, &[], &at(0));
    let wait = Decision::Wait(Wait::NotReady(vec![(0, None), (1, None), (2, None)]));
    let soon = status(&service, &observed(0), &wait, None, &[], &at(5));
    assert_eq!(summary(&soon), "Ready=F Available=F FaultTolerant=F Progressing=T Degraded=F");
    assert_eq!(soon.operation.as_ref().map(|operation| operation.kind), Some(OperationKind::Bootstrap));
    let late = status(&service, &observed(0), &wait, None, &[], &at(BOOTSTRAP_SECONDS + 1));
    assert_eq!(summary(&late), "Ready=F Available=F FaultTolerant=F Progressing=F Degraded=T");
    service.status = soon;
    service.status = status(&service, &observed(3), &Decision::Converged, None, &[], &at(6));
    let later = status(&service, &observed(2), &wait, None, &[], &at(7));
    assert_eq!(summary(&later), "Ready=F Available=T FaultTolerant=F Progressing=F Degraded=T");
}

#[test]
fn service_is_not_ready_right_after_a_template_change() {
    let apply = apply(Kind::StatefulSet, "spec.template");
    assert_eq!(summary(&status(&bootstrapped(), &observed(3), &apply, None, &[], &at(1)))[..7], *"Ready=F");
    let mut stale = observed(3);
    stale.revision = Some(Revision { update_revision: "new".into(), up_to_date: false });
    let wait = Decision::Wait(Wait::Kubernetes);
    assert_eq!(summary(&status(&bootstrapped(), &stale, &wait, None, &[], &at(1)))[..7], *"Ready=F");
}

#[test]
fn surplus_pod_does_not_affect_readiness() {
    let mut observed = observed(3);
    let gone =
        Pod { revision: "old".into(), terminating: true, overdue: true, replica: None, ..observed.pods[&2].clone() };
    observed.pods.insert(4, gone);
    let report = |overdue: bool| {
        let wait = Decision::Wait(Wait::SurplusPods(vec![(4, overdue)]));
        summary(&status(&bootstrapped(), &observed, &wait, None, &[], &at(1)))
    };
    assert_eq!(report(false), "Ready=T Available=T FaultTolerant=T Progressing=T Degraded=F");
    assert_eq!(report(true), "Ready=T Available=T FaultTolerant=T Progressing=T Degraded=T");
}

#[test]
fn rollout_is_degraded_once_a_pod_is_overdue() {
    let wait = Decision::Wait(Wait::Rolling(vec![(2, None)]));
    let mut observed = observed(2);
    let now = status(&bootstrapped(), &observed, &wait, None, &[], &at(1));
    assert_eq!(summary(&now), "Ready=F Available=T FaultTolerant=F Progressing=T Degraded=F");
    observed.pods.get_mut(&2).expect("a pod").overdue = true;
    let later = status(&bootstrapped(), &observed, &wait, None, &[], &at(99));
    assert_eq!(summary(&later), "Ready=F Available=T FaultTolerant=F Progressing=T Degraded=T");
}

#[test]
fn status_carries_the_genesis_to_record() {
    let decision = Decision::Act(Action::RecordGenesis { genesis: genesis(3), adopted: false });
    let status = status(&example(), &observed(0), &decision, None, &[], &at(1));
    assert_eq!(status.genesis, Some(write_genesis(&genesis(3))));
    assert_eq!(summary(&status), "Ready=F Available=F FaultTolerant=F Progressing=T Degraded=F");
}

#[test]
fn recorded_genesis_survives_every_decision() {
    let decisions = [
        Decision::Converged,
        Decision::Wait(Wait::Kubernetes),
        Decision::Refuse(Refusal::TokenMalformed),
        Decision::Act(Action::CreateToken),
    ];
    for decision in decisions {
        let status = status(&bootstrapped(), &Observed::default(), &decision, None, &[], &at(1));
        assert_eq!(status.genesis, Some(write_genesis(&genesis(3))), "{decision}");
    }
}

#[test]
fn member_replacement_is_one_operation_across_its_steps() {
    let (lost, new) = (ReplicaId::from_bytes([3; 16]), ReplicaId::from_bytes([9; 16]));
    let step = |step, target| MemberChange {
        purpose: Purpose::Replace,
        step,
        target,
        newcomer: Some((new, Some(2))),
        voters: 3,
    };
    let target = Some((Slot::new(3), lost));
    let change = |change, plan| {
        Decision::Act(Action::ChangeMembers { leader: Place::Local(0), change, epoch: Epoch::FIRST, plan })
    };
    let mut service = bootstrapped();
    let add = change(Change::AddStandby { replica: new }, step(ChangeStep::AddStandby, target));
    service.status = status(&service, &observed(2), &add, None, &[], &at(1));
    let first = service.status.operation.clone().expect("an operation");
    assert_eq!((first.kind, first.step), (OperationKind::ReplaceMember, Some(OperationStep::AddStandby)));
    assert_eq!((first.pod.as_deref(), first.since.clone()), (Some("kv-2"), Some(at(1))));
    assert_eq!(summary(&service.status), "Ready=F Available=T FaultTolerant=F Progressing=T Degraded=F");
    let apply = apply(Kind::PodDisruptionBudget, "spec");
    service.status = status(&service, &observed(2), &apply, None, &[], &at(2));
    assert_eq!(service.status.operation, Some(first));
    let last = change(Change::Remove { slot: Slot::new(3) }, step(ChangeStep::Remove, target));
    service.status = status(&service, &observed(3), &last, None, &[], &at(3));
    let last = service.status.operation.clone().expect("an operation");
    assert_eq!((last.step, last.since), (Some(OperationStep::Remove), Some(at(1))));
    assert_eq!(status(&service, &observed(3), &Decision::Converged, None, &[], &at(4)).operation, None);
}

#[test]
fn operation_keeps_its_details_after_a_missed_response() {
    let (lost, new) = (ReplicaId::from_bytes([3; 16]), ReplicaId::from_bytes([9; 16]));
    let plan = |target, newcomer| MemberChange {
        purpose: Purpose::Replace,
        step: ChangeStep::CatchUp,
        target,
        newcomer,
        voters: 3,
    };
    let wait = |plan| Decision::Wait(Wait::Members(plan, Blocker::Newcomer, vec![]));
    let mut service = bootstrapped();
    let catching_up = wait(plan(Some((Slot::new(3), lost)), Some((new, Some(2)))));
    service.status = status(&service, &observed(2), &catching_up, None, &[], &at(1));
    let first = service.status.operation.clone().expect("an operation");
    assert_eq!((first.pod.as_deref(), first.since.clone()), (Some("kv-2"), Some(at(1))));
    let later = |decision: &Decision| status(&service, &observed(2), decision, None, &[], &at(9)).operation;
    // The new replica does not respond, so this reconcile cannot tell which member is lost.
    assert_eq!(later(&wait(plan(None, Some((new, None))))), Some(first.clone()));
    assert_eq!(later(&wait(plan(None, None))), Some(first.clone()));
    let kept = |decision: &Decision| {
        let kept = later(decision).expect("the operation continues");
        assert!(kept.waiting_for.is_some(), "{decision}");
        Operation { waiting_for: first.waiting_for.clone(), ..kept }
    };
    assert_eq!(kept(&Decision::Wait(Wait::NotReady(vec![(2, None)]))), first);
    assert_eq!(kept(&Decision::Wait(Wait::Rolling(vec![(2, None)]))), first);
    assert_eq!(kept(&Decision::Refuse(Refusal::VolumeBeingDeleted { claims: vec![1] })), first);
    assert_eq!(
        later(&Decision::Act(Action::MarkVolumes { service: genesis(3).service, claims: vec![2] })),
        Some(first)
    );
    // Replacing another member is a new operation, and so is whatever follows the replacement.
    let other = later(&wait(plan(Some((Slot::new(2), ReplicaId::from_bytes([2; 16]))), None))).expect("an operation");
    assert_eq!((other.since, other.newcomer), (Some(at(9)), None));
    let mut resolved = observed(2);
    for replica in resolved.pods.values_mut().filter_map(|pod| pod.replica.as_mut()) {
        let changes = [
            Change::AddStandby { replica: new },
            Change::Promote { slot: Slot::new(4) },
            Change::Remove { slot: Slot::new(3) },
        ];
        let next = |members: Configuration, change: &Change| members.apply(change).expect("a change");
        let configuration = changes.iter().fold(genesis(3).configuration(), next);
        replica.members = Some(Members { configuration, settled: true });
    }
    let recover =
        status(&service, &resolved, &Decision::Wait(Wait::NotReady(vec![(2, None)])), None, &[], &at(9)).operation;
    assert_eq!(recover.map(|it| (it.kind, it.target)), Some((OperationKind::Recover, None)));
}

#[test]
fn rollout_keeps_its_target_while_waiting() {
    let mut service = bootstrapped();
    let evict = Decision::Act(Action::ReplacePod {
        ordinal: 2,
        uid: "uid-2".into(),
        by: Removal::Eviction,
        why: "its template is outdated",
    });
    service.status = status(&service, &observed(3), &evict, None, &[], &at(1));
    let waits =
        status(&service, &observed(2), &Decision::Wait(Wait::Rolling(vec![(2, None)])), None, &[], &at(2)).operation;
    let waits = waits.expect("an operation");
    assert_eq!((waits.kind, waits.target.as_deref()), (OperationKind::Roll, Some("kv-2")));
    assert_eq!(waits.since, Some(at(1)));
}

#[test]
fn unused_unmarked_claim_is_reported_with_remedy() {
    let mut observed = observed(3);
    let claim = |service| Claim { uid: "claim".into(), service, ..Claim::default() };
    observed.claims = (0..3).map(|ordinal| (ordinal, claim(Some(genesis(3).service)))).collect();
    let degraded = |observed: &Observed| {
        let status = status(&bootstrapped(), observed, &Decision::Converged, None, &[], &at(1));
        let degraded = status.condition(DEGRADED).expect("a Degraded condition");
        (degraded.status.clone(), degraded.reason.clone(), degraded.message.clone())
    };
    assert_eq!(degraded(&observed).1, "AsExpected");
    observed.claims.insert(4, claim(None));
    let (status, reason, message) = degraded(&observed);
    assert_eq!((status.as_str(), reason.as_str()), ("False", "VolumeClaimsUnmarked"));
    assert!(message.ends_with("kubectl delete pvc -n apps data-kv-4"), "{message}");
    // A claim that has a pod is not reported, because its replica will identify it.
    observed.claims.remove(&4);
    observed.claims.insert(2, claim(None));
    assert_eq!(degraded(&observed).1, "AsExpected");
}

#[test]
fn service_with_a_standby_is_not_ready() {
    let mut observed = observed(3);
    let new = ReplicaId::from_bytes([9; 16]);
    let add = Change::AddStandby { replica: new };
    let with_standby = genesis(3).configuration().apply(&add).expect("a change");
    for pod in observed.pods.values_mut() {
        let known = Members { configuration: with_standby.clone(), settled: true };
        pod.replica.as_mut().expect("a replica").members = Some(known);
    }
    let status = status(&bootstrapped(), &observed, &Decision::Wait(Wait::Kubernetes), None, &[], &at(1));
    assert_eq!(summary(&status)[..24], *"Ready=F Available=T Faul");
    let members: Vec<_> = status.members.iter().map(|member| member.standby).collect();
    assert_eq!(members, [false, false, false, true]);
}

#[test]
fn refusal_degrades_with_its_message() {
    let decision = Decision::Refuse(Refusal::ReplicaLost { pods: vec![2] });
    let status = status(&bootstrapped(), &observed(2), &decision, None, &[], &at(1));
    assert_eq!(summary(&status), "Ready=F Available=T FaultTolerant=F Progressing=F Degraded=T");
    let degraded = status.condition(DEGRADED).expect("a condition");
    assert_eq!(degraded.reason, "ReplicaLost");
    assert!(degraded.message.contains("data-kv-2"), "{}", degraded.message);
}

#[test]
fn failed_action_degrades_with_its_error() {
    let evict = Removal::Eviction;
    let decision = Decision::Act(Action::ReplacePod { ordinal: 2, uid: "uid-2".into(), by: evict, why: "it is old" });
    let status = status(&bootstrapped(), &observed(3), &decision, Some("forbidden"), &[], &at(1));
    assert_eq!(summary(&status), "Ready=F Available=T FaultTolerant=T Progressing=T Degraded=T");
    assert_eq!(status.condition(DEGRADED).map(|c| c.message.as_str()), Some("forbidden"));
}

#[test]
fn outage_update_is_reported_only_after_a_failure() {
    let update =
        Decision::Act(Action::RecordOutages { outages: vec![(2, None)], underlying: Box::new(Decision::Converged) });
    assert_eq!(*subject(&update, &History::default()), Decision::Converged);
    let failed = History { last_error: Some("forbidden".into()), ..History::default() };
    assert_eq!(*subject(&update, &failed), update);
}

#[test]
fn failed_growth_does_not_hide_a_lost_replica() {
    let lost = Decision::Wait(Wait::NotReady(vec![(2, Some("its node n3 is gone".into()))]));
    let report = |ready: usize, underlying: Decision, failure: Option<&str>| {
        let decision = Decision::Act(Action::GrowVolumes { claims: vec![0], underlying: Box::new(underlying) });
        let status = status(&bootstrapped(), &observed(ready), &decision, failure, &[], &at(1));
        let message = |type_: &str| status.condition(type_).map(|condition| condition.message.clone()).expect(type_);
        (summary(&status), message(READY), message(DEGRADED))
    };
    let (conditions, ready, degraded) = report(2, lost.clone(), Some("forbidden"));
    assert_eq!(conditions, "Ready=F Available=T FaultTolerant=F Progressing=T Degraded=T");
    assert_eq!(ready, "waiting until kv-2 (its node n3 is gone) is ready");
    assert_eq!(degraded, format!("{ready}; forbidden"));
    let (conditions, _, degraded) = report(3, Decision::Converged, Some("forbidden"));
    assert_eq!(conditions, "Ready=F Available=T FaultTolerant=T Progressing=T Degraded=T");
    assert_eq!(degraded, "forbidden");
    assert_eq!(report(2, lost, None).2, ready);
    assert_eq!(report(3, Decision::Converged, None).0, "Ready=T Available=T FaultTolerant=T Progressing=T Degraded=F");
}

#[test]
fn status_reports_the_largest_granted_size() {
    let mut observed = observed(3);
    let size = |text: &str| lockstep_api::quantity::Amount::parse(text);
    let claim = |request, capacity| Claim { request: size(request), capacity: size(capacity), ..Claim::default() };
    // One claim got less than it requested, and the other got more.
    observed.claims = [(0, claim("5Gi", "2Gi")), (1, claim("1Gi", "9Gi"))].into();
    let granted =
        |observed: &Observed| status(&bootstrapped(), observed, &Decision::Converged, None, &[], &at(1)).volume_size;
    assert_eq!(granted(&observed).as_deref(), Some("2Gi"));
    observed.claims.clear();
    assert_eq!(granted(&observed), None);
}

#[test]
fn invalid_resource_keeps_its_genesis() {
    let service = bootstrapped();
    let previous = status(&service, &observed(3), &Decision::Converged, None, &[], &at(1));
    let wrong = Invalid::Spec(vec!["no".into()]);
    let status = invalid(&previous, Some(2), &wrong, &at(2));
    assert_eq!((&status.genesis, &status.members), (&previous.genesis, &previous.members));
    assert_eq!(summary(&status), "Ready=F Available=U FaultTolerant=U Progressing=F Degraded=T");
    assert_eq!(status.observed_generation, Some(2));
}

#[test]
fn voters_stay_known_while_no_replica_responds() {
    // A founder's genesis has one voter, and so has that of a service that was scaled up.
    let mut service = Service { recorded: Some(genesis(1)), ..example() };
    service.status = status(&service, &observed(3), &Decision::Converged, None, &[], &at(1));
    let mut silent = observed(0);
    for pod in silent.pods.values_mut() {
        pod.replica = None;
    }
    for second in [2, 3] {
        service.status = status(&service, &silent, &Decision::Wait(Wait::Kubernetes), None, &[], &at(second));
        let condition = |type_| service.status.condition(type_).expect("a condition");
        assert_eq!(service.status.voters, 3);
        assert_eq!(condition(AVAILABLE).message, "0 of 3 replicas are ready; 2 are needed");
        assert_eq!(condition(FAULT_TOLERANT).reason, "NoSpareReplica");
    }
}
