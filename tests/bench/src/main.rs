//! A benchmark of Lockstep against etcd. Each system runs three durable members on this machine and on the same disk,
//! and one low-overhead load generator drives both.
//!
//! | Module | Contents |
//! |---|---|
//! | [`rounds`] | The schedule: fresh starts, then interleaved rounds |
//! | [`rig`] | Filling a system, and sampling its cost under a load |
//! | [`generator`] | The load generator: a closed loop on one thread |
//! | [`unary`], [`stream`], [`watch`] | The requests in flight on one connection |
//! | [`http2`], [`framing`] | HTTP/2 with flow control, and gRPC messages |
//! | [`socket`] | The generator's socket, with or without TLS |
//! | [`messages`], [`api`], [`workload`] | Requests, responses, keys and values |
//! | [`systems`] | Starting and observing the two systems |
//! | [`floor`], [`grpc_floor`] | Lower bounds on latency on this machine |
//! | [`degraded`] | The time for which a slow replica delays the others |
//! | [`failover`] | The write outage after the leader is killed or frozen |
//! | [`machines`] | WebAssembly machines against the built-in one, and that against the released version |
//! | [`delivery`] | The latency and the rate of the delivery worker |
//! | [`etcd`] | The Etcd machine against etcd, with the same calls |
//! | [`scaling`], [`soak`], [`writers`] | Large states, and a long run with faults |
//! | [`operator`] | The report on the operator with many services |
//! | [`command`] | The subcommands |
//! | [`tls`] | Required TLS against plaintext |
//! | [`byzantine`] | The Byzantine model against CometBFT |
//! | [`backup`] | The cost of a backup under load, and the size of the next one |
//! | [`readback`] | Verifying written data through real clients |
//! | [`samples`], [`report`], [`chart`] | Medians, goals, tables and charts |

mod api;
mod backup;
mod byzantine;
mod chart;
mod command;
mod degraded;
mod delivery;
mod etcd;
mod failover;
mod floor;
mod framing;
mod generator;
#[cfg(test)]
mod generator_tests;
mod grpc_floor;
mod http2;
mod machines;
mod messages;
mod operator;
mod readback;
mod report;
mod rig;
mod rounds;
mod samples;
mod scaling;
mod soak;
mod socket;
mod stream;
mod systems;
mod tls;
mod unary;
mod watch;
mod workload;
mod writers;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use clap::Parser;
use lockstep_bench::{BenchError, bootstrap, machine, process};
use lockstep_tally::machine::{describe, first_output_line};

use crate::command::Command;
use crate::floor::Floor;
use crate::grpc_floor::GrpcFloor;
use crate::report::Part;
use crate::rig::Rig;
use crate::rounds::{Bench, Plan};
use crate::systems::System;
use crate::workload::KEYS;

/// Compare Lockstep with etcd on this machine. `make bench` builds both and runs this program.
#[derive(Parser)]
#[command(name = "lockstep-bench", version, subcommand_negates_reqs = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,

    /// The release build of lockstep-replica
    #[arg(long, value_name = "FILE", default_value = "target/release/lockstep-replica")]
    replica: PathBuf,

    /// The etcd binary
    #[arg(long, value_name = "FILE", required_unless_present_any = ["kills", "machines", "cometbft", "tls", "backup"])]
    etcd: Option<PathBuf>,

    /// Measure the Byzantine model instead, against the validator built from tests/bench/go/cometbft
    #[arg(long, value_name = "FILE", conflicts_with_all = ["etcd", "machines", "summary"])]
    cometbft: Option<PathBuf>,

    /// Measure failover instead: kill the leader this many times and time each outage [default with --cometbft: 100]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    kills: Option<u32>,

    /// After the kills, freeze the leader this many times and time each outage
    #[arg(long, value_name = "COUNT", default_value_t = 0, requires = "kills", conflicts_with = "cometbft")]
    freezes: u32,

    /// After those, degrade one replica in several ways and time the return of normal latency
    #[arg(long, requires = "kills", conflicts_with = "cometbft")]
    degraded: bool,

    /// Measure state machines instead; the directory holds the guests bench-LANGUAGE.wasm
    #[arg(long, value_name = "DIR", requires_all = ["released", "earlier"])]
    #[arg(conflicts_with_all = ["etcd", "kills", "only", "summary"])]
    machines: Option<PathBuf>,

    /// Measure required TLS against plaintext instead
    #[arg(long, conflicts_with_all = ["etcd", "cometbft", "kills", "machines", "only", "summary"])]
    tls: bool,

    /// With --machines: the release build of the released lockstep-replica
    #[arg(long, value_name = "FILE", requires = "machines")]
    released: Option<PathBuf>,

    /// With --machines: the lockstep-replica on which the guest bench-earlier.wasm runs for comparison
    #[arg(long, value_name = "FILE", requires = "machines")]
    earlier: Option<PathBuf>,

    /// With --machines: the number of keys [default: 100000]
    #[arg(long, value_name = "COUNT", requires = "machines", value_parser = clap::value_parser!(u64).range(1..=KEYS))]
    keys: Option<u64>,

    /// Measure backups instead, with this release build of lockstep
    #[arg(long, value_name = "FILE", conflicts_with_all = ["etcd", "cometbft", "kills", "machines", "only", "summary", "tls"])]
    backup: Option<PathBuf>,

    /// With --backup: the size of the state [default: 1024]
    #[arg(long, value_name = "COUNT", requires = "backup", value_parser = clap::value_parser!(u64).range(1..=8192))]
    mebibytes: Option<u64>,

    /// With --backup: the store [default: a directory under --dir]
    #[arg(long, value_name = "URL", requires = "backup")]
    store: Option<String>,

    /// Directory on the disk to test; the data written there is removed at the end
    #[arg(long, value_name = "DIR", default_value = "target/bench", global = true)]
    dir: PathBuf,

    /// Number of rounds; each round measures every row once
    #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,

    /// Seconds of warm-up load before each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 1.0, value_parser = seconds)]
    warm_up: f64,

    /// Seconds of each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 4.0, value_parser = seconds)]
    seconds: f64,

    /// Measure only rows with this prefix, such as "put 1024 /lockstep", and print no tables. With --cometbft,
    /// a prefix is "1024 in flight, Lockstep" or "failover", for example. With --degraded, it selects cases
    #[arg(long, value_name = "TEXT", conflicts_with = "report")]
    only: Option<String>,

    /// Markdown file whose marked section receives the tables
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,

    /// Directory for the charts [default: that of --report]
    #[arg(long, value_name = "DIR", global = true)]
    charts: Option<PathBuf>,

    /// Markdown file whose marked section receives the summary
    #[arg(long, value_name = "FILE", conflicts_with_all = ["kills", "only"])]
    summary: Option<PathBuf>,
}

fn seconds(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| "must be a number".to_owned())?;
    if (0.1..=600.0).contains(&number) { Ok(number) } else { Err("must be 0.1 to 600".to_owned()) }
}

fn main() -> ExitCode {
    match run(&Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("lockstep-bench: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: &Cli) -> Result<(), BenchError> {
    let failed = |what: &str| {
        let what = format!("failed to {what} {}", cli.dir.display());
        move |error: std::io::Error| BenchError::Failed(format!("{what}: {error}"))
    };
    fs::create_dir_all(&cli.dir).map_err(failed("create"))?;
    let lock = File::create(cli.dir.join("lock")).map_err(failed("create a lock file in"))?;
    lock.try_lock().map_err(|_| {
        BenchError::Failed(format!("another run uses {}: wait for it, or choose another --dir", cli.dir.display()))
    })?;
    // Remove the data of runs that were killed.
    for entry in fs::read_dir(&cli.dir).map_err(failed("list"))?.flatten() {
        if entry.file_name().to_string_lossy().starts_with("run-") {
            fs::remove_dir_all(entry.path()).map_err(failed("remove an earlier run from"))?;
        }
    }
    let folder =
        tempfile::Builder::new().prefix("run-").tempdir_in(&cli.dir).map_err(failed("create a directory in"))?;
    let interrupted = process::watch_signals()?;
    if let Some(command) = &cli.command {
        return command.run(cli, &Rig::new(folder.path(), &interrupted)?);
    }
    let (part, text) = match (&cli.cometbft, cli.kills, &cli.etcd, cli.machines.as_ref().zip(cli.released.as_ref())) {
        _ if cli.tls => (Part::Tls, compare_with_plaintext(cli, folder.path(), &interrupted)?),
        _ if let Some(program) = &cli.backup => {
            (Part::Backup, measure_backups(cli, program, folder.path(), &interrupted)?)
        }
        (Some(cometbft), ..) => (Part::Byzantine, compare_with_cometbft(cli, cometbft, folder.path(), &interrupted)?),
        (None, Some(kills), ..) => {
            let start = |runtime: &_| System::lockstep(&cli.replica, folder.path(), runtime, &interrupted);
            let faults = [(failover::Fault::Kill, kills), (failover::Fault::Freeze, cli.freezes)];
            let found = failover::measure(start, &faults, &interrupted)?;
            let mut text = found.text(&[machine_of(folder.path()), versions(&[&cli.replica])]);
            if cli.degraded {
                // The outages above took long to measure, so they are shown even if a case fails.
                let only = cli.only.as_deref().unwrap_or_default();
                let table = degraded::measure(&cli.replica, folder.path(), only, &interrupted);
                let table = table.inspect_err(|_| print!("{text}"))?;
                text = format!("{text}\n{table}");
            }
            (Part::FailOver, text)
        }
        (None, None, Some(etcd), _) => (Part::Speed, compare_with_etcd(cli, etcd, folder.path(), &interrupted)?),
        (None, None, None, Some((guests, released))) => {
            (Part::Machines, compare_machines(cli, guests, released, folder.path(), &interrupted)?)
        }
        (None, None, None, None) => unreachable!("clap requires --cometbft, --kills, --etcd, --machines or --tls"),
    };
    print!("{text}");
    if let Some(file) = &cli.report {
        write_part(file, part, &text)?;
    }
    Ok(())
}

/// Runs the comparison with etcd and returns its report.
fn compare_with_etcd(cli: &Cli, etcd: &Path, folder: &Path, interrupted: &AtomicBool) -> Result<String, BenchError> {
    let plan = Plan {
        replica: cli.replica.clone(),
        etcd: etcd.to_owned(),
        rounds: cli.rounds,
        only: cli.only.clone().unwrap_or_default(),
        warm_up: Duration::from_secs_f64(cli.warm_up),
        measured: Duration::from_secs_f64(cli.seconds),
    };
    let floor = Floor::measure(folder)
        .map_err(|error| BenchError::Failed(format!("failed to measure the lower bound: {error}")))?;
    let over_grpc = GrpcFloor::measure(folder, interrupted)?;
    let floors = vec![floor.text(), over_grpc.text()];
    let conditions = [conditions(&plan, folder), floors.clone()].concat();
    let samples = Bench::new(&plan, folder, interrupted)?.run()?;
    if let Some(file) = &cli.summary {
        write_part(file, Part::Summary, &report::summary(&samples))?;
    }
    Ok(if cli.only.is_some() { floors.join("\n") + "\n" } else { report::tables(&conditions, &samples) })
}

/// Runs the comparisons of state machines and returns their report.
fn compare_machines(
    cli: &Cli,
    guests: &Path,
    released: &Path,
    folder: &Path,
    interrupted: &AtomicBool,
) -> Result<String, BenchError> {
    let plan = machines::Plan {
        replica: &cli.replica,
        released,
        earlier: cli.earlier.as_deref().expect("clap requires --earlier with --machines"),
        guests,
        keys: cli.keys.unwrap_or(KEYS),
        rounds: cli.rounds,
        warm_up: Duration::from_secs_f64(cli.warm_up),
        measured: Duration::from_secs_f64(cli.seconds),
    };
    let conditions = [machine_of(folder), versions(&[&cli.replica]), plan.text()];
    Ok(machines::measure(&plan, folder, interrupted)?.text(&conditions))
}

/// Runs the comparison of TLS with plaintext and returns its report.
fn compare_with_plaintext(cli: &Cli, folder: &Path, interrupted: &AtomicBool) -> Result<String, BenchError> {
    let plan = tls::Plan {
        replica: &cli.replica,
        rounds: cli.rounds,
        warm_up: Duration::from_secs_f64(cli.warm_up),
        measured: Duration::from_secs_f64(cli.seconds),
    };
    let conditions = [machine_of(folder), versions(&[&cli.replica]), plan.text()];
    Ok(tls::measure(&plan, folder, interrupted)?.text(&conditions))
}

/// Runs the comparison with CometBFT and returns its report.
fn compare_with_cometbft(
    cli: &Cli,
    cometbft: &Path,
    folder: &Path,
    interrupted: &AtomicBool,
) -> Result<String, BenchError> {
    let plan = byzantine::Plan {
        replica: &cli.replica,
        cometbft,
        rounds: cli.rounds,
        kills: cli.kills.unwrap_or(100),
        only: cli.only.as_deref().unwrap_or_default(),
        warm_up: Duration::from_secs_f64(cli.warm_up),
        measured: Duration::from_secs_f64(cli.seconds),
    };
    let conditions = [machine_of(folder), versions(&[&cli.replica, cometbft]), plan.text()];
    let results = byzantine::measure(&plan, folder, interrupted)?;
    Ok(if cli.only.is_some() { String::new() } else { results.text(&conditions) })
}

/// Measures backups and returns the report.
fn measure_backups(cli: &Cli, program: &Path, folder: &Path, interrupted: &AtomicBool) -> Result<String, BenchError> {
    let plan = backup::Plan {
        replica: &cli.replica,
        cli: program,
        store: cli.store.as_deref(),
        mebibytes: cli.mebibytes.unwrap_or(1024),
        baseline: Duration::from_secs_f64(cli.seconds),
    };
    backup::measure(&plan, &[machine_of(folder), versions(&[&cli.replica])], folder, interrupted)
}

/// Describes the conditions of the measurement.
fn conditions(plan: &Plan, folder: &Path) -> Vec<String> {
    vec![
        machine_of(folder),
        versions(&[&plan.replica, &plan.etcd]),
        format!(
            "{} interleaved rounds; each measures every row for {} s after a warm-up of {} s. Figures are medians, \
             with min..max in parentheses.",
            plan.rounds,
            plan.measured.as_secs_f64(),
            plan.warm_up.as_secs_f64()
        ),
    ]
}

fn machine_of(folder: &Path) -> String {
    format!("Machine: {}.", describe(folder))
}

/// Describes the commit, the date and the programs' versions.
fn versions(programs: &[&Path]) -> String {
    let mut commit = first_output_line("git", &["describe", "--always"]);
    // Documents do not count, because each part of a run rewrites some before the next starts.
    let changes = ["diff", "--quiet", "HEAD", "--", ":!*.md", ":!*.svg"];
    if std::process::Command::new("git").args(changes).output().is_ok_and(|diff| diff.status.code() == Some(1)) {
        commit += "-dirty";
    }
    let versions: Vec<String> = programs.iter().map(|program| first_output_line(program, &["--version"])).collect();
    format!("Commit {commit}, {}; {}.", first_output_line("date", &["--utc", "+%Y-%m-%d"]), versions.join("; "))
}

fn write_part(file: &Path, part: Part, text: &str) -> Result<(), BenchError> {
    let failed = |why: String| BenchError::Failed(format!("{}: {why}", file.display()));
    let document = fs::read_to_string(file).map_err(|error| failed(error.to_string()))?;
    let document = report::placed(&document, part, text).map_err(failed)?;
    fs::write(file, document).map_err(|error| failed(error.to_string()))
}
