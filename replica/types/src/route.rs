//! Finds the route in a request to a user's machine, for logs, metrics and tools. No result of a call depends on it.

use alloc::borrow::Cow;
use alloc::string::String;

/// The longest name, as it is written in the request, that counts as a route.
pub const NAME_BYTES_MAX: usize = 256;

/// Returns the name in a request of the form `{"NAME": …}` or `"NAME"`, which the SDKs dispatch on. It reads no further
/// than that name.
pub fn of(request: &[u8]) -> Option<Cow<'_, str>> {
    // Skip a byte order mark, an opening brace and the opening quote. Only the last is required.
    let text = request.strip_prefix("\u{feff}".as_bytes()).unwrap_or(request).trim_ascii_start();
    let text = text.strip_prefix(b"{").unwrap_or(text).trim_ascii_start();
    let text = text.strip_prefix(b"\"")?;

    // The name ends at the first quote that no backslash escapes.
    let mut is_escaped = false;
    let mut has_escapes = false;
    let end = text.iter().take(NAME_BYTES_MAX + 1).position(|byte| {
        let is_end = *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        has_escapes |= is_escaped;
        is_end
    })?;
    let name = str::from_utf8(&text[..end]).ok()?;
    if has_escapes { unescape(name).map(Cow::Owned) } else { Some(Cow::Borrowed(name)) }
}

/// Decodes the escapes that JSON encoders write for printable characters.
fn unescape(name: &str) -> Option<String> {
    // JSON escapes a character as its UTF-16 units, of which there can be two.
    let mut units = alloc::vec::Vec::new();
    let mut rest = name;
    while let Some((plain, escape)) = rest.split_once('\\') {
        units.extend(plain.encode_utf16());
        let (unit, length) = match escape.bytes().next()? {
            b'u' => (u16::from_str_radix(escape.get(1..5)?, 16).ok()?, 5),
            byte @ (b'"' | b'\\' | b'/') => (byte.into(), 1),
            _ => return None,
        };
        units.push(unit);
        rest = &escape[length..];
    }
    units.extend(rest.encode_utf16());
    String::from_utf16(&units).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_is_the_first_name() {
        for (request, expected) in [
            (r#"{"order":{"id":1}}"#, "order"),
            ("\u{feff} {\r\n \"größe\" : 1}", "größe"),
            (r#"{"gr\u00f6\u00dfe\ud83d\ude00":1}"#, "größe😀"),
            (r#"{"a\/\"b\\":1}"#, "a/\"b\\"),
            (r#""reset""#, "reset"),
        ] {
            assert_eq!(of(request.as_bytes()).as_deref(), Some(expected), "{request}");
        }
    }

    #[test]
    fn other_requests_have_no_route() {
        let long = alloc::format!("{{\"{}\":1}}", "a".repeat(NAME_BYTES_MAX + 1));
        for request in [&b""[..], b"{}", b"[\"a\"]", b"put a", b"{\"a", b"{\"\xff\":1}", br#""\u12""#, long.as_bytes()]
        {
            assert_eq!(of(request), None, "{}", request.escape_ascii());
        }
    }
}
