//! `lockstep bench`: measures the throughput and latency of a service from the client's side.
//!
//! [`keys`] writes and deletes the benchmark's keys, [`worker`] sends the requests, and [`stats`] records the results.
//! The command does not check correctness; `lockstep load` does.

mod keys;
mod stats;
mod worker;

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use lockstep_client::Client;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::CliError;
use crate::commands::load::Progress;
use crate::connect::kind::{Access, require_key_value};
use crate::connect::options::ServiceOptions;
use crate::output::progress::ProgressBar;
use crate::output::{OutputOptions, has_colours};
use crate::values::duration;
use keys::{BatchError, Keys};
use stats::Stats;

/// Arguments of `bench`.
#[derive(Debug, Args)]
pub struct BenchArgs {
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
    #[command(flatten)]
    output: OutputOptions,
    #[command(flatten)]
    workload: Workload,
    /// Write all keys before the run even if there are no reads, so that every measured write is an overwrite.
    #[arg(long)]
    fill: bool,
    /// Keep the keys after the run. They are stored under bench/RUN-ID/.
    #[arg(long)]
    keep: bool,
    /// Format of the progress line that is printed to standard error every second of the measurement.
    #[arg(long, value_enum, default_value_t)]
    progress: Progress,
}

/// The shape of the load that a benchmark generates.
#[derive(Clone, Debug, Args)]
pub struct Workload {
    /// Number of clients. Each has its own session and connections.
    #[arg(long, default_value_t = 4, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    clients: u32,
    /// Number of concurrent requests per client.
    #[arg(long, default_value_t = 16, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    in_flight: u32,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 100, value_name = "BYTES")]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    value_size: u32,
    /// Number of keys, up to 100000000. Each request picks one at random.
    #[arg(long, default_value_t = 1_000, value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    keys: u32,
    /// Percentage of requests that are reads.
    #[arg(long, default_value_t = 50, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(0..=100))]
    read_share: u32,
    /// How long to measure, such as 10s or 2m.
    #[arg(long, default_value = "10s", value_parser = duration, value_name = "DURATION")]
    duration: Duration,
    /// Requests per second across all clients. Latency is measured from each request's scheduled time, even if the
    /// service falls behind. By default, a client sends its next request as soon as one completes.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1_000_000_000))]
    rate: Option<u32>,
}

/// How long to wait for outstanding responses after an interrupt.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the benchmark until the duration elapses or a signal arrives, then prints the result.
///
/// # Errors
/// Fails if the service is unreachable or no request succeeded. An interrupted run prints its result and then fails.
pub async fn run(args: BenchArgs) -> Result<(), CliError> {
    require_key_value(&args.service, "bench", Access::Write).await?;
    let clients = (0..args.workload.clients).map(|_| args.service.client()).collect::<Result<Vec<_>, _>>()?;
    let keys = Keys::new(args.workload.keys);

    let stopped = watch_signals()?;
    let mut stop = stopped.clone();
    let measured = tokio::select! {
        prepared = prepare(&clients, &args, &keys) => match prepared {
            Ok(()) => Ok(Some(measure(&clients, &args, &keys, stopped.clone()).await)),
            Err(error) => Err(error),
        },
        _ = stop.wait_for(Option::is_some) => Ok(None),
    };

    if !args.keep && measured.is_ok() {
        keys.delete(&clients[0], args.workload.keys, args.progress).await;
    }
    let mut closing: JoinSet<()> =
        clients.into_iter().map(|client| client.with_timeout(Duration::from_secs(1)).close()).collect();
    while closing.join_next().await.is_some() {}

    let interrupted = *stopped.borrow();
    let measured = measured?;
    let Some(stats) = measured else {
        let message = "interrupted before anything was measured".to_owned();
        return Err(CliError::Interrupted { code: interrupted.unwrap_or(130), message });
    };
    let report = stats.report(&args.workload, interrupted.is_some());
    args.output.output.print(report.text(has_colours()).as_bytes(), &report)?;
    match interrupted {
        Some(code) => {
            let message = format!("interrupted after {:.1} s; the results cover only that time", report.seconds());
            Err(CliError::Interrupted { code, message })
        }
        None => report.check(),
    }
}

/// Returns a channel that receives the exit code of the first SIGINT or SIGTERM. A second signal exits immediately.
fn watch_signals() -> Result<watch::Receiver<Option<u8>>, CliError> {
    let (stop, stopped) = watch::channel(None);
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::spawn(async move {
        let first: u8 = tokio::select! {
            _ = terminate.recv() => 143,
            _ = interrupt.recv() => 130,
        };
        let _ = stop.send(Some(first));

        let second: u8 = tokio::select! {
            _ = terminate.recv() => 143,
            _ = interrupt.recv() => 130,
        };
        std::process::exit(second.into());
    });
    Ok(stopped)
}

/// Opens the connections and sessions, and writes the keys if the run needs them. This work is not measured.
async fn prepare(clients: &[Client], args: &BenchArgs, keys: &Keys) -> Result<(), CliError> {
    let mut connecting: JoinSet<_> = clients.iter().cloned().map(|client| keys.clone().touch(client)).collect();
    while let Some(connected) = connecting.join_next().await {
        connected.map_err(CliError::failed)??;
    }

    if args.workload.read_share == 0 && !args.fill {
        return Ok(());
    }
    let written = keys.write(&clients[0], &args.workload, args.progress).await;
    let Err(BatchError { error, keys_to_clean_up }) = written else {
        return Ok(());
    };
    match keys_to_clean_up {
        // The keys may have filled the quota, which blocks the service's other writers too.
        Some(count) if !args.keep => keys.delete(&clients[0], count, args.progress).await,
        // If the service does not respond, a cleanup would only time out too.
        _ => eprintln!("lockstep: some keys may remain; {}", keys.cleanup_advice()),
    }
    Err(error)
}

/// Runs the workers until the duration elapses or a signal arrives, and then waits for their outstanding requests.
async fn measure(
    clients: &[Client],
    args: &BenchArgs,
    keys: &Keys,
    mut stopped: watch::Receiver<Option<u8>>,
) -> Arc<Stats> {
    let stats = Arc::new(Stats::new());
    let (halt, halted) = watch::channel(false);
    let mut workers = worker::start(clients, &args.workload, keys, &stats, halted);
    let bar = args.progress.bar("seconds", Some(args.workload.duration.as_secs()));
    let reporter = tokio::spawn(print_progress(Arc::clone(&stats), args.progress, bar.clone()));
    let interrupted = tokio::select! {
        () = tokio::time::sleep(args.workload.duration) => false,
        _ = stopped.wait_for(Option::is_some) => true,
    };

    // The workers send no new requests, and exit when their outstanding ones complete.
    let _ = halt.send(true);
    stats.end();
    let drain_timeout = if interrupted { DRAIN_TIMEOUT } else { args.service.timeout + DRAIN_TIMEOUT };
    let all = async { while workers.join_next().await.is_some() {} };
    tokio::select! {
        _ = tokio::time::timeout(drain_timeout, all) => {}
        _ = stopped.wait_for(Option::is_some), if !interrupted => {}
    }
    reporter.abort();
    bar.finish_and_clear();
    stats
}

async fn print_progress(stats: Arc<Stats>, progress: Progress, bar: ProgressBar) {
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    // The first tick is immediate, and there is nothing to report yet.
    ticks.tick().await;
    loop {
        ticks.tick().await;
        let line = match progress {
            Progress::None => return,
            Progress::Text => stats.progress().text(),
            Progress::Json => match serde_json::to_string(&stats.progress()) {
                Ok(line) => line,
                Err(_) => return,
            },
        };
        bar.inc(1);
        // A closed standard error does not stop the benchmark.
        let _ = bar.suspend(|| writeln!(std::io::stderr(), "{line}"));
    }
}
