//! Tells replicas that are not ready the IP addresses of the other pods.
//!
//! Replicas find each other through DNS. After a rollout, a cache may hold only addresses that no pod has any more, and
//! the new pod would wait for it to expire. A suggestion changes no state, so it is not an action of the decision.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use lockstep_types::NotReadyCode;

use crate::build::PEER_PORT;
use crate::cluster::replicas;
use crate::model::observed::Observed;
use crate::model::site::Place;
use crate::model::validate::Service;

/// Sends the suggestions in the background. A failure is harmless, because DNS catches up.
pub fn send(observed: &Observed) {
    let not_ready = |ordinal| observed.pods.get(&ordinal)?.replica.as_ref()?.not_ready;
    for (ordinal, peers) in suggestions(&observed.addresses, not_ready) {
        let Some(link) = observed.link(Place::Local(ordinal)) else { continue };
        let Ok(client) = link.connect() else { continue };
        tokio::spawn(async move {
            if let Err(error) = client.suggest_peers(&peers).await {
                tracing::debug!(%error, "failed to suggest peer addresses");
            }
        });
    }
}

/// Sends the genesis in the background to the initial voters of a running Byzantine service that report having none.
/// As an action, it would let a faulty voter displace all others.
pub fn resend_genesis(service: &Service, observed: &Observed) {
    let Some(genesis) = &service.recorded else { return };
    if observed.byzantine.is_none() {
        return;
    }
    for (ordinal, replica) in observed.replicas() {
        let is_initial_voter = replica.service.is_some() && genesis.voters.contains(&replica.id);
        if !is_initial_voter || replica.not_ready != Some(NotReadyCode::NotBootstrapped) {
            continue;
        }
        let Some(link) = observed.link(Place::Local(ordinal)) else { continue };
        let genesis = genesis.clone();
        tokio::spawn(async move {
            if let Err(error) = replicas::send_genesis(&[link], &genesis).await {
                tracing::debug!(%error, "failed to send the genesis");
            }
        });
    }
}

/// Returns the ordinal of each replica that may be cut off, with the peer addresses of the other pods.
fn suggestions(
    addresses: &BTreeMap<usize, String>,
    not_ready: impl Fn(usize) -> Option<NotReadyCode>,
) -> Vec<(usize, Vec<SocketAddr>)> {
    use NotReadyCode::{NotBootstrapped, Removed, Retired, Starting, Stopping};
    // Most other codes take precedence over `NoLeader`, and so can hide it.
    let needs_peers = |code| !matches!(code, NotBootstrapped | Starting | Stopping | Retired | Removed);
    let mut suggestions = Vec::new();
    for (ordinal, own) in addresses {
        if not_ready(*ordinal).is_some_and(needs_peers) {
            let others = addresses.values().filter(|other| *other != own);
            suggestions.push((*ordinal, others.filter_map(|other| peer_address(other)).collect()));
        }
    }
    suggestions
}

/// Returns the address of the peer port in the pod with this client address.
fn peer_address(client_address: &str) -> Option<SocketAddr> {
    let client_address: SocketAddr = client_address.parse().ok()?;
    Some(SocketAddr::new(client_address.ip(), PEER_PORT.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::replicas::address;

    #[test]
    fn only_a_running_replica_that_is_not_ready_gets_the_other_addresses() {
        let addresses = ["127.0.0.2", "::1", "127.0.0.3"].map(address).into_iter().enumerate().collect();
        let codes = [Some(NotReadyCode::NoLeader), None, Some(NotReadyCode::Starting)];
        let peers = ["[::1]:7401", "127.0.0.3:7401"].map(|peer| peer.parse().unwrap()).to_vec();
        assert_eq!(suggestions(&addresses, |ordinal| codes[ordinal]), [(0, peers)]);
    }
}
