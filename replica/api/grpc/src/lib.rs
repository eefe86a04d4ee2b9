//! The gRPC services of `lockstep.v1` on the client port. Each translates its calls to those of the ingress.
//!
//! | Module | Serves |
//! |---|---|
//! | `client`, `key_value`, `machine` | Unsigned requests to the state machine |
//! | `control` | The requests of delivery workers and admins to the outbox |
//! | `signed` | The service `Byzantine` |
//! | `admin`, `backup` | The services `Admin` and `Backup` |
//! | `health` | Probes |
//! | `gateway` | The calls that a gateway offers |
//!
//! tonic's servers are generic, so the crate exports them only as trait objects and routes, and compiles them itself.

mod admin;
mod backup;
mod client;
mod control;
mod gateway;
mod health;
mod key_value;
mod machine;
mod signed;

use std::future::{poll_fn, ready};
use std::sync::Arc;

use futures::future::BoxFuture;
use lockstep_replica_ingress::backend::Backend;
use lockstep_replica_ingress::{Ingress, errors};
use lockstep_replica_net::budget::Account;
use lockstep_replica_net::messages::Messages;
use lockstep_replica_port::{Answer, GrpcFrontEnd, PROBE_BYTES_MAX, Target};
use lockstep_wire::limits;
use lockstep_wire::v1::admin_server::AdminServer;
use lockstep_wire::v1::backup_server::BackupServer;
use lockstep_wire::v1::byzantine_server::ByzantineServer;
use lockstep_wire::v1::client_server::ClientServer;
use lockstep_wire::v1::control_server::ControlServer;
use lockstep_wire::v1::key_value_server::KeyValueServer;
use lockstep_wire::v1::machine_server::MachineServer;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Extensions, Request, Response};
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;

pub use gateway::gateway_front_end;

use crate::admin::AdminService;
use crate::backup::BackupService;
use crate::client::ClientService;
use crate::control::ControlService;
use crate::health::HealthService;
use crate::key_value::KeyValueService;
use crate::machine::MachineService;
use crate::signed::ByzantineService;

/// Returns the gRPC services of a replica.
pub fn front_end(ingress: &Arc<Ingress>) -> Box<dyn GrpcFrontEnd> {
    let mut names: Vec<_> = health::SERVICES.iter().map(|(name, _)| *name).collect();
    if ingress.settings.is_byzantine() {
        let (name, _) = health::BYZANTINE_SERVICE;
        names.push(name);
    }
    let reflection = reflection(&names);

    let ingress = || Arc::clone(ingress);
    let backend = || Backend::Replica(ingress());
    let streams = Arc::new(ClientService::new(ingress()));
    let bytes_max = limits::FRAME_BYTES_MAX;
    Box::new(Services {
        backend: backend(),
        watches: MachineService { backend: backend() },
        client: ClientServer::from_arc(Arc::clone(&streams)).max_decoding_message_size(bytes_max),
        key_value: KeyValueServer::new(KeyValueService { backend: backend() }).max_decoding_message_size(bytes_max),
        machine: MachineServer::new(MachineService { backend: backend() }).max_decoding_message_size(bytes_max),
        control: ControlServer::new(ControlService { ingress: ingress() }).max_decoding_message_size(bytes_max),
        frames: ByzantineService { ingress: ingress() },
        byzantine: ByzantineServer::new(ByzantineService { ingress: ingress() }),
        admin: AdminServer::new(AdminService { ingress: ingress() }),
        backup: BackupServer::new(BackupService { ingress: ingress() }),
        health: HealthServer::new(HealthService::start(ingress())),
        reflection,
        streams,
    })
}

/// Adds the health service to the routes of another port.
pub fn with_health(routes: Routes, ingress: &Arc<Ingress>) -> Routes {
    let health = HealthServer::new(HealthService::start(Arc::clone(ingress)));
    routes.add_service(health.max_decoding_message_size(PROBE_BYTES_MAX))
}

/// The services. Calls bypass tonic's router where they can, because it allocates several times per call.
struct Services {
    backend: Backend,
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

impl GrpcFrontEnd for Services {
    fn exchange(&self, call: &Request<Body>, requests: Messages, account: &Account) -> Response<Body> {
        self.streams.stream(call, requests, account)
    }

    fn submit(&self, call: &Request<Body>, requests: Messages, account: &Account) -> Response<Body> {
        self.frames.serve_submit(call, requests, account)
    }

    fn watch(&self, extensions: Extensions, requests: Messages) -> BoxFuture<'_, Response<Body>> {
        Box::pin(self.watches.serve_watch(extensions, requests))
    }

    fn call(&self, target: Target, request: Request<Body>) -> Answer {
        if let Err(refusal) = self.backend.check_service(request.headers()) {
            let mut response = errors::status(refusal).into_http();
            self.backend.name_service(response.headers_mut());
            return Box::pin(ready(Ok(response)));
        }
        match target {
            Target::KeyValue => self.key_value.clone().call(request),
            Target::Machine => self.machine.clone().call(request),
            Target::Control => self.control.clone().call(request),
            Target::Client | Target::Locate => self.client.clone().call(request),
            Target::Byzantine => self.byzantine.clone().call(request),
            Target::Admin | Target::Upload => self.admin.clone().call(request),
            Target::Backup => self.backup.clone().call(request),
            Target::Health => self.health.clone().call(request),
            _ => route(self.reflection.clone(), request),
        }
    }
}

/// Passes a call to tonic's router.
fn route(mut routes: Routes, request: Request<Body>) -> Answer {
    Box::pin(async move {
        poll_fn(|cx| Service::<Request<Body>>::poll_ready(&mut routes, cx)).await?;
        routes.call(request).await
    })
}

/// Returns both versions of server reflection. Many clients, including Python's, know only `v1alpha`.
fn reflection(services: &[&str]) -> Routes {
    let builder = || {
        let mut builder = tonic_reflection::server::Builder::configure()
            .include_reflection_service(false)
            .register_encoded_file_descriptor_set(lockstep_wire::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET);
        for name in services {
            builder = builder.with_service_name(*name);
        }
        builder
    };
    let v1 = builder().build_v1().expect("the generated descriptors are valid");
    let v1alpha = builder().build_v1alpha().expect("the generated descriptors are valid");
    Routes::new(v1).add_service(v1alpha).prepare()
}
