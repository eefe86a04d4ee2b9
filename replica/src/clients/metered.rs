//! Accounting for encoded responses. HTTP/2 buffers a copy of each response until the client's flow-control window
//! allows sending it, so that copy is charged to the [`ResponseBudget`] too.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Response;

use crate::core::ResponseBudget;

/// A response future or response body whose bytes are charged to the budget until they are sent.
pub(crate) struct Metered<T> {
    inner: T,
    budget: ResponseBudget,
}

impl<T> Metered<T> {
    pub fn new(inner: T, budget: &ResponseBudget) -> Self {
        Metered { inner, budget: budget.clone() }
    }
}

impl<E, F: Future<Output = Result<Response<Body>, E>> + Unpin> Future for Metered<F> {
    type Output = Result<Response<Metered<Body>>, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.inner).poll(cx).map_ok(|response| response.map(|body| Metered::new(body, &self.budget)))
    }
}

impl http_body::Body for Metered<Body> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.inner).poll_frame(cx).map_ok(|frame| frame.map_data(|bytes| self.budget.charge(bytes)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
