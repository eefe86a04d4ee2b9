//! The server on the client port, for HTTP/1 and HTTP/2.
//!
//! | Module | Subject |
//! |---|---|
//! | [`limit`] | The limit on connections |
//! | [`http2`] | One HTTP/2 connection: its calls, pings and shutdown |
//! | [`inbox`] | The unread part of a request body |
//! | [`respond`] | Sending a response, and ending calls whose client does not read |
//! | [`router`] | The services, and the choice between them |

mod http2;
mod inbox;
mod limit;
mod respond;
mod router;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use http_body_util::BodyExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::metrics::counter::Counter;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, header};

pub(crate) use limit::ConnectionLimit;
pub(crate) use router::{Target, reflection};

use crate::budget::Account;
use crate::clients::HttpApi;
use crate::listen::{self, Connection, Seats};
use crate::process::{Process, Stage};
use router::Router;

/// The size limit of the headers of an HTTP/1 request, which is also that of the connection's buffers.
const HTTP1_BUFFER_BYTES: usize = 32 << 10;

/// Serves clients until the replica drains. Returns once all connections have closed.
pub(crate) async fn serve(process: Arc<Process>, listener: TcpListener) {
    let router = Arc::new(Router::new(&process));
    // `ConnectionLimit` has already counted the connections that come here.
    let mut spare = Seats::new(process.client_limits.spare_connections, Counter::default());
    let mut connections = JoinSet::new();
    let mut draining = pin!(process.reached(Stage::Draining));
    loop {
        let (stream, address) = tokio::select! {
            accepted = listen::accept(&listener) => accepted,
            Some(_) = connections.join_next() => continue,
            () = &mut draining => break,
        };
        let seat = match process.connections.admit() {
            Some(seat) => Some(seat),
            None => spare.take().await,
        };
        if let Some(seat) = seat {
            connections.spawn(serve_connection(Arc::clone(&router), Connection::new(stream, address, seat)));
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(router: Arc<Router>, mut connection: Connection) {
    let account = Account::new(&router.process.request_budget);
    // The boxes keep a connection from paying for the state of both protocols.
    let result = match connection.is_http2().await {
        Ok(true) => Box::pin(http2::serve(router, connection, account)).await.map_err(|error| error.to_string()),
        Ok(false) => Box::pin(serve_http1(&router, connection, account)).await.map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    if let Err(error) = result {
        tracing::debug!(%error, "client connection failed");
    }
}

/// Serves the HTTP API. HTTP/1 never reaches a gRPC service, because a web page could then post to it.
async fn serve_http1(router: &Router, connection: Connection, account: Account) -> hyper::Result<()> {
    let (process, seat, account) = (&router.process, &connection.seat(), &account);
    let service = service_fn(|request: Request<hyper::body::Incoming>| async move {
        let response = if Target::of(&request).is_for_operators() || process.connections.promote(seat) {
            router.http.serve(request.map(Body::new), account).await
        } else {
            let mut response = HttpApi::overloaded(process.connections.refusal());
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            response
        };
        let budget = process.response_budget.clone();
        let charged = |body: Body| body.map_frame(move |frame| frame.map_data(|bytes| budget.charge(bytes)));
        Ok::<_, Infallible>(response.map(charged))
    });
    let mut builder = http1::Builder::new();
    // hyper enforces its timeout for request headers only if it has a timer.
    builder.timer(TokioTimer::new()).max_buf_size(HTTP1_BUFFER_BYTES);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(connection), service));
    tokio::select! {
        result = connection.as_mut() => return result,
        () = process.reached(Stage::Draining) => connection.as_mut().graceful_shutdown(),
    }
    connection.await
}
