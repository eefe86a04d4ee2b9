//! The metrics port: `GET /metrics`, and a word for those who come without a path.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use tokio::time::timeout;

use crate::health::is_ready;
use crate::process::{Process, blocking};

/// How long the file system may take to say how full it is. A disk that hangs must not hide the other metrics.
const VOLUME: Duration = Duration::from_secs(1);

/// Bytes that wait for the core thread.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QueuedBytes {
    pub clients: usize,
    pub peers: usize,
}

/// The file system with the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Volume {
    pub size: u64,
    pub available: u64,
}

impl Volume {
    /// None if the system does not say.
    fn of(path: &Path) -> Option<Volume> {
        let system = rustix::fs::statvfs(path).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(system.f_frsize);
        Some(Volume { size: bytes(system.f_blocks), available: bytes(system.f_bavail) })
    }
}

/// What the metrics port answers.
pub(crate) fn routes(process: Arc<Process>) -> axum::Router {
    let page = move || {
        let process = Arc::clone(&process);
        async move { ([(header::CONTENT_TYPE, lockstep_telemetry::MEDIA_TYPE)], page(&process).await) }
    };
    axum::Router::new()
        .route("/metrics", axum::routing::get(page))
        .route("/", axum::routing::get(|| async { "a replica of Lockstep: metrics are at /metrics\n" }))
        .fallback(|| async { (StatusCode::NOT_FOUND, "nothing is here; metrics are at /metrics\n").into_response() })
}

async fn page(process: &Process) -> String {
    let dir = process.args.data_dir.clone();
    let volume = timeout(VOLUME, blocking(move || Volume::of(&dir))).await.ok().flatten();
    let queued = process.running().map(|running| running.core.queued()).unwrap_or_default();
    process.metrics.observe_surroundings(is_ready(process), queued, volume);
    process.metrics.page()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_of_a_folder_has_room_and_no_more_than_its_size() {
        let dir = tempfile::tempdir().expect("a folder");
        let volume = Volume::of(dir.path()).expect("a file system");
        assert!(volume.size > 0 && volume.available <= volume.size, "{volume:?}");
        assert_eq!(Volume::of(&dir.path().join("gone")), None);
    }
}
