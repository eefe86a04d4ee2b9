//! The HTTP request in a message and the response in an answer, and the rules that keep a request at its destination.

use alloc::string::String;
use alloc::vec::Vec;
use core::ops::RangeInclusive;

use bytes::Bytes;

use super::BODY_BYTES_MAX;
use crate::codec::{DecodeError, Reader, Writer};

/// The maximum size of a path with its query.
pub const PATH_BYTES_MAX: usize = 4 << 10;
/// The maximum number of headers of a message or an answer.
pub const HEADERS_MAX: usize = 64;
/// The maximum total size of their names and values.
pub const HEADER_BYTES_MAX: usize = 16 << 10;
/// The size that each header adds to the [content](HttpRequest::bytes), apart from its name and value.
pub const HEADER_OVERHEAD: usize = 8;
/// The status codes that an answer may have.
pub const STATUSES: RangeInclusive<u16> = 100..=999;

/// The methods that a message may have.
pub const METHODS: &[&str] = &["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"];
/// The methods that only read.
pub const SAFE_METHODS: &[&str] = &["GET", "HEAD"];
/// The headers that frame or route a request, and the one that the worker sets.
pub const RESERVED_HEADERS: &[&str] = &[
    "connection",
    "content-length",
    "expect",
    "forwarded",
    "host",
    "idempotency-key",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "x-original-url",
    "x-rewrite-url",
];
/// The prefixes of further reserved headers.
pub const RESERVED_PREFIXES: &[&str] = &["proxy-", "x-forwarded-"];

/// Names and values.
pub type Headers = Vec<(String, String)>;

/// What a machine sends.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpRequest {
    /// The method, in upper case.
    pub method: String,
    /// What is appended to the destination's URL. It is empty, or starts with `/` or `?`.
    pub path: String,
    /// The machine's headers.
    pub headers: Headers,
    /// The body.
    pub body: Bytes,
}

impl HttpRequest {
    /// Returns a request.
    pub fn new(method: impl Into<String>, path: impl Into<String>, headers: Headers, body: impl Into<Bytes>) -> Self {
        HttpRequest { method: method.into(), path: path.into(), headers, body: body.into() }
    }

    /// Returns the size of the content.
    pub fn bytes(&self) -> usize {
        self.method.len() + self.path.len() + encoded_bytes(&self.headers) + self.body.len()
    }

    /// The header in which a machine can give a message a key of its own.
    pub const OWN_KEY: &str = "lockstep-idempotency-key";

    /// Returns the key that the machine has chosen, if any.
    pub fn own_key(&self) -> Option<&str> {
        self.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case(Self::OWN_KEY)).map(|(_, value)| value.as_str())
    }

    /// Returns whether the method only reads, so that no attempt leaves an effect to be uncertain about.
    pub fn is_safe(&self) -> bool {
        SAFE_METHODS.contains(&&*self.method)
    }

    /// Checks the request. The error becomes the failure of a call, so no release may change these rules or texts.
    pub fn check(&self) -> Result<(), &'static str> {
        require(METHODS.contains(&&*self.method), "the method must be GET, HEAD, POST, PUT, PATCH or DELETE")?;
        check_path(&self.path)?;
        require(fit(&self.headers), "a message may have 64 headers of 16 KiB in total")?;
        self.headers.iter().try_for_each(|(name, value)| check_header(name, value))?;
        require(self.body.len() <= BODY_BYTES_MAX, "the body is larger than 256 KiB")
    }

    pub(super) fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.bytes(self.method.as_bytes()).bytes(self.path.as_bytes());
        write_headers(&self.headers, out);
        out.bytes(&self.body)
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let method = reader.text(16, "method")?;
        let path = reader.text(PATH_BYTES_MAX, "path")?;
        let request = HttpRequest { method, path, headers: read_headers(reader)?, body: reader.bytes("body")? };
        request.check().map_err(|_| DecodeError::OutOfRange { what: "request of a message" })?;
        Ok(request)
    }
}

/// What a destination answers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpResponse {
    /// The status code, from 100 to 999.
    pub status: u16,
    /// The headers, with names in lower case.
    pub headers: Headers,
    /// The body.
    pub body: Bytes,
}

impl HttpResponse {
    /// Returns a response.
    pub fn new(status: u16, headers: Headers, body: impl Into<Bytes>) -> Self {
        HttpResponse { status, headers, body: body.into() }
    }

    /// Returns the size of the content.
    pub fn bytes(&self) -> usize {
        encoded_bytes(&self.headers) + self.body.len()
    }

    /// Checks that a service would accept the response.
    pub fn check(&self) -> Result<(), &'static str> {
        require(STATUSES.contains(&self.status), "the status must be from 100 to 999")?;
        require(fit(&self.headers), "an answer may have 64 headers of 16 KiB in total")?;
        require(self.body.len() <= BODY_BYTES_MAX, "the answer is larger than 256 KiB")
    }

    pub(crate) fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.u16(self.status);
        write_headers(&self.headers, out);
        out.bytes(&self.body)
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let response = HttpResponse::new(reader.u16("status")?, read_headers(reader)?, reader.bytes("body")?);
        response.check().map_err(|_| DecodeError::OutOfRange { what: "response" })?;
        Ok(response)
    }
}

fn check_path(target: &str) -> Result<(), &'static str> {
    require(target.len() <= PATH_BYTES_MAX, "the path is longer than 4 KiB")?;
    let is_relative = (target.is_empty() || target.starts_with(['/', '?'])) && !target.starts_with("//");
    require(is_relative, "the path must be empty, or start with one / or with ?")?;
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"#\\".contains(&byte);
    require(target.bytes().all(is_allowed), "the path has a character that must be percent-encoded")?;

    // Servers and proxies differ in what they decode before they resolve dots, so every reading must be safe.
    let mut path = Vec::new();
    for byte in target.bytes().take_while(|byte| *byte != b'?') {
        path.push(byte);
        // A decoded byte can complete another escape, so this also undoes repeated encoding, as in `%252e`.
        while let [.., b'%', high, low] = path[..]
            && let (Some(high), Some(low)) = (char::from(high).to_digit(16), char::from(low).to_digit(16))
        {
            path.truncate(path.len() - 3);
            path.push((high << 4 | low) as u8);
        }
    }
    let mut segments = path.split(|byte| b"/\\;?#\0".contains(byte));
    require(segments.all(|segment| !matches!(segment, b"." | b"..")), "the path must not have the segment . or ..")
}

fn check_header(name: &str, value: &str) -> Result<(), &'static str> {
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    require(!name.is_empty() && name.bytes().all(is_token), "a header has an invalid name")?;
    let name = name.to_ascii_lowercase();
    let has_reserved_prefix = RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let is_reserved = RESERVED_HEADERS.contains(&&*name) || has_reserved_prefix;
    require(!is_reserved, "a header is reserved, such as Host, Content-Length or Idempotency-Key")?;
    let is_text = value.bytes().all(|byte| byte == b'\t' || !byte.is_ascii_control());
    require(is_text, "a header's value has a line break or another control character")
}

fn require(condition: bool, problem: &'static str) -> Result<(), &'static str> {
    if condition { Ok(()) } else { Err(problem) }
}

/// Returns whether headers are within the limits on their number and their size.
fn fit(headers: &Headers) -> bool {
    if headers.len() > HEADERS_MAX {
        return false;
    }
    let text_bytes = encoded_bytes(headers) - HEADER_OVERHEAD * headers.len();
    text_bytes <= HEADER_BYTES_MAX
}

fn encoded_bytes(headers: &Headers) -> usize {
    headers.iter().map(|(name, value)| HEADER_OVERHEAD + name.len() + value.len()).sum()
}

fn write_headers<'a>(headers: &Headers, out: &'a mut Writer) -> &'a mut Writer {
    out.list(headers, |(name, value), out| out.bytes(name.as_bytes()).bytes(value.as_bytes()))
}

fn read_headers(reader: &mut Reader) -> Result<Headers, DecodeError> {
    let text = |reader: &mut Reader| reader.text(HEADER_BYTES_MAX, "header");
    reader.list(HEADERS_MAX, "the number of headers", |reader| Ok((text(reader)?, text(reader)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_cannot_leave_its_destination() {
        for path in ["", "/", "/charges/a..b/.well-known", "?next=../x", "/a%2Fb/100%25", "/a;v=1"] {
            assert_eq!(check_path(path), Ok(()), "{path}");
        }
        let elsewhere = ["charges", "@host/", ".host", "//host", "http://host", "/a b", "/a#b", "/a\\b", "/é", "/\r\n"];
        let dots = ["/..", "/a/./b", "/%2e%2E/", "/..%2fa", "/%252e%252e/", "/%%32e./", "/..;/a", "/..%5ca", "/..?a"];
        for path in elsewhere.into_iter().chain(dots) {
            assert!(check_path(path).is_err(), "{path}");
        }
    }

    #[test]
    fn a_header_cannot_change_the_framing_or_the_route() {
        assert_eq!(check_header("X-Customer", "Zoë\tB"), Ok(()));
        let names = ["", "a b", "a:", "HOST", "Idempotency-Key", "X-Forwarded-Host"].map(|name| (name, "1"));
        for (name, value) in names.into_iter().chain(["1\r", "1\nHost: b", "\0"].map(|value| ("a", value))) {
            assert!(check_header(name, value).is_err(), "{name}: {value}");
        }
    }
}
