//! The operator's Prometheus metrics. Their names call a reconcile a "pass".

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::model::object::Kind;

/// One label and its value.
type Label = [(&'static str, &'static str); 1];

/// The prefix of all metric names except `process_*`.
const PREFIX: &str = "lockstep_operator";

/// The values of the `result` label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReconcileResult {
    Acted,
    Conflict,
    Converged,
    Failed,
    Invalid,
    Refused,
    Unreadable,
    Waiting,
}

impl ReconcileResult {
    const ALL: [Self; 8] = [
        Self::Acted,
        Self::Conflict,
        Self::Converged,
        Self::Failed,
        Self::Invalid,
        Self::Refused,
        Self::Unreadable,
        Self::Waiting,
    ];

    fn label(self) -> Label {
        let value = match self {
            Self::Acted => "acted",
            Self::Conflict => "conflict",
            Self::Converged => "converged",
            Self::Failed => "failed",
            Self::Invalid => "invalid",
            Self::Refused => "refused",
            Self::Unreadable => "unreadable",
            Self::Waiting => "waiting",
        };
        [("result", value)]
    }
}

/// Handles to the metrics. Clones share their values.
#[derive(Clone)]
pub struct Metrics {
    reconciles: Family<Label, Counter>,
    reconcile_seconds: Histogram,
    writes: Family<[(&'static str, String); 1], Counter>,
    leader: Gauge,
    ready: Family<[(&'static str, String); 2], Gauge>,
    faulty: Family<[(&'static str, String); 2], Gauge>,
    backed_up: Family<[(&'static str, String); 2], Gauge>,
    archived_until: Family<[(&'static str, String); 2], Gauge>,
    last_backup: Family<[(&'static str, String); 2], Gauge>,
    expiry: Family<[(&'static str, String); 2], Gauge>,
}

impl Default for Metrics {
    fn default() -> Self {
        let reconciles = Family::<Label, Counter>::default();
        // Export every result from the start, so that Prometheus sees its first occurrence as an increase.
        for result in ReconcileResult::ALL {
            drop(reconciles.get_or_create(&result.label()));
        }
        Metrics {
            reconciles,
            // From 5 ms to about 40 s.
            reconcile_seconds: Histogram::new(exponential_buckets(0.005, 2.0, 14)),
            writes: Family::default(),
            leader: Gauge::default(),
            ready: Family::default(),
            faulty: Family::default(),
            backed_up: Family::default(),
            archived_until: Family::default(),
            last_backup: Family::default(),
            expiry: Family::default(),
        }
    }
}

impl Metrics {
    /// Counts a finished reconcile.
    pub fn count_reconcile(&self, result: ReconcileResult) {
        self.reconciles.get_or_create(&result.label()).inc();
    }

    /// Records the duration of a reconcile, whatever its result.
    pub fn observe_duration(&self, duration: Duration) {
        self.reconcile_seconds.observe(duration.as_secs_f64());
    }

    /// Sets the readiness of a resource.
    pub fn set_ready(&self, namespace: &str, name: &str, ready: bool) {
        self.ready.get_or_create(&resource_labels(namespace, name)).set(i64::from(ready));
    }

    /// Sets the number of members of a Byzantine service against which there is evidence.
    pub fn set_faulty(&self, namespace: &str, name: &str, members: usize) {
        self.faulty.get_or_create(&resource_labels(namespace, name)).set(i64::try_from(members).unwrap_or(i64::MAX));
    }

    /// Sets whether a resource is backed up, and the Unix times of its newest verified backup and of the end of its
    /// archive. `None` removes a series.
    pub fn set_backups(
        &self,
        namespace: &str,
        name: &str,
        is_good: Option<bool>,
        time: Option<i64>,
        archived: Option<i64>,
    ) {
        let labels = resource_labels(namespace, name);
        let series =
            [(&self.backed_up, is_good.map(i64::from)), (&self.last_backup, time), (&self.archived_until, archived)];
        for (family, value) in series {
            if let Some(value) = value {
                family.get_or_create(&labels).set(value);
            } else {
                family.remove(&labels);
            }
        }
    }

    /// Sets the time at which the first certificate of a resource expires. `None` removes the series.
    pub fn set_certificate_expiry(&self, namespace: &str, name: &str, time: Option<SystemTime>) {
        let labels = resource_labels(namespace, name);
        let seconds = time.and_then(|time| i64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_secs()).ok());
        if let Some(seconds) = seconds {
            self.expiry.get_or_create(&labels).set(seconds);
        } else {
            self.expiry.remove(&labels);
        }
    }

    /// Removes the series of a deleted resource.
    pub fn remove_resource(&self, namespace: &str, name: &str) {
        self.ready.remove(&resource_labels(namespace, name));
        self.faulty.remove(&resource_labels(namespace, name));
        self.set_backups(namespace, name, None, None, None);
        self.expiry.remove(&resource_labels(namespace, name));
    }

    /// Counts a write to the API server.
    pub fn count_write(&self, kind: Kind) {
        self.count_write_of(kind.as_str());
    }

    /// Counts a write to the API server by the name of its kind.
    pub fn count_write_of(&self, kind: &str) {
        self.writes.get_or_create(&[("kind", kind.to_owned())]).inc();
    }

    /// Sets whether this process is the active operator.
    pub fn set_leader(&self, leader: bool) {
        self.leader.set(i64::from(leader));
    }

    /// Returns a registry with these metrics and those of the process.
    pub fn registry(&self) -> Registry {
        let mut root = Registry::default();
        lockstep_telemetry::register(&mut root, PREFIX, env!("CARGO_PKG_VERSION"));
        let registry = root.sub_registry_with_prefix(PREFIX);
        registry.register("passes", "Reconciles, by result", self.reconciles.clone());
        registry.register(
            "writes",
            "Writes to the API server, by kind; a converged service causes none",
            self.writes.clone(),
        );
        registry.register("pass_seconds", "Duration of a reconcile", self.reconcile_seconds.clone());
        registry.register("leader", "1 if this process holds the lease", self.leader.clone());
        registry.register(
            "resource_ready",
            "1 if a ReplicatedService was Ready at its last reconcile; exported only by the lease holder",
            self.ready.clone(),
        );
        registry.register(
            "resource_faulty_replicas",
            "Members of a Byzantine service that have signed conflicting votes; exported only by the lease holder",
            self.faulty.clone(),
        );
        registry.register(
            "resource_backed_up",
            "1 if a service with a backup schedule has the condition BackedUp; exported only by the lease holder",
            self.backed_up.clone(),
        );
        registry.register(
            "resource_last_backup_timestamp_seconds",
            "Unix time at which a service's newest verified backup started; exported only by the lease holder",
            self.last_backup.clone(),
        );
        registry.register(
            "resource_archived_until_timestamp_seconds",
            "Unix time up to which a service's archive is known to have every write; exported only by the lease holder",
            self.archived_until.clone(),
        );
        registry.register(
            "resource_certificate_expiry_timestamp_seconds",
            "Time at which the first certificate in a service's Secrets expires; exported only by the lease holder",
            self.expiry.clone(),
        );
        root
    }
}

/// The first label is not called `namespace`, because Prometheus uses that for the namespace of the operator's pod.
fn resource_labels(namespace: &str, name: &str) -> [(&'static str, String); 2] {
    [("resource_namespace", namespace.to_owned()), ("resource", name.to_owned())]
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    fn page(metrics: &Metrics) -> String {
        let mut page = String::new();
        encode(&mut page, &metrics.registry()).expect("writing to a string cannot fail");
        page
    }

    #[test]
    fn removed_resource_has_no_series() {
        let metrics = Metrics::default();
        metrics.set_ready("apps", "kv", false);
        metrics.set_ready("apps", "other", true);
        let ready = || {
            let page = page(&metrics);
            let lines = page.lines().filter(|line| line.starts_with("lockstep_operator_resource_ready{"));
            lines.map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(ready().len(), 2);
        metrics.remove_resource("apps", "kv");
        assert_eq!(ready(), ["lockstep_operator_resource_ready{resource_namespace=\"apps\",resource=\"other\"} 1"]);
    }

    /// The alerts and the dashboard are checked against the golden file.
    #[test]
    fn metrics_page_matches_the_golden_file() {
        let metrics = Metrics::default();
        metrics.count_write(Kind::Pod);
        metrics.set_ready("apps", "kv", true);
        metrics.set_faulty("apps", "kv", 0);
        metrics.set_backups("apps", "kv", Some(true), Some(1), Some(1));
        metrics.set_certificate_expiry("apps", "kv", Some(UNIX_EPOCH));
        metrics.observe_duration(Duration::from_millis(7));
        lockstep_telemetry::assert_matches_golden(&page(&metrics), "operator");
    }
}
