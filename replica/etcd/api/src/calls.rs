//! The counts and durations of the calls of etcd's methods.
//!
//! The methods are fixed at the start, so a request cannot create a series. A call only adds to the atomic counters of
//! its method. The library's families would hash labels, and its histograms would take a lock.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lockstep_telemetry::{Labels, Rows};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use tonic::Code;

/// The names that gRPC for Go gives to the status codes, by number.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
/// The upper bounds of etcd's buckets, in seconds.
const BOUNDS: [f64; 12] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, f64::INFINITY];

/// The counters of one method.
#[derive(Debug, Default)]
pub(crate) struct Method {
    path: String,
    labels: Labels,
    started: AtomicU64,
    handled: [AtomicU64; CODES.len()],
    buckets: [AtomicU64; BOUNDS.len()],
    micros: AtomicU64,
    pub received: Flow,
    pub sent: Flow,
}

/// The messages of one direction.
#[derive(Debug, Default)]
pub(crate) struct Flow {
    messages: AtomicU64,
    bytes: AtomicU64,
}

impl Flow {
    pub fn count(&self, bytes: usize) {
        self.messages.fetch_add(1, Relaxed);
        self.bytes.fetch_add(bytes as u64, Relaxed);
    }
}

impl Method {
    /// `kind` is the value of the label `grpc_type`.
    pub fn new(service: &str, name: &str, kind: &str) -> Self {
        let labels = [("grpc_method", name), ("grpc_service", service), ("grpc_type", kind)];
        let labels = labels.map(|(label, value)| (label, value.to_owned())).into();
        Method { path: format!("/{service}/{name}"), labels, ..Method::default() }
    }

    pub fn observe_end(&self, code: Code, took: Duration) {
        self.handled[code as usize].fetch_add(1, Relaxed);
        let seconds = took.as_secs_f64();
        let bucket = BOUNDS.iter().take_while(|bound| **bound < seconds).count();
        self.buckets[bucket].fetch_add(1, Relaxed);
        self.micros.fetch_add(took.as_micros() as u64, Relaxed);
    }
}

/// The counters of all methods. The frequent ones should be first.
pub(crate) struct Calls(pub Vec<Arc<Method>>);

impl Calls {
    /// Counts the start of a call and returns its method, unless etcd has no such method.
    pub fn start(&self, path: &str) -> Option<Arc<Method>> {
        let method = self.0.iter().find(|method| method.path == path)?;
        method.started.fetch_add(1, Relaxed);
        Some(Arc::clone(method))
    }

    pub fn register(&self, registry: &mut Registry) {
        let [mut started, mut handled, mut received, mut sent, mut seconds]: [Rows; 5] = Default::default();
        let counter = |value: &AtomicU64| ConstCounter::new(value.load(Relaxed));
        for method in &self.0 {
            // Most methods are never called, and would add a thousand series. Such a method has only the code `OK`.
            let is_used = method.started.load(Relaxed) > 0;
            let shown_codes = if is_used { CODES.len() } else { 1 };
            for (code, count) in CODES.iter().zip(&method.handled).take(shown_codes) {
                let labels = [&[("grpc_code", (*code).to_owned())], &method.labels[..]].concat();
                handled.push(labels, counter(count));
            }
            started.push(method.labels.clone(), counter(&method.started));
            if is_used {
                received.push(method.labels.clone(), counter(&method.received.messages));
                sent.push(method.labels.clone(), counter(&method.sent.messages));
                seconds.push(method.labels.clone(), Durations(Arc::clone(method)));
            }
        }
        registry.register("grpc_server_started", "Calls of etcd's API that have started", started);
        registry.register("grpc_server_handled", "Calls of etcd's API that have ended, by status code", handled);
        registry.register("grpc_server_msg_received", "Messages received from etcd's clients", received);
        registry.register("grpc_server_msg_sent", "Messages sent to etcd's clients", sent);
        registry.register("grpc_server_handling_seconds", "Time from the start of a call to its end", seconds);

        let bytes = |flow: fn(&Method) -> &Flow| {
            ConstCounter::new(self.0.iter().map(|method| flow(method).bytes.load(Relaxed)).sum::<u64>())
        };
        let received = bytes(|method| &method.received);
        let sent = bytes(|method| &method.sent);
        registry.register("etcd_network_client_grpc_received_bytes", "Bytes of messages from etcd's clients", received);
        registry.register("etcd_network_client_grpc_sent_bytes", "Bytes of messages to etcd's clients", sent);
    }
}

/// The histogram of a method.
#[derive(Debug)]
struct Durations(Arc<Method>);

impl EncodeMetric for Durations {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let buckets: Vec<_> = BOUNDS.into_iter().zip(self.0.buckets.iter().map(|count| count.load(Relaxed))).collect();
        let sum = Duration::from_micros(self.0.micros.load(Relaxed)).as_secs_f64();
        let count = buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}
