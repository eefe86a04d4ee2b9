//! The layer between TCP and HTTP/2. For each connection it yields a stream, and the key of the other end if that end
//! has proved one.
//!
//! The transport only authenticates. The protocol on top decides whether the key may do anything.

mod raw_keys;
mod stream;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, Stream, StreamExt};
use hyper_util::rt::TokioIo;
use lockstep_proof::{PublicKey, SecretKey};
use prometheus_client::metrics::counter::Counter;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tonic::Status;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint};

pub(crate) use stream::Secured;

use crate::listen::{Caller, Connection};

/// The time within which a TLS handshake must finish.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most concurrent handshakes of a listener. It exceeds the number of seats, so that only those limit connections.
const HANDSHAKES_MAX: usize = 256;
/// The size of the read buffer below TLS. rustls alone would make one system call for every 4 KiB.
const READ_BUFFER_BYTES: usize = 32 << 10;

/// The way in which a process secures its connections.
#[derive(Clone)]
pub(crate) enum Transport {
    /// No encryption and no authentication.
    Plain,
    /// TLS 1.3, in which both ends prove that they hold a key.
    Tls(TlsAcceptor, TlsConnector),
}

impl Transport {
    /// Returns the transport that presents `key` as a raw public key, and requires the same of the other end.
    pub fn with_key(key: &SecretKey) -> Self {
        let (server, client) = raw_keys::configs(key).expect("ring supports TLS 1.3 and Ed25519");
        Transport::Tls(Arc::new(server).into(), Arc::new(client).into())
    }

    /// Secures the connections of a listener. Those whose handshake fails are counted in `refused` and dropped.
    ///
    /// Anyone can start a handshake, so the handshakes run on `runtime` and not on the thread that reads the result.
    pub fn incoming(
        &self,
        connections: impl Stream<Item = io::Result<Connection>> + Send + 'static,
        runtime: Handle,
        refused: Counter,
    ) -> BoxStream<'static, io::Result<Secured<Connection>>> {
        let Transport::Tls(acceptor, _) = self.clone() else {
            return connections.map(|connection| connection.map(Secured::Plain)).boxed();
        };
        let start = move |connection: io::Result<Connection>| {
            let acceptor = acceptor.clone();
            runtime.spawn(async move { accept(&acceptor, connection?).await })
        };
        let finish = move |result: Result<io::Result<Secured<Connection>>, _>| {
            let secured = result.unwrap_or_else(|error| Err(io::Error::other(error))).inspect_err(|error| {
                tracing::debug!(%error, "TLS handshake of an incoming connection failed");
                refused.inc();
            });
            std::future::ready(secured.ok().map(Ok))
        };
        connections.map(start).buffer_unordered(HANDSHAKES_MAX).filter_map(finish).boxed()
    }

    /// Connects to an endpoint. Returns the channel and the key that the server has proved.
    pub async fn connect(&self, endpoint: Endpoint) -> Result<(Channel, Option<PublicKey>), Status> {
        let failed = |error: tonic::transport::Error| Status::from_error(Box::new(error));
        let Transport::Tls(_, connector) = self else { return Ok((endpoint.connect().await.map_err(failed)?, None)) };
        let socket = open_socket(&endpoint).await.map_err(|error| Status::unavailable(error.to_string()))?;
        let secured = connect(connector, socket).await.map_err(|error| {
            Status::unavailable(format!(
                "TLS handshake failed: {error}; check that the peer runs with --fault-model byzantine"
            ))
        })?;
        let key = secured.key();
        // The key belongs to this one connection, so the channel must not open another.
        let mut stream = Some(TokioIo::new(secured));
        let once = tower::service_fn(move |_| {
            std::future::ready(stream.take().ok_or_else(|| io::Error::other("the connection was closed")))
        });
        Ok((endpoint.connect_with_connector(once).await.map_err(failed)?, key))
    }
}

impl Connected for Secured<Connection> {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        Caller { key: self.key(), ..self.socket().connect_info() }
    }
}

async fn open_socket(endpoint: &Endpoint) -> io::Result<TcpStream> {
    let address = endpoint.uri().authority().map_or("", |authority| authority.as_str());
    let socket = timeout(endpoint.get_connect_timeout().unwrap_or(HANDSHAKE_TIMEOUT), TcpStream::connect(address));
    let socket = socket.await??;
    socket.set_nodelay(true)?;
    Ok(socket)
}

async fn accept<S: AsyncRead + AsyncWrite + Unpin>(acceptor: &TlsAcceptor, socket: S) -> io::Result<Secured<S>> {
    let handshake = acceptor.accept(BufReader::with_capacity(READ_BUFFER_BYTES, socket));
    authenticated(timeout(HANDSHAKE_TIMEOUT, handshake).await??.into())
}

async fn connect<S: AsyncRead + AsyncWrite + Unpin>(connector: &TlsConnector, socket: S) -> io::Result<Secured<S>> {
    // A raw public key has no name to compare with.
    let name = ServerName::try_from("lockstep").expect("a valid DNS name");
    let handshake = connector.connect(name, BufReader::with_capacity(READ_BUFFER_BYTES, socket));
    authenticated(timeout(HANDSHAKE_TIMEOUT, handshake).await??.into())
}

fn authenticated<S>(stream: TlsStream<BufReader<S>>) -> io::Result<Secured<S>> {
    let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let key = presented.and_then(|presented| raw_keys::parse(presented).ok());
    Ok(Secured::Tls(Box::new(stream), key.ok_or_else(|| io::Error::other("the peer presented no key"))?))
}

#[cfg(test)]
mod tests {
    use lockstep_proof::Signer;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;

    type Outcome = io::Result<Secured<DuplexStream>>;

    /// Returns a transport that presents the key with the seed `presented`, and signs with the one with the seed
    /// `held`.
    fn transport(presented: u8, held: u8) -> Transport {
        let (presented, held) = (SecretKey::from_seed([presented; 32]), SecretKey::from_seed([held; 32]));
        let (server, client) = raw_keys::configs_presenting(presented.public_key(), &held).unwrap();
        Transport::Tls(Arc::new(server).into(), Arc::new(client).into())
    }

    async fn handshake(server: Transport, client: Transport) -> (Outcome, Outcome) {
        let (Transport::Tls(acceptor, _), Transport::Tls(_, connector)) = (server, client) else { unreachable!() };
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
