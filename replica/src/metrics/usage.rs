//! The metrics of the state's size and quota.

use lockstep_engine::Status;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::signed;

#[derive(Debug, Default)]
pub(super) struct UsageMetrics {
    state_bytes: Gauge,
    quota_bytes: Gauge,
    capacity_bytes: Gauge,
    disk_low: Gauge,
}

impl UsageMetrics {
    pub fn register(&self, registry: &mut Registry) {
        for (name, help, gauge) in [
            ("state_bytes", "Size of the state, as the quota counts it", &self.state_bytes),
            (
                "state_quota_bytes",
                "Size above which the state cannot grow, or 0 if there is no quota",
                &self.quota_bytes,
            ),
            (
                "state_capacity_bytes",
                "Largest state that this replica's memory and volume hold safely",
                &self.capacity_bytes,
            ),
            ("disk_low", "1 if this replica's volume has only its reserve for deletes left", &self.disk_low),
        ] {
            registry.register(name, help, gauge.clone());
        }
    }

    pub fn observe_status(&self, status: &Status) {
        self.state_bytes.set(signed(status.machine.state_bytes));
        self.quota_bytes.set(signed(status.usage.quota_bytes.unwrap_or(0)));
        self.capacity_bytes.set(signed(status.usage.capacity_bytes.unwrap_or(0)));
        self.disk_low.set(status.usage.disk_low.into());
    }
}
