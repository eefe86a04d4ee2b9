//! A model check of [`decide`].
//!
//! Starting from a converged service, the search explores every interleaving of operator actions with a bounded number
//! of faults and edits: lost volumes and nodes, unresponsive pods, leader changes, scaling, stops, new templates and
//! unusable certificates. It checks two properties:
//!
//! - Safety: in every state, the operator's next action does no harm ([`check`]).
//! - Progress: from every state, a final state can be reached without further faults ([`is_final`]).
//!
//! An operator crash between two actions needs no transition, because the next operator observes the same state. A
//! crash in the middle of replacing a volume has one: it leaves a claim that is being deleted under its pod.

mod advice;
mod canary;
mod graph;
mod liar;
pub mod model;
pub mod reports;
mod sites;
mod world;

use lockstep_api::reason::Reason;
use lockstep_types::{Change, Configuration, FaultModel};

use super::*;
use model::{Bounds, Model, OutageState};

/// The states after which a partial search stops.
const PARTIAL_STATES: usize = 2_000;

/// The operator's next step.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Next {
    /// Resize the StatefulSet and the disruption budget. Objects are updated before anything else.
    Build { size: usize, budget: usize },
    /// A decision about the pods.
    Decided(Decision),
}

/// Returns the operator's next step, after asserting that it is safe.
fn check(example: &Service, model: &Model) -> Next {
    let (service, cluster, before) = (model.service(example), model.cluster(), model.configuration());
    check_budget(model);
    let (pods, budget) = (size(&service, &cluster), min_available(&service, &cluster));
    if (pods, budget) != (model.size, model.budget) {
        assert!(pods >= model.wanted, "{model:?}: {pods} pods are too few");
        for ordinal in pods..model.size {
            if model.wanted == 0 {
                assert!(!model.instances[ordinal].replacing, "{model:?}: the stop destroys volume {ordinal}");
                continue;
            }
            assert!(
                model.settled && !model.has_member(&before, ordinal),
                "{model:?}: pod {ordinal} is removed while it runs a member"
            );
        }
        return Next::Build { size: pods, budget };
    }
    let decision = run_pods(&service, &cluster);
    assert!(model.wanted > 0 || !matches!(decision, Decision::Act(_)), "{model:?}: {decision} while stopped");
    check_unresponsive(model, &service, &cluster);
    let enough = model.ready_voters(&before) >= before.quorum();
    match &decision {
        Decision::Act(action @ Action::ChangeMembers { change, epoch, .. }) => {
            assert_eq!(*epoch, before.epoch(), "{model:?}: {change} has the wrong epoch");
            check_change(model, &model.act(action), *change)
        }
        Decision::Act(Action::Join { ordinal, slot, .. }) => {
            assert_eq!(before.standbys().get(slot), Some(&model.id(*ordinal)), "{model:?}");
            assert!(
                model.instances[*ordinal].disk.is_some_and(|disk| disk.marked),
                "{model:?}: {ordinal} is not marked"
            );
        }
        Decision::Act(Action::MarkVolumes { claims, .. }) => {
            let member = |ordinal: &usize| model.has_member(&before, *ordinal);
            assert!(claims.iter().all(member), "{model:?}: {claims:?} hold no members");
        }
        Decision::Act(Action::HandOver { leader, to, .. }) => {
            let to = to.local().expect("a local successor");
            assert!(model.leader == Some(*leader) && model.is_ready_voter(&before, to), "{model:?}: transfer to {to}");
        }
        Decision::Act(Action::ReplacePod { ordinal, by, .. }) => {
            let others = (0..model.instances.len())
                .filter(|other| other != ordinal && model.is_ready_voter(&before, *other))
                .count();
            assert!(
                !model.bad_certificate || !model.is_ready_voter(&before, *ordinal),
                "{model:?}: pod {ordinal} could not start again"
            );
            // The operator cannot know the membership if no replica reports it.
            let known = cluster.replicas().any(|(_, replica)| replica.members.is_some());
            assert!(
                !known || others + 1 >= before.voters().len(),
                "{model:?}: pod {ordinal} is replaced while another voter is not ready"
            );
            assert!(
                !model.is_ready_voter(&before, *ordinal) || before.voters().len() == 1 || others >= before.quorum(),
                "{model:?}: replacing pod {ordinal} loses the quorum"
            );
            assert!(
                model.settled && before.standbys().is_empty() || *by == Removal::Deletion,
                "{model:?}: {ordinal} is evicted during a membership change"
            );
        }
        Decision::Act(Action::ReplaceVolume { ordinal, .. }) => {
            let instance = &model.instances[*ordinal];
            let removed = before.removed().values().any(|gone| *gone == model.id(*ordinal));
            let expired = instance.stranded && instance.outage == OutageState::Expired;
            assert!(removed || expired || instance.replacing, "{model:?}: volume {ordinal} is still usable");
            assert!(model.settled && spares(model, &before, *ordinal), "{model:?}: volume {ordinal} is needed");
            assert!(
                removed
                    || instance.replacing
                    || !votes(model, &before, *ordinal)
                    || !others_lack_disks(model, &before, *ordinal),
                "{model:?}: volume {ordinal} is deleted while another voter has none"
            );
        }
        Decision::Act(Action::RecordOutages { outages, .. }) => {
            for (ordinal, outage) in outages {
                assert_eq!(outage.is_some(), model.instances[*ordinal].stranded, "{model:?}: outage on {ordinal}");
            }
        }
        Decision::Act(Action::DeleteClaims { claims }) => {
            for (ordinal, _) in claims {
                assert!(
                    !model.instances[*ordinal].runs && !model.has_member(&before, *ordinal),
                    "{model:?}: claim {ordinal}"
                );
            }
            assert!(model.settled && enough, "{model:?}: claims deleted without a settled quorum");
        }
        Decision::Refuse(Refusal::VolumeBeingDeleted { .. }) if model.wanted == 0 => {}
        // An interrupted replacement completes as soon as it can.
        Decision::Refuse(Refusal::VolumeBeingDeleted { claims }) => {
            for ordinal in claims {
                let ready = model.settled && model.leader.is_some_and(|leader| model.is_ready_voter(&before, leader));
                let can = ready && spares(model, &before, *ordinal);
                assert!(
                    model.instances[*ordinal].replacing && !can,
                    "{model:?}: {ordinal} stays on a claim that is being deleted"
                );
            }
        }
        Decision::Refuse(Refusal::Tls(_)) => assert!(model.bad_certificate, "{model:?}"),
        Decision::Refuse(refusal) => {
            assert_eq!(refusal.reason(), Reason::ReplicaLost, "{model:?}");
            assert!(voters_with_volumes(model, &before) < before.quorum(), "{model:?}: refused with a quorum of disks");
        }
        Decision::Wait(Wait::Members(plan, blocker, _)) => {
            let away = |ordinal: &usize| votes(model, &before, *ordinal) && !model.is_ready_voter(&before, *ordinal);
            let surplus = (model.wanted..model.instances.len()).any(|ordinal| away(&ordinal));
            assert!(
                !(surplus && plan.purpose == Purpose::ScaleDown && *blocker == Blocker::Voters),
                "{model:?}: waits for a surplus voter that is not ready"
            );
        }
        Decision::Act(_) | Decision::Wait(_) => {}
        Decision::Converged => {
            assert!(!model.bad_certificate, "{model:?}: converged");
            assert_eq!(model.ready_voters(&before), model.wanted, "{model:?}: converged");
            assert_eq!(before.members().count(), model.wanted, "{model:?}: converged");
            assert_eq!(model.size, model.wanted, "{model:?}: converged");
            let least = least(before.fault_model(), model.wanted);
            let known = model.settled && model.leader.is_some();
            assert!(model.budget == least || model.budget > least && !known, "{model:?}: converged");
            let used = |(ordinal, instance): (usize, &model::Instance)| {
                let left_over = instance.disk.is_some_and(|disk| disk.joined || disk.marked) && ordinal >= model.wanted;
                let at_rest = !instance.old && !instance.replacing && instance.outage == OutageState::Clear;
                !left_over && instance.runs == (ordinal < model.wanted) && at_rest
            };
            assert!(model.instances.iter().enumerate().all(used), "{model:?}: converged");
        }
    }
    Next::Decided(decision)
}

/// Returns true if the other ready voters are a quorum.
fn spares(model: &Model, members: &Configuration, ordinal: usize) -> bool {
    let others = (0..model.instances.len()).filter(|other| *other != ordinal && model.is_ready_voter(members, *other));
    others.count() >= members.quorum()
}

/// Returns true if a voter of another ordinal has lost its volume or is about to.
fn others_lack_disks(model: &Model, members: &Configuration, ordinal: usize) -> bool {
    members.voters().values().any(|id| {
        let at = usize::from((id.as_bytes()[0] - 1) % 16);
        let has = model.instances[at].disk.is_some() && model.id(at) == *id && !model.instances[at].replacing;
        at != ordinal && !has
    })
}

/// Asserts that an unresponsive pod is not deleted after one missed response, or while the leader is connected to it.
fn check_unresponsive(model: &Model, service: &Service, cluster: &Cluster) {
    let unresponsive: Vec<usize> =
        (0..model.instances.len()).filter(|ordinal| model.instances[*ordinal].unresponsive).collect();
    if unresponsive.is_empty() {
        return;
    }
    let taken = |cluster: &Cluster| match run_pods(service, cluster) {
        Decision::Act(Action::ReplacePod { ordinal, .. } | Action::ReplaceVolume { ordinal, .. }) => Some(ordinal),
        Decision::Act(_) | Decision::Wait(_) | Decision::Refuse(_) | Decision::Converged => None,
    };
    let mut missed = cluster.clone();
    unresponsive.iter().for_each(|ordinal| missed.set_down(*ordinal, false));
    let gone = taken(&missed).filter(|ordinal| unresponsive.contains(ordinal));
    assert_eq!(gone, None, "{model:?}: deleted after one missed response");
    let Some(leader) = model.leader.filter(|leader| !unresponsive.contains(leader)) else { return };
    let mut connected = cluster.clone();
    let leader = connected.pods.get_mut(&leader).and_then(|pod| pod.replica.as_mut()).expect("a replica");
    let members = model.configuration();
    leader.connected_peers =
        unresponsive.iter().map(|ordinal| model.id(*ordinal)).filter(|id| members.slot_of(*id).is_some()).collect();
    let connected_peers = leader.connected_peers.clone();
    if let Some(facts) = &mut connected.byzantine {
        facts.connected = connected_peers.clone();
    }
    let gone = taken(&connected)
        .filter(|ordinal| unresponsive.contains(ordinal) && connected_peers.contains(&model.id(*ordinal)));
    assert_eq!(gone, None, "{model:?}: deleted while connected to the leader");
    let outages = volumes::outages(service, &connected);
    let recorded =
        outages.iter().find(|(ordinal, outage)| outage.is_some() && connected_peers.contains(&model.id(*ordinal)));
    assert_eq!(recorded, None, "{model:?}: outage while connected to the leader");
}

/// Returns true if this ordinal's volume holds a voter.
fn votes(model: &Model, members: &Configuration, ordinal: usize) -> bool {
    model.instances[ordinal].disk.is_some() && members.voters().values().any(|id| *id == model.id(ordinal))
}

/// Returns the number of voters whose volumes exist.
fn voters_with_volumes(model: &Model, members: &Configuration) -> usize {
    (0..model.instances.len()).filter(|ordinal| votes(model, members, *ordinal)).count()
}

/// Asserts that no eviction that the budget allows would lose the quorum of a configuration in force.
fn check_budget(model: &Model) {
    let newest = model.configuration();
    let ready = model.ready_voters(&newest);
    if ready < newest.quorum() || ready <= model.budget {
        return;
    }
    for evicted in (0..model.instances.len()).filter(|ordinal| model.is_ready_voter(&newest, *ordinal)) {
        for members in model.in_force().iter().filter(|members| members.voters().len() > 1) {
            let left = model.ready_voters(members) - usize::from(model.is_ready_voter(members, evicted));
            let kept = left >= members.quorum();
            assert!(kept || model.ready_voters(members) < members.quorum(), "{model:?}: {evicted} may be evicted");
        }
    }
}

fn check_change(model: &Model, after: &Model, change: Change) {
    let (before, members) = (model.configuration(), after.configuration());
    let (voters_before, voters_after) = (before.voters().len(), members.voters().len());
    assert!(model.settled, "{model:?}: {change} before the last change has settled");
    assert!(model.ready_voters(&before) >= before.quorum(), "{model:?}: {change} without a quorum");
    assert!(after.ready_voters(&members) >= members.quorum(), "{model:?}: {change} takes the quorum away");
    // A single voter adds two standbys.
    let pair = voters_before == 1 && model.wanted > 1 && matches!(change, Change::AddStandby { .. });
    // A second standby may replace a lost voter while the first does not respond.
    let responds = |ordinal: usize| {
        let instance = &model.instances[ordinal];
        instance.runs && !instance.unresponsive && before.standbys().values().any(|id| *id == model.id(ordinal))
    };
    let stalled = voters_with_volumes(model, &before) < voters_before && !(0..model.instances.len()).any(responds);
    assert!(
        members.standbys().len() <= if pair || stalled { 2 } else { 1 } || !matches!(change, Change::AddStandby { .. }),
        "{model:?}: {change} begins a second operation"
    );
    let ready = |ordinal: &usize| {
        let instance = &model.instances[*ordinal];
        let standby = before.standbys().values().any(|id| *id == model.id(*ordinal));
        standby
            && instance.runs
            && !instance.unresponsive
            && instance.disk.is_some_and(|disk| disk.joined && disk.caught_up)
    };
    let next = (0..model.instances.len()).filter(ready).count();
    assert!(
        !(voters_before == 1 && model.wanted > 1 && matches!(change, Change::Promote { .. })) || next >= 2,
        "{model:?}: {change} may get stuck at two voters"
    );
    assert!(voters_after <= voters_before.max(model.wanted + 1), "{model:?}: {change} leaves too many voters");
    let Change::Remove { slot } = change else { return };
    let gone = before.member(slot).expect("a member");
    let instance = (0..model.instances.len()).find(|o| model.instances[*o].disk.is_some() && model.id(*o) == gone);
    let spare = voters_before > model.wanted;
    match instance {
        // Removing a lost voter must not reduce the fault tolerance.
        None => {
            assert!(spare || members.tolerated() >= before.tolerated(), "{model:?}: {change} leaves too few voters")
        }
        Some(ordinal) => {
            assert!(ordinal >= model.wanted, "{model:?}: {change} removes a replica that should stay");
            if before.voter(slot).is_some() {
                assert!(spare, "{model:?}: {change} leaves too few voters");
                assert!(
                    !model.is_ready_voter(&before, ordinal) || after.ready_voters(&members) == voters_after,
                    "{model:?}: {change} while another voter is not ready"
                );
                let is_byzantine = model.fault_model == FaultModel::Byzantine;
                assert!(is_byzantine || model.leader != Some(ordinal), "{model:?}: {change} removes the leader");
            }
        }
    }
}

/// Returns true for a final state: the service has converged, or the operator reports a problem that it cannot solve.
fn is_final(model: &Model, next: &Next) -> bool {
    let stranded = model.instances.iter().any(|instance| instance.stranded || instance.dead);
    let replacing = |ordinal: &usize| model.instances[*ordinal].replacing;
    // A permanently dead replica justifies a wait only if it is not being scaled away.
    let dead = model.instances.iter().take(model.wanted).any(|instance| instance.dead);
    match next {
        Next::Decided(Decision::Wait(Wait::Stopped)) => true,
        Next::Decided(Decision::Refuse(Refusal::VolumeBeingDeleted { .. })) => {
            let members = model.configuration();
            (0..model.instances.len()).filter(replacing).any(|ordinal| !spares(model, &members, ordinal))
        }
        Next::Decided(Decision::Refuse(Refusal::Tls(_))) => false,
        Next::Decided(Decision::Converged | Decision::Refuse(_)) => true,
        // If lost nodes took the quorum with them, the operator can only report them.
        Next::Decided(Decision::Wait(_)) => {
            dead || stranded && model.ready_voters(&model.configuration()) < model.configuration().quorum()
        }
        Next::Decided(Decision::Act(_)) | Next::Build { .. } => false,
    }
}

/// Explores all states reachable from a converged service of `n` replicas that can be scaled up to `most`.
fn explore(n: u8, most: u8, left: Bounds) {
    search(Model::converged(FaultModel::Crash, n, most, left), PARTIAL_STATES);
}

/// Explores the states reachable from `start`. A partial search stops after `partial` states.
fn search(start: Model, partial: usize) {
    let (example, n, most, left) = (example(), start.initial_voters, start.instances.len(), start.left);
    let states = graph::search(start, if is_search_complete() { usize::MAX } else { partial }, |model| {
        let (mut good, mut faults) = (model.recoveries(), model.faults());
        let next = check(&example, model);
        match &next {
            Next::Decided(Decision::Act(action)) => good.push(model.act(action)),
            Next::Build { size, budget } => good.push(Model { size: *size, budget: *budget, ..model.clone() }),
            Next::Decided(Decision::Wait(_) | Decision::Refuse(_) | Decision::Converged) => {}
        }
        if let Next::Decided(Decision::Act(Action::ReplaceVolume { ordinal, claim: Some(_), .. })) = &next {
            faults.push(model.interrupted(*ordinal));
        }
        graph::Successors { good, faults, is_final: is_final(model, &next) }
    });
    println!("{n} replicas, at most {most}, {left:?}: {states:?} states");
}

const ONE_UNRESPONSIVE: Bounds = Bounds { unresponsive: 1, ..Bounds::NONE };

#[test]
fn volume_and_node_losses_converge_or_are_reported() {
    for n in [1, 3] {
        explore(n, n, Bounds { losses: 2, ..ONE_UNRESPONSIVE });
        explore(n, n, Bounds { losses: 1, nodes: 1, ..ONE_UNRESPONSIVE });
    }
    explore(5, 5, Bounds { losses: 1, nodes: 1, ..ONE_UNRESPONSIVE });
    explore(5, 5, Bounds { nodes: 2, unresponsive: 0, ..ONE_UNRESPONSIVE });
}

#[test]
fn scaling_converges_to_the_requested_voters() {
    explore(1, 3, Bounds { edits: 3, ..ONE_UNRESPONSIVE });
    explore(3, 5, Bounds { edits: 1, ..ONE_UNRESPONSIVE });
    explore(3, 5, Bounds { edits: 2, unresponsive: 0, ..ONE_UNRESPONSIVE });
    explore(3, 5, Bounds { nodes: 1, edits: 1, unresponsive: 0, ..ONE_UNRESPONSIVE });
    explore(5, 5, Bounds { edits: 2, unresponsive: 0, ..ONE_UNRESPONSIVE });
}

#[test]
fn stopped_service_starts_again_with_any_size() {
    explore(3, 3, Bounds { stops: 1, ..ONE_UNRESPONSIVE });
    explore(1, 3, Bounds { stops: 1, edits: 1, unresponsive: 0, ..ONE_UNRESPONSIVE });
    explore(3, 3, Bounds { stops: 1, losses: 1, unresponsive: 0, ..ONE_UNRESPONSIVE });
}

#[test]
fn unusable_certificate_restarts_no_voter_and_only_delays_operations() {
    explore(3, 3, Bounds { certificates: 1, templates: 1, ..ONE_UNRESPONSIVE });
    explore(3, 3, Bounds { certificates: 1, losses: 1, edits: 1, unresponsive: 0, ..ONE_UNRESPONSIVE });
}

#[test]
fn scale_down_removes_dead_replicas() {
    explore(3, 3, Bounds { dead: 1, edits: 2, ..ONE_UNRESPONSIVE });
    explore(5, 5, Bounds { dead: 2, edits: 1, unresponsive: 0, ..ONE_UNRESPONSIVE });
}

#[test]
fn faults_and_rollouts_during_scaling_converge_or_are_reported() {
    explore(3, 3, Bounds { losses: 1, nodes: 1, edits: 1, ..ONE_UNRESPONSIVE });
    explore(3, 3, Bounds { templates: 1, edits: 2, ..ONE_UNRESPONSIVE });
    explore(1, 3, Bounds { losses: 1, templates: 1, edits: 1, ..ONE_UNRESPONSIVE });
    explore(1, 3, Bounds { templates: 1, edits: 2, ..ONE_UNRESPONSIVE });
}

#[test]
fn byzantine_service_is_replaced_scaled_and_rolled() {
    let reliable = Bounds { unresponsive: 0, ..ONE_UNRESPONSIVE };
    for (n, most, left) in [
        (4, 4, Bounds { losses: 1, nodes: 1, ..ONE_UNRESPONSIVE }),
        (4, 4, Bounds { losses: 1, templates: 1, ..reliable }),
        (4, 4, Bounds { stops: 1, ..reliable }),
        (4, 7, Bounds { edits: 2, ..reliable }),
    ] {
        search(Model::converged(FaultModel::Byzantine, n, most, left), PARTIAL_STATES / 8);
    }
}
