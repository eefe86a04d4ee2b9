//! The `Client` gRPC service: sessions, streams of requests, and the addresses of the members.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lockstep_replica_ingress::access::{Access, Denial};
use lockstep_replica_ingress::call::{Call, CallError};
use lockstep_replica_ingress::errors::status;
use lockstep_replica_ingress::failures::AcceptsFailures;
use lockstep_replica_ingress::{Ingress, Unprepared, stream};
use lockstep_replica_net::budget::Account;
use lockstep_replica_net::framing;
use lockstep_replica_net::messages::Messages;
use lockstep_replica_port::{deadline, idempotency, metadata};
use lockstep_types::{Command, Outcome};
use lockstep_wire::{convert, v1};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

/// The implementation of `lockstep.v1.Client`.
pub(crate) struct ClientService {
    ingress: Arc<Ingress>,
    streams: AtomicU64,
}

impl ClientService {
    pub fn new(ingress: Arc<Ingress>) -> Self {
        ClientService { ingress, streams: AtomicU64::new(0) }
    }

    /// Serves `Exchange` in place of the generated server. [`framing`] explains why.
    pub fn stream(&self, call: &http::Request<Body>, requests: Messages, account: &Account) -> http::Response<Body> {
        let number = self.streams.fetch_add(1, Ordering::Relaxed);
        let failures = AcceptsFailures::of(call.headers());
        let access = Access::of(call.extensions());
        let responses = stream::serve(Arc::clone(&self.ingress), number, requests, account, failures, access);
        framing::response(responses)
    }

    async fn answer(
        &self,
        metadata: &MetadataMap,
        extensions: &http::Extensions,
        request: v1::Request,
        request_id: Option<&str>,
    ) -> Result<v1::Response, Status> {
        let grpc_timeout = metadata::grpc_timeout(metadata.as_ref());
        let id = request.id;
        let (operation, timeout) = self.ingress.prepare(request).map_err(|error| match error {
            Unprepared::Refused(refusal) => status(refusal),
            Unprepared::Reserved => Denial::Reserved.into(),
            Unprepared::Invalid(error) => Status::invalid_argument(error.to_string()),
        })?;

        // The shortest of the request's own timeout, gRPC's timeout and the deadline applies.
        let timeout = grpc_timeout.map_or(timeout, |grpc_timeout| grpc_timeout.min(timeout));
        let timeout = deadline::limit(metadata.as_ref(), timeout)?;
        let access = Access::of(extensions);
        let account = Account::of(extensions);
        let call = Call { ingress: &self.ingress, access, account, timeout, request_id };
        let outcome = match operation {
            lockstep_wire::Operation::Command(Command::Plain { body }) => {
                let key = idempotency::key(metadata.as_ref())?;
                match call.write(key, body, &mut false).await {
                    Ok(reply) => Outcome::Replied { reply },
                    Err(CallError::Failed(failure)) => Outcome::Failed { failure },
                    Err(error) => return Err(error.into()),
                }
            }
            operation => call.operation(operation).await?,
        };
        let outcome = AcceptsFailures::of(metadata.as_ref()).adapt(outcome);
        Ok(convert::response(id, lockstep_wire::Answer::Outcome(outcome)))
    }
}

#[tonic::async_trait]
impl v1::client_server::Client for ClientService {
    type ExchangeStream = framing::Responses<v1::ServerFrame>;

    async fn exchange(
        &self,
        _request: Request<Streaming<v1::ClientFrame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        Err(Status::internal("Exchange must not be routed to the generated server"))
    }

    async fn call(&self, request: Request<v1::Request>) -> Result<Response<v1::Response>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let id = metadata::request_id(metadata.as_ref());
        let answered = self.answer(&metadata, &extensions, request, id).await;
        answered.map(Response::new).map_err(|status| metadata::with_request_id(id, status))
    }

    async fn locate(&self, _request: Request<v1::LocateRequest>) -> Result<Response<v1::LocateResponse>, Status> {
        Ok(deadline::with_time(self.ingress.locate()))
    }
}
