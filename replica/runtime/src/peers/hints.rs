//! Addresses of peers that are learned without DNS or `--peers`.
//!
//! A DNS cache can serve a moved member's old address for half a minute. A replica therefore states its own IP address
//! when it connects to a peer, and the operator suggests the addresses of the pods. The source address of a connection
//! would not do, because under a service mesh it is the proxy's. As for any address, only a Hello proves who has it.
//!
//! A new member's `--peers` may lack a member that is about to leave, and that one may lead. Each Hello therefore lists
//! the addresses that the other members have advertised. Of two members that connect to a third, the later one learns
//! of the earlier one and dials it.

use std::net::SocketAddr;
use std::sync::Arc;

use lockstep_types::Slot;
use lockstep_wire::v1;
use tonic::Status;

use crate::args::Args;
use crate::core::PeerProcess;
use crate::own_address::source_toward;
use crate::peers::{Peers, dial};
use crate::process::Process;

/// The most addresses in one suggestion.
const SUGGESTIONS_MAX: usize = 32;
/// The longest DNS name with a port.
const ADDRESS_BYTES_MAX: usize = 260;

/// Returns the address at which the peer at `peer` can reach this replica, if this replica advertises a DNS name. An
/// advertised IP address may be a deliberate detour, which must not be bypassed. At another site, a pod's address would
/// lead to an unrelated pod.
pub(super) fn direct_address(args: &Args, peer: &str) -> Option<SocketAddr> {
    if !args.site_addresses.is_empty() {
        return None;
    }
    let advertised = args.advertise_peer.as_ref()?;
    let is_ip_address = advertised.parse::<SocketAddr>().is_ok();
    if is_ip_address {
        return None;
    }
    if !args.peer_listen.ip().is_unspecified() {
        return Some(args.peer_listen);
    }
    let own_ip = source_toward(peer.parse().ok()?)?;
    Some(SocketAddr::new(own_ip, args.peer_listen.port()))
}

/// Dials the address that a verified member has stated, unless a stream to its process is open.
pub(super) fn dial_direct_address(process: &Arc<Process>, peers: &Arc<Peers>, peer: &PeerProcess, address: &str) {
    if let Ok(address) = address.parse()
        && !peers.send_queue(peer.slot).is_connected_to(peer.report.boot)
    {
        dial::dial_hint(process, peers, address);
    }
}

/// Returns whether an advertised address is worth passing on.
pub(super) fn is_plausible(address: &str) -> bool {
    (1..=ADDRESS_BYTES_MAX).contains(&address.len())
}

/// Dials the members that a verified member has listed, unless they are connected.
pub(super) fn dial_listed_members(
    process: &Arc<Process>,
    peers: &Arc<Peers>,
    relayer: Slot,
    members: &[v1::MemberAddress],
) {
    for v1::MemberAddress { slot, peer_address } in members.iter().take(SUGGESTIONS_MAX) {
        let slot = Slot::new(*slot);
        let is_missing = slot != peers.slot() && peers.may_be_member(slot) && !peers.is_connected(slot);
        if !is_missing || !is_plausible(peer_address) {
            continue;
        }
        if peers.admission.admit_relayed_address(relayer, slot, peer_address) {
            dial::dial_back(process, peers, peer_address);
        }
    }
}

/// Dials the addresses that an administrator has suggested.
pub(crate) fn suggest(process: &Arc<Process>, addresses: &[String]) -> Result<(), Status> {
    if addresses.len() > SUGGESTIONS_MAX {
        let count = addresses.len();
        return Err(Status::invalid_argument(format!("got {count} addresses; the limit is {SUGGESTIONS_MAX}")));
    }
    let parse =
        |text: &String| text.parse().map_err(|_| Status::invalid_argument(format!("expected IP:PORT, got {text:?}")));
    let addresses: Vec<SocketAddr> = addresses.iter().map(parse).collect::<Result<_, _>>()?;

    let running = process.running().ok_or_else(|| Status::unavailable(process.not_running_reason()))?;
    if running.peers.all_connected() {
        return Ok(());
    }
    // Peer streams run on the core thread.
    let _runtime = process.core_runtime.enter();
    for address in addresses {
        dial::dial_hint(process, &running.peers, address);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn direct_address_is_stated_only_beside_a_name() {
        let direct = |advertised: Option<&str>| {
            let args = Args { advertise_peer: advertised.map(str::to_owned), ..Args::default() };
            direct_address(&args, "127.0.0.1:9").map(|address| address.to_string())
        };
        assert_eq!(direct(Some("kv-0.kv-peers:7401")).as_deref(), Some("127.0.0.1:7401"));
        assert_eq!([direct(Some("127.0.0.2:7401")), direct(Some("[::1]:7401")), direct(None)], [None, None, None]);
    }

    #[test]
    fn pod_of_a_site_advertises_only_its_own_outer_address() {
        let site_addresses = vec![("kv-0".into(), "b0.example".into(), 7400), ("kv-1".into(), "b1.example".into(), 90)];
        let args = Args { advertise_peer: Some("inner:7401".into()), site_addresses, ..Args::default() };
        let in_pod = |pod: &str| Args { pod_name: Some(pod.to_owned()), ..args.clone() }.at_site();
        let listed = in_pod("kv-1");
        assert_eq!(listed.advertise_client.as_deref(), Some("b1.example:90"));
        assert_eq!(listed.advertise_peer.as_deref(), Some("b1.example:91"));
        assert_eq!(direct_address(&listed, "127.0.0.1:9"), None);
        assert_eq!(in_pod("kv-2").advertise_peer, args.advertise_peer);
    }
}
