//! The condition Spread, which is false if the loss of one node or zone would cost the quorum.

use std::collections::BTreeMap;

use lockstep_api::reason::Reason;
use lockstep_api::status::Member;

use super::node_name;
use crate::conditions::{Draft, SPREAD};
use crate::model::node::{Node, Nodes};

/// The place of one voter.
struct Voter<'a> {
    pod: &'a str,
    node: &'a str,
    zone: Option<&'a str>,
}

/// Sets the condition, unless the service tolerates no failure wherever it runs. A site compares sites instead.
pub fn write(nodes: &Nodes, Draft { service, observed, status, list, .. }: &mut Draft<'_>) {
    let spare = service.replicas.saturating_sub(service.quorum());
    if spare == 0 || service.site.is_some() {
        return;
    }
    // The status also knows the pod of a voter that does not respond.
    let voters = status.members.iter().filter(|member| !member.standby).map(|Member { pod, .. }| {
        let pod = pod.as_deref()?;
        let node = node_name(observed, service.ordinal(pod)?)?;
        Some(Voter { pod, node, zone: nodes.get(node).filter(|node| **node != Node::Unknown)?.zone() })
    });
    let Some(voters) = voters.collect::<Option<Vec<_>>>().filter(|voters| voters.len() == service.replicas) else {
        // A warning stays, because each step of a rollout or of scaling could otherwise clear it and raise it again.
        return list.doubt(SPREAD, Reason::PlacementUnknown, "not all voters are on a known node");
    };
    for (reason, kind, found) in [
        (Reason::VotersShareNode, "node", crowded(&voters, spare, |voter| Some(voter.node))),
        (Reason::VotersShareZone, "zone", crowded(&voters, spare, |voter| voter.zone)),
    ] {
        if let Some((name, pods)) = found {
            let message = format!(
                "{kind} {name} holds {}, but the service can lose only {spare} of its {} voters; to survive the loss \
                 of a {kind}, move replicas to other {kind}s",
                pods.join(", "),
                voters.len()
            );
            return list.push(SPREAD, false, reason, &message);
        }
    }
    let zones = if nodes.values().any(|node| *node == Node::Forbidden) {
        "; zones are not checked, because the operator may not read nodes"
    } else if voters.iter().any(|voter| voter.zone.is_none()) {
        "; not all of its nodes have a zone label"
    } else {
        " or zone"
    };
    list.push(SPREAD, true, Reason::VotersSpread, &format!("the service can lose any one node{zones}"));
}

/// Returns the domain with the most voters and their pods, if they are more than `spare`.
fn crowded<'a>(
    voters: &[Voter<'a>],
    spare: usize,
    domain: fn(&Voter<'a>) -> Option<&'a str>,
) -> Option<(&'a str, Vec<&'a str>)> {
    let mut domains: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for voter in voters {
        if let Some(name) = domain(voter) {
            domains.entry(name).or_default().push(voter.pod);
        }
    }
    domains.into_iter().max_by_key(|(_, pods)| pods.len()).filter(|(_, pods)| pods.len() > spare)
}
