//! Sockets with limits: a connection too many is closed at once, one that says nothing, or hardly anything, is closed soon. One that
//! says much takes turns with the others.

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

/// How long a new connection may say nothing, or less than [`FIRST_WORDS`].
const SILENCE: Duration = Duration::from_secs(10);
/// Bytes that every client begins with, in HTTP/2. From then on it is asked now and then whether it is there.
const FIRST_WORDS: usize = 24;
/// Bytes that are read of one connection before the others of its thread are looked at. The runtime alone would allow megabytes, and
/// milliseconds for everybody else.
const TURN_BYTES: usize = 64 << 10;
/// Pause after a failed accept: too many open files, most likely.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub(crate) async fn bind(
    who: &'static str,
    address: SocketAddr,
    option: &'static str,
) -> Result<TcpListener, RunError> {
    TcpListener::bind(address).await.map_err(|source| RunError::Listen { who, address, option, source })
}

/// How many connections, and where they are counted.
#[derive(Clone, Debug)]
pub(crate) struct Limit {
    pub connections: usize,
    pub open: Gauge,
    pub refused: Counter,
}

/// Connections as they come in.
pub(crate) fn connections(listener: TcpListener, limit: Limit) -> impl Stream<Item = io::Result<Connection>> {
    let places = Arc::new(Semaphore::new(limit.connections));
    futures::stream::unfold((listener, places, limit), |(listener, places, limit)| async move {
        loop {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!("failed to accept a connection: {error}");
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let Ok(place) = Arc::clone(&places).try_acquire_owned() else {
                limit.refused.inc();
                continue;
            };
            // Without it a small frame may wait for the acknowledgement of the one before.
            if let Err(error) = stream.set_nodelay(true) {
                tracing::debug!("connection without TCP_NODELAY: {error}");
            }
            limit.open.inc();
            let silent = Some((Box::pin(sleep(SILENCE)), FIRST_WORDS));
            let connection = Connection { stream, silent, turn: 0, open: limit.open.clone(), _place: place };
            return Some((Ok(connection), (listener, places, limit)));
        }
    })
}

/// An accepted connection; it holds one place of the limit.
pub(crate) struct Connection {
    stream: TcpStream,
    /// Until the first words: when to give up, and how many bytes of them are missing.
    silent: Option<(Pin<Box<Sleep>>, usize)>,
    /// Bytes that were read since it last had to wait.
    turn: usize,
    open: Gauge,
    _place: OwnedSemaphorePermit,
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
        if self.turn >= TURN_BYTES {
            self.turn = 0;
            // Unlike a wake, this has the runtime ask for the news of all sockets first.
            ready!(pin!(yield_now()).poll(cx));
        }
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        let bytes = buf.filled().len() - before;
        self.turn = if read.is_pending() { 0 } else { self.turn + bytes };
        let Some((silent, missing)) = &mut self.silent else { return read };
        *missing = missing.saturating_sub(bytes);
        if *missing == 0 {
            self.silent = None;
        } else if read.is_pending() && silent.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the connection said nothing")));
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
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
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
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
    async fn connection_that_says_much_waits_after_its_turn_and_goes_on() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(1 << 20).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(1).unwrap();
        let mut loud = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let limit = Limit { connections: 1, open: Gauge::default(), refused: Counter::default() };
        let mut connection = pin!(connections(listener, limit)).next().await.unwrap().unwrap();
        let mut bytes = vec![0; TURN_BYTES + 1];
        loud.write_all(&bytes).await.unwrap();
        while connection.stream.peek(&mut bytes).await.unwrap() < bytes.len() {
            yield_now().await;
        }

        connection.read_exact(&mut bytes[..TURN_BYTES]).await.unwrap();
        assert!(connection.read_u8().now_or_never().is_none(), "it goes on though others may wait");
        connection.read_u8().await.expect("its next turn comes");
    }
}
