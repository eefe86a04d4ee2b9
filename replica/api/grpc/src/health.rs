//! The `grpc.health.v1` service, which Kubernetes probes, load balancers and gRPC clients call.
//!
//! [`Ingress::is_live`], [`Ingress::is_ready`] and [`Ingress::is_serving`] define the conditions that it reports.

use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use futures::stream::{BoxStream, StreamExt};
use lockstep_replica_ingress::Ingress;
use lockstep_replica_ingress::replica::Stage;
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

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

/// The condition under which a name is serving.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Condition {
    Live,
    Ready,
    /// The replica is serving and has the crash model.
    ReadyUnsigned,
    /// It also runs the key-value store.
    ReadyKeyValue,
    /// The replica is ready and has the Byzantine model.
    ReadyByzantine,
}

/// The implementation of `grpc.health.v1.Health`.
pub(crate) struct HealthService {
    ingress: Arc<Ingress>,
    /// Changes when one of the conditions does, and closes when the replica drains.
    changes: watch::Receiver<[bool; 3]>,
}

impl HealthService {
    /// Starts a task that publishes the conditions for watches, until the replica drains.
    pub fn start(ingress: Arc<Ingress>) -> Self {
        let (sender, changes) = watch::channel([true, false, false]);
        let watched = Arc::clone(&ingress);
        tokio::spawn(async move {
            loop {
                let stage = watched.stage();
                let health = conditions(&watched);
                sender.send_if_modified(|known| {
                    let has_changed = *known != health;
                    *known = health;
                    has_changed
                });
                if stage >= Stage::Draining {
                    return;
                }
                // Waiting for the next stage lets watchers learn of a shutdown before the interval has passed.
                let next = if stage == Stage::Up { Stage::ShuttingDown } else { Stage::Draining };
                let _ = tokio::time::timeout(UPDATE_INTERVAL, watched.reached(next)).await;
            }
        });
        HealthService { ingress, changes }
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let Some(condition) = condition(&request.get_ref().service) else {
            return Err(Status::not_found("unknown service; use the empty name or a name that reflection lists"));
        };
        let status = status(&self.ingress, Some(condition), conditions(&self.ingress));
        Ok(Response::new(HealthCheckResponse { status: status.into() }))
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let condition = condition(&request.get_ref().service);
        // The stream sends the first status, and then each one that differs from the last that it has sent.
        let start = (Arc::clone(&self.ingress), self.changes.clone(), None);
        let statuses = stream::unfold(start, move |(ingress, mut changes, last_sent)| async move {
            let differs = |health: &[bool; 3]| Some(status(&ingress, condition, *health)) != last_sent;
            let health = *changes.wait_for(differs).await.ok()?;
            let status = status(&ingress, condition, health);
            let response = HealthCheckResponse { status: status.into() };
            Some((Ok(response), (ingress, changes, Some(status))))
        });
        let end = stream::iter([Err(Status::unavailable("this replica is shutting down"))]);
        Ok(Response::new(statuses.chain(end).boxed()))
    }
}

fn condition(service: &str) -> Option<Condition> {
    let mut known = PROBES.into_iter().chain(SERVICES).chain([BYZANTINE_SERVICE]);
    let (_, condition) = known.find(|(name, _)| *name == service)?;
    Some(condition)
}

fn conditions(ingress: &Ingress) -> [bool; 3] {
    [ingress.is_live(), ingress.is_ready(), ingress.is_serving()]
}

fn status(ingress: &Ingress, condition: Option<Condition>, [live, ready, serving]: [bool; 3]) -> ServingStatus {
    let is_serving = match condition {
        None => return ServingStatus::ServiceUnknown,
        Some(Condition::Live) => live,
        Some(Condition::Ready) => ready,
        Some(Condition::ReadyByzantine) => ready && ingress.settings.is_byzantine(),
        Some(Condition::ReadyUnsigned | Condition::ReadyKeyValue) if ingress.settings.is_byzantine() => false,
        Some(Condition::ReadyUnsigned) => serving,
        Some(Condition::ReadyKeyValue) => {
            serving && ingress.running().is_some_and(|running| running.machine.is_key_value())
        }
    };
    if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing }
}
