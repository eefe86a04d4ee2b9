//! Computes `minAvailable` for the service's PodDisruptionBudget.

use lockstep_types::{Configuration, FaultModel, Genesis};

use super::ownership::is_inherited;
use super::placement::blocker;
use super::{rollout, sites};
use crate::model::observed::Observed;
use crate::model::observed::links::tolerated_among;
use crate::model::validate::Service;

/// Returns the number of ready pods that evictions must leave.
///
/// This is a quorum of the voters, plus one if a standby may be promoted before the next reconcile. Until a promotion
/// has settled, a quorum of the previous voters is needed as well, and the promoted replica does not count toward it.
///
/// The value rises at once. It falls only when a leader with a ready quorum reports a settled membership, because until
/// then the previous voters may be needed, and the replicas that respond may be out of date.
///
/// The ready voters of other sites count toward that quorum, so the budget closes while one of them is down.
///
/// Missing links raise the value until every eviction leaves a connected quorum.
///
/// A copy of a replica's pod has all its labels, so no selector excludes it. Each such pod raises the value by one.
pub fn min_available(service: &Service, observed: &Observed) -> usize {
    let copies = observed.lookalikes.values().filter(|is_counted| **is_counted).count();
    let with_copies = |replicas: usize| if replicas == 0 { 0 } else { replicas + copies };

    let Some(genesis) = &service.recorded else {
        let for_spec = with_copies(least(service.fault_model, service.replicas));
        // An inherited StatefulSet may run more voters than the spec asks for.
        return match observed.budget {
            Some(current) if is_inherited(service, observed) => for_spec.max(current),
            Some(_) | None => for_spec,
        };
    };

    let configuration = observed.members(genesis).configuration;
    let at_all_sites = if observed.members_are_known(genesis) || service.status.members.is_empty() {
        needed(genesis, configuration.voters().len(), may_promote(service, observed, &configuration))
    } else {
        // No replica reports a membership now, so use the last one in the status.
        let standbys = service.status.members.iter().filter(|member| member.standby).count();
        let voters = service.status.members.len() - standbys;
        needed(genesis, voters, standbys > 0)
    };
    let ready_elsewhere = observed.ready(genesis) - observed.ready_here(genesis);
    let for_quorum = at_all_sites.saturating_sub(ready_elsewhere);
    let wanted = with_copies(for_quorum.max(needed_for_links(service, genesis, observed)));

    match observed.budget {
        Some(current) if blocker(genesis, observed).is_some() => wanted.max(current),
        Some(_) | None => wanted,
    }
}

/// Returns a quorum of `voters`. A single voter gets 0: it tolerates no failure anyway, and must not block a node drain
/// forever.
pub fn least(fault_model: FaultModel, voters: usize) -> usize {
    if voters > 1 { fault_model.quorum(voters) } else { 0 }
}

/// Returns the number of replicas that must stay ready at all sites together.
fn needed(genesis: &Genesis, voters: usize, may_promote: bool) -> usize {
    if may_promote { genesis.fault_model.quorum(voters) + 1 } else { least(genesis.fault_model, voters) }
}

/// Returns the number of local voters that must stay ready, whichever the others are, for a connected quorum to remain.
/// Returns 0 if links are no reason to keep any.
fn needed_for_links(service: &Service, genesis: &Genesis, observed: &Observed) -> usize {
    let missing = &observed.missing_links;
    if missing.lasting.is_empty() {
        return 0;
    }
    let ready = observed.ready_ids(genesis);
    let quorum = observed.members(genesis).configuration.quorum();
    if ready.len() <= quorum {
        return 0;
    }
    // A budget cannot single out pods, so a faulty replica that denies its links would keep itself from being evicted.
    if observed.byzantine.is_some() && missing.is_prolonged {
        return 0;
    }
    // The rollout evicts too, and may be what repairs the links. It chooses a voter that can be spared.
    if rollout::has_spare_voter(service, genesis, observed) {
        return 0;
    }

    let mut local = ready.clone();
    local.retain(|id| observed.pod_of(*id).is_some());
    local.len() - tolerated_among(&local, &ready, quorum, &missing.lasting)
}

/// Returns true if a standby may be promoted before the next reconcile, because it has caught up or does not respond. A
/// single voter promotes no standby until it has two. A Byzantine standby could change its report in every reconcile,
/// and with it the budget, so it always counts. Sites may keep their standbys for long, until their sum is valid.
fn may_promote(service: &Service, observed: &Observed, configuration: &Configuration) -> bool {
    if service.site.as_ref().is_some_and(|site| sites::target(service, site, observed).is_err()) {
        return false;
    }
    let standbys = configuration.standbys();
    let awaits_second_standby = configuration.voters().len() == 1 && service.replicas > 1 && standbys.len() < 2;
    if awaits_second_standby {
        return false;
    }

    standbys.values().any(|id| match observed.place_of(*id) {
        Some(place) => {
            let is_behind = observed.replica_at(place).is_some_and(|standby| !standby.caught_up);
            observed.byzantine.is_some() || !is_behind
        }
        // The site of a silent standby may be permanently lost, so only one of our own counts.
        None => observed.manages(service, *id),
    })
}
