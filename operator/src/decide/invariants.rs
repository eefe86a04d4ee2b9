//! Checks an action against the invariants in the headers of [`decide`](super) and its modules.
//!
//! Each assertion holds for any resource, any cluster and any report of a replica, so only a bug in the decision can
//! violate it. They are debug assertions: the tests and the model checker run them, but a live operator must not
//! abandon all of its services because of one. Invariants that span several decisions are left to the model checker.

use lockstep_types::{Change, Genesis};

use super::decision::{Action, Removal};
use super::hold::Hold;
use super::{liveness, placement, sites};
use crate::model::canary;
use crate::model::history::History;
use crate::model::object::Ownership;
use crate::model::observed::Observed;
use crate::model::site::Place;
use crate::model::validate::Service;

/// Asserts that [`decide`](super::decide) may choose `action` for these inputs.
pub fn check(service: &Service, observed: &Observed, history: &History, hold: Option<&Hold>, action: &Action) {
    if action.is_rollout_step() {
        debug_assert!(!hold.is_some_and(|hold| hold.prevents_restarts), "a rollout ignores a hold: {action:?}");
    }
    let changes_members = matches!(action, Action::ChangeMembers { .. } | Action::Join { .. });
    if changes_members || action.is_rollout_step() {
        debug_assert!(sites::disagreement(service, observed).is_none(), "the sites disagree: {action:?}");
    }
    let deletes_data = matches!(action, Action::ReplaceVolume { .. } | Action::DeleteClaims { .. });
    if changes_members || deletes_data {
        debug_assert!(!service.is_stopped(), "a stopped service must keep its members and data: {action:?}");
    }

    match action {
        Action::Adopt(keys) => {
            for key in keys {
                let ownership = Ownership::of(service, observed.objects[key].metadata());
                debug_assert_eq!(ownership, Ownership::Orphan, "{key} is adopted, but is not an orphan");
            }
        }
        Action::RecordGenesis { adopted, .. } => {
            debug_assert!(service.recorded.is_none(), "a second genesis is recorded");
            debug_assert!(
                observed.deleting_claims().is_empty(),
                "a genesis is recorded while a claim is being deleted"
            );
            if !adopted && let Some(site) = &service.site {
                let follows_another = site.sites.first().is_some_and(|first| first.name != site.name);
                debug_assert!(!follows_another, "a site other than the first founds the service");
                debug_assert!(!service.is_byzantine_site(), "a site founds a Byzantine service");
            }
        }
        Action::SendGenesis { genesis, .. } | Action::Join { genesis, .. } => {
            debug_assert_eq!(
                Some(genesis),
                service.recorded.as_ref(),
                "a genesis is sent that is not the recorded one"
            );
        }
        Action::HandOver { .. } => {
            debug_assert!(observed.byzantine.is_none(), "a step needs the cooperation of a Byzantine leader");
        }
        Action::ReplacePod { ordinal, .. } => check_pod_removal(service, observed, history, *ordinal),
        _ => {}
    }

    match &service.recorded {
        Some(genesis) => check_voters(service, genesis, observed, action),
        None => debug_assert!(!changes_members && !action.is_rollout_step(), "there is no genesis yet: {action:?}"),
    }
}

/// Checks what holds for the eviction or deletion of any pod whose claim is meant to stay.
fn check_pod_removal(service: &Service, observed: &Observed, history: &History, ordinal: usize) {
    debug_assert!(!observed.deleting_claims().contains(&ordinal), "removing pod {ordinal} would destroy its volume");

    let responds = observed.pods[&ordinal].replica.is_some();
    let is_straggler = service.recorded.as_ref().and_then(|genesis| observed.straggler(genesis)) == Some(ordinal);
    debug_assert!(
        responds || is_straggler || liveness::is_down(service, observed, history, ordinal),
        "pod {ordinal} is removed before it is confirmed down"
    );
}

/// Checks that the voters of a bootstrapped service can afford `action`.
fn check_voters(service: &Service, genesis: &Genesis, observed: &Observed, action: &Action) {
    if let Action::ReplacePod { ordinal, .. } = action {
        debug_assert!(!canary::is_held_back(service, observed, *ordinal), "held pod {ordinal} is replaced");
    }
    match action {
        Action::ReplacePod { ordinal, by: Removal::Deletion, .. } => {
            debug_assert!(!observed.is_ready(*ordinal, genesis), "ready voter {ordinal} is deleted, and not evicted");
        }
        Action::ReplacePod { ordinal, by: Removal::Eviction, .. } => check_eviction(genesis, observed, *ordinal),
        Action::ChangeMembers { change, .. } => check_member_change(service, genesis, observed, change),
        Action::ReplaceVolume { ordinal, .. } => {
            let quorum = observed.members(genesis).configuration.quorum();
            debug_assert!(observed.ready(genesis) >= quorum, "volume {ordinal} is replaced without a ready quorum");
        }
        Action::DeleteClaims { claims } => {
            for (ordinal, _) in claims {
                let may_hold_member = placement::may_run_a_member(service, genesis, observed, *ordinal);
                debug_assert!(!may_hold_member, "claim {ordinal} is deleted before its member is removed");
            }
        }
        _ => {}
    }
}

fn check_eviction(genesis: &Genesis, observed: &Observed, ordinal: usize) {
    debug_assert!(
        observed.all_are_ready(genesis) || observed.straggler(genesis).is_some(),
        "voter {ordinal} is restarted while another is not ready"
    );

    // A single voter has neither a quorum without it nor a successor.
    let ready = observed.ready(genesis);
    if ready == 1 {
        return;
    }
    let quorum = observed.members(genesis).configuration.quorum();
    debug_assert!(ready > quorum, "restarting voter {ordinal} leaves no quorum");
    if observed.byzantine.is_none() {
        debug_assert_ne!(
            observed.leader(genesis),
            Some(Place::Local(ordinal)),
            "the leader is restarted without a transfer"
        );
    }
}

fn check_member_change(service: &Service, genesis: &Genesis, observed: &Observed, change: &Change) {
    let members = observed.members(genesis);
    debug_assert!(members.settled, "the previous change has not settled: {change}");
    debug_assert!(observed.ready(genesis) >= members.configuration.quorum(), "no quorum is ready: {change}");

    if let Change::Promote { slot } | Change::Remove { slot } = change {
        let is_ours = members.configuration.member(*slot).is_some_and(|id| observed.manages(service, id));
        debug_assert!(is_ours, "this operator does not manage the member: {change}");
    }
}
