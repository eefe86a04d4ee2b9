//! The Lockstep operator, which runs the service that each `ReplicatedService` resource describes.
//!
//! The operator bootstraps a service, rolls out new pod templates, scales it and replaces lost replicas. It takes no
//! part in consensus, so a service keeps working while the operator is down.
//!
//! Start reading at [`runtime::reconcile`]. Imports point only down this table, and its last four rows do no I/O.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`runtime`] | watches the cluster and runs the reconciles |
//! | [`observe`], [`apply`] | read the state of a service; carry out an action |
//! | [`state`] | what the process remembers about a service |
//! | [`features`] | TLS, the NetworkPolicy, the web port, trials, the quota, code, delivery, backups, restores and zones |
//! | [`cluster`] | calls to the API server and to replicas |
//! | [`conditions`] | computes the status |
//! | [`decide`] | chooses the next action |
//! | [`build`] | builds the desired objects |
//! | [`model`] | the validated spec and the observation |

mod apply;
mod build;
mod cluster;
mod conditions;
mod decide;
mod features;
mod model;
mod observe;
mod runtime;
mod state;

use std::io::IsTerminal;
use std::process::ExitCode;

use clap::Parser;
use kube::runtime::events::{Recorder, Reporter};
use kube::{Client, Config};
use lockstep_telemetry::Readiness;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tracing_subscriber::EnvFilter;

use crate::cluster::context::Context;
use crate::cluster::metrics::Metrics;
use crate::cluster::rollout_limit::RolloutLimiter;
use crate::cluster::{client, events};
use crate::features::code;
use crate::model::object;
use crate::model::validate::Defaults;
use crate::runtime::args::{Args, LogFormat};
use crate::runtime::controller;
use crate::runtime::lease::LeaderElector;
use crate::runtime::readiness::ReadinessCheck;

/// The maximum number of open connections to the port for metrics and probes.
const METRICS_CONNECTIONS_MAX: usize = 256;

/// Parsed objects consist of many small allocations. With the C library's allocator, they take a quarter of a
/// reconcile.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

// The operator mostly waits for I/O, and each additional thread would hold memory of its own.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    // The operator runs its own executable with this argument to pull code from a registry.
    if std::env::args_os().nth(1).is_some_and(|argument| argument == code::puller::ARGUMENT) {
        return code::puller::serve().await.unwrap_or_else(|error| {
            eprintln!("lockstep-operator: pull failed: {error}");
            ExitCode::FAILURE
        });
    }

    let args = Args::parse();
    let filter = match EnvFilter::try_new(&args.log_level) {
        Ok(filter) => filter,
        Err(error) => {
            eprintln!("lockstep-operator: invalid --log-level {:?}: {error}", args.log_level);
            return ExitCode::from(2);
        }
    };
    let log = tracing_subscriber::fmt()
        .with_target(false)
        .with_ansi(std::io::stderr().is_terminal())
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    match args.log_format {
        LogFormat::Text => log.init(),
        LogFormat::Json => log.json().flatten_event(true).with_current_span(false).with_span_list(false).init(),
    }

    match run(args).await {
        Ok(code) => code,
        Err(error) => {
            tracing::error!(%error, "operator failed");
            ExitCode::FAILURE
        }
    }
}

/// Runs the controller until a stop signal arrives or the lease is lost.
async fn run(args: Args) -> Result<ExitCode, String> {
    let server = lockstep_telemetry::Server::bind(args.listen, METRICS_CONNECTIONS_MAX)
        .map_err(|error| format!("failed to listen on {}: {error}; choose another --listen", args.listen))?;
    let stopping = stop_signal().map_err(|error| format!("failed to install signal handlers: {error}"))?;

    let mut config = Config::infer()
        .await
        .map_err(|error| format!("failed to find a cluster: {error}; run inside one, or set KUBECONFIG"))?;
    let client_of = |config: Config| {
        Client::try_from(config)
            .map(|plain| client::with_timeout(plain, client::REQUEST_TIMEOUT))
            .map_err(|error| format!("failed to create a Kubernetes client: {error}"))
    };
    let client = client_of(config.clone())?;
    // This is for the second client, `Context::no_retry`.
    config.default_retry = false;

    let metrics = Metrics::default();
    let lease_namespace = args.lease_namespace.as_deref().or(args.namespace.as_deref());
    let lease_namespace = lease_namespace.unwrap_or(client.default_namespace()).to_owned();
    let lease = (!args.no_leader_election).then(|| (lease_namespace.clone(), args.lease_name.clone()));
    let readiness = Readiness::default();
    readiness.set(Some("the operator is starting"));
    let readiness_check = ReadinessCheck { client: client.clone(), namespace: args.namespace.clone(), lease };
    tokio::spawn(readiness_check.watch(readiness.clone()));
    tokio::spawn(server.with_readiness(readiness).serve(metrics.registry()));

    let identity = args.identity.clone().unwrap_or_else(|| format!("lockstep-operator-{:08x}", rand::random::<u32>()));
    let reporter = Reporter { controller: object::MANAGER.to_owned(), instance: Some(identity.clone()) };
    let context = Context {
        recorder: Recorder::new(client.clone(), reporter),
        defaults: Defaults { image: args.image.clone(), assigned_ids: args.assigned_ids },
        allowed_registries: args.allowed_registries.clone(),
        poll: args.poll,
        metrics: metrics.clone(),
        no_retry: client_of(config)?,
        rollouts: RolloutLimiter::new(usize::from(args.concurrent_rolls)).into(),
        event_lists: events::EventLists::default(),
        nodes: Default::default(),
        fetch_slots: Default::default(),
        backups: Default::default(),
        client: client.clone(),
    };
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"), %identity, image = %args.image,
        namespace = args.namespace.as_deref().unwrap_or("all"), "starting"
    );

    tokio::select! {
        () = stopped(stopping.clone()) => return Ok(ExitCode::SUCCESS),
        () = controller::wait_for_crd(&client, args.namespace.as_deref()) => {}
    }
    let work = controller::run(context, args.namespace.as_deref(), args.concurrency, stopped(stopping.clone()));
    if args.no_leader_election {
        metrics.set_leader(true);
        work.await;
        return Ok(ExitCode::SUCCESS);
    }

    let lease = LeaderElector::new(client.clone(), &lease_namespace, &args.lease_name, &identity);
    tokio::select! {
        () = stopped(stopping.clone()) => return Ok(ExitCode::SUCCESS),
        () = lease.acquire() => tracing::info!(namespace = %lease_namespace, name = %args.lease_name, "holding the lease"),
    }
    metrics.set_leader(true);
    tokio::select! {
        () = work => {
            lease.release().await;
            tracing::info!("stopped");
            Ok(ExitCode::SUCCESS)
        }
        // Abandon running reconciles, because another operator may already have taken over.
        () = lease.hold() => Err("lost the lease; stopping immediately".to_owned()),
    }
}

/// Returns a channel that becomes true after SIGTERM or SIGINT.
fn stop_signal() -> std::io::Result<watch::Receiver<bool>> {
    let (sender, receiver) = watch::channel(false);
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("received a stop signal");
        // Sending fails only if there is no receiver left to stop.
        let _ = sender.send(true);
        sender.closed().await;
    });
    Ok(receiver)
}

async fn stopped(mut stopping: watch::Receiver<bool>) {
    // An error means that the sender is gone, which happens only after the signal.
    let _ = stopping.wait_for(|stop| *stop).await;
}
