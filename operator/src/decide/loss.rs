//! Recognizes that a service of several sites has lost so many volumes that no quorum can return.
//!
//! A voter counts as lost only if its pod responds with another identity. A missing response proves nothing, because a
//! site that is cut off from a live majority gets none either. Every site applies this rule to the voters of all sites,
//! so those that reach each other come to the same result.

use lockstep_types::{Genesis, ReplicaId};

use super::placement::{all_respond, is_connected, is_gone};
use super::refusal::Refusal;
use super::sites;
use crate::model::observed::Observed;
use crate::model::site::{Place, Site, site_of};
use crate::model::validate::Service;

/// Refuses if this is a site, and the voters that are not known to be lost are fewer than a quorum.
pub fn of_quorum(service: &Service, genesis: &Genesis, observed: &Observed) -> Option<Refusal> {
    let site = service.site.as_ref()?;
    let voters = voters(service, site, genesis, observed)?;
    let is_lost = |id: &ReplicaId| is_gone(service, observed, *id) || is_gone_elsewhere(service, observed, *id);
    let (lost, remaining): (Vec<ReplicaId>, Vec<ReplicaId>) = voters.iter().copied().partition(is_lost);
    if remaining.len() >= service.fault_model.quorum(voters.len()) {
        return None;
    }

    // The message is the same at every site, so it names the site of a local pod too.
    let qualified_pods = |ids: Vec<ReplicaId>| {
        let pods = ids.into_iter().filter_map(|id| observed.last_pod_name(service, id));
        pods.map(|pod| if site_of(&pod).is_some() { pod } else { format!("{}/{pod}", site.name) }).collect()
    };
    Some(Refusal::ReplicasLostAtSites { lost: qualified_pods(lost), remaining: qualified_pods(remaining) })
}

/// Returns the current voters, or `None` if a replica that this site has not heard may know newer ones.
fn voters(service: &Service, site: &Site, genesis: &Genesis, observed: &Observed) -> Option<Vec<ReplicaId>> {
    if observed.members_are_known(genesis) {
        return Some(observed.members(genesis).configuration.voters().values().copied().collect());
    }

    // Too few replicas are left to report the membership. The status has the last one that was known.
    let is_loading = observed.everywhere().any(|(_, replica)| replica.is_loading());
    if is_loading || !all_sites_respond(service, site, observed) {
        return None;
    }
    let recorded = service.status.members.iter().filter(|member| !member.standby);
    let voters: Vec<ReplicaId> = recorded.filter_map(|member| ReplicaId::parse(&member.replica_id)).collect();
    (!voters.is_empty()).then_some(voters)
}

/// Returns true if every pod responds, at all sites that have any.
fn all_sites_respond(service: &Service, site: &Site, observed: &Observed) -> bool {
    let others_respond = site.others().all(|(_, key)| {
        let responding = observed.sites.replicas_at(key).count();
        match observed.sites.stated(key).map(|statement| statement.pods as usize).max() {
            Some(pods) => responding >= pods,
            // A site that has left has no replica through which it could say so.
            None => sites::wanted(service, observed, key) == Some(0),
        }
    });
    others_respond && all_respond(service, observed)
}

/// Returns true if this member belongs to another site, where its last pod responds with another identity.
fn is_gone_elsewhere(service: &Service, observed: &Observed, id: ReplicaId) -> bool {
    if observed.place_of(id).is_some() || is_connected(observed, id) {
        return false;
    }
    let Some(last_pod) = observed.last_pod_name(service, id) else { return false };
    // A replica that is loading its log may show that the member was replaced long ago.
    let mut loaded = observed.sites.replicas.iter().filter(|(_, replica)| !replica.is_loading());
    loaded.any(|(pod, _)| service.place_name(Place::Remote(*pod)) == last_pod)
}
