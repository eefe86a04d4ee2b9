//! The HTTP routes of the metrics port, and the values that are sampled at scrape time.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use tokio::time::timeout;

use crate::api::etcd::EtcdApi;
use crate::api::health::is_ready;
use crate::ingress::Ingress;
use crate::metrics::{Volume, signed};
use crate::threads::blocking;

/// The timeout for querying the file system or the state. A stalled disk or thread must not block the other metrics.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the routes of the metrics port.
pub(crate) fn routes(ingress: Arc<Ingress>, etcd: Arc<EtcdApi>) -> axum::Router {
    let page = move || {
        let (ingress, etcd) = (Arc::clone(&ingress), Arc::clone(&etcd));
        async move { ([(header::CONTENT_TYPE, lockstep_telemetry::MEDIA_TYPE)], page(&ingress, &etcd).await) }
    };
    axum::Router::new()
        .route("/metrics", axum::routing::get(page))
        .route("/", axum::routing::get(|| async { "Lockstep replica; metrics are at /metrics\n" }))
        .fallback(|| async { (StatusCode::NOT_FOUND, "not found; metrics are at /metrics\n").into_response() })
}

/// Samples and encodes the metrics.
pub(super) async fn page(ingress: &Ingress, etcd: &EtcdApi) -> String {
    let dir = ingress.process.args.data_dir.clone();
    let volume = timeout(SAMPLE_TIMEOUT, blocking(move || Volume::of(&dir)));
    let (sample, keys) = (timeout(SAMPLE_TIMEOUT, etcd.sample()), timeout(SAMPLE_TIMEOUT, etcd.count_keys()));
    let (volume, sample, keys) = tokio::join!(volume, sample, keys);
    let (sample, keys) = (sample.ok().flatten(), keys.ok().flatten());
    if let Some(sample) = &sample {
        ingress.process.metrics.etcd.observe(sample);
    }
    ingress.process.metrics.observe_at_scrape(is_ready(&ingress.process), ingress.queued(), volume.ok().flatten());
    let (metrics, connections) = (&ingress.process.metrics, ingress.connections.status());
    metrics.client_connections.set(signed(connections.open));
    metrics.client_connections_limit.set(signed(connections.limit));
    metrics.client_memory.set(signed(ingress.budget.total_used() as u64));
    metrics.usage.observe_warnings(&crate::api::warnings::current(ingress));
    if let Some(view) = ingress.process.running().and_then(|running| running.core.view()) {
        metrics.outbox.observe(&view.outbox_status());
    }
    etcd.scrape(sample, keys).map_or_else(|| metrics.page(), |scrape| metrics.page_with_etcd(&scrape))
}
