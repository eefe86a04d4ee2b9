//! Refuses requests that a web page from another site has caused.
//!
//! Plaintext has no authentication, and any page can make a browser post a form to a service on `localhost`.
//! Browsers name the page's site in the `Origin` header. Other clients do not send it. A proxy may remove it, and
//! `Sec-Fetch-Site` then still tells.

use std::net::IpAddr;

use axum::http::header::{HOST, ORIGIN};
use axum::http::request::Parts;
use axum::http::{Method, Uri};

/// Refuses a request that a web page from another site has caused. The error is the message for the client.
pub fn check(request: &Parts) -> Result<(), &'static str> {
    let mut origins = request.headers.get_all(ORIGIN).iter();
    // This also holds for a request without the header.
    let has_only_own_origins = origins.all(|value| value.to_str().is_ok_and(|origin| is_own(origin, host(request))));
    if has_only_own_origins && !is_from_other_site(request) {
        return Ok(());
    }
    Err("web pages cannot call the client port; use the web port, and allow the page's origin there")
}

/// Returns the host and the port to which a request was sent.
pub fn host(request: &Parts) -> &str {
    if let Some(header) = request.headers.get(HOST)
        && let Ok(host) = header.to_str()
    {
        return host;
    }
    // HTTP/2 has `:authority` in place of that header.
    request.uri.authority().map_or("", |authority| authority.as_str())
}

/// Returns whether a browser says that another site has caused a POST. A script on a sibling of the host does not
/// count, because a proxy may serve it on purpose.
pub fn is_from_other_site(request: &Parts) -> bool {
    if request.method != Method::POST {
        return false;
    }
    let has = |name: &str, expected: &str| request.headers.get(name).is_some_and(|value| value == expected);
    if has("sec-fetch-site", "cross-site") {
        return true;
    }
    has("sec-fetch-site", "same-site") && !has("sec-fetch-mode", "cors")
}

/// Returns whether the origin is the address to which the request was sent. A DNS name does not count, because its
/// owner can point it at this replica after the page has loaded.
fn is_own(origin: &str, host: &str) -> bool {
    let Ok(origin) = origin.parse::<Uri>() else { return false };
    let Some(authority) = origin.authority() else { return false };
    if *authority != *host {
        return false;
    }
    let name = authority.host();
    name == "localhost" || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_equal_literal_address_is_accepted() {
        for host in ["localhost:7400", "127.0.0.1:7400", "[::1]:7400"] {
            assert!(is_own(&format!("http://{host}"), host), "{host}");
        }
        for origin in ["null", "", "http://localhost:3000", "http://localhost", "https://site.example"] {
            assert!(!is_own(origin, "localhost:7400"), "{origin}");
        }
        assert!(!is_own("http://site.example:7400", "site.example:7400"));
    }
}
