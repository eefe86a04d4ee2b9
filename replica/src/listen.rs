//! TCP listeners with limits. A connection over the limit is closed immediately, and one that does not start speaking
//! HTTP or stops reading is closed after a timeout. A busy connection yields regularly to the others on its thread.

use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::Stream;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::yield_now;
use tokio::time::{Sleep, sleep};
use tonic::transport::server::{Connected, TcpConnectInfo};

use crate::error::RunError;

/// The time within which a new connection must send [`PREFACE_BYTES`] bytes.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of the HTTP/2 client preface. After the preface, keepalive pings detect dead connections.
const PREFACE_BYTES: usize = 24;
/// The longest time for which a write may block. HTTP/1 has no pings that would detect a client that stopped reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The bytes read from one connection before it yields. Tokio's own budget would allow megabytes, which delays other
/// connections by milliseconds.
const YIELD_BYTES: usize = 64 << 10;
/// The pause after a failed accept. The most likely cause is the limit on open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Binds a port. `purpose` and `option` appear in the error message.
pub(crate) async fn bind(
    purpose: &'static str,
    address: SocketAddr,
    option: &'static str,
) -> Result<TcpListener, RunError> {
    TcpListener::bind(address).await.map_err(|source| RunError::Listen { purpose, address, option, source })
}

/// A connection limit and its metrics.
#[derive(Clone, Debug)]
pub(crate) struct Limit {
    pub connections: usize,
    pub open: Gauge,
    pub refused: Counter,
}

/// Returns the stream of accepted connections.
pub(crate) fn connections(listener: TcpListener, limit: Limit) -> impl Stream<Item = io::Result<Connection>> {
    let permits = Arc::new(Semaphore::new(limit.connections));
    futures::stream::unfold((listener, permits, limit), |(listener, permits, limit)| async move {
        loop {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
                limit.refused.inc();
                continue;
            };
            // Otherwise Nagle's algorithm may hold a small frame until the previous one is acknowledged.
            if let Err(error) = stream.set_nodelay(true) {
                tracing::debug!(%error, "failed to set TCP_NODELAY");
            }
            limit.open.inc();
            let preface = Some((Box::pin(sleep(PREFACE_TIMEOUT)), PREFACE_BYTES));
            let connection = Connection {
                stream,
                preface,
                blocked: None,
                since_yield: 0,
                open: limit.open.clone(),
                _permit: permit,
            };
            return Some((Ok(connection), (listener, permits, limit)));
        }
    })
}

/// An accepted connection. It counts toward the limit until it is dropped.
pub(crate) struct Connection {
    stream: TcpStream,
    /// The timeout for the preface and the number of its bytes still missing. `None` once it has arrived.
    preface: Option<(Pin<Box<Sleep>>, usize)>,
    /// The timeout of the write that is blocked, if one is.
    blocked: Option<Pin<Box<Sleep>>>,
    /// The bytes read since the connection last yielded or blocked.
    since_yield: usize,
    open: Gauge,
    _permit: OwnedSemaphorePermit,
}

impl Connection {
    /// Passes on the result of a write, or fails if writing has been blocked for too long.
    fn limit_write(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.blocked = None;
            return written;
        }
        ready!(self.blocked.get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT))).as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client stopped reading")))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.open.dec();
    }
}

impl Connected for Connection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.stream.connect_info()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.since_yield >= YIELD_BYTES {
            self.since_yield = 0;
            // Unlike a plain wake-up, this makes the runtime poll all sockets for readiness first.
            ready!(pin!(yield_now()).poll(cx));
        }
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        let bytes = buf.filled().len() - before;
        self.since_yield = if read.is_pending() { 0 } else { self.since_yield + bytes };
        let Some((preface, missing)) = &mut self.preface else { return read };
        *missing = missing.saturating_sub(bytes);
        if *missing == 0 {
            self.preface = None;
        } else if read.is_pending() && preface.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the first request",
            )));
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.limit_write(cx, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.limit_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn connection_that_is_not_read_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let limit = Limit { connections: 1, open: Gauge::default(), refused: Counter::default() };
        let mut connection = pin!(connections(listener, limit)).next().await.unwrap().unwrap();
        tokio::time::pause();
        let error = tokio::io::copy(&mut tokio::io::repeat(0), &mut connection).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn busy_connection_yields_and_resumes() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(1 << 20).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(1).unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let limit = Limit { connections: 1, open: Gauge::default(), refused: Counter::default() };
        let mut connection = pin!(connections(listener, limit)).next().await.unwrap().unwrap();
        let mut bytes = vec![0; YIELD_BYTES + 1];
        sender.write_all(&bytes).await.unwrap();
        while connection.stream.peek(&mut bytes).await.unwrap() < bytes.len() {
            yield_now().await;
        }

        connection.read_exact(&mut bytes[..YIELD_BYTES]).await.unwrap();
        assert!(connection.read_u8().now_or_never().is_none(), "the connection did not yield");
        connection.read_u8().await.expect("the connection resumes");
    }
}
