//! Ends the long-lived streams of a connection whose [`CertificateLease`] is closing, in the way that shutdown does.
//!
//! Requests in flight are still answered. The client then resumes on a new connection with its current certificate.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::Frame;
use lockstep_replica_ingress::watch::WatchError;
use lockstep_replica_net::transport::{CertificateLease, LeaseState};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};

use super::router::Target;
use crate::etcd::JsonLines;
use crate::http;

const REASON: &str = "no longer accepts the certificate of this connection";

/// Makes the requests of a client stream end with an error. The stream passes it on after its last response.
pub(super) fn request(target: Target, request: Request<Body>, lease: Option<&CertificateLease>) -> Request<Body> {
    match (target, lease) {
        (Target::Exchange | Target::Submit, Some(lease)) => request.map(|body| wrap(body, lease, Kind::Requests)),
        _ => request,
    }
}

/// Makes a stream of events or of health updates end with an error.
pub fn response(target: Target, response: Response<Body>, lease: Option<&CertificateLease>) -> Response<Body> {
    let Some(lease) = lease else { return response };
    let kind = match target {
        Target::Watch | Target::Health | Target::Etcd { is_stream: true, .. } => Kind::GrpcResponses,
        Target::Http { .. } if http::is_event_stream(&response) => Kind::ServerSentEvents,
        Target::Http { .. } if response.extensions().get::<JsonLines>().is_some() => Kind::JsonLines,
        _ => return response,
    };
    response.map(|body| wrap(body, lease, kind))
}

fn wrap(body: Body, lease: &CertificateLease, kind: Kind) -> Body {
    let closing = Box::pin(CertificateLease::reached(Some(lease), LeaseState::Closing));
    Body::new(Interruptible { body, closing: Some(closing), kind })
}

/// What a body carries, which decides when and how it is ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Requests,
    GrpcResponses,
    ServerSentEvents,
    JsonLines,
}

struct Interruptible {
    body: Body,
    /// `None` once the body has been interrupted.
    closing: Option<BoxFuture<'static, ()>>,
    kind: Kind,
}

impl Interruptible {
    /// Returns the error that ends the body, in the form that its reader understands.
    fn last_frame(&self) -> Result<Frame<Bytes>, Status> {
        let status = Status::unavailable(format!("this replica {REASON}; connect again"));
        match self.kind {
            Kind::Requests => Err(status),
            Kind::ServerSentEvents => Ok(Frame::data(http::error_event(WatchError::Unavailable(REASON)).into())),
            Kind::JsonLines => Ok(Frame::data(JsonLines::error(&status))),
            Kind::GrpcResponses => {
                let mut trailers = Default::default();
                status.add_header(&mut trailers)?;
                Ok(Frame::trailers(trailers))
            }
        }
    }
}

impl http_body::Body for Interruptible {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let Some(closing) = &mut this.closing else { return Poll::Ready(None) };
        if this.kind == Kind::Requests {
            // A busy client may never pause, so its requests end at once.
            if closing.as_mut().poll(cx).is_pending() {
                return Pin::new(&mut this.body).poll_frame(cx);
            }
        } else {
            // A response ends only when it pauses, which it does only between two messages.
            if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
                return Poll::Ready(frame);
            }
            ready!(closing.as_mut().poll(cx));
        }

        this.closing = None;
        Poll::Ready(Some(this.last_frame()))
    }

    /// A refusal has its status in its headers. gRPC clients accept that only if the headers end the stream.
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use http_body::Body as _;

    use super::*;

    #[test]
    fn refusal_ends_with_its_headers() {
        let body = Status::permission_denied("").into_http().into_body();
        let closing = Some(Box::pin(std::future::pending()) as BoxFuture<'_, ()>);
        assert!(Body::new(Interruptible { body, closing, kind: Kind::GrpcResponses }).is_end_stream());
    }
}
