//! The origins of web pages (RFC 6454).

use std::net::Ipv6Addr;

use crate::quoted;

/// Returns an allowed origin as a browser would send it: in lower case, without a default port or a final slash.
///
/// `*` stands for every origin, and the port `*` for every port of one host.
pub fn normalize_origin(origin: &str) -> Result<String, String> {
    if origin == "*" {
        return Ok(origin.to_owned());
    }
    normalize(&origin.to_ascii_lowercase()).map_err(|why| format!("{} is not an origin: {why}", quoted(origin)))
}

fn normalize(origin: &str) -> Result<String, &'static str> {
    const FORM: &str = "write it as SCHEME://HOST or SCHEME://HOST:PORT, such as https://app.example";
    let (scheme, authority) = origin.split_once("://").ok_or(FORM)?;
    if !consists_of(scheme, "+-.") {
        return Err(FORM);
    }
    let authority = authority.strip_suffix('/').unwrap_or(authority);
    if authority.contains(['/', '?', '#']) {
        return Err("an origin has no path, query or fragment");
    }

    // An IPv6 address has colons too, but they are within brackets.
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => (host, Some(port)),
        _ => (authority, None),
    };
    let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => format!("[{}]", address.parse::<Ipv6Addr>().map_err(|_| FORM)?),
        None if host.contains('*') => return Err("a host cannot have a wildcard, so list each host"),
        None if !host.is_ascii() => return Err("write an international host name in its xn-- form"),
        None if host.len() <= 253 && consists_of(host, "-._") => host.to_owned(),
        None => return Err(FORM),
    };
    let port = match port {
        None => String::new(),
        Some("*") => ":*".to_owned(),
        Some(port) => match (scheme, parse_port(port).ok_or("the port must be from 1 to 65535, or *")?) {
            ("http", 80) | ("https", 443) => String::new(),
            (_, port) => format!(":{port}"),
        },
    };
    Ok(format!("{scheme}://{host}{port}"))
}

/// Whether `text` is not empty, and has only ASCII letters, digits and the characters of `others`.
fn consists_of(text: &str, others: &str) -> bool {
    !text.is_empty() && text.chars().all(|character| character.is_ascii_alphanumeric() || others.contains(character))
}

fn parse_port(text: &str) -> Option<u16> {
    // `parse` would accept a sign.
    if text.starts_with('+') {
        return None;
    }
    text.parse().ok().filter(|port| *port != 0)
}

/// Whether the normalized origin `allowed` covers the value of an `Origin` header.
pub(crate) fn covers(allowed: &str, origin: &str) -> bool {
    let Some(scheme_and_host) = allowed.strip_suffix(":*") else { return allowed == "*" || allowed == origin };
    let Some(rest) = origin.strip_prefix(scheme_and_host) else { return false };
    match rest.strip_prefix(':') {
        Some(port) => parse_port(port).is_some(),
        // The origin has the default port, unless its host is a longer one.
        None => rest.is_empty(),
    }
}
