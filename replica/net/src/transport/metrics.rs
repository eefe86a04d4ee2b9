//! The metrics of certificates and handshakes.

use std::time::{SystemTime, UNIX_EPOCH};

use lockstep_telemetry::{metrics, signed};
use lockstep_tls::{Material, Port};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

metrics! {
    /// The metrics of certificates and handshakes. Clones share their values.
    #[derive(Clone)]
    pub struct TlsMetrics {
        /// Unix time from which this replica's certificate is valid, or 0 if it has none
        certificate_start: Gauge = "tls_certificate_start_timestamp_seconds",
        /// Unix time at which this replica's certificate expires, or 0 if it has none
        certificate_expiry: Gauge = "tls_certificate_expiry_timestamp_seconds",
        /// Unix time at which the first CA above this replica's certificate expires, or 0 if it has none
        ca_expiry: Gauge = "tls_ca_expiry_timestamp_seconds",
        /// Open client connections that do not use TLS
        pub plaintext_clients: Gauge = "client_connections_plaintext",
        /// Times that the certificate files became unusable, so that the previous ones stayed in use
        pub(super) reload_failures: Counter = "tls_reload_failures",
        /// Incoming connections that failed the handshake with certificates, or sent plaintext where TLS is required
        handshake_failures: Family<PortLabel, Counter> = "tls_handshake_failures",
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PortLabel {
    port: &'static str,
}

impl From<Port> for PortLabel {
    fn from(port: Port) -> Self {
        PortLabel { port: if port == Port::Peers { "peers" } else { "clients" } }
    }
}

impl TlsMetrics {
    /// Registers the metrics.
    pub fn new(registry: &mut Registry) -> Self {
        let metrics = Self::register(registry);
        // Create both series, so that they show a zero before the first failure.
        for port in [Port::Clients, Port::Peers] {
            drop(metrics.handshake_failures.get_or_create(&port.into()));
        }
        metrics
    }

    pub(super) fn observe_certificates(&self, material: &Material) {
        self.certificate_start.set(signed(unix_seconds(material.certificate().not_before)));
        self.certificate_expiry.set(signed(unix_seconds(material.certificate().not_after)));
        self.ca_expiry.set(signed(material.issuers_expiry(SystemTime::now()).map_or(0, unix_seconds)));
    }

    /// Counts a failed handshake, and returns the total of its port.
    pub(super) fn observe_failed_handshake(&self, port: Port) -> u64 {
        let before = self.handshake_failures.get_or_create(&port.into()).inc();
        before + 1
    }
}

pub(crate) fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}
