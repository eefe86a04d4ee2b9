//! `spec.stateMachine.wasm.destinations`. The doc comments become the field descriptions in the CRD.

use std::time::Duration;

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::rules::{self, Rule, destination};

/// The common name in the certificate of a delivery worker.
pub const DELIVERY_WORKER: &str = "lockstep-delivery";
/// The label of the delivery worker's pod. Its value names the service.
pub const DELIVERY_OF_LABEL: &str = "lockstep.dev/delivery-of";
/// The label by which a Secret lets destinations use it. Its value names the service.
pub const DELIVERY_FOR_LABEL: &str = "lockstep.dev/delivery-for";

/// An HTTP API to which the machine may send messages.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = destination::TLS)]
#[non_exhaustive]
pub struct Destination {
    /// The name that the machine passes to send.
    #[schemars(length(max = 63))]
    #[x_kube(validation = destination::NAME)]
    pub name: String,

    /// The URL to which a message's path is appended, such as `https://api.example.com/v1`.
    #[schemars(length(max = 1024))]
    #[x_kube(validation = destination::URL)]
    pub url: String,

    /// HTTP: a message arrives at least once. Lockstep: the destination is another Lockstep service, which executes a
    /// message exactly once. Defaults to Lockstep if the URL's path is /v1/call or is under it, and otherwise to HTTP.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "DestinationType")]
    pub type_: Option<DestinationType>,

    /// A Secret in this namespace whose every key is sent as a header. It needs the label lockstep.dev/delivery-for
    /// with the name of this service.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = rules::OBJECT_NAME)]
    pub headers_secret: Option<String>,

    /// A Secret in this namespace with the destination's CA in ca.crt, and optionally a client certificate in tls.crt
    /// and tls.key. It needs the same label as headersSecret, and an https URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = rules::OBJECT_NAME)]
    pub tls_secret: Option<String>,

    /// The time that one attempt may take, from 1ms to 1h.
    #[serde(default = "Destination::timeout_default")]
    #[schemars(length(max = 16))]
    #[x_kube(validation = destination::TIMEOUT)]
    pub timeout: String,

    /// The number of requests that may be in flight, from 1 to 1024.
    #[serde(default = "Destination::concurrency_default")]
    #[x_kube(validation = destination::CONCURRENCY)]
    pub concurrency: i32,

    /// When the worker repeats a failed attempt.
    #[serde(default)]
    pub retry: Retry,
}

impl Destination {
    /// Returns a destination with the default settings.
    pub fn new(name: impl Into<String>, url: impl Into<String>) -> Self {
        Destination {
            name: name.into(),
            url: url.into(),
            type_: None,
            headers_secret: None,
            tls_secret: None,
            timeout: Self::timeout_default(),
            concurrency: Self::concurrency_default(),
            retry: Retry::default(),
        }
    }

    /// Returns whether the type is Lockstep, which it may be by default.
    pub fn is_lockstep(&self) -> bool {
        let is_call = self.url.split('/').skip(3).take(2).eq(["v1", "call"]);
        self.type_.map_or(is_call, |type_| type_ == DestinationType::Lockstep)
    }

    /// Returns the names of the Secrets.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.headers_secret.iter().chain(&self.tls_secret).map(String::as_str)
    }

    /// Returns `timeout` as a duration.
    ///
    /// # Errors
    /// The validation message, if the field is malformed.
    pub fn timeout(&self) -> Result<Duration, String> {
        duration(&self.timeout, destination::TIMEOUT)
    }

    fn timeout_default() -> String {
        "30s".to_owned()
    }

    fn concurrency_default() -> i32 {
        64
    }
}

/// What answers at a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum DestinationType {
    /// Any HTTP server.
    #[serde(rename = "HTTP")]
    Http,
    /// Another Lockstep service.
    Lockstep,
}

/// When the worker repeats a failed attempt.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = destination::DELAYS_ORDERED)]
#[non_exhaustive]
pub struct Retry {
    /// The delay after the first attempt, from 1ms to 24h. It doubles with each further one.
    #[serde(default = "Retry::initial_delay_default")]
    #[schemars(length(max = 16))]
    #[x_kube(validation = destination::DELAY)]
    pub initial_delay: String,

    /// The longest delay, from 1ms to 24h.
    #[serde(default = "Retry::max_delay_default")]
    #[schemars(length(max = 16))]
    #[x_kube(validation = destination::DELAY)]
    pub max_delay: String,

    /// The number of attempts after which the worker gives up and tells the machine. By default it never gives up.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = destination::ATTEMPTS)]
    pub max_attempts: Option<i32>,
}

impl Retry {
    /// Returns `initial_delay` as a duration.
    ///
    /// # Errors
    /// The validation message, if the field is malformed.
    pub fn initial_delay(&self) -> Result<Duration, String> {
        duration(&self.initial_delay, destination::DELAY)
    }

    /// Returns `max_delay` as a duration.
    ///
    /// # Errors
    /// The validation message, if the field is malformed.
    pub fn max_delay(&self) -> Result<Duration, String> {
        duration(&self.max_delay, destination::DELAY)
    }

    fn initial_delay_default() -> String {
        "1s".to_owned()
    }

    fn max_delay_default() -> String {
        "5m".to_owned()
    }
}

impl Default for Retry {
    fn default() -> Self {
        Retry { initial_delay: Self::initial_delay_default(), max_delay: Self::max_delay_default(), max_attempts: None }
    }
}

fn duration(text: &str, rule: Rule) -> Result<Duration, String> {
    let units = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000)];
    let read = |(unit, millis): (&str, u64)| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(millis);
    units.into_iter().find_map(read).map(Duration::from_millis).ok_or_else(|| rule.1.to_owned())
}
