//! The gateway's server: its limits, the choice between its services, and its shutdown.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture, try_join};
use futures::{FutureExt, TryFutureExt, TryStreamExt};
use http_body::Frame;
use http_body_util::BodyExt;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use lockstep_replica_ingress::errors::not_executed;
use lockstep_replica_ingress::gateway::Gateway;
use lockstep_replica_net::budget::{Account, Budget, Pool};
use lockstep_replica_net::listen::{self, Connection, Seats};
use lockstep_replica_net::messages::{self, Messages};
use prometheus_client::metrics::counter::Counter;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tonic::transport::server::Connected;
use tonic::transport::{Error, Server};
use tower::{ServiceExt, service_fn};

use crate::call_timeout::CallTimeout;
use crate::{HTTP1_BUFFER_BYTES, HTTP1_HEADER_TIMEOUT, HttpFrontEnd, Target};

/// The maximum number of connections. A further one displaces the oldest.
const CONNECTIONS_MAX: usize = 512;
/// The maximum number of connections to the web port, where each open page has one.
const WEB_CONNECTIONS_MAX: usize = 8192;
/// The maximum number of concurrent calls on a connection.
const CALLS_MAX: u32 = 1024;
/// The memory for the bodies of large requests.
const REQUEST_BYTES: usize = 256 << 20;
/// How long the calls in flight may take after a shutdown has begun.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A front end, and the port on which it serves.
pub type Port = (Box<dyn HttpFrontEnd>, TcpListener);

/// Serves calls until `shutdown` completes and the calls in flight have ended.
#[inline(never)]
pub fn serve(
    gateway: Arc<Gateway>,
    grpc: Routes,
    clients: Option<Port>,
    web: Option<Port>,
    shutdown: BoxFuture<'_, ()>,
) -> BoxFuture<'_, Result<(), Error>> {
    Box::pin(async move {
        let clients = OptionFuture::from(clients.map(|clients| serve_clients(&gateway, grpc, clients)));
        let web = OptionFuture::from(web.map(|web| serve_web(&gateway, web)));
        let mut served = pin!(try_join(clients.map(Option::transpose), web.map(Ok)).map_ok(drop));
        tokio::select! {
            result = &mut served => return result,
            () = shutdown => gateway.stop(),
        };
        let result = tokio::time::timeout(DRAIN_TIMEOUT, served).await.unwrap_or(Ok(()));
        gateway.close().await;
        result
    })
}

async fn serve_clients(gateway: &Gateway, grpc: Routes, (http, listener): Port) -> Result<(), Error> {
    let router = Arc::new(Router { http, grpc, budget: Budget::new(|_| REQUEST_BYTES) });
    let service = service_fn(move |request: Request<Body>| Arc::clone(&router).call(request));
    let connections = listen::connections(listener, Seats::new(CONNECTIONS_MAX, Counter::default()));
    let server = Server::builder().accept_http1(true).max_concurrent_streams(CALLS_MAX);
    server.serve_with_incoming_shutdown(service, connections.map_ok(Connection::patient), gateway.stopped()).await
}

/// Serves the web port until the gateway stops. Anybody can reach it, so it has the limits of a replica's port. It
/// speaks only HTTP/1, for which those are simple.
async fn serve_web(gateway: &Gateway, (http, listener): Port) {
    let (http, budget) = (Arc::<dyn HttpFrontEnd>::from(http), Budget::new(|_| REQUEST_BYTES));
    let (mut seats, mut connections) = (Seats::new(WEB_CONNECTIONS_MAX, Counter::default()), JoinSet::new());
    let mut stopped = pin!(gateway.stopped());
    loop {
        let (stream, address) = tokio::select! {
            accepted = listen::accept(&listener) => accepted,
            Some(_) = connections.join_next() => continue,
            () = &mut stopped => break,
        };
        if let Some(seat) = seats.take().await {
            let (connection, account) =
                (Connection::new(stream, address, seat), Account::at(&budget, Some(address.ip())));
            connections.spawn(serve_visitor(Arc::clone(&http), connection.patient(), account, gateway.stopped()));
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn serve_visitor(
    http: Arc<dyn HttpFrontEnd>,
    mut connection: Connection,
    account: Account,
    stopped: impl Future<Output = ()>,
) {
    let (seat, holder) = (connection.connect_info().seat, account.clone());
    connection
        .judge_blocked_writes(move |waited| waited >= HTTP1_HEADER_TIMEOUT || holder.is_in_the_way_of(Pool::Responses));
    let (http, seat, account) = (&http, &seat, &account);
    let service = hyper::service::service_fn(|request: Request<hyper::body::Incoming>| async move {
        // Only a connection that has never made a request gives way to a new one.
        seat.pin();
        let (response, account) = (http.serve(request.map(Body::new), account).await, account.clone());
        let hold = move |frame: Frame<Bytes>| frame.map_data(|bytes| account.hold(bytes));
        Ok::<_, Infallible>(response.map(|body| body.map_frame(hold)))
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HTTP1_HEADER_TIMEOUT).max_buf_size(HTTP1_BUFFER_BYTES);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(connection), service));
    tokio::select! {
        _ = connection.as_mut() => return,
        () = stopped => connection.as_mut().graceful_shutdown(),
    }
    let _ = connection.await;
}

struct Router {
    http: Box<dyn HttpFrontEnd>,
    grpc: Routes,
    budget: Arc<Budget>,
}

impl Router {
    async fn call(self: Arc<Self>, mut request: Request<Body>) -> Result<Response<Body>, Infallible> {
        let (target, account) = (Target::of(&request), Account::new(&self.budget));
        if let Target::Http { .. } = target {
            return Ok(self.http.serve(request, &account).await);
        }
        let encoding = match messages::take_encoding(request.headers_mut()) {
            Ok(encoding) => encoding,
            Err(status) => return Ok(not_executed(status).into_http()),
        };
        let messages =
            Messages::new(std::mem::take(request.body_mut()), encoding, target.message_bytes_max(), &account);
        let (body, _charge) = messages.into_body(not_executed);
        *request.body_mut() = body;
        request.extensions_mut().insert(account);
        let call_timeout = CallTimeout::of(request.headers());
        let answer = self.grpc.clone().oneshot(request);
        match call_timeout {
            Some(call_timeout) => call_timeout.wait(answer).await,
            None => answer.await,
        }
    }
}
