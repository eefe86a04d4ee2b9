//! Port assignment for the replicas of `lockstep dev`.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

/// The loopback ports of all replicas. Each replica has a client, a peer and a metrics port, and may have a web port.
///
/// With the base 7400, the service's own web port is 7403, and the replicas have these:
///
/// ```text
/// index   client   peer   metrics   web
/// 0       7400     7401   7402      7404
/// 1       7410     7411   7412      7414
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    base: u16,
    pub replicas: usize,
    has_web: bool,
}

impl Ports {
    const STEP: usize = 10;
    const METRICS: usize = 2;
    /// The offset of the service's web port from the base.
    const SERVICE_WEB: usize = 3;
    const WEB: usize = 4;

    pub fn new(base: u16, replicas: usize) -> Result<Self, String> {
        Ports { base, replicas, has_web: false }.checked()
    }

    /// Adds the web ports of a user's state machine.
    pub fn with_web(self) -> Result<Self, String> {
        Ports { has_web: true, ..self }.checked()
    }

    /// Checks that all ports are valid port numbers.
    fn checked(self) -> Result<Self, String> {
        let Ports { base, replicas, has_web } = self;
        let last_index = replicas.max(1) - 1;
        let last_offset = if has_web { Self::WEB } else { Self::METRICS };
        let last = usize::from(base) + last_index * Self::STEP + last_offset;
        if base == 0 || last > usize::from(u16::MAX) {
            return Err(format!(
                "--port-base {base}: {replicas} replicas need ports {base} to {last}; choose a base from 1 to 65400"
            ));
        }
        Ok(self)
    }

    fn address(self, index: usize, offset: usize) -> SocketAddr {
        let port = usize::from(self.base) + index * Self::STEP + offset;
        SocketAddr::from((Ipv4Addr::LOCALHOST, u16::try_from(port).expect("the constructor checked the range")))
    }

    pub fn client(self, index: usize) -> SocketAddr {
        self.address(index, 0)
    }

    pub fn peer(self, index: usize) -> SocketAddr {
        self.address(index, 1)
    }

    pub fn metrics(self, index: usize) -> SocketAddr {
        self.address(index, Self::METRICS)
    }

    pub fn web(self, index: usize) -> Option<SocketAddr> {
        self.has_web.then(|| self.address(index, Self::WEB))
    }

    /// Returns the default of the one web port that leads to all replicas.
    pub fn service_web(self) -> Option<u16> {
        self.has_web.then(|| self.address(0, Self::SERVICE_WEB).port())
    }

    /// Checks that the replicas' ports are free. The error names the first one that is not.
    pub fn check_free(self) -> Result<(), String> {
        for index in 0..self.replicas {
            for address in
                [self.client(index), self.peer(index), self.metrics(index)].into_iter().chain(self.web(index))
            {
                if let Err(error) = TcpListener::bind(address) {
                    let why = match error.kind() {
                        io::ErrorKind::AddrInUse => "is in use".to_owned(),
                        _ => format!("is unavailable ({error})"),
                    };
                    return Err(format!(
                        "port {} on {} {why}; free it, or choose other ports with --port-base",
                        address.port(),
                        address.ip()
                    ));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_out_of_range_are_rejected() {
        assert_eq!(
            Ports::new(65530, 3).unwrap_err(),
            "--port-base 65530: 3 replicas need ports 65530 to 65552; choose a base from 1 to 65400"
        );
        assert_eq!(Ports::new(7400, 3).unwrap().metrics(2).port(), 7422);
        assert!(Ports::new(65533, 1).unwrap().with_web().unwrap_err().contains("65533 to 65537"));
    }

    #[test]
    fn port_in_use_is_reported() {
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = taken.local_addr().unwrap().port();
        let refused = Ports { base: port, replicas: 1, has_web: false }.check_free().unwrap_err();
        assert!(refused.starts_with(&format!("port {port} on 127.0.0.1 is in use; free it")), "{refused}");
    }
}
