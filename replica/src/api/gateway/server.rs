//! The gateway's server: its limits, the choice between its services, and its shutdown.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use lockstep_wire::limits::FRAME_BYTES_MAX;
use lockstep_wire::v1::client_server::ClientServer;
use lockstep_wire::v1::key_value_server::KeyValueServer;
use lockstep_wire::v1::machine_server::MachineServer;
use prometheus_client::metrics::counter::Counter;
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tonic::transport::{Error, Server};
use tonic_health::pb::health_server::HealthServer;
use tower::{ServiceExt, service_fn};

use super::Gateway;
use super::services::{SERVICES, Services};
use crate::api::backend::Backend;
use crate::api::call_timeout::CallTimeout;
use crate::api::grpc::key_value::KeyValueService;
use crate::api::grpc::machine::MachineService;
use crate::api::http_api::HttpApi;
use crate::api::port::{Target, reflection};
use crate::ingress::errors::not_executed;
use crate::net::budget::{Account, Budget};
use crate::net::listen::{self, Seats};
use crate::net::messages::{self, Messages};

/// The maximum number of connections. A further one displaces the oldest.
const CONNECTIONS_MAX: usize = 512;
/// The maximum number of concurrent calls on a connection.
const CALLS_MAX: u32 = 1024;
/// The memory for the bodies of large requests.
const REQUEST_BYTES: usize = 256 << 20;
/// How long the calls in flight may take after a shutdown has begun.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

impl Gateway {
    /// Serves calls until `shutdown` completes and the calls in flight have ended.
    ///
    /// The futures are boxed so that this crate compiles the server. A generic or async function would compile a second
    /// copy of the front ends into the CLI, which is optimised for size.
    ///
    /// # Errors
    /// The server fails.
    #[inline(never)]
    pub fn serve(self, listener: TcpListener, shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.serve_until(listener, shutdown))
    }

    async fn serve_until(self, listener: TcpListener, shutdown: impl Future) -> Result<(), Error> {
        let gateway = Arc::new(self);
        let router = Arc::new(Router::new(&gateway));
        let service = service_fn(move |request: Request<Body>| Arc::clone(&router).call(request));
        let connections = listen::connections(listener, Seats::new(CONNECTIONS_MAX, Counter::default()));
        let mut is_stopping = gateway.is_stopping.subscribe();
        let stopped = async move { drop(is_stopping.wait_for(|is_stopping| *is_stopping).await) };
        let server = Server::builder().accept_http1(true).max_concurrent_streams(CALLS_MAX);
        let mut served = pin!(server.serve_with_incoming_shutdown(service, connections, stopped));
        tokio::select! {
            result = &mut served => return result,
            _ = shutdown => gateway.is_stopping.send_replace(true),
        };
        let result = tokio::time::timeout(DRAIN_TIMEOUT, served).await.unwrap_or(Ok(()));
        gateway.client.with_timeout(Duration::from_secs(1)).close().await;
        result
    }
}

struct Router {
    http: HttpApi,
    grpc: Routes,
    budget: Arc<Budget>,
}

impl Router {
    fn new(gateway: &Arc<Gateway>) -> Self {
        let (backend, services) = (|| Backend::Gateway(Arc::clone(gateway)), Services(Arc::clone(gateway)));
        let most = FRAME_BYTES_MAX;
        let grpc = reflection(&SERVICES)
            .add_service(KeyValueServer::new(KeyValueService { backend: backend() }).max_decoding_message_size(most))
            .add_service(MachineServer::new(MachineService { backend: backend() }).max_decoding_message_size(most))
            .add_service(ClientServer::new(services.clone()).max_decoding_message_size(most))
            .add_service(HealthServer::new(services))
            .prepare();
        Router { http: HttpApi { backend: backend() }, grpc, budget: Budget::new(|_| REQUEST_BYTES) }
    }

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
