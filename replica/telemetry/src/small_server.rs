//! The HTTP/1 server for small pages: the metrics and probes of the operator and the delivery worker, and the console.
//!
//! Anybody who reaches such a port can connect, so the number of connections is limited. At the limit, a new connection
//! displaces the oldest. If it waited instead, one client's idle connections would make the probes fail, and the
//! kubelet would restart the process. `axum::serve` has no limit, and would add an HTTP/2 server to the programs.

use std::convert::Infallible;
use std::error::Error;
use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, http};
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::metrics::counter::Counter;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::{ConnectionPermit, PermitPool, accept};

/// The time for which a new connection is not displaced, so that the requests of a burst do not end each other. It is
/// short, because a probe may have a full listen backlog ahead of it.
const GRACE: Duration = Duration::from_millis(50);

/// The limits of a server.
#[derive(Clone, Copy, Debug)]
pub struct SmallServer {
    connections_max: usize,
    lifetime: Option<Duration>,
    pub(crate) grace: Duration,
}

impl SmallServer {
    /// Returns a server that keeps a connection open until it has been idle for 30 seconds, which is hyper's default.
    pub fn new(connections_max: usize) -> Self {
        SmallServer { connections_max, lifetime: None, grace: GRACE }
    }

    /// Closes each connection after one request, or after `lifetime` if that is earlier.
    #[must_use]
    pub fn one_request_within(self, lifetime: Duration) -> Self {
        SmallServer { lifetime: Some(lifetime), ..self }
    }

    /// Serves requests until the future is dropped. `respond` may [pin](ConnectionPermit::pin) the permit of a caller
    /// that it trusts.
    pub async fn serve<F, B>(
        self,
        listener: TcpListener,
        respond: impl Fn(Request<Incoming>, Arc<ConnectionPermit>) -> F + Clone + Send + 'static,
    ) -> Infallible
    where
        F: Future<Output = http::Result<Response<B>>> + Send + 'static,
        B: Body<Data: Send, Error: Error + Send + Sync> + Send + 'static,
    {
        let mut permits = PermitPool::new(self.connections_max, Counter::default());
        let mut connections = JoinSet::new();
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).keep_alive(self.lifetime.is_none());
        loop {
            let (stream, _) = accept(&listener).await;
            // The set keeps the result of each finished task until it is taken.
            while connections.try_join_next().is_some() {}
            let Some(permit) = permits.take().await else { continue };

            let respond = respond.clone();
            let own_permit = Arc::clone(&permit);
            let service = service_fn(move |request| respond(request, Arc::clone(&own_permit)));
            let connection = builder.serve_connection(TokioIo::new(stream), service);
            connections.spawn(async move {
                tokio::select! {
                    // An error means that the client has gone, or does not speak HTTP.
                    _ = connection => {}
                    () = self.expired() => {}
                    () = self.displaced(&permit) => {}
                }
                permit.release();
            });
        }
    }

    async fn expired(self) {
        match self.lifetime {
            Some(lifetime) => sleep(lifetime).await,
            None => pending().await,
        }
    }

    async fn displaced(self, permit: &ConnectionPermit) {
        sleep(self.grace).await;
        poll_fn(|cx| if permit.is_displaced(cx) { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tokio::time::timeout;

    use super::*;

    /// Starts a server that pins the callers of `/pin`.
    async fn start(connections_max: usize) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(SmallServer::new(connections_max).serve(listener, |request, permit| {
            if request.uri() == "/pin" {
                permit.pin();
            }
            ready(Ok(Response::new("$".to_owned())))
        }));
        address
    }

    /// Returns whether the server answers a request, as opposed to closing the connection.
    async fn answers(stream: &mut TcpStream, path: &str) -> bool {
        let exchange = async {
            stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n").as_bytes()).await?;
            while stream.read_u8().await? != b'$' {}
            std::io::Result::Ok(())
        };
        timeout(Duration::from_secs(20), exchange).await.expect("the server does not let the client wait").is_ok()
    }

    #[tokio::test]
    async fn new_connection_displaces_the_oldest_that_is_not_pinned() {
        let address = start(3).await;
        let mut streams = Vec::new();
        for path in ["/pin", "/", "/", "/"] {
            let mut stream = TcpStream::connect(address).await.unwrap();
            assert!(answers(&mut stream, path).await);
            streams.push(stream);
        }
        for (stream, is_open) in streams.iter_mut().zip([true, false, true, true]) {
            assert_eq!(answers(stream, "/").await, is_open);
        }
    }
}
