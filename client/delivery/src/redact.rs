//! Removes the values of secret headers from what a destination returns. Error pages often quote a request.

use std::cmp::Reverse;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use regex::bytes::Regex;

/// The length of the shortest value that is removed. A shorter one, such as a version, would match unrelated text.
const SECRET_BYTES_MIN: usize = 6;

pub struct Redactor(Option<Regex>);

impl Redactor {
    pub fn new<'a>(values: impl Iterator<Item = &'a str>) -> Result<Self, &'static str> {
        let mut secrets: Vec<Vec<u8>> = values.flat_map(parts).filter(|it| it.len() >= SECRET_BYTES_MIN).collect();
        if secrets.is_empty() {
            return Ok(Redactor(None));
        }
        // The first alternative wins, and one secret may be the start of another.
        secrets.sort_by_key(|secret| Reverse(secret.len()));
        let patterns: Vec<String> = secrets.iter().map(|it| it.iter().copied().map(spellings).collect()).collect();
        // The library's error would quote the secrets.
        let pattern = Regex::new(&format!("(?i-u){}", patterns.join("|"))).map_err(|_| "the headers are too large")?;
        Ok(Redactor(Some(pattern)))
    }

    pub fn bytes(&self, bytes: &[u8]) -> Vec<u8> {
        self.0.as_ref().map_or(bytes.into(), |pattern| pattern.replace_all(bytes, b"[redacted]")).into_owned()
    }

    pub fn text(&self, bytes: impl AsRef<[u8]>) -> String {
        String::from_utf8_lossy(&self.bytes(bytes.as_ref())).into_owned()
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
        parts.extend(pair.splitn(2, |byte| *byte == b':').filter(|part| !part.is_empty()).last().map(Vec::from));
    }
    parts
}

/// Returns a pattern for a byte as it is, and as JSON, a URL or HTML would escape it.
fn spellings(byte: u8) -> String {
    match byte.is_ascii_alphanumeric() {
        true => char::from(byte).to_string(),
        false => format!(r"(?:(?:%|\\u00){byte:02x}|&#(?:x{byte:02x}|{byte});|\\?\x{byte:02x})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
