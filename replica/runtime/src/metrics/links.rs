//! The metrics of the links to the peers.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use lockstep_engine::Status;
use lockstep_telemetry::metrics;
use prometheus_client::metrics::gauge::Gauge;

metrics! {
    pub(crate) struct LinkMetrics {
        /// Round trip to the most distant connected peer
        round_trip: Gauge<f64, AtomicU64> = "peer_round_trip_seconds",
        /// Time for which data waits behind other data on the most congested link to a peer
        lag: Gauge<f64, AtomicU64> = "peer_lag_seconds",
        /// Election timeout, as adapted to the network
        election_timeout: Gauge<f64, AtomicU64> = "election_timeout_seconds",
    }
}

impl LinkMetrics {
    pub(super) fn observe_status(&self, status: &Status) {
        let seconds = |micros| Duration::from_micros(micros).as_secs_f64();
        self.round_trip.set(seconds(status.links.iter().map(|link| link.round_trip).max().unwrap_or(0)));
        self.lag.set(seconds(status.links.iter().map(|link| link.lag).max().unwrap_or(0)));
        self.election_timeout.set(seconds(status.election_timeout_us));
    }
}
