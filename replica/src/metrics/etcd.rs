//! The metrics of etcd's API. They are sampled at scrape time, and stay 0 in a service with another state machine.

use lockstep_etcd::Head;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::signed;

/// The state of the store and of this replica's watches at one moment.
pub(crate) struct EtcdSample {
    pub head: Head,
    pub leases: u32,
    pub watches: usize,
    pub watch_lag: i64,
}

#[derive(Debug, Default)]
pub(super) struct EtcdMetrics {
    revision: Gauge,
    compacted_revision: Gauge,
    leases: Gauge,
    watches: Gauge,
    watch_lag_revisions: Gauge,
}

impl EtcdMetrics {
    pub fn register(&self, registry: &mut Registry) {
        for (name, help, gauge) in [
            (
                "etcd_revision",
                "Newest revision of etcd's API that this replica has applied, or 0 for another state machine",
                &self.revision,
            ),
            (
                "etcd_compacted_revision",
                "Revision of the last compaction of etcd's history, or 0 if there was none",
                &self.compacted_revision,
            ),
            ("etcd_leases", "Leases of etcd's API in the service", &self.leases),
            ("etcd_watches", "Watches of etcd's API that this replica serves", &self.watches),
            (
                "etcd_watch_lag_revisions",
                "Revisions by which this replica's slowest watch of etcd's API is behind its state",
                &self.watch_lag_revisions,
            ),
        ] {
            registry.register(name, help, gauge.clone());
        }
    }

    pub fn observe(&self, sample: &EtcdSample) {
        self.revision.set(sample.head.revision);
        self.compacted_revision.set(sample.head.compacted.max(0));
        self.leases.set(sample.leases.into());
        self.watches.set(signed(sample.watches as u64));
        self.watch_lag_revisions.set(sample.watch_lag);
    }
}
