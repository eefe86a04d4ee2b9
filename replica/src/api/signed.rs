//! The client API of a Byzantine service: signed frames, membership changes, blocks and the compilation of code.

use std::sync::Arc;

use lockstep_proof::Encoding;
use lockstep_types::{Epoch, Height};
use lockstep_wire::convert::id_bytes;
use lockstep_wire::limits::ACCEPT_QUORUM;
use lockstep_wire::v1;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Request, Response, Status, Streaming};

use super::backup;
use crate::ingress::{Ingress, frames};
use crate::net::budget::{Account, Exhausted};
use crate::net::framing;
use crate::net::messages::Messages;
use crate::runtime::peers::{self, ByzantinePeers};
use crate::runtime::process::Running;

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
        headers: &http::HeaderMap,
        requests: Messages,
        account: &Account,
    ) -> http::Response<Body> {
        let accepts_quorum = headers.get(ACCEPT_QUORUM).is_some_and(|value| value == "true");
        framing::response(frames::serve(Arc::clone(&self.ingress), requests, account, accepts_quorum))
    }

    fn running(&self) -> Result<(&Running, &ByzantinePeers), Status> {
        let running = self.ingress.running()?;
        let crash_model = || Status::failed_precondition("this service has the crash fault model and signs nothing");
        Ok((running, running.peers.byzantine().ok_or_else(crash_model)?))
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
        let history = self.running()?.1.history();
        let changes = history.changes_from(Epoch::new(request.get_ref().epoch));
        // The charge for the call covers one change.
        let count = if self.ingress.response_budget.is_half_used() { 1 } else { EPOCHS_MAX };
        Ok(Response::new(v1::GetEpochsResponse { changes: changes.iter().take(count).map(Encoding::encode).collect() }))
    }

    async fn get_blocks(
        &self,
        request: Request<v1::GetBlocksRequest>,
    ) -> Result<Response<v1::GetBlocksResponse>, Status> {
        self.ingress.token.authorize(request.metadata()).await?;
        let (running, _) = self.running()?;
        backup::hold_blocks(running, request.metadata())?;
        // One page at a time bounds both the memory and the time that the core thread spends on reading.
        let _turn = self.ingress.block_reads.acquire().await;
        if self.ingress.response_budget.is_half_used() {
            return Err(Exhausted.into());
        }
        let page = running.core.blocks(Height::new(request.get_ref().after)).await;
        let page = page.map_err(|_| Status::unavailable("this replica is shutting down; try another replica"))?;
        let blocks = page.blocks.iter().map(Encoding::encode).collect();
        Ok(Response::new(v1::GetBlocksResponse { blocks, base: page.base.get(), head: page.head.get() }))
    }

    async fn prepare_code(
        &self,
        request: Request<v1::PrepareCodeRequest>,
    ) -> Result<Response<v1::PrepareCodeResponse>, Status> {
        self.running()?;
        let mut request = request.into_inner();
        if request.replica_id.is_empty() {
            request.replica_id = id_bytes(self.ingress.process.startup_identity.replica.as_bytes());
        }
        peers::serve_prepare(&self.ingress.process, request).map(Response::new)
    }
}
