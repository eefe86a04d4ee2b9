//! The limits and the shutdown of a gateway's ports. They run the same server as those of a replica.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture, join};
use lockstep_replica_ingress::backend::Backend;
use lockstep_replica_ingress::gateway::Gateway;
use lockstep_replica_net::budget::Budget;
use lockstep_replica_net::capacity::Capacity;
use lockstep_replica_net::connection_limit::ConnectionLimit;
use tokio::net::TcpListener;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use crate::{Audience, GrpcFrontEnd, HttpFrontEnd, Router};

/// The maximum number of connections. A further one displaces the oldest.
const CONNECTIONS_MAX: usize = 512;
/// The maximum number of connections to the web port, where each open page has one.
const WEB_CONNECTIONS_MAX: usize = 8192;
/// The maximum number of concurrent calls on a connection.
const CALLS_MAX: u32 = 1024;
/// The size of each of a port's pools, such as that for the bodies of large requests.
const REQUEST_BYTES: usize = 256 << 20;
/// How long the calls in flight may take after a shutdown has begun.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The front ends of a port, and its listener.
pub type Port = (Box<dyn GrpcFrontEnd>, Box<dyn HttpFrontEnd>, TcpListener);

/// Serves calls until `shutdown` completes and the calls in flight have ended. Fails if it has had to close connections
/// that were still open after the timeout.
#[inline(never)]
pub fn serve(
    gateway: Arc<Gateway>,
    clients: Option<Port>,
    web: Option<Port>,
    shutdown: BoxFuture<'_, ()>,
) -> BoxFuture<'_, Result<(), Elapsed>> {
    Box::pin(async move {
        let clients = clients.map(|port| serve_port(&gateway, Audience::Clients, CONNECTIONS_MAX, port));
        let web = web.map(|port| serve_port(&gateway, Audience::Web, WEB_CONNECTIONS_MAX, port));
        let mut served = pin!(join(OptionFuture::from(clients), OptionFuture::from(web)));
        tokio::select! {
            _ = &mut served => return Ok(()),
            () = shutdown => gateway.stop(),
        };
        let result = timeout(DRAIN_TIMEOUT, served).await.map(drop);
        gateway.close().await;
        result
    })
}

/// Serves a port until the gateway stops. Each has its own capacity, so visitors take nothing from the other clients.
async fn serve_port(gateway: &Arc<Gateway>, audience: Audience, connections_max: usize, (grpc, http, listener): Port) {
    let connections = ConnectionLimit::fixed(connections_max);
    let budget = Budget::new(|_| REQUEST_BYTES);
    let capacity = Arc::new(Capacity { connections, budget, streams: CALLS_MAX });
    let router = Router { audience, backend: Backend::Gateway(Arc::clone(gateway)), capacity, grpc, http, etcd: None };
    crate::serve(Arc::new(router), None, listener).await;
}
