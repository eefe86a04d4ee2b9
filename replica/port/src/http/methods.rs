//! HEAD and OPTIONS, which every route answers beside its own method (RFC 9110, section 9).

use axum::http::header::{ALLOW, CONTENT_LENGTH};
use axum::http::{HeaderValue, Method, Response};
use tonic::body::Body;

/// Returns whether a route for the method `own` handles a request. The response to HEAD loses its body later.
pub fn serves(own: &Method, requested: &Method) -> bool {
    requested == own || (own == Method::GET && requested == Method::HEAD)
}

/// The same for a health check. Load balancers also check with OPTIONS, so its status must not always be 200.
pub fn reads_health(requested: &Method) -> bool {
    serves(&Method::GET, requested) || requested == Method::OPTIONS
}

/// Lists the methods of a route for GET or POST in a response.
pub fn allow(own: &Method, mut response: Response<Body>) -> Response<Body> {
    let methods = if own == Method::GET { "GET, HEAD, OPTIONS" } else { "POST, OPTIONS" };
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(methods));
    response
}

/// Returns the response to OPTIONS. It has no CORS headers.
pub fn options(own: &Method) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    response.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(0));
    allow(own, response)
}
