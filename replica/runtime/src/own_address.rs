//! Guesses the client address of a replica that listens on all interfaces and has no `--advertise-client`.
//!
//! Lockstep's own clients do without one. Many of etcd's replace their endpoints by the members' addresses, and could
//! not reach a service that lists none.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use crate::args::Args;

/// Returns the address with this port on the host at which the peers reach this replica.
pub(crate) fn guess(args: &Args, port: u16) -> String {
    if let Some((host, _)) = args.advertise_peer.as_deref().and_then(|address| address.rsplit_once(':')) {
        return format!("{host}:{port}");
    }
    if !args.peer_listen.ip().is_unspecified() {
        return SocketAddr::new(args.peer_listen.ip(), port).to_string();
    }
    // Only the peers that are listed by IP address count.
    let mut peers = args.peers.iter().filter_map(|peer| peer.parse().ok());
    if let Some(ip) = peers.find_map(source_toward) {
        return SocketAddr::new(ip, port).to_string();
    }
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    let host = name.as_deref().map_or("localhost", str::trim);
    format!("{host}:{port}")
}

/// Returns the address from which this host would connect to a destination.
pub(crate) fn source_toward(destination: SocketAddr) -> Option<IpAddr> {
    let any = if destination.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    // Connecting a UDP socket sends nothing. It makes the kernel choose the source address for this destination.
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(destination).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_comes_from_the_most_explicit_option() {
        let mut args = Args::default();
        let by_name = guess(&args, 2379);
        assert!(by_name.strip_suffix(":2379").is_some_and(|host| !host.is_empty() && host != "0.0.0.0"), "{by_name}");
        args.peers = vec!["b.example:2380".to_owned(), "127.0.0.1:2380".to_owned()];
        assert_eq!(guess(&args, 2379), "127.0.0.1:2379");
        args.peer_listen = "[::1]:2380".parse().unwrap();
        assert_eq!(guess(&args, 2379), "[::1]:2379");
        args.advertise_peer = Some("a.example:2380".to_owned());
        assert_eq!(guess(&args, 2379), "a.example:2379");
    }
}
