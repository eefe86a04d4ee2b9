//! The server on the client port, for HTTP/1 and HTTP/2.
//!
//! | Module | Subject |
//! |---|---|
//! | [`http2`] | One HTTP/2 connection: its calls, pings and shutdown |
//! | [`authority`] | Accepting the irregular `:authority` of etcd's older clients |
//! | [`cork`] | Combining its writes |
//! | [`inbox`] | The unread part of a request body |
//! | [`interrupt`] | Ending streams when the client's certificate is not valid any more |
//! | [`respond`] | Sending a response, and ending calls whose client does not read |
//! | [`router`] | The services, and the choice between them |
//! | [`stream_limit`] | How many streams a client may open |
//! | [`windows`] | How much a client may send ahead of its turn |

mod authority;
mod cork;
mod http2;
mod inbox;
mod interrupt;
mod respond;
mod router;
mod stream_limit;
mod windows;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use http_body_util::BodyExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use lockstep_tls::Port;
use prometheus_client::metrics::counter::Counter;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response, header};
use tonic::transport::server::Connected;

pub(crate) use respond::Resumable;
pub(crate) use router::{PROBE_BYTES_MAX, Target, reflection};

use crate::api::etcd::EtcdApi;
use crate::api::http_api::HttpApi;
use crate::ingress::Ingress;
use crate::ingress::access::Access;
use crate::ingress::errors::not_executed;
use crate::ingress::stream::OpenStream;
use crate::net::budget::Account;
use crate::net::listen::{self, Caller, Connection, PREFACE_TIMEOUT, Seats};
use crate::net::transport::{Lease, LeaseState, Secured};
use crate::runtime::process::Stage;
use router::Router;

/// The size limit of the headers of an HTTP/1 request, which is also that of the connection's buffers.
const HTTP1_BUFFER_BYTES: usize = 32 << 10;

/// Serves clients until the replica drains. Returns once all connections have closed.
pub(crate) async fn serve(ingress: Arc<Ingress>, etcd: Arc<EtcdApi>, listener: TcpListener) {
    let router = Arc::new(Router::new(&ingress, etcd));
    // `ConnectionLimit` has already counted the connections that come here.
    let mut spare = Seats::new(ingress.limits.spare_connections, Counter::default());
    let mut connections = JoinSet::new();
    let mut draining = pin!(ingress.process.reached(Stage::Draining));
    loop {
        let (stream, address) = tokio::select! {
            accepted = listen::accept(&listener) => accepted,
            Some(_) = connections.join_next() => continue,
            () = &mut draining => break,
        };
        let seat = match ingress.connections.admit() {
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

async fn serve_connection(router: Arc<Router>, connection: Connection) {
    if let Err(error) = secure_and_serve(router, connection).await {
        tracing::debug!(%error, "client connection failed");
    }
}

async fn secure_and_serve(router: Arc<Router>, mut connection: Connection) -> Result<(), tower::BoxError> {
    let account = Account::at(&router.ingress.budget, Some(connection.connect_info().address.ip()));
    let (ingress, holder) = (Arc::clone(&router.ingress), account.clone());
    connection.judge_blocked_writes(move |waited| ingress.gives_up_on(&holder, waited));
    // The boxes keep a connection from paying for the state of the handshake and of both protocols.
    let mut connection = match &router.ingress.process.tls {
        Some(tls) => Box::pin(tls.accept(Port::Clients, connection, refuse_plaintext)).await?,
        None => Secured::Plain(connection),
    };
    let is_http2 = timeout(PREFACE_TIMEOUT, connection.is_http2()).await??;
    let Caller { address, identity, .. } = connection.connect_info();
    if let Some(identity) = &identity {
        tracing::debug!(%address, %identity, "accepted a client certificate");
    }
    let _plaintext = identity.is_none().then(|| OpenStream::new(&router.ingress.process.metrics.tls.plaintext_clients));
    if is_http2 {
        Ok(Box::pin(http2::serve(router, connection, account)).await?)
    } else {
        Ok(Box::pin(serve_http1(&router, connection, account)).await?)
    }
}

/// Serves the HTTP API. HTTP/1 never reaches a gRPC service, because a web page could then post to it.
async fn serve_http1(router: &Router, connection: Secured<Connection>, account: Account) -> hyper::Result<()> {
    let (caller, lease) = (connection.connect_info(), connection.lease().cloned());
    let (ingress, seat, account, lease) = (&router.ingress, &caller.seat, &account, lease.as_ref());
    let identity = caller.identity.as_ref();
    let service = service_fn(|mut request: Request<hyper::body::Incoming>| async move {
        Access::attach(ingress, identity, &mut request);
        let target = Target::of(&request);
        let response = if target.is_for_operators() || ingress.connections.promote(seat) {
            interrupt::response(target, router.serve_http(request.map(Body::new), account).await, lease)
        } else {
            let mut response = HttpApi::overloaded(ingress.connections.refusal());
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            response
        };
        let account = account.clone();
        let charged = |body: Body| body.map_frame(move |frame| frame.map_data(|bytes| account.hold(bytes)));
        Ok::<_, Infallible>(response.map(charged))
    });
    let mut builder = http1::Builder::new();
    // hyper enforces its timeout for request headers only if it has a timer.
    builder.timer(TokioTimer::new()).max_buf_size(HTTP1_BUFFER_BYTES);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(connection), service));
    tokio::select! {
        result = connection.as_mut() => return result,
        () = ingress.process.reached(Stage::Draining) => connection.as_mut().graceful_shutdown(),
        () = Lease::reached(lease, LeaseState::Closing) => connection.as_mut().graceful_shutdown(),
    }
    tokio::select! {
        result = connection => result,
        () = Lease::reached(lease, LeaseState::Closed) => Ok(()),
    }
}

fn refuse_plaintext(request: &Request<hyper::body::Incoming>) -> Response<Body> {
    let message = "this replica requires TLS; connect with a client certificate of its service";
    if HttpApi::serves(request) {
        return HttpApi::tls_required(message);
    }
    not_executed(Status::unauthenticated(message)).into_http()
}
