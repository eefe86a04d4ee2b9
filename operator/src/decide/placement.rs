//! Member placement: which pod runs which member, and how many pods the members need.
//!
//! A replica's identity is stored on its volume and is not tied to a pod name. The placement is therefore inferred from
//! the identities that pods report. For a member that does not respond, the pod last recorded in the status is used.
//! A Byzantine service also records each identity on its claim, which takes precedence over the status.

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
        let beyond = |(slot, id): Member| {
            let ordinal = last_known_pod(service, observed, id).filter(|ordinal| *ordinal >= service.replicas)?;
            Some(((slot, id), ordinal))
        };
        let mut surplus: Vec<_> = voters().filter(|voter| !lost.contains(voter)).filter_map(beyond).collect();
        let ready = |id: ReplicaId| observed.pod_of(id).is_some_and(|pod| observed.is_ready(pod, genesis));
        surplus.sort_by_key(|((_, id), ordinal)| (ready(*id), std::cmp::Reverse(*ordinal)));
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
    let is_connected = observed.everywhere().any(|(_, replica)| replica.connected_peers.contains(&id))
        || observed.byzantine.as_ref().is_some_and(|facts| facts.connected.contains(&id));
    if service.site.is_some() && is_connected {
        return false;
    }
    let is_identified = |ordinal| observed.replica(ordinal).is_some() || observed.recorded_identity(ordinal).is_some();
    last_known_pod(service, observed, id).is_some_and(is_identified)
        || (0..observed.size.unwrap_or(service.replicas)).all(is_identified)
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
    let never = |id: &ReplicaId| {
        let removed = configuration.removed().values().any(|gone| gone == id);
        configuration.slot_of(*id).is_none() && !removed && !genesis.voters.contains(id)
    };
    observed
        .replicas()
        .filter(|(ordinal, replica)| {
            replica.service.is_none() && *ordinal < service.replicas && !deleting_claims.contains(ordinal)
        })
        .map(|(ordinal, replica)| (ordinal, replica.id))
        .filter(|(_, id)| never(id))
        .collect()
}

/// Returns the reason why the membership cannot be acted on, or `None` if a ready leader with a ready quorum reports
/// the newest configuration as settled. A Byzantine service needs only the quorum, because its leader may be faulty.
pub fn blocker(genesis: &Genesis, observed: &Observed) -> Option<Blocker> {
    let members = observed.members(genesis);
    if observed.byzantine.is_some() {
        let is_short = observed.ready(genesis) < members.configuration.quorum();
        return is_short.then_some(Blocker::Quorum).or((!members.settled).then_some(Blocker::Settled));
    }
    let Some(leader) = observed.leader(genesis).filter(|leader| observed.is_ready(*leader, genesis)) else {
        return Some(Blocker::Leader);
    };
    let known = observed.replica(leader).and_then(|replica| replica.members.as_ref());
    let Some(known) = known.filter(|known| known.configuration.epoch() == members.configuration.epoch()) else {
        return Some(Blocker::Leader);
    };
    if observed.ready(genesis) < members.configuration.quorum() {
        return Some(Blocker::Quorum);
    }
    (!known.settled).then_some(Blocker::Settled)
}

/// Returns true unless it is certain that this ordinal holds no member. Until then its pod and claim must stay.
pub fn may_run_a_member(service: &Service, genesis: &Genesis, observed: &Observed, ordinal: usize) -> bool {
    if blocker(genesis, observed).is_some() {
        return true;
    }
    let configuration = observed.members(genesis).configuration;
    match observed.replica(ordinal) {
        Some(replica) => configuration.slot_of(replica.id).is_some(),
        // The pod does not respond. It holds no member only if every member is known to be in another pod.
        None => configuration.members().any(|(_, id)| {
            let is_remote = || observed.last_pod_name(service, id).is_some_and(|pod| site_of(&pod).is_some());
            observed.pod_of(id).is_none() && observed.claim_of(id).is_none_or(|at| at == ordinal) && !is_remote()
        }),
    }
}

/// Returns the number of pods that the StatefulSet should run: `spec.replicas`, or more while a higher ordinal may hold
/// a member.
pub fn size(service: &Service, observed: &Observed) -> usize {
    if service.is_stopped() {
        return stop::size(observed);
    }
    let wanted = service.replicas;
    let marked = |id| {
        let ours = observed.claims.iter().filter(|(_, claim)| claim.service == Some(id) && !claim.terminating);
        ours.map(|(ordinal, _)| ordinal + 1).max().unwrap_or(0)
    };
    match (&service.recorded, observed.size) {
        (None, size) => {
            // The pods of an inherited StatefulSet may run members. Retained volumes reveal their members only once
            // they run, so start all that are marked.
            let running = size.filter(|_| is_inherited(service, observed)).unwrap_or(0);
            wanted.max(running).max(service_to_adopt(service, observed).map_or(0, marked))
        }
        (Some(genesis), None) => wanted.max(marked(genesis.service)),
        // A stopped service starts with all its members, even if `spec.replicas` is lower than before.
        (Some(genesis), Some(0)) if !service.is_leaving() => {
            wanted.max(marked(genesis.service)).max(pods_for_members(service, genesis, observed))
        }
        (Some(genesis), Some(size)) => {
            let stays = (wanted..size).rev().find(|ordinal| may_run_a_member(service, genesis, observed, *ordinal));
            let stays = stays.map_or(wanted, |ordinal| ordinal + 1);
            // If someone scaled the StatefulSet down by hand, restore the members' pods. Without them there may be no
            // quorum to remove anyone.
            stays.max(pods_for_members(service, genesis, observed))
        }
    }
}

/// Returns the number of pods needed to run every member at its last known ordinal.
fn pods_for_members(service: &Service, genesis: &Genesis, observed: &Observed) -> usize {
    let configuration = observed.members(genesis).configuration;
    // The replicas that respond may not know the newest members.
    let unsure = blocker(genesis, observed).is_some();
    let counts = |id: &str| unsure || configuration.members().any(|(_, member)| member.to_string() == id);
    let members = service.status.members.iter().filter(|member| counts(&member.replica_id));
    let pods = members.filter_map(|member| service.ordinal(member.pod.as_ref()?));
    pods.map(|ordinal| ordinal + 1).max().unwrap_or(0)
}
