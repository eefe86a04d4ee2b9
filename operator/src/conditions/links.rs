//! Describes the [links](crate::model::observed::links) that replicas lack, and what that does to fault tolerance.

use std::collections::BTreeSet;

use lockstep_api::reason::Reason;
use lockstep_types::ReplicaId;

use super::FAULT_TOLERANT;
use crate::build::PEER_PORT;
use crate::model::observed::Observed;
use crate::model::observed::links::{PeerLink, tolerated_failures};
use crate::model::problem::Problem;
use crate::model::site::{host_and_port, site_of};
use crate::model::validate::Service;

/// The number of links that a message names.
const NAMED_MAX: usize = 6;

/// Returns the number of ready voters that may fail. If missing links leave none, the error has them.
pub fn spare_voters(service: &Service, observed: &Observed, quorum: usize) -> Result<usize, Problem> {
    let ready = service.recorded.as_ref().map(|genesis| observed.ready_ids(genesis)).unwrap_or_default();
    let missing = &observed.missing_links;

    let spare = tolerated_failures(&ready, quorum, &missing.lasting);
    if spare == 0 {
        return Err(describe(service, observed, &missing.lasting));
    }
    // A reconnection does not withdraw the condition, but the condition does not become true during one.
    let was_true = service.status.condition(FAULT_TOLERANT).is_some_and(|condition| condition.status == "True");
    if !was_true && tolerated_failures(&ready, quorum, &missing.all) == 0 {
        return Err(Problem { reason: Reason::NoSpareReplica, ..describe(service, observed, &missing.all) });
    }
    Ok(spare)
}

/// Returns the problem of the lasting outages, if there are any.
pub fn problem(service: &Service, observed: &Observed) -> Option<Problem> {
    let lasting = &observed.missing_links.lasting;
    (!lasting.is_empty()).then(|| describe(service, observed, lasting))
}

/// Returns the problem of the lasting outages between two sites, if there are any.
pub fn between_sites(service: &Service, observed: &Observed) -> Option<Problem> {
    let site = |id| observed.last_pod_name(service, id).map(|pod| site_of(&pod).map(str::to_owned));
    let lasting = observed.missing_links.lasting.iter().copied();
    let crossing: BTreeSet<PeerLink> = lasting.filter(|link| site(link.from) != site(link.to)).collect();
    (!crossing.is_empty()).then(|| describe(service, observed, &crossing))
}

fn describe(service: &Service, observed: &Observed, links: &BTreeSet<PeerLink>) -> Problem {
    let mut sentences: Vec<String> = links.iter().map(|link| describe_link(service, observed, *link)).collect();
    sentences.sort();
    if sentences.len() > NAMED_MAX {
        let omitted = sentences.split_off(NAMED_MAX).len();
        sentences.push(format!("{omitted} more links are missing"));
    }

    let mut message = sentences.join(", ");
    message += "; let each replica reach the peer port of every other, through all firewalls, gateways and network \
                policies";
    if observed.byzantine.is_some() {
        message += "; if that holds, one end may be faulty";
    }
    Problem { reason: Reason::ReplicasNotConnected, message }
}

fn describe_link(service: &Service, observed: &Observed, link: PeerLink) -> String {
    let name = |id: ReplicaId| observed.last_pod_name(service, id).unwrap_or_else(|| format!("replica {id}"));
    let from = name(link.from);
    let to = name(link.to);
    let address = peer_address(service, &from, &to).unwrap_or_else(|| format!("port {PEER_PORT}"));
    format!("{from} is not connected to {to} at {address}")
}

/// Returns the address at which the pod `from` reaches the peer port of the pod `to`. Both are named as in the status.
fn peer_address(service: &Service, from: &str, to: &str) -> Option<String> {
    if site_of(from) == site_of(to) {
        // The operator does not know the namespace of another site.
        let is_local = site_of(to).is_none() && service.ordinal(to).is_some();
        return is_local.then(|| format!("{to}.{}.{}.svc:{PEER_PORT}", service.peers_name(), service.namespace));
    }

    let site = service.site.as_ref()?;
    let (site_name, pod) = to.split_once('/').unwrap_or((&site.name, to));
    let listed = site.sites.iter().find(|listed| listed.name == site_name)?;
    let (host, client_port) = host_and_port(listed.addresses.get(service.ordinal(pod)?)?);
    Some(format!("{host}:{}", client_port + 1))
}

#[cfg(test)]
pub mod tests {
    use lockstep_api::resource::Status;

    use super::*;
    use crate::conditions::tests::{at, observed};
    use crate::conditions::{DEGRADED, READY, STALLED, status};
    use crate::decide::Decision;
    use crate::model::observed::links::MissingLinks;
    use crate::model::validate::tests::{example, genesis};

    /// Returns lasting outages between the members with these numbers.
    pub fn lasting(links: &[(u8, u8)]) -> MissingLinks {
        let id = |number: u8| ReplicaId::from_bytes([number; 16]);
        let all: BTreeSet<_> = links.iter().map(|&(from, to)| PeerLink { from: id(from), to: id(to) }).collect();
        MissingLinks { lasting: all.clone(), all, is_prolonged: false }
    }

    /// Returns a condition as "status reason: message".
    pub fn shown(status: &Status, type_: &str) -> String {
        let condition = status.condition(type_).expect("a condition");
        format!("{} {}: {}", condition.status, condition.reason, condition.message)
    }

    fn reconcile(service: &mut Service, missing_links: MissingLinks) -> Status {
        let observed = Observed { missing_links, ..observed(3) };
        service.status = status(service, &observed, &Decision::Converged, None, &[], &at(1));
        service.status.clone()
    }

    #[test]
    fn followers_without_a_link_are_ready_but_not_fault_tolerant() {
        let mut service = Service { recorded: Some(genesis(3)), ..example() };
        reconcile(&mut service, lasting(&[]));
        let status = reconcile(&mut service, lasting(&[(2, 3)]));
        let link = "kv-1 is not connected to kv-2 at kv-2.kv-peers.apps.svc:7401;";
        for (type_, start) in [(FAULT_TOLERANT, "False"), (DEGRADED, "True")] {
            let shown = shown(&status, type_);
            assert!(shown.starts_with(&format!("{start} ReplicasNotConnected")) && shown.contains(link), "{shown}");
        }
        assert!(shown(&status, READY).starts_with("True") && status.condition(STALLED).is_none());
    }

    #[test]
    fn reconnection_neither_withdraws_nor_grants_fault_tolerance() {
        let reconnecting = || MissingLinks { lasting: BTreeSet::new(), ..lasting(&[(2, 3)]) };
        let mut service = Service { recorded: Some(genesis(3)), ..example() };
        let first = reconcile(&mut service, reconnecting());
        assert!(shown(&first, FAULT_TOLERANT).starts_with("False NoSpareReplica"));
        assert!(shown(&first, DEGRADED).starts_with("False"));

        let connected = reconcile(&mut service, lasting(&[]));
        assert!(shown(&connected, FAULT_TOLERANT).starts_with("True"));
        assert_eq!(reconcile(&mut service, reconnecting()), connected);
    }
}
