//! Connects the layers, and runs the process until it must exit.
//!
//! Startup validates the options, binds the ports, opens the data directory and loads the identity. It then starts the
//! servers, and only after that opens the log, so that probes and status calls work while a long log is loading. A
//! replica without a genesis stays live but not ready until an admin call provides one.
//!
//! On SIGTERM or SIGINT the process goes through the stages in order: it transfers leadership, drains its clients
//! and stops.

use std::sync::Arc;

use lockstep_replica_http::{FrontEnds, Web};
use lockstep_replica_ingress::backend::Backend;
use lockstep_replica_port::{Audience, Router, scrape};
use lockstep_replica_runtime::args::Args;
use lockstep_replica_runtime::{ClientSide, RunError, Runtime};
use tokio::task::JoinHandle;

use crate::signals::{Signals, exit_with_parent};

/// Starts the replica and runs it until a signal or a fatal error.
pub(crate) async fn run(args: Args) -> Result<(), RunError> {
    let args = args.at_site();
    args.check()?;
    exit_with_parent(&args)?;
    let mut signals = Signals::new()?;
    let web =
        Web::load(args.web_config.clone()).map_err(|reason| RunError::Option { option: "--web-config", reason })?;
    let (mut runtime, client_side) = Runtime::open(args).await?;
    let clients = start_front_ends(client_side, web);
    runtime.run_until(Box::pin(signals.next())).await?;
    runtime.shut_down(clients, Box::pin(signals.next())).await;
    Ok(())
}

/// Serves the ports, and returns a task that ends when clients and visitors have left.
fn start_front_ends(
    ClientSide { ingress, tls, clients, web, metrics }: ClientSide,
    settings: Arc<Web>,
) -> JoinHandle<()> {
    let etcd = lockstep_replica_etcd::front_end(&ingress);
    // The kubelet cannot present a client certificate, so its probes come to the metrics port.
    let routes = lockstep_replica_grpc::with_health(scrape::routes(Arc::clone(&etcd)), &ingress);
    scrape::start(&ingress, routes, metrics);
    let backend = Backend::Replica(Arc::clone(&ingress));
    let FrontEnds { for_clients, for_web } = FrontEnds::new(backend.clone(), settings);
    let start = |audience, http, listener| {
        let (grpc, etcd) = (lockstep_replica_grpc::front_end(&ingress), Some(Arc::clone(&etcd)));
        let router =
            Router { audience, backend: backend.clone(), capacity: Arc::clone(&ingress.capacity), grpc, http, etcd };
        lockstep_replica_port::start(router, tls.clone(), listener)
    };
    let clients = start(Audience::Clients, for_clients, clients);
    let Some(web) = web.map(|listener| start(Audience::Web, for_web, listener)) else { return clients };
    tokio::spawn(async move { drop(tokio::join!(clients, web)) })
}
