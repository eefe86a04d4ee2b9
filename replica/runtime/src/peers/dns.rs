//! Periodic DNS resolution of the names in `--peers`. One name may resolve to many replicas, and their addresses change
//! over time.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

/// The interval between lookups while a member is disconnected.
const FAST_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between lookups while all members are connected.
const SLOW_INTERVAL: Duration = Duration::from_secs(5);

/// The addresses that a name currently resolves to.
pub(super) type Listed = watch::Receiver<BTreeSet<SocketAddr>>;

/// Returns the delay before the next lookup.
pub(super) fn pause(all_connected: bool) -> Duration {
    if all_connected { SLOW_INTERVAL } else { FAST_INTERVAL }
}

/// Resolves a `host:port` name.
pub(super) async fn lookup(name: &str) -> io::Result<BTreeSet<SocketAddr>> {
    Ok(tokio::net::lookup_host(name).await?.collect())
}

/// Resolves a name forever and calls `dial` for every address of every result, including repeated ones.
///
/// A failed lookup keeps the previous addresses, so that a DNS outage does not disconnect the replicas.
pub(super) async fn follow(
    name: &str,
    mut lookup: impl AsyncFnMut(&str) -> io::Result<BTreeSet<SocketAddr>>,
    pause: impl Fn() -> Duration,
    dial: impl Fn(SocketAddr, Listed),
) {
    let (known, listed) = watch::channel(BTreeSet::new());
    let mut last_error = String::new();
    loop {
        match lookup(name).await {
            Ok(found) => {
                last_error.clear();
                known.send_replace(found);
                for address in listed.borrow().iter() {
                    dial(*address, listed.clone());
                }
            }
            Err(error) => {
                let text = error.to_string();
                if text != last_error {
                    tracing::info!(%name, %error, "failed to resolve a name in --peers");
                    last_error = text;
                }
            }
        }
        sleep(pause()).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::{BTreeMap, VecDeque};

    use super::*;

    fn address(number: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, number], 7401))
    }

    /// Runs [`follow`] on a sequence of lookup results. Returns each dialled address and whether it is still listed.
    async fn followed(answers: &[Option<&[u8]>]) -> BTreeMap<u8, bool> {
        let mut answers: VecDeque<_> = answers.iter().copied().collect();
        let (dialled, finished) = (RefCell::new(BTreeMap::new()), tokio::sync::Notify::new());
        let next = async |_: &str| match answers.pop_front() {
            Some(Some(found)) => Ok(found.iter().copied().map(address).collect()),
            Some(None) => Err(io::Error::other("no name server")),
            None => {
                finished.notify_one();
                std::future::pending().await
            }
        };
        let dial = |address: SocketAddr, listed: Listed| {
            dialled.borrow_mut().insert(address, listed);
        };
        tokio::select! {
            () = follow("peers:7401", next, || Duration::ZERO, dial) => {}
            () = finished.notified() => {}
        }
        let number = |address: &SocketAddr| match address.ip() {
            std::net::IpAddr::V4(ip) => ip.octets()[3],
            std::net::IpAddr::V6(_) => unreachable!("the test uses only IPv4"),
        };
        let dialled = dialled.into_inner();
        dialled.iter().map(|(address, listed)| (number(address), listed.borrow().contains(address))).collect()
    }

    #[tokio::test]
    async fn every_resolved_address_is_dialled() {
        assert_eq!(followed(&[Some(&[1, 2, 3])]).await, BTreeMap::from([(1, true), (2, true), (3, true)]));
    }

    #[tokio::test]
    async fn address_list_follows_dns_changes() {
        let expected = BTreeMap::from([(1, false), (2, true), (3, true)]);
        assert_eq!(followed(&[Some(&[1, 2]), Some(&[2, 3])]).await, expected);
    }

    #[tokio::test]
    async fn failed_lookup_keeps_previous_addresses() {
        assert_eq!(followed(&[Some(&[1, 2]), None, None]).await, BTreeMap::from([(1, true), (2, true)]));
    }
}
