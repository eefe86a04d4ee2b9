//! The `Lockstep-Deadline` header, which keeps a delayed request from being executed.
//!
//! A frozen process can hold a call in its socket while the client completes it elsewhere and the service forgets its
//! idempotency key. Only an absolute time shows that process how old the call is.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, StatusCode};
use jiff::Timestamp;

use super::error::ApiError;

static HEADER: HeaderName = HeaderName::from_static("lockstep-deadline");

/// How far ahead a deadline may be. Without this limit, a client whose clock is fast would lose its protection silently.
const AHEAD_MS_MAX: i64 = 60_000;

/// Returns the time until the request's deadline, if it has one.
pub(super) fn remaining(headers: &HeaderMap, now: impl FnOnce() -> Timestamp) -> Result<Option<Duration>, ApiError> {
    let mut values = headers.get_all(&HEADER).into_iter();
    let Some(value) = values.next() else { return Ok(None) };
    let deadline = value.to_str().ok().and_then(|text| text.parse::<i64>().ok()).filter(|_| values.next().is_none());
    let deadline =
        deadline.ok_or_else(|| ApiError::invalid("Lockstep-Deadline must be one time, in milliseconds since 1970"))?;
    let now = now().as_millisecond();
    let message = match deadline.saturating_sub(now) {
        ahead @ 1..=AHEAD_MS_MAX => return Ok(Some(Duration::from_millis(ahead.unsigned_abs()))),
        ..=0 => "the request's deadline has passed by the server's clock".to_owned(),
        _ => format!("the request's deadline is more than {AHEAD_MS_MAX} ms ahead of the server's clock"),
    };
    Err(ApiError::new(StatusCode::PRECONDITION_FAILED, "deadline_out_of_range", message).with("server_time_ms", now))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn at_second_one(values: &[&str]) -> Result<Option<Duration>, Value> {
        let headers = values.iter().map(|value| (HEADER.clone(), value.parse().expect("a value"))).collect();
        remaining(&headers, || Timestamp::constant(1, 0)).map_err(|error| error.json()["code"].clone())
    }

    #[test]
    fn deadline_must_be_within_the_next_minute() {
        assert_eq!(at_second_one(&[]), Ok(None));
        assert_eq!(at_second_one(&["1001"]), Ok(Some(Duration::from_millis(1))));
        assert_eq!(at_second_one(&["61000"]), Ok(Some(Duration::from_secs(60))));
        for value in ["0", "1000", "61001", "-9223372036854775808", "9223372036854775807"] {
            assert_eq!(at_second_one(&[value]), Err("deadline_out_of_range".into()), "{value}");
        }
        for values in [&[""][..], &["2000.5"], &["soon"], &["2000", "2000"]] {
            assert_eq!(at_second_one(values), Err("invalid_request".into()), "{values:?}");
        }
    }
}
