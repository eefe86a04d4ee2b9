//! Reports failures to clients that predate them.
//!
//! A client of the first release treats `Response.failure` as a broken answer, and would retry its request forever. It
//! can meet two failures without using any new feature. Both mean that the request was not executed and never will be,
//! which that client knows as `cancelled`.

use lockstep_types::{FailureCode, Outcome};
use lockstep_wire::limits::ACCEPT_FAILURES;
use tonic::codegen::http::HeaderMap;

/// Whether a client knows `Response.failure`.
#[derive(Clone, Copy, Debug)]
pub struct AcceptsFailures(bool);

impl AcceptsFailures {
    /// Reads the client's declaration from the headers of its call.
    pub fn of(headers: &HeaderMap) -> Self {
        AcceptsFailures(headers.get(ACCEPT_FAILURES).is_some_and(|value| value == "true"))
    }

    /// Returns the outcome in a form that the client understands.
    #[inline]
    pub fn adapt(self, outcome: Outcome) -> Outcome {
        match outcome {
            Outcome::Failed { failure }
                if !self.0 && matches!(failure.code, FailureCode::QuotaExceeded | FailureCode::DiskFull) =>
            {
                Outcome::Cancelled
            }
            outcome => outcome,
        }
    }
}
