//! Makes read-only calls of etcd's API, to etcd or to a service, with timeouts, retries and etcd's authentication.

use std::error::Error as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::{StreamExt, stream};
use hyper_util::rt::TokioIo;
use lockstep_client::{ClientOptions, Way};
use lockstep_etcd::pb;
use lockstep_etcd::pb::auth_client::AuthClient;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::lease_client::LeaseClient;
use lockstep_etcd::pb::maintenance_client::MaintenanceClient;
use lockstep_etcd::pb::watch_client::WatchClient;
use lockstep_etcd::pb::watch_request::RequestUnion;
use lockstep_types::causes;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Request, Response, Status, Streaming};
use tower::BoxError;

use super::Source;

/// The largest response. A larger page is read again with fewer keys.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The pause after a failed call.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A user whom no etcd is expected to have. The name explains the failed login in etcd's log.
const PROBING_USER: &str = "lockstep-import-checks-whether-authentication-is-enabled";

/// The channels to the members of one store.
pub(super) struct Connection {
    channels: Vec<Channel>,
    /// The number of failed calls, which selects the channel.
    failures: AtomicUsize,
    /// Whether the store has answered. Until then, a failure more likely means a wrong address, and is not retried.
    has_answered: AtomicBool,
    timeout: Duration,
    user: Option<(String, String)>,
    token: Mutex<Option<AsciiMetadataValue>>,
    /// A service's admin token, which stands for etcd's root user.
    bearer: Option<AsciiMetadataValue>,
}

impl Connection {
    pub fn to_source(source: &Source, timeout: Duration) -> Result<Self, String> {
        let channels = vec![channel(&source.address()?, source.tls()?)?];
        Ok(Connection { user: source.user.clone(), ..Connection::new(channels, timeout) })
    }

    /// Connects to a service that has just answered other calls.
    pub fn to_service(options: &ClientOptions, admin_token: Option<&str>) -> Result<Self, String> {
        let bearer = admin_token.map(|token| format!("Bearer {}", token.trim()).parse()).transpose();
        let bearer = bearer.map_err(|_| "the admin token has characters that a header cannot hold")?;
        let tls = options.routes.tls().map(|certificates| certificates.current().client_config());
        let channels = options.endpoints.iter().filter_map(|address| match options.routes.way(address) {
            Way::Direct => channel(address, tls.clone()).ok(),
            Way::Route(destination) => channel(&destination.to_string(), tls.clone()).ok(),
            Way::Nowhere => None,
        });
        let connection =
            Connection { has_answered: true.into(), bearer, ..Connection::new(channels.collect(), options.timeout) };
        if connection.channels.is_empty() {
            return Err("no endpoint is reachable".to_owned());
        }
        Ok(connection)
    }

    fn new(channels: Vec<Channel>, timeout: Duration) -> Self {
        Connection {
            channels,
            failures: AtomicUsize::new(0),
            has_answered: false.into(),
            timeout,
            user: None,
            token: Mutex::default(),
            bearer: None,
        }
    }

    /// Returns the newest revision, with a linearizable read.
    pub async fn revision(&self) -> Result<i64, Status> {
        let response = self.range(pb::RangeRequest { key: vec![0].into(), count_only: true, ..Default::default() });
        Ok(response.await?.header.map_or(0, |header| header.revision))
    }

    /// Returns the oldest revision that can be read. No unary call reports it, so this bisects.
    pub async fn oldest_revision(&self) -> Result<i64, Status> {
        let mut compacted = 0;
        let mut readable = self.revision().await?;
        while compacted + 1 < readable {
            let revision = i64::midpoint(compacted, readable);
            match self.range(pb::RangeRequest { key: vec![0].into(), revision, ..Default::default() }).await {
                Ok(_) => readable = revision,
                Err(status) if status.code() == Code::OutOfRange => compacted = revision,
                Err(status) => return Err(status),
            }
        }
        Ok(readable)
    }

    pub async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        let send = |channel: Channel, request: Request<pb::RangeRequest>| async move {
            KvClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX).range(request).await
        };
        self.call(request, send).await
    }

    /// Returns the ids of all leases in ascending order.
    pub async fn leases(&self) -> Result<Vec<i64>, Status> {
        let send = |channel: Channel, request: Request<pb::LeaseLeasesRequest>| async move {
            let mut client = LeaseClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
            client.lease_leases(request).await
        };
        let response = self.call(pb::LeaseLeasesRequest {}, send).await?;
        let mut ids: Vec<i64> = response.leases.iter().map(|lease| lease.id).collect();
        ids.sort_unstable();
        Ok(ids)
    }

    pub async fn lease(&self, id: i64) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        let send = |channel: Channel, request: Request<pb::LeaseTimeToLiveRequest>| async move {
            LeaseClient::new(channel).lease_time_to_live(request).await
        };
        self.call(pb::LeaseTimeToLiveRequest { id, keys: false }, send).await
    }

    pub async fn auth_status(&self) -> Result<pb::AuthStatusResponse, Status> {
        let send = |channel: Channel, request: Request<pb::AuthStatusRequest>| async move {
            AuthClient::new(channel).auth_status(request).await
        };
        self.call(pb::AuthStatusRequest {}, send).await
    }

    /// Returns whether a source that has answered has authentication enabled. A client certificate can stand for a
    /// user, so that is possible without a password. etcd 3.4 has no `AuthStatus`, but every release says why a login
    /// fails.
    pub async fn has_authentication(&self) -> Result<bool, Status> {
        if self.user.is_some() {
            return Ok(true);
        }
        let send = |channel: Channel, request: Request<pb::AuthenticateRequest>| async move {
            AuthClient::new(channel).authenticate(request).await
        };
        let login = pb::AuthenticateRequest { name: PROBING_USER.to_owned(), password: String::new() };
        match self.call(login, send).await {
            Err(status) if status.message() == "etcdserver: authentication is not enabled" => Ok(false),
            // Other servers of etcd's API may have no users at all.
            Err(status) if status.code() == Code::Unimplemented => Ok(false),
            Err(status) if status.code() != Code::InvalidArgument => Err(status),
            _ => Ok(true),
        }
    }

    pub async fn snapshot(&self) -> Result<Streaming<pb::SnapshotResponse>, Status> {
        let send = |channel: Channel, request: Request<pb::SnapshotRequest>| async move {
            MaintenanceClient::new(channel).snapshot(request).await
        };
        self.call(pb::SnapshotRequest {}, send).await
    }

    pub async fn watch(&self, request: pb::WatchCreateRequest) -> Result<Streaming<pb::WatchResponse>, Status> {
        let send = |channel: Channel, request: Request<pb::WatchRequest>| async move {
            let requests = request.map(|request| stream::iter([request]).chain(stream::pending()));
            WatchClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX).watch(requests).await
        };
        self.call(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }, send).await
    }

    pub async fn next_piece(
        &self,
        pieces: &mut Streaming<pb::SnapshotResponse>,
    ) -> Result<Option<pb::SnapshotResponse>, Status> {
        timeout(self.timeout, pieces.message()).await.unwrap_or_else(|_| Err(self.timed_out()))
    }

    fn timed_out(&self) -> Status {
        Status::deadline_exceeded(format!("no answer within {:?}", self.timeout))
    }

    /// Repeats a call until it succeeds, fails permanently or times out.
    async fn call<Q: Clone, R, F>(&self, message: Q, send: impl Fn(Channel, Request<Q>) -> F) -> Result<R, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let started = Instant::now();
        loop {
            let channel = &self.channels[self.failures.load(Relaxed) % self.channels.len()];
            let attempt = async {
                let request = self.authenticated(channel, message.clone()).await?;
                send(channel.clone(), request).await
            };
            let status = match timeout(self.timeout, attempt).await {
                Ok(Ok(response)) => {
                    self.has_answered.store(true, Relaxed);
                    return Ok(response.into_inner());
                }
                Ok(Err(status)) => status,
                Err(_) => self.timed_out(),
            };

            self.failures.fetch_add(1, Relaxed);
            // A token expires, and a restart of etcd invalidates it.
            let had_token = self.token.lock().unwrap_or_else(PoisonError::into_inner).take().is_some();
            let is_temporary = match status.code() {
                Code::Unavailable | Code::Unknown | Code::Cancelled => true,
                Code::Unauthenticated => had_token || self.user.is_some(),
                _ => false,
            };
            if !is_temporary || !self.has_answered.load(Relaxed) || started.elapsed() >= self.timeout {
                return Err(status);
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Adds the admin token or the user's token to a message, and first asks for the latter if necessary.
    async fn authenticated<Q>(&self, channel: &Channel, message: Q) -> Result<Request<Q>, Status> {
        let mut request = Request::new(message);
        if let Some(bearer) = &self.bearer {
            request.metadata_mut().insert("authorization", bearer.clone());
        }
        let Some((name, password)) = self.user.clone() else { return Ok(request) };
        let known = self.token.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let token = match known {
            Some(token) => token,
            None => {
                let mut client = AuthClient::new(channel.clone());
                let response = client.authenticate(pb::AuthenticateRequest { name, password }).await?;
                response.into_inner().token.parse().map_err(|_| Status::internal("the token is malformed"))?
            }
        };
        *self.token.lock().unwrap_or_else(PoisonError::into_inner) = Some(token.clone());
        request.metadata_mut().insert("token", token);
        Ok(request)
    }
}

/// Returns a channel that connects on the first call. It sends no pings, because etcd limits their rate.
fn channel(address: &str, tls: Option<Arc<ClientConfig>>) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| error.to_string())?;
    Ok(match tls {
        None => endpoint.connect_lazy(),
        Some(tls) => endpoint.connect_with_connector_lazy(tower::service_fn(move |uri| dial(Arc::clone(&tls), uri))),
    })
}

async fn dial(tls: Arc<ClientConfig>, uri: Uri) -> Result<TokioIo<TlsStream<TcpStream>>, BoxError> {
    let (host, port) = uri.host().zip(uri.port_u16()).ok_or("the address has no port")?;
    let host = host.trim_matches(['[', ']']);
    let socket = TcpStream::connect((host, port)).await?;
    socket.set_nodelay(true)?;
    let server_name = ServerName::try_from(host.to_owned())?;
    let stream = TlsConnector::from(tls).connect(server_name, socket).await?;
    Ok(TokioIo::new(stream))
}

/// Describes a failed call. Only the innermost cause of a transport error is informative.
pub(super) fn describe(status: &Status) -> String {
    match status.source().map(causes::innermost) {
        Some(cause) => format!("the connection failed: {cause}; check the URL and the certificates"),
        None if status.message().is_empty() => format!("the server answered {:?}", status.code()),
        None => status.message().to_owned(),
    }
}
