//! The client API of a Byzantine service: signed frames, membership changes, blocks and the compilation of code.

use std::sync::Arc;

use lockstep_proof::Encoding;
use lockstep_replica_ingress::access::Access;
use lockstep_replica_ingress::{Ingress, frames};
use lockstep_replica_net::budget::{Account, Pool};
use lockstep_replica_net::framing;
use lockstep_replica_net::messages::Messages;
use lockstep_types::{Epoch, Height};
use lockstep_wire::convert::id_bytes;
use lockstep_wire::limits::{ACCEPT_QUORUM, ANNOUNCE_EPOCHS};
use lockstep_wire::v1;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Request, Response, Status, Streaming};

use super::backup;

/// The most changes in one response.
const EPOCHS_MAX: usize = 256;

/// The implementation of `lockstep.v1.Byzantine`.
pub(crate) struct ByzantineService {
    pub ingress: Arc<Ingress>,
}

impl ByzantineService {
    /// Serves `Submit` in place of the generated server. [`framing`] explains why.
    pub fn serve_submit(
        &self,
        call: &http::Request<Body>,
        requests: Messages,
        account: &Account,
    ) -> http::Response<Body> {
        let asks_for = |name| call.headers().get(name).is_some_and(|value| value == "true");
        let history = match self.ingress.history() {
            Ok(history) if asks_for(ANNOUNCE_EPOCHS) => Some(history),
            _ => None,
        };
        let access = Access::of(call.extensions());
        match frames::serve(Arc::clone(&self.ingress), access, requests, account, asks_for(ACCEPT_QUORUM), history) {
            Ok(responses) => framing::response(responses),
            Err(status) => status.into_http(),
        }
    }
}

#[tonic::async_trait]
impl v1::byzantine_server::Byzantine for ByzantineService {
    type SubmitStream = framing::Responses<v1::SubmitResponse>;

    async fn submit(
        &self,
        _request: Request<Streaming<v1::SubmitRequest>>,
    ) -> Result<Response<Self::SubmitStream>, Status> {
        Err(Status::internal("Submit must not be routed to the generated server"))
    }

    async fn get_epochs(
        &self,
        request: Request<v1::GetEpochsRequest>,
    ) -> Result<Response<v1::GetEpochsResponse>, Status> {
        let history = Arc::clone(&self.ingress.history()?.borrow());
        let changes = history.changes_from(Epoch::new(request.get_ref().epoch));
        // The charge for the call covers one change.
        let count = if self.ingress.capacity.budget.is_short(Pool::Responses) { 1 } else { EPOCHS_MAX };
        Ok(Response::new(v1::GetEpochsResponse { changes: changes.iter().take(count).map(Encoding::encode).collect() }))
    }

    async fn get_blocks(
        &self,
        request: Request<v1::GetBlocksRequest>,
    ) -> Result<Response<v1::GetBlocksResponse>, Status> {
        let operations = self.ingress.authorize(request.metadata()).await?;
        self.ingress.history()?;
        let _permit = backup::acquire_read_permit(&self.ingress, operations, request.metadata()).await?;
        operations.certified_blocks(Height::new(request.get_ref().after)).await.map(Response::new)
    }

    async fn prepare_code(
        &self,
        request: Request<v1::PrepareCodeRequest>,
    ) -> Result<Response<v1::PrepareCodeResponse>, Status> {
        let mut request = request.into_inner();
        if request.replica_id.is_empty() {
            request.replica_id = id_bytes(self.ingress.settings.replica.as_bytes());
        }
        self.ingress.prepare_code(request).map(Response::new)
    }
}
