//! Compares four Byzantine replicas with four CometBFT validators, and measures the write outage after a leader crash.
//!
//! Every measurement starts a fresh system. An idle CometBFT keeps making blocks, so the two never run together.

mod cometbft;
mod load;
mod results;

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use lockstep_types::limits::SESSION_WINDOW;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use self::cometbft::Validators;
use self::load::{Load, Session};
use self::results::{Results, Sample};
use crate::machines::order;
use crate::rounds::{RETRIES, io};
use crate::systems::System;
use crate::{BenchError, failover};

/// The requests in flight with pipelined sessions: as in the other comparisons, and where CometBFT is fastest.
const PIPELINED: [usize; 2] = [1024, 16_384];
/// The number of sessions that have one request in flight each.
const UNPIPELINED: usize = 256;
/// The rows in the order of the first round. Rows that are compared are neighbours.
const ROWS: [Row; 7] = [
    Row { setup: Setup::OneDown, in_flight: PIPELINED[0] },
    Row { setup: Setup::Pipelined, in_flight: PIPELINED[0] },
    Row { setup: Setup::CometBft, in_flight: PIPELINED[0] },
    Row { setup: Setup::Pipelined, in_flight: PIPELINED[1] },
    Row { setup: Setup::CometBft, in_flight: PIPELINED[1] },
    Row { setup: Setup::Unpipelined, in_flight: UNPIPELINED },
    Row { setup: Setup::CometBft, in_flight: UNPIPELINED },
];

/// A system and the way in which clients use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Setup {
    /// Lockstep, with a full window of requests in each session.
    Pipelined,
    /// The same, after the leader was killed.
    OneDown,
    /// Lockstep, with one request in flight in each session. Every request has its own signature.
    Unpipelined,
    CometBft,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    setup: Setup,
    in_flight: usize,
}

impl Setup {
    fn name(self) -> &'static str {
        match self {
            Setup::Pipelined => "Lockstep, pipelined sessions",
            Setup::OneDown => "Lockstep, one replica down",
            Setup::Unpipelined => "Lockstep, one signature per request",
            Setup::CometBft => "CometBFT",
        }
    }
}

/// The programs to run and the sizes of the measurements.
pub(crate) struct Plan<'a> {
    pub(crate) replica: &'a Path,
    pub(crate) cometbft: &'a Path,
    pub(crate) rounds: u32,
    pub(crate) kills: u32,
    /// Only rows with this prefix are measured.
    pub(crate) only: &'a str,
    pub(crate) warm_up: Duration,
    pub(crate) measured: Duration,
}

impl Plan<'_> {
    /// Describes the rounds.
    pub(crate) fn text(&self) -> String {
        format!(
            "{} interleaved rounds; each measures every row for at least {} s after a warm-up of {} s. Figures are \
             medians, with min..max in parentheses.",
            self.rounds,
            self.measured.as_secs_f64(),
            self.warm_up.as_secs_f64()
        )
    }
}

/// Runs all measurements, with their data under `folder`.
pub(crate) fn measure(plan: &Plan<'_>, folder: &Path, interrupted: &AtomicBool) -> Result<Results, BenchError> {
    // Each session connects to every replica, which exceeds the usual soft limit of 1,024 files.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).map_err(|error| io(error.into()))?;
    let mut results = Results::default();
    for round in 1..=plan.rounds {
        for row in order(round, ROWS.len()).map(|index| ROWS[index]) {
            let name = format!("{} in flight, {}", row.in_flight, row.setup.name());
            if name.starts_with(plan.only) {
                let sample = sample(plan, row, folder, interrupted, &mut results.repeated)?;
                let Sample { per_second, p50_millis, server_micros, client_micros, .. } = sample;
                eprintln!(
                    "round {round}/{}, {name}: {per_second:.0}/s, p50 {p50_millis:.1} ms, server CPU \
                     {server_micros:.1} µs, client CPU {client_micros:.1} µs",
                    plan.rounds
                );
                results.add(row, sample);
            }
        }
    }
    if "failover".starts_with(plan.only) {
        let start = |runtime: &Runtime| System::byzantine(plan.replica, folder, runtime, interrupted);
        results.failovers = failover::measure(start, &[(failover::Fault::Kill, plan.kills)], interrupted)?;
        eprintln!("write outage: p99 {} ms", results.failovers.percentile(failover::Fault::Kill, 99).as_millis());
    }
    Ok(results)
}

/// Measures one row once. A failed measurement is retried, and its error is added to `repeated`.
fn sample(
    plan: &Plan<'_>,
    row: Row,
    folder: &Path,
    interrupted: &AtomicBool,
    repeated: &mut Vec<String>,
) -> Result<Sample, BenchError> {
    let mut failures = 0;
    loop {
        match try_sample(plan, row, folder, interrupted) {
            Err(BenchError::Failed(why)) if failures < RETRIES => {
                failures += 1;
                eprintln!("retrying: {why}");
                repeated.push(format!("{}: {why}", row.setup.name()));
            }
            sample => return sample,
        }
    }
}

fn try_sample(plan: &Plan<'_>, row: Row, folder: &Path, interrupted: &AtomicBool) -> Result<Sample, BenchError> {
    let data = TempDir::new_in(folder).map_err(io)?;
    // Dropping the runtime ends the clients of this measurement.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(io)?;
    let load = Load { in_flight: row.in_flight, warm_up: plan.warm_up, measured: plan.measured, interrupted };
    if row.setup == Setup::CometBft {
        let mut validators = Validators::start(plan.cometbft, row.in_flight <= UNPIPELINED, data.path())?;
        let sessions = runtime.block_on(validators.connect(interrupted))?;
        let sample = runtime.block_on(load.run(&sessions, || validators.cpu()));
        // A validator's last message explains a failure better than its closed connection does.
        return validators.check().and(sample);
    }
    let mut system = System::byzantine(plan.replica, data.path(), &runtime, interrupted)?;
    if row.setup == Setup::OneDown {
        let leader = system.leader(interrupted)?;
        system.remove(leader);
    }
    let window = if row.setup == Setup::Unpipelined { 1 } else { SESSION_WINDOW as usize };
    let connect = |_| system.connect(&runtime, load::TIMEOUT).map(|client| Session::Lockstep(client.kv()));
    let sessions = (0..row.in_flight / window).map(connect).collect::<Result<Vec<_>, _>>()?;
    let sample = runtime.block_on(load.run(&sessions, || system.cpu()));
    system.check(interrupted).and(sample)
}
