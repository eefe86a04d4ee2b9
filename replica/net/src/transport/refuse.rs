//! The answer to plaintext on a port that requires TLS. Closing the connection would leave the caller guessing.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};

use crate::listen::Connection;

const TO_PEERS: &str = "the peer requires TLS; start this replica with --tls-dir";

/// The time for which requests are answered, and the further time in which the caller must then leave.
const ANSWER_TIME: Duration = Duration::from_millis(2500);
/// The size limit of a request's headers, and of the body data that is buffered.
const BUFFER_BYTES: u16 = u16::MAX;
/// The concurrent calls of a connection.
const CALLS_MAX: u32 = 8;

/// Returns the error for a request, in the form that its API uses.
pub(crate) type Answer = fn(&Request<Incoming>) -> Response<Body>;

/// Answers every gRPC call and HTTP request on a connection with an error, and closes it after a short time.
pub(super) async fn plaintext(connection: Connection, answer: Answer) {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(BUFFER_BYTES.into()).keep_alive(false);
    builder.http2().max_concurrent_streams(CALLS_MAX).initial_connection_window_size(u32::from(BUFFER_BYTES));
    let service = service_fn(move |request| std::future::ready(Ok::<_, Infallible>(answer(&request))));
    let mut serving = pin!(builder.serve_connection(TokioIo::new(connection), service));
    if timeout(ANSWER_TIME, serving.as_mut()).await.is_err() {
        serving.as_mut().graceful_shutdown();
        let _ = timeout(ANSWER_TIME, serving).await;
    }
}

pub(super) fn to_peer(_: &Request<Incoming>) -> Response<Body> {
    // Every release logs this code as a warning.
    Status::failed_precondition(TO_PEERS).into_http()
}
