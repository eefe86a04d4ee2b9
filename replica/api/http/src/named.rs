//! The paths that end in the name of a route, and pass `{"ROUTE":BODY}` to the state machine.

use std::borrow::Cow;

use bytes::Bytes;
use lockstep_replica_port::http::{ApiError, SUBSCRIBE};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::{CALL, QUERY, WEBHOOK};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Splits the segment that names a route off a path.
pub(super) fn split(path: &str) -> (&str, Option<&str>) {
    match path.rsplit_once('/') {
        Some((base @ (CALL | QUERY | SUBSCRIBE | WEBHOOK), segment)) if is_addressable(segment) => {
            (base, Some(segment))
        }
        _ => (path, None),
    }
}

/// Returns the path of a route, if it can have one.
pub(super) fn path(base: &str, name: &str) -> Option<String> {
    if !is_addressable(name) {
        return None;
    }
    Some(format!("{base}/{}", utf8_percent_encode(name, ESCAPED)))
}

/// Clients and proxies remove these segments from a URL.
fn is_addressable(name: &str) -> bool {
    !matches!(name, "" | "." | "..")
}

/// Returns the request for a route. The body is checked, so that it cannot name a second route behind a proxy that
/// authorizes by path. It is not encoded again, which could change its numbers.
pub(super) fn request(segment: &str, body: &[u8]) -> Result<Bytes, ApiError> {
    let name = name(segment)?;
    let body = text(body)?;
    let body = if body.trim_ascii().is_empty() { "{}" } else { body };
    serde_json::from_str::<IgnoredAny>(body)
        .map_err(|error| ApiError::invalid(format!("the body must be one JSON value: {error}")))?;
    let quoted_name = Value::from(name).to_string();
    Ok(["{", &quoted_name, ":", body, "}"].concat().into())
}

/// Returns the name of the route in a segment of a path.
pub(super) fn name(segment: &str) -> Result<Cow<'_, str>, ApiError> {
    percent_decode_str(segment).decode_utf8().map_err(|_| ApiError::invalid("the route's name is not UTF-8"))
}

/// Returns the text of a body that must be JSON.
pub(super) fn text(body: &[u8]) -> Result<&str, ApiError> {
    let body = str::from_utf8(body).map_err(|_| ApiError::invalid("the body must be JSON in UTF-8"))?;
    Ok(body.strip_prefix('\u{feff}').unwrap_or(body))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_is_wrapped_unchanged() {
        for (body, expected) in [
            ("", r#"{"a":{}}"#),
            ("\r\n", r#"{"a":{}}"#),
            ("\u{feff}null\r\n", "{\"a\":null\r\n}"),
            ("[1.10, 123456789012345678901234567890]", r#"{"a":[1.10, 123456789012345678901234567890]}"#),
        ] {
            assert_eq!(request("a", body.as_bytes()).expect("one value"), expected);
        }
    }

    #[test]
    fn anything_but_one_value_is_refused() {
        for body in [&br#"{},"other":{}"#[..], b"{}}", b"1 2", b"{", b"a=1", b"\"\xff\"", &[b'['; 100_000]] {
            assert!(request("a", body).is_err(), "{}", body.escape_ascii());
        }
        assert!(request("%ff", b"").is_err());
    }

    #[test]
    fn name_survives_its_path() {
        for name in ["open", "a/b", "{id}", "größe", "100%", "\":{},\"other"] {
            let path = path(CALL, name).expect("a path");
            let request = request(split(&path).1.expect("a segment"), b"1").expect("one value");
            assert_eq!(request, serde_json::json!({ name: 1 }).to_string());
        }
        for path in ["/v1/call", "/v1/call/", "/v1/call/..", "/v1/call/a/b", "/v1/status/a"] {
            assert_eq!(split(path), (path, None));
        }
    }
}
