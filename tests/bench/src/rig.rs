//! What the measurements share: starting and filling a system, and sampling its cost under a load.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lockstep_types::ServiceId;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::api::Api;
use crate::generator::{self, Edge, Load, Measured, Span};
use crate::machine::{self, Disk};
use crate::rounds::{RETRIES, io};
use crate::samples::{CONCURRENCY_LEVELS, Concurrency, Sample};
use crate::systems::System;
use crate::workload::{Source, Values};
use crate::{BenchError, readback};

/// A system is idle if it uses at most a tenth of a core for this time.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);
/// How long a system may take to become idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The surroundings of a run.
pub(crate) struct Rig<'a> {
    /// The directory for all data.
    pub(crate) folder: &'a Path,
    pub(crate) interrupted: &'a AtomicBool,
    pub(crate) runtime: Runtime,
    /// The errors that caused a measurement to be repeated.
    pub(crate) repeated: RefCell<Vec<String>>,
    pub(crate) disk: Disk,
    seeds: Cell<u64>,
}

/// A system with its own directory. The fields are dropped in order, so the members end before their data is removed.
pub(crate) struct Fresh {
    system: System,
    _data: TempDir,
}

impl Deref for Fresh {
    type Target = System;

    fn deref(&self) -> &System {
        &self.system
    }
}

impl DerefMut for Fresh {
    fn deref_mut(&mut self) -> &mut System {
        &mut self.system
    }
}

/// The leader of a system.
#[derive(Clone, Copy)]
pub(crate) struct Leader {
    pub(crate) address: SocketAddr,
    service: ServiceId,
}

impl Leader {
    pub(crate) fn load(self, api: Api, level: Concurrency) -> Load {
        let Leader { address, service } = self;
        Load { api, address, service, connections: level.connections, in_flight_each: level.each }
    }
}

/// The function that a load calls when its measured interval begins and when it ends.
pub(crate) type AtEdge<'a> = &'a mut dyn FnMut(Edge) -> Result<(), BenchError>;

/// The kernel's counters at the start or the end of a measurement.
struct Counts {
    at: Instant,
    servers: Duration,
    others: Duration,
    busy: Duration,
    flushes: u64,
}

impl<'a> Rig<'a> {
    pub(crate) fn new(folder: &'a Path, interrupted: &'a AtomicBool) -> Result<Self, BenchError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(io)?;
        let disk = Disk::of(folder).map_err(io)?;
        Ok(Rig { folder, interrupted, runtime, repeated: RefCell::default(), disk, seeds: Cell::new(0) })
    }

    pub(crate) fn check_interrupt(&self) -> Result<(), BenchError> {
        if self.interrupted.load(Ordering::Relaxed) { Err(BenchError::Interrupted) } else { Ok(()) }
    }

    /// Returns a new seed, so that each load writes distinct values.
    pub(crate) fn seed(&self) -> u64 {
        self.seeds.replace(self.seeds.get() + 1)
    }

    /// Starts a system in a new directory, and prints its process ids for profilers.
    pub(crate) fn start(&self, start: impl FnOnce(&Path) -> Result<System, BenchError>) -> Result<Fresh, BenchError> {
        let data = TempDir::new_in(self.folder).map_err(io)?;
        let system = start(data.path())?;
        let ids: Vec<String> = system.processes().map(|process| process.id().to_string()).collect();
        eprintln!("started processes {}", ids.join(","));
        Ok(Fresh { system, _data: data })
    }

    pub(crate) fn leader(&self, system: &mut System) -> Result<Leader, BenchError> {
        Ok(Leader { address: system.leader(self.interrupted)?, service: system.service })
    }

    /// Writes each of the first `keys` keys once.
    pub(crate) fn fill(&self, system: &mut System, api: Api, values: &Values, keys: u64) -> Result<(), BenchError> {
        let load = self.leader(system)?.load(api, CONCURRENCY_LEVELS[0]);
        generator::run(&load, Span::All, values, Source::each(keys), self.interrupted, &mut |_| Ok(())).map(drop)
    }

    /// Verifies a sample of the keys. See [`readback::check`].
    pub(crate) fn read_back(
        &self,
        system: &mut System,
        api: Api,
        values: &Values,
        keys: u64,
        first: bool,
    ) -> Result<(), BenchError> {
        let leader = system.leader(self.interrupted)?;
        self.runtime.block_on(readback::check(api, leader, values, keys, first))
    }

    /// Waits until the system has finished its background work.
    pub(crate) fn await_idle(&self, system: &mut System) -> Result<(), BenchError> {
        let began = Instant::now();
        while began.elapsed() < IDLE_TIMEOUT {
            let before = system.cpu()?;
            std::thread::sleep(IDLE_INTERVAL);
            system.check(self.interrupted)?;
            if system.cpu()? - before <= IDLE_INTERVAL / 10 {
                return Ok(());
            }
        }
        Err(BenchError::Failed(format!("the servers were still busy {IDLE_TIMEOUT:?} after a load")))
    }

    /// Repeats a measurement that fails, and records why.
    pub(crate) fn retry<T>(&self, mut attempt: impl FnMut(&Self) -> Result<T, BenchError>) -> Result<T, BenchError> {
        for _ in 0..RETRIES {
            match attempt(self) {
                Err(BenchError::Failed(why)) => {
                    eprintln!("retrying: {why}");
                    self.repeated.borrow_mut().push(why);
                }
                outcome => return outcome,
            }
        }
        attempt(self)
    }

    /// Runs `load` against the leader of `system` and measures its cost. `other` is a system that idles meanwhile.
    pub(crate) fn sample(
        &self,
        system: &mut System,
        other: Option<&System>,
        load: impl FnOnce(Leader, AtEdge<'_>) -> Result<Measured, BenchError>,
    ) -> Result<Sample, BenchError> {
        let leader = self.leader(system)?;
        let mut edges = Vec::new();
        // A scrape costs the servers CPU time, so scrape outside the measured interval.
        let (syncs, began) = (system.syncs()?, Instant::now());
        let measured = load(leader, &mut |edge| {
            assert_eq!(edge, if edges.is_empty() { Edge::Begin } else { Edge::End }, "a begin, then an end");
            edges.push(Counts {
                at: Instant::now(),
                servers: system.cpu()?,
                others: other.map_or(Ok(Duration::ZERO), System::cpu)?,
                busy: machine::busy().map_err(io)?,
                flushes: self.disk.flushes().map_err(io)?,
            });
            Ok(())
        })?;
        let all = began.elapsed();
        let syncs = system.syncs()? - syncs;
        if system.leader(self.interrupted)? != leader.address {
            return Err(BenchError::Failed("the leader changed during the measurement".to_owned()));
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
