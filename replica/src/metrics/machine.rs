//! The metrics of the state machine: its code, failures, events, timers and idempotency keys.

use lockstep_types::{FailureCode, MachineStatus};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::signed;

#[derive(Debug)]
pub(crate) struct MachineMetrics {
    feature_level: Gauge,
    version: Gauge,
    timers: Gauge,
    last_event: Gauge,
    retained_events: Gauge,
    idempotency_keys: Gauge,
    failures: Family<CodeLabel, Counter>,
    pub failed_timers: Counter,
    pub stalled: Gauge,
    pub watchers: Gauge,
    pub task_seconds: Histogram,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CodeLabel {
    code: &'static str,
}

impl MachineMetrics {
    pub fn new(task_seconds: Histogram) -> Self {
        let failures: Family<CodeLabel, Counter> = Family::default();
        // Export these series at zero from the start, so that Prometheus sees the first failure as an increase.
        for code in FailureCode::ALL {
            drop(failures.get_or_create(&CodeLabel { code: code.name() }));
        }
        MachineMetrics {
            feature_level: Gauge::default(),
            version: Gauge::default(),
            timers: Gauge::default(),
            last_event: Gauge::default(),
            retained_events: Gauge::default(),
            idempotency_keys: Gauge::default(),
            failures,
            failed_timers: Counter::default(),
            stalled: Gauge::default(),
            watchers: Gauge::default(),
            task_seconds,
        }
    }

    pub fn register(&self, registry: &mut Registry) {
        for (name, help, gauge) in [
            ("feature_level", "Feature level of the service", &self.feature_level),
            ("machine_version", "Activations of code so far; 0 for a built-in state machine", &self.version),
            ("timers", "Timers that the state machine has set", &self.timers),
            ("last_event", "Sequence number of the newest event", &self.last_event),
            ("retained_events", "Events in the history from which a watch can resume", &self.retained_events),
            ("idempotency_keys", "Idempotency keys that the service remembers", &self.idempotency_keys),
            ("execution_stalled", "1 if this replica cannot execute blocks, usually while it compiles", &self.stalled),
            ("watchers", "Open event streams", &self.watchers),
        ] {
            registry.register(name, help, gauge.clone());
        }
        registry.register(
            "request_failures",
            "Requests from this replica's clients that failed and changed nothing, by failure code",
            self.failures.clone(),
        );
        registry.register("timer_failures", "Timer handlers that failed on this replica", self.failed_timers.clone());
        registry.register(
            "execution_task_seconds",
            "Time that the execution thread took for one batch of blocks or queries",
            self.task_seconds.clone(),
        );
    }

    pub fn observe_status(&self, status: &MachineStatus) {
        self.feature_level.set(status.feature_level.get().into());
        self.version.set(signed(status.deployment.version));
        self.timers.set(signed(status.timers));
        self.last_event.set(signed(status.last_event));
        self.retained_events.set(signed(status.last_event.saturating_sub(status.compacted_event)));
        self.idempotency_keys.set(signed(status.idempotency_keys));
    }

    pub fn observe_failure(&self, code: FailureCode) {
        self.failures.get_or_create(&CodeLabel { code: code.name() }).inc();
    }
}
