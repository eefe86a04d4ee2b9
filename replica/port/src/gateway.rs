//! The gateway's server: its limits, the choice between its services, and its shutdown.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use futures::{TryFutureExt, TryStreamExt};
use lockstep_replica_ingress::errors::not_executed;
use lockstep_replica_ingress::gateway::Gateway;
use lockstep_replica_net::budget::{Account, Budget};
use lockstep_replica_net::listen::{self, Caller, Connection, Seats};
use lockstep_replica_net::messages::{self, Messages};
use prometheus_client::metrics::counter::Counter;
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tonic::transport::{Error, Server};
use tower::{ServiceExt, service_fn};

use crate::call_timeout::CallTimeout;
use crate::{HttpFrontEnd, Target};

/// The maximum number of connections. A further one displaces the oldest.
const CONNECTIONS_MAX: usize = 512;
/// The same for the web port, where each open page has one.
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
        let clients = clients.map(|clients| serve_port(&gateway, Some(grpc), clients, CONNECTIONS_MAX));
        let web = web.map(|web| serve_port(&gateway, None, web, WEB_CONNECTIONS_MAX));
        let mut served = pin!(try_join_all([clients, web].into_iter().flatten()).map_ok(drop));
        tokio::select! {
            result = &mut served => return result,
            () = shutdown => gateway.stop(),
        };
        let result = tokio::time::timeout(DRAIN_TIMEOUT, served).await.unwrap_or(Ok(()));
        gateway.close().await;
        result
    })
}

async fn serve_port(
    gateway: &Gateway,
    grpc: Option<Routes>,
    (http, listener): Port,
    seats: usize,
) -> Result<(), Error> {
    let router = Arc::new(Router { http, grpc, budget: Budget::new(|_| REQUEST_BYTES) });
    let service = service_fn(move |request: Request<Body>| Arc::clone(&router).call(request));
    let connections = listen::connections(listener, Seats::new(seats, Counter::default())).map_ok(Connection::patient);
    let server = Server::builder().accept_http1(true).max_concurrent_streams(CALLS_MAX);
    server.serve_with_incoming_shutdown(service, connections, gateway.stopped()).await
}

struct Router {
    http: Box<dyn HttpFrontEnd>,
    /// The web port has none.
    grpc: Option<Routes>,
    budget: Arc<Budget>,
}

impl Router {
    async fn call(self: Arc<Self>, mut request: Request<Body>) -> Result<Response<Body>, Infallible> {
        let address = request.extensions().get::<Caller>().map(|caller| caller.address.ip());
        let (target, account) = (Target::of(&request), Account::at(&self.budget, address));
        let Some(grpc) = self.grpc.clone().filter(|_| !matches!(target, Target::Http { .. })) else {
            return Ok(self.http.serve(request, &account).await);
        };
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
        let answer = grpc.oneshot(request);
        match call_timeout {
            Some(call_timeout) => call_timeout.wait(answer).await,
            None => answer.await,
        }
    }
}
