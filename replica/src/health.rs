//! The `grpc.health.v1` service, which Kubernetes probes call.
//!
//! - `lockstep.live` is serving while the core loop has run within the last ten seconds. It never depends on the
//!   consensus state, because a lost quorum must not cause restarts.
//! - `lockstep.ready` and the empty service name are serving while the engine reports ready (a caught-up voter with a
//!   recent leader and a working disk), the core loop has run within the last two seconds, and the process is not
//!   shutting down.

use std::sync::Arc;
use std::time::Duration;

use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::{HealthReporter, health_reporter};

use crate::core::CoreHandle;
use crate::process::{Process, Stage};

/// The service name for liveness probes.
pub(crate) const LIVE: &str = "lockstep.live";
/// The service name for readiness probes.
pub(crate) const READY: &str = "lockstep.ready";
/// The service name for the server as a whole. It reports readiness.
const OVERALL: &str = "";

/// The interval between updates of the reported health.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);
/// The replica is not ready if the core loop has not run for this long. A healthy loop runs at least ten times per
/// second.
const READY_TIMEOUT: Duration = Duration::from_secs(2);
/// The replica is not live if the core loop has not run for this long.
const LIVE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn service() -> (HealthServer<impl Health>, HealthReporter) {
    let (reporter, service) = health_reporter();
    (service, reporter)
}

/// Keeps the reported health up to date for the lifetime of the process.
pub(crate) async fn report(process: Arc<Process>, reporter: HealthReporter) {
    let shutdown = process.reached(Stage::ShuttingDown);
    tokio::pin!(shutdown);
    let mut shutting_down = false;
    loop {
        let ready = serving(is_ready(&process));
        reporter.set_service_status(READY, ready).await;
        reporter.set_service_status(OVERALL, ready).await;
        reporter.set_service_status(LIVE, serving(is_live(&process))).await;
        tokio::select! {
            () = tokio::time::sleep(UPDATE_INTERVAL) => {}
            () = &mut shutdown, if !shutting_down => shutting_down = true,
        }
    }
}

fn serving(healthy: bool) -> ServingStatus {
    if healthy { ServingStatus::Serving } else { ServingStatus::NotServing }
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
