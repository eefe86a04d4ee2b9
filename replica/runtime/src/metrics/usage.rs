//! The metrics of the state's size and quota, and of the other limits.

use lockstep_engine::Status;
use lockstep_telemetry::{metrics, signed};
use lockstep_wire::{Warning, WarningKind};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

metrics! {
    pub(crate) struct UsageMetrics {
        /// Size of the state, as the quota counts it
        state_bytes: Gauge = "state_bytes",
        /// 1 if the state has outgrown this replica's memory, so that it is read from the volume
        on_disk: Gauge = "state_on_disk",
        /// Size of the changes that such a state has written to the volume since its last snapshot
        run_bytes: Gauge = "state_run_bytes",
        /// Reads of such a state's files, which the kernel may have cached
        file_reads: Counter = "state_file_reads",
        /// Size above which the state cannot grow, or 0 if there is no quota
        quota_bytes: Gauge = "state_quota_bytes",
        /// Largest state that this replica's memory and volume hold safely
        capacity_bytes: Gauge = "state_capacity_bytes",
        /// 1 if this replica's volume has only its reserve for deletes left
        disk_low: Gauge = "disk_low",
        /// 1 if a limit of this kind is near, and 2 if it has been reached
        warnings: Family<[(&'static str, &'static str); 1], Gauge> = "warning",
    }
}

impl UsageMetrics {
    pub fn observe_warnings(&self, warnings: &[Warning]) {
        for kind in WarningKind::ALL {
            let level = match warnings.iter().find(|warning| warning.kind == *kind) {
                None => 0,
                Some(warning) if warning.is_reached => 2,
                Some(_) => 1,
            };
            self.warnings.get_or_create(&[("kind", kind.name())]).set(level);
        }
    }

    pub fn observe_status(&self, status: &Status) {
        self.state_bytes.set(signed(status.machine.state_bytes));
        self.on_disk.set(status.spill.has_spilled.into());
        self.run_bytes.set(signed(status.spill.run_bytes));
        self.file_reads.inc_by(status.spill.reads.saturating_sub(self.file_reads.get()));
        self.quota_bytes.set(signed(status.usage.quota_bytes.unwrap_or(0)));
        self.capacity_bytes.set(signed(status.usage.capacity_bytes.unwrap_or(0)));
        self.disk_low.set(status.usage.disk_low.into());
    }
}
