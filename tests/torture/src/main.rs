//! Real replicas on this machine under load and faults, and a verdict on everything that their clients saw.
//!
//! | module | what it does |
//! |---|---|
//! | [`plan`] | draws the faults of a group from a seed |
//! | [`campaign`] | inflicts them, one after the other, and judges each round |
//! | [`group`] | three replicas as processes |
//! | [`disk`] | a disk for each |
//! | [`network`] | the proxy between them |
//! | [`switch`] | a network namespace for each |
//! | [`command`] | programs that set both up |
//! | [`clients`] | the load, and what it saw |
//! | [`history`] | that, as a file |
//! | [`count`] | lost and duplicated writes |
//! | [`linearizable`] | is there an order that explains it all? |
//! | [`tally`] | the figures |

mod campaign;
mod clients;
mod command;
mod count;
mod disk;
mod group;
mod history;
mod linearizable;
mod network;
mod plan;
mod switch;
mod tally;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use lockstep_bench::{BenchError, process};
use lockstep_tally::machine::describe;
use lockstep_tally::{Ledger, Origin};

use crate::campaign::Campaign;
use crate::tally::Tally;

/// Groups that have addresses.
const GROUPS_MAX: i64 = 30;

/// Starts replicas, harms them under load, and judges what their clients saw. `make torture` builds all and runs this.
#[derive(Parser)]
#[command(name = "lockstep-torture", version)]
struct Cli {
    /// Judge these histories again, and do nothing else
    #[arg(long, value_name = "FILE", num_args = 1.., exclusive = true)]
    check: Vec<PathBuf>,

    /// The release build of lockstep-replica
    #[arg(long, value_name = "FILE", default_value = "target/release/lockstep-replica")]
    replica: PathBuf,

    /// Folder for the replicas' data; removed at the end unless something is wrong
    #[arg(long, value_name = "DIR", default_value = "target/torture")]
    dir: PathBuf,

    /// What the faults are drawn from; random unless given
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,

    /// Groups of three replicas at the same time
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=GROUPS_MAX))]
    groups: u8,

    /// How long no further fault comes after
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    seconds: u64,

    /// Harm disks, cut power and pull cables as well: needs root, in mount and network namespaces of its own
    #[arg(long)]
    own_namespaces: bool,

    /// Program that judges the same histories with Porcupine
    #[arg(long, value_name = "FILE")]
    porcupine: Option<PathBuf>,

    /// Add this run to docs/tallies and docs/reliability.md
    #[arg(long)]
    report: bool,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let ended = if cli.check.is_empty() { run(&cli) } else { check(&cli.check) };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("lockstep-torture: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Judges histories that were kept.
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
    let (tally, ended) = all_groups(cli, seed, folder.path(), &interrupted);
    let took = began.elapsed();
    print!("{}", tally.text());
    if ended == Err(BenchError::Interrupted) {
        return ended;
    }
    // Also what was seen before something went wrong.
    let ended = ended.and(cross_check(cli, folder.path())).and(tally.check());
    // What went wrong counts as well.
    let failure = ended.as_ref().err().map(|error| error.to_string().replace(&*folder.path().to_string_lossy(), "."));
    let noted = origin.map_or(Ok(()), |origin| Ledger::TORTURE.append(&tally.row(origin, seed, took, failure)));
    let ended = ended.and(noted.map_err(BenchError::Failed));
    if let Err(error) = ended {
        let kept = folder.keep();
        return Err(BenchError::Failed(format!(
            "{error}\nlogs, faults and histories: {}\nthe same faults again: make torture SEED={seed} GROUPS={}",
            kept.display(),
            cli.groups
        )));
    }
    Ok(())
}

/// Runs all groups, each on a thread of its own, until time is up or one of them finds something.
fn all_groups(cli: &Cli, seed: u64, folder: &Path, interrupted: &AtomicBool) -> (Tally, Result<(), BenchError>) {
    let (until, found) = (Instant::now() + Duration::from_secs(cli.seconds), AtomicBool::new(false));
    let one = |group: u8| {
        let campaign = Campaign {
            replica: cli.replica.clone(),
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
        let is_over = || Instant::now() >= until || found.load(Ordering::Relaxed);
        let ended = runtime.block_on(async {
            tokio::select! {
                ended = campaign.run(is_over, &mut tally) => ended,
                () = raised(interrupted) => Err(BenchError::Interrupted),
            }
        });
        let ended = ended.map_err(|error| match error {
            BenchError::Interrupted => error,
            BenchError::Failed(why) => BenchError::Failed(format!("group {}: {why}", group + 1)),
        });
        found.fetch_or(ended.is_err(), Ordering::Relaxed);
        (tally, ended)
    };
    std::thread::scope(|scope| {
        let one = &one;
        let groups: Vec<_> = (0..cli.groups).map(|group| scope.spawn(move || one(group))).collect();
        let mut all = (Tally::default(), Ok(()));
        for group in groups {
            let (tally, ended) = group
                .join()
                .unwrap_or_else(|_| (Tally::default(), Err(BenchError::Failed("a group panicked".to_owned()))));
            all.0.add(tally);
            // What one group found is kept though another one was interrupted.
            if ended.is_err() && !matches!(all.1, Err(BenchError::Failed(_))) {
                all.1 = ended;
            }
        }
        all
    })
}

/// Waits for a signal.
async fn raised(interrupted: &AtomicBool) {
    while !interrupted.load(Ordering::Relaxed) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Has all histories judged by a checker that others wrote.
fn cross_check(cli: &Cli, folder: &Path) -> Result<(), BenchError> {
    let Some(porcupine) = &cli.porcupine else { return Ok(()) };
    let status = Command::new(porcupine).arg(folder).status();
    let status = status.map_err(|error| BenchError::Failed(format!("failed to run Porcupine: {error}")))?;
    if status.success() { Ok(()) } else { Err(BenchError::Failed(format!("Porcupine ended with {status}"))) }
}

fn origin(cli: &Cli, folder: &Path) -> Result<Origin, BenchError> {
    let disks = if cli.own_namespaces { "disks in memory" } else { "no disk harmed" };
    Ledger::TORTURE.origin(format!("{}, {disks}, {} groups", describe(folder), cli.groups)).map_err(BenchError::Failed)
}
