//! Removes the values of secret headers from what a destination returns. Error pages often quote a request.
//!
//! A short value can also occur by chance, and removing it would corrupt an answer. It therefore counts only as a word of
//! its own, and never as a number in JSON.

use std::cmp::Reverse;
use std::ops::Range;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use regex::bytes::Regex;
use serde::de::IgnoredAny;

/// The length of the shortest value that is removed. A shorter one, such as a version, would match unrelated text.
const SECRET_BYTES_MIN: usize = 6;

/// The length from which a value is removed wherever it occurs.
const UNIQUE_BYTES_MIN: usize = 16;

/// A pattern that matches any of the secrets, or `None` if there is none to remove.
pub struct Redactor(Option<Regex>);

impl Redactor {
    pub fn new<'a>(values: impl Iterator<Item = &'a str>) -> Result<Self, &'static str> {
        let mut secrets: Vec<Vec<u8>> = values.flat_map(parts).filter(|part| part.len() >= SECRET_BYTES_MIN).collect();
        if secrets.is_empty() {
            return Ok(Redactor(None));
        }
        // The first alternative wins, and one secret may be the start of another.
        secrets.sort_by_key(|secret| Reverse(secret.len()));
        let patterns: Vec<String> =
            secrets.iter().map(|secret| secret.iter().copied().map(spellings).collect()).collect();
        // The library's error would quote the secrets.
        let pattern = Regex::new(&format!("(?i-u){}", patterns.join("|"))).map_err(|_| "the headers are too large")?;
        Ok(Redactor(Some(pattern)))
    }

    pub fn bytes(&self, bytes: &[u8]) -> Vec<u8> {
        let Some(pattern) = &self.0 else { return bytes.to_vec() };
        let mut redacted = Vec::new();
        let mut copied = 0;
        // The body is parsed only once a match looks like a number.
        let mut json = None;
        for found in pattern.find_iter(bytes) {
            if found.len() < UNIQUE_BYTES_MIN && is_in_word(bytes, found.range()) {
                continue;
            }
            let is_number = found.as_bytes().iter().all(|byte| byte.is_ascii_digit() || b".-".contains(byte));
            if is_number && json.get_or_insert_with(|| Json::new(bytes)).is_outside_strings(found.start()) {
                continue;
            }
            redacted.extend_from_slice(&bytes[copied..found.start()]);
            redacted.extend_from_slice(b"[redacted]");
            copied = found.end();
        }
        redacted.extend_from_slice(&bytes[copied..]);
        redacted
    }

    pub fn text(&self, bytes: impl AsRef<[u8]>) -> String {
        String::from_utf8_lossy(&self.bytes(bytes.as_ref())).into_owned()
    }
}

/// Returns whether a letter or a digit adjoins a range, other than the end of an escape such as `%20` or `\n`.
fn is_in_word(bytes: &[u8], range: Range<usize>) -> bool {
    let before = &bytes[..range.start];
    let is_after_escape = matches!(before, [.., b'\\', _] | [.., b'%', _, _] | [.., b'\\', b'u', _, _, _, _]);
    let adjoins_before = !is_after_escape && before.last().is_some_and(u8::is_ascii_alphanumeric);
    let adjoins_after = bytes.get(range.end).is_some_and(u8::is_ascii_alphanumeric);
    adjoins_before || adjoins_after
}

/// Walks forward through a body that may be JSON.
struct Json<'a> {
    /// The body, if it is a JSON object or array.
    bytes: Option<&'a [u8]>,
    position: usize,
    is_in_string: bool,
}

impl<'a> Json<'a> {
    fn new(bytes: &'a [u8]) -> Self {
        let is_json = matches!(bytes.trim_ascii_start(), [b'{' | b'[', ..])
            && serde_json::from_slice::<IgnoredAny>(bytes).is_ok();
        Json { bytes: is_json.then_some(bytes), position: 0, is_in_string: false }
    }

    /// Returns whether the body is JSON, and `position` lies in none of its strings. Positions must not decrease.
    fn is_outside_strings(&mut self, position: usize) -> bool {
        let Some(bytes) = self.bytes else { return false };
        while self.position < position {
            match bytes[self.position] {
                b'"' => self.is_in_string = !self.is_in_string,
                // Skip the escaped byte, which may be a quote.
                b'\\' => self.position += 1,
                _ => {}
            }
            self.position += 1;
        }
        !self.is_in_string
    }
}

/// Returns a header's value, the credentials after a scheme such as `Bearer`, and the password of the scheme `Basic`.
fn parts(value: &str) -> Vec<Vec<u8>> {
    let (scheme, credentials) = value.split_once(' ').unwrap_or_default();
    let mut parts = vec![value.into(), credentials.trim().into()];
    if scheme.eq_ignore_ascii_case("basic")
        && let Ok(pair) = BASE64_STANDARD.decode(credentials.trim())
    {
        // Without a password, the user name is an API key.
        let user_and_password = pair.splitn(2, |byte| *byte == b':');
        if let Some(secret) = user_and_password.filter(|part| !part.is_empty()).last() {
            parts.push(secret.to_vec());
        }
    }
    parts
}

/// Returns a pattern for a byte as it is, and as JSON, a URL or HTML would escape it.
fn spellings(byte: u8) -> String {
    if byte.is_ascii_alphanumeric() {
        return char::from(byte).to_string();
    }
    // For a slash, this matches `%2f`, `\u002f`, `&#x2f;`, `&#47;`, `\/` and `/`.
    format!(r"(?:(?:%|\\u00){byte:02x}|&#(?:x{byte:02x}|{byte});|\\?\x{byte:02x})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_value_does_not_corrupt_an_unrelated_one() {
        let redactor = Redactor::new(["123456", "sk_0123456789abcdef"].into_iter()).unwrap();
        let unrelated = r#"{"a":91234567,"b\"":123456,"c":[0.123456],"id":"x123456"}"#;
        assert_eq!(redactor.text(unrelated), unrelated);
        for echo in [r#"{"error":"bad key\n123456"}"#, "123456", "key%3D123456", "xsk_0123456789abcdef0"] {
            assert!(!redactor.text(echo).contains("123456"), "{echo}");
        }
    }

    #[test]
    fn secrets_are_found_in_their_usual_spellings() {
        let basic = format!("Basic {}", BASE64_STANDARD.encode("merchant:hunter2"));
        let redactor = Redactor::new(["Bearer ab/cd+e", "ab/cd+efgh", &basic, "2"].into_iter()).unwrap();
        for echo in ["Bearer ab/cd+e", "ab/cd+efgh", r"ab\/cd\u002Be", "ab%2Fcd%2be", "ab&#x2F;cd&#43;e", "hunter2"] {
            assert_eq!(redactor.text(format!("merchant 2: {echo}.")), "merchant 2: [redacted].");
        }
        assert_eq!(Redactor::new(["2"].into_iter()).unwrap().bytes(b"2\xff"), b"2\xff");
    }
}
