//! TCP listeners with limits. A connection that does not start speaking HTTP or stops reading is closed after a
//! timeout. A busy connection yields regularly to the others on its thread.

use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use lockstep_proof::PublicKey;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::yield_now;
use tokio::time::{Sleep, sleep};
use tonic::transport::server::Connected;

pub use lockstep_telemetry::{ConnectionPermit, PermitPool, accept};

use crate::transport::Certified;

/// The time within which a new connection must send [`PREFACE_BYTES`] bytes.
pub const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of the HTTP/2 client preface. After the preface, keepalive pings detect dead connections.
pub const PREFACE_BYTES: usize = 24;
/// The longest time for which a write may block, unless the owner [decides](Connection::judge_blocked_writes).
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which a blocked write is judged.
const BLOCKED_INTERVAL: Duration = Duration::from_secs(5);
/// The bytes read from one connection before it yields. Tokio's own budget would allow megabytes, which delays other
/// connections by milliseconds.
const YIELD_BYTES: usize = 64 << 10;
/// The size of a read whose [`ReadLimit`] is at most this.
pub const SHORT_READ_BYTES: usize = 1 << 10;

/// Returns the stream of the connections that get a permit.
pub fn connections(listener: TcpListener, permits: PermitPool) -> impl Stream<Item = io::Result<Connection>> {
    futures::stream::unfold((listener, permits), |(listener, mut permits)| async move {
        loop {
            let (stream, address) = accept(&listener).await;
            if let Some(permit) = permits.take().await {
                return Some((Ok(Connection::new(stream, address, permit)), (listener, permits)));
            }
        }
    })
}

/// An accepted connection. It keeps its permit until it is dropped.
pub struct Connection {
    stream: TcpStream,
    caller: Caller,
    /// The bytes that [`Self::peek`] has read ahead.
    peeked: Bytes,
    /// The timeout for the preface, if it has started.
    preface_timeout: Option<Pin<Box<Sleep>>>,
    received: Received,
    /// If a write is blocked, the time of its next check and the time for which it has waited.
    blocked: Option<(Pin<Box<Sleep>>, Duration)>,
    has_blocked_too_long: Box<dyn Fn(Duration) -> bool + Send + Sync>,
    /// The bytes read since the connection last yielded or blocked.
    since_yield: usize,
    read_limit: Option<ReadLimit>,
}

/// The other end of a connection. tonic adds it to the extensions of each request.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The address of the other end.
    pub address: SocketAddr,
    /// The connection's place under its port's limit.
    pub permit: Arc<ConnectionPermit>,
    /// The key that the caller has proved to the [transport](crate::transport).
    pub key: Option<PublicKey>,
    /// The identity in the caller's certificate. `None` if the caller presented none, as in plaintext.
    pub identity: Option<Arc<Certified>>,
}

/// The bytes that a connection may still read. Its last read may exceed them. At zero, reads are pending without
/// a waker, so the owner must reset the limit and poll again.
#[derive(Clone)]
pub struct ReadLimit(Arc<AtomicUsize>);

impl ReadLimit {
    /// Sets the bytes that may still be read.
    #[inline]
    pub fn reset(&self, bytes: usize) {
        self.0.store(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes that may still be read.
    #[inline]
    pub fn left(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// The number of bytes that a connection has read. Clones share it.
#[derive(Clone, Default)]
pub struct Received(Arc<AtomicU64>);

impl Received {
    /// Returns the current number.
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Connection {
    /// Wraps an accepted socket that has got a permit.
    pub fn new(stream: TcpStream, address: SocketAddr, permit: Arc<ConnectionPermit>) -> Self {
        // Otherwise Nagle's algorithm may hold a small frame until the previous one is acknowledged.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "failed to set TCP_NODELAY");
        }
        // A dual-stack socket reports an IPv4 caller in IPv6 notation.
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        let caller = Caller { address, permit, key: None, identity: None };
        Connection {
            stream,
            caller,
            peeked: Bytes::new(),
            preface_timeout: Some(Box::pin(sleep(PREFACE_TIMEOUT))),
            received: Received::default(),
            blocked: None,
            has_blocked_too_long: Box::new(|waited| waited >= WRITE_TIMEOUT),
            since_yield: 0,
            read_limit: None,
        }
    }

    /// Starts the timeout for the preface only with its first byte. HTTP/1 clients may connect long before they send.
    #[must_use]
    pub fn with_deferred_preface_timeout(mut self) -> Self {
        self.preface_timeout = None;
        self
    }

    /// Returns the count of the bytes that have been read.
    pub fn received(&self) -> Received {
        self.received.clone()
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.caller.address
    }

    /// Waits for the first four bytes and returns them. They can still be read.
    pub async fn peek(&mut self) -> io::Result<&[u8]> {
        if self.peeked.is_empty() {
            let mut start = [0; 4];
            self.read_exact(&mut start).await?;
            self.peeked = Bytes::copy_from_slice(&start);
        }
        Ok(&self.peeked)
    }

    /// Makes the caller responsible for yielding, and returns the limit with which it paces the reads.
    pub fn limit_reads(&mut self, bytes: usize) -> ReadLimit {
        let limit = ReadLimit(Arc::new(AtomicUsize::new(bytes)));
        self.read_limit = Some(limit.clone());
        limit
    }

    /// Sets the rule that closes the connection after a write has been blocked for some time.
    pub fn judge_blocked_writes(&mut self, is_too_long: impl Fn(Duration) -> bool + Send + Sync + 'static) {
        self.has_blocked_too_long = Box::new(is_too_long);
    }

    fn check_permit(&self, cx: &Context<'_>) -> io::Result<()> {
        if self.caller.permit.is_displaced(cx) {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "displaced by a newer connection"));
        }
        Ok(())
    }

    /// Passes on the result of a write, or fails if writing has been blocked for too long.
    fn limit_write(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.blocked = None;
            return written;
        }
        self.check_permit(cx)?;
        let (check, waited) = self.blocked.get_or_insert_with(|| (Box::pin(sleep(BLOCKED_INTERVAL)), Duration::ZERO));
        loop {
            ready!(check.as_mut().poll(cx));
            *waited += BLOCKED_INTERVAL;
            if (self.has_blocked_too_long)(*waited) {
                break;
            }
            check.set(sleep(BLOCKED_INTERVAL));
        }
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client stopped reading")))
    }

    /// Reads from the socket, unless it is another connection's turn.
    fn read_in_turn(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        match &self.read_limit {
            Some(limit) if limit.left() == 0 => return Poll::Pending,
            None if self.since_yield >= YIELD_BYTES => {
                self.since_yield = 0;
                // Unlike a plain wake-up, this makes the runtime poll all sockets for readiness first.
                ready!(pin!(yield_now()).poll(cx));
            }
            _ => {}
        }

        let before = buf.filled().len();
        let is_short_read = self.read_limit.as_ref().is_some_and(|limit| limit.left() <= SHORT_READ_BYTES);
        let read = if is_short_read {
            let mut part = ReadBuf::new(buf.initialize_unfilled_to(SHORT_READ_BYTES.min(buf.remaining())));
            let read = Pin::new(&mut self.stream).poll_read(cx, &mut part);
            let bytes = part.filled().len();
            buf.advance(bytes);
            read
        } else {
            Pin::new(&mut self.stream).poll_read(cx, buf)
        };
        let bytes = buf.filled().len() - before;
        match &self.read_limit {
            Some(limit) => limit.reset(limit.left().saturating_sub(bytes)),
            None if read.is_pending() => self.since_yield = 0,
            None => self.since_yield += bytes,
        }
        read.map_ok(|()| bytes)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.caller.permit.release();
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_permit(cx)?;
        if !self.peeked.is_empty() {
            let count = self.peeked.len().min(buf.remaining());
            buf.put_slice(&self.peeked.split_to(count));
            return Poll::Ready(Ok(()));
        }

        let read = self.read_in_turn(cx, buf)?;
        let bytes = if let Poll::Ready(bytes) = read { bytes as u64 } else { 0 };
        let received = self.received.0.fetch_add(bytes, Ordering::Relaxed) + bytes;
        // A connection whose timeout was deferred is subject to it from its first byte.
        let is_timed = received > 0 || self.preface_timeout.is_some();
        if received >= PREFACE_BYTES as u64 {
            self.preface_timeout = None;
        } else if read.is_pending() && is_timed {
            let timeout = self.preface_timeout.get_or_insert_with(|| Box::pin(sleep(PREFACE_TIMEOUT)));
            ready!(timeout.as_mut().poll(cx));
            let message = "timed out waiting for the first request";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, message)));
        }
        read.map(|_| Ok(()))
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
    use prometheus_client::metrics::counter::Counter;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn connection_that_is_not_read_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let permits = PermitPool::new(1, Counter::default());
        let mut connection = pin!(connections(listener, permits)).next().await.unwrap().unwrap();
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
        let permits = PermitPool::new(1, Counter::default());
        let mut connection = pin!(connections(listener, permits)).next().await.unwrap().unwrap();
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
