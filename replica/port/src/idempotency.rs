//! Reads the `Idempotency-Key` header of an HTTP request, which is also the metadata entry of a gRPC call, and
//! marks the response to a retry.

use bytes::Bytes;
use lockstep_types::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use lockstep_wire::limits::IDEMPOTENT_REPLAYED;
use thiserror::Error;
use tonic::Status;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};

static HEADER: HeaderName = HeaderName::from_static("idempotency-key");

/// The reason why a key is invalid. The request is then refused, because its sender relies on the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum KeyError {
    /// The header appears more than once.
    #[error("the request has more than one idempotency key")]
    Repeated,
    /// The key has a wrong length or a forbidden character.
    #[error("an idempotency key must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII characters, without spaces")]
    Malformed,
    /// The key is not quoted correctly.
    #[error("the idempotency key starts with a quotation mark, but is not a valid quoted string")]
    Quoting,
}

impl From<KeyError> for Status {
    fn from(error: KeyError) -> Self {
        Status::invalid_argument(error.to_string())
    }
}

/// Returns the request's idempotency key, if it has one. `"abc"`, the form in the IETF draft, is the same key as `abc`.
pub fn key(headers: &HeaderMap) -> Result<Option<Bytes>, KeyError> {
    let mut values = headers.get_all(&HEADER).into_iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(KeyError::Repeated);
    }
    let key = match value.as_bytes().trim_ascii() {
        [b'"', rest @ ..] => unquote(rest).ok_or(KeyError::Quoting)?,
        bare => bare.to_vec(),
    };
    let is_valid = (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) && key.iter().all(u8::is_ascii_graphic);
    if is_valid { Ok(Some(key.into())) } else { Err(KeyError::Malformed) }
}

/// Marks the headers of a response if it has the stored result of its key.
#[inline]
pub fn mark(headers: &mut HeaderMap, is_replayed: bool) {
    if is_replayed {
        headers.insert(IDEMPOTENT_REPLAYED, HeaderValue::from_static("true"));
    }
}

/// Parses a structured field string (RFC 9651) from after its opening quotation mark.
fn unquote(mut rest: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(rest.len());
    loop {
        let (byte, after) = match rest {
            [b'"'] => return Some(text),
            [b'\\', byte @ (b'"' | b'\\'), after @ ..] => (byte, after),
            // The closing mark is missing or is not the last byte, or the escape is unknown.
            [] | [b'"' | b'\\', ..] => return None,
            [byte, after @ ..] => (byte, after),
        };
        text.push(*byte);
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_of(values: &[&str]) -> Result<Option<Bytes>, KeyError> {
        let entry = |value: &&str| (HEADER.clone(), HeaderValue::from_bytes(value.as_bytes()).expect("a value"));
        key(&values.iter().map(entry).collect())
    }

    #[test]
    fn quoted_key_equals_bare_key() {
        let longest = "k".repeat(IDEMPOTENCY_KEY_BYTES_MAX);
        for (bare, quoted) in [("a-1", r#""a-1""#), (r#"a"b\"#, r#""a\"b\\""#), (&longest, &format!("\"{longest}\""))] {
            let expected = Ok(Some(Bytes::from(bare.to_owned())));
            assert_eq!((key_of(&[bare]), key_of(&[quoted])), (expected.clone(), expected), "{bare}");
        }
        assert_eq!(key_of(&[]), Ok(None));
    }

    #[test]
    fn invalid_key_is_refused() {
        for value in ["", r#""""#, "two words", "a, b", "tab\tbed", "café", &"k".repeat(256)] {
            assert_eq!(key_of(&[value]), Err(KeyError::Malformed), "{value}");
        }
        for value in [r#"""#, r#""open"#, r#""a"b""#, r#""a\n""#, r#""a\""#, r#""a","b""#] {
            assert_eq!(key_of(&[value]), Err(KeyError::Quoting), "{value}");
        }
        assert_eq!(key_of(&["a", "a"]), Err(KeyError::Repeated));
    }
}
