//! The metrics of etcd's API. They are sampled at scrape time, and stay 0 in a service with another state machine.

use lockstep_replica_ingress::observe::EtcdSample;
use lockstep_telemetry::{metrics, signed};
use prometheus_client::metrics::gauge::Gauge;

metrics! {
    pub(crate) struct EtcdMetrics {
        /// Newest revision of etcd's API that this replica has applied, or 0 for another state machine
        revision: Gauge = "etcd_revision",
        /// Revision of the last compaction of etcd's history, or 0 if there was none
        compacted_revision: Gauge = "etcd_compacted_revision",
        /// Leases of etcd's API in the service
        leases: Gauge = "etcd_leases",
        /// Watches of etcd's API that this replica serves
        watches: Gauge = "etcd_watches",
        /// Revisions by which this replica's slowest watch of etcd's API is behind its state
        watch_lag_revisions: Gauge = "etcd_watch_lag_revisions",
    }
}

impl EtcdMetrics {
    pub fn observe(&self, sample: &EtcdSample) {
        self.revision.set(sample.head.revision);
        self.compacted_revision.set(sample.head.compacted.max(0));
        self.leases.set(sample.leases.into());
        self.watches.set(signed(sample.watches as u64));
        self.watch_lag_revisions.set(sample.watch_lag);
    }
}
