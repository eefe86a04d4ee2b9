//! The HTTP routes of the metrics port, and the values that are sampled at scrape time.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use tokio::time::timeout;

use super::signed;
use crate::etcd::EtcdApi;
use crate::health::is_ready;
use crate::process::{Process, blocking};

/// The timeout for querying the file system or the state. A stalled disk or thread must not block the other metrics.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The bytes queued for the core thread.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QueuedBytes {
    pub clients: usize,
    pub peers: usize,
}

/// The size and free space of the file system that holds the data directory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Volume {
    pub size: u64,
    pub available: u64,
}

impl Volume {
    /// Queries the file system that contains `path`. Returns `None` on error.
    fn of(path: &Path) -> Option<Volume> {
        let system = rustix::fs::statvfs(path).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(system.f_frsize);
        Some(Volume { size: bytes(system.f_blocks), available: bytes(system.f_bavail) })
    }
}

/// Returns the routes of the metrics port.
pub(crate) fn routes(process: Arc<Process>, etcd: Arc<EtcdApi>) -> axum::Router {
    let page = move || {
        let (process, etcd) = (Arc::clone(&process), Arc::clone(&etcd));
        async move { ([(header::CONTENT_TYPE, lockstep_telemetry::MEDIA_TYPE)], page(&process, &etcd).await) }
    };
    axum::Router::new()
        .route("/metrics", axum::routing::get(page))
        .route("/", axum::routing::get(|| async { "Lockstep replica; metrics are at /metrics\n" }))
        .fallback(|| async { (StatusCode::NOT_FOUND, "not found; metrics are at /metrics\n").into_response() })
}

async fn page(process: &Process, etcd: &EtcdApi) -> String {
    let dir = process.args.data_dir.clone();
    let volume = timeout(SAMPLE_TIMEOUT, blocking(move || Volume::of(&dir)));
    let (volume, sample) = tokio::join!(volume, timeout(SAMPLE_TIMEOUT, etcd.sample()));
    if let Ok(Some(sample)) = sample {
        process.metrics.etcd.observe(&sample);
    }
    let queued = process.running().map(|running| running.core.queued()).unwrap_or_default();
    process.metrics.observe_at_scrape(is_ready(process), queued, volume.ok().flatten());
    let (metrics, connections) = (&process.metrics, process.connections.status());
    metrics.client_connections.set(signed(connections.open));
    metrics.client_connections_limit.set(signed(connections.limit));
    metrics.client_memory.set(signed((process.request_budget.used() + process.response_budget.used()) as u64));
    metrics.usage.observe_warnings(&crate::warnings::current(process));
    metrics.page()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_reports_size_and_free_space() {
        let dir = tempfile::tempdir().expect("create a directory");
        let volume = Volume::of(dir.path()).expect("query the file system");
        assert!(volume.size > 0 && volume.available <= volume.size, "{volume:?}");
        assert_eq!(Volume::of(&dir.path().join("gone")), None);
    }
}
