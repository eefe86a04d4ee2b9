//! The servers on the client, peer and metrics ports, and their graceful shutdown.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use lockstep_wire::limits;
use lockstep_wire::v1::peer_server::PeerServer;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::pb::health_server::HealthServer;

use crate::api::etcd::EtcdApi;
use crate::api::health::HealthService;
use crate::api::{port, scrape};
use crate::ingress::Ingress;
use crate::net::listen::{self, Seats};
use crate::runtime::peers::{Arrivals, HelloLimit, PeerService, dial_all};
use crate::runtime::process::{Process, Stage};
use crate::threads::blocking;

/// The shortest time that shutdown waits for requests in flight, and the time that it then waits for the disk threads.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that shutdown waits for the remaining connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The concurrent calls on a connection to the peer port or the metrics port. Their callers need only one.
const CALLS_MAX: u32 = 8;

/// The server tasks that shutdown waits for.
pub(crate) struct Servers {
    clients: tokio::task::JoinHandle<()>,
    peers: tokio::task::JoinHandle<()>,
}

impl Servers {
    /// Starts all servers, and connects to the peers once the engine has started.
    pub fn start(
        ingress: &Arc<Ingress>,
        clients: TcpListener,
        peers: TcpListener,
        metrics_listener: TcpListener,
    ) -> Servers {
        let (process, etcd) = (&ingress.process, EtcdApi::new(ingress));
        tokio::spawn(serve_metrics(Arc::clone(ingress), Arc::clone(&etcd), metrics_listener));
        let dialling = Arc::clone(process);
        process.core_runtime.spawn(async move {
            let mut started = dialling.started.subscribe();
            tokio::select! {
                _ = started.wait_for(|started| *started) => {}
                () = dialling.stopped() => return,
            }
            if let Some(running) = dialling.running() {
                dial_all(&dialling, &running.peers);
            }
        });
        Servers {
            clients: tokio::spawn(port::serve(Arc::clone(ingress), etcd, clients)),
            peers: process.core_runtime.spawn(serve_peers(Arc::clone(process), peers, ingress.limits.peer_connections)),
        }
    }

    /// Drains the requests in flight, then closes the peer port and stops the threads.
    pub async fn close(mut self, process: &Arc<Process>) {
        let drained = timeout(DRAIN_TIMEOUT.max(process.args.shutdown_delay()), &mut self.clients).await.is_ok();
        if !drained {
            tracing::info!("timed out draining clients; they must retry on another replica");
        }
        process.stage.send_replace(Stage::Stopped);
        let open = [self.peers].into_iter().chain((!drained).then_some(self.clients));
        let _ = timeout(CLOSE_TIMEOUT, futures::future::join_all(open)).await;
        let stopping = Arc::clone(process);
        let threads = blocking(move || stopping.stop_threads());
        if timeout(DRAIN_TIMEOUT, threads).await.is_err() {
            tracing::warn!("timed out waiting for the disk threads");
        }
        tracing::info!("stopped");
    }
}

async fn serve_peers(process: Arc<Process>, listener: TcpListener, seats: usize) {
    let seats = Seats::new(seats, process.metrics.peer_refused.clone());
    let refused = process.metrics.peer_refused.clone();
    let connections = process.transport.incoming(listen::connections(listener, seats), refused);
    let peer = PeerServer::new(PeerService { process: Arc::clone(&process) })
        .max_decoding_message_size(limits::FRAME_BYTES_MAX)
        .max_encoding_message_size(limits::FRAME_BYTES_MAX);
    let served = Server::builder()
        .max_concurrent_streams(CALLS_MAX)
        .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(limits::CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(process.args.peer_timeout()))
        .http2_keepalive_timeout(Some(process.args.peer_timeout()))
        .serve_with_incoming_shutdown(PeerPort(peer), connections, process.stopped())
        .await;
    if let Err(error) = served {
        tracing::error!(%error, "peer server failed");
    }
}

/// The peer service, with a size limit on the first message, which arrives before the peer is identified.
#[derive(Clone)]
struct PeerPort(PeerServer<PeerService>);

impl Service<http::Request<Body>> for PeerPort {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.0.call(Arrivals::attach(request).map(HelloLimit::new))
    }
}

async fn serve_metrics(ingress: Arc<Ingress>, etcd: Arc<EtcdApi>, listener: TcpListener) {
    let process = Arc::clone(&ingress.process);
    let seats = Seats::new(ingress.limits.metrics_connections, process.metrics.client_connections_refused.clone());
    // The kubelet cannot present a client certificate, so its probes come to this port.
    let health =
        HealthServer::new(HealthService::start(Arc::clone(&process))).max_decoding_message_size(port::PROBE_BYTES_MAX);
    let routes = Routes::from(scrape::routes(ingress, etcd)).add_service(health);
    let served = Server::builder()
        .accept_http1(true)
        .max_concurrent_streams(CALLS_MAX)
        .add_routes(routes)
        .serve_with_incoming_shutdown(listen::connections(listener, seats), process.stopped())
        .await;
    if let Err(error) = served {
        tracing::error!(%error, "metrics server failed");
    }
}
