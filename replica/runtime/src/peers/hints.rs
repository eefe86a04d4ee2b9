//! IP addresses of peers that are learned without DNS.
//!
//! A DNS cache can serve a moved member's old address for half a minute. A replica therefore states its own IP address
//! when it connects to a peer, and the operator suggests the addresses of the pods. The source address of a connection
//! would not do, because under a service mesh it is the proxy's. As for any address, only a Hello proves who has it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use tonic::Status;

use crate::args::Args;
use crate::core::PeerProcess;
use crate::peers::{Peers, dial};
use crate::process::Process;

/// The most addresses in one suggestion.
const SUGGESTIONS_MAX: usize = 32;

/// Returns the address at which the peer at `peer` can reach this replica, if this replica advertises a DNS name. An
/// advertised IP address may be a deliberate detour, which must not be bypassed.
pub(super) fn direct_address(args: &Args, peer: &str) -> Option<SocketAddr> {
    args.advertise_peer.as_ref().filter(|advertised| advertised.parse::<SocketAddr>().is_err())?;
    if !args.peer_listen.ip().is_unspecified() {
        return Some(args.peer_listen);
    }
    let peer: SocketAddr = peer.parse().ok()?;
    let any = if peer.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    // Connecting a UDP socket sends nothing. It makes the kernel choose the source address for this destination.
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(SocketAddr::new(socket.local_addr().ok()?.ip(), args.peer_listen.port()))
}

/// Dials the address that a verified member has stated, unless a stream to its process is open.
pub(super) fn follow(process: &Arc<Process>, peers: &Arc<Peers>, peer: &PeerProcess, address: &str) {
    if let Ok(address) = address.parse()
        && !peers.outbox(peer.slot).is_connected_to(peer.report.boot)
    {
        dial::dial_hint(process, peers, address);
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
}
