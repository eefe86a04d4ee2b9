//! Connects the layers, and runs the process until it must exit.
//!
//! Startup validates the options, binds the ports, opens the data directory and loads the identity. It then starts the
//! servers, and only after that opens the log, so that probes and status calls work while a long log is loading. A
//! replica without a genesis stays live but not ready until an admin call provides one.
//!
//! On SIGTERM or SIGINT the process goes through the stages in order: it transfers leadership, drains its clients
//! and stops.

mod data_dir;
mod servers;
mod shutdown;
mod signals;

use std::sync::Arc;

use crate::args::Args;
use crate::error::{RunError, system};
use crate::ingress::Ingress;
use crate::ingress::token::AdminToken;
use crate::metrics::Metrics;
use crate::net::client_limits::{ClientLimits, raise_file_limit};
use crate::net::listen;
use crate::net::transport::Tls;
use crate::runtime::core::{self, ClientQueue};
use crate::runtime::process::Process;
use crate::runtime::{disk_probe, key};
use crate::startup::servers::Servers;
use crate::startup::signals::{Signals, exit_with_parent};
use crate::threads::blocking;

/// Starts the replica and runs it until a signal or a fatal error.
pub(crate) async fn run(args: Args) -> Result<(), RunError> {
    args.check()?;
    exit_with_parent(&args)?;
    let mut signals = Signals::new()?;
    let client_limits = ClientLimits::divide(&args, lockstep_wasm::memory_limit(), raise_file_limit());
    let token = AdminToken::of(&args)?;
    let metrics = Arc::new(Metrics::new());
    let tls = Tls::start(&args, &metrics.tls)?;
    let clients = listen::bind("clients", args.client_listen, "--client-listen").await?;
    let core_runtime = core::runtime().map_err(system("start a thread"))?;
    // A socket is tied to the runtime that opened it, so the core thread must open the peer port.
    let peers = core_runtime.spawn(listen::bind("peers", args.peer_listen, "--peer-listen"));
    let peers = peers.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
    let metrics_listener = listen::bind("metrics", args.metrics_listen, "--metrics-listen").await?;

    let (dir, fault_model) = (args.data_dir.clone(), args.fault_model);
    let (disk, key, startup_identity) = blocking(move || key::open(&dir, fault_model)).await?;

    let bound = clients.local_addr().map_err(system("read the address of the client port"))?;
    tracing::info!(
        replica = %startup_identity.replica,
        boot = startup_identity.boot,
        client_address = %bound,
        max_connections = client_limits.client_connections,
        data_dir = %args.data_dir.display(),
        "starting replica"
    );
    let (queue, inlet) = ClientQueue::new(&client_limits);
    let (process, mut endings) =
        Process::new(args, bound, (disk, key, startup_identity), metrics, tls, core_runtime, inlet);
    let ingress = Arc::new(Ingress::new(Arc::clone(&process), queue, token, client_limits));
    let servers = Servers::start(&ingress, clients, peers, metrics_listener);
    if process.key.get().is_some() {
        tokio::spawn(key::destroy_when_removed(Arc::clone(&process), Arc::clone(&process.disk)));
    }
    tokio::spawn(Arc::clone(&process).resume());

    tokio::select! {
        () = signals.next() => {
            shutdown::begin(&process, &mut signals).await;
            servers.close(&process).await;
            Ok(())
        }
        error = endings.failures.recv() => Err(error.expect("the process holds a sender")),
        reason = endings.retirements.recv() => {
            Err(process.record_retirement(reason.expect("the process holds a sender")).await)
        }
        never = disk_probe::run(&process) => match never {},
        () = data_dir::until_lost(&process.disk) => {
            let error = RunError::DataDirLost { path: process.args.data_dir.clone() };
            tracing::error!(%error, "lost the data directory; exiting");
            Err(error)
        }
    }
}
