//! The APIs through which clients work. Each offers the same versioned registers, so one checker judges them all.

pub(crate) mod etcd;
pub(crate) mod guest;
pub(crate) mod http;
mod library;

use std::time::Duration;

use lockstep_bench::BenchError;

use crate::history::{Call, Outcome};
use crate::service::{Endpoints, Service};

/// The timeout of a call. It is short enough that some outcomes are unknown.
const CALL_TIMEOUT: Duration = Duration::from_millis(700);
/// The timeout for resolving an unknown outcome.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The length to which writes are padded, so that logs grow and snapshots are taken.
const PADDING: usize = 1024;

/// One client's connection to a service.
pub(crate) enum Api {
    Library(library::Library),
    Http(http::Http),
    Etcd(etcd::Etcd),
}

impl Api {
    /// Connects the client with this `number`. The clients of a WebAssembly machine use two different APIs.
    pub(crate) fn connect(endpoints: &Endpoints, number: u32) -> Result<Self, BenchError> {
        Ok(match endpoints.service {
            Service::Etcd => Api::Etcd(etcd::Etcd::new(endpoints)),
            Service::Wasm | Service::Byzantine if number % 3 != 2 => Api::Http(http::Http::new(endpoints)?),
            Service::KeyValue | Service::Wasm | Service::Byzantine => Api::Library(library::Library::new(endpoints)?),
        })
    }

    /// Returns the name under which this client's answered calls are counted.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Api::Library(library) => library.name(),
            Api::Http(http) => http.name(),
            Api::Etcd(_) => "answers through etcd's API",
        }
    }

    /// Makes one call.
    ///
    /// # Errors
    /// The service gave an answer that no fault excuses.
    pub(crate) async fn request(&mut self, key: &str, call: &Call) -> Result<Outcome, BenchError> {
        let outcome = match self {
            Api::Library(library) => library.request(key, call).await?,
            Api::Http(http) => http.request(key, call).await?,
            Api::Etcd(etcd) => etcd.request(key, call).await?,
        };
        // A read without an answer has no effect.
        Ok(if *call == Call::Get && outcome == Outcome::Unknown { Outcome::Rejected } else { outcome })
    }

    pub(crate) async fn close(self) {
        if let Api::Library(library) = self {
            library.close().await;
        }
    }
}

fn padded(text: impl ToString) -> String {
    format!("{:<PADDING$}", text.to_string())
}

/// Reads a value that was [`padded`].
fn value_of(stored: &[u8]) -> Result<u64, BenchError> {
    let number = std::str::from_utf8(stored).ok().and_then(|text| text.trim_end().parse().ok());
    number.ok_or_else(|| BenchError::Failed(format!("read a value that no client wrote: {}", stored.escape_ascii())))
}

fn unexpected(answer: impl std::fmt::Debug) -> BenchError {
    BenchError::Failed(format!("a client received an unexpected answer: {answer:?}"))
}
