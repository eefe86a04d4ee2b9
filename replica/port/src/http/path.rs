//! Redirects a path with empty or dot segments, as etcd does. An endpoint with a trailing slash leads to such paths.
//!
//! Serving them directly would let a request bypass a proxy's rules for the normal path.

use axum::http::header::LOCATION;
use axum::http::{Response, StatusCode, Uri};
use bytes::Bytes;
use tonic::body::Body;

/// Returns the normal form of a path with its query, unless the path has that form.
pub(crate) fn normalize(uri: &Uri) -> Option<Uri> {
    if !uri.path().contains("//") && !uri.path().contains("/.") {
        return None;
    }
    let mut segments = Vec::new();
    for segment in uri.path().split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            name => segments.push(name),
        }
    }
    let path = format!("/{}", segments.join("/"));
    // The check above also lets a name pass that only starts with a dot.
    if path == uri.path() {
        return None;
    }
    match uri.query() {
        Some(query) => format!("{path}?{query}").parse().ok(),
        None => path.parse().ok(),
    }
}

/// Returns a redirect after which the client repeats its method and its body.
pub(crate) fn redirect(location: &Uri) -> Response<Body> {
    let mut response = super::response(StatusCode::TEMPORARY_REDIRECT, "text/plain", Bytes::new());
    if let Ok(location) = location.to_string().parse() {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_irregular_paths_change() {
        let normal = |path: &str| normalize(&path.parse().unwrap()).map(|uri| uri.to_string());
        for path in ["//v3/kv/put?a=//", "/v3//kv/./put?a=//", "/../v3/x/../kv/put?a=//"] {
            assert_eq!(normal(path).as_deref(), Some("/v3/kv/put?a=//"), "{path}");
        }
        assert_eq!(["/v3/kv/put?a=//", "/v3/.kv", "/", "*"].map(normal), [None, None, None, None]);
    }
}
