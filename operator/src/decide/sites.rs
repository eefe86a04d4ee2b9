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

use std::cmp::Ordering;
use std::ops::Range;

use lockstep_api::reason::Reason;
use lockstep_client::{ListedSite, SiteStatement};
use lockstep_types::{Genesis, ReplicaId, ServiceId};

use super::decision::Decision;
use super::placement::last_known_pod;
use super::text::names;
use super::wait::Wait;
use crate::model::observed::Observed;
use crate::model::problem::{Problem, quoted};
use crate::model::site::{REMOTE, Site, site_of};
use crate::model::validate::Service;

/// Returns what this site should state, or `None` for a service in one cluster.
pub fn statement(service: &Service, observed: &Observed, decision: &Decision) -> Option<SiteStatement> {
    let site = service.site.as_ref()?;
    let members = service.status.members.iter().filter_map(|member| {
        let pod = member.pod.as_ref()?;
        let pod = if site_of(pod).is_some() { pod.clone() } else { format!("{}/{pod}", site.name) };
        Some((member.replica_id.clone(), pod))
    });
    let (unready, outdated) = (unready_voters(service, observed), observed.outdated());
    let seen = observed.sites.service().filter(|_| !service.is_sovereign());
    let joined = service.recorded.as_ref().map(|genesis| genesis.service).or(seen);
    let count = |number: usize| u32::try_from(number).expect("a site has few pods");
    Some(SiteStatement {
        name: site.name.clone(),
        sites: site.sites.clone(),
        service: joined.map(|id| id.to_string()).unwrap_or_default(),
        voters: count(service.replicas),
        pods: count(observed.size.unwrap_or(0).max(service.replicas)),
        settings: site.settings.clone(),
        restarting: service
            .recorded
            .as_ref()
            .is_some_and(|genesis| wants_turn(service, site, genesis, observed, decision)),
        members: members.collect(),
        reached: observed.sites.replicas.values().map(|replica| replica.id.to_string()).collect(),
        failing: unready.iter().any(|ordinal| !outdated.contains(ordinal)),
        healing: unready.iter().any(|ordinal| outdated.contains(ordinal) && observed.replica(*ordinal).is_some()),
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
    let has_voters = |name: &str| {
        service.status.members.iter().any(|it| !it.standby && it.pod.as_deref().and_then(site_of) == Some(name))
    };
    site.others().filter(|(other, _)| has_voters(&other.name)).all(|(other, places)| {
        let mut stated = observed.sites.stated(places).peekable();
        stated.peek().is_some() && stated.all(|it| !(it.failing || (it.healing && site.is_after(&other.name))))
    })
}

/// Returns the difference that keeps this site from changing members and pods.
pub fn disagreement(service: &Service, observed: &Observed) -> Option<Problem> {
    differences(service, observed).nth(observed.liars_max())
}

/// Returns a difference for each site that has another list or another service.
pub fn differences<'a>(service: &'a Service, observed: &'a Observed) -> impl Iterator<Item = Problem> {
    let ours = service.recorded.as_ref().map(|genesis| genesis.service).or(service.adopt);
    let ours = ours.or_else(|| observed.everywhere().find_map(|(_, replica)| replica.service)).map(|id| id.to_string());
    let others = service.site.iter().flat_map(|site| site.others().map(move |other| (site, other)));
    others.filter_map(move |(site, (ListedSite { name, .. }, places))| {
        let problem = |reason, message| Some(Problem { reason, message });
        let stated = || observed.sites.stated(places.clone());
        let running = observed.sites.replicas.range(places.clone()).filter_map(|(_, replica)| replica.service);
        let mut services = running.map(|id| id.to_string()).chain(stated().map(|it| it.service.clone()));
        if let Some(found) = stated().find(|it| it.name != *name) {
            let message = format!("an address of site {name} leads to site {}; correct it", quoted(&found.name));
            problem(Reason::SiteListsDiffer, message)
        } else if let Some((ours, theirs)) = ours.as_ref().and_then(|ours| {
            services.find(|theirs| !theirs.is_empty() && theirs != ours).map(|theirs| (ours, quoted(&theirs)))
        }) {
            problem(Reason::SiteServicesDiffer, format!("site {name} belongs to service {theirs}, and not to {ours}"))
        } else if stated().any(|it| it.sites != site.sites) {
            let message = format!("site {name} has another spec.site.sites; apply the same list at every site");
            problem(Reason::SiteListsDiffer, message)
        } else {
            None
        }
    })
}

/// Returns each site whose spec would put other settings into the replicated state. A field that only one of two
/// releases states does not count.
pub fn other_settings(site: &Site, observed: &Observed) -> impl Iterator<Item = Problem> {
    site.others().filter_map(|(ListedSite { name, .. }, places)| {
        let mut stated = observed.sites.stated(places).flat_map(|statement| &statement.settings);
        let (field, _) = stated.find(|(field, value)| site.settings.get(*field).is_some_and(|ours| ours != *value))?;
        let message = format!("site {name} has another spec.{field}; the value in force stays until all sites agree");
        Some(Problem { reason: Reason::SiteSettingsDiffer, message })
    })
}

/// Returns the site that applies the settings and delivers messages: the first with a ready voter and an operator, and
/// preferably one that stays. While there is none, it is the last one.
pub fn primary<'a>(service: &'a Service, observed: &Observed) -> Option<&'a str> {
    let (site, genesis) = (service.site.as_ref()?, service.recorded.as_ref()?);
    let fit = site.all().filter(|(_, places)| observed.ready_places(genesis).any(|place| places.contains(&place)));
    let leaves = |(listed, places): (&'a ListedSite, _)| Some((wanted(service, observed, places)? == 0, &*listed.name));
    let last = || service.status.sites.iter().find(|status| status.primary).map(|status| &*status.name);
    fit.filter_map(leaves).min_by_key(|(is_leaving, _)| *is_leaving).map(|(_, name)| name).or_else(last)
}

/// Returns the reason why this operator must not change the code, the quota or the destinations now.
///
/// It needs the consent of a quorum of the voters. Two operators that cannot reach each other therefore never undo each
/// other's changes, which would repeat migrations.
pub fn settings_obstacle(service: &Service, observed: &Observed) -> Option<String> {
    let site = service.site.as_ref()?;
    if let Some(problem) =
        disagreement(service, observed).or_else(|| other_settings(site, observed).nth(observed.liars_max()))
    {
        return Some(problem.message);
    }
    let has_consent = service.recorded.as_ref().is_some_and(|genesis| {
        let consents = |place: &usize| *place < REMOTE || observed.sites.stated(*place..place + 1).next().is_some();
        observed.ready_places(genesis).filter(consents).count() >= observed.members(genesis).configuration.quorum()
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
    let wait = |message: String| Some(Wait::Sites(message));
    let founder = &site.sites.first()?.name;
    if *founder != site.name || service.replicas == 0 {
        return wait(format!("waiting for a replica that has the service, which site {founder} founds"));
    }
    if !is_announced(observed, |statement| statement.sites == site.sites) {
        return wait("waiting until the local replicas show the list of sites".to_owned());
    }
    site.others()
        .find_map(|(ListedSite { name, addresses }, places)| {
            let stated: Vec<_> = observed.sites.stated(places.clone()).collect();
            let responding = observed.sites.replicas.range(places).count();
            if stated.iter().any(|statement| !statement.service.is_empty()) {
                return wait(format!("site {name} belongs to a service; waiting for one of its replicas"));
            }
            let is_empty = stated.len() == responding && stated.iter().all(|it| it.pods as usize <= responding);
            let at = addresses.join(", ");
            let why = "so that no second service is founded";
            wait(format!("waiting until site {name} shows at {at} that it has no data, {why}"))
                .filter(|_| stated.is_empty() || !is_empty)
        })
        .or_else(|| not_reached(service, observed, None).filter(|_| site.sites.len() > 1))
}

/// Returns the reason why a resource must not take the genesis from another site's replica yet. That replica may be the
/// only one, and its site may be rebuilt at once. It must then learn of the service from this site's statement.
pub(super) fn before_joining(observed: &Observed, id: ServiceId) -> Option<Wait> {
    let is_known = is_announced(observed, |statement| statement.service == id.to_string());
    (!is_known)
        .then(|| Wait::Sites("waiting until the local replicas show the service that this site joins".to_owned()))
}

/// Returns the other sites that have voters. A voter's site is known while it responds.
fn voting_sites<'a>(
    site: &'a Site,
    genesis: &Genesis,
    observed: &'a Observed,
) -> impl Iterator<Item = (&'a ListedSite, Range<usize>)> {
    let configuration = observed.members(genesis).configuration;
    let voters: Vec<usize> = configuration.voters().values().filter_map(|id| observed.place_of(*id)).collect();
    site.others().filter(move |(_, places)| voters.iter().any(|place| places.contains(place)))
}

/// Returns true if this site asks for the turn to restart a voter, or holds it.
///
/// A site that only asks gives way to those before it in the list. It holds the turn until all its voters are back.
fn wants_turn(service: &Service, site: &Site, genesis: &Genesis, observed: &Observed, decision: &Decision) -> bool {
    let proven = observed.pods.iter().filter(|(ordinal, pod)| pod.stable && observed.is_ready(**ordinal, genesis));
    let asks = match decision {
        Decision::Act(action) => action.is_rollout_step(),
        other => matches!(other, Decision::Wait(Wait::Turn(_))),
    };
    let gives_way = voting_sites(site, genesis, observed)
        .any(|(other, places)| site.is_after(&other.name) && observed.sites.stated(places).any(|it| it.restarting));
    proven.count() < observed.own_members(service, genesis).0 || (asks && !gives_way)
}

/// Returns the reason why this site must not restart a ready voter now, although all voters are ready.
pub(super) fn before_restart(service: &Service, genesis: &Genesis, observed: &Observed) -> Option<Wait> {
    let others: Vec<_> = voting_sites(service.site.as_ref()?, genesis, observed).collect();
    let is_idle = |place: &usize| observed.sites.stated(*place..place + 1).any(|statement| !statement.restarting);
    let busy = others.iter().find(|(_, places)| !observed.sites.replicas.range(places.clone()).all(|it| is_idle(it.0)));
    if let Some((ListedSite { name, .. }, _)) = busy {
        return Some(Wait::Turn(format!("the operator of site {name} has finished its restarts")));
    }
    let has_turn = others.is_empty() || is_announced(observed, |statement| statement.restarting);
    (!has_turn).then(|| Wait::Turn("the other sites know of this restart".to_owned()))
}

/// Returns the wait for the voters of other sites that are not ready.
pub(super) fn absent_voters(service: &Service, genesis: &Genesis, observed: &Observed) -> Option<Wait> {
    let configuration = observed.members(genesis).configuration;
    let is_ready = |id| observed.place_of(id).is_some_and(|place| observed.is_ready(place, genesis));
    let absent = configuration.voters().iter().filter(|(_, id)| !is_ready(**id) && !observed.manages(service, **id));
    let absent = names(absent.map(|(slot, id)| observed.last_pod_name(service, *id).unwrap_or(slot.to_string())));
    (!absent.is_empty()).then(|| Wait::Turn(format!("{absent} is ready")))
}

/// Returns the reason why this site must not change its members: no other site has reached the replica `newcomer`, or
/// else any of this site's replicas.
pub(super) fn unreached(
    service: &Service,
    genesis: &Genesis,
    observed: &Observed,
    newcomer: Option<ReplicaId>,
) -> Option<Wait> {
    let voters = observed.members(genesis).configuration.voters().len();
    not_reached(service, observed, newcomer).filter(|_| observed.own_members(service, genesis).0 < voters)
}

fn not_reached(service: &Service, observed: &Observed, newcomer: Option<ReplicaId>) -> Option<Wait> {
    let addresses = service.site.as_ref()?.own_addresses();
    let is_reached = |id: ReplicaId| observed.sites.stated_elsewhere().any(|it| it.reached.contains(&id.to_string()));
    let ours: Vec<_> = observed.replicas().filter(|(_, it)| newcomer.is_none_or(|id| id == it.id)).collect();
    if ours.iter().any(|(_, replica)| is_reached(replica.id)) {
        return None;
    }
    let ordinal = ours.first().map_or(0, |(ordinal, _)| *ordinal);
    let (pod, address) = (service.pod_name(ordinal), addresses.get(ordinal).map_or("its address", String::as_str));
    Some(Wait::Sites(format!("waiting until the operator of another site reaches {pod} at {address}")))
}

/// Returns the number of voters that the site with these places asks for, if that is known.
pub fn wanted(service: &Service, observed: &Observed, places: Range<usize>) -> Option<usize> {
    if places.contains(&0) {
        return Some(service.replicas);
    }
    let mut stated = observed.sites.stated(places.clone()).map(|statement| statement.voters as usize);
    let Some(first) = stated.next() else {
        // A site that has left has no replica through which it could say so.
        let (listed, _) = service.site.as_ref()?.all().find(|(_, known)| *known == places)?;
        return service.status.sites.iter().any(|it| it.name == listed.name && it.leaving).then_some(0);
    };
    stated.all(|other| other == first).then_some(first)
}

/// Returns the number of voters that all sites ask for together, or the reason why they must not scale.
pub(super) fn target(service: &Service, site: &Site, observed: &Observed) -> Result<usize, Wait> {
    let asked = site.all().map(|(ListedSite { name, .. }, places)| {
        let unknown = format!("scaling waits until site {name} responds, or is removed from spec.site.sites");
        wanted(service, observed, places).ok_or(Wait::Sites(unknown))
    });
    let sum = asked.sum::<Result<usize, Wait>>()?;
    if service.fault_model.sizes().contains(&sum) {
        return Ok(sum);
    }
    let sizes = if service.is_sovereign() { "4, 7 or 10" } else { "1, 3, 5 or 7" };
    Err(Wait::Sites(format!(
        "the sites ask for {sum} voters together, so the present ones stay; make the sum {sizes}, or set \
         spec.site.leaving at the site that hands over its votes"
    )))
}

/// Returns the reason why a standby must not be promoted for the sake of scaling.
pub(super) fn before_growing(service: &Service, genesis: &Genesis, observed: &Observed) -> Option<Wait> {
    let target = match target(service, service.site.as_ref()?, observed) {
        Ok(target) => target,
        Err(wait) => return Some(wait),
    };
    let configuration = observed.members(genesis).configuration;
    let voters = configuration.voters().len();
    let is_close = |id: &&ReplicaId| observed.everywhere().any(|(_, it)| it.id == **id && it.caught_up);
    // Two voters need both of them for a quorum, so the service passes that size quickly.
    if voters == 1 && target > 1 && configuration.standbys().values().filter(is_close).count() < 2 {
        return Some(Wait::Sites("waiting until a second new replica has caught up".to_owned()));
    }
    (voters > target).then(|| Wait::Sites("waiting until another site has removed a voter".to_owned()))
}

/// Returns the reason why a surplus voter must not be removed. One that has long been down needs no successor.
pub(super) fn before_shrinking(
    service: &Service,
    genesis: &Genesis,
    observed: &Observed,
    is_down: bool,
) -> Option<Wait> {
    let voters = observed.members(genesis).configuration.voters().len();
    match target(service, service.site.as_ref()?, observed).map(|target| voters.cmp(&target)) {
        Err(wait) => Some(wait),
        Ok(Ordering::Less | Ordering::Equal) if !is_down => {
            Some(Wait::Sites("waiting until another site has promoted the successor of a voter".to_owned()))
        }
        Ok(_) => None,
    }
}

/// Returns true if the pod at this place is not being scaled away.
pub(super) fn stays(service: &Service, observed: &Observed, place: usize) -> bool {
    let first = place - place % REMOTE;
    wanted(service, observed, first..first + REMOTE).is_some_and(|voters| place - first < voters)
}

/// Returns true if nothing is left of a site that is leaving. The status decides, because no replica may respond.
pub(super) fn has_left(service: &Service, observed: &Observed) -> bool {
    let is_local = |pod: &Option<String>| pod.as_ref().is_some_and(|pod| site_of(pod).is_none());
    service.is_leaving()
        && service.recorded.is_some()
        && observed.pods.is_empty()
        && observed.claims.values().all(|claim| claim.service.is_none())
        && !service.status.members.iter().any(|member| is_local(&member.pod))
}

/// Returns true if every local replica shows a statement with this property. One of an earlier release shows none,
/// which makes the other sites wait.
fn is_announced(observed: &Observed, holds: impl Fn(&SiteStatement) -> bool) -> bool {
    observed.sites.statements.range(..REMOTE).all(|(_, statement)| holds(statement))
}
