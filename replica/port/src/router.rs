//! The front ends of the client port, and the choice between them.
//!
//! They are trait objects, so each is compiled in its own crate, and a change to one recompiles neither the port nor
//! the others. A gRPC call gets no box beyond the one that its server makes anyway.
//!
//! Every gRPC request passes through [`Messages`], so tonic sees only complete, uncompressed messages that fit the
//! call's size limit and the connection's account.

use std::convert::Infallible;
use std::sync::Arc;

use futures::future::BoxFuture;
use lockstep_replica_ingress::access::{Access, is_etcd};
use lockstep_replica_ingress::backend::Backend;
use lockstep_replica_ingress::errors::not_executed;
use lockstep_replica_ingress::unsigned::UNSIGNED_REQUEST;
use lockstep_replica_net::budget::Account;
use lockstep_replica_net::capacity::Capacity;
use lockstep_replica_net::messages::{self, Messages};
use lockstep_replica_net::transport::Certified;
use lockstep_wire::limits;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Extensions, HeaderValue, Request, Response};

use crate::call_timeout::CallTimeout;
use crate::{etcd, http};

/// The size limit of a health or reflection request, which holds only a name. Reflection echoes each request and keeps
/// a buffer as large as the largest one.
pub const PROBE_BYTES_MAX: usize = 1 << 10;
/// The size limit of one message of an upload: 1 MiB of the file, and the fields around it.
const UPLOAD_MESSAGE_BYTES_MAX: usize = (1 << 20) + 1024;
/// The size limit of a backup's request, which has room for about 1,900 digests.
const BACKUP_REQUEST_BYTES_MAX: usize = 64 << 10;
/// The size of the fields around a signed frame, rounded up.
const SUBMIT_FIELDS_BYTES: usize = 1 << 10;

/// The server of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The service `KeyValue`.
    KeyValue,
    /// The unary calls of `Machine`.
    Machine,
    /// The service `Control`.
    Control,
    /// `Machine.Watch`.
    Watch,
    /// `Client.Call`.
    Client,
    /// `Client.Exchange`.
    Exchange,
    /// `Client.Locate`.
    Locate,
    /// `Byzantine.Submit`.
    Submit,
    /// The unary calls of `Byzantine`.
    Byzantine,
    /// The unary calls of `Admin`.
    Admin,
    /// `Admin.UploadCode` and `Admin.Import`.
    Upload,
    /// The service `Backup`.
    Backup,
    /// gRPC's health service.
    Health,
    /// A gRPC call of etcd's API.
    Etcd {
        /// Whether its responses are a stream.
        is_stream: bool,
        /// Whether it only reports the replica's health.
        is_status: bool,
    },
    /// Reflection, or a service that does not exist.
    Other,
    /// A request that is not a gRPC call.
    Http {
        /// Whether it only reports the replica's health.
        is_status: bool,
    },
}

impl Target {
    /// Returns the server of a request to a client port.
    pub(crate) fn of<B>(request: &Request<B>) -> Self {
        let path = request.uri().path();
        if http::is_plain(request) {
            return Target::Http { is_status: http::is_status(path) || etcd::is_status(path) };
        }
        let (service, method) = path.strip_prefix('/').and_then(|path| path.split_once('/')).unwrap_or_default();
        match (service, method) {
            ("lockstep.v1.KeyValue", _) => Target::KeyValue,
            ("lockstep.v1.Machine", "Watch") => Target::Watch,
            ("lockstep.v1.Machine", _) => Target::Machine,
            ("lockstep.v1.Control", _) => Target::Control,
            ("lockstep.v1.Client", "Exchange") => Target::Exchange,
            ("lockstep.v1.Client", "Locate") => Target::Locate,
            ("lockstep.v1.Client", _) => Target::Client,
            ("lockstep.v1.Byzantine", "Submit") => Target::Submit,
            ("lockstep.v1.Byzantine", _) => Target::Byzantine,
            ("lockstep.v1.Admin", "UploadCode" | "Import") => Target::Upload,
            ("lockstep.v1.Admin", _) => Target::Admin,
            ("lockstep.v1.Backup", _) => Target::Backup,
            ("grpc.health.v1.Health", _) => Target::Health,
            _ if is_etcd(path) => Target::Etcd { is_stream: etcd::is_stream(path), is_status: etcd::is_status(path) },
            _ => Target::Other,
        }
    }

    /// Returns whether the request is served even at the connection limit.
    pub(crate) fn is_for_operators(self) -> bool {
        match self {
            Target::Locate
            | Target::Byzantine
            | Target::Admin
            | Target::Upload
            | Target::Backup
            | Target::Health
            | Target::Other => true,
            Target::KeyValue
            | Target::Control
            | Target::Machine
            | Target::Watch
            | Target::Client
            | Target::Exchange
            | Target::Submit => false,
            Target::Etcd { is_status, .. } | Target::Http { is_status } => is_status,
        }
    }

    /// Returns the approximate memory of an open call: its task, its buffers and the unsent part of its response.
    pub(crate) fn overhead(self) -> usize {
        match self {
            Target::KeyValue | Target::Machine | Target::Client | Target::Locate => 6 << 10,
            Target::Control | Target::Admin | Target::Byzantine | Target::Etcd { .. } => 8 << 10,
            Target::Watch | Target::Exchange | Target::Submit | Target::Upload | Target::Http { .. } => 16 << 10,
            Target::Backup | Target::Health => 24 << 10,
            Target::Other => 96 << 10,
        }
    }

    /// Returns the size limit of each message in a gRPC request.
    pub(crate) fn message_bytes_max(self) -> usize {
        match self {
            Target::Admin => 2 * limits::GENESIS_BYTES_MAX,
            Target::Upload => UPLOAD_MESSAGE_BYTES_MAX,
            Target::Backup => BACKUP_REQUEST_BYTES_MAX,
            Target::Etcd { .. } => etcd::MESSAGE_BYTES_MAX,
            Target::Submit => lockstep_proof::FRAME_BYTES_MAX + SUBMIT_FIELDS_BYTES,
            Target::Byzantine | Target::Health | Target::Other => PROBE_BYTES_MAX,
            _ => limits::FRAME_BYTES_MAX,
        }
    }
}

/// The response of a generated gRPC server.
pub type Answer = BoxFuture<'static, Result<Response<Body>, Infallible>>;

/// Lockstep's own gRPC services. The port has already admitted the caller of each call.
pub trait GrpcFrontEnd: Send + Sync {
    /// Serves [`Target::Exchange`].
    fn exchange(&self, call: &Request<Body>, requests: Messages, account: &Account) -> Response<Body>;

    /// Serves [`Target::Submit`].
    fn submit(&self, call: &Request<Body>, requests: Messages, account: &Account) -> Response<Body>;

    /// Serves [`Target::Watch`]. The extensions include the caller's account.
    fn watch(&self, extensions: Extensions, requests: Messages) -> BoxFuture<'_, Response<Body>>;

    /// Passes any other call to its generated server.
    fn call(&self, target: Target, request: Request<Body>) -> Answer;
}

/// The HTTP API.
pub trait HttpFrontEnd: Send + Sync {
    /// Serves a request that is neither a gRPC call nor one for etcd's JSON gateway.
    fn serve<'a>(&'a self, request: Request<Body>, account: &'a Account) -> BoxFuture<'a, Response<Body>>;
}

/// etcd's API.
pub trait EtcdFrontEnd: Send + Sync {
    /// Serves a gRPC call that the caller's certificate admits.
    fn serve_grpc(
        &self,
        request: Parts,
        requests: Messages,
        account: &Account,
    ) -> BoxFuture<'static, Result<Response<Body>, Status>>;

    /// Returns whether the JSON gateway serves a path.
    fn serves_json(&self, path: &str) -> bool;

    /// Serves a request for which [`Self::serves_json`] holds.
    fn serve_json<'a>(&'a self, request: Request<Body>, account: &'a Account) -> BoxFuture<'a, Response<Body>>;

    /// Returns the replica's page of metrics, which includes etcd's if the service has that machine.
    fn scrape(&self) -> BoxFuture<'_, String>;

    /// Waits for the work that calls have left behind, such as the removal of a cancelled waiter's key.
    fn finished(&self) -> BoxFuture<'_, ()>;
}

/// Whom a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// The clients and the operators of the service.
    Clients,
    /// Users and guests. The port passes every request to its HTTP front end.
    Web,
}

/// The front ends of a client port or a web port.
pub struct Router {
    /// Which of the two it is.
    pub audience: Audience,
    /// The replica or the gateway that they serve.
    pub backend: Backend,
    /// The connections and the memory for the port's clients.
    pub capacity: Arc<Capacity>,
    /// Lockstep's own gRPC services.
    pub grpc: Box<dyn GrpcFrontEnd>,
    /// The HTTP API.
    pub http: Box<dyn HttpFrontEnd>,
    /// etcd's API, which a gateway does not have.
    pub etcd: Option<Arc<dyn EtcdFrontEnd>>,
}

impl Router {
    /// Returns the server of a request to this port.
    #[inline]
    pub(crate) fn target<B>(&self, request: &Request<B>) -> Target {
        if self.audience == Audience::Web { Target::Http { is_status: false } } else { Target::of(request) }
    }

    /// Records the caller's certificate in a request. A gateway has no roles, and lets every caller use its key.
    #[inline]
    pub(crate) fn attach_access<B>(&self, identity: Option<&Arc<Certified>>, request: &mut Request<B>) {
        if let Some(ingress) = self.backend.replica() {
            Access::attach(ingress, identity, request);
        }
    }

    /// Counts a refusal for lack of memory. A gateway has no metrics.
    pub(crate) fn count_overload(&self) {
        if let Some(ingress) = self.backend.replica() {
            ingress.count_overload();
        }
    }

    /// Serves a request that is not a gRPC call.
    pub(crate) fn serve_http<'a>(
        &'a self,
        request: Request<Body>,
        account: &'a Account,
    ) -> BoxFuture<'a, Response<Body>> {
        let (Audience::Clients, Some(etcd)) = (self.audience, &self.etcd) else {
            return self.http.serve(request, account);
        };
        if let Some(location) = http::normalize(request.uri())
            && etcd.serves_json(location.path())
        {
            return Box::pin(std::future::ready(http::redirect(&location)));
        }
        if etcd.serves_json(request.uri().path()) {
            return etcd.serve_json(request, account);
        }
        self.http.serve(request, account)
    }

    /// Serves an HTTP/2 request.
    pub(crate) async fn call(&self, target: Target, request: Request<Body>, account: &Account) -> Response<Body> {
        if let Target::Http { .. } = target {
            return self.serve_http(request, account).await;
        }

        // The call consumes the request, so its headers are read first.
        let names_encoding = request.headers().contains_key(messages::ENCODING);
        let call_timeout = CallTimeout::of(request.headers());
        let answer = std::pin::pin!(self.call_grpc(target, request, account));
        let Ok(mut response) = match call_timeout {
            Some(call_timeout) => call_timeout.wait(answer).await,
            None => answer.await,
        };
        if names_encoding {
            response.headers_mut().insert("grpc-accept-encoding", HeaderValue::from_static("identity,gzip"));
        }
        response
    }

    /// Authorizes a gRPC call, and passes it to its front end.
    async fn call_grpc(
        &self,
        target: Target,
        mut request: Request<Body>,
        account: &Account,
    ) -> Result<Response<Body>, Infallible> {
        assert!(self.audience == Audience::Clients, "a web port must pass every request to its HTTP front end");
        if let Some(ingress) = self.backend.replica()
            && let Err(denial) = Access::of(request.extensions()).admit(ingress, request.uri().path())
        {
            let status = if matches!(target, Target::Etcd { .. }) { denial.for_etcd() } else { denial.into() };
            return Ok(status.into_http());
        }

        let encoding = match messages::take_encoding(request.headers_mut()) {
            Ok(encoding) => encoding,
            Err(status) => return Ok(not_executed(status).into_http()),
        };
        let messages = Messages::new(std::mem::take(request.body_mut()), encoding, target.message_bytes_max(), account);

        match target {
            // Clients do not retry this code.
            Target::KeyValue | Target::Machine | Target::Watch | Target::Client if self.backend.needs_signatures() => {
                return Ok(not_executed(Status::invalid_argument(UNSIGNED_REQUEST)).into_http());
            }
            Target::Etcd { .. } => {
                if let Some(etcd) = &self.etcd {
                    let served = etcd.serve_grpc(request.into_parts().0, messages, account);
                    return Ok(served.await.unwrap_or_else(Status::into_http));
                }
            }
            Target::Submit => return Ok(self.grpc.submit(&request, messages, account)),
            Target::Exchange => return Ok(self.grpc.exchange(&request, messages, account)),
            _ => {}
        }

        request.extensions_mut().insert(account.clone());
        if target == Target::Watch {
            return Ok(self.grpc.watch(request.into_parts().0.extensions, messages).await);
        }
        // The service keeps a copy of the request until it responds.
        let (body, _charge) = messages.into_body(not_executed);
        *request.body_mut() = body;
        self.grpc.call(target, request).await
    }
}
