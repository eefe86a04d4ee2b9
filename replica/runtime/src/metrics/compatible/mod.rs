//! The metrics that have etcd's names, for its dashboards and alerts (`docs/reference/etcd.md#metrics`).
//!
//! Each scrape builds their registry anew, mostly from the replica's other measurements. A value that is unknown is
//! therefore absent, and so is a member that has been removed.
//!
//! The library appends `_total` to the name of a counter. Where a name ends in `_total` here, etcd has a gauge.
//!
//! The module [`peers`] counts the traffic with each peer, and etcd's front end counts its calls.

mod peers;

use lockstep_engine::Status;
use lockstep_replica_ingress::observe::EtcdScrape;
use lockstep_telemetry::{Rows, signed};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

pub(crate) use peers::PeerTraffic;

use super::Metrics;

impl Metrics {
    /// Like [`Metrics::page`], with etcd's metrics. There is no status until the engine has started.
    pub fn page_with_etcd(&self, scrape: &EtcdScrape<'_>, status: Option<&Status>) -> String {
        let mut registry = Registry::default();
        self.register_server(&mut registry, scrape);
        if let Some(status) = status {
            register_store(&mut registry, scrape, status);
            self.peer_traffic.register(&mut registry, scrape, status);
        }
        (scrape.register_calls)(&mut registry);
        self.page_with(&registry)
    }

    fn register_server(&self, registry: &mut Registry, scrape: &EtcdScrape<'_>) {
        let id = scrape.label_of(scrape.replica);
        let minor = scrape.version.rsplit_once('.').map_or(scrape.version, |(minor, _)| minor);
        for (name, help, label, value) in [
            ("etcd_server_version", "Release of etcd whose API is served", "server_version", scrape.version),
            ("etcd_cluster_version", "Minor release of etcd whose API is served", "cluster_version", minor),
            ("etcd_server_id", "Member id of this replica", "server_id", id.as_str()),
        ] {
            let mut rows = Rows::default();
            rows.push(vec![(label, value.to_owned())], ConstGauge::new(1_i64));
            registry.register(name, help, rows);
        }
        for (name, help, gauge) in [
            ("etcd_server_has_leader", "1 if this replica knows a leader", &self.leader_known),
            ("etcd_server_is_leader", "1 if this replica is the leader", &self.is_leader),
            ("etcd_server_proposals_pending", "Writes of this replica that await a commit", &self.commands_pending),
        ] {
            registry.register(name, help, gauge.clone());
        }
        let help = "Leader changes observed by this replica";
        registry.register("etcd_server_leader_changes_seen", help, self.leader_changes.clone());
        let failed = ConstCounter::new(self.commands_failed.get() + scrape.held_writes);
        registry.register("etcd_server_proposals_failed", "Failed attempts to commit a write", failed);
        let help = "Time to write and sync one log batch";
        registry.register("etcd_disk_wal_fsync_duration_seconds", help, self.wal_sync_seconds.clone());
        let written = ConstGauge::new(signed(self.wal_bytes.get()));
        registry.register("etcd_disk_wal_write_bytes_total", "Bytes written to the log", written);
    }
}

fn register_store(registry: &mut Registry, scrape: &EtcdScrape<'_>, status: &Status) {
    let mut gauge = |name: &str, help: &str, value: i64| registry.register(name, help, ConstGauge::new(value));
    let is_learner = status.members.iter().any(|member| member.slot == status.slot && !member.votes);
    gauge("etcd_server_is_learner", "1 if this replica is a standby", is_learner.into());
    gauge(
        "etcd_server_proposals_committed_total",
        "Height of the last committed block",
        signed(status.committed.get()),
    );
    gauge("etcd_server_proposals_applied_total", "Height of the last applied block", signed(status.applied.get()));

    let Some(sample) = &scrape.sample else { return };
    // The store is in memory and has no free pages.
    for name in ["etcd_mvcc_db_total_size_in_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes"] {
        gauge(name, "Size of the state, as the quota counts it", signed(status.machine.state_bytes));
    }
    if let Some(quota) = status.usage.quota_bytes {
        gauge("etcd_server_quota_backend_bytes", "Size above which the state cannot grow", signed(quota));
    }
    if let Some(keys) = scrape.keys {
        gauge("etcd_debugging_mvcc_keys_total", "Keys at the newest revision", signed(keys));
    }
    gauge("etcd_debugging_mvcc_current_revision", "Newest revision", sample.head.revision);
    gauge("etcd_debugging_mvcc_compact_revision", "Revision of the last compaction, or -1", sample.head.compacted);
    gauge("etcd_debugging_mvcc_watcher_total", "Open watches", signed(sample.watches as u64));
    gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams", signed(sample.watch_streams as u64));
}
