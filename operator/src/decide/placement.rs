//! Member placement: which pod runs which member, and how many pods the members need.
//!
//! A replica's identity is stored on its volume and is not tied to a pod name. The placement is therefore inferred from
//! the identities that pods report. For a member that does not respond, the pod last recorded in the status is used.
//! A Byzantine service also records each identity on its claim, which takes precedence over the status.
//!
//! For example, with the voters A, B, C, D and E, and `spec.replicas` lowered to 3:
//!
//! ```text
//! pod    last ran   responds as   placement
//! kv-0   A          A             A remains
//! kv-1   B          F (empty)     B is lost, and F is a newcomer
//! kv-2   C          -             C remains, because silence does not show that its volume is gone
//! kv-3   D          -             D is surplus, and goes before E because it is not ready
//! kv-4   E          E             E is surplus
//! ```

use lockstep_types::{Configuration, Genesis, ReplicaId};

use super::change::{Blocker, Member};
use super::ownership::{is_inherited, service_to_adopt};
use super::stop;
use crate::model::observed::Observed;
use crate::model::site::site_of;
use crate::model::validate::Service;

/// The voters, classified by what should happen to them, and the candidates for joining.
#[derive(Clone, Debug)]
pub struct Placement {
    /// The current voters and standbys.
    pub configuration: Configuration,
    /// The voters that no pod runs.
    pub lost: Vec<Member>,
    /// The voters in pods beyond `spec.replicas`, with their ordinals, in the order of removal: those that are not
    /// ready first, then by descending ordinal.
    pub surplus: Vec<(Member, usize)>,
    /// The number of voters that this operator manages. The other fields, apart from the configuration, are about
    /// these.
    pub own: usize,
    /// The number of voters that are neither lost nor surplus.
    pub remaining: usize,
    /// The empty replicas that were never members, in pods within `spec.replicas`, with their ordinals.
    pub newcomers: Vec<(usize, ReplicaId)>,
}

impl Placement {
    /// Classifies the members of `service`.
    pub fn new(service: &Service, genesis: &Genesis, observed: &Observed) -> Self {
        let configuration = observed.members(genesis).configuration;
        let voters = || configuration.voters().iter().map(|(slot, id)| (*slot, *id));
        let lost: Vec<Member> = voters().filter(|(_, id)| is_gone(service, observed, *id)).collect();

        let mut surplus = Vec::new();
        for (slot, id) in voters().filter(|voter| !lost.contains(voter)) {
            if let Some(ordinal) = last_known_pod(service, observed, id)
                && ordinal >= service.replicas
            {
                surplus.push(((slot, id), ordinal));
            }
        }
        let is_ready = |id: ReplicaId| observed.pod_of(id).is_some_and(|pod| observed.is_ready(pod, genesis));
        surplus.sort_by_key(|((_, id), ordinal)| (is_ready(*id), std::cmp::Reverse(*ordinal)));

        let own = voters().filter(|(_, id)| observed.manages(service, *id)).count();
        let remaining = own - lost.len() - surplus.len();
        let newcomers = newcomers(service, genesis, observed, &configuration);
        Placement { configuration, lost, surplus, own, remaining, newcomers }
    }

    /// Returns the number of voters at all sites.
    pub fn voters(&self) -> usize {
        self.configuration.voters().len()
    }

    /// Returns the number of voters that are not known to be lost.
    pub fn surviving(&self) -> usize {
        self.voters() - self.lost.len()
    }
}

/// Returns the pod that runs the replica `id`, or else the pod in which it was last seen.
pub fn last_known_pod(service: &Service, observed: &Observed, id: ReplicaId) -> Option<usize> {
    observed.pod_of(id).or_else(|| service.ordinal(&observed.last_pod_name(service, id)?))
}

/// Returns true if this member is ours and no pod runs it: its last pod responds with another identity, or all pods do.
pub fn is_gone(service: &Service, observed: &Observed, id: ReplicaId) -> bool {
    if observed.pod_of(id).is_some() || observed.claim_of(id).is_some() || !observed.manages(service, id) {
        return false;
    }

    // The cluster that had a rebuilt site's addresses before may still be running.
    if service.site.is_some() && is_connected(observed, id) {
        return false;
    }

    // No pod and no claim has this member's identity, so a pod whose identity is known holds another replica.
    let is_identified = |ordinal| observed.replica(ordinal).is_some() || observed.recorded_identity(ordinal).is_some();
    if last_known_pod(service, observed, id).is_some_and(is_identified) {
        return true;
    }
    let pods = observed.size.unwrap_or(service.replicas);
    (0..pods).all(is_identified)
}

/// Returns true if the replicas report a connection to the member `id`.
pub fn is_connected(observed: &Observed, id: ReplicaId) -> bool {
    observed.everywhere().any(|(_, replica)| replica.connected_peers.contains(&id))
        || observed.byzantine.as_ref().is_some_and(|facts| facts.connected.contains(&id))
}

/// Returns true if every pod that the StatefulSet should run responds.
pub fn all_respond(service: &Service, observed: &Observed) -> bool {
    (0..observed.size.unwrap_or(service.replicas)).all(|ordinal| observed.replica(ordinal).is_some())
}

/// Returns the replicas that can be added. One whose claim is being deleted cannot, because it would lose its data.
fn newcomers(
    service: &Service,
    genesis: &Genesis,
    observed: &Observed,
    configuration: &Configuration,
) -> Vec<(usize, ReplicaId)> {
    let deleting_claims = observed.deleting_claims();
    let mut newcomers = Vec::new();
    for (ordinal, replica) in observed.replicas() {
        let is_empty = replica.service.is_none();
        let keeps_its_volume = ordinal < service.replicas && !deleting_claims.contains(&ordinal);
        let was_ever_member = configuration.slot_of(replica.id).is_some()
            || configuration.removed().values().any(|removed| *removed == replica.id)
            || genesis.voters.contains(&replica.id);
        if is_empty && keeps_its_volume && !was_ever_member {
            newcomers.push((ordinal, replica.id));
        }
    }
    newcomers
}

/// Returns the reason why the membership cannot be acted on, or `None` if a ready leader with a ready quorum reports
/// the newest configuration as settled. A Byzantine service needs only the quorum, because its leader may be faulty.
pub fn blocker(genesis: &Genesis, observed: &Observed) -> Option<Blocker> {
    let members = observed.members(genesis);
    let is_settled = if observed.byzantine.is_some() {
        members.settled
    } else {
        let Some(leader) = observed.leader(genesis).filter(|leader| observed.is_ready_at(*leader, genesis)) else {
            return Some(Blocker::Leader);
        };
        // A leader that knows only an older configuration may have been deposed.
        match observed.replica_at(leader).and_then(|replica| replica.members.as_ref()) {
            Some(reported) if reported.configuration.epoch() == members.configuration.epoch() => reported.settled,
            Some(_) | None => return Some(Blocker::Leader),
        }
    };

    if observed.ready(genesis) < members.configuration.quorum() {
        return Some(Blocker::Quorum);
    }
    if !is_settled {
        return Some(Blocker::Settled);
    }
    None
}

/// Returns true unless it is certain that this ordinal holds no member. Until then its pod and claim must stay.
pub fn may_run_a_member(service: &Service, genesis: &Genesis, observed: &Observed, ordinal: usize) -> bool {
    if blocker(genesis, observed).is_some() {
        return true;
    }
    let configuration = observed.members(genesis).configuration;
    if let Some(replica) = observed.replica(ordinal) {
        return configuration.slot_of(replica.id).is_some();
    }

    // The pod does not respond. It holds no member only if every member is known to be in another pod.
    let is_elsewhere = |id: ReplicaId| {
        let responds_in_other_pod = observed.pod_of(id).is_some();
        let is_on_other_claim = observed.claim_of(id).is_some_and(|claim| claim != ordinal);
        let is_at_other_site = || observed.last_pod_name(service, id).is_some_and(|pod| site_of(&pod).is_some());
        responds_in_other_pod || is_on_other_claim || is_at_other_site()
    };
    !configuration.members().all(|(_, id)| is_elsewhere(id))
}

/// Returns the number of pods that the StatefulSet should run: `spec.replicas`, or more while a higher ordinal may hold
/// a member.
pub fn size(service: &Service, observed: &Observed) -> usize {
    if service.is_stopped() {
        return stop::size(observed);
    }
    let wanted = service.replicas;
    // The number of pods that it takes to mount every claim that is marked with a service.
    let pods_for_claims = |id| {
        let ours = observed.claims.iter().filter(|(_, claim)| claim.service == Some(id) && !claim.terminating);
        ours.map(|(ordinal, _)| ordinal + 1).max().unwrap_or(0)
    };
    match (&service.recorded, observed.size) {
        (None, size) => {
            // The pods of an inherited StatefulSet may run members. Retained volumes reveal their members only once
            // they run, so start all that are marked.
            let inherited = match size {
                Some(size) if is_inherited(service, observed) => size,
                Some(_) | None => 0,
            };
            let retained = service_to_adopt(service, observed).map_or(0, pods_for_claims);
            wanted.max(inherited).max(retained)
        }
        (Some(genesis), None) => wanted.max(pods_for_claims(genesis.service)),
        // A stopped service starts with all its members, even if `spec.replicas` is lower than before.
        (Some(genesis), Some(0)) if !service.is_leaving() => {
            wanted.max(pods_for_claims(genesis.service)).max(pods_for_members(service, genesis, observed))
        }
        (Some(genesis), Some(size)) => {
            // A StatefulSet shrinks from its highest ordinal, so one pod that must stay keeps all those below it.
            let highest_needed =
                (wanted..size).rev().find(|ordinal| may_run_a_member(service, genesis, observed, *ordinal));
            let needed = highest_needed.map_or(wanted, |ordinal| ordinal + 1);
            // If someone scaled the StatefulSet down by hand, restore the members' pods. Without them there may be no
            // quorum to remove anyone.
            needed.max(pods_for_members(service, genesis, observed))
        }
    }
}

/// Returns the number of pods needed to run every member at its last known ordinal.
fn pods_for_members(service: &Service, genesis: &Genesis, observed: &Observed) -> usize {
    let configuration = observed.members(genesis).configuration;
    // The replicas that respond may not know the newest members.
    let may_be_outdated = blocker(genesis, observed).is_some();
    let is_member = |id: &str| configuration.members().any(|(_, member)| member.to_string() == id);
    let members = service.status.members.iter().filter(|member| may_be_outdated || is_member(&member.replica_id));
    let pods = members.filter_map(|member| service.ordinal(member.pod.as_ref()?));
    pods.map(|ordinal| ordinal + 1).max().unwrap_or(0)
}
