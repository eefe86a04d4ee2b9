//! Finds the links that the running members lack.
//!
//! In the Byzantine model, each status says which members the replica hears. In the crash model, only the leader's
//! does, so the operator tests every other link: it asks one end to relay the status of the other.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use lockstep_types::{Genesis, NotReadyCode, Slot};

use crate::cluster::replicas::Link;
use crate::model::observed::links::{MissingLinks, PeerLink};
use crate::model::observed::{Observed, Replica};
use crate::model::site::Place;
use crate::model::validate::Service;
use crate::state::link_monitor::{LinkMonitor, Verdict};

/// The timeout of a test. A replica that lacks the link says so without calling anyone.
const TEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The words with which it does. Other failures of the call have the same code.
const NOT_CONNECTED: &str = "the replica that relays statuses is not connected to";

/// Where the verdict on a link comes from.
#[derive(Debug, PartialEq, Eq)]
enum Source {
    /// A status has it.
    Reported(Verdict),
    /// The replica at this place must be asked for the status of the member in this slot.
    Relay(Place, Slot),
}

/// Returns the missing links. The reports of a Byzantine service must have been examined.
pub async fn observe(service: &Service, observed: &Observed, monitor: &mut LinkMonitor) -> MissingLinks {
    let Some(genesis) = &service.recorded else { return MissingLinks::default() };
    let now = Instant::now();
    let mut verdicts = BTreeMap::new();
    let mut tests = Vec::new();
    for (link, source) in sources(observed, genesis) {
        let verdict = match source {
            Source::Reported(verdict) => verdict,
            Source::Relay(place, slot) => {
                if let Some(replica) = observed.link(place)
                    && monitor.try_test(link, now)
                {
                    tests.push(async move { (link, test(&replica, slot).await) });
                }
                Verdict::Unknown
            }
        };
        verdicts.insert(link, verdict);
    }
    verdicts.extend(join_all(tests).await);
    monitor.record(service, &verdicts, now)
}

/// Returns the links that should exist between the running members.
fn sources(observed: &Observed, genesis: &Genesis) -> BTreeMap<PeerLink, Source> {
    let configuration = observed.members(genesis).configuration;
    let is_member = |replica: &Replica| configuration.slot_of(replica.id).is_some();
    let votes = |replica: &Replica| configuration.voters().values().any(|id| *id == replica.id);
    let running: Vec<(Place, &Replica)> =
        observed.everywhere().filter(|(_, replica)| is_member(replica) && is_running(replica, genesis)).collect();

    let mut sources = BTreeMap::new();
    for &(place, from) in &running {
        for &(_, to) in &running {
            if from.id == to.id || (!votes(from) && !votes(to)) {
                continue;
            }
            let link = PeerLink { from: from.id, to: to.id };
            let source = match observed.byzantine {
                Some(_) if votes(to) => as_heard(observed, link),
                Some(_) => None,
                None => as_tested(place, from, to),
            };
            if let Some(source) = source {
                sources.insert(link, source);
            }
        }
    }
    sources
}

/// Returns true if a replica's engine runs, so that it should be connected to the others.
fn is_running(replica: &Replica, genesis: &Genesis) -> bool {
    use NotReadyCode::{NotBootstrapped, Removed, Retired, Starting, Stopping};
    let is_absent = matches!(replica.not_ready, Some(NotBootstrapped | Starting | Stopping | Retired | Removed));
    replica.service == Some(genesis.service) && replica.members.is_some() && !is_absent
}

/// Takes a link of a Byzantine service from the status of its receiving end. Each end judges one direction, so neither
/// can vouch for their connection alone.
fn as_heard(observed: &Observed, link: PeerLink) -> Option<Source> {
    let (_, report) = observed.details.all_reports().find(|(_, report)| report.status.replica == link.to)?;
    let sender = report.status.members.iter().find(|member| member.replica == link.from)?;
    Some(Source::Reported(if sender.connected { Verdict::Works } else { Verdict::Missing }))
}

/// Returns the source for a link in the crash model. `place` is that of `from`.
fn as_tested(place: Place, from: &Replica, to: &Replica) -> Option<Source> {
    // A response to the leader has used both directions.
    if from.connected_peers.contains(&to.id) || to.connected_peers.contains(&from.id) {
        return Some(Source::Reported(Verdict::Works));
    }
    // A replica that is still joining may not know the other member yet.
    let slot = from.members.as_ref()?.configuration.slot_of(to.id)?;
    Some(Source::Relay(place, slot))
}

/// Tests the link from `replica` to the member in `slot`. A release before 0.1.3 gives no result.
async fn test(replica: &Link, slot: Slot) -> Verdict {
    let Ok(client) = replica.connect() else { return Verdict::Unknown };
    match client.with_timeout(TEST_TIMEOUT).relay_status(slot).await {
        Ok(_) => Verdict::Works,
        Err(error) if error.to_string().contains(NOT_CONNECTED) => Verdict::Missing,
        Err(_) => Verdict::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use lockstep_client::{MemberStatus, ReplicaStatus, StatusReport};
    use lockstep_types::{Height, ReplicaId};

    use super::*;
    use crate::conditions::tests::observed;
    use crate::model::validate::tests::genesis;

    fn id(number: u8) -> ReplicaId {
        ReplicaId::from_bytes([number; 16])
    }

    fn replica(observed: &mut Observed, ordinal: usize) -> &mut Replica {
        observed.pods.get_mut(&ordinal).and_then(|pod| pod.replica.as_mut()).expect("a replica")
    }

    /// Returns the ends of the links whose source is `selected`.
    fn links(observed: &Observed, selected: impl Fn(&Source) -> bool) -> Vec<(u8, u8)> {
        let links = sources(observed, &genesis(3)).into_iter().filter(|(_, source)| selected(source));
        links.map(|(link, _)| (link.from.as_bytes()[0], link.to.as_bytes()[0])).collect()
    }

    #[test]
    fn links_are_tested_unless_the_leader_vouches_or_an_end_is_restarting() {
        let tested = |observed: &Observed| links(observed, |source| matches!(source, Source::Relay(..)));
        let mut cluster = observed(3);
        replica(&mut cluster, 0).connected_peers = [id(2), id(3)].into();
        assert_eq!(tested(&cluster), [(2, 3), (3, 2)]);
        let link = PeerLink { from: id(2), to: id(3) };
        assert_eq!(sources(&cluster, &genesis(3))[&link], Source::Relay(Place::Local(1), Slot::new(3)));

        replica(&mut cluster, 0).connected_peers.clear();
        replica(&mut cluster, 2).not_ready = Some(NotReadyCode::Stopping);
        assert_eq!(tested(&cluster), [(1, 2), (2, 1)]);
    }

    #[test]
    fn byzantine_replica_cannot_vouch_for_a_link_alone() {
        let mut cluster = Observed { byzantine: Some(Default::default()), ..observed(3) };
        for (ordinal, own) in (1..=3).enumerate() {
            let member = |other: u8| MemberStatus {
                replica: id(other),
                slot: Slot::new(other.into()),
                acknowledged: Height::ZERO,
                connected: (own, other) != (2, 3),
                votes: true,
            };
            let status = ReplicaStatus { members: (1..=3).map(member).collect(), ..ReplicaStatus::unborn(id(own), 1) };
            cluster.details.reports.insert(ordinal, StatusReport::new(status, None));
        }
        assert_eq!(links(&cluster, |source| *source != Source::Reported(Verdict::Works)), [(3, 2)]);
    }

    #[test]
    fn replica_reports_a_missing_link_in_the_expected_words() {
        assert!(include_str!("../../../replica/runtime/src/peers/report.rs").contains(NOT_CONNECTED));
    }
}
