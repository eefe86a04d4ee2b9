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
    if origins.all(|it| it.to_str().is_ok_and(|origin| is_own(origin, host(request)))) && !is_from_other_site(request) {
        return Ok(());
    }
    Err("web pages cannot call the client port; use the web port, and allow the page's origin there")
}

/// Returns the host and the port to which a request was sent.
pub fn host(request: &Parts) -> &str {
    let header = request.headers.get(HOST).and_then(|host| host.to_str().ok());
    header.or_else(|| Some(request.uri.authority()?.as_str())).unwrap_or_default()
}

/// Returns whether a browser says that another site has caused a POST. A script on a sibling of the host does not
/// count, because a proxy may serve it on purpose.
pub fn is_from_other_site(request: &Parts) -> bool {
    let has = |name: &str, value: &str| request.headers.get(name).is_some_and(|it| it == value);
    request.method == Method::POST
        && (has("sec-fetch-site", "cross-site")
            || (has("sec-fetch-site", "same-site") && !has("sec-fetch-mode", "cors")))
}

/// Returns whether the origin is the address to which the request was sent. A DNS name does not count, because its
/// owner can point it at this replica after the page has loaded.
fn is_own(origin: &str, host: &str) -> bool {
    let Some(origin) = origin.parse::<Uri>().ok().and_then(|origin| origin.into_parts().authority) else {
        return false;
    };
    let name = origin.host();
    origin == *host && (name == "localhost" || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok())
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
