//! The rules that Lockstep has for messages and answers, with the same errors.

use super::limits::{
    BODY_BYTES_MAX, HEADER_BYTES_MAX, HEADERS_MAX, METHODS, PATH_BYTES_MAX, RESERVED_HEADERS, RESERVED_PREFIXES,
    STATUS_MAX, STATUS_MIN, TAG_BYTES_MAX,
};
use crate::{Answer, Message};

pub fn check_message(message: &Message) -> Result<(), &'static str> {
    require(METHODS.contains(&&*message.method), "the method must be GET, HEAD, POST, PUT, PATCH or DELETE")?;
    check_path(&message.path)?;
    require(fit(&message.headers), "a message may have 64 headers of 16 KiB in total")?;
    message.headers.iter().try_for_each(|(name, value)| check_header(name, value))?;
    require(message.body.len() <= BODY_BYTES_MAX, "the body is larger than 256 KiB")?;
    let longest = message.tag.len().max(message.order_key.len());
    require(longest <= TAG_BYTES_MAX, "the tag or the order key is larger than 4 KiB")
}

pub fn check_answer(answer: &Answer) -> Result<(), &'static str> {
    require((STATUS_MIN..=STATUS_MAX).contains(&answer.status), "the status must be from 100 to 999")?;
    require(fit(&answer.headers), "an answer may have 64 headers of 16 KiB in total")?;
    require(answer.body.len() <= BODY_BYTES_MAX, "the answer is larger than 256 KiB")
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
        while let [.., b'%', high, low] = path[..] {
            let [Some(high), Some(low)] = [high, low].map(|digit| char::from(digit).to_digit(16)) else { break };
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
    let is_reserved = RESERVED_HEADERS.contains(&&*name) || RESERVED_PREFIXES.iter().any(|it| name.starts_with(it));
    require(!is_reserved, "a header is reserved, such as Host, Content-Length or Idempotency-Key")?;
    let is_text = value.bytes().all(|byte| byte == b'\t' || !byte.is_ascii_control());
    require(is_text, "a header's value has a line break or another control character")
}

fn require(condition: bool, problem: &'static str) -> Result<(), &'static str> {
    if condition { Ok(()) } else { Err(problem) }
}

fn fit(headers: &[(String, String)]) -> bool {
    headers.len() <= HEADERS_MAX && header_bytes(headers) <= HEADER_BYTES_MAX
}

pub fn header_bytes(headers: &[(String, String)]) -> usize {
    headers.iter().map(|(name, value)| name.len() + value.len()).sum()
}
