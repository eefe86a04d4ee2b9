//! The steps from the start of the process to its exit, between which the caller starts the front ends.
//!
//! The futures are boxed so that this crate compiles them. An async function is compiled in the crate that awaits it,
//! which would then build the engine again after each change to a front end.

mod data_dir;
mod peer_port;
mod shutdown;

use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use lockstep_replica_ingress::Ingress;
use lockstep_replica_ingress::queue::ClientQueue;
use lockstep_replica_net::client_limits::{ClientLimits, raise_file_limit};
use lockstep_replica_net::threads::blocking;
use lockstep_replica_net::transport::{Tls, TlsStartError};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::args::Args;
use crate::error::{RunError, system};
use crate::metrics::Metrics;
use crate::process::{ExitReasons, Process};
use crate::{core, disk_probe, host, key};

/// A replica process without its front ends.
pub struct Runtime {
    process: Arc<Process>,
    exit_reasons: ExitReasons,
    peer_server: JoinHandle<()>,
}

/// Everything that the front ends get of a replica.
pub struct ClientSide {
    /// The way to the engine.
    pub ingress: Arc<Ingress>,
    /// The certificates, if the replica has any.
    pub tls: Option<Arc<Tls>>,
    /// The client port.
    pub clients: TcpListener,
    /// The web port, if the replica has one.
    pub web: Option<TcpListener>,
    /// The metrics port.
    pub metrics: TcpListener,
}

impl Runtime {
    /// Binds the ports, opens the data directory and serves the peer port. The options must pass [`Args::check`].
    #[inline(never)]
    pub fn open(args: Args) -> BoxFuture<'static, Result<(Runtime, ClientSide), RunError>> {
        Box::pin(open(args))
    }

    /// Opens the log, and runs the replica until `signal` completes or the replica cannot continue.
    #[inline(never)]
    pub fn run_until<'a>(&'a mut self, signal: BoxFuture<'a, ()>) -> BoxFuture<'a, Result<(), RunError>> {
        Box::pin(run(&self.process, &mut self.exit_reasons, signal))
    }

    /// Transfers leadership, waits for the task that serves the `clients`, and stops the threads.
    #[inline(never)]
    pub fn shut_down(self, clients: JoinHandle<()>, second_signal: BoxFuture<'_, ()>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Runtime { process, exit_reasons: _exit_reasons, peer_server } = self;
            shutdown::begin(&process, second_signal).await;
            shutdown::close(&process, clients, peer_server).await;
        })
    }
}

async fn open(args: Args) -> Result<(Runtime, ClientSide), RunError> {
    let client_limits =
        ClientLimits::divide(&args.limit_options(), lockstep_wasm::planned_memory(), raise_file_limit());
    let token = args.admin_token()?;
    let metrics = Arc::new(Metrics::new());
    let tls = start_tls(&args, &metrics)?;

    let clients = bind("clients", args.client_listen, "--client-listen").await?;
    let web = match args.web_listen {
        Some(address) => Some(bind("users", address, "--web-listen").await?),
        None => None,
    };
    let core_runtime = core::runtime().map_err(system("start a thread"))?;
    // A socket is tied to the runtime that opened it, so the core thread must open the peer port.
    let peers = core_runtime.spawn(bind("peers", args.peer_listen, "--peer-listen"));
    let peers = peers.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
    let metrics_listener = bind("metrics", args.metrics_listen, "--metrics-listen").await?;

    let dir = args.data_dir.clone();
    let fault_model = args.fault_model;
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
    let (process, exit_reasons) =
        Process::new(args, bound, (disk, key, startup_identity), metrics, tls, core_runtime, inlet);
    let ingress = Arc::new(host::ingress(&process, queue, token, client_limits));
    let client_side = ClientSide { ingress, tls: process.tls.clone(), clients, web, metrics: metrics_listener };
    let peer_server = peer_port::start(&process, peers, client_limits.peer_connections);
    Ok((Runtime { process, exit_reasons, peer_server }, client_side))
}

async fn run(
    process: &Arc<Process>,
    exit_reasons: &mut ExitReasons,
    signal: BoxFuture<'_, ()>,
) -> Result<(), RunError> {
    if process.key.get().is_some() {
        tokio::spawn(key::destroy_when_removed(Arc::clone(process), Arc::clone(&process.disk)));
    }
    tokio::spawn(Arc::clone(process).resume());

    tokio::select! {
        () = signal => Ok(()),
        error = exit_reasons.failures.recv() => Err(error.expect("the process holds a sender")),
        reason = exit_reasons.retirements.recv() => {
            Err(process.record_retirement(reason.expect("the process holds a sender")).await)
        }
        never = disk_probe::run(process) => match never {},
        () = data_dir::until_lost(&process.disk) => {
            let error = RunError::DataDirLost { path: process.args.data_dir.clone() };
            tracing::error!(%error, "lost the data directory; exiting");
            Err(error)
        }
    }
}

/// Binds a port. `purpose` and `option` appear in the error message.
async fn bind(purpose: &'static str, address: SocketAddr, option: &'static str) -> Result<TcpListener, RunError> {
    let listener = lockstep_telemetry::listen(address).and_then(TcpListener::from_std);
    listener.map_err(|source| RunError::Listen { purpose, address, option, source })
}

/// Loads the certificates and starts to watch their files. Returns `None` without `--tls-dir`.
fn start_tls(args: &Args, metrics: &Metrics) -> Result<Option<Arc<Tls>>, RunError> {
    let Some(directory) = &args.tls_dir else { return Ok(None) };
    // Another site's admin could give an empty replica a false genesis, or keep a leader from leading.
    let has_own_admins = args.is_byzantine() && !args.site_addresses.is_empty();
    match Tls::start(directory, |port| args.requires_tls(port), has_own_admins, &metrics.tls) {
        Ok(tls) => Ok(Some(tls)),
        Err(TlsStartError::Certificates(reason)) => Err(RunError::Option { option: "--tls-dir", reason }),
        Err(TlsStartError::Thread(source)) => Err(system("start a thread")(source)),
    }
}
