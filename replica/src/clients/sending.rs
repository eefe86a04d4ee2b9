//! What HTTP/2 is given of an answer is a copy, which it keeps until the client has room for it. So that counts as [`Untaken`] too.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Response;

use crate::core::Untaken;

/// A response that is to come, or its body, whose bytes count until they are sent.
pub(crate) struct Sending<T> {
    inner: T,
    untaken: Untaken,
}

impl<T> Sending<T> {
    pub fn new(inner: T, untaken: &Untaken) -> Self {
        Sending { inner, untaken: untaken.clone() }
    }
}

impl<E, F: Future<Output = Result<Response<Body>, E>> + Unpin> Future for Sending<F> {
    type Output = Result<Response<Sending<Body>>, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.inner).poll(cx).map_ok(|response| response.map(|body| Sending::new(body, &self.untaken)))
    }
}

impl http_body::Body for Sending<Body> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.inner).poll_frame(cx).map_ok(|frame| frame.map_data(|bytes| self.untaken.count(bytes)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
