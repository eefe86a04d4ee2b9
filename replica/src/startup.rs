//! Connects the layers, and runs the process until it must exit.
//!
//! Startup validates the options, binds the ports, opens the data directory and loads the identity. It then starts the
//! servers, and only after that opens the log, so that probes and status calls work while a long log is loading. A
//! replica without a genesis stays live but not ready until an admin call provides one.
//!
//! On SIGTERM or SIGINT the process goes through the stages in order: it transfers leadership, drains its clients
//! and stops.

use std::sync::Arc;

use lockstep_replica_ingress::backend::Backend;
use lockstep_replica_port::{Router, scrape};
use lockstep_replica_runtime::args::Args;
use lockstep_replica_runtime::{ClientSide, RunError, Runtime};
use tokio::task::JoinHandle;

use crate::signals::{Signals, exit_with_parent};

/// Starts the replica and runs it until a signal or a fatal error.
pub(crate) async fn run(args: Args) -> Result<(), RunError> {
    args.check()?;
    exit_with_parent(&args)?;
    let mut signals = Signals::new()?;
    let (mut runtime, client_side) = Runtime::open(args).await?;
    let clients = start_front_ends(client_side);
    runtime.run_until(Box::pin(signals.next())).await?;
    runtime.shut_down(clients, Box::pin(signals.next())).await;
    Ok(())
}

/// Serves the metrics port and the client port, and returns the task of the latter.
fn start_front_ends(ClientSide { ingress, tls, clients, metrics }: ClientSide) -> JoinHandle<()> {
    let etcd = lockstep_replica_etcd::front_end(&ingress);
    // The kubelet cannot present a client certificate, so its probes come to the metrics port.
    let routes = lockstep_replica_grpc::with_health(scrape::routes(Arc::clone(&etcd)), &ingress);
    scrape::start(&ingress, routes, metrics);
    let grpc = lockstep_replica_grpc::front_end(&ingress);
    let http = lockstep_replica_http::front_end(Backend::Replica(Arc::clone(&ingress)));
    lockstep_replica_port::start(Router { ingress, grpc, http, etcd }, tls, clients)
}
