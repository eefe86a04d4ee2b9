//! Measures how Lockstep scales with keys, value size, clients and replicas, how it recovers a large state, and how it
//! serves one that is larger than its memory.

mod large;
mod limited;
mod recovery;
mod results;
mod service;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};

use self::recovery::{Load, STEADY_LOAD};
use self::results::{Point, Results};
pub(crate) use self::service::{KEY_BYTES, KEY_OVERHEAD, SNAPSHOTS_TAKEN, Service, Shape};
use self::service::{Overwrites, timed};
use crate::etcd::Contender;
use crate::generator::Span;
use crate::report::grouped;
use crate::rig::Rig;
use crate::samples::{CONCURRENCY_LEVELS, Concurrency};
use crate::workload::{KEYS, KEYS_MAX, VALUE_BYTES};
use crate::{BenchError, seconds};

/// The smallest number of keys, which gives each writer of a steady load some.
pub(crate) const KEYS_MIN: u64 = 1000;
/// The largest value. A unary call of the generator must fit in one HTTP/2 frame.
pub(crate) const VALUE_BYTES_MAX: i64 = 16_000;

/// The options of the scaling run.
#[derive(Args)]
#[command(args_override_self = true)]
pub(crate) struct Options {
    /// The etcd binary; without it, only Lockstep is measured
    #[arg(long, value_name = "FILE")]
    pub(crate) etcd: Option<PathBuf>,

    /// Measure only this system
    #[arg(long, value_name = "NAME")]
    system: Option<Contender>,

    /// The parts to run [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    parts: Vec<Part>,

    /// The numbers of keys of the part keys
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "100000,1000000,3000000,10000000")]
    #[arg(value_parser = value_parser!(u64).range(KEYS_MIN..=KEYS_MAX))]
    keys: Vec<u64>,

    /// The sizes in bytes of the part values
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "64,256,1024,4096")]
    #[arg(value_parser = value_parser!(u16).range(8..=VALUE_BYTES_MAX))]
    values: Vec<u16>,

    /// The requests in flight of the part clients; each connection has up to 64
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,16,64,256,1024,4096")]
    #[arg(value_parser = value_parser!(u16).range(1..=16_384))]
    clients: Vec<u16>,

    /// The numbers of replicas of the part replicas
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,3,5,7")]
    #[arg(value_parser = value_parser!(u8).range(1..=7))]
    replicas: Vec<u8>,

    /// The number of keys of the parts values, clients and replicas
    #[arg(long, value_name = "COUNT", default_value_t = KEYS)]
    #[arg(value_parser = value_parser!(u64).range(KEYS_MIN..=KEYS_MAX))]
    base_keys: u64,

    /// The number of keys of the parts restart and catch-up
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000)]
    #[arg(value_parser = value_parser!(u64).range(KEYS_MIN..=KEYS_MAX))]
    recovery_keys: u64,

    /// The numbers of keys of the part memory, whose values have 1 KiB
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "500000,5200000")]
    #[arg(value_parser = value_parser!(u64).range(KEYS_MIN..=KEYS_MAX))]
    limited_keys: Vec<u64>,

    /// The memory limit of each member in the part memory, which needs the right to create cgroups
    #[arg(long, value_name = "MIB", default_value_t = 512, value_parser = value_parser!(u64).range(64..=1 << 20))]
    memory: u64,

    /// The size of the state in the part large, which has one replica with 1 GiB of memory
    #[arg(long, value_name = "MIB", default_value_t = 20 << 10, value_parser = value_parser!(u64).range(16..=1 << 20))]
    large_state: u64,

    /// Skip etcd above this number of keys
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000)]
    etcd_keys_max: u64,

    /// The least seconds of each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 5.0, value_parser = seconds)]
    seconds: f64,
}

/// A part of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    Keys,
    Values,
    Clients,
    Replicas,
    Restart,
    CatchUp,
    Memory,
    Large,
}

impl Options {
    fn has(&self, part: Part) -> bool {
        self.parts.is_empty() || self.parts.contains(&part)
    }
}

/// Runs the selected parts.
pub(crate) fn measure(options: &Options, replica: &Path, rig: &Rig<'_>) -> Result<Results, BenchError> {
    let programs = [(Contender::Lockstep, Some(replica)), (Contender::Etcd, options.etcd.as_deref())];
    let programs = programs.into_iter().filter(|(contender, _)| options.system.is_none_or(|only| only == *contender));
    let programs: Vec<_> = programs.filter_map(|(contender, program)| Some((contender, program?))).collect();
    if programs.is_empty() {
        return Err(BenchError::Failed("--system etcd needs --etcd".to_owned()));
    }
    let (time, base_keys, recovery_keys) =
        (Duration::from_secs_f64(options.seconds), options.base_keys, options.recovery_keys);
    let results = Results { base_keys, recovery_keys, memory_mib: options.memory, ..Results::default() };
    let mut bench = Bench { options, rig, time, results };
    let base = Shape { keys: base_keys, value_bytes: VALUE_BYTES, replicas: 3, memory: None };
    let keys = options.keys.iter().map(|&keys| (Part::Keys, keys, Shape { keys, ..base }));
    let values = options.values.iter().map(|&it| (Part::Values, it.into(), Shape { value_bytes: it.into(), ..base }));
    let replicas =
        options.replicas.iter().map(|&replicas| (Part::Replicas, replicas.into(), Shape { replicas, ..base }));
    for (part, position, shape) in keys.chain(values).chain(replicas).filter(|(part, ..)| options.has(*part)) {
        for &(contender, program) in &programs {
            bench.attempt(contender, program, shape, |bench, service| {
                let overwrites = rig.retry(|rig| service.overwrite_cycles(rig, time))?;
                bench.record(part, position, contender, service, overwrites)
            })?;
        }
    }
    for &(contender, program) in programs.iter().filter(|_| options.has(Part::Clients)) {
        bench.attempt(contender, program, base, |bench, service| bench.clients(contender, service))?;
    }
    if programs[0].0 == Contender::Lockstep && (options.has(Part::Restart) || options.has(Part::CatchUp)) {
        bench.attempt(Contender::Lockstep, replica, Shape { keys: recovery_keys, ..base }, Bench::recover)?;
    }
    for &keys in options.limited_keys.iter().filter(|_| options.has(Part::Memory)) {
        let shape = Shape { keys, value_bytes: limited::VALUE_BYTES, memory: Some(options.memory << 20), ..base };
        programs.iter().try_for_each(|&(contender, program)| bench.limited(contender, program, shape))?;
    }
    if programs[0].0 == Contender::Lockstep && options.has(Part::Large) {
        bench.large(replica)?;
    }
    Ok(Results { repeated: rig.repeated.take(), ..bench.results })
}

struct Bench<'a> {
    options: &'a Options,
    rig: &'a Rig<'a>,
    time: Duration,
    results: Results,
}

impl Bench<'_> {
    /// Measures a fresh service. One that does not fit or that fails is recorded, and the run continues.
    fn attempt(
        &mut self,
        contender: Contender,
        program: &Path,
        shape: Shape,
        measure: impl FnOnce(&mut Self, &mut Service) -> Result<(), BenchError>,
    ) -> Result<(), BenchError> {
        let Shape { keys, value_bytes, replicas, .. } = shape;
        let (name, keys_max) = (contender.name(), self.options.etcd_keys_max);
        let what =
            format!("{name} with {} keys, values of {value_bytes} bytes and {replicas} members", grouped(keys as f64));
        let is_too_slow = contender == Contender::Etcd && keys > keys_max;
        let too_slow = || format!("filling etcd with more than {} keys takes too long", grouped(keys_max as f64));
        if let Some(why) = is_too_slow.then(too_slow).or(shape.misfit(self.rig.folder)?) {
            eprintln!("skipped {what}: {why}");
            self.results.skipped.push(format!("{what}: {why}"));
            return Ok(());
        }
        let outcome = Service::filled(self.rig, contender, program, shape)
            .and_then(|mut service| measure(self, &mut service).inspect_err(|_| eprint!("{}", service.system.logs())));
        if let Err(BenchError::Failed(why)) = outcome {
            eprintln!("failed: {what}: {why}");
            self.results.failed.push(format!("{what}: {why}"));
            return Ok(());
        }
        outcome
    }

    fn record(
        &mut self,
        part: Part,
        position: u64,
        contender: Contender,
        service: &Service,
        overwrites: Overwrites,
    ) -> Result<(), BenchError> {
        let Overwrites { sample, amplification, .. } = overwrites;
        let (memory_per_key, resident) = (service.memory_per_key, service.system.memory()?.resident);
        eprintln!(
            "{part:?} {position}, {}: {sample}, {amplification:.2} device bytes, {memory_per_key:.0} bytes per key",
            contender.name()
        );
        self.results.points.push(Point { part, position, contender, overwrites, memory_per_key, resident });
        Ok(())
    }

    fn clients(&mut self, contender: Contender, service: &mut Service) -> Result<(), BenchError> {
        for &clients in &self.options.clients {
            let connections = usize::from(clients).div_ceil(CONCURRENCY_LEVELS[0].each);
            let level = Concurrency::new(connections, usize::from(clients) / connections);
            let overwrites = self.rig.retry(|rig| service.overwrite(rig, level, timed(self.time)))?;
            self.record(Part::Clients, level.requests() as u64, contender, service, overwrites)?;
        }
        Ok(())
    }

    /// Like [`Self::attempt`], with each member in a cgroup that has the shape's memory limit.
    fn attempt_under_limit(
        &mut self,
        contender: Contender,
        program: &Path,
        shape: Shape,
        measure: impl FnOnce(&mut Self, &mut Service) -> Result<(), BenchError>,
    ) -> Result<(), BenchError> {
        let mebibytes = shape.memory.expect("the shape has a limit") >> 20;
        match limited::Cgroups::new(self.rig.folder, program, mebibytes) {
            Ok(cgroups) => self.attempt(contender, &cgroups.program, shape, measure),
            Err(error) => {
                let name = contender.name();
                self.results.skipped.push(format!("{name} with {mebibytes} MiB of memory: no cgroup: {error}"));
                Ok(())
            }
        }
    }

    fn limited(&mut self, contender: Contender, program: &Path, shape: Shape) -> Result<(), BenchError> {
        self.attempt_under_limit(contender, program, shape, |bench, service| {
            // The caches need time to settle.
            let limited = limited::measure(bench.rig, contender, service, 4 * bench.time)?;
            bench.results.limited.push(limited);
            Ok(())
        })
    }

    fn large(&mut self, program: &Path) -> Result<(), BenchError> {
        let value_bytes = VALUE_BYTES_MAX as usize;
        let keys = (self.options.large_state << 20).div_ceil((KEY_BYTES + value_bytes) as u64);
        let shape = Shape { keys, value_bytes, replicas: 1, memory: Some(large::MEMORY_MIB << 20) };
        self.attempt_under_limit(Contender::Lockstep, program, shape, |bench, service| {
            bench.results.large = Some(large::measure(bench.rig, service, bench.time)?);
            Ok(())
        })
    }

    fn restart(&mut self, service: &mut Service) -> Result<(), BenchError> {
        let rig = self.rig;
        let mut restart = |service: &mut Service, load, lead, when| {
            recovery::restart(rig, service, load, lead, when).map(|restart| self.results.restarts.push(restart))
        };
        restart(service, STEADY_LOAD, Duration::ZERO, "after the fill")?;
        let Overwrites { sample, elapsed, cycles, .. } = service.overwrite_cycles(rig, Duration::ZERO)?;
        let cycle = elapsed / cycles.unwrap_or(1);
        restart(service, STEADY_LOAD, Duration::ZERO, "after snapshot cycles at the top rate")?;

        // The top rate has ended the mirrors of a state in memory, and the next ones wait for a snapshot.
        restart(service, STEADY_LOAD, cycle * 3 / 2, "at 2,000 puts a second")?;
        let moderate = Load::of(sample.per_second / 4.0, service.shape);
        restart(service, moderate, cycle, "at a quarter of the top rate")?;

        let burst = Span::Timed { warm_up: Duration::ZERO, measured: cycle / 4 };
        service.overwrite(rig, CONCURRENCY_LEVELS[0], burst)?;
        restart(service, STEADY_LOAD, Duration::ZERO, "after a quarter of a cycle at the top rate")
    }

    fn recover(&mut self, service: &mut Service) -> Result<(), BenchError> {
        let rig = self.rig;
        if self.options.has(Part::Restart) {
            self.restart(service)?;
        }
        if self.options.has(Part::CatchUp) {
            self.results.catch_up = Some(recovery::catch_up(rig, service, STEADY_LOAD, self.time)?);
        }
        Ok(())
    }
}
