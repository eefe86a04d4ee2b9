//! The `Machine` gRPC service: unary calls and event streams for any state machine.

use std::pin::Pin;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use lockstep_replica_ingress::access::Access;
use lockstep_replica_ingress::backend::{Backend, Context};
use lockstep_replica_ingress::call::CallError;
use lockstep_replica_ingress::errors;
use lockstep_replica_ingress::watch::Batch;
use lockstep_replica_net::budget::Account;
use lockstep_replica_net::framing;
use lockstep_replica_net::messages::Messages;
use lockstep_replica_port::{deadline, idempotency, metadata};
use lockstep_wire::convert::service_id;
use lockstep_wire::v1::{self, machine_response};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

/// The implementation of `lockstep.v1.Machine`.
pub(crate) struct MachineService {
    pub backend: Backend,
}

impl MachineService {
    /// Serves `Watch` in place of the generated server. [`framing`] explains why.
    pub async fn serve_watch(&self, extensions: http::Extensions, mut requests: Messages) -> http::Response<Body> {
        let started = async {
            let message = requests.next().await?.ok_or_else(|| Status::internal("the call has no request message"))?;
            drop(requests);
            let request = Request::from_parts(MetadataMap::new(), extensions, lockstep_wire::decode(message.bytes())?);
            v1::machine_server::Machine::watch(self, request).await
        };
        match started.await {
            Ok(batches) => framing::response(batches.into_inner()),
            Err(status) => status.into_http(),
        }
    }

    fn context<'a>(
        &'a self,
        metadata: &'a MetadataMap,
        extensions: &'a http::Extensions,
    ) -> Result<Context<'a>, Status> {
        let headers = metadata.as_ref();
        let access = Access::of(extensions);
        let account = Account::of(extensions);
        let request_id = metadata::request_id(headers);
        let timeout = deadline::limit(headers, metadata::timeout(headers))
            .map_err(|error| metadata::with_request_id(request_id, error.into()))?;
        Ok(Context { backend: &self.backend, access, account, timeout, request_id })
    }
}

fn respond(call: &Context<'_>, result: Result<Bytes, CallError>) -> Result<Response<v1::MachineResponse>, Status> {
    let result = match result {
        Ok(reply) => machine_response::Result::Reply(reply),
        Err(CallError::Failed(failure)) => machine_response::Result::Failure(failure.into()),
        Err(error) => return Err(metadata::with_request_id(call.request_id, error.into())),
    };
    Ok(Response::new(v1::MachineResponse { result: Some(result) }))
}

#[tonic::async_trait]
impl v1::machine_server::Machine for MachineService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::WatchResponse, Status>> + Send>>;

    async fn call(&self, request: Request<v1::MachineRequest>) -> Result<Response<v1::MachineResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let call = self.context(&metadata, &extensions)?;
        let key = idempotency::key(metadata.as_ref());
        let key = key.map_err(|error| metadata::with_request_id(call.request_id, error.into()))?;
        let mut is_replayed = false;
        let result = call.write(key, request.body, &mut is_replayed).await;
        let mut response = respond(&call, result)?;
        idempotency::mark(response.metadata_mut().as_mut(), is_replayed);
        Ok(response)
    }

    async fn query(&self, request: Request<v1::MachineRequest>) -> Result<Response<v1::MachineResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let call = self.context(&metadata, &extensions)?;
        // Copy the body, because a slice would keep the whole message alive while the read waits.
        let body = Bytes::copy_from_slice(&request.body);
        drop(request);
        respond(&call, call.read(body).await)
    }

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (_, extensions, v1::WatchRequest { after, topic_prefix, service_id: service }) = request.into_parts();
        self.backend.accepting(service_id("service_id", &service)?).map_err(errors::status)?;
        drop(service);

        let access = Access::of(&extensions);
        let account = Account::of(&extensions);
        let batches = self.backend.watch(access, account, after, topic_prefix).await?;
        let responses = batches.map(|batch| {
            let Batch { events, position } = batch?;
            Ok(v1::WatchResponse { events: events.into_iter().map(Into::into).collect(), position })
        });
        Ok(Response::new(Box::pin(responses)))
    }
}
