//! Refuses requests that a web page from another site has caused.
//!
//! Plaintext has no authentication, and any page can make a browser post a form to a service on `localhost`.
//! Browsers name the page's site in the `Origin` header. Other clients do not send it.

use std::net::IpAddr;

use axum::http::Uri;
use axum::http::header::{HOST, ORIGIN};
use axum::http::request::Parts;

/// Refuses a request that a web page from another site has caused. The error is the message for the client.
pub fn check(request: &Parts) -> Result<(), &'static str> {
    let header = request.headers.get(HOST).and_then(|host| host.to_str().ok());
    let host = header.or_else(|| Some(request.uri.authority()?.as_str())).unwrap_or_default();
    if request.headers.get_all(ORIGIN).iter().all(|origin| origin.to_str().is_ok_and(|origin| is_own(origin, host))) {
        return Ok(());
    }
    Err("web pages cannot call this API directly; use a proxy that authenticates them and removes Origin")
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
