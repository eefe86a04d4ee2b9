//! The torture test. It runs real replica processes on this machine, injects faults under load, and checks that the
//! clients' histories are linearizable and that no write is lost or duplicated.
//!
//! Each replica has its own network namespace and ext4 file system. The disks are files in memory, so syncs are fast.
//! In each service, six clients contend for four keys. All replicas must be ready again after each fault, and no
//! replica's state may ever go back. After every twenty faults, the writes are counted and the history is checked.
//! Porcupine checks the same histories again, and both checkers must first reject histories that are known to be
//! illegal.
//!
//! A *kill cycle* is a SIGKILL or a power cut, followed by a restart.
//!
//! | Module | Subject |
//! |---|---|
//! | [`plan`] | draws a group's faults from a seed |
//! | [`campaign`] | injects the faults one at a time and checks each round |
//! | [`inject`] | what each fault does |
//! | [`service`] | the kinds of service |
//! | [`group`] | the processes of one service |
//! | [`admin`] | changes members and code with the CLI |
//! | [`disk`] | a file system for each replica |
//! | [`network`] | the proxies between replicas |
//! | [`switch`] | a network namespace for each replica |
//! | [`command`] | runs the system commands that set up disks and namespaces |
//! | [`clients`] | the workload |
//! | [`api`] | the workload's calls through the Rust library, HTTP and etcd's API |
//! | [`observers`] | watches, local reads and statuses |
//! | [`changes`] | checks the watched events |
//! | [`history`] | the recorded operations and their file format |
//! | [`count`] | counts lost and duplicated writes |
//! | [`linearizable`] | the linearizability checker |
//! | [`tally`] | the results of a run |

mod admin;
mod api;
mod campaign;
mod changes;
mod clients;
mod command;
mod corruption;
mod count;
mod disk;
mod group;
mod history;
mod inject;
mod linearizable;
mod network;
mod observers;
mod plan;
mod service;
mod switch;
mod tally;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use lockstep_bench::{BenchError, process};
// The dependency only selects features, and Cargo would report it as unused.
#[cfg(test)]
use lockstep_features as _;
use lockstep_tally::machine::describe;
use lockstep_tally::{Ledger, Origin};

use crate::campaign::Campaign;
use crate::group::Programs;
use crate::service::Service;
use crate::tally::Tally;

/// The number of groups for which there are addresses.
const GROUPS_MAX: i64 = 30;

/// Starts replicas, injects faults under load, and checks the client histories. `make torture` builds and runs this.
#[derive(Parser)]
#[command(name = "lockstep-torture", version)]
struct Cli {
    /// Only check these history files
    #[arg(long, value_name = "FILE", num_args = 1.., exclusive = true)]
    check: Vec<PathBuf>,

    #[command(flatten)]
    programs: Programs,

    /// Directory for the replicas' data; removed at the end unless the run fails
    #[arg(long, value_name = "DIR", default_value = "target/torture")]
    dir: PathBuf,

    /// Seed that selects the faults; random by default
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,

    /// Kinds of service, which the groups take in turn
    #[arg(long, value_name = "KIND", value_delimiter = ',', default_value = "key-value,etcd,wasm,byzantine")]
    services: Vec<Service>,

    /// Number of services to run in parallel
    #[arg(long, value_name = "COUNT", default_value_t = 4)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=GROUPS_MAX))]
    groups: u8,

    /// Time after which no further fault is injected
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    seconds: u64,

    /// Also inject disk faults, power cuts and pulled cables; needs root and private mount and network namespaces
    #[arg(long)]
    own_namespaces: bool,

    /// Program that checks the same histories with Porcupine
    #[arg(long, value_name = "FILE")]
    porcupine: Option<PathBuf>,

    /// Make this run the current result in tests/tally/torture.tsv and tests/tally/RESULTS.md
    #[arg(long)]
    report: bool,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let result = if cli.check.is_empty() { run(&cli) } else { check(&cli.check) };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("lockstep-torture: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Checks saved history files.
fn check(files: &[PathBuf]) -> Result<(), BenchError> {
    let mut flaws = 0;
    for file in files {
        let history = history::read(file)
            .map_err(|error| BenchError::Failed(format!("failed to read history {}: {error}", file.display())))?;
        for flaw in linearizable::check(&history) {
            println!("{}: {flaw:?}", file.display());
            flaws += 1;
        }
    }
    println!("{} histories, {flaws} flaws", files.len());
    if flaws == 0 { Ok(()) } else { Err(BenchError::Failed("not all histories are linearizable".to_owned())) }
}

fn run(cli: &Cli) -> Result<(), BenchError> {
    let failed = |error: std::io::Error| BenchError::Failed(format!("failed to use {}: {error}", cli.dir.display()));
    let seed = cli.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    fs::create_dir_all(&cli.dir).map_err(failed)?;
    let folder = tempfile::Builder::new().prefix(&format!("seed-{seed}-")).tempdir_in(&cli.dir).map_err(failed)?;
    let interrupted = process::watch_signals()?;
    if cli.own_namespaces {
        switch::start()?;
    }
    println!("seed {seed}, {} groups, {} s", cli.groups, cli.seconds);
    let origin = cli.report.then(|| origin(cli, folder.path())).transpose()?;
    let began = Instant::now();
    let (tally, result) = all_groups(cli, seed, folder.path(), &interrupted);
    let took = began.elapsed();
    print!("{}", tally.text());
    if result == Err(BenchError::Interrupted) {
        return result;
    }
    // Run the cross-check even after a failure, on the histories recorded until then.
    let result = result.and(cross_check(cli, folder.path())).and(tally.check());
    // Failed runs are recorded too.
    let failure = result.as_ref().err().map(|error| error.to_string().replace(&*folder.path().to_string_lossy(), "."));
    let recorded = origin.map_or(Ok(()), |origin| Ledger::TORTURE.record(&tally.row(origin, seed, took, failure)));
    let result = result.and(recorded.map_err(BenchError::Failed));
    if let Err(error) = result {
        let kept = folder.keep();
        return Err(BenchError::Failed(format!(
            "{error}\nlogs, faults and histories: {}\nto repeat the same faults, add SEED={seed} to the same `make torture`",
            kept.display()
        )));
    }
    Ok(())
}

/// Runs each group on its own thread until the time is up or one of them fails.
fn all_groups(cli: &Cli, seed: u64, folder: &Path, interrupted: &AtomicBool) -> (Tally, Result<(), BenchError>) {
    let (until, failed) = (Instant::now() + Duration::from_secs(cli.seconds), AtomicBool::new(false));
    let one = |group: u8| {
        let campaign = Campaign {
            programs: cli.programs.clone(),
            service: cli.services[usize::from(group) % cli.services.len()],
            folder: folder.join(format!("group-{}", group + 1)),
            group,
            seed,
            own_namespaces: cli.own_namespaces,
        };
        let mut tally = Tally::default();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = match runtime {
            Ok(runtime) => runtime,
            Err(error) => return (tally, Err(BenchError::Failed(format!("failed to start a runtime: {error}")))),
        };
        let is_over = || Instant::now() >= until || failed.load(Ordering::Relaxed);
        let result = runtime.block_on(async {
            tokio::select! {
                result = campaign.run(is_over, &mut tally) => result,
                () = wait_for_signal(interrupted) => Err(BenchError::Interrupted),
            }
        });
        let result = result.map_err(|error| match error {
            BenchError::Interrupted => error,
            BenchError::Failed(reason) => {
                BenchError::Failed(format!("group {} ({:?}): {reason}", group + 1, campaign.service))
            }
        });
        failed.fetch_or(result.is_err(), Ordering::Relaxed);
        (tally, result)
    };
    std::thread::scope(|scope| {
        let one = &one;
        let groups: Vec<_> = (0..cli.groups).map(|group| scope.spawn(move || one(group))).collect();
        let mut all = (Tally::default(), Ok(()));
        for group in groups {
            let (tally, result) = group
                .join()
                .unwrap_or_else(|_| (Tally::default(), Err(BenchError::Failed("a group panicked".to_owned()))));
            all.0.add(tally);
            // A failure takes precedence over an interruption of another group.
            if result.is_err() && !matches!(all.1, Err(BenchError::Failed(_))) {
                all.1 = result;
            }
        }
        all
    })
}

/// Waits until the process has received a termination signal.
async fn wait_for_signal(interrupted: &AtomicBool) {
    while !interrupted.load(Ordering::Relaxed) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Checks all histories with Porcupine, an independent checker.
fn cross_check(cli: &Cli, folder: &Path) -> Result<(), BenchError> {
    let Some(porcupine) = &cli.porcupine else { return Ok(()) };
    let status = Command::new(porcupine).arg(folder).status();
    let status = status.map_err(|error| BenchError::Failed(format!("failed to run Porcupine: {error}")))?;
    if status.success() { Ok(()) } else { Err(BenchError::Failed(format!("Porcupine ended with {status}"))) }
}

fn origin(cli: &Cli, folder: &Path) -> Result<Origin, BenchError> {
    let disks = if cli.own_namespaces { "disks in memory" } else { "no disk faults" };
    Ledger::TORTURE.origin(format!("{}, {disks}, {} groups", describe(folder), cli.groups)).map_err(BenchError::Failed)
}
