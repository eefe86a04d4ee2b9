//! The client API of a Byzantine service: signed frames, membership changes, blocks and the compilation of code.

use std::sync::Arc;

use lockstep_proof::Encoding;
use lockstep_types::{Epoch, Height};
use lockstep_wire::convert::id_bytes;
use lockstep_wire::limits::{ACCEPT_QUORUM, ANNOUNCE_EPOCHS};
use lockstep_wire::v1;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Request, Response, Status, Streaming};

use super::backup;
use crate::ingress::access::Access;
use crate::ingress::{Ingress, frames};
use crate::net::budget::{Account, Pool};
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
        call: &http::Request<Body>,
        requests: Messages,
        account: &Account,
    ) -> http::Response<Body> {
        let asks = |name| call.headers().get(name).is_some_and(|value| value == "true");
        let history = self.running().ok().filter(|_| asks(ANNOUNCE_EPOCHS)).map(|(_, peers)| peers.watch_history());
        let access = Access::of(call.extensions());
        frames::serve(Arc::clone(&self.ingress), access, requests, account, asks(ACCEPT_QUORUM), history)
            .map_or_else(Status::into_http, framing::response)
    }

    fn running(&self) -> Result<(&Running, &ByzantinePeers), Status> {
        let running = self.ingress.for_admin()?;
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
        let count = if self.ingress.budget.is_short(Pool::Responses) { 1 } else { EPOCHS_MAX };
        Ok(Response::new(v1::GetEpochsResponse { changes: changes.iter().take(count).map(Encoding::encode).collect() }))
    }

    async fn get_blocks(
        &self,
        request: Request<v1::GetBlocksRequest>,
    ) -> Result<Response<v1::GetBlocksResponse>, Status> {
        self.ingress.token.authorize(request.metadata()).await?;
        let (running, _) = self.running()?;
        let _turn = backup::turn_to_read(&self.ingress, running, request.metadata()).await?;
        let page = running.core.blocks(Height::new(request.get_ref().after)).await?;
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
