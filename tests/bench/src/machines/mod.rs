//! Measures what WebAssembly costs: each language's guest against the built-in machine, and the built-in machine
//! against that of the released version, which has no WebAssembly. A guest for version 0.1.0 of the world runs on this
//! commit and on the last one that knew no other version.

mod results;

use std::fs;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockstep_client::{Activation, AdminClient, AdminError};
use lockstep_types::{CodeId, CodeLimits, Genesis};
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use self::results::{Results, Row, Sample};
use crate::api::Api;
use crate::generator::{self, Load, Span};
use crate::rounds::{RETRIES, io};
use crate::samples::CONCURRENCY_LEVELS;
use crate::systems::System;
use crate::workload::{Source, Values};
use crate::{BenchError, machine, readback};

/// The languages of the guests. The first has a goal.
const LANGUAGES: [&str; 4] = ["Rust", "Go", "TypeScript", "Python"];
/// How long the replicas may take to compile a guest.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(900);

/// The programs to run and the sizes of the measurements.
pub(crate) struct Plan<'a> {
    pub(crate) replica: &'a Path,
    /// The replica of the released version.
    pub(crate) released: &'a Path,
    /// The last replica that knew only version 0.1.0 of the world.
    pub(crate) earlier: &'a Path,
    /// The directory of the guests.
    pub(crate) guests: &'a Path,
    pub(crate) keys: u64,
    pub(crate) rounds: u32,
    pub(crate) warm_up: Duration,
    pub(crate) measured: Duration,
}

impl Plan<'_> {
    /// Describes the rounds.
    pub(crate) fn text(&self) -> String {
        format!(
            "{} rounds with the guests and {} with each older replica, on {} keys; each measures every row for {} s \
             after a warm-up of {} s. Figures are medians, with min..max in parentheses.",
            self.rounds,
            self.release_rounds(),
            self.keys,
            self.measured.as_secs_f64(),
            self.warm_up.as_secs_f64()
        )
    }

    /// The goal of 5 % is close to the noise of one round, so this comparison gets more of them.
    fn release_rounds(&self) -> u32 {
        self.rounds.saturating_mul(2)
    }
}

/// Runs the comparisons, with their data under `folder`.
pub(crate) fn measure(plan: &Plan<'_>, folder: &Path, interrupted: &AtomicBool) -> Result<Results, BenchError> {
    // A missing guest must not end the run after minutes of measuring.
    let read = |language: &'static str| {
        let path = plan.guests.join(format!("bench-{}.wasm", language.to_lowercase()));
        let failed = |error| BenchError::Failed(format!("failed to read {}: {error}", path.display()));
        fs::read(&path).map(|file| (language, Bytes::from(file))).map_err(failed)
    };
    let guests = LANGUAGES.into_iter().map(read).collect::<Result<Vec<_>, _>>()?;
    let (_, old_guest) = read("earlier")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(io)?;
    let mut bench = Bench { plan, folder, interrupted, runtime, values: Values::new(), loads: 0, repeated: Vec::new() };
    let [released, current] = bench.compare_with("released version", plan.released, None)?;
    let old_guest = bench.compare_with("earlier commit", plan.earlier, Some(&old_guest))?;
    let machines = bench.compare_guests(guests)?;
    Ok(Results { released, current, old_guest, machines, repeated: bench.repeated })
}

struct Bench<'a> {
    plan: &'a Plan<'a>,
    folder: &'a Path,
    interrupted: &'a AtomicBool,
    runtime: Runtime,
    values: Values,
    /// The number of loads so far. It seeds the next one, so that each load writes distinct values.
    loads: u64,
    repeated: Vec<String>,
}

/// A running service. The fields are dropped in order, so the replicas end before their data is removed.
struct Service {
    system: System,
    api: Api,
    _data: TempDir,
}

impl Bench<'_> {
    /// Measures an older replica and this commit's on fresh services, one at a time.
    fn compare_with(
        &mut self,
        name: &'static str,
        older: &Path,
        guest: Option<&Bytes>,
    ) -> Result<[Row; 2], BenchError> {
        let programs = [older, self.plan.replica];
        let mut rows = [name, "this commit"].map(Row::new);
        for round in 1..=self.plan.release_rounds() {
            for index in order(round, rows.len()) {
                let mut service = self.start(programs[index], 0, guest.cloned(), &mut rows[index])?;
                self.sample(round, &mut service, &mut rows[index])?;
            }
        }
        Ok(rows)
    }

    /// Measures the built-in machine and the guests. All stay running, because compiling takes longer than a round.
    fn compare_guests(&mut self, guests: Vec<(&'static str, Bytes)>) -> Result<Vec<Row>, BenchError> {
        let guests = guests.into_iter().map(|(language, file)| (language, Some(file)));
        let (mut services, mut rows) = (Vec::new(), Vec::new());
        for (index, (name, file)) in (0..).zip([("built-in", None)].into_iter().chain(guests)) {
            eprintln!("starting the {name} machine");
            let mut row = Row::new(name);
            services.push(self.start(self.plan.replica, index, file, &mut row)?);
            rows.push(row);
        }
        for round in 1..=self.plan.rounds {
            for index in order(round, rows.len()) {
                self.sample(round, &mut services[index], &mut rows[index])?;
            }
        }
        services.iter_mut().try_for_each(|service| self.read_back(service, false))?;
        Ok(rows)
    }

    /// Starts a service, writes every key once, verifies the data, and records the memory before and after.
    fn start(&self, program: &Path, index: u8, guest: Option<Bytes>, row: &mut Row) -> Result<Service, BenchError> {
        let data = TempDir::new_in(self.folder).map_err(io)?;
        let (machine, api) = match guest {
            Some(_) => (Genesis::WASM, Api::StreamCall),
            None => (Genesis::MACHINES[0], Api::StreamPut),
        };
        let system = System::with_machine(program, machine, index, data.path(), &self.runtime, self.interrupted)?;
        let mut service = Service { system, api, _data: data };
        if let Some(file) = guest {
            self.runtime.block_on(deploy(&mut service.system, file, self.interrupted))?;
        }
        row.empty.push(service.system.memory()?);
        let (load, keys) = (self.load(&mut service)?, Source::each(self.plan.keys));
        generator::run(&load, Span::All, &self.values, keys, self.interrupted, &mut |_| Ok(()))?;
        row.filled.push(service.system.memory()?);
        self.read_back(&mut service, true)?;
        Ok(service)
    }

    fn read_back(&self, service: &mut Service, first: bool) -> Result<(), BenchError> {
        let leader = service.system.leader(self.interrupted)?;
        self.runtime.block_on(readback::check(service.api, leader, &self.values, self.plan.keys, first))
    }

    fn load(&self, service: &mut Service) -> Result<Load, BenchError> {
        let level = CONCURRENCY_LEVELS[0];
        Ok(Load {
            api: service.api,
            address: service.system.leader(self.interrupted)?,
            service: service.system.service,
            connections: level.connections,
            in_flight_each: level.each,
        })
    }

    /// Measures one row once. A failed measurement is retried, and the report mentions it.
    fn sample(&mut self, round: u32, service: &mut Service, row: &mut Row) -> Result<(), BenchError> {
        let mut failures = 0;
        let sample = loop {
            match self.try_sample(service) {
                Err(BenchError::Failed(why)) if failures < RETRIES => {
                    failures += 1;
                    eprintln!("retrying: {why}");
                    self.repeated.push(format!("{}: {why}", row.name));
                }
                sample => break sample?,
            }
        };
        eprintln!("round {round}, {}: {:.0}/s, server CPU {:.1} µs", row.name, sample.per_second, sample.cpu_micros);
        row.samples.push(sample);
        Ok(())
    }

    fn try_sample(&mut self, service: &mut Service) -> Result<Sample, BenchError> {
        let load = self.load(service)?;
        let span = Span::Timed { warm_up: self.plan.warm_up, measured: self.plan.measured };
        let source = Source::random(self.loads, self.plan.keys);
        self.loads += 1;
        let mut edges = Vec::new();
        let measured = generator::run(&load, span, &self.values, source, self.interrupted, &mut |_| {
            edges.push((service.system.cpu()?, machine::busy().map_err(io)?));
            Ok(())
        })?;
        if service.system.leader(self.interrupted)? != load.address {
            return Err(BenchError::Failed("the leader changed during the measurement".to_owned()));
        }
        let [from, to] = edges[..] else { panic!("a run has two edges") };
        let (servers, busy) = (to.0 - from.0, to.1 - from.1);
        let (completed, elapsed) = (measured.completed as f64, measured.elapsed.as_secs_f64());
        let processors = std::thread::available_parallelism().map_err(io)?.get() as f64;
        Ok(Sample {
            per_second: completed / elapsed,
            p50_millis: measured.p50.as_secs_f64() * 1e3,
            cpu_micros: servers.as_secs_f64() * 1e6 / completed,
            elsewhere: busy.saturating_sub(servers + measured.cpu).as_secs_f64() / elapsed / processors,
        })
    }
}

/// Uploads and activates a guest.
pub(crate) async fn deploy(system: &mut System, file: Bytes, interrupted: &AtomicBool) -> Result<(), BenchError> {
    let failed = |error: AdminError| BenchError::Failed(format!("failed to deploy a guest: {error}"));
    let leader = system.leader(interrupted)?.to_string();
    let admin = AdminClient::connect(&leader, system.token.as_deref()).map_err(failed)?;
    let id = CodeId(Sha256::digest(&file).into());
    admin.upload_code(id, file).await.map_err(failed)?;
    let (began, mut health) = (Instant::now(), Ok(()));
    let keep_waiting = || {
        health = system.check(interrupted);
        health.is_ok() && began.elapsed() < COMPILE_TIMEOUT
    };
    match admin.activate_code_and_wait(id, CodeLimits::default(), keep_waiting).await.map_err(failed)? {
        Activation::Active => Ok(()),
        other => health.and(Err(BenchError::Failed(format!("failed to activate a guest: {other:?}")))),
    }
}

/// Returns the order of the rows in a round. It alternates, so that no row always follows the same one.
pub(crate) fn order(round: u32, rows: usize) -> impl Iterator<Item = usize> {
    (0..rows).map(move |index| if round.is_multiple_of(2) { rows - 1 - index } else { index })
}
