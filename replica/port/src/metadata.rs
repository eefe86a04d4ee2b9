//! Reads the request id and the timeout from the headers of a call.

use std::time::Duration;

use lockstep_replica_ingress::timeout_of;
use lockstep_wire::limits;
use tonic::Status;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataValue;

/// The metadata key for the caller's request id. Errors echo it.
pub(crate) const REQUEST_ID: &str = "x-request-id";
/// The length limit of a request id. Longer ids are ignored.
const REQUEST_ID_MAX: usize = 128;

/// Returns the caller's request id: the trace id of a W3C `traceparent`, or else a printable `x-request-id`.
pub fn request_id(headers: &HeaderMap) -> Option<&str> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    if let Some(id) = text("traceparent").and_then(trace_id) {
        return Some(id);
    }
    let id = text(REQUEST_ID)?;
    let is_valid = (1..=REQUEST_ID_MAX).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic());
    if is_valid { Some(id) } else { None }
}

/// Extracts the trace id, the second field of `00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01`.
fn trace_id(traceparent: &str) -> Option<&str> {
    let mut parts = traceparent.split('-');
    let _version = parts.next()?;
    let id = parts.next()?;
    let is_hex = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    // An id of only zeros is invalid in W3C's format.
    let is_valid = id.len() == 32 && id.bytes().all(is_hex) && id.bytes().any(|byte| byte != b'0');
    if !is_valid {
        return None;
    }
    let has_parent_and_flags = parts.count() >= 2;
    if has_parent_and_flags { Some(id) } else { None }
}

/// Adds the caller's request id to an error.
pub fn with_request_id(id: Option<&str>, mut status: Status) -> Status {
    if let Some(id) = id.and_then(|id| MetadataValue::try_from(id).ok()) {
        status.metadata_mut().insert(REQUEST_ID, id);
    }
    status
}

/// Returns the timeout of a call whose request has no field for one.
pub fn timeout(headers: &HeaderMap) -> Duration {
    let longest = Duration::from_millis(u64::from(limits::TIMEOUT_MS_MAX));
    match grpc_timeout(headers) {
        Some(timeout) => timeout.min(longest),
        // Zero stands for the default.
        None => timeout_of(0),
    }
}

/// Parses the `grpc-timeout` header. Returns `None` if it is missing or malformed.
pub fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let unit_start = text.len().checked_sub(1)?;
    let (digits, unit) = text.split_at_checked(unit_start)?;
    // The gRPC specification allows at most eight digits.
    if digits.len() > 8 {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(number * 3600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tonic::codegen::http::{HeaderName, HeaderValue};

    use super::*;

    fn timeout(text: &'static str) -> Option<Duration> {
        let header = (HeaderName::from_static("grpc-timeout"), HeaderValue::from_static(text));
        grpc_timeout(&HeaderMap::from_iter([header]))
    }

    #[test]
    fn grpc_timeout_supports_all_units() {
        assert_eq!(timeout("2H"), Some(Duration::from_secs(7200)));
        assert_eq!(timeout("3M"), Some(Duration::from_secs(180)));
        assert_eq!(timeout("4S"), Some(Duration::from_secs(4)));
        assert_eq!(timeout("5m"), Some(Duration::from_millis(5)));
        assert_eq!(timeout("6u"), Some(Duration::from_micros(6)));
        assert_eq!(timeout("99999999n"), Some(Duration::from_nanos(99_999_999)));
    }

    fn id_from(metadata: &[(&'static str, &'static str)]) -> Option<String> {
        let mut headers = HeaderMap::new();
        for (name, value) in metadata {
            headers.insert(*name, HeaderValue::from_static(value));
        }
        request_id(&headers).map(str::to_owned)
    }

    #[test]
    fn request_id_prefers_traceparent() {
        let traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let trace = "0af7651916cd43dd8448eb211c80319c".to_owned();
        assert_eq!(id_from(&[("traceparent", traceparent)]), Some(trace.clone()));
        assert_eq!(id_from(&[("traceparent", traceparent), ("x-request-id", "order-17")]), Some(trace));
        assert_eq!(id_from(&[("x-request-id", "order-17")]), Some("order-17".to_owned()));
        assert_eq!(id_from(&[("traceparent", "nonsense"), ("x-request-id", "order-17")]), Some("order-17".to_owned()));
        assert_eq!(id_from(&[]), None);
    }

    #[test]
    fn invalid_request_id_is_ignored() {
        let zero = "00-00000000000000000000000000000000-b7ad6b7169203331-01";
        for traceparent in [zero, "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01", "00-0af7-b7ad-01", ""] {
            assert_eq!(id_from(&[("traceparent", traceparent)]), None, "{traceparent}");
        }
        let long = "x".repeat(REQUEST_ID_MAX + 1).leak();
        for id in ["", "two words", long] {
            assert_eq!(id_from(&[("x-request-id", id)]), None, "{id}");
        }
    }

    #[test]
    fn error_echoes_request_id() {
        let status = with_request_id(Some("order-17"), Status::unavailable("no"));
        assert_eq!(status.metadata().get(REQUEST_ID).expect("the id is echoed"), "order-17");
        assert!(with_request_id(None, Status::unavailable("no")).metadata().is_empty());
    }

    #[test]
    fn malformed_grpc_timeout_is_ignored() {
        for text in ["", "5", "m", "-1S", "5x", "123456789S"] {
            assert_eq!(timeout(text), None, "{text:?}");
        }
    }
}
