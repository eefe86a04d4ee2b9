//! A proxy that passes a request on, and then replaces the response with a page of its own.

use std::convert::Infallible;
use std::sync::Arc;

use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tower::ServiceExt;
use tower::util::BoxCloneService;

use super::Faults;

/// An HTTP status, and a body or else a gRPC code.
#[derive(Clone, Copy, Debug)]
pub struct Page(pub u16, pub Result<&'static str, tonic::Code>);

type Handler = BoxCloneService<Request<Body>, Response<Body>, Infallible>;

/// The proxy lets `Locate` through, so that clients connect.
pub(super) fn proxy(routes: tonic::service::Routes, faults: &Arc<Faults>) -> Handler {
    let faults = faults.clone();
    Handler::new(tower::service_fn(move |request: Request<Body>| {
        let is_replaced = !request.uri().path().starts_with("/lockstep.v1.Client/");
        let page = is_replaced.then(|| faults.pages.lock().unwrap().pop()).flatten();
        let response = routes.clone().oneshot(request);
        async move {
            let response = response.await?;
            Ok(match page {
                None => response,
                Some(Page(_, Err(code))) => tonic::Status::new(code, "").into_http(),
                Some(Page(status, Ok(text))) => {
                    let head = Response::builder().status(status).header("content-type", "text/html");
                    head.body(Body::new(text.to_owned())).unwrap()
                }
            })
        }
    }))
}
