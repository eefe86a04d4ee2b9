//! The server on the client port and the web port of a replica or a gateway, for HTTP/1 and HTTP/2. It passes each
//! request to a front end of its [`Router`].
//!
//! The servers are spawned or boxed here, because an async function would be compiled in the crate that awaits it.
//!
//! | Module | Subject |
//! |---|---|
//! | `admission` | Which connections each port takes and keeps |
//! | `http2` | One HTTP/2 connection: its calls, pings and shutdown |
//! | `authority` | Accepting the irregular `:authority` of etcd's older clients |
//! | `cork` | Combining its writes |
//! | `idle` | Closing connections that send no request |
//! | `inbox` | The unread part of a request body |
//! | `interrupt` | Ending streams when the client's certificate is not valid any more |
//! | `lasting` | Keeping long-lived requests from starving short ones |
//! | `respond` | Sending a response, and ending calls whose client does not read |
//! | `router` | The traits of the front ends, and the choice between them |
//! | `stream_limit` | How many streams a client may open |
//! | `windows` | How much a client may send ahead of its turn |
//! | [`metadata`], [`idempotency`], [`deadline`], `call_timeout` | The headers that the front ends share |
//! | [`http`], [`etcd`] | What the port must know of these two APIs |
//! | [`gateway`] | The limits and the shutdown of a gateway's ports |
//! | [`scrape`] | The metrics port |

mod admission;
mod authority;
mod call_timeout;
mod cork;
pub mod deadline;
pub mod etcd;
pub mod gateway;
pub mod http;
mod http2;
pub mod idempotency;
mod idle;
mod inbox;
mod interrupt;
mod lasting;
pub mod metadata;
mod respond;
mod router;
pub mod scrape;
mod stream_limit;
mod windows;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body::Frame;
use http_body_util::BodyExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use lockstep_replica_ingress::errors::not_executed;
use lockstep_replica_ingress::replica::Stage;
use lockstep_replica_ingress::stream::OpenStream;
use lockstep_replica_net::budget::Account;
use lockstep_replica_net::listen::{self, Caller, Connection, PREFACE_TIMEOUT};
use lockstep_replica_net::transport::{CertificateLease, LeaseState, Secured, Tls};
use lockstep_tls::Port;
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response, header};
use tonic::transport::server::Connected;

use idle::{HeaderTimer, IdleTimer};
pub use lasting::Wait;
use lasting::{Lifetime, NO_ROOM, NoPlace, Places};
pub use respond::Resumable;
pub use router::{Answer, Audience, EtcdFrontEnd, GrpcFrontEnd, HttpFrontEnd, PROBE_BYTES_MAX, Router, Target};

/// The size limit of the headers of an HTTP/1 request, which is also that of the connection's buffers.
const HTTP1_BUFFER_BYTES: usize = 32 << 10;
/// The time within which those headers must arrive, and after which an idle connection [may be closed](idle).
const HTTP1_HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a task that serves clients until the replica drains. It ends once all connections have closed, and their
/// calls have left nothing to do.
pub fn start(router: Router, tls: Option<Arc<Tls>>, listener: TcpListener) -> JoinHandle<()> {
    tokio::spawn(serve(Arc::new(router), tls, listener))
}

async fn serve(router: Arc<Router>, tls: Option<Arc<Tls>>, listener: TcpListener) {
    let mut connections = JoinSet::new();
    let mut displaceable = router.displaceable_permits();
    let places = Places::among(router.connections_max());
    let mut draining = pin!(router.backend.reached(Stage::Draining));
    loop {
        let (stream, address) = tokio::select! {
            accepted = listen::accept(&listener) => accepted,
            Some(_) = connections.join_next() => continue,
            () = &mut draining => break,
        };
        // The tasks that have ended must not count as open connections.
        while connections.try_join_next().is_some() {}
        if let Some(permit) = router.take_permit(&mut displaceable, connections.len()).await {
            let connection = Connection::new(stream, address, permit).with_deferred_preface_timeout();
            connections.spawn(serve_connection(Arc::clone(&router), tls.clone(), places.clone(), connection));
        }
    }

    drop(listener);
    while connections.join_next().await.is_some() {}
    if let (Audience::Clients, Some(etcd)) = (router.audience, &router.etcd) {
        etcd.finished().await;
    }
}

async fn serve_connection(router: Arc<Router>, tls: Option<Arc<Tls>>, places: Places, connection: Connection) {
    if let Err(error) = secure_and_serve(router, tls, places, connection).await {
        tracing::debug!(%error, "client connection failed");
    }
}

/// Does the TLS handshake if the port has TLS, and then serves the version of HTTP that the client speaks.
async fn secure_and_serve(
    router: Arc<Router>,
    tls: Option<Arc<Tls>>,
    places: Places,
    mut connection: Connection,
) -> Result<(), tower::BoxError> {
    let account = Account::at(&router.capacity.budget, Some(connection.connect_info().address.ip()));
    connection.judge_blocked_writes({
        let router = Arc::clone(&router);
        let account = account.clone();
        move |waited| router.gives_up_writing(&account, waited)
    });
    let is_crowded = {
        let router = Arc::clone(&router);
        move || router.is_crowded()
    };
    let idle = IdleTimer { received: connection.received(), is_crowded: Arc::new(is_crowded) };

    unless_idle(&router, &idle, connection.peek()).await?;
    // The boxes keep a connection from paying for the state of the handshake and of both protocols.
    let mut connection = match &tls {
        Some(tls) if router.audience == Audience::Web => Box::pin(tls.accept_visitor(connection)).await?,
        Some(tls) => Box::pin(tls.accept(Port::Clients, connection, refuse_plaintext)).await?,
        None => Secured::Plain(connection),
    };
    let is_http2 = router.speaks_http2() && unless_idle(&router, &idle, connection.is_http2()).await?;

    let Caller { address, identity, .. } = connection.connect_info();
    if let Some(identity) = &identity {
        tracing::debug!(%address, %identity, "accepted a client certificate");
    }
    let is_plain_client = identity.is_none() && router.audience == Audience::Clients;
    // The gauge counts the connection for as long as this guard lives.
    let _plaintext = match router.backend.replica() {
        Some(ingress) if is_plain_client => Some(OpenStream::new(&ingress.metrics.plaintext_connections)),
        _ => None,
    };

    if is_http2 {
        Ok(Box::pin(http2::serve(router, connection, account)).await?)
    } else {
        Ok(Box::pin(serve_http1(&router, connection, account, &places, idle)).await?)
    }
}

/// Waits for the first bytes of a connection, or of its first request.
async fn unless_idle<T>(
    router: &Router,
    idle: &IdleTimer,
    read: impl Future<Output = std::io::Result<T>>,
) -> std::io::Result<T> {
    tokio::select! {
        biased;
        result = read => result,
        () = idle.timeout(PREFACE_TIMEOUT) => Err(std::io::ErrorKind::TimedOut.into()),
        _ = router.backend.reached(Stage::Draining) => Err(std::io::ErrorKind::ConnectionAborted.into()),
    }
}

/// Serves the HTTP API. HTTP/1 never reaches a gRPC service, because a web page could then post to it.
async fn serve_http1(
    router: &Router,
    connection: Secured<Connection>,
    account: Account,
    places: &Places,
    idle: IdleTimer,
) -> hyper::Result<()> {
    let caller = connection.connect_info();
    let lease = connection.lease().cloned();
    // The future of each request takes over what it uses, so it gets references.
    let permit = &caller.permit;
    let identity = caller.identity.as_ref();
    let account = &account;
    let lease = lease.as_ref();

    let service = service_fn(|mut request: Request<hyper::body::Incoming>| async move {
        router.attach_access(identity, &mut request);
        let target = router.target(&request);
        let place = if router.admit(permit, target) {
            places.admit(Lifetime::of(target, &request), &mut request).map_err(|NoPlace| NO_ROOM.to_owned())
        } else {
            Err(router.capacity.connections.refusal())
        };
        let response = match &place {
            Ok(_) => interrupt::response(target, router.serve_http(request.map(Body::new), account).await, lease),
            Err(reason) => {
                let mut response = http::overloaded(reason);
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
                response
            }
        };

        // Each part of the body is charged to the connection until hyper has sent it.
        let account = account.clone();
        let charge_frame = move |frame: Frame<Bytes>| {
            // The body keeps the place.
            let _place = &place;
            frame.map_data(|bytes| account.hold(bytes))
        };
        Ok::<_, Infallible>(response.map(|body: Body| body.map_frame(charge_frame)))
    });

    let mut builder = http1::Builder::new();
    builder.timer(HeaderTimer::from(idle)).header_read_timeout(HTTP1_HEADER_TIMEOUT).max_buf_size(HTTP1_BUFFER_BYTES);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(connection), service));
    tokio::select! {
        result = connection.as_mut() => return result,
        () = router.backend.reached(Stage::Draining) => connection.as_mut().graceful_shutdown(),
        () = CertificateLease::reached(lease, LeaseState::Closing) => connection.as_mut().graceful_shutdown(),
    }

    // The request in flight may finish, unless the lease ends first.
    tokio::select! {
        result = connection => result,
        () = CertificateLease::reached(lease, LeaseState::Closed) => Ok(()),
    }
}

/// Returns the response to a plaintext request on a client port that requires TLS.
fn refuse_plaintext(request: &Request<hyper::body::Incoming>) -> Response<Body> {
    let message = "this replica requires TLS; connect with a client certificate of its service";
    if http::is_plain(request) {
        return http::tls_required(message);
    }
    not_executed(Status::unauthenticated(message)).into_http()
}
