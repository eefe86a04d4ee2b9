//! The rules by which the operators of several sites run one service.
//!
//! No operator can read another's Kubernetes objects, and none is in charge, because its cluster may be the one that is
//! lost. Each gives its own replicas a [`statement`], and reads those of the others with the replicas' status. It then
//! runs the usual decision for its own members, and counts quorums over all sites. The log serializes concurrent
//! membership changes, because each names its epoch.
//!
//! Founding, joining and restarting must exclude a step at another site. They follow one pattern: an operator first
//! states its side, then observes that its replicas show it, and only then reads the other sites. Of two operators that
//! do so, at least one sees the other, whatever their clocks and the ages of their specs.
//!
//! For example, sites a and b both want to restart a voter, and a is listed first:
//!
//! ```text
//! a states `restarting`               b states `restarting`
//! a sees that b is restarting: waits  b sees that a is restarting: waits, and withdraws because a comes first
//! a sees its own statement on its replicas, and that b has withdrawn: restarts its voter
//! a states `restarting` until all its voters are updated and have stayed ready, and then b takes its turn
//! ```
//!
//! Each function named `before_*` guards one step. It returns the wait, or `None` if the step may proceed.
//!
//! # Invariants
//!
//! - An operator promotes and removes only members that it [manages](Observed::manages). It does so, or founds the
//!   service, only once another site has reached its pods at its addresses. A copy of a site's manifest in a further
//!   cluster thus changes nothing.
//! - Only the first site founds the service, and only while every pod of every other site responds as empty and states
//!   the same list. Every other resource takes the genesis from a replica.
//! - While a site that responds has another list or another service, no member changes and no ready pod restarts.
//! - At most one site at a time restarts a ready voter, and the next waits until that voter has proved its template.
//! - Scaling moves the number of voters only towards a valid sum of what all sites ask for.
//!
//! No site founds a Byzantine service: each takes the genesis from its own spec. It takes f+1 sites to make a
//! difference count, or to say whose a member is. The service itself refuses any change that its council has not
//! approved.

use std::collections::BTreeMap;

use lockstep_api::reason::Reason;
use lockstep_client::{ListedSite, SiteStatement};
use lockstep_types::{Genesis, ReplicaId, ServiceId};

use super::decision::Decision;
use super::placement::last_known_pod;
use super::text::names;
use super::wait::Wait;
use crate::model::observed::Observed;
use crate::model::problem::{Problem, quoted};
use crate::model::site::{Place, Site, SiteKey, site_of};
use crate::model::validate::Service;

/// Returns what this site should state, or `None` for a service in one cluster.
pub fn statement(service: &Service, observed: &Observed, decision: &Decision) -> Option<SiteStatement> {
    let site = service.site.as_ref()?;

    // The status names local pods without their site, but the readers of a statement need SITE/POD for all of them.
    let mut members = BTreeMap::new();
    for member in &service.status.members {
        let Some(pod) = &member.pod else { continue };
        let qualified_pod = if site_of(pod).is_some() { pod.clone() } else { format!("{}/{pod}", site.name) };
        members.insert(member.replica_id.clone(), qualified_pod);
    }

    let service_id = match &service.recorded {
        Some(genesis) => Some(genesis.service),
        // A Byzantine site takes its service from its own spec, and never from another site's replica.
        None if service.is_byzantine_site() => None,
        // A site states the service that it is about to join before it records the genesis. See `before_joining`.
        None => observed.sites.service(),
    };
    let restarting =
        service.recorded.as_ref().is_some_and(|genesis| wants_turn(service, site, genesis, observed, decision));

    // The other sites read these two flags in `may_heal`.
    let unready = unready_voters(service, observed);
    let outdated = observed.outdated();
    let failing = unready.iter().any(|ordinal| !outdated.contains(ordinal));
    let healing = unready.iter().any(|ordinal| outdated.contains(ordinal) && observed.replica(*ordinal).is_some());

    let pods = observed.size.unwrap_or(0).max(service.replicas);
    let to_u32 = |number: usize| u32::try_from(number).expect("a site has few pods");
    Some(SiteStatement {
        name: site.name.clone(),
        sites: site.sites.clone(),
        service: service_id.map(|id| id.to_string()).unwrap_or_default(),
        voters: to_u32(service.replicas),
        pods: to_u32(pods),
        settings: site.settings.clone(),
        restarting,
        members,
        reached: observed.sites.replicas.values().map(|replica| replica.id.to_string()).collect(),
        failing,
        healing,
    })
}

/// Returns the local pods whose voters are not ready.
fn unready_voters(service: &Service, observed: &Observed) -> Vec<usize> {
    let Some(genesis) = &service.recorded else { return vec![] };
    let voters = observed.members(genesis).configuration.voters().clone();
    let pods = voters.values().filter_map(|id| last_known_pod(service, observed, *id));
    pods.filter(|ordinal| !observed.is_ready(*ordinal, genesis)).collect()
}

/// Returns true if this site may try its template on a voter that is not ready but once was. The template may be why
/// another site is silent or failing, and of several sites with such voters, the first goes first.
pub(super) fn may_heal(service: &Service, observed: &Observed) -> bool {
    let Some(site) = &service.site else { return true };
    for (other, key) in site.others() {
        let mut voters = service.status.members.iter().filter(|member| !member.standby);
        let has_voters = voters.any(|voter| voter.pod.as_deref().and_then(site_of) == Some(other.name.as_str()));
        if !has_voters {
            continue;
        }
        let is_silent = observed.sites.stated(key).next().is_none();
        if is_silent {
            return false;
        }
        for statement in observed.sites.stated(key) {
            let heals_first = statement.healing && site.is_after(&other.name);
            if statement.failing || heals_first {
                return false;
            }
        }
    }
    true
}

/// Returns the difference that keeps this site from changing members and pods.
pub fn disagreement(service: &Service, observed: &Observed) -> Option<Problem> {
    // Up to f sites may lie, so it takes one more than that. In the crash model, f is 0.
    differences(service, observed).nth(observed.liars_max())
}

/// Returns a difference for each site that has another list or another service.
pub fn differences<'a>(service: &'a Service, observed: &'a Observed) -> impl Iterator<Item = Problem> {
    let our_service = known_service(service, observed).map(|id| id.to_string());
    let others = service.site.iter().flat_map(|site| site.others().map(move |other| (site, other)));
    others.filter_map(move |(site, (other, key))| difference(site, our_service.as_deref(), observed, &other.name, key))
}

/// Returns the service that this resource has recorded or is asked to adopt, or else the first that any replica runs.
fn known_service(service: &Service, observed: &Observed) -> Option<ServiceId> {
    if let Some(genesis) = &service.recorded {
        return Some(genesis.service);
    }
    // With `spec.restore`, `spec.serviceId` may name the predecessor of the service that the other sites run.
    let adopted = service.adopt.filter(|_| service.restore.is_none());
    adopted.or_else(|| observed.everywhere().find_map(|(_, replica)| replica.service))
}

/// Returns the first difference between our `site` and the one that it lists under `name` and `key`.
fn difference(
    site: &Site,
    our_service: Option<&str>,
    observed: &Observed,
    name: &str,
    key: SiteKey,
) -> Option<Problem> {
    let statements = || observed.sites.stated(key);

    if let Some(misplaced) = statements().find(|statement| statement.name != name) {
        let message = format!("an address of site {name} leads to site {}; correct it", quoted(&misplaced.name));
        return Some(Problem { reason: Reason::SiteListsDiffer, message });
    }

    if let Some(ours) = our_service {
        let running = observed.sites.replicas_at(key).filter_map(|(_, replica)| replica.service);
        let stated = statements().map(|statement| statement.service.clone());
        let mut their_services = running.map(|id| id.to_string()).chain(stated);
        // A site without a service states an empty one.
        if let Some(theirs) = their_services.find(|theirs| !theirs.is_empty() && theirs != ours) {
            let theirs = quoted(&theirs);
            let message = format!("site {name} belongs to service {theirs}, and not to {ours}");
            return Some(Problem { reason: Reason::SiteServicesDiffer, message });
        }
    }

    if statements().any(|statement| statement.sites != site.sites) {
        let message = format!("site {name} has another spec.site.sites; apply the same list at every site");
        return Some(Problem { reason: Reason::SiteListsDiffer, message });
    }
    None
}

/// Returns each site whose spec would put other settings into the replicated state. A field that only one of two
/// releases states does not count.
pub fn other_settings(site: &Site, observed: &Observed) -> impl Iterator<Item = Problem> {
    site.others().filter_map(|(ListedSite { name, .. }, key)| {
        let mut stated = observed.sites.stated(key).flat_map(|statement| &statement.settings);
        let (field, _) = stated.find(|(field, value)| site.settings.get(*field).is_some_and(|ours| ours != *value))?;
        let message = format!("site {name} has another spec.{field}; the value in force stays until all sites agree");
        Some(Problem { reason: Reason::SiteSettingsDiffer, message })
    })
}

/// Returns the site that applies the settings and delivers messages: the first with a ready voter and an operator, and
/// preferably one that stays. While there is none, it is the primary that the status last recorded.
pub fn primary<'a>(service: &'a Service, observed: &Observed) -> Option<&'a str> {
    let site = service.site.as_ref()?;
    let genesis = service.recorded.as_ref()?;

    let mut first_leaving = None;
    for (listed, key) in site.all() {
        let has_ready_voter = observed.ready_places(genesis).any(|place| place.site() == key);
        if !has_ready_voter {
            continue;
        }
        match wanted(service, observed, key) {
            // The site's replicas show no statement of an operator, or conflicting ones.
            None => {}
            Some(0) => first_leaving = first_leaving.or(Some(listed.name.as_str())),
            Some(_) => return Some(&listed.name),
        }
    }
    if first_leaving.is_some() {
        return first_leaving;
    }

    let previous_primary = service.status.sites.iter().find(|status| status.primary)?;
    Some(&previous_primary.name)
}

/// Returns the reason why this operator must not change the code, the quota or the destinations now.
///
/// It needs the consent of a quorum of the voters. Two operators that cannot reach each other therefore never undo each
/// other's changes, which would repeat migrations.
pub fn settings_obstacle(service: &Service, observed: &Observed) -> Option<String> {
    let site = service.site.as_ref()?;
    if let Some(problem) = disagreement(service, observed) {
        return Some(problem.message);
    }
    // As in `disagreement`, it takes f+1 sites to make a difference count.
    if let Some(problem) = other_settings(site, observed).nth(observed.liars_max()) {
        return Some(problem.message);
    }

    // A voter consents if it is ours, or if it shows a statement, whose settings were compared above.
    let consents = |place: &Place| place.site() == SiteKey::Local || observed.sites.stated_at(*place).is_some();
    let has_consent = service.recorded.as_ref().is_some_and(|genesis| {
        let consenting = observed.ready_places(genesis).filter(consents).count();
        consenting >= observed.members(genesis).configuration.quorum()
    });
    match primary(service, observed) {
        Some(name) if name != site.name => Some(format!("site {name} applies it")),
        Some(_) if has_consent => None,
        Some(_) | None => Some("too few sites have confirmed it".to_owned()),
    }
}

/// Returns the reason why a resource that knows of no service must not found one.
pub(super) fn before_founding(service: &Service, observed: &Observed) -> Option<Wait> {
    let site = service.site.as_ref()?;
    let founder = &site.sites.first()?.name;
    if *founder != site.name || service.replicas == 0 {
        return Some(Wait::Sites(format!("waiting for a replica that has the service, which site {founder} founds")));
    }

    // Two sites whose lists differ may each take itself for the founder. Each shows its list before it reads the
    // other's, so at least one of them finds the disagreement.
    if !is_announced(observed, |statement| statement.sites == site.sites) {
        return Some(Wait::Sites("waiting until the local replicas show the list of sites".to_owned()));
    }

    if let Some(wait) = until_others_are_empty(service, observed) {
        return Some(wait);
    }

    let is_only_site = site.sites.len() == 1;
    if is_only_site {
        return None;
    }
    wait_until_reached(service, observed, None)
}

/// Returns a wait unless every other site has shown that it has no service and no data.
pub(super) fn until_others_are_empty(service: &Service, observed: &Observed) -> Option<Wait> {
    let site = service.site.as_ref()?;
    for (ListedSite { name, addresses }, key) in site.others() {
        let statements: Vec<_> = observed.sites.stated(key).collect();
        if statements.iter().any(|statement| !statement.service.is_empty()) {
            return Some(Wait::Sites(format!("site {name} belongs to a service; waiting for one of its replicas")));
        }

        // A pod that does not respond may hold the data of a service, and only a statement tells how many pods exist.
        let responding = observed.sites.replicas_at(key).count();
        let all_have_statements = !statements.is_empty() && statements.len() == responding;
        let all_pods_respond = statements.iter().all(|statement| statement.pods as usize <= responding);
        if !all_have_statements || !all_pods_respond {
            let at = addresses.join(", ");
            let why = "so that no second service is founded";
            return Some(Wait::Sites(format!("waiting until site {name} shows at {at} that it has no data, {why}")));
        }
    }
    None
}

/// Returns the reason why a resource must not take the genesis from another site's replica yet. That replica may be the
/// only one, and its site may be rebuilt at once. It must then learn of the service from this site's statement.
pub(super) fn before_joining(observed: &Observed, id: ServiceId) -> Option<Wait> {
    if is_announced(observed, |statement| statement.service == id.to_string()) {
        return None;
    }
    Some(Wait::Sites("waiting until the local replicas show the service that this site joins".to_owned()))
}

/// Returns the other sites that have voters. A voter's site is known while it responds.
fn voting_sites<'a>(
    site: &'a Site,
    genesis: &Genesis,
    observed: &'a Observed,
) -> impl Iterator<Item = (&'a ListedSite, SiteKey)> {
    let configuration = observed.members(genesis).configuration;
    let voter_places: Vec<Place> = configuration.voters().values().filter_map(|id| observed.place_of(*id)).collect();
    site.others().filter(move |(_, key)| voter_places.iter().any(|place| place.site() == *key))
}

/// Returns true if this site asks for the turn to restart a voter, or holds it.
///
/// A site that only asks gives way to those before it in the list. It holds the turn until all its voters are back.
fn wants_turn(service: &Service, site: &Site, genesis: &Genesis, observed: &Observed, decision: &Decision) -> bool {
    let (own_voters, _) = observed.own_members(service, genesis);
    let stable_voters =
        observed.pods.iter().filter(|(ordinal, pod)| pod.stable && observed.is_ready(**ordinal, genesis)).count();
    let holds_turn = stable_voters < own_voters;
    if holds_turn {
        return true;
    }

    let asks_for_turn = match decision {
        Decision::Act(action) => action.is_rollout_step(),
        Decision::Wait(wait) => matches!(wait, Wait::Turn(_)),
        Decision::Refuse(_) | Decision::Converged => false,
    };
    let earlier_site_wants_turn = voting_sites(site, genesis, observed)
        .filter(|(other, _)| site.is_after(&other.name))
        .any(|(_, key)| observed.sites.stated(key).any(|statement| statement.restarting));
    asks_for_turn && !earlier_site_wants_turn
}

/// Returns the reason why this site must not restart a ready voter now, although the service can spare one.
pub(super) fn before_restart(service: &Service, genesis: &Genesis, observed: &Observed) -> Option<Wait> {
    let site = service.site.as_ref()?;
    let others: Vec<_> = voting_sites(site, genesis, observed).collect();
    if others.is_empty() {
        return None;
    }

    for (ListedSite { name, .. }, key) in others {
        for (pod, _) in observed.sites.replicas_at(key) {
            // A replica without a statement does not rule out that its operator is restarting a voter.
            let shown = observed.sites.stated_at(Place::Remote(*pod));
            let is_idle = shown.is_some_and(|statement| !statement.restarting);
            if !is_idle {
                return Some(Wait::Turn(format!("the operator of site {name} has finished its restarts")));
            }
        }
    }

    // The local statements were read before the remote ones. If they already ask for the turn, a site that asks later
    // is certain to see them.
    if !is_announced(observed, |statement| statement.restarting) {
        return Some(Wait::Turn("the other sites know of this restart".to_owned()));
    }
    None
}

/// Returns the wait for the voters of other sites that are not ready.
pub(super) fn absent_voters(service: &Service, genesis: &Genesis, observed: &Observed) -> Option<Wait> {
    let configuration = observed.members(genesis).configuration;
    let mut absent = Vec::new();
    for (slot, id) in configuration.voters() {
        let is_ready = observed.place_of(*id).is_some_and(|place| observed.is_ready_at(place, genesis));
        if !is_ready && !observed.manages(service, *id) {
            absent.push(observed.last_pod_name(service, *id).unwrap_or(slot.to_string()));
        }
    }

    let absent = names(absent.into_iter());
    if absent.is_empty() {
        return None;
    }
    Some(Wait::Turn(format!("{absent} is ready")))
}

/// Returns the reason why this site must not change its members: no other site has reached the replica `newcomer`, or
/// else any of this site's replicas.
pub(super) fn before_changing_members(
    service: &Service,
    genesis: &Genesis,
    observed: &Observed,
    newcomer: Option<ReplicaId>,
) -> Option<Wait> {
    let all_voters = observed.members(genesis).configuration.voters().len();
    let (own_voters, _) = observed.own_members(service, genesis);
    // A site that has all the votes does not depend on another site to confirm its addresses.
    if own_voters >= all_voters {
        return None;
    }
    wait_until_reached(service, observed, newcomer)
}

/// Returns a wait until another site states that it has reached `newcomer`, or any local replica if that is `None`.
/// This shows that the listed addresses lead to this cluster, and not to another one with the same manifest.
fn wait_until_reached(service: &Service, observed: &Observed, newcomer: Option<ReplicaId>) -> Option<Wait> {
    let site = service.site.as_ref()?;
    let candidates: Vec<_> = match newcomer {
        Some(id) => observed.replicas().filter(|(_, replica)| replica.id == id).collect(),
        None => observed.replicas().collect(),
    };
    for (_, replica) in &candidates {
        let id = replica.id.to_string();
        if observed.sites.stated_elsewhere().any(|statement| statement.reached.contains(&id)) {
            return None;
        }
    }

    // Any candidate would end the wait. The message names the first.
    let ordinal = candidates.first().map_or(0, |(ordinal, _)| *ordinal);
    let pod = service.pod_name(ordinal);
    let address = site.own_addresses().get(ordinal).map_or("its address", String::as_str);
    Some(Wait::Sites(format!("waiting until the operator of another site reaches {pod} at {address}")))
}

/// Returns the number of voters that the site with this key asks for, if that is known.
pub fn wanted(service: &Service, observed: &Observed, key: SiteKey) -> Option<usize> {
    if key == SiteKey::Local {
        return Some(service.replicas);
    }

    let mut stated = observed.sites.stated(key).map(|statement| statement.voters as usize);
    if let Some(first) = stated.next() {
        // The replicas of a site differ while its operator is updating their statements.
        let all_agree = stated.all(|other| other == first);
        return all_agree.then_some(first);
    }

    // A site that has left has no replica through which it could say so.
    let site = service.site.as_ref()?;
    let (listed, _) = site.all().find(|(_, listed_key)| *listed_key == key)?;
    let was_leaving = service.status.sites.iter().any(|status| status.name == listed.name && status.leaving);
    was_leaving.then_some(0)
}

/// Returns the number of voters that all sites ask for together, or the reason why they must not scale.
pub(super) fn target(service: &Service, site: &Site, observed: &Observed) -> Result<usize, Wait> {
    let mut sum = 0;
    for (ListedSite { name, .. }, key) in site.all() {
        let Some(voters) = wanted(service, observed, key) else {
            let message = format!("scaling waits until site {name} responds, or is removed from spec.site.sites");
            return Err(Wait::Sites(message));
        };
        sum += voters;
    }

    if service.fault_model.sizes().contains(&sum) {
        return Ok(sum);
    }
    let sizes = if service.is_byzantine_site() { "4, 7 or 10" } else { "1, 3, 5 or 7" };
    Err(Wait::Sites(format!(
        "the sites ask for {sum} voters together, so the present ones stay; make the sum {sizes}, or set \
         spec.site.leaving at the site that hands over its votes"
    )))
}

/// Returns the reason why a standby must not be promoted for the sake of scaling.
pub(super) fn before_growing(service: &Service, genesis: &Genesis, observed: &Observed) -> Option<Wait> {
    let site = service.site.as_ref()?;
    let target = match target(service, site, observed) {
        Ok(target) => target,
        Err(wait) => return Some(wait),
    };
    let configuration = observed.members(genesis).configuration;
    let voters = configuration.voters().len();

    // Two voters need both of them for a quorum, so the service passes that size quickly.
    if voters == 1 && target > 1 {
        let has_caught_up =
            |id: ReplicaId| observed.everywhere().any(|(_, replica)| replica.id == id && replica.caught_up);
        let caught_up_standbys = configuration.standbys().values().filter(|id| has_caught_up(**id)).count();
        if caught_up_standbys < 2 {
            return Some(Wait::Sites("waiting until a second new replica has caught up".to_owned()));
        }
    }

    // A vote moves between sites by a promotion and then a removal, so a promotion may exceed the target by one.
    if voters > target {
        return Some(Wait::Sites("waiting until another site has removed a voter".to_owned()));
    }
    None
}

/// Returns the reason why a surplus voter must not be removed. One that has long been down needs no successor.
pub(super) fn before_shrinking(
    service: &Service,
    genesis: &Genesis,
    observed: &Observed,
    is_down: bool,
) -> Option<Wait> {
    let site = service.site.as_ref()?;
    let target = match target(service, site, observed) {
        Ok(target) => target,
        Err(wait) => return Some(wait),
    };
    let voters = observed.members(genesis).configuration.voters().len();
    if voters <= target && !is_down {
        return Some(Wait::Sites("waiting until another site has promoted the successor of a voter".to_owned()));
    }
    None
}

/// Returns true if the pod at this place is not being scaled away.
pub(super) fn stays(service: &Service, observed: &Observed, place: Place) -> bool {
    wanted(service, observed, place.site()).is_some_and(|voters| place.ordinal_at_site() < voters)
}

/// Returns true if nothing is left of a site that is leaving. The status decides, because no replica may respond.
pub(super) fn has_left(service: &Service, observed: &Observed) -> bool {
    if !service.is_leaving() || service.recorded.is_none() {
        return false;
    }
    let has_pods = !observed.pods.is_empty();
    let has_data = observed.claims.values().any(|claim| claim.service.is_some());
    let mut member_pods = service.status.members.iter().filter_map(|member| member.pod.as_deref());
    let has_members = member_pods.any(|pod| site_of(pod).is_none());
    !has_pods && !has_data && !has_members
}

/// Returns true if every local replica shows a statement with this property. One of an earlier release shows none,
/// which makes the other sites wait.
fn is_announced(observed: &Observed, holds: impl Fn(&SiteStatement) -> bool) -> bool {
    observed.sites.local_statements().all(|(_, statement)| holds(statement))
}
