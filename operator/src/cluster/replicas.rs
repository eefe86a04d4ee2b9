//! Calls to the replicas' admin API.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use lockstep_client::{AdminClient, AdminError, ReplicaStatus, Role, Routes, SiteStatement, StateDoubt, StatusReport};
use lockstep_tls::Certificates;
use lockstep_types::{Genesis, NotReadyCode, ReplicaId, Slot};

use crate::build::CLIENT_PORT;
use crate::model::observed::{Diverged, Members, Observed, Replica, Token};
use crate::model::site::Place;

/// The timeout of a status call. A replica answers without consulting its peers, so this only allows for a busy node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum lag, in blocks, at which a standby counts as caught up. A ready voter may lag considerably more.
const CAUGHT_UP_LAG: u64 = 64;
/// A standby counts as caught up only if it heard from the leader within this time.
const CAUGHT_UP_CONTACT: Duration = Duration::from_secs(1);

/// Returns the client address of the replica in the pod with IP address `pod`.
pub fn address(pod: &str) -> String {
    match pod.parse() {
        Ok(IpAddr::V6(address)) => format!("[{address}]:{CLIENT_PORT}"),
        _ => format!("{pod}:{CLIENT_PORT}"),
    }
}

/// Fetches the status of a replica.
pub async fn status(link: &Link) -> Result<StatusReport, AdminError> {
    let report = link.connect()?.with_timeout(STATUS_TIMEOUT).status_report().await;
    report.inspect_err(|error| tracing::debug!(%error, "status call failed"))
}

/// Returns the parts of a report that decisions depend on.
pub fn replica(report: StatusReport) -> Replica {
    let deployment = report.machine.map(|machine| Box::new(machine.deployment));
    Replica { deployment, ..read(report.status, report.not_ready_code) }
}

/// Sends the genesis to all `replicas` concurrently. Idempotent.
pub async fn send_genesis(replicas: &[Link], genesis: &Genesis) -> Result<(), AdminError> {
    let calls = replicas.iter().map(async |link| link.connect()?.genesis(genesis).await.map(|_created| ()));
    join_all(calls).await.into_iter().collect()
}

/// Asks the leader to transfer leadership to `target`. Returns once another replica leads.
pub async fn hand_over(leader: &Link, target: ReplicaId) -> Result<(), AdminError> {
    leader.connect()?.hand_over(Some(target)).await.map(|_leader| ())
}

/// Gives a replica the statement of its site. Idempotent.
pub async fn announce(replica: &Link, statement: SiteStatement) -> Result<(), AdminError> {
    replica.connect()?.with_timeout(STATUS_TIMEOUT).announce_site(statement).await
}

/// Tells a replica to join the service in `slot`. Idempotent.
pub async fn join(replica: &Link, genesis: &Genesis, slot: Slot) -> Result<(), AdminError> {
    replica.connect()?.join(genesis, slot).await.map(|_created| ())
}

fn read(status: ReplicaStatus, not_ready_code: Option<NotReadyCode>) -> Replica {
    let lag = status.lag();
    let is_member =
        status.membership.as_ref().is_some_and(|known| known.configuration.slot_of(status.replica).is_some());
    let diverged =
        status.divergence.map(|found| Diverged { resolved: found.doubt == StateDoubt::Over, text: found.text });
    // A fenced or compiling replica applies nothing. In an idle service it would still show little or no lag.
    let is_applying =
        diverged.as_ref().is_none_or(|found| found.resolved) && not_ready_code != Some(NotReadyCode::ExecutionStalled);
    let hears_leader = status.leader_heard.is_some_and(|heard| heard <= CAUGHT_UP_CONTACT);
    let caught_up = is_member && is_applying && lag <= CAUGHT_UP_LAG && hears_leader;

    let members = status.membership.map(|known| Members { configuration: known.configuration, settled: known.settled });
    let is_leader = status.role == Role::Leader;
    let connected_peers = if is_leader {
        let others = status.members.iter().filter(|member| member.connected && member.replica != status.replica);
        others.map(|member| member.replica).collect()
    } else {
        BTreeSet::new()
    };
    Replica {
        members,
        caught_up,
        deployment: None,
        id: status.replica,
        service: status.service,
        genesis: status.genesis,
        is_leader,
        connected_peers,
        view: status.view,
        not_ready: status.not_ready.is_some().then(|| not_ready_code.unwrap_or(NotReadyCode::Unknown)),
        diverged,
        retired: status.retired.is_some(),
    }
}

/// The way to call one replica. It has either a certificate or a token, so the token is never sent over TLS.
#[derive(Clone)]
pub struct Link {
    /// The replica's address.
    pub address: String,
    /// The certificate, if the call uses TLS.
    pub certificates: Option<Certificates>,
    /// The admin token, if the call needs it.
    pub token: Option<String>,
}

impl Link {
    /// Creates a client.
    pub fn connect(&self) -> Result<AdminClient, AdminError> {
        debug_assert!(self.certificates.is_none() || self.token.is_none(), "the token must never be sent over TLS");
        AdminClient::connect_by(&self.secure(Routes::default()), &self.address, self.token.as_deref())
    }

    /// Makes `routes` use TLS if this link does.
    pub fn secure(&self, routes: Routes) -> Routes {
        match self.certificates.clone() {
            Some(certificates) => routes.with_tls(certificates),
            None => routes,
        }
    }
}

impl Observed {
    /// Returns the way to call the replica at this place, or `None` if its address or the credentials are missing.
    pub fn link(&self, place: Place) -> Option<Link> {
        match place {
            Place::Local(ordinal) => self.local_link(ordinal),
            // The replicas of other sites are called only over TLS.
            Place::Remote(pod) => {
                let address = self.sites.addresses.get(&pod)?.clone();
                Some(Link { address, certificates: Some(self.tls.admin.clone()?), token: None })
            }
        }
    }

    fn local_link(&self, ordinal: usize) -> Option<Link> {
        let address = self.addresses.get(&ordinal)?.clone();
        let uses_tls = self.tls.pods.get(&ordinal).is_some_and(|pod| !pod.is_plaintext());
        if uses_tls {
            return Some(Link { address, certificates: Some(self.tls.admin.clone()?), token: None });
        }
        let Token::Present(token) = &self.token else { return None };
        Some(Link { address, certificates: None, token: Some(token.clone()) })
    }
}

#[cfg(test)]
mod tests {
    use lockstep_client::{Divergence, MemberStatus, Membership};
    use lockstep_types::Height;

    use super::*;
    use crate::model::validate::tests::genesis;

    #[test]
    fn address_has_the_client_port_for_ipv4_and_ipv6() {
        assert_eq!(address("10.1.2.3"), "10.1.2.3:7400");
        assert_eq!(address("fd00::1"), "[fd00::1]:7400");
    }

    #[test]
    fn readiness_does_not_depend_on_the_message_text() {
        let replica = |message: Option<&str>, code| {
            let status = ReplicaStatus::unborn(ReplicaId::from_bytes([1; 16]), 1);
            read(ReplicaStatus { not_ready: message.map(str::to_owned), ..status }, code)
        };
        let lagging = |message| replica(Some(message), Some(NotReadyCode::Lagging));
        assert_eq!(lagging("lags 300 blocks").not_ready, Some(NotReadyCode::Lagging));
        assert_eq!(lagging("lags 300 blocks"), lagging("lags 4711 blocks"));
        assert_eq!(replica(Some("lags 300 blocks"), None).not_ready, Some(NotReadyCode::Unknown));
        assert_eq!(replica(None, None).not_ready, None);
    }

    #[test]
    fn only_a_leader_reports_connected_peers() {
        let id = |number: u8| ReplicaId::from_bytes([number; 16]);
        let member = |number: u8, connected| MemberStatus {
            replica: id(number),
            slot: Slot::new(u32::from(number)),
            acknowledged: Height::ZERO,
            connected,
            votes: true,
        };
        let connected_peers = |role| {
            let status = ReplicaStatus {
                role,
                members: vec![member(1, true), member(2, false), member(3, true)],
                ..ReplicaStatus::unborn(id(1), 1)
            };
            read(status, None).connected_peers.into_iter().collect::<Vec<_>>()
        };
        assert_eq!(connected_peers(Role::Leader), [id(3)]);
        assert_eq!(connected_peers(Role::Follower), []);
    }

    #[test]
    fn standby_suspected_of_divergence_is_not_caught_up() {
        let genesis = genesis(1);
        let (id, configuration) = (genesis.voters[0], genesis.configuration());
        let caught_up = |doubt: Option<StateDoubt>| {
            let divergence = doubt.map(|doubt| Divergence {
                doubt,
                block: Height::new(3),
                exact: true,
                key: None,
                witness: Some(Slot::new(2)),
                text: "its state differs".to_owned(),
            });
            let status = ReplicaStatus {
                membership: Some(Membership {
                    configuration: configuration.clone(),
                    height: Height::ZERO,
                    settled: true,
                }),
                leader_heard: Some(Duration::ZERO),
                divergence,
                ..ReplicaStatus::unborn(id, 1)
            };
            read(status, None).caught_up
        };
        assert!(caught_up(None) && caught_up(Some(StateDoubt::Over)));
        assert!(!caught_up(Some(StateDoubt::Fenced)) && !caught_up(Some(StateDoubt::Open)));
    }
}
