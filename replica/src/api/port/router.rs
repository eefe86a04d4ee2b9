//! The services of the client port, and the choice between them.
//!
//! Every gRPC request passes through [`Messages`], so tonic sees only complete, uncompressed messages that fit the
//! call's size limit and the connection's account.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;

use lockstep_wire::limits;
use lockstep_wire::v1::admin_server::AdminServer;
use lockstep_wire::v1::backup_server::BackupServer;
use lockstep_wire::v1::byzantine_server::ByzantineServer;
use lockstep_wire::v1::client_server::ClientServer;
use lockstep_wire::v1::control_server::ControlServer;
use lockstep_wire::v1::key_value_server::KeyValueServer;
use lockstep_wire::v1::machine_server::MachineServer;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;

use crate::api::admin::{AdminService, UPLOAD_MESSAGE_BYTES_MAX};
use crate::api::backend::Backend;
use crate::api::backup::{BACKUP_REQUEST_BYTES_MAX, BackupService};
use crate::api::call_timeout::CallTimeout;
use crate::api::etcd::{self, EtcdApi};
use crate::api::grpc::client::ClientService;
use crate::api::grpc::control::ControlService;
use crate::api::grpc::key_value::KeyValueService;
use crate::api::grpc::machine::MachineService;
use crate::api::health::{self, HealthService};
use crate::api::http_api::HttpApi;
use crate::api::signed::ByzantineService;
use crate::ingress::Ingress;
use crate::ingress::access::{Access, is_etcd};
use crate::ingress::errors::not_executed;
use crate::ingress::unsigned::UNSIGNED_REQUEST;
use crate::net::budget::Account;
use crate::net::messages::{self, Messages};

/// The size limit of a health or reflection request, which holds only a name. Reflection echoes each request and keeps
/// a buffer as large as the largest one.
pub(crate) const PROBE_BYTES_MAX: usize = 1 << 10;
/// The size of the fields around a signed frame, rounded up.
const SUBMIT_FIELDS_BYTES: usize = 1 << 10;

/// The server of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    KeyValue,
    Machine,
    Control,
    Watch,
    Client,
    Exchange,
    Locate,
    Submit,
    Byzantine,
    Admin,
    Upload,
    Backup,
    Health,
    Etcd {
        is_stream: bool,
        is_status: bool,
    },
    /// Reflection, or a service that does not exist.
    Other,
    Http {
        is_status: bool,
    },
}

impl Target {
    pub fn of<B>(request: &Request<B>) -> Self {
        let path = request.uri().path();
        if HttpApi::serves(request) {
            return Target::Http { is_status: path == HttpApi::STATUS || etcd::is_status(path) };
        }
        match path.strip_prefix('/').and_then(|path| path.split_once('/')).unwrap_or_default() {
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
    pub fn is_for_operators(self) -> bool {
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
    pub fn overhead(self) -> usize {
        match self {
            Target::KeyValue | Target::Machine | Target::Client | Target::Locate => 6 << 10,
            Target::Control | Target::Admin | Target::Byzantine | Target::Etcd { .. } => 8 << 10,
            Target::Watch | Target::Exchange | Target::Submit | Target::Upload | Target::Http { .. } => 16 << 10,
            Target::Backup | Target::Health => 24 << 10,
            Target::Other => 96 << 10,
        }
    }

    pub fn message_bytes_max(self) -> usize {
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

/// The services. Calls bypass tonic's router where they can, because it allocates several times per call.
pub(super) struct Router {
    pub ingress: Arc<Ingress>,
    http: HttpApi,
    pub etcd: Arc<EtcdApi>,
    streams: Arc<ClientService>,
    watches: MachineService,
    client: ClientServer<ClientService>,
    key_value: KeyValueServer<KeyValueService>,
    machine: MachineServer<MachineService>,
    control: ControlServer<ControlService>,
    frames: ByzantineService,
    byzantine: ByzantineServer<ByzantineService>,
    admin: AdminServer<AdminService>,
    backup: BackupServer<BackupService>,
    health: HealthServer<HealthService>,
    reflection: Routes,
}

impl Router {
    pub fn new(ingress: &Arc<Ingress>, etcd: Arc<EtcdApi>) -> Self {
        let services =
            health::SERVICES.iter().chain(ingress.process.args.is_byzantine().then_some(&health::BYZANTINE_SERVICE));
        let reflection = reflection(&services.map(|(name, _)| *name).collect::<Vec<_>>());
        let ingress = || Arc::clone(ingress);
        let backend = || Backend::Replica(ingress());
        let streams = Arc::new(ClientService::new(ingress()));
        let most = limits::FRAME_BYTES_MAX;
        Router {
            ingress: ingress(),
            http: HttpApi { backend: backend() },
            etcd,
            watches: MachineService { backend: backend() },
            client: ClientServer::from_arc(Arc::clone(&streams)).max_decoding_message_size(most),
            key_value: KeyValueServer::new(KeyValueService { backend: backend() }).max_decoding_message_size(most),
            machine: MachineServer::new(MachineService { backend: backend() }).max_decoding_message_size(most),
            control: ControlServer::new(ControlService { ingress: ingress() }).max_decoding_message_size(most),
            frames: ByzantineService { ingress: ingress() },
            byzantine: ByzantineServer::new(ByzantineService { ingress: ingress() }),
            admin: AdminServer::new(AdminService { ingress: ingress() }),
            backup: BackupServer::new(BackupService { ingress: ingress() }),
            health: HealthServer::new(HealthService::start(Arc::clone(&ingress().process))),
            reflection,
            streams,
        }
    }

    /// Serves a request that is not a gRPC call.
    pub async fn serve_http(&self, request: Request<Body>, account: &Account) -> Response<Body> {
        if self.etcd.serves_json(request.uri().path()) {
            return Box::pin(self.etcd.serve_json(request, account)).await;
        }
        self.http.serve(request, account).await
    }

    /// Serves an HTTP/2 request.
    pub async fn call(&self, target: Target, request: Request<Body>, account: &Account) -> Response<Body> {
        // The boxes keep rare cases out of the size of every call's task.
        if let Target::Http { .. } = target {
            return Box::pin(self.serve_http(request, account)).await;
        }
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

    async fn call_grpc(
        &self,
        target: Target,
        mut request: Request<Body>,
        account: &Account,
    ) -> Result<Response<Body>, Infallible> {
        if let Err(denial) = Access::of(request.extensions()).admit(&self.ingress, request.uri().path()) {
            let status = if matches!(target, Target::Etcd { .. }) { denial.for_etcd() } else { denial.into() };
            return Ok(status.into_http());
        }
        let messages = match messages::take_encoding(request.headers_mut()) {
            Ok(encoding) => {
                Messages::new(std::mem::take(request.body_mut()), encoding, target.message_bytes_max(), account)
            }
            Err(status) => return Ok(not_executed(status).into_http()),
        };
        match target {
            // Clients do not retry this code.
            Target::KeyValue | Target::Machine | Target::Watch | Target::Client
                if self.ingress.process.args.is_byzantine() =>
            {
                return Ok(not_executed(Status::invalid_argument(UNSIGNED_REQUEST)).into_http());
            }
            Target::Etcd { .. } => {
                let served = self.etcd.serve_grpc(request.into_parts().0, messages, account);
                return Ok(served.await.unwrap_or_else(Status::into_http));
            }
            Target::Submit => return Ok(self.frames.serve_submit(&request, messages, account)),
            Target::Exchange => return Ok(self.streams.stream(&request, messages, account)),
            _ => {}
        }
        request.extensions_mut().insert(account.clone());
        if target == Target::Watch {
            return Ok(Box::pin(self.watches.serve_watch(request.into_parts().0.extensions, messages)).await);
        }
        // The service keeps a copy of the request until it responds.
        let (body, _charge) = messages.into_body(not_executed);
        *request.body_mut() = body;
        let answer = match target {
            Target::KeyValue => self.key_value.clone().call(request),
            Target::Machine => self.machine.clone().call(request),
            Target::Control => self.control.clone().call(request),
            Target::Client | Target::Locate => self.client.clone().call(request),
            Target::Byzantine => self.byzantine.clone().call(request),
            Target::Admin | Target::Upload => self.admin.clone().call(request),
            Target::Backup => self.backup.clone().call(request),
            Target::Health => self.health.clone().call(request),
            _ => {
                let mut routes = self.reflection.clone();
                Box::pin(async move {
                    poll_fn(|cx| Service::<Request<Body>>::poll_ready(&mut routes, cx)).await?;
                    routes.call(request).await
                })
            }
        };
        answer.await
    }
}

/// Returns both versions of server reflection. Many clients, including Python's, know only `v1alpha`.
pub(crate) fn reflection(services: &[&str]) -> Routes {
    let builder = || {
        let builder = tonic_reflection::server::Builder::configure()
            .include_reflection_service(false)
            .register_encoded_file_descriptor_set(lockstep_wire::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET);
        services.iter().fold(builder, |builder, name| builder.with_service_name(*name))
    };
    let valid = "the generated descriptors are valid";
    Routes::new(builder().build_v1().expect(valid)).add_service(builder().build_v1alpha().expect(valid)).prepare()
}
