//! Keeps the requests to servers that a resource names away from the instance metadata services of cloud providers.
//!
//! A registry or an issuer chooses its redirects. A registry also chooses its token server, and receives the token that
//! this returns. It could otherwise obtain the credentials of the operator's node.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use reqwest::Url;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

pub const REFUSAL: &str = "it is a link-local or metadata address";

/// The addresses of such services that are not link-local.
const OTHERS: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

fn is_forbidden(address: IpAddr) -> bool {
    match address.to_canonical() {
        address if OTHERS.contains(&address) => true,
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

/// Returns whether the host of a URL is such an address. [`Resolver`] checks host names.
pub fn names_forbidden(url: &Url) -> bool {
    let Some(host) = url.host_str() else { return false };
    // An IPv6 address in a URL has brackets.
    host.trim_matches(['[', ']']).parse().is_ok_and(is_forbidden)
}

/// The system's resolver, which fails for a name that has such an address.
pub struct Resolver;

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let addresses: Vec<_> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            if addresses.iter().any(|address| is_forbidden(address.ip())) {
                return Err(REFUSAL.into());
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It only parses the addresses.
    #[test]
    fn metadata_address_is_recognized_in_any_notation() {
        let is_refused = |host: &str| names_forbidden(&format!("http://{host}/").parse().unwrap());
        for host in ["169.254.0.1", "0xa9fe0001", "[::ffff:169.254.0.1]", "[fe80::1]", "[fd00:ec2::254]"] {
            assert!(is_refused(host), "{host}");
        }
        for host in ["10.0.0.1", "127.0.0.1", "[fd00::1]", "registry.example"] {
            assert!(!is_refused(host), "{host}");
        }
    }
}
