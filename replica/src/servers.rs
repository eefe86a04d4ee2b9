//! Everything that a replica serves: clients, peers, metrics; and how that ends.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::Either;
use lockstep_wire::v1::key_value_server::KeyValueServer;
use lockstep_wire::v1::peer_server::PeerServer;
use lockstep_wire::{limits, v1};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::admin::AdminService;
use crate::clients::{ClientService, KeyValueService, Patience, Sending};
use crate::core::Untaken;
use crate::health;
use crate::listen::{self, Limit};
use crate::metrics;
use crate::peers::{PeerService, dial_all};
use crate::process::{Process, Stage, blocking};
use crate::unfinished::{Allowance, Kind};

/// How long requests under way may take to be answered when the process is told to stop.
const DRAIN: Duration = Duration::from_secs(1);
/// How long connections may take to close.
const CLOSE: Duration = Duration::from_millis(500);
/// HTTP/2 pings that clients must answer, and for how long they may not.
const CLIENT_PING: Duration = Duration::from_secs(10);
/// The same for peers.
const PEER_PING: Duration = Duration::from_secs(1);
const PEER_PONG: Duration = Duration::from_secs(2);
/// Bytes of a request to health or reflection at most: a name. Reflection says each one back, and keeps room for the largest.
const QUESTION_BYTES_MAX: usize = 1 << 10;

/// Everything that is served.
pub(crate) struct Servers {
    clients: tokio::task::JoinHandle<()>,
    peers: tokio::task::JoinHandle<()>,
}

impl Servers {
    pub fn start(process: &Arc<Process>, clients: TcpListener, peers: TcpListener, scrapes: TcpListener) -> Servers {
        let (health, reporter) = health::service();
        tokio::spawn(health::report(Arc::clone(process), reporter));
        tokio::spawn(serve_metrics(Arc::clone(process), scrapes));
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
            clients: tokio::spawn(serve_clients(Arc::clone(process), clients, health)),
            peers: process.core_runtime.spawn(serve_peers(Arc::clone(process), peers)),
        }
    }

    /// Lets requests under way be answered, then closes everything.
    pub async fn close(self, process: &Arc<Process>) {
        if timeout(DRAIN, self.clients).await.is_err() {
            tracing::info!("some clients are still connected; their requests are answered by the other replicas");
        }
        process.stage.send_replace(Stage::Stopped);
        let _ = timeout(CLOSE, self.peers).await;
        let stopping = Arc::clone(process);
        let threads = blocking(move || stopping.stop_threads());
        if timeout(DRAIN, threads).await.is_err() {
            tracing::warn!("the disk is slow; not waiting for it any longer");
        }
        tracing::info!("stopped");
    }
}

async fn serve_clients<H>(
    process: Arc<Process>,
    listener: TcpListener,
    health: tonic_health::pb::health_server::HealthServer<H>,
) where
    H: tonic_health::pb::health_server::Health,
{
    let limit = Limit {
        connections: process.args.max_connections,
        open: process.metrics.client_connections.clone(),
        refused: process.metrics.client_connections_refused.clone(),
    };
    let service = Arc::new(ClientService::new(Arc::clone(&process)));
    let client = v1::client_server::ClientServer::from_arc(Arc::clone(&service))
        .max_decoding_message_size(limits::FRAME_BYTES_MAX)
        .max_encoding_message_size(limits::FRAME_BYTES_MAX);
    let key_value = KeyValueServer::new(KeyValueService { process: Arc::clone(&process) })
        .max_decoding_message_size(limits::FRAME_BYTES_MAX)
        .max_encoding_message_size(limits::FRAME_BYTES_MAX);
    let admin = v1::admin_server::AdminServer::new(AdminService { process: Arc::clone(&process) })
        .max_decoding_message_size(2 * limits::GENESIS_BYTES_MAX);
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(lockstep_wire::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .with_service_name("lockstep.v1.Client")
        .with_service_name("lockstep.v1.KeyValue")
        .with_service_name("lockstep.v1.Admin")
        .with_service_name("grpc.health.v1.Health")
        .with_service_name("grpc.reflection.v1.ServerReflection")
        .build_v1()
        .expect("the descriptors were made by the build")
        .max_decoding_message_size(QUESTION_BYTES_MAX);
    let health = health.max_decoding_message_size(QUESTION_BYTES_MAX);
    let others = Routes::new(client).add_service(admin).add_service(health).add_service(reflection).prepare();
    let served = Server::builder()
        .max_concurrent_streams(process.args.max_streams)
        .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(limits::CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(CLIENT_PING))
        .http2_keepalive_timeout(Some(CLIENT_PING))
        .serve_with_incoming_shutdown(
            ClientPort {
                streams: service,
                key_value,
                others,
                allowance: Allowance::of_clients(),
                untaken: process.untaken.clone(),
            },
            listen::connections(listener, limit),
            process.reached(Stage::Draining),
        )
        .await;
    if let Err(error) = served {
        tracing::error!("the client port is not served any more: {error}");
    }
}

/// All services for clients. Calls of the key-value service do not take the way through the router, which allocates several times
/// for each: there are many of them, and they are short.
#[derive(Clone)]
struct ClientPort {
    streams: Arc<ClientService>,
    key_value: KeyValueServer<KeyValueService>,
    others: Routes,
    allowance: Allowance,
    untaken: Untaken,
}

/// Given past the router, or by it.
type Answer = Either<BoxFuture<http::Response<Body>, Infallible>, <Routes as Service<http::Request<Body>>>::Future>;

impl Service<http::Request<Body>> for ClientPort {
    type Response = http::Response<Sending<Body>>;
    type Error = Infallible;
    type Future = Sending<Either<Answer, BoxFuture<http::Response<Body>, Self::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<http::Request<Body>>::poll_ready(&mut self.others, cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let patience = Patience::of(request.headers());
        let service = request.uri().path().split('/').nth(1);
        let is_key_value = service == Some(KeyValueServer::<KeyValueService>::NAME);
        let kind = if request.uri().path() == ClientService::EXCHANGE { Kind::Streaming } else { Kind::Unary };
        let request = request.map(|body| self.allowance.bound(body, kind));
        let answer: Answer = if is_key_value {
            Either::Left(self.key_value.call(request))
        } else if kind == Kind::Streaming {
            let response = self.streams.stream(Body::new(request.into_body()));
            Either::Left(Box::pin(std::future::ready(Ok(response))))
        } else {
            Either::Right(self.others.call(request))
        };
        match patience {
            Some(patience) => Sending::new(Either::Right(Box::pin(patience.wait(answer))), &self.untaken),
            None => Sending::new(Either::Left(answer), &self.untaken),
        }
    }
}

async fn serve_peers(process: Arc<Process>, listener: TcpListener) {
    let limit = Limit {
        connections: process.args.max_connections,
        open: prometheus_client::metrics::gauge::Gauge::default(),
        refused: process.metrics.peer_refused.clone(),
    };
    let peer = PeerServer::new(PeerService { process: Arc::clone(&process) })
        .max_decoding_message_size(limits::FRAME_BYTES_MAX)
        .max_encoding_message_size(limits::FRAME_BYTES_MAX);
    let served = Server::builder()
        .max_concurrent_streams(process.args.max_streams)
        .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(limits::CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(PEER_PING))
        .http2_keepalive_timeout(Some(PEER_PONG))
        .serve_with_incoming_shutdown(PeerPort(peer), listen::connections(listener, limit), process.stopped())
        .await;
    if let Err(error) = served {
        tracing::error!("the peer port is not served any more: {error}");
    }
}

/// The service for replicas, which hears little of who has not said who it is.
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
        self.0.call(request.map(|body| Allowance::Peers.bound(body, Kind::Streaming)))
    }
}

async fn serve_metrics(process: Arc<Process>, listener: TcpListener) {
    const SCRAPERS: usize = 64;
    let limit = Limit {
        connections: SCRAPERS,
        open: prometheus_client::metrics::gauge::Gauge::default(),
        refused: process.metrics.client_connections_refused.clone(),
    };
    let routes = Routes::from(metrics::routes(Arc::clone(&process)));
    let served = Server::builder()
        .accept_http1(true)
        .add_routes(routes)
        .serve_with_incoming_shutdown(listen::connections(listener, limit), process.stopped())
        .await;
    if let Err(error) = served {
        tracing::error!("metrics are not served any more: {error}");
    }
}
