//! The admin service: status, bootstrap, leadership transfer, snapshots, membership changes and code
//! ([`upload`], [`activate`]). Every call except `Status` requires an admin certificate or the admin token.

mod activate;
mod import;
mod quota;
mod upload;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lockstep_replica_ingress::access::Access;
use lockstep_replica_ingress::admin::Admin;
use lockstep_replica_ingress::{Ingress, errors};
use lockstep_types::{Command, Genesis, Outcome, Slot};
use lockstep_wire::{limits, v1};
use tonic::{Request, Response, Status, Streaming};

/// The timeout for committing a requested snapshot point.
const SNAPSHOT_POINT_TIMEOUT: Duration = Duration::from_secs(5);

/// The implementation of `lockstep.v1.Admin`.
pub(crate) struct AdminService {
    pub ingress: Arc<Ingress>,
}

impl AdminService {
    /// Decodes a genesis, and checks that it has the fault model for which this replica was started.
    fn checked_genesis(&self, bytes: Bytes) -> Result<Genesis, Status> {
        let genesis = decode_genesis(bytes)?;
        if genesis.fault_model == self.ingress.settings.fault_model {
            return Ok(genesis);
        }
        let (theirs, ours) =
            if self.ingress.settings.is_byzantine() { ("crash", "byzantine") } else { ("byzantine", "crash") };
        Err(Status::failed_precondition(format!(
            "the genesis has the fault model {theirs}, but this replica runs with --fault-model {ours}; \
             start it on an empty data directory with --fault-model {theirs}"
        )))
    }

    /// Checks that the replica accepts requests, and that its service runs uploaded code.
    fn check_runs_code(&self) -> Result<(), Status> {
        let running = self.ingress.check_accepting(None).map_err(errors::status)?;
        if !running.runs_code() {
            return Err(Status::failed_precondition(format!(
                "this service runs the built-in {} state machine, whose code cannot be replaced; \
                 create a service with `stateMachine.wasm`",
                running.genesis.machine
            )));
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl v1::admin_server::Admin for AdminService {
    async fn status(&self, request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        let report = self.ingress.report(Access::of(request.extensions())).await;
        Ok(Response::new(report.into()))
    }

    async fn genesis(&self, request: Request<v1::GenesisRequest>) -> Result<Response<v1::GenesisResponse>, Status> {
        let operations = self.ingress.authorize(request.metadata()).await?;
        let genesis = self.checked_genesis(request.into_inner().genesis)?;
        let created = operations.bootstrap(genesis, None).await?;
        Ok(Response::new(v1::GenesisResponse { created }))
    }

    async fn hand_over(&self, request: Request<v1::HandOverRequest>) -> Result<Response<v1::HandOverResponse>, Status> {
        self.ingress.authorize(request.metadata()).await?;
        self.ingress.transfer_leadership(&request.into_inner().target).await.map(Response::new)
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        let operations = self.ingress.authorize(request.metadata()).await?;
        let v1::JoinRequest { genesis, slot } = request.into_inner();
        let genesis = self.checked_genesis(genesis)?;
        let created = operations.bootstrap(genesis, Some(Slot::new(slot))).await?;
        Ok(Response::new(v1::JoinResponse { created }))
    }

    async fn change_members(
        &self,
        request: Request<v1::ChangeMembersRequest>,
    ) -> Result<Response<v1::ChangeMembersResponse>, Status> {
        let admin = Admin::authorize(&self.ingress, request.metadata()).await?;
        admin.change_members(request.into_inner()).await.map(Response::new)
    }

    async fn suggest_peers(
        &self,
        request: Request<v1::SuggestPeersRequest>,
    ) -> Result<Response<v1::SuggestPeersResponse>, Status> {
        let operations = self.ingress.authorize(request.metadata()).await?;
        operations.suggest_peers(&request.into_inner().addresses)?;
        Ok(Response::new(v1::SuggestPeersResponse {}))
    }

    async fn announce_site(
        &self,
        request: Request<v1::SiteStatement>,
    ) -> Result<Response<v1::AnnounceSiteResponse>, Status> {
        let operations = self.ingress.authorize(request.metadata()).await?;
        operations.announce_site(request.into_inner())?;
        Ok(Response::new(v1::AnnounceSiteResponse {}))
    }

    async fn relay_status(
        &self,
        request: Request<v1::RelayStatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        let member = Slot::new(request.get_ref().slot);
        let access = Access::of(request.extensions());
        let report = self.ingress.report_of(member, access).await?;
        Ok(Response::new(report.into()))
    }

    async fn metrics(&self, _: Request<v1::MetricsRequest>) -> Result<Response<v1::MetricsResponse>, Status> {
        Ok(Response::new(v1::MetricsResponse { page: self.ingress.metrics_page() }))
    }

    async fn take_snapshot(
        &self,
        request: Request<v1::TakeSnapshotRequest>,
    ) -> Result<Response<v1::TakeSnapshotResponse>, Status> {
        let admin = Admin::authorize(&self.ingress, request.metadata()).await?;
        // A change of leader may create a second snapshot point.
        match admin.commit(&Command::Snapshot, SNAPSHOT_POINT_TIMEOUT).await? {
            Outcome::SnapshotPoint { height } => Ok(Response::new(v1::TakeSnapshotResponse { height: height.get() })),
            outcome => Err(Status::internal(format!("unexpected outcome: {outcome}"))),
        }
    }

    async fn set_quota(&self, request: Request<v1::SetQuotaRequest>) -> Result<Response<v1::SetQuotaResponse>, Status> {
        let admin = Admin::authorize(&self.ingress, request.metadata()).await?;
        quota::set(admin, request.into_inner()).await.map(Response::new)
    }

    async fn upload_code(
        &self,
        request: Request<Streaming<v1::UploadCodeRequest>>,
    ) -> Result<Response<v1::UploadCodeResponse>, Status> {
        let (metadata, _, parts) = request.into_parts();
        let admin = Admin::authorize(&self.ingress, &metadata).await?;
        self.check_runs_code()?;
        upload::upload(admin, parts).await?;
        Ok(Response::new(v1::UploadCodeResponse {}))
    }

    async fn import(
        &self,
        request: Request<Streaming<v1::ImportRequest>>,
    ) -> Result<Response<v1::ImportResponse>, Status> {
        let (metadata, _, steps) = request.into_parts();
        let admin = Admin::authorize(&self.ingress, &metadata).await?;
        import::import(admin, steps).await.map(Response::new)
    }

    async fn activate_code(
        &self,
        request: Request<v1::ActivateCodeRequest>,
    ) -> Result<Response<v1::ActivateCodeResponse>, Status> {
        let admin = Admin::authorize(&self.ingress, request.metadata()).await?;
        self.check_runs_code()?;
        activate::activate(admin, request.into_inner()).await.map(Response::new)
    }
}

fn decode_genesis(bytes: Bytes) -> Result<Genesis, Status> {
    if bytes.len() > limits::GENESIS_BYTES_MAX {
        return Err(Status::invalid_argument(format!("the genesis exceeds {} bytes", limits::GENESIS_BYTES_MAX)));
    }
    Genesis::decode(bytes).map_err(|error| Status::invalid_argument(format!("invalid genesis: {error}")))
}
