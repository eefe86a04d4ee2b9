//! The gateway's own gRPC services: health, and the part of `lockstep.v1.Client` that needs no session.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream;
use futures::stream::{BoxStream, StreamExt};
use lockstep_replica_ingress::access::Access;
use lockstep_replica_ingress::backend::Backend;
use lockstep_replica_ingress::call::CallError;
use lockstep_replica_ingress::failures::AcceptsFailures;
use lockstep_replica_ingress::gateway::{Gateway, stopping};
use lockstep_replica_ingress::{errors, timeout_of};
use lockstep_replica_net::budget::Account;
use lockstep_replica_net::messages::Messages;
use lockstep_replica_port::{GrpcFrontEnd, Target, deadline, idempotency, metadata};
use lockstep_types::{Caller, Command, Outcome};
use lockstep_wire::limits::FRAME_BYTES_MAX;
use lockstep_wire::v1::client_server::ClientServer;
use lockstep_wire::v1::key_value_server::KeyValueServer;
use lockstep_wire::v1::machine_server::MachineServer;
use lockstep_wire::{Answer, Operation, convert, v1};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::key_value::KeyValueService;
use crate::machine::MachineService;
use crate::{reflection, route};

/// The services that reflection lists.
const SERVICES: [&str; 6] = [
    "lockstep.v1.Client",
    "lockstep.v1.KeyValue",
    "lockstep.v1.Machine",
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

/// The interval at which a health watch reads from the service. Each read costs a block.
const HEALTH_INTERVAL: Duration = Duration::from_secs(5);

const NO_SESSIONS: &str = "a gateway offers no sessions; make unary calls with an idempotency key, or connect to the \
     replicas with credentials";

/// Returns all gRPC services of a gateway.
pub fn gateway_front_end(gateway: &Arc<Gateway>) -> Box<dyn GrpcFrontEnd> {
    let backend = || Backend::Gateway(Arc::clone(gateway));
    let services = Services(Arc::clone(gateway));
    let bytes_max = FRAME_BYTES_MAX;
    let routes = reflection(&SERVICES)
        .add_service(KeyValueServer::new(KeyValueService { backend: backend() }).max_decoding_message_size(bytes_max))
        .add_service(MachineServer::new(MachineService { backend: backend() }).max_decoding_message_size(bytes_max))
        .add_service(ClientServer::new(services.clone()).max_decoding_message_size(bytes_max))
        .add_service(HealthServer::new(services))
        .prepare();
    Box::new(FrontEnd { routes, watches: MachineService { backend: backend() } })
}

struct FrontEnd {
    routes: Routes,
    watches: MachineService,
}

impl GrpcFrontEnd for FrontEnd {
    fn exchange(&self, _: &http::Request<Body>, _: Messages, _: &Account) -> http::Response<Body> {
        no_sessions().into_http()
    }

    fn submit(&self, _: &http::Request<Body>, _: Messages, _: &Account) -> http::Response<Body> {
        Status::unimplemented("a gateway takes no signed requests; send them to the replicas").into_http()
    }

    fn watch(&self, extensions: http::Extensions, requests: Messages) -> BoxFuture<'_, http::Response<Body>> {
        Box::pin(self.watches.serve_watch(extensions, requests))
    }

    fn call(&self, _: Target, request: http::Request<Body>) -> lockstep_replica_port::Answer {
        route(self.routes.clone(), request)
    }
}

fn no_sessions() -> Status {
    errors::not_executed(Status::unimplemented(NO_SESSIONS))
}

/// The implementation of both services.
#[derive(Clone)]
struct Services(pub Arc<Gateway>);

impl Services {
    async fn answer(&self, metadata: &MetadataMap, request: v1::Request) -> Result<v1::Response, Status> {
        let service = convert::service_id("service_id", &request.service_id)?;
        self.0.accepting(service).map_err(errors::status)?;

        // The shortest of the request's own timeout, gRPC's timeout and the deadline applies.
        let headers = metadata.as_ref();
        let timeout = timeout_of(request.timeout_ms);
        let timeout = metadata::grpc_timeout(headers).map_or(timeout, |limit| limit.min(timeout));
        let timeout = deadline::limit(headers, timeout)?;

        let result = match convert::operation(request.operation)? {
            Operation::Read { body } => self.0.read(&Caller::ANONYMOUS, body, timeout).await,
            Operation::Command(Command::Plain { body }) => {
                let key = idempotency::key(headers)?;
                self.0.write(Access::UNRESTRICTED, key, body, timeout, &mut false).await
            }
            Operation::Command(_) => return Err(no_sessions()),
        };
        let outcome = match result {
            Ok(reply) => Outcome::Replied { reply },
            Err(CallError::Failed(failure)) => AcceptsFailures::of(headers).adapt(Outcome::Failed { failure }),
            Err(error) => return Err(error.into()),
        };
        Ok(convert::response(request.id, Answer::Outcome(outcome)))
    }

    async fn health(&self, service: &str) -> ServingStatus {
        let is_serving = match service {
            "lockstep.v1.KeyValue" if !self.0.machine().is_key_value() => false,
            "" | "lockstep.ready" | "lockstep.v1.Client" | "lockstep.v1.KeyValue" | "lockstep.v1.Machine" => {
                self.0.machine_status().await.is_ok()
            }
            _ if service == "lockstep.live" || SERVICES.contains(&service) => true,
            _ => return ServingStatus::ServiceUnknown,
        };
        if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing }
    }
}

#[tonic::async_trait]
impl v1::client_server::Client for Services {
    type ExchangeStream = BoxStream<'static, Result<v1::ServerFrame, Status>>;

    async fn exchange(&self, _: Request<Streaming<v1::ClientFrame>>) -> Result<Response<Self::ExchangeStream>, Status> {
        Err(no_sessions())
    }

    async fn call(&self, request: Request<v1::Request>) -> Result<Response<v1::Response>, Status> {
        let (metadata, _, request) = request.into_parts();
        let answered = self.answer(&metadata, request).await.map(Response::new);
        answered.map_err(|status| metadata::with_request_id(metadata::request_id(metadata.as_ref()), status))
    }

    /// Names no replica, because they would refuse the caller.
    async fn locate(&self, _: Request<v1::LocateRequest>) -> Result<Response<v1::LocateResponse>, Status> {
        let service_id = convert::id_bytes(self.0.genesis().service.as_bytes());
        Ok(deadline::with_time(v1::LocateResponse { service_id, ..Default::default() }))
    }
}

#[tonic::async_trait]
impl Health for Services {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        match self.health(&request.get_ref().service).await {
            ServingStatus::ServiceUnknown => {
                Err(Status::not_found("unknown service; use the empty name or a name that reflection lists"))
            }
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        // The stream sends the first status, and then each one that differs from the last that it has sent.
        let start = (self.clone(), request.into_inner().service, None);
        let statuses = stream::unfold(start, |(services, name, last_sent)| async move {
            loop {
                let status = services.health(&name).await;
                if last_sent != Some(status) {
                    let response = HealthCheckResponse { status: status.into() };
                    return Some((Ok(response), (services, name, Some(status))));
                }
                tokio::time::sleep(HEALTH_INTERVAL).await;
            }
        });
        let end = stream::iter([Err(errors::status(stopping()))]);
        Ok(Response::new(statuses.take_until(self.0.stopped()).chain(end).boxed()))
    }
}
