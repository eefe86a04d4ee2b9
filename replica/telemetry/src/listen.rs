//! TCP listeners that work unchanged on IPv4-only, dual-stack and IPv6-only hosts.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::time::Duration;

use socket2::{Domain, Socket, Type};

/// The connections that may wait to be accepted. All clients of a failed replica reconnect at the same time.
const BACKLOG: i32 = 1024;
/// The pause after a failed accept. The most likely cause is the limit on open files. No event announces a free one.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Opens a non-blocking listener. Both wildcard addresses, `0.0.0.0` and `[::]`, stand for all IPv4 and IPv6 addresses
/// of the host, as they do in Go.
///
/// # Errors
/// The address is in use, does not belong to this host or needs privileges.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    if !address.ip().is_unspecified() {
        return bind(address);
    }
    match bind((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
        // The kernel has no IPv6. Systems report that with various errors.
        Err(error) if error.kind() != ErrorKind::AddrInUse => bind((Ipv4Addr::UNSPECIFIED, address.port()).into()),
        result => result,
    }
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        // The default depends on a system setting.
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Waits for the next connection. This function is cancel safe.
pub async fn accept(listener: &tokio::net::TcpListener) -> (tokio::net::TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn wildcard_accepts_every_address_family_of_the_host() {
        let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();
        for wildcard in ["0.0.0.0:0", "[::]:0"] {
            let listener = listen(wildcard.parse().unwrap()).unwrap();
            let bound = listener.local_addr().unwrap();
            TcpStream::connect((Ipv4Addr::LOCALHOST, bound.port())).expect(wildcard);
            assert_eq!(TcpStream::connect((Ipv6Addr::LOCALHOST, bound.port())).is_ok(), has_ipv6, "{wildcard}");
            assert_eq!(listen(bound).unwrap_err().kind(), ErrorKind::AddrInUse);
        }
    }

    #[test]
    fn specific_address_is_bound_as_given() {
        let listener = listen("127.0.0.1:0".parse().unwrap()).unwrap();
        assert_eq!(listener.local_addr().unwrap().ip(), Ipv4Addr::LOCALHOST);
    }
}
