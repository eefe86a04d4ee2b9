//! The layer between TCP and HTTP. For each connection it yields a stream, and the key or the identity of the other end
//! if that end has proved one.
//!
//! The transport only authenticates. The protocol on top decides what the other end may do.
//!
//! The first byte of a connection selects TLS or plaintext. A second port would change Services, policies and the
//! addresses that replicas advertise, and all of them would have to change in step while a service moves to TLS.
//!
//! | Module | Subject |
//! |---|---|
//! | [`certificates`] | Handshakes with certificates, and the choice between TLS and plaintext |
//! | [`reload`], [`lease`] | New certificate files, and their effect on open connections |
//! | [`refuse`] | The error for plaintext on a port that requires TLS |
//! | [`raw_keys`] | Handshakes between Byzantine peers |
//! | [`stream`] | A connection after its handshake |
//! | [`metrics`] | The metrics of certificates and handshakes |

mod certificates;
mod certified;
mod expiry;
mod lease;
mod metrics;
mod raw_keys;
mod refuse;
mod reload;
mod stream;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, Stream, StreamExt};
use hyper_util::rt::TokioIo;
use lockstep_proof::{PublicKey, SecretKey};
use lockstep_tls::Port;
use prometheus_client::metrics::counter::Counter;
use rustls::InvalidMessage;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tonic::Status;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint};

pub use certificates::{Tls, TlsStartError};
pub use certified::Certified;
pub use lease::{CertificateLease, LeaseState};
pub use metrics::TlsMetrics;
pub use stream::Secured;

use stream::Proof;

use crate::listen::{Caller, Connection};

/// The time within which a TLS handshake must finish.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most concurrent handshakes of a listener. It exceeds the number of connection permits, so that only those limit
/// connections.
const HANDSHAKES_MAX: usize = 256;
/// The size of the read buffer below TLS. rustls alone would make one system call for every 4 KiB.
const READ_BUFFER_BYTES: usize = 32 << 10;

/// The way in which a process secures its peer connections.
#[derive(Clone)]
pub struct Transport {
    security: Security,
    /// The runtime for handshakes. Peer connections belong to the core thread, which must not wait for them.
    runtime: Handle,
}

#[derive(Clone)]
enum Security {
    /// No encryption and no authentication.
    Plain,
    /// TLS 1.3, in which both ends prove that they hold a key.
    Keys(TlsAcceptor, TlsConnector),
    /// TLS 1.3, in which both ends prove that they are replicas of the service.
    Certificates(Arc<Tls>),
}

/// What the transport knows about an outgoing connection.
#[derive(Default)]
pub struct Link {
    /// The key that the server has proved.
    pub key: Option<PublicKey>,
    /// The lease of the server's certificate.
    pub lease: Option<CertificateLease>,
}

impl Transport {
    /// Returns the transport that presents `key` as a raw public key, or else uses the certificates, if there are any.
    /// Handshakes run on the current runtime.
    pub fn new(key: Option<&SecretKey>, tls: Option<Arc<Tls>>) -> Self {
        let security = match key {
            Some(key) => {
                let (server, client) = raw_keys::configs(key).expect("ring supports TLS 1.3 and Ed25519");
                Security::Keys(Arc::new(server).into(), Arc::new(client).into())
            }
            None => tls.map_or(Security::Plain, Security::Certificates),
        };
        Transport { security, runtime: Handle::current() }
    }

    /// Secures the connections of a listener. Those whose handshake fails are counted in `refused` and dropped.
    pub fn incoming(
        &self,
        connections: impl Stream<Item = io::Result<Connection>> + Send + 'static,
        refused: Counter,
    ) -> BoxStream<'static, io::Result<Secured<Connection>>> {
        let Transport { security, runtime } = self.clone();
        if let Security::Plain = security {
            return connections.map(|connection| connection.map(Secured::Plain)).boxed();
        }
        let start = move |connection: io::Result<Connection>| {
            let security = security.clone();
            runtime.spawn(async move { security.accept(connection?).await })
        };
        let finish = move |result: Result<io::Result<Secured<Connection>>, _>| {
            let result = result.unwrap_or_else(|error| Err(io::Error::other(error)));
            std::future::ready(match result {
                Ok(secured) => Some(Ok(secured)),
                Err(error) => {
                    tracing::debug!(%error, "TLS handshake of an incoming connection failed");
                    refused.inc();
                    None
                }
            })
        };
        connections.map(start).buffer_unordered(HANDSHAKES_MAX).filter_map(finish).boxed()
    }

    /// Connects to a peer.
    pub async fn connect(&self, endpoint: Endpoint) -> Result<(Channel, Link), Status> {
        let failed = |error: tonic::transport::Error| Status::from_error(Box::new(error));
        let Some(secured) = self.connect_with_tls(&endpoint).await? else {
            return Ok((endpoint.connect().await.map_err(failed)?, Link::default()));
        };
        let link = Link { key: secured.key(), lease: secured.lease().cloned() };
        // The proof belongs to this one connection, so the channel must not open another.
        let mut stream = Some(TokioIo::new(secured));
        let once = tower::service_fn(move |_| {
            std::future::ready(stream.take().ok_or_else(|| io::Error::other("the connection was closed")))
        });
        Ok((endpoint.connect_with_connector(once).await.map_err(failed)?, link))
    }

    /// Opens a TLS connection. Returns `None` if the peer is to be dialled in plaintext.
    async fn connect_with_tls(&self, endpoint: &Endpoint) -> Result<Option<Secured<TcpStream>>, Status> {
        if let Security::Plain = self.security {
            return Ok(None);
        }
        let socket = open_socket(endpoint).await.map_err(|error| Status::unavailable(error.to_string()))?;
        let security = self.security.clone();
        let result = self.runtime.spawn(async move { security.connect(socket).await }).await;
        let error = match result.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok(secured) => return Ok(Some(secured)),
            Err(error) => error,
        };
        let Security::Certificates(tls) = &self.security else {
            return Err(Status::unavailable(format!(
                "TLS handshake failed: {error}; check that the peer runs with --fault-model byzantine"
            )));
        };
        // A replica without certificates starts with an HTTP/2 frame. No other failure may lead to plaintext.
        let is_plaintext = certificates::tls_error(&error) == Some(&InvalidMessage::InvalidContentType.into());
        if is_plaintext && !tls.is_required(Port::Peers) {
            return Ok(None);
        }
        match lockstep_tls::explain(&error) {
            Some(reason) => Err(Status::failed_precondition(format!("TLS handshake failed: {reason}"))),
            None => Err(Status::unavailable(format!("TLS handshake failed: {error}"))),
        }
    }
}

impl Security {
    async fn accept(&self, connection: Connection) -> io::Result<Secured<Connection>> {
        match self {
            Security::Plain => Ok(Secured::Plain(connection)),
            Security::Keys(acceptor, _) => accept(acceptor, connection).await,
            Security::Certificates(tls) => tls.accept(Port::Peers, connection, refuse::to_peer).await,
        }
    }

    async fn connect(&self, socket: TcpStream) -> io::Result<Secured<TcpStream>> {
        match self {
            Security::Plain => Ok(Secured::Plain(socket)),
            Security::Keys(_, connector) => connect(connector, socket).await,
            Security::Certificates(tls) => tls.connect(socket).await,
        }
    }
}

impl Connected for Secured<Connection> {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        Caller { key: self.key(), identity: self.identity().cloned(), ..self.socket().connect_info() }
    }
}

async fn open_socket(endpoint: &Endpoint) -> io::Result<TcpStream> {
    let address = endpoint.uri().authority().map_or("", |authority| authority.as_str());
    let within = endpoint.get_connect_timeout().unwrap_or(HANDSHAKE_TIMEOUT);
    let socket = timeout(within, TcpStream::connect(address)).await??;
    socket.set_nodelay(true)?;
    Ok(socket)
}

async fn accept<S: AsyncRead + AsyncWrite + Unpin>(acceptor: &TlsAcceptor, socket: S) -> io::Result<Secured<S>> {
    let handshake = acceptor.accept(BufReader::with_capacity(READ_BUFFER_BYTES, socket));
    let stream = timeout(HANDSHAKE_TIMEOUT, handshake).await??;
    authenticated(stream.into())
}

async fn connect<S: AsyncRead + AsyncWrite + Unpin>(connector: &TlsConnector, socket: S) -> io::Result<Secured<S>> {
    authenticated(client_handshake(connector, socket).await?)
}

async fn client_handshake<S: AsyncRead + AsyncWrite + Unpin>(
    connector: &TlsConnector,
    socket: S,
) -> io::Result<TlsStream<BufReader<S>>> {
    // Peers are identified by their key or by the URI in their certificate, so nothing checks this name.
    let name = ServerName::try_from("lockstep").expect("a valid DNS name");
    let handshake = connector.connect(name, BufReader::with_capacity(READ_BUFFER_BYTES, socket));
    Ok(timeout(HANDSHAKE_TIMEOUT, handshake).await??.into())
}

/// Attaches the raw public key that the other end has proved in the handshake.
fn authenticated<S>(stream: TlsStream<BufReader<S>>) -> io::Result<Secured<S>> {
    let (_, session) = stream.get_ref();
    let presented = session.peer_certificates().and_then(|chain| chain.first());
    let key = presented.and_then(|presented| raw_keys::parse(presented).ok());
    let key = key.ok_or_else(|| io::Error::other("the peer presented no key"))?;
    Ok(Secured::Tls(Box::new(stream), Proof::Key(key)))
}

#[cfg(test)]
mod tests {
    use lockstep_proof::Signer;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;

    type Outcome = io::Result<Secured<DuplexStream>>;

    /// Returns a transport that presents the key with the seed `presented`, and signs with the one with the seed
    /// `held`.
    fn transport(presented: u8, held: u8) -> Security {
        let (presented, held) = (SecretKey::from_seed([presented; 32]), SecretKey::from_seed([held; 32]));
        let (server, client) = raw_keys::configs_presenting(presented.public_key(), &held).unwrap();
        Security::Keys(Arc::new(server).into(), Arc::new(client).into())
    }

    async fn handshake(server: Security, client: Security) -> (Outcome, Outcome) {
        let (Security::Keys(acceptor, _), Security::Keys(_, connector)) = (server, client) else { unreachable!() };
        let (near, far) = tokio::io::duplex(1 << 16);
        tokio::join!(accept(&acceptor, near), connect(&connector, far))
    }

    #[tokio::test(start_paused = true)]
    async fn both_ends_learn_the_other_key() {
        let (server, client) = handshake(transport(1, 1), transport(2, 2)).await;
        let (mut server, mut client) = (server.unwrap(), client.unwrap());
        let key = |seed| Some(SecretKey::from_seed([seed; 32]).public_key());
        assert_eq!((server.key(), client.key()), (key(2), key(1)));
        client.write_u8(7).await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), 7);
    }

    #[tokio::test(start_paused = true)]
    async fn presented_key_must_be_held() {
        let (server, _) = handshake(transport(1, 1), transport(2, 3)).await;
        assert!(server.err().expect("the client lacks its key").to_string().contains("BadSignature"));
        let (_, client) = handshake(transport(1, 3), transport(2, 2)).await;
        assert!(client.err().expect("the server lacks its key").to_string().contains("BadSignature"));
    }
}
