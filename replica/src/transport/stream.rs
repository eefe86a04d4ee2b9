//! A byte stream with or without TLS.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use lockstep_proof::PublicKey;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio_rustls::TlsStream;

/// A connection whose handshake, if it has one, is complete.
pub(crate) enum Secured<S> {
    Plain(S),
    Tls(Box<TlsStream<BufReader<S>>>, PublicKey),
}

impl<S> Secured<S> {
    /// Returns the key that the other end has proved.
    pub fn key(&self) -> Option<PublicKey> {
        match self {
            Secured::Plain(_) => None,
            Secured::Tls(_, key) => Some(*key),
        }
    }
}

impl<S: AsyncRead> Secured<S> {
    pub(super) fn socket(&self) -> &S {
        match self {
            Secured::Plain(socket) => socket,
            Secured::Tls(stream, _) => stream.get_ref().0.get_ref(),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Secured<S> {
    fn writer(self: Pin<&mut Self>) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        match self.get_mut() {
            Secured::Plain(socket) => Pin::new(socket),
            Secured::Tls(stream, _) => Pin::new(stream),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Secured<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Secured::Plain(socket) => Pin::new(socket).poll_read(cx, buf),
            Secured::Tls(stream, _) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Secured<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.writer().poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Secured::Plain(socket) => socket.is_write_vectored(),
            Secured::Tls(stream, _) => stream.is_write_vectored(),
        }
    }
}
