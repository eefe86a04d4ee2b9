//! The server on the metrics port, for Prometheus and the kubelet.
//!
//! The kubelet's probes are gRPC calls, so this port needs HTTP/2 and streams that last, which
//! [`lockstep_telemetry::SmallServer`] leaves out for the operator's sake. Like the peer port, it runs tonic's server
//! on [`listen::connections`]. All three accept and displace connections with the same code.

use std::sync::Arc;

use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use lockstep_replica_ingress::Ingress;
use lockstep_replica_ingress::replica::Stage;
use lockstep_replica_net::listen::{self, PermitPool};
use tokio::net::TcpListener;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::EtcdFrontEnd;

/// The concurrent calls on a connection. Its caller needs only one.
const CALLS_MAX: u32 = 8;

/// Starts a task that serves these routes until the replica stops.
pub fn start(ingress: &Ingress, routes: Routes, listener: TcpListener) {
    let permits = PermitPool::new(ingress.limits.metrics_connections, ingress.metrics.refused_connections.clone());
    let stopped = ingress.reached(Stage::Stopped);
    tokio::spawn(async move {
        let server = Server::builder().accept_http1(true).max_concurrent_streams(CALLS_MAX).add_routes(routes);
        if let Err(error) = server.serve_with_incoming_shutdown(listen::connections(listener, permits), stopped).await {
            tracing::error!(%error, "metrics server failed");
        }
    });
}

/// Returns the HTTP routes of the metrics port.
pub fn routes(etcd: Arc<dyn EtcdFrontEnd>) -> Routes {
    let options = || async { [(header::ALLOW, "GET, HEAD, OPTIONS")] };
    let page = move || {
        let etcd = Arc::clone(&etcd);
        async move { ([(header::CONTENT_TYPE, lockstep_telemetry::MEDIA_TYPE)], etcd.scrape().await) }
    };
    axum::Router::new()
        .route("/metrics", axum::routing::get(page).options(options))
        .route("/", axum::routing::get(|| async { "Lockstep replica; metrics are at /metrics\n" }).options(options))
        .fallback(|| async { (StatusCode::NOT_FOUND, "not found; metrics are at /metrics\n").into_response() })
        .into()
}
