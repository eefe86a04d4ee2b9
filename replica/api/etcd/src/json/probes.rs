//! etcd's endpoints for its version, its metrics and its health.

use std::pin::pin;
use std::time::Duration;

use axum::http::header::ALLOW;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Response, StatusCode};
use lockstep_consensus::Standing;
use lockstep_replica_port::etcd::{LINEARIZABLE_READ, NON_LEARNER, Probe, SERIALIZABLE_READ};
use lockstep_replica_port::http::{self, JSON};
use serde_json::json;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use crate::{Call, VERSION};

const TEXT: &str = "text/plain; charset=utf-8";

/// The time for which a check of liveness waits for the block in progress.
const BLOCK_WAIT: Duration = Duration::from_millis(250);

pub(super) async fn answer(probe: Probe, call: &Call, request: &Parts) -> Response<Body> {
    if request.method != Method::GET {
        let mut response = http::response(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n".into());
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
        return response;
    }
    let parameters: Vec<_> = request.uri.query().unwrap_or_default().split('&').collect();
    match probe {
        Probe::Version => {
            let versions = json!({ "etcdserver": VERSION, "etcdcluster": VERSION, "storage": VERSION });
            http::response(StatusCode::OK, JSON, versions.to_string().into())
        }
        Probe::Metrics => {
            let page = Box::pin(call.api.scrape()).await;
            http::response(StatusCode::OK, lockstep_telemetry::MEDIA_TYPE, page.into())
        }
        Probe::Health => health(call, parameters.contains(&"serializable=true")).await,
        // A failed liveness probe would restart the replica, and with it the rebuild.
        Probe::Checks(_) if request.uri.path().starts_with("/livez") && is_rebuilding(call) => {
            run_checks(call, &[], &parameters).await
        }
        Probe::Checks(names) => run_checks(call, names, &parameters).await,
    }
}

async fn health(call: &Call, is_serializable: bool) -> Response<Body> {
    let problem = if is_serializable || call.api.has_leader() {
        let read = check(call, if is_serializable { SERIALIZABLE_READ } else { LINEARIZABLE_READ }).await;
        read.err().map(|status| format!("RANGE ERROR:{}", status.message()))
    } else {
        Some("RAFT NO LEADER".to_owned())
    };
    let is_healthy = problem.is_none();
    let health = json!({ "health": is_healthy.to_string(), "reason": problem.unwrap_or_default() });
    http::response(status_of(is_healthy), JSON, health.to_string().into())
}

async fn run_checks(call: &Call, names: &[&str], parameters: &[&str]) -> Response<Body> {
    let (mut report, mut is_healthy) = (String::new(), true);
    for name in names {
        if parameters.iter().any(|parameter| parameter.strip_prefix("exclude=") == Some(name)) {
            continue;
        }
        let result = check(call, name).await;
        is_healthy &= result.is_ok();
        report.push_str(&match result {
            Ok(()) => format!("[+]{name} ok\n"),
            Err(status) => format!("[-]{name} failed: {}\n", status.message()),
        });
    }
    if is_healthy {
        if !parameters.iter().any(|parameter| parameter.split('=').next() == Some("verbose")) {
            report.clear();
        }
        report.push_str("ok\n");
    }
    http::response(status_of(is_healthy), TEXT, report.into())
}

async fn check(call: &Call, name: &str) -> Result<(), Status> {
    // This fails if the replica's state may be wrong, so it is also the check for corruption.
    let mut inspection = pin!(call.api.inspect(|_| ()));
    // A slow block has the state on all replicas at once. They are alive as long as their core threads respond.
    while timeout(BLOCK_WAIT, &mut inspection).await.ok().transpose()?.is_none() {
        let overview = call.api.overview().await?;
        if name == SERIALIZABLE_READ && overview.is_responsive {
            break;
        }
    }
    match name {
        LINEARIZABLE_READ if !call.api.has_leader() => Err(lockstep_etcd::Error::NoLeader.into()),
        LINEARIZABLE_READ => call.barrier().await,
        NON_LEARNER if is_learner(call)? => Err(Status::unavailable("this replica is not a voter")),
        _ => Ok(()),
    }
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
