//! The admin service: status, bootstrap, leadership transfer, snapshots, membership changes ([`members`]) and code
//! ([`upload`], [`activate`]). Every call except `Status` requires an admin certificate or the admin token.

mod activate;
mod import;
mod members;
mod quota;
mod upload;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lockstep_consensus::RoleName;
use lockstep_engine as engine;
use lockstep_engine::{Cause, DivergenceStatus, IdentityError, SnapshotStatus};
use lockstep_proof::Encoding;
use lockstep_types::{Command, Genesis, Height, NotReadyCode, Outcome, Slot};
use lockstep_wire::convert::{id_bytes, optional_replica_id};
use lockstep_wire::{
    Divergence, MemberStatus, Membership, ReplicaStatus, Role, SnapshotFetch, SnapshotsStatus, StateDoubt,
    StatusReport, limits, v1,
};
use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

pub(crate) use upload::UPLOAD_MESSAGE_BYTES_MAX;

use crate::ingress::access::Access;
use crate::ingress::admin::Admin;
use crate::ingress::{Ingress, errors, restoring};
use crate::runtime::peers;
use crate::runtime::process::{POLL_INTERVAL, Running, Stage, hand_over};

/// The timeout of a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for committing a requested snapshot point.
const SNAPSHOT_POINT_TIMEOUT: Duration = Duration::from_secs(5);

/// The implementation of `lockstep.v1.Admin`.
pub(crate) struct AdminService {
    pub ingress: Arc<Ingress>,
}

impl AdminService {
    async fn authorize(&self, metadata: &MetadataMap) -> Result<(), Status> {
        self.ingress.token.authorize(metadata).await
    }

    /// Decodes a genesis, and checks that it has the fault model for which this replica was started.
    fn checked_genesis(&self, bytes: Bytes) -> Result<Genesis, Status> {
        let genesis = decode_genesis(bytes)?;
        if genesis.fault_model == self.ingress.process.args.fault_model {
            return Ok(genesis);
        }
        let (theirs, ours) =
            if self.ingress.process.args.is_byzantine() { ("crash", "byzantine") } else { ("byzantine", "crash") };
        Err(Status::failed_precondition(format!(
            "the genesis has the fault model {theirs}, but this replica runs with --fault-model {ours}; \
             start it on an empty data directory with --fault-model {theirs}"
        )))
    }

    /// Returns the running replica for a call that only the leader can serve.
    fn running(&self) -> Result<&Running, Status> {
        let process = &self.ingress.process;
        process
            .running()
            .ok_or_else(|| Status::unavailable(format!("{}; ask the leader", process.not_running_reason())))
    }

    /// Returns the running replica, if its service runs uploaded code.
    fn running_code(&self) -> Result<&Running, Status> {
        let running = self.ingress.for_admin()?;
        restoring::check_restored(&self.ingress, running).map_err(errors::status)?;
        if running.wasm.is_none() {
            return Err(Status::failed_precondition(format!(
                "this service runs the built-in {} state machine, whose code cannot be replaced; \
                 create a service with `stateMachine.wasm`",
                running.genesis.machine
            )));
        }
        Ok(running)
    }

    /// Returns the status of this replica, whether or not its engine is running.
    async fn current_status(&self, access: &Access) -> StatusReport {
        let process = &self.ingress.process;
        let base = ReplicaStatus {
            uptime: process.clock.uptime(),
            retired: process.startup_identity.retired.clone(),
            ..ReplicaStatus::unborn(process.startup_identity.replica, process.startup_identity.boot)
        };
        if let Some(running) = process.running() {
            return self.status_of(running, base, access).await;
        }
        let Some(genesis) = process.genesis().await else {
            return StatusReport::new(base, Some(NotReadyCode::NotBootstrapped));
        };
        let (code, reason) = match &process.startup_identity.retired {
            _ if process.key.is_destroyed() => (NotReadyCode::Removed, "was permanently removed from the service"),
            None => (NotReadyCode::Starting, "is starting and still loading its data"),
            Some(_) => (NotReadyCode::Retired, "is retired because its data was rolled back"),
        };
        let status = ReplicaStatus {
            service: Some(genesis.service),
            not_ready: Some(reason.to_owned()),
            state_machine: genesis.machine.clone(),
            genesis: Some(genesis),
            ..base
        };
        StatusReport::new(status, Some(code))
    }

    /// Adds the running engine's status to `base`.
    async fn status_of(&self, running: &Running, base: ReplicaStatus, access: &Access) -> StatusReport {
        let mut status = running.core.fresh_status().await;
        access.redact_status(&mut status);
        let time = status.time;
        // The size and the quota of an old state would mislead. A low disk may be the reason why the rebuild lasts.
        let usage = (!status.is_rebuilding || status.usage.disk_low).then(|| quota::usage(&status));
        let byzantine = status.byzantine.as_ref().map(|byzantine| v1::ByzantineStatus {
            round: byzantine.round,
            evidence: byzantine.evidence.iter().map(Encoding::encode).collect(),
        });
        let (code, not_ready) = if self.ingress.process.stage() > Stage::Up {
            (Some(NotReadyCode::Stopping), Some("is shutting down".to_owned()))
        } else {
            (status.not_ready_code, status.not_ready)
        };
        let status = ReplicaStatus {
            service: Some(running.genesis.service),
            role: match status.role {
                RoleName::Follower => Role::Follower,
                RoleName::Candidate => Role::Candidate,
                RoleName::Leader => Role::Leader,
            },
            view: status.view,
            slot: Some(status.slot),
            epoch: Some(status.epoch),
            leader: status.leader.and_then(|leader| running.peers.locate(leader)).map(|leader| leader.replica),
            head: status.head,
            committed: status.committed,
            applied: status.applied,
            leader_head: status.leader_head,
            leader_heard: status.leader_silent_us.map(Duration::from_micros),
            not_ready,
            genesis: Some(running.genesis.clone()),
            members: status
                .members
                .into_iter()
                .map(|member| MemberStatus {
                    replica: member.replica,
                    slot: member.slot,
                    acknowledged: member.acknowledged.unwrap_or(Height::ZERO),
                    connected: member.connected,
                    votes: member.votes,
                })
                .collect(),
            membership: Some(Membership {
                configuration: status.membership.committed,
                height: status.membership.height,
                settled: status.membership.settled,
            }),
            digest: Some(status.digest),
            state_machine: running.genesis.machine.clone(),
            snapshots: snapshots(status.snapshots),
            divergence: status.divergence.map(divergence),
            ..base
        };
        let mut report = StatusReport::new(status, code);
        report.time = Some(time);
        report.usage = usage;
        report.byzantine = byzantine;
        report.timer_failure = running.core.timer_failure.get();
        report.outbox = running.core.view().map(|view| view.outbox_status()).filter(|it| *it != Default::default());
        report.machine = running.core.view().map(|view| view.status().clone());
        access.redact_machine(&mut report);
        report
    }

    pub(super) async fn transfer_leadership(
        &self,
        running: &Running,
        target: &[u8],
    ) -> Result<v1::HandOverResponse, Status> {
        let target = optional_replica_id("target", target)?;
        let config = running.peers.config();
        let not_a_voter = |replica| {
            let service = running.peers.service();
            Status::invalid_argument(format!("replica {replica} is not a voter of service {service}"))
        };
        let slot = target.map(|target| config.slot_of(target).ok_or_else(|| not_a_voter(target))).transpose()?;
        // In the Byzantine model, the voters lead in a fixed order.
        let slot = slot.filter(|_| !self.ingress.process.args.is_byzantine());
        let status = running.core.fresh_status().await;
        // The new leader may have joined through a membership change that this replica has not seen yet.
        let done = |leader| match running.peers.locate(leader).map(|leader| leader.replica) {
            Some(leader) => Ok(v1::HandOverResponse { leader_id: id_bytes(leader.as_bytes()) }),
            None => {
                Err(Status::unavailable(format!("the leader is {leader}, which this replica does not know yet; retry")))
            }
        };
        if status.role != RoleName::Leader {
            return match (status.leader, slot) {
                (Some(leader), Some(slot)) if leader == slot => done(leader),
                (Some(leader), _) => {
                    let hint = running.peers.locate(leader).map(|leader| leader.address).unwrap_or_default();
                    Err(Status::failed_precondition(format!(
                        "{} is not the leader; ask {leader} at {hint}",
                        status.slot
                    )))
                }
                (None, _) => Err(Status::unavailable("cannot transfer leadership: no leader is known")),
            };
        }
        if slot == Some(status.slot) {
            return done(status.slot);
        }
        if let Some(slot) = slot.filter(|slot| config.voter(*slot).is_none()) {
            return Err(Status::failed_precondition(format!(
                "{slot} is a standby and cannot lead; promote it first: `lockstep members promote {slot}`"
            )));
        }
        if config.voters().len() == 1 {
            return Err(Status::failed_precondition("cannot transfer leadership: the service has only one voter"));
        }
        // The leader stops proposing during a transfer, so do not start one that cannot succeed.
        if timeout(self.ingress.process.args.election(), connected(running, slot)).await.is_err() {
            let subject = slot.map_or_else(|| "no other voter is".to_owned(), |slot| format!("{slot} is not"));
            return Err(Status::failed_precondition(format!(
                "{subject} connected to {}, which remains the leader; check `lockstep status`, then retry",
                status.slot
            )));
        }
        match timeout(TRANSFER_TIMEOUT, hand_over(running, slot)).await {
            Ok(leader) => done(leader),
            Err(_) => {
                let subject = slot.map_or_else(|| "no voter took".to_owned(), |slot| format!("{slot} did not take"));
                Err(Status::deadline_exceeded(format!(
                    "{subject} over within {TRANSFER_TIMEOUT:?}; check the replication lag with `lockstep status`"
                )))
            }
        }
    }
}

#[tonic::async_trait]
impl v1::admin_server::Admin for AdminService {
    async fn status(&self, request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        let mut report = self.current_status(Access::of(request.extensions())).await;
        report.connections = Some(self.ingress.connections.status());
        report.tls = self.ingress.process.tls.as_ref().map(|tls| tls.status());
        report.restore = restoring::restore_status(&self.ingress);
        report.warnings = crate::api::warnings::current(&self.ingress);
        report.corruption = self.ingress.process.metrics.corruption();
        if self.ingress.process.args.is_byzantine() {
            report.byzantine.get_or_insert_default();
        }
        Ok(Response::new(report.into()))
    }

    async fn genesis(&self, request: Request<v1::GenesisRequest>) -> Result<Response<v1::GenesisResponse>, Status> {
        self.authorize(request.metadata()).await?;
        let genesis = self.checked_genesis(request.into_inner().genesis)?;
        match self.ingress.process.adopt(genesis).await {
            Ok(created) => Ok(Response::new(v1::GenesisResponse { created })),
            Err(error) => Err(refused(&error)),
        }
    }

    async fn hand_over(&self, request: Request<v1::HandOverRequest>) -> Result<Response<v1::HandOverResponse>, Status> {
        self.authorize(request.metadata()).await?;
        self.transfer_leadership(self.running()?, &request.into_inner().target).await.map(Response::new)
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        self.authorize(request.metadata()).await?;
        let v1::JoinRequest { genesis, slot } = request.into_inner();
        let genesis = self.checked_genesis(genesis)?;
        match self.ingress.process.join(genesis, Slot::new(slot)).await {
            Ok(created) => Ok(Response::new(v1::JoinResponse { created })),
            Err(error) => Err(refused(&error)),
        }
    }

    async fn change_members(
        &self,
        request: Request<v1::ChangeMembersRequest>,
    ) -> Result<Response<v1::ChangeMembersResponse>, Status> {
        let admin = Admin::authorize(&self.ingress, request.metadata()).await?;
        members::change(admin, self.running()?, request.into_inner()).await.map(Response::new)
    }

    async fn suggest_peers(
        &self,
        request: Request<v1::SuggestPeersRequest>,
    ) -> Result<Response<v1::SuggestPeersResponse>, Status> {
        self.authorize(request.metadata()).await?;
        peers::suggest(&self.ingress.process, &request.into_inner().addresses)?;
        Ok(Response::new(v1::SuggestPeersResponse {}))
    }

    async fn metrics(&self, _: Request<v1::MetricsRequest>) -> Result<Response<v1::MetricsResponse>, Status> {
        Ok(Response::new(v1::MetricsResponse { page: self.ingress.process.metrics.page() }))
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
        self.running_code()?;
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
        activate::activate(admin, self.running_code()?, request.into_inner()).await.map(Response::new)
    }
}

/// Waits until the target, or any other voter, is connected. A new leader sees its voters as connected only after its
/// first heartbeats.
async fn connected(running: &Running, target: Option<Slot>) {
    loop {
        let status = running.core.fresh_status().await;
        let is_candidate = |voter: Slot| voter != status.slot && target.is_none_or(|target| target == voter);
        if status.members.iter().any(|member| member.votes && member.connected && is_candidate(member.slot)) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn decode_genesis(bytes: Bytes) -> Result<Genesis, Status> {
    if bytes.len() > limits::GENESIS_BYTES_MAX {
        return Err(Status::invalid_argument(format!("the genesis exceeds {} bytes", limits::GENESIS_BYTES_MAX)));
    }
    Genesis::decode(bytes).map_err(|error| Status::invalid_argument(format!("invalid genesis: {error}")))
}

fn snapshots(status: SnapshotStatus) -> SnapshotsStatus {
    let chunks = |count: usize| u64::try_from(count).unwrap_or(u64::MAX);
    SnapshotsStatus {
        newest: status.newest,
        agreed: status.agreed,
        log_begins_above: status.log_begins_above,
        fetching: status.fetching.map(|(height, have, of)| SnapshotFetch {
            height,
            chunks: chunks(have),
            of: chunks(of),
        }),
        trouble: status.last_error,
        taken: status.counters.taken,
        left_out: status.counters.skipped,
        installed: status.counters.installed,
        install_failures: status.counters.not_installed,
        chunks_served: status.counters.served,
    }
}

fn divergence(status: DivergenceStatus) -> Divergence {
    let text = status.to_string();
    let (block, exact, key, witness) = match status.cause {
        Cause::Differs { block, exact, key, peer: witness } => (block, exact, key, Some(witness)),
        Cause::Unreadable { base, why: _ } => (base, false, None, None),
    };
    let doubt = match status.state {
        engine::StateDoubt::Over => StateDoubt::Over,
        engine::StateDoubt::Open => StateDoubt::Open,
        engine::StateDoubt::OpenAgain => StateDoubt::OpenAgain,
        engine::StateDoubt::Fenced => StateDoubt::Fenced,
        engine::StateDoubt::FencedAgain => StateDoubt::FencedAgain,
    };
    Divergence { doubt, block, exact, key, witness, text }
}

fn refused(error: &IdentityError) -> Status {
    match error {
        IdentityError::OtherGenesis { .. }
        | IdentityError::OtherSlot { .. }
        | IdentityError::ConflictingGenesis { .. }
        | IdentityError::NotInGenesis { .. }
        | IdentityError::Retired { .. } => Status::failed_precondition(error.to_string()),
        IdentityError::Invalid(_) => Status::invalid_argument(error.to_string()),
        IdentityError::Disk { .. } => Status::unavailable(error.to_string()),
        IdentityError::Damaged { .. } | IdentityError::Newer { .. } | IdentityError::Lost { .. } => {
            Status::internal(error.to_string())
        }
    }
}
