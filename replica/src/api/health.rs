//! The `grpc.health.v1` service, which Kubernetes probes, load balancers and gRPC clients call.
//!
//! - The replica is *live* while the core loop has run within the last ten seconds. That never depends on the consensus
//!   state, because a lost quorum must not cause restarts.
//! - It is *ready* while the engine reports ready (a caught-up voter with a recent leader and a working disk), the core
//!   loop has run within the last two seconds, and the process is not shutting down.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::runtime::core::CoreHandle;
use crate::runtime::process::{Process, Stage};

/// The gRPC services of the client port, and the condition under which each is serving.
pub(crate) const SERVICES: [(&str, Condition); 8] = [
    ("lockstep.v1.Client", Condition::ReadyUnsigned),
    ("lockstep.v1.KeyValue", Condition::ReadyKeyValue),
    ("lockstep.v1.Machine", Condition::ReadyUnsigned),
    ("lockstep.v1.Admin", Condition::Live),
    ("lockstep.v1.Backup", Condition::Live),
    ("grpc.health.v1.Health", Condition::Live),
    ("grpc.reflection.v1.ServerReflection", Condition::Live),
    ("grpc.reflection.v1alpha.ServerReflection", Condition::Live),
];
/// The service that reflection lists only on a Byzantine replica.
pub(crate) const BYZANTINE_SERVICE: (&str, Condition) = ("lockstep.v1.Byzantine", Condition::ReadyByzantine);
/// The names for probes. The empty name stands for the server as a whole.
const PROBES: [(&str, Condition); 3] =
    [("lockstep.live", Condition::Live), ("lockstep.ready", Condition::Ready), ("", Condition::Ready)];

/// The interval at which the health is checked for watches.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);
/// The replica is not ready if the core loop has not run for this long. A healthy loop runs at least ten times per
/// second.
const READY_TIMEOUT: Duration = Duration::from_secs(2);
/// The replica is not live if the core loop has not run for this long.
const LIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The condition under which a name is serving.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Condition {
    Live,
    Ready,
    /// The replica is ready and has the crash model.
    ReadyUnsigned,
    /// It also runs the key-value store.
    ReadyKeyValue,
    /// The replica is ready and has the Byzantine model.
    ReadyByzantine,
}

/// The implementation of `grpc.health.v1.Health`.
pub(crate) struct HealthService {
    process: Arc<Process>,
    /// Changes when the liveness or the readiness does, and closes when the replica drains.
    changes: watch::Receiver<[bool; 2]>,
}

impl HealthService {
    pub fn start(process: Arc<Process>) -> Self {
        let (sender, changes) = watch::channel([true, false]);
        let watched = Arc::clone(&process);
        tokio::spawn(async move {
            let mut stages = watched.stage.subscribe();
            loop {
                let health = [is_live(&watched), is_ready(&watched)];
                sender.send_if_modified(|known| std::mem::replace(known, health) != health);
                if *stages.borrow_and_update() >= Stage::Draining {
                    return;
                }
                let _ = tokio::time::timeout(UPDATE_INTERVAL, stages.changed()).await;
            }
        });
        HealthService { process, changes }
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let Some(condition) = condition(&request.get_ref().service) else {
            return Err(Status::not_found("unknown service; use the empty name or a name that reflection lists"));
        };
        let status = status(&self.process, Some(condition), [is_live(&self.process), is_ready(&self.process)]);
        Ok(Response::new(HealthCheckResponse { status: status.into() }))
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let condition = condition(&request.get_ref().service);
        let start = (Arc::clone(&self.process), self.changes.clone(), None);
        let statuses = stream::unfold(start, move |(process, mut changes, sent)| async move {
            let differs = |health: &[bool; 2]| Some(status(&process, condition, *health)) != sent;
            let health = *changes.wait_for(differs).await.ok()?;
            let status = status(&process, condition, health);
            Some((Ok(HealthCheckResponse { status: status.into() }), (process, changes, Some(status))))
        });
        let end = stream::iter([Err(Status::unavailable("this replica is shutting down"))]);
        Ok(Response::new(statuses.chain(end).boxed()))
    }
}

fn condition(service: &str) -> Option<Condition> {
    PROBES
        .into_iter()
        .chain(SERVICES)
        .chain([BYZANTINE_SERVICE])
        .find_map(|(name, condition)| (name == service).then_some(condition))
}

fn status(process: &Process, condition: Option<Condition>, [live, ready]: [bool; 2]) -> ServingStatus {
    let is_serving = match condition {
        None => return ServingStatus::ServiceUnknown,
        Some(Condition::Live) => live,
        Some(Condition::Ready) => ready,
        Some(Condition::ReadyByzantine) => ready && process.args.is_byzantine(),
        Some(Condition::ReadyUnsigned | Condition::ReadyKeyValue) if process.args.is_byzantine() => false,
        Some(Condition::ReadyUnsigned) => ready,
        Some(Condition::ReadyKeyValue) => ready && process.running().is_some_and(|it| it.machine.is_key_value()),
    };
    if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing }
}

pub(crate) fn is_ready(process: &Process) -> bool {
    let responsive = process.running().is_some_and(|running| ran_within(process, &running.core, READY_TIMEOUT));
    process.stage() == Stage::Up && responsive && process.last_status().is_some_and(|status| status.not_ready.is_none())
}

fn is_live(process: &Process) -> bool {
    // Before the engine starts, there is no core loop that could hang.
    process.running().is_none_or(|running| ran_within(process, &running.core, LIVE_TIMEOUT))
}

/// Returns whether the core loop completed an iteration within the given time.
fn ran_within(process: &Process, core: &CoreHandle, time: Duration) -> bool {
    u128::from(process.clock.now().since(core.last_iteration())) < time.as_micros()
}
