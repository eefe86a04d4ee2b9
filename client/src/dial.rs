//! Opens TLS connections to replicas. A failed handshake is never followed by an attempt in plaintext.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use lockstep_tls::{Certificates, explain};
use thiserror::Error;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsConnector, rustls};
use tonic::transport::Uri;
use tower::{BoxError, ServiceExt};
use tracing::warn;

use crate::endpoint::CONNECT_TIMEOUT;

/// The timeout of the handshake. It includes the time that a port-forward needs to reach its pod.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a connection waits for the certificate files, before it uses the ones that it has.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(1);
/// The start of the message of every [`Denied`].
const DENIED: &str = "TLS handshake failed: ";
/// The cause if a replica answers a handshake in plaintext.
const NO_TLS: &str = "the replica does not speak TLS";
/// The bytes with which a client starts HTTP/2.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A failure that a retry does not cure until certificates or settings change.
///
/// Code that has the error recognises it by this type. The released `AdminError::Unreachable` keeps only its message,
/// so the functions that recognise the message are here, with the format that writes it.
#[derive(Debug, Error)]
#[error("{DENIED}{0}")]
pub(crate) struct Denied(String);

impl Denied {
    /// Returns true if `message` is that of a `Denied`.
    pub(crate) fn is_message(message: &str) -> bool {
        message.starts_with(DENIED)
    }

    /// Returns the error for a replica that answers a handshake in plaintext.
    fn no_tls() -> Self {
        Denied(NO_TLS.to_owned())
    }

    /// Returns true if `message` is that of [`Self::no_tls`].
    pub(crate) fn is_no_tls_message(message: &str) -> bool {
        message.strip_prefix(DENIED) == Some(NO_TLS)
    }
}

/// Connects to `uri` with the newest certificates.
pub(crate) async fn connect(certificates: Certificates, uri: Uri) -> Result<TokioIo<Stream>, BoxError> {
    refresh(&certificates).await?;
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let socket = connector.oneshot(uri).await?.into_inner();
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake(&certificates, socket)).await {
        Ok(Ok(tls)) => Ok(TokioIo::new(Stream { tls, preface_left: PREFACE.len() })),
        Ok(Err(error)) => Err(classify(error)),
        Err(_) => Err(format!("no answer to the TLS handshake within {HANDSHAKE_TIMEOUT:?}").into()),
    }
}

/// Rereads the certificate directory. Unusable files are an error only once the previous certificate has expired.
async fn refresh(certificates: &Certificates) -> Result<(), Denied> {
    let mut reload_error = String::new();
    if let Some(directory) = certificates.directory() {
        let reloaded = certificates.clone();
        let reload = tokio::task::spawn_blocking(move || reloaded.reload());
        if let Ok(Ok(Err(error))) = tokio::time::timeout(RELOAD_TIMEOUT, reload).await {
            warn!(directory = %directory.display(), %error, "certificate reload failed");
            reload_error = format!("; the files in {} are not usable: {error}", directory.display());
        }
    }
    let validity = certificates.current().certificate().check_time(SystemTime::now());
    validity.map_err(|error| Denied(format!("{error}{reload_error}")))
}

/// Completes the handshake, and waits until the replica has accepted this client's certificate.
///
/// In TLS 1.3, a rejection arrives only after the handshake, where the HTTP/2 layer would report it as a closed
/// connection. This function therefore sends the preface itself, and waits for the first byte of the answer.
async fn handshake(certificates: &Certificates, socket: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    // The verifier checks the service's name in the certificate, and ignores this one.
    let name = ServerName::from(socket.peer_addr()?.ip());
    let mut tls = TlsConnector::from(certificates.current().client_config()).connect(name, socket).await?;
    // If the write fails, the read returns the replica's reason.
    let _ = tls.write_all(PREFACE).await;
    let _ = tls.flush().await;
    let is_closed = tls.fill_buf().await?.is_empty();
    if is_closed {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(tls)
}

/// Converts the error of a handshake to [`Denied`] if a retry would not cure it.
fn classify(error: io::Error) -> BoxError {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    match (cause, explain(&error)) {
        (Some(rustls::Error::InvalidMessage(_)), _) => Denied::no_tls().into(),
        (_, Some(explanation)) => Denied(explanation).into(),
        _ if error.kind() == io::ErrorKind::UnexpectedEof => "the connection closed during the TLS handshake".into(),
        _ => error.into(),
    }
}

/// A TLS connection that discards the HTTP/2 preface, because [`handshake`] has sent it.
pub(crate) struct Stream {
    tls: TlsStream<TcpStream>,
    preface_left: usize,
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.preface_left == 0 {
            return Pin::new(&mut self.tls).poll_write_vectored(cx, slices);
        }
        let offered: usize = slices.iter().map(|slice| slice.len()).sum();
        let discarded = offered.min(self.preface_left);
        self.preface_left -= discarded;
        Poll::Ready(Ok(discarded))
    }

    fn is_write_vectored(&self) -> bool {
        self.tls.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_shutdown(cx)
    }
}
