//! etcd's endpoints for its version, its metrics and its health.

use std::pin::pin;
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{Method, Response, StatusCode};
use futures::future::join_all;
use lockstep_consensus::Standing;
use lockstep_etcd::Error;
use lockstep_replica_port::etcd::{LINEARIZABLE_READ, NON_LEARNER, Probe};
use lockstep_replica_port::http::{self, JSON};
use serde_json::json;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use crate::alarms::is_full;
use crate::{Call, VERSION};

const TEXT: &str = "text/plain; charset=utf-8";

/// The time for which a check waits for the block in progress before it asks whether the core thread responds.
const BLOCK_WAIT: Duration = Duration::from_millis(250);

/// The decision that depends on a check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// Whether to restart the replica.
    Liveness,
    /// Whether to send it requests, or to go on with a rollout.
    Readiness,
}

pub(super) async fn answer(probe: Probe, call: &Call, request: &Parts) -> Response<Body> {
    let parameters: Vec<_> = request.uri.query().unwrap_or_default().split('&').collect();
    let response = match probe {
        _ if !http::reads_health(&request.method) => {
            http::response(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n".into())
        }
        Probe::Version | Probe::Metrics if request.method == Method::OPTIONS => http::options(&Method::GET),
        Probe::Version => {
            let versions = json!({ "etcdserver": VERSION, "etcdcluster": VERSION, "storage": VERSION });
            http::response(StatusCode::OK, JSON, versions.to_string().into())
        }
        Probe::Metrics => {
            let page = Box::pin(call.api.scrape()).await;
            http::response(StatusCode::OK, lockstep_telemetry::MEDIA_TYPE, page.into())
        }
        Probe::Health => {
            let problem = health(call, &parameters).await.err();
            let status = status_of(problem.is_none());
            let health = json!({ "health": problem.is_none().to_string(), "reason": problem.unwrap_or_default() });
            http::response(status, JSON, health.to_string().into())
        }
        Probe::Checks(names) => {
            let purpose = if request.uri.path().starts_with("/livez") { Purpose::Liveness } else { Purpose::Readiness };
            run_checks(call, names, purpose, &parameters).await
        }
    };
    http::allow(&Method::GET, response)
}

/// Returns etcd's reason if the replica is not healthy.
async fn health(call: &Call, parameters: &[&str]) -> Result<(), String> {
    let read = if parameters.contains(&"serializable=true") {
        read_state(call, Purpose::Liveness).await
    } else if call.api.has_leader() {
        check(call, LINEARIZABLE_READ, Purpose::Readiness).await
    } else {
        return Err("RAFT NO LEADER".to_owned());
    };
    let failed = |status: Status| format!("RANGE ERROR:{}", status.message());
    read.map_err(failed)?;
    if parameters.contains(&"exclude=NOSPACE") {
        return Ok(());
    }
    let overview = call.api.overview().await.map_err(failed)?;
    if is_full(&overview.usage) {
        return Err("ALARM NOSPACE".to_owned());
    }
    Ok(())
}

async fn run_checks(call: &Call, names: &[&str], purpose: Purpose, parameters: &[&str]) -> Response<Body> {
    let is_excluded = |name: &str| parameters.iter().any(|parameter| parameter.strip_prefix("exclude=") == Some(name));
    let names: Vec<&str> = names.iter().copied().filter(|name| !is_excluded(name)).collect();
    let results = join_all(names.iter().map(|name| check(call, name, purpose))).await;
    let is_healthy = results.iter().all(Result::is_ok);
    let is_verbose = parameters.iter().any(|parameter| parameter.split('=').next() == Some("verbose"));

    let mut report = String::new();
    if !is_healthy || is_verbose {
        report.extend(names.iter().zip(results).map(|(name, result)| match result {
            Ok(()) => format!("[+]{name} ok\n"),
            Err(status) => format!("[-]{name} failed: {}\n", status.message()),
        }));
    }
    if is_healthy {
        report.push_str("ok\n");
    }
    http::response(status_of(is_healthy), TEXT, report.into())
}

async fn check(call: &Call, name: &str, purpose: Purpose) -> Result<(), Status> {
    // A restart would not help a replica that loads or rebuilds its state, or that waits for a restore.
    if purpose == Purpose::Liveness && (call.api.running().is_err() || is_rebuilding(call)) {
        return if call.api.ingress.is_live() { Ok(()) } else { Err(unresponsive()) };
    }
    // This fails if the replica's state may be wrong, so it is also the check for corruption.
    read_state(call, purpose).await?;
    match name {
        LINEARIZABLE_READ if !call.api.has_leader() => Err(Error::NoLeader.into()),
        LINEARIZABLE_READ => {
            call.barrier().await?;
            check_ready(call).await
        }
        NON_LEARNER if is_learner(call)? => Err(Status::unavailable("this replica is not a voter")),
        _ => Ok(()),
    }
}

/// Checks that the state can be read. A slow block has the state on all replicas at once, so a core thread that
/// responds counts too.
async fn read_state(call: &Call, purpose: Purpose) -> Result<(), Status> {
    let ingress = &call.api.ingress;
    let mut inspection = pin!(call.api.inspect(|_| ()));
    loop {
        if let Ok(result) = timeout(BLOCK_WAIT, &mut inspection).await {
            return result;
        }
        if call.api.overview().await?.is_responsive {
            return Ok(());
        }
        let may_keep_waiting = match purpose {
            Purpose::Liveness => ingress.is_live(),
            Purpose::Readiness => ingress.is_ready(),
        };
        if !may_keep_waiting {
            return Err(unresponsive());
        }
    }
}

/// A replica can still read while it shuts down, while its disk is stalled, or while it does not vote because its log
/// was damaged. Stopping the next replica could then cost the quorum.
async fn check_ready(call: &Call) -> Result<(), Status> {
    let ingress = &call.api.ingress;
    let summary = call.api.overview().await?.summary;
    let is_standby = summary.standing == Standing::Standby;
    let is_ready = summary.is_ready || (is_standby && !summary.has_stalled_disk);
    if ingress.obstacle().is_none() && is_ready {
        return Ok(());
    }
    if is_standby && summary.has_stalled_disk {
        return Err(Status::unavailable("lockstep: this replica cannot write to its disk"));
    }
    let reason = ingress.readiness(&call.access).ok().and_then(|(_, reason)| reason);
    let detail = reason.map_or_else(String::new, |reason| format!(": {reason}"));
    Err(Status::unavailable(format!("lockstep: this replica is not ready{detail}")))
}

fn unresponsive() -> Status {
    Status::unavailable("lockstep: this replica has an unresponsive core thread")
}

fn is_rebuilding(call: &Call) -> bool {
    call.api.running().is_ok_and(|running| running.published.summary.borrow().is_rebuilding)
}

fn is_learner(call: &Call) -> Result<bool, Status> {
    Ok(call.api.running()?.published.summary.borrow().standing != Standing::Voter)
}

fn status_of(is_healthy: bool) -> StatusCode {
    if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}
