//! The benchmark's schedule: fresh starts to measure memory, then interleaved rounds of load.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::BenchError;
use crate::api::Api;
use crate::generator::{self, Span};
use crate::messages::Kind;
use crate::rig::Rig;
use crate::samples::{CONCURRENCY_LEVELS, Concurrency, Samples, contenders};
use crate::systems::System;
use crate::workload::{KEYS, Source, Values};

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
    rig: Rig<'a>,
    values: Values,
    samples: Samples,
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

impl<'a> Bench<'a> {
    /// Prepares a run that keeps its data under `folder`.
    pub(crate) fn new(plan: &'a Plan, folder: &'a Path, interrupted: &'a AtomicBool) -> Result<Self, BenchError> {
        Ok(Bench { plan, rig: Rig::new(folder, interrupted)?, values: Values::new(), samples: Samples::default() })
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
            self.rig.read_back(pair.of(api).0, api, &self.values, KEYS, false)?;
        }
        self.samples.memory_at_end = Some((pair.lockstep.memory()?, pair.etcd.memory()?));
        self.samples.repeated = self.rig.repeated.take();
        Ok(self.samples)
    }

    /// Starts both systems with empty data, writes every key once, records their memory, and verifies the data.
    fn fresh(&mut self, round: u32) -> Result<Pair, BenchError> {
        let [lockstep, etcd] = ["lockstep", "etcd"].map(|name| self.rig.folder.join(name));
        for folder in [&lockstep, &etcd] {
            match fs::remove_dir_all(folder) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(io(error)),
            }
            fs::create_dir_all(folder).map_err(io)?;
        }
        let mut pair = Pair {
            lockstep: System::lockstep(&self.plan.replica, &lockstep, &self.rig.runtime, self.rig.interrupted)?,
            etcd: System::etcd(&self.plan.etcd, &etcd, self.rig.interrupted)?,
        };
        let mut memory = Vec::new();
        for api in [Api::StreamPut, Api::EtcdPut] {
            let (system, _) = pair.of(api);
            self.rig.fill(system, api, &self.values, KEYS)?;
            memory.push(system.memory()?);
            self.rig.read_back(system, api, &self.values, KEYS, true)?;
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

    /// Measures one row once.
    fn sample(&mut self, round: u32, pair: &mut Pair, api: Api, level: Concurrency) -> Result<(), BenchError> {
        let span = Span::Timed { warm_up: self.plan.warm_up, measured: self.plan.measured };
        let (system, other) = pair.of(api);
        let sample = self.rig.retry(|rig| {
            let source = Source::random(rig.seed(), KEYS);
            rig.sample(system, Some(other), |target, at_edge| {
                generator::run(&target.load(api, level), span, &self.values, source, rig.interrupted, at_edge)
            })
        })?;
        eprintln!("round {round}/{} {} {}: {sample}", self.plan.rounds, level.requests(), api.path());
        self.samples.add(api, level, sample);
        Ok(())
    }
}

pub(crate) fn io(error: io::Error) -> BenchError {
    BenchError::Failed(error.to_string())
}
