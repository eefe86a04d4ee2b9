//! The traffic with each peer. The core thread counts it, once for each frame, and shares the lock only with scrapes.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockstep_engine::Status;
use lockstep_replica_ingress::observe::EtcdScrape;
use lockstep_telemetry::Rows;
use lockstep_types::Slot;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// The measurements of the other members.
#[derive(Debug, Default)]
pub(crate) struct PeerTraffic(Mutex<BTreeMap<Slot, Peer>>);

#[derive(Debug)]
struct Peer {
    sent_bytes: u64,
    received_bytes: u64,
    failures: u64,
    round_trips: Histogram,
}

impl Default for Peer {
    fn default() -> Self {
        // The buckets are etcd's.
        let round_trips = Histogram::new(exponential_buckets(0.0001, 2.0, 16));
        Peer { sent_bytes: 0, received_bytes: 0, failures: 0, round_trips }
    }
}

impl PeerTraffic {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Slot, Peer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn observe_sent(&self, to: Slot, bytes: usize) {
        self.lock().entry(to).or_default().sent_bytes += bytes as u64;
    }

    pub fn observe_received(&self, from: Slot, bytes: usize) {
        self.lock().entry(from).or_default().received_bytes += bytes as u64;
    }

    /// Counts a message that was dropped, because the peer is not connected or its queue is full.
    pub fn observe_failure(&self, to: Slot) {
        self.lock().entry(to).or_default().failures += 1;
    }

    /// Samples the round trips, and forgets the replicas that are not members.
    pub(in crate::metrics) fn observe_status(&self, status: &Status) {
        let mut peers = self.lock();
        for link in &status.links {
            let seconds = Duration::from_micros(link.round_trip).as_secs_f64();
            peers.entry(link.peer).or_default().round_trips.observe(seconds);
        }
        peers.retain(|slot, _| status.members.iter().any(|member| member.slot == *slot));
    }

    pub(super) fn register(&self, registry: &mut Registry, scrape: &EtcdScrape<'_>, status: &Status) {
        let mut known = Rows::default();
        let mut active = Rows::default();
        let mut sent = Rows::default();
        let mut received = Rows::default();
        let mut failures = Rows::default();
        let mut seconds = Rows::default();

        for member in &status.members {
            let label = |name| (name, scrape.label_of(member.replica));
            let pair = vec![("Local", scrape.label_of(scrape.replica)), label("Remote")];
            known.push(pair.clone(), ConstGauge::new(1_i64));
            if member.slot == status.slot {
                continue;
            }

            let is_active = status.links.iter().any(|link| link.peer == member.slot);
            active.push(pair, ConstGauge::new(i64::from(is_active)));
            let mut peers = self.lock();
            let peer = peers.entry(member.slot).or_default();
            sent.push(vec![label("To")], ConstCounter::new(peer.sent_bytes));
            received.push(vec![label("From")], ConstCounter::new(peer.received_bytes));
            failures.push(vec![label("To")], ConstCounter::new(peer.failures));
            seconds.push(vec![label("To")], peer.round_trips.clone());
        }

        for (name, help, rows) in [
            ("etcd_network_known_peers", "1 for each member, including this replica", known),
            ("etcd_network_active_peers", "1 if the link to a peer works in both directions", active),
            ("etcd_network_peer_sent_bytes", "Bytes of messages sent to a peer", sent),
            ("etcd_network_peer_received_bytes", "Bytes of messages received from a peer", received),
            ("etcd_network_peer_sent_failures", "Messages dropped because a peer is unreachable or slow", failures),
            ("etcd_network_peer_round_trip_time_seconds", "Samples of the shortest recent round trip", seconds),
        ] {
            registry.register(name, help, rows);
        }
    }
}
