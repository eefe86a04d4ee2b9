//! The `Lockstep-Deadline` header of HTTP and gRPC, which keeps a delayed request from being executed.
//!
//! A frozen process can hold a call in its socket while the client completes it elsewhere and the service forgets its
//! idempotency key. Only an absolute time shows that process how old the call is.

use std::time::Duration;

use jiff::Timestamp;
use lockstep_replica_ingress::errors::not_executed;
use lockstep_wire::limits::{DEADLINE, SERVER_TIME};
use thiserror::Error;
use tonic::codegen::http::{HeaderMap, HeaderName};
use tonic::{Response, Status};

static HEADER: HeaderName = HeaderName::from_static(DEADLINE);

/// How far ahead a deadline may be. Without this limit, a client whose clock is fast would lose its protection silently.
const AHEAD_MS_MAX: i64 = 60_000;

/// The reason why a request is refused for its deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DeadlineError {
    /// The header is repeated or is not a number.
    #[error("Lockstep-Deadline must be one time, in milliseconds since 1970")]
    Malformed,
    /// The deadline has passed or is too far ahead.
    #[error("by the server's clock, the request's deadline has passed or is more than {AHEAD_MS_MAX} ms ahead")]
    OutOfRange {
        /// The server's time, in milliseconds since 1970.
        now: i64,
    },
}

impl From<DeadlineError> for Status {
    fn from(error: DeadlineError) -> Self {
        not_executed(match error {
            DeadlineError::Malformed => Status::invalid_argument(error.to_string()),
            DeadlineError::OutOfRange { now } => {
                let mut status = Status::failed_precondition(error.to_string());
                status.metadata_mut().insert(SERVER_TIME, now.into());
                status
            }
        })
    }
}

/// Returns a response that tells the server's time, from which a client computes its deadlines.
pub fn with_time<T>(message: T) -> Response<T> {
    let mut response = Response::new(message);
    response.metadata_mut().insert(SERVER_TIME, Timestamp::now().as_millisecond().into());
    response
}

/// Shortens a call's timeout to its deadline. The timeout enforces the deadline from then on, so the call must follow
/// without a wait.
pub fn limit(headers: &HeaderMap, timeout: Duration) -> Result<Duration, DeadlineError> {
    match remaining(headers, Timestamp::now)? {
        Some(remaining) => Ok(remaining.min(timeout)),
        None => Ok(timeout),
    }
}

/// Returns the time until the request's deadline, if it has one. Only then does this read the clock.
fn remaining(headers: &HeaderMap, now: impl FnOnce() -> Timestamp) -> Result<Option<Duration>, DeadlineError> {
    let mut values = headers.get_all(&HEADER).into_iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(DeadlineError::Malformed);
    }
    let text = value.to_str().map_err(|_| DeadlineError::Malformed)?;
    let deadline: i64 = text.parse().map_err(|_| DeadlineError::Malformed)?;

    let now = now().as_millisecond();
    match deadline.saturating_sub(now) {
        ahead @ 1..=AHEAD_MS_MAX => Ok(Some(Duration::from_millis(ahead.unsigned_abs()))),
        _ => Err(DeadlineError::OutOfRange { now }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_second_one(values: &[&str]) -> Result<Option<Duration>, DeadlineError> {
        let headers = values.iter().map(|value| (HEADER.clone(), value.parse().expect("a value"))).collect();
        remaining(&headers, || Timestamp::constant(1, 0))
    }

    #[test]
    fn deadline_must_be_within_the_next_minute() {
        assert_eq!(at_second_one(&[]), Ok(None));
        assert_eq!(at_second_one(&["1001"]), Ok(Some(Duration::from_millis(1))));
        assert_eq!(at_second_one(&["61000"]), Ok(Some(Duration::from_secs(60))));
        for value in ["0", "1000", "61001", "-9223372036854775808", "9223372036854775807"] {
            assert_eq!(at_second_one(&[value]), Err(DeadlineError::OutOfRange { now: 1000 }), "{value}");
        }
        for values in [&[""][..], &["2000.5"], &["soon"], &["2000", "2000"]] {
            assert_eq!(at_second_one(values), Err(DeadlineError::Malformed), "{values:?}");
        }
    }
}
