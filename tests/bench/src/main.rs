//! Lockstep beside etcd: three processes of each on this machine and one disk, both durable, one lean generator for both.
//!
//! | module | what it does |
//! |---|---|
//! | [`rounds`] | the order of things: fresh systems, then rounds in turns |
//! | [`generator`] | the load: a closed loop on one thread |
//! | [`unary`], [`stream`] | what is in flight on one connection |
//! | [`http2`] | frames and windows |
//! | [`messages`], [`api`], [`workload`] | requests, answers, keys and values |
//! | [`systems`] | what is started; with the library's [`process`] and [`machine`] |
//! | [`failover`] | how long a killed leader is missed |
//! | [`readback`] | reads what was written through the real clients |
//! | [`samples`], [`report`] | medians, goals, tables |

mod api;
mod failover;
mod floor;
mod generator;
#[cfg(test)]
mod generator_tests;
mod grpc_floor;
mod http2;
mod messages;
mod readback;
mod report;
mod rounds;
mod samples;
mod stream;
mod systems;
mod unary;
mod workload;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use clap::Parser;
use lockstep_bench::{BenchError, birth, machine, process};
use lockstep_tally::machine::{describe, said_by};

use crate::floor::Floor;
use crate::grpc_floor::GrpcFloor;
use crate::report::Part;
use crate::rounds::{Bench, Plan};

/// Compares Lockstep with etcd on this machine. `make bench` builds both and runs this.
#[derive(Parser)]
#[command(name = "lockstep-bench", version)]
struct Cli {
    /// The release build of lockstep-replica
    #[arg(long, value_name = "FILE")]
    replica: PathBuf,

    /// etcd
    #[arg(long, value_name = "FILE", required_unless_present = "kills")]
    etcd: Option<PathBuf>,

    /// Instead of all else: kill the leader so many times, and measure how long it is missed
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    kills: Option<u32>,

    /// Folder on the disk to be used; all that is written there is removed at the end
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    dir: PathBuf,

    /// Rounds; each measures every row once
    #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,

    /// Seconds of load before each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 1.0, value_parser = seconds)]
    warm_up: f64,

    /// Seconds of each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 4.0, value_parser = seconds)]
    seconds: f64,

    /// Only rows that begin like this, such as "put 1024 /lockstep": to see what a change is worth; without tables
    #[arg(long, value_name = "TEXT", conflicts_with = "report")]
    only: Option<String>,

    /// Document whose marked part gets the tables
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,

    /// Document whose marked part gets the most important figures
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
        let what = format!("failed to use {} {what}", cli.dir.display());
        move |error: std::io::Error| BenchError::Failed(format!("{what}: {error}"))
    };
    fs::create_dir_all(&cli.dir).map_err(failed("as the folder of this run"))?;
    let lock = File::create(cli.dir.join("lock")).map_err(failed("alone"))?;
    lock.try_lock().map_err(|_| {
        BenchError::Failed(format!("another run uses {}: wait for it, or give another --dir", cli.dir.display()))
    })?;
    // What a run left that was killed.
    for entry in fs::read_dir(&cli.dir).map_err(failed("after an earlier run"))?.flatten() {
        if entry.file_name().to_string_lossy().starts_with("run-") {
            fs::remove_dir_all(entry.path()).map_err(failed("after an earlier run"))?;
        }
    }
    let folder = tempfile::Builder::new().prefix("run-").tempdir_in(&cli.dir).map_err(failed("for data"))?;
    let interrupted = process::watch_signals()?;
    let (part, text) = match (cli.kills, &cli.etcd) {
        (Some(kills), _) => {
            let found = failover::measure(&cli.replica, folder.path(), kills, &interrupted)?;
            (Part::FailOver, found.text(&[machine_of(folder.path()), versions(&[&cli.replica])]))
        }
        (None, Some(etcd)) => (Part::Speed, beside(cli, etcd, folder.path(), &interrupted)?),
        (None, None) => unreachable!("the command line demands one of them"),
    };
    print!("{text}");
    if let Some(file) = &cli.report {
        write_part(file, part, &text)?;
    }
    Ok(())
}

/// Beside etcd.
fn beside(cli: &Cli, etcd: &Path, folder: &Path, interrupted: &AtomicBool) -> Result<String, BenchError> {
    let plan = Plan {
        replica: cli.replica.clone(),
        etcd: etcd.to_owned(),
        rounds: cli.rounds,
        only: cli.only.clone().unwrap_or_default(),
        warm_up: Duration::from_secs_f64(cli.warm_up),
        measured: Duration::from_secs_f64(cli.seconds),
    };
    let floor = Floor::measure(folder).map_err(|error| BenchError::Failed(error.to_string()))?;
    let over_grpc = GrpcFloor::measure(folder, interrupted)?;
    let floors = vec![floor.text(), over_grpc.text()];
    let conditions = [conditions(&plan, folder), floors.clone()].concat();
    let samples = Bench::new(&plan, folder, interrupted)?.run()?;
    if let Some(file) = &cli.summary {
        write_part(file, Part::Summary, &report::summary(&samples))?;
    }
    Ok(if cli.only.is_some() { floors.join("\n") + "\n" } else { report::tables(&conditions, &samples) })
}

/// Under which circumstances this was measured.
fn conditions(plan: &Plan, folder: &Path) -> Vec<String> {
    vec![
        machine_of(folder),
        versions(&[&plan.replica, &plan.etcd]),
        format!(
            "{} rounds in turns, {} s of each row in each after {} s to warm up; medians, in parentheses least..most.",
            plan.rounds,
            plan.measured.as_secs_f64(),
            plan.warm_up.as_secs_f64()
        ),
    ]
}

fn machine_of(folder: &Path) -> String {
    format!("Machine: {}.", describe(folder))
}

/// What was measured, and when.
fn versions(programs: &[&Path]) -> String {
    let commit = said_by("git", &["describe", "--always", "--dirty"]);
    let versions: Vec<String> = programs.iter().map(|program| said_by(program, &["--version"])).collect();
    format!("Commit {commit}, {}; {}.", said_by("date", &["--utc", "+%Y-%m-%d"]), versions.join("; "))
}

fn write_part(file: &Path, part: Part, text: &str) -> Result<(), BenchError> {
    let failed = |why: String| BenchError::Failed(format!("{}: {why}", file.display()));
    let document = fs::read_to_string(file).map_err(|error| failed(error.to_string()))?;
    let document = report::placed(&document, part, text).map_err(failed)?;
    fs::write(file, document).map_err(|error| failed(error.to_string()))
}
