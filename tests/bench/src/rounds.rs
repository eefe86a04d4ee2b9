//! The benchmark's schedule: fresh starts to measure memory, then interleaved rounds of load.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;

use crate::api::Api;
use crate::generator::{self, Edge, Load, Span};
use crate::machine::{self, Disk};
use crate::messages::Kind;
use crate::samples::{CONCURRENCY_LEVELS, Concurrency, Sample, Samples, contenders};
use crate::systems::System;
use crate::workload::{KEYS, Source, Values};
use crate::{BenchError, readback};

/// The number of times that a failed measurement is retried.
pub(crate) const RETRIES: u32 = 2;

/// The programs to run and the durations of the measurements.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) replica: PathBuf,
    pub(crate) etcd: PathBuf,
    pub(crate) rounds: u32,
    /// Only rows with this prefix are measured.
    pub(crate) only: String,
    pub(crate) warm_up: Duration,
    pub(crate) measured: Duration,
}

/// A benchmark in progress.
pub(crate) struct Bench<'a> {
    plan: &'a Plan,
    folder: &'a Path,
    interrupted: &'a AtomicBool,
    runtime: Runtime,
    disk: Disk,
    values: Values,
    samples: Samples,
    /// The number of loads so far. It seeds the next one, so that each load writes distinct values.
    loads: u64,
}

/// The two running systems.
struct Pair {
    lockstep: System,
    etcd: System,
}

impl Pair {
    fn of(&mut self, api: Api) -> (&mut System, &System) {
        if api.is_etcd() { (&mut self.etcd, &self.lockstep) } else { (&mut self.lockstep, &self.etcd) }
    }
}

/// The kernel's counters at the start or the end of a measurement.
struct Counts {
    at: Instant,
    servers: Duration,
    others: Duration,
    busy: Duration,
    flushes: u64,
}

impl<'a> Bench<'a> {
    /// Prepares a run that keeps its data under `folder`.
    pub(crate) fn new(plan: &'a Plan, folder: &'a Path, interrupted: &'a AtomicBool) -> Result<Self, BenchError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(io)?;
        Ok(Bench {
            plan,
            folder,
            interrupted,
            runtime,
            disk: Disk::of(folder).map_err(io)?,
            values: Values::new(),
            samples: Samples::default(),
            loads: 0,
        })
    }

    /// Runs all measurements.
    pub(crate) fn run(mut self) -> Result<Samples, BenchError> {
        let mut pair = None;
        for round in 1..=self.plan.rounds {
            // Stop the previous pair first, because the new one uses the same ports and directories.
            drop(pair.take());
            pair = Some(self.fresh(round)?);
        }
        let mut pair = pair.ok_or_else(|| BenchError::Failed("at least one round is required".to_owned()))?;
        for round in 1..=self.plan.rounds {
            for kind in [Kind::Put, Kind::Read] {
                let ([streaming, unary], etcd) = contenders(kind);
                for level in CONCURRENCY_LEVELS {
                    // Alternate the order, so that no API always follows the same one.
                    let mut apis = [streaming, etcd, unary];
                    if round.is_multiple_of(2) {
                        apis.reverse();
                    }
                    for api in apis {
                        let row = format!("{} {} {}", kind.word(), level.requests(), api.path());
                        if row.starts_with(&self.plan.only) {
                            self.sample(round, &mut pair, api, level)?;
                        }
                    }
                }
            }
        }
        for api in [Api::StreamRead, Api::EtcdRange] {
            self.read_back(&mut pair, api, false)?;
        }
        self.samples.memory_at_end = Some((pair.lockstep.memory()?, pair.etcd.memory()?));
        Ok(self.samples)
    }

    /// Starts both systems with empty data, writes every key once, records their memory, and verifies the data.
    fn fresh(&mut self, round: u32) -> Result<Pair, BenchError> {
        let [lockstep, etcd] = ["lockstep", "etcd"].map(|name| self.folder.join(name));
        for folder in [&lockstep, &etcd] {
            match fs::remove_dir_all(folder) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(io(error)),
            }
            fs::create_dir_all(folder).map_err(io)?;
        }
        let mut pair = Pair {
            lockstep: System::lockstep(&self.plan.replica, &lockstep, &self.runtime, self.interrupted)?,
            etcd: System::etcd(&self.plan.etcd, &etcd, self.interrupted)?,
        };
        let mut memory = Vec::new();
        for (write, read) in [(Api::StreamPut, Api::StreamRead), (Api::EtcdPut, Api::EtcdRange)] {
            let (system, _) = pair.of(write);
            let load = self.load(system, write, CONCURRENCY_LEVELS[0])?;
            generator::run(&load, Span::All, &self.values, Source::each(KEYS), self.interrupted, &mut |_| Ok(()))?;
            memory.push(system.memory()?);
            self.read_back(&mut pair, read, true)?;
        }
        let (lockstep, etcd) = (memory[0], memory[1]);
        let mebibytes = |bytes: u64| bytes >> 20;
        eprintln!(
            "fresh {round}/{}: 100,000 keys written and read back; Lockstep {} MiB, etcd {} MiB",
            self.plan.rounds,
            mebibytes(lockstep.resident),
            mebibytes(etcd.resident)
        );
        self.samples.memory.push((lockstep, etcd));
        Ok(pair)
    }

    fn read_back(&self, pair: &mut Pair, api: Api, first: bool) -> Result<(), BenchError> {
        let leader = pair.of(api).0.leader(self.interrupted)?;
        self.runtime.block_on(readback::check(api, leader, &self.values, KEYS, first))
    }

    fn load(&self, system: &mut System, api: Api, level: Concurrency) -> Result<Load, BenchError> {
        Ok(Load {
            api,
            address: system.leader(self.interrupted)?,
            service: system.service,
            connections: level.connections,
            in_flight_each: level.each,
        })
    }

    /// Measures one row once. A failed measurement is retried, and the report mentions it.
    fn sample(&mut self, round: u32, pair: &mut Pair, api: Api, level: Concurrency) -> Result<(), BenchError> {
        let mut failures = 0;
        let sample = loop {
            match self.try_sample(pair, api, level) {
                Err(BenchError::Failed(why)) if failures < RETRIES => {
                    failures += 1;
                    eprintln!("retrying: {why}");
                    self.samples.repeated.push(why);
                }
                sample => break sample?,
            }
        };
        eprintln!(
            "round {round}/{} {} {}: {:.0}/s, p50 {:.3} ms, p99 {:.3} ms, server CPU {:.1} µs, generator CPU {:.2} µs",
            self.plan.rounds,
            level.requests(),
            api.path(),
            sample.per_second,
            sample.p50.as_secs_f64() * 1000.0,
            sample.p99.as_secs_f64() * 1000.0,
            sample.server_cpu.as_secs_f64() * 1e6,
            sample.client_cpu.as_secs_f64() * 1e6,
        );
        self.samples.add(api, level, sample);
        Ok(())
    }

    fn try_sample(&mut self, pair: &mut Pair, api: Api, level: Concurrency) -> Result<Sample, BenchError> {
        let (servers, other) = pair.of(api);
        let load = self.load(servers, api, level)?;
        let system = &*servers;
        let span = Span::Timed { warm_up: self.plan.warm_up, measured: self.plan.measured };
        let source = Source::random(self.loads, KEYS);
        self.loads += 1;
        let disk = &self.disk;
        let mut edges = Vec::new();
        // A scrape costs the servers CPU time, so scrape outside the measured interval.
        let (syncs, began) = (system.syncs()?, Instant::now());
        let measured = generator::run(&load, span, &self.values, source, self.interrupted, &mut |edge| {
            assert_eq!(edge, if edges.is_empty() { Edge::Begin } else { Edge::End }, "a begin, then an end");
            edges.push(Counts {
                at: Instant::now(),
                servers: system.cpu()?,
                others: other.cpu()?,
                busy: machine::busy().map_err(io)?,
                flushes: disk.flushes().map_err(io)?,
            });
            Ok(())
        })?;
        let all = began.elapsed();
        let syncs = system.syncs()? - syncs;
        if servers.leader(self.interrupted)? != load.address {
            return Err(BenchError::Failed(format!("{}: the leader changed during the measurement", api.path())));
        }
        let [from, to] = &edges[..] else { panic!("a run has two edges") };
        let elapsed = (to.at - from.at).as_secs_f64();
        let processors = std::thread::available_parallelism().map_err(io)?.get() as f64;
        let share = |time: Duration| time.as_secs_f64() / elapsed / processors;
        let (servers, others) = (to.servers - from.servers, to.others - from.others);
        let each = |time: Duration| time.div_f64(measured.completed as f64);
        Ok(Sample {
            per_second: measured.completed as f64 / measured.elapsed.as_secs_f64(),
            p50: measured.p50,
            p99: measured.p99,
            server_cpu: each(servers),
            client_cpu: each(measured.cpu),
            syncs_per_second: syncs as f64 / all.as_secs_f64(),
            flushes_per_second: (to.flushes - from.flushes) as f64 / elapsed,
            other_system: share(others),
            elsewhere: share((to.busy - from.busy).saturating_sub(servers + others + measured.cpu)),
        })
    }
}

pub(crate) fn io(error: io::Error) -> BenchError {
    BenchError::Failed(error.to_string())
}
