//! Mutual TLS with the certificates in `--tls-dir`, for the client port and for the peers of the crash model.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use lockstep_tls::{Certificates, Guests, HANDSHAKE_BYTE, Material, Port, explain};
use lockstep_wire::{Warning, v1};
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsStream};

use super::lease::{CertificateLeases, Holder};
use super::metrics::{TlsMetrics, unix_seconds};
use super::stream::{Proof, Secured};
use super::{Certified, HANDSHAKE_TIMEOUT, READ_BUFFER_BYTES, expiry, refuse, reload};
use crate::listen::Connection;

/// The size of each buffer below a client's TLS. It fits one full HTTP/2 frame with the overhead of its records.
const CLIENT_BUFFER_BYTES: usize = 17 << 10;
/// The time for which a connection stays open after a failed handshake.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest interval between two warnings about the handshakes on one port.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The replica's certificates, and the rules for their use.
pub struct Tls {
    pub(super) certificates: Certificates,
    clients: PortState,
    peers: PortState,
    /// Set once the client port is known to serve etcd's API.
    etcd: OnceLock<Guests>,
    /// Whether the other trusted CAs are those of other organisations, whose admins are only clients here.
    has_own_admins: bool,
    pub(super) leases: CertificateLeases,
    /// The reason why the current files are not in use.
    pub(super) reload_error: Mutex<Option<String>>,
    /// Whether the replica's own chain was valid at the last check.
    pub(super) is_valid: AtomicBool,
    pub(super) metrics: TlsMetrics,
}

/// The reason why [`Tls::start`] has failed.
#[derive(Debug)]
pub enum TlsStartError {
    /// The directory has no usable certificates of a replica, for this reason.
    Certificates(String),
    /// The thread that watches the files cannot start.
    Thread(io::Error),
}

struct PortState {
    is_required: bool,
    /// The time of the last warning.
    logged: Mutex<Option<Instant>>,
}

impl Tls {
    /// Loads the certificates and starts to watch their files. `is_required` tells whether a port refuses plaintext.
    /// With `has_own_admins`, only the CA of the replica's own certificate can grant the role admin.
    pub fn start(
        directory: &Path,
        is_required: impl Fn(Port) -> bool,
        has_own_admins: bool,
        metrics: &TlsMetrics,
    ) -> Result<Arc<Tls>, TlsStartError> {
        let invalid = TlsStartError::Certificates;
        let certificates = Certificates::from_directory(directory).map_err(|error| invalid(error.to_string()))?;
        let identity = certificates.current().identity().clone();
        if identity.principal != lockstep_tls::Principal::Replica {
            return Err(invalid(format!("the certificate is for {identity}, and not for a replica")));
        }
        let port = |port| PortState { is_required: is_required(port), logged: Mutex::default() };
        let tls = Arc::new(Tls {
            certificates,
            clients: port(Port::Clients),
            peers: port(Port::Peers),
            etcd: OnceLock::new(),
            has_own_admins,
            leases: CertificateLeases::default(),
            reload_error: Mutex::default(),
            is_valid: AtomicBool::new(true),
            metrics: metrics.clone(),
        });
        tls.announce();
        reload::start(&tls).map_err(TlsStartError::Thread)?;
        Ok(tls)
    }

    /// Accepts etcd's clients from now on.
    pub fn admit_etcd_clients(&self, anonymous: Guests) {
        self.etcd.get_or_init(|| anonymous);
    }

    /// Publishes the certificates that have just been loaded.
    pub(super) fn announce(&self) {
        let material = self.certificates.current();
        self.metrics.observe_certificates(&material);
        tracing::info!(
            identity = %material.identity(),
            fingerprint = %material.certificate().fingerprint,
            authorities = material.authorities().len(),
            "loaded certificates"
        );
    }

    /// Describes the certificates for the replica's status.
    pub fn status(&self) -> v1::TlsStatus {
        let material = self.certificates.current();
        v1::TlsStatus {
            clients_required: self.clients.is_required,
            peers_required: self.peers.is_required,
            certificate: material.certificate().fingerprint.clone(),
            not_after: unix_seconds(material.certificate().not_after),
            authorities: material.authorities().iter().map(|authority| authority.fingerprint.clone()).collect(),
            reload_error: self.reload_error.lock().unwrap_or_else(PoisonError::into_inner).clone().unwrap_or_default(),
            plaintext_clients: self.metrics.plaintext_clients.get().unsigned_abs(),
        }
    }

    /// Returns the warnings about the expiry of the CAs and of the clients' certificates.
    pub fn warnings(&self, now: SystemTime) -> [Option<Warning>; 2] {
        [expiry::of_authorities(&self.certificates.current(), now), self.leases.client_warning(now)]
    }

    /// Returns whether no client can connect, because they need TLS and the replica's own chain has expired.
    pub fn locks_clients_out(&self) -> bool {
        self.clients.is_required && !self.is_valid.load(Ordering::Relaxed)
    }

    /// Returns whether a port refuses plaintext.
    pub(super) fn is_required(&self, port: Port) -> bool {
        self.port(port).is_required
    }

    fn port(&self, port: Port) -> &PortState {
        if port == Port::Peers { &self.peers } else { &self.clients }
    }

    /// Secures an incoming connection if its first byte asks for TLS. Otherwise it accepts or refuses plaintext.
    pub async fn accept(
        &self,
        port: Port,
        mut connection: Connection,
        refusal: refuse::Answer,
    ) -> io::Result<Secured<Connection>> {
        let address = connection.address();
        if connection.peek().await?[0] == HANDSHAKE_BYTE {
            return self.handshake(port, connection).await;
        }
        if !self.is_required(port) {
            return Ok(Secured::Plain(connection));
        }
        let reason = "the other end sent plaintext, but TLS is required";
        self.record_failure(port, address, reason);
        Box::pin(refuse::plaintext(connection, refusal)).await;
        Err(io::Error::other(reason))
    }

    /// Accepts a connection to the web port, with TLS if its first byte asks for that. It proves no identity.
    pub async fn accept_visitor(&self, mut connection: Connection) -> io::Result<Secured<Connection>> {
        if connection.peek().await?[0] != HANDSHAKE_BYTE {
            return Ok(Secured::Plain(connection));
        }
        let acceptor = TlsAcceptor::from(self.certificates.current().web_server_config());
        let handshake = acceptor.accept(BufReader::with_capacity(CLIENT_BUFFER_BYTES, connection));
        let mut stream = timeout(HANDSHAKE_TIMEOUT, handshake).await??;
        stream.get_mut().1.set_buffer_limit(Some(CLIENT_BUFFER_BYTES));
        Ok(Secured::Tls(Box::new(stream.into()), Proof::Nothing(Arc::new(Certified::anonymous()))))
    }

    async fn handshake(&self, port: Port, connection: Connection) -> io::Result<Secured<Connection>> {
        let material = self.certificates.current();
        let address = connection.address();
        let capacity = if port == Port::Clients { CLIENT_BUFFER_BYTES } else { READ_BUFFER_BYTES };
        let config = match self.etcd.get() {
            Some(anonymous) if port == Port::Clients => material.etcd_server_config(*anonymous),
            _ => material.server_config(port),
        };
        let handshake = TlsAcceptor::from(config).accept(BufReader::with_capacity(capacity, connection));
        let (error, socket) = match timeout(HANDSHAKE_TIMEOUT, handshake.into_fallible()).await {
            Ok(Ok(mut stream)) => {
                if port == Port::Clients {
                    stream.get_mut().1.set_buffer_limit(Some(CLIENT_BUFFER_BYTES));
                }
                return self.authenticated(stream.into(), Holder::Caller(port), &material);
            }
            Ok(Err((error, socket))) => (error, Some(socket)),
            Err(elapsed) => (elapsed.into(), None),
        };

        self.record_failure(port, address, &explain(&error).unwrap_or_else(|| error.to_string()));
        if let Some(mut socket) = socket {
            // Closing a socket with unread data resets it, and the other end might then miss the alert.
            let _ = socket.shutdown().await;
            let _ = timeout(LINGER_TIMEOUT, tokio::io::copy_buf(&mut socket, &mut tokio::io::sink())).await;
        }
        Err(error)
    }

    /// Secures a connection to a peer.
    pub(super) async fn connect(&self, socket: TcpStream) -> io::Result<Secured<TcpStream>> {
        let material = self.certificates.current();
        let stream = super::client_handshake(&material.client_config().into(), socket).await?;
        self.authenticated(stream, Holder::Server, &material)
    }

    /// Attaches what the other end's certificate proves, with a lease on it.
    fn authenticated<S>(
        &self,
        stream: TlsStream<BufReader<S>>,
        holder: Holder,
        material: &Arc<Material>,
    ) -> io::Result<Secured<S>> {
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let mut certified = None;
        if let Some(leaf) = chain.first() {
            let claimed = Certified::from_der(leaf).map_err(io::Error::other)?;
            let is_foreign_admin =
                claimed.is_admin() && self.has_own_admins && !material.is_from_own_ca(chain, SystemTime::now());
            certified = Some(if is_foreign_admin { claimed.demoted() } else { claimed });
        }

        let leased =
            |certified, holder| Proof::Certificate(Arc::new(certified), self.leases.grant(holder, chain, material));
        let proof = match certified {
            Some(certified) if certified.identity.is_some() => leased(certified, holder),
            // Only the client port admits anonymous clients.
            _ if holder != Holder::Caller(Port::Clients) => return Err(io::Error::other("the peer has no identity")),
            Some(anonymous) => leased(anonymous, Holder::AnonymousClient),
            None => Proof::Nothing(Arc::new(Certified::anonymous())),
        };
        Ok(Secured::Tls(Box::new(stream), proof))
    }

    fn record_failure(&self, port: Port, address: std::net::SocketAddr, error: &str) {
        let failures = self.metrics.observe_failed_handshake(port);
        let mut logged = self.port(port).logged.lock().unwrap_or_else(PoisonError::into_inner);
        if logged.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL) {
            *logged = Some(Instant::now());
            tracing::warn!(?port, %address, %error, failures, "TLS handshake failed");
        }
    }
}

/// Returns the TLS error of a failed handshake, if it has one.
pub(super) fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}
