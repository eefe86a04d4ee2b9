//! The `Control` gRPC service, through which delivery workers and admins reach the outbox.

use std::sync::Arc;

use lockstep_replica_ingress::Ingress;
use lockstep_replica_ingress::access::Access;
use lockstep_replica_ingress::call::Call;
use lockstep_replica_net::budget::Account;
use lockstep_replica_port::{deadline, metadata};
use lockstep_wire::v1::{self, machine_response};
use tonic::{Request, Response, Status};

/// The implementation of `lockstep.v1.Control`.
pub(crate) struct ControlService {
    pub ingress: Arc<Ingress>,
}

#[tonic::async_trait]
impl v1::control_server::Control for ControlService {
    async fn execute(&self, request: Request<v1::MachineRequest>) -> Result<Response<v1::MachineResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let call = Call {
            ingress: &self.ingress,
            access: Access::of(&extensions),
            account: Account::of(&extensions),
            timeout: deadline::limit(metadata.as_ref(), metadata::timeout(metadata.as_ref()))?,
            request_id: metadata::request_id(metadata.as_ref()),
        };
        let result = match call.control(&request.body, &metadata).await? {
            Ok(reply) => machine_response::Result::Reply(reply),
            Err(failure) => machine_response::Result::Failure(failure.into()),
        };
        Ok(Response::new(v1::MachineResponse { result: Some(result) }))
    }

    async fn await_outbox(&self, request: Request<v1::OutboxRevision>) -> Result<Response<v1::OutboxRevision>, Status> {
        let revision = self.ingress.await_outbox(request.into_inner().revision).await?;
        Ok(Response::new(v1::OutboxRevision { revision }))
    }
}
