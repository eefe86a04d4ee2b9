//! The HTTP server for `/metrics`, `/healthz` and `/readyz`.
//!
//! The port is unauthenticated, so the number of connections and the lifetime of each are limited. A connection serves
//! one request.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::serve::Listener;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, sleep};

/// The maximum number of open connections. Further clients wait in the listen backlog.
const CONNECTIONS_MAX: usize = 256;
/// The time that a client has to send its request and read the response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Binds `address`. A wildcard address stands for all address families that the host has.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::from_std(lockstep_telemetry::listen(address)?)
}

/// Serves requests until the process exits.
pub async fn serve(listener: TcpListener, registry: Registry) {
    serve_on(LimitedListener::new(listener, CONNECTIONS_MAX, CONNECTION_TIMEOUT), registry).await;
}

async fn serve_on(listener: LimitedListener, registry: Registry) {
    let routes = Router::new()
        .route("/", get(async || "Lockstep operator: try /metrics, /healthz or /readyz\n"))
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(async || "ok\n"))
        .route("/metrics", get(metrics))
        .fallback(async || (StatusCode::NOT_FOUND, "not found; try /metrics, /healthz or /readyz\n"))
        .layer(middleware::from_fn(single_get))
        .with_state(Arc::new(registry));
    if let Err(error) = axum::serve(listener, routes).await {
        tracing::error!(%error, "metrics server failed");
    }
}

async fn metrics(State(registry): State<Arc<Registry>>) -> Response {
    let mut page = String::new();
    match encode(&mut page, &registry) {
        Ok(()) => ([(header::CONTENT_TYPE, lockstep_telemetry::MEDIA_TYPE)], page).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

/// Rejects every method except GET, and closes the connection after the response.
async fn single_get(request: Request, next: Next) -> Response {
    let mut response = if request.method() == Method::GET {
        next.run(request).await
    } else {
        (StatusCode::METHOD_NOT_ALLOWED, "only GET is supported\n").into_response()
    };
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

/// A listener that limits the number and the lifetime of its connections, which `axum::serve` does not.
struct LimitedListener {
    listener: TcpListener,
    permits: Arc<Semaphore>,
    timeout: Duration,
}

impl LimitedListener {
    fn new(listener: TcpListener, connections: usize, timeout: Duration) -> Self {
        LimitedListener { listener, permits: Arc::new(Semaphore::new(connections)), timeout }
    }
}

impl Listener for LimitedListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let permit = Arc::clone(&self.permits).acquire_owned().await.expect("the semaphore is never closed");
        let (stream, address) = Listener::accept(&mut self.listener).await;
        (Connection { stream, deadline: Box::pin(sleep(self.timeout)), _permit: permit }, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection that fails if it has to wait for the client after its deadline.
struct Connection {
    stream: TcpStream,
    deadline: Pin<Box<Sleep>>,
    _permit: OwnedSemaphorePermit,
}

impl Connection {
    fn or_timeout<T>(&mut self, cx: &mut Context<'_>, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match poll {
            Poll::Pending => self.deadline.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into())),
            ready => ready,
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.or_timeout(cx, poll)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.or_timeout(cx, poll)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use std::time::Instant;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::timeout;

    use super::*;
    use crate::cluster::metrics::Metrics;
    use crate::model::object::Kind;

    async fn start(connections: usize, lifetime: Duration) -> SocketAddr {
        let metrics = Metrics::default();
        metrics.count_write(Kind::Pod);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(serve_on(LimitedListener::new(listener, connections, lifetime), metrics.registry()));
        address
    }

    async fn send(address: SocketAddr, bytes: &str) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.expect("a connection");
        stream.write_all(bytes.as_bytes()).await.expect("the request is sent");
        stream
    }

    async fn read_until_closed(mut stream: TcpStream) -> String {
        let mut response = String::new();
        let read = timeout(Duration::from_secs(30), stream.read_to_string(&mut response)).await;
        read.expect("the server closes the connection").expect("a response");
        response
    }

    async fn request(address: SocketAddr, line: &str) -> String {
        read_until_closed(send(address, &format!("{line} HTTP/1.1\r\nhost: localhost\r\n\r\n")).await).await
    }

    #[tokio::test]
    async fn routes_have_their_status_and_content_type() {
        let address = start(CONNECTIONS_MAX, Duration::from_secs(60)).await;
        let text = "text/plain; charset=utf-8";
        for (line, status, content_type, body) in [
            ("GET /healthz", 200, text, "\r\n\r\nok\n"),
            ("GET /readyz?verbose", 200, text, "\r\n\r\nok\n"),
            ("GET /metrics", 200, "application/openmetrics-text", "lockstep_operator_writes_total{kind=\"Pod\"} 1"),
            ("GET /", 200, text, "try /metrics, /healthz or /readyz\n"),
            ("GET /x", 404, text, "not found"),
            ("POST /", 405, text, "only GET"),
            ("POST /x", 405, text, "only GET"),
        ] {
            let response = request(address, line).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{line}: {response}");
            assert!(response.contains(&format!("content-type: {content_type}")), "{line}: {response}");
            assert!(response.contains(body), "{line}: {response}");
        }
    }

    #[tokio::test]
    async fn unspecified_address_accepts_each_family_of_the_host() {
        let listener = bind((Ipv6Addr::UNSPECIFIED, 0).into()).expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.expect("an IPv4 connection");
        let has_ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).await.is_ok();
        assert_eq!(TcpStream::connect((Ipv6Addr::LOCALHOST, port)).await.is_ok(), has_ipv6);
    }

    #[tokio::test]
    async fn slow_clients_time_out_and_free_their_connection() {
        let lifetime = Duration::from_millis(200);
        let (address, started) = (start(1, lifetime).await, Instant::now());
        let (idle, partial) = (send(address, "").await, send(address, "GET /healthz HTTP/1.1\r\n").await);
        assert!(request(address, "GET /healthz").await.starts_with("HTTP/1.1 200"));
        assert!(started.elapsed() >= 2 * lifetime, "only one connection is served at a time");
        assert_eq!(read_until_closed(idle).await, "");
        assert_eq!(read_until_closed(partial).await, "");
    }
}
