//! The worker's metrics, and the server for `/metrics` and `/healthz`. The replicas report the backlog.

use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode, http};
use hyper_util::rt::TokioIo;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::queue::Verdict;

const PREFIX: &str = "lockstep_delivery";
/// The limits of the server's connections, so that they cannot take the file descriptors that delivery needs.
const CONNECTIONS_MAX: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

type Labels = Vec<(&'static str, String)>;

/// The metrics of a [`Worker`](crate::Worker).
pub struct Metrics {
    attempts: Family<Labels, Counter>,
    duration: Family<Labels, Histogram>,
    usable: Family<Labels, Gauge>,
    pub(crate) service_errors: Counter,
}

/// The series of one destination.
pub struct Series {
    answered: Counter,
    retried: Counter,
    given_up: Counter,
    duration: Histogram,
    pub usable: Gauge,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        Metrics {
            attempts: Family::default(),
            duration: Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 4.0, 9))),
            usable: Family::default(),
            service_errors: Counter::default(),
        }
    }

    pub(crate) fn series(&self, destination: &str) -> Series {
        let labels = vec![("destination", destination.to_owned())];
        let attempts = |result: &str| [&labels[..], &[("result", result.to_owned())]].concat();
        let [answered, retried, given_up] =
            ["answered", "retried", "given_up"].map(|result| self.attempts.get_or_create_owned(&attempts(result)));
        let (duration, usable) = (self.duration.get_or_create_owned(&labels), self.usable.get_or_create_owned(&labels));
        Series { answered, retried, given_up, duration, usable }
    }

    /// Serves `/metrics` and `/healthz` in the background, and returns the address. The worker counts as healthy while
    /// it runs, because a restart would repair neither the service nor a destination.
    ///
    /// # Errors
    /// Fails if the address is not available.
    pub fn serve(&self, address: SocketAddr) -> io::Result<SocketAddr> {
        let listener = TcpListener::from_std(lockstep_telemetry::listen(address)?)?;
        let (address, registry) = (listener.local_addr()?, Arc::new(self.registry()));
        tokio::spawn(accept(listener, registry));
        Ok(address)
    }

    fn registry(&self) -> Registry {
        let mut registry = Registry::default();
        lockstep_telemetry::register(&mut registry, PREFIX, env!("CARGO_PKG_VERSION"));
        let own = registry.sub_registry_with_prefix(PREFIX);
        own.register("attempts", "Attempts to deliver a message, by their result", self.attempts.clone());
        own.register("attempt_duration_seconds", "The duration of those attempts", self.duration.clone());
        own.register("destination_usable", "0 while a Secret is missing or invalid, or else 1", self.usable.clone());
        own.register("service_errors", "Failures to fetch messages or to report answers", self.service_errors.clone());
        registry
    }
}

/// Serves one request on each connection. `axum::serve` has no limits, and would add an HTTP/2 server to the program.
async fn accept(listener: TcpListener, registry: Arc<Registry>) {
    let mut connections = JoinSet::new();
    loop {
        if connections.len() == CONNECTIONS_MAX {
            connections.join_next().await;
        }
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let registry = Arc::clone(&registry);
        let service = service_fn(move |request| ready(respond(request.uri().path(), &registry)));
        let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
        connections.spawn(timeout(CONNECTION_TIMEOUT, connection));
    }
}

fn respond(path: &str, registry: &Registry) -> http::Result<Response<String>> {
    match path {
        "/metrics" => {
            let mut page = String::new();
            encode(&mut page, registry).expect("writing to a string cannot fail");
            Response::builder().header(CONTENT_TYPE, lockstep_telemetry::MEDIA_TYPE).body(page)
        }
        "/healthz" => Ok(Response::new("ok\n".to_owned())),
        _ => Response::builder().status(StatusCode::NOT_FOUND).body(String::new()),
    }
}

impl Series {
    pub fn count(&self, verdict: &Verdict, took: Duration) {
        self.duration.observe(took.as_secs_f64());
        match verdict {
            Verdict::Answered => self.answered.inc(),
            Verdict::Retried(_) => self.retried.inc(),
            Verdict::GivenUp(_) => self.given_up.inc(),
        };
    }
}
