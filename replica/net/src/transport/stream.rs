//! A byte stream with or without TLS.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use lockstep_proof::PublicKey;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio_rustls::TlsStream;

use super::lease::{CertificateLease, LeaseState};
use crate::listen::{Connection, ReadLimit};
use crate::transport::Certified;

/// A connection whose handshake, if it has one, is complete.
pub enum Secured<S> {
    /// A connection without TLS.
    Plain(S),
    /// A connection with TLS, and what its handshake has proved.
    Tls(Box<TlsStream<BufReader<S>>>, Proof),
}

/// What the other end has proved in a TLS handshake.
pub enum Proof {
    Key(PublicKey),
    Certificate(Arc<Certified>, CertificateLease),
    /// It is an anonymous client without a certificate.
    Nothing(Arc<Certified>),
}

impl<S> Secured<S> {
    /// Returns the key that the other end has proved.
    pub fn key(&self) -> Option<PublicKey> {
        match self {
            Secured::Tls(_, Proof::Key(key)) => Some(*key),
            _ => None,
        }
    }

    /// Returns the identity in the other end's certificate.
    pub fn identity(&self) -> Option<&Arc<Certified>> {
        match self {
            Secured::Tls(_, Proof::Certificate(identity, _) | Proof::Nothing(identity)) => Some(identity),
            _ => None,
        }
    }

    /// Returns the lease of the other end's certificate.
    pub fn lease(&self) -> Option<&CertificateLease> {
        match self {
            Secured::Tls(_, Proof::Certificate(_, lease)) => Some(lease),
            _ => None,
        }
    }
}

impl Secured<Connection> {
    /// Waits for the first bytes and returns whether they start the HTTP/2 preface. They can still be read.
    pub async fn is_http2(&mut self) -> io::Result<bool> {
        const START: &[u8] = b"PRI ";
        match self {
            Secured::Plain(connection) => Ok(connection.peek().await?.starts_with(START)),
            // The protocol that the handshake has negotiated decides, if there is one.
            Secured::Tls(stream, _) => match stream.get_ref().1.alpn_protocol() {
                Some(b"h2") => Ok(true),
                Some(_) => stream.fill_buf().await.map(|_| false),
                None => Ok(stream.fill_buf().await?.starts_with(START)),
            },
        }
    }

    /// See [`Connection::limit_reads`]. With TLS, the limit counts encrypted bytes.
    pub fn limit_reads(&mut self, bytes: usize) -> ReadLimit {
        match self {
            Secured::Plain(connection) => connection.limit_reads(bytes),
            Secured::Tls(stream, _) => stream.get_mut().0.get_mut().limit_reads(bytes),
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
            Secured::Tls(_, Proof::Certificate(_, lease)) if lease.state() == LeaseState::Closed => {
                let message = "the other end's certificate is not valid any more";
                Poll::Ready(Err(io::Error::new(io::ErrorKind::PermissionDenied, message)))
            }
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
