//! Computes `status.operation`, which shows users the multi-step operation in progress.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use lockstep_api::status::{Operation, OperationKind, OperationStep};
use lockstep_types::{ReplicaId, Slot};

use crate::decide::{Action, ChangeStep, Decision, MemberChange, Purpose, Wait};
use crate::model::observed::Observed;
use crate::model::validate::Service;

/// Returns the operation that `decision` belongs to.
///
/// An operation that continues keeps its start time, and keeps details that this reconcile could not observe because a
/// replica did not respond.
pub fn operation(
    service: &Service,
    observed: &Observed,
    decision: &Decision,
    bootstrapped: bool,
    now: &Time,
) -> Option<Operation> {
    let before = service.status.operation.as_ref();
    let next = part_of(service, decision, bootstrapped);
    let unfinished = before.filter(|before| changes_members(before) && is_unfinished(service, observed, before));
    match (decision, next, unfinished) {
        // These actions can occur between the steps of a membership change, and count as part of it.
        (
            Decision::Act(Action::Apply(_) | Action::MarkVolumes { .. } | Action::RecordIdentities { .. }),
            _,
            Some(unfinished),
        ) => Some(unfinished.clone()),
        // The membership change is stalled by something else, and remains the operation in progress.
        (Decision::Wait(wait), Some(next), Some(unfinished)) if !changes_members(&next) => {
            Some(Operation { waiting_for: Some(wait.describe(service)), ..unfinished.clone() })
        }
        (Decision::Refuse(refusal), _, Some(unfinished)) => {
            Some(Operation { waiting_for: Some(refusal.describe(service)), ..unfinished.clone() })
        }
        (Decision::Act(_) | Decision::Wait(_) | Decision::Refuse(_) | Decision::Converged, next, _) => {
            next.map(|next| resumed(before, next, now))
        }
    }
}

fn changes_members(operation: &Operation) -> bool {
    match operation.kind {
        OperationKind::ReplaceMember | OperationKind::ScaleUp | OperationKind::ScaleDown => true,
        OperationKind::Bootstrap | OperationKind::Roll | OperationKind::GrowVolumes | OperationKind::Recover => false,
    }
}

/// Returns true unless the replicas report that the membership change `operation` has reached its goal.
fn is_unfinished(service: &Service, observed: &Observed, operation: &Operation) -> bool {
    let Some(genesis) = service.recorded.as_ref().filter(|genesis| observed.members_are_known(genesis)) else {
        return true;
    };
    let configuration = observed.members(genesis).configuration;
    let (own_voters, own_standbys) = observed.own_members(service, genesis);
    let differs_from_spec = own_voters != service.replicas || own_standbys > 0;
    let is_target = |member| Some(member_name(member)) == operation.target;
    let has_surplus_pods = observed.pods.keys().any(|ordinal| *ordinal >= service.replicas);
    match operation.kind {
        OperationKind::ReplaceMember => differs_from_spec || configuration.members().any(is_target),
        OperationKind::ScaleDown => differs_from_spec || has_surplus_pods,
        OperationKind::ScaleUp
        | OperationKind::Bootstrap
        | OperationKind::Roll
        | OperationKind::GrowVolumes
        | OperationKind::Recover => differs_from_spec,
    }
}

/// Merges `next` with the previous operation if it continues that one, and otherwise starts a new operation.
fn resumed(before: Option<&Operation>, next: Operation, now: &Time) -> Operation {
    // Each replaced member is a separate operation. Scaling and rollouts continue from one target to the next.
    let is_continued = |before: &&Operation| {
        let may_be_same_target = next.target.is_none() || before.target.is_none() || before.target == next.target;
        before.kind == next.kind && (next.kind != OperationKind::ReplaceMember || may_be_same_target)
    };
    let Some(before) = before.filter(is_continued).cloned() else {
        return Operation { since: Some(now.clone()), ..next };
    };

    // The recorded pod is that of the recorded newcomer, and must not be attributed to another.
    let is_same_newcomer = next.newcomer.is_none() || next.newcomer == before.newcomer;
    let previous_pod = if is_same_newcomer { before.pod } else { None };
    Operation {
        since: before.since.or_else(|| Some(now.clone())),
        target: next.target.or(before.target),
        pod: next.pod.or(previous_pod),
        newcomer: next.newcomer.or(before.newcomer),
        kind: next.kind,
        step: next.step,
        waiting_for: next.waiting_for,
    }
}

/// Returns the operation as far as it follows from the decision alone.
fn part_of(service: &Service, decision: &Decision, bootstrapped: bool) -> Option<Operation> {
    let targeted = |kind, target, waiting_for| {
        Some(Operation { kind, target, newcomer: None, pod: None, step: None, since: None, waiting_for })
    };
    let untargeted = |kind, waiting_for| targeted(kind, None, waiting_for);
    match decision {
        Decision::Act(Action::HandOver { leader: ordinal, plan: None, .. } | Action::ReplacePod { ordinal, .. })
            if bootstrapped =>
        {
            let target = Some(service.pod_name(*ordinal));
            targeted(OperationKind::Roll, target, None)
        }
        Decision::Act(
            Action::HandOver { plan: Some(plan), .. } | Action::ChangeMembers { plan, .. } | Action::Join { plan, .. },
        ) => Some(member_change(service, plan, None)),
        Decision::Wait(Wait::Members(plan, blocker, pods)) => {
            Some(member_change(service, plan, Some(blocker.describe(service, pods))))
        }
        Decision::Act(Action::ReplaceVolume { ordinal, .. }) if bootstrapped => {
            targeted(OperationKind::ReplaceMember, Some(service.pod_name(*ordinal)), None)
        }
        Decision::Act(Action::DeleteClaims { .. }) => untargeted(OperationKind::ScaleDown, None),
        Decision::Act(Action::GrowVolumes { .. }) => untargeted(OperationKind::GrowVolumes, None),
        Decision::Act(Action::RecordGenesis { .. } | Action::SendGenesis { .. } | Action::MarkVolumes { .. }) => {
            untargeted(OperationKind::Bootstrap, None)
        }
        Decision::Act(_) if !bootstrapped => untargeted(OperationKind::Bootstrap, None),
        Decision::Act(_) => None,
        Decision::Wait(wait) => {
            let operation_kind = match wait {
                Wait::Stopping(_) | Wait::Stopped | Wait::Left => return None,
                _ if !bootstrapped => OperationKind::Bootstrap,
                Wait::Rolling(_)
                | Wait::Stabilizing(_)
                | Wait::Trial(_)
                | Wait::NoLeader
                | Wait::Unsettled
                | Wait::NoSpareVoter(..)
                | Wait::Links(_)
                | Wait::EvictionBlocked(_)
                | Wait::ReplacementRejected(..)
                | Wait::Turn(_)
                | Wait::RolloutLimit => OperationKind::Roll,
                Wait::Members(plan, ..) => kind(plan),
                Wait::Sites(_) if service.is_leaving() => OperationKind::ScaleDown,
                // This wait does not tell which change it holds up, so the one in the status continues.
                Wait::Sites(_) => match &service.status.operation {
                    Some(before) if changes_members(before) => before.kind,
                    Some(_) | None => OperationKind::ScaleUp,
                },
                Wait::NewPods(..) => OperationKind::ScaleUp,
                Wait::SurplusPods(_) | Wait::SurplusClaims(_) => OperationKind::ScaleDown,
                Wait::Growing(_) => OperationKind::GrowVolumes,
                Wait::FormerObject { .. } | Wait::Kubernetes | Wait::Starting(_) | Wait::Store | Wait::NotReady(_) => {
                    OperationKind::Recover
                }
            };
            untargeted(operation_kind, Some(wait.describe(service)))
        }
        Decision::Refuse(_) | Decision::Converged => None,
    }
}

fn kind(plan: &MemberChange) -> OperationKind {
    match plan.purpose {
        Purpose::Replace => OperationKind::ReplaceMember,
        Purpose::ScaleUp => OperationKind::ScaleUp,
        Purpose::ScaleDown => OperationKind::ScaleDown,
    }
}

/// Formats a member for the `target` field.
fn member_name((slot, id): (Slot, ReplicaId)) -> String {
    format!("{slot} {id}")
}

fn member_change(service: &Service, plan: &MemberChange, waiting_for: Option<String>) -> Operation {
    let MemberChange { purpose: _, step, target, newcomer, voters: _ } = plan;
    Operation {
        since: None,
        kind: kind(plan),
        target: target.map(member_name),
        newcomer: newcomer.map(|(id, _)| id.to_string()),
        pod: newcomer.and_then(|(_, ordinal)| ordinal).map(|ordinal| service.pod_name(ordinal)),
        step: Some(match step {
            ChangeStep::AddStandby => OperationStep::AddStandby,
            ChangeStep::Join => OperationStep::Join,
            ChangeStep::CatchUp => OperationStep::CatchUp,
            ChangeStep::Promote => OperationStep::Promote,
            ChangeStep::HandOver => OperationStep::HandOver,
            ChangeStep::Remove => OperationStep::Remove,
        }),
        waiting_for,
    }
}
