//! The servers on the client, peer and metrics ports, and their graceful shutdown.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::Either;
use lockstep_wire::v1::admin_server::AdminServer;
use lockstep_wire::v1::key_value_server::KeyValueServer;
use lockstep_wire::v1::machine_server::MachineServer;
use lockstep_wire::v1::peer_server::PeerServer;
use lockstep_wire::{limits, v1};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::admin::{AdminService, UPLOAD_MESSAGE_BYTES_MAX};
use crate::clients::{CallTimeout, ClientService, HttpApi, KeyValueService, MachineService, Metered};
use crate::core::ResponseBudget;
use crate::health;
use crate::listen::{self, Limit};
use crate::metrics;
use crate::partial_messages::{CallKind, MessageBudget};
use crate::peers::{PeerService, dial_all};
use crate::process::{Process, Stage, blocking};

/// The time that shutdown waits for requests in flight, and then again for the disk threads.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that shutdown waits for peer connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval and the timeout of HTTP/2 keepalive pings to clients.
const CLIENT_PING: Duration = Duration::from_secs(10);
/// The interval of keepalive pings to peers.
const PEER_PING_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of keepalive pings to peers.
const PEER_PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The size limit of a health or reflection request, which holds only a name. Reflection echoes each request and keeps
/// a buffer as large as the largest one.
const PROBE_BYTES_MAX: usize = 1 << 10;

/// The server tasks that shutdown waits for.
pub(crate) struct Servers {
    clients: tokio::task::JoinHandle<()>,
    peers: tokio::task::JoinHandle<()>,
}

impl Servers {
    /// Starts all servers, and connects to the peers once the engine has started.
    pub fn start(
        process: &Arc<Process>,
        clients: TcpListener,
        peers: TcpListener,
        metrics_listener: TcpListener,
    ) -> Servers {
        let (health, reporter) = health::service();
        tokio::spawn(health::report(Arc::clone(process), reporter));
        tokio::spawn(serve_metrics(Arc::clone(process), metrics_listener));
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

    /// Drains the requests in flight, then closes the peer port and stops the threads.
    pub async fn close(self, process: &Arc<Process>) {
        if timeout(DRAIN_TIMEOUT, self.clients).await.is_err() {
            tracing::info!("timed out draining clients; they must retry on another replica");
        }
        process.stage.send_replace(Stage::Stopped);
        let _ = timeout(CLOSE_TIMEOUT, self.peers).await;
        let stopping = Arc::clone(process);
        let threads = blocking(move || stopping.stop_threads());
        if timeout(DRAIN_TIMEOUT, threads).await.is_err() {
            tracing::warn!("timed out waiting for the disk threads");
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
    let machine = MachineServer::new(MachineService { process: Arc::clone(&process) })
        .max_decoding_message_size(limits::FRAME_BYTES_MAX)
        .max_encoding_message_size(limits::FRAME_BYTES_MAX);
    let admin = AdminServer::new(AdminService { process: Arc::clone(&process) });
    let uploads = admin.clone().max_decoding_message_size(UPLOAD_MESSAGE_BYTES_MAX);
    let admin = admin.max_decoding_message_size(2 * limits::GENESIS_BYTES_MAX);
    let message_budget = MessageBudget::for_clients();
    let http = Arc::new(HttpApi { process: Arc::clone(&process), message_budget: message_budget.clone() });
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(lockstep_wire::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .with_service_name("lockstep.v1.Client")
        .with_service_name("lockstep.v1.KeyValue")
        .with_service_name("lockstep.v1.Machine")
        .with_service_name("lockstep.v1.Admin")
        .with_service_name("grpc.health.v1.Health")
        .with_service_name("grpc.reflection.v1.ServerReflection")
        .build_v1()
        .expect("the generated descriptors are valid")
        .max_decoding_message_size(PROBE_BYTES_MAX);
    let health = health.max_decoding_message_size(PROBE_BYTES_MAX);
    let others = Routes::new(client).add_service(admin).add_service(health).add_service(reflection).prepare();
    let served = Server::builder()
        .accept_http1(true)
        .max_concurrent_streams(process.args.max_streams)
        .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(limits::CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(CLIENT_PING))
        .http2_keepalive_timeout(Some(CLIENT_PING))
        .serve_with_incoming_shutdown(
            ClientPort {
                streams: service,
                key_value,
                machine,
                uploads,
                others,
                http,
                message_budget,
                response_budget: process.response_budget.clone(),
            },
            listen::connections(listener, limit),
            process.reached(Stage::Draining),
        )
        .await;
    if let Err(error) = served {
        tracing::error!(%error, "client server failed");
    }
}

/// The request router of the client port.
///
/// Calls to the state machine are frequent and short, so they bypass tonic's router, which allocates several times per
/// call. Client streams bypass it because they use their own framing, and uploads because they have their own limit.
#[derive(Clone)]
struct ClientPort {
    streams: Arc<ClientService>,
    key_value: KeyValueServer<KeyValueService>,
    machine: MachineServer<MachineService>,
    uploads: AdminServer<AdminService>,
    others: Routes,
    http: Arc<HttpApi>,
    message_budget: MessageBudget,
    response_budget: ResponseBudget,
}

/// The server of a gRPC call.
#[derive(Clone, Copy)]
enum Target {
    KeyValue,
    Machine,
    Stream,
    Upload,
    Other,
}

impl Target {
    fn of(path: &str) -> Self {
        match (path, path.split('/').nth(1)) {
            (_, Some(KeyValueServer::<KeyValueService>::NAME)) => Target::KeyValue,
            (_, Some(MachineServer::<MachineService>::NAME)) => Target::Machine,
            (ClientService::EXCHANGE, _) => Target::Stream,
            (AdminService::UPLOAD_CODE, _) => Target::Upload,
            _ => Target::Other,
        }
    }
}

/// The response future of a call that bypassed tonic's router (left) or went through it (right).
type ResponseFuture =
    Either<BoxFuture<http::Response<Body>, Infallible>, <Routes as Service<http::Request<Body>>>::Future>;

impl Service<http::Request<Body>> for ClientPort {
    type Response = http::Response<Metered<Body>>;
    type Error = Infallible;
    type Future = Metered<Either<ResponseFuture, BoxFuture<http::Response<Body>, Self::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<http::Request<Body>>::poll_ready(&mut self.others, cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if HttpApi::serves(&request) {
            return Metered::new(Either::Right(self.http.serve(request)), &self.response_budget);
        }
        let call_timeout = CallTimeout::of(request.headers());
        let target = Target::of(request.uri().path());
        let kind =
            if matches!(target, Target::Stream | Target::Upload) { CallKind::Streaming } else { CallKind::Unary };
        let request = request.map(|body| self.message_budget.limit_body(body, kind));
        let answer: ResponseFuture = match target {
            Target::KeyValue => Either::Left(self.key_value.call(request)),
            Target::Machine => Either::Left(self.machine.call(request)),
            Target::Upload => Either::Left(self.uploads.call(request)),
            Target::Stream => {
                let response = self.streams.stream(Body::new(request.into_body()));
                Either::Left(Box::pin(std::future::ready(Ok(response))))
            }
            Target::Other => Either::Right(self.others.call(request)),
        };
        match call_timeout {
            Some(call_timeout) => {
                Metered::new(Either::Right(Box::pin(call_timeout.wait(answer))), &self.response_budget)
            }
            None => Metered::new(Either::Left(answer), &self.response_budget),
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
        .http2_keepalive_interval(Some(PEER_PING_INTERVAL))
        .http2_keepalive_timeout(Some(PEER_PING_TIMEOUT))
        .serve_with_incoming_shutdown(PeerPort(peer), listen::connections(listener, limit), process.stopped())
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
        self.0.call(request.map(|body| MessageBudget::Peers.limit_body(body, CallKind::Streaming)))
    }
}

async fn serve_metrics(process: Arc<Process>, listener: TcpListener) {
    const CONNECTIONS_MAX: usize = 64;
    let limit = Limit {
        connections: CONNECTIONS_MAX,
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
        tracing::error!(%error, "metrics server failed");
    }
}
