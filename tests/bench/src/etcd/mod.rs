//! Sends the same calls of etcd's API to three replicas with the Etcd machine and to three etcd members.

mod client;
mod results;
mod tool;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use lockstep_types::Genesis;

pub(crate) use self::client::{EtcdClient, key_range};
use self::results::Results;
use crate::api::Api;
use crate::generator::{self, Measured, Span};
use crate::machines::order;
use crate::report::grouped;
use crate::rig::{AtEdge, Fresh, Leader, Rig};
use crate::samples::CONCURRENCY_LEVELS;
use crate::systems::System;
use crate::workload::{KEY_BYTES, KEYS, KEYS_MAX, Revisions, Source, VALUE_BYTES, Values, key};
use crate::{BenchError, seconds, watch};

/// The requests that etcd's tool sends for each second of `--seconds`. It has no time limit of its own.
const TOOL_REQUESTS_PER_SECOND: f64 = 10_000.0;

/// The options of the comparison.
#[derive(Args)]
#[command(args_override_self = true)]
pub(crate) struct Options {
    /// The etcd binary
    #[arg(long, value_name = "FILE")]
    pub(crate) etcd: Option<PathBuf>,

    /// etcd's benchmark tool, for the rows tool-put and tool-range
    #[arg(long, value_name = "FILE")]
    tool: Option<PathBuf>,

    /// The rows to measure [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    rows: Vec<Row>,

    /// Measure only this system
    #[arg(long, value_name = "NAME")]
    system: Option<Contender>,

    /// Number of rounds; each round measures every row once
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,

    /// Seconds of warm-up load before each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 0.5, value_parser = seconds)]
    warm_up: f64,

    /// Seconds of each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 2.0, value_parser = seconds)]
    seconds: f64,

    /// The number of keys under load
    #[arg(long, value_name = "COUNT", default_value_t = KEYS, value_parser = value_parser!(u64).range(1..=KEYS_MAX))]
    keys: u64,

    /// The number of keys of the row memory
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000)]
    #[arg(value_parser = value_parser!(u64).range(1..=KEYS_MAX))]
    memory_keys: u64,
}

/// One of the two systems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Contender {
    Lockstep,
    Etcd,
}

impl Contender {
    pub(crate) const ALL: [Contender; 2] = [Contender::Lockstep, Contender::Etcd];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Contender::Lockstep => "Lockstep",
            Contender::Etcd => "etcd",
        }
    }
}

/// A measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Row {
    /// Put, 1,024 in flight
    Put,
    /// Txn that compares mod_revision and puts, 1,024 in flight
    Txn,
    /// Linearizable Range of one key, 1,024 in flight
    Range,
    /// Put, one in flight
    Latency,
    /// Paging through all keys
    Page,
    /// Events to 1,000 watchers
    Watch,
    /// The put workload of etcd's tool
    ToolPut,
    /// The range workload of etcd's tool
    ToolRange,
    /// Resident memory
    Memory,
}

impl Options {
    /// Describes the rounds.
    pub(crate) fn text(&self) -> String {
        format!(
            "{} interleaved rounds on {} keys; each measures every row for {} s after a warm-up of {} s. etcd's tool \
             sends {} requests. Figures are medians, with min..max in parentheses.",
            self.rounds,
            grouped(self.keys as f64),
            self.seconds,
            self.warm_up,
            grouped(self.tool_requests() as f64)
        )
    }

    fn has(&self, row: Row) -> bool {
        self.rows.is_empty() || self.rows.contains(&row)
    }

    fn tool_requests(&self) -> u64 {
        (self.seconds * TOOL_REQUESTS_PER_SECOND) as u64
    }
}

/// Runs the selected rows.
pub(crate) fn measure(options: &Options, replica: &Path, rig: &Rig<'_>) -> Result<Results, BenchError> {
    let contenders: Vec<_> = Contender::ALL.into_iter().filter(|it| options.system.is_none_or(|s| s == *it)).collect();
    let selected = |rows: &[Row]| rows.iter().copied().filter(|row| options.has(*row)).collect::<Vec<_>>();
    let own_rows = selected(&[Row::Put, Row::Txn, Row::Range, Row::Latency, Row::Page, Row::Watch]);
    let tool_rows = selected(&[Row::ToolRange, Row::ToolPut]);
    if options.etcd.is_none() && contenders.contains(&Contender::Etcd) {
        return Err(BenchError::Failed("give --etcd, or --system lockstep".to_owned()));
    }
    if options.tool.is_none() && !tool_rows.is_empty() {
        return Err(BenchError::Failed("give --tool, or --rows without tool-put and tool-range".to_owned()));
    }
    let results = Results { keys: options.keys, memory_keys: options.memory_keys, ..Results::default() };
    let mut bench = Bench { options, replica, rig, values: Values::new(), results };
    if !own_rows.is_empty() || !tool_rows.is_empty() {
        let start = |contender: &Contender| Ok((*contender, bench.filled(*contender, options.keys)?));
        let mut systems = contenders.iter().map(start).collect::<Result<Vec<_>, BenchError>>()?;
        // The tool adds keys of its own, so it runs last.
        bench.rounds(&own_rows, &mut systems)?;
        bench.rounds(&tool_rows, &mut systems)?;
        for (_, system) in &mut systems {
            rig.read_back(system, Api::EtcdRange, &bench.values, options.keys, false)?;
        }
    }
    for contender in contenders.into_iter().filter(|_| options.has(Row::Memory)) {
        let memory = bench.filled(contender, options.memory_keys)?.memory()?;
        bench.results.memory.insert(contender, memory);
    }
    Ok(Results { repeated: rig.repeated.take(), ..bench.results })
}

struct Bench<'a> {
    options: &'a Options,
    replica: &'a Path,
    rig: &'a Rig<'a>,
    values: Values,
    results: Results,
}

impl Bench<'_> {
    /// Starts a system, writes every key once and verifies the data.
    fn filled(&self, contender: Contender, keys: u64) -> Result<Fresh, BenchError> {
        let Rig { runtime, interrupted, .. } = self.rig;
        eprintln!("{}: writing {keys} keys", contender.name());
        let mut system = self.rig.start(|folder| match (contender, &self.options.etcd) {
            (Contender::Etcd, Some(etcd)) => System::etcd(etcd, folder, interrupted),
            _ => System::with_machine(self.replica, Genesis::ETCD, 0, folder, runtime, interrupted),
        })?;
        self.rig.fill(&mut system, Api::EtcdPut, &self.values, keys)?;
        self.rig.read_back(&mut system, Api::EtcdRange, &self.values, keys, true)?;
        self.rig.await_idle(&mut system)?;
        Ok(system)
    }

    fn rounds(&mut self, rows: &[Row], systems: &mut [(Contender, Fresh)]) -> Result<(), BenchError> {
        for round in 1..=self.options.rounds {
            for &row in rows {
                for index in order(round, systems.len()) {
                    let (before, rest) = systems.split_at_mut(index);
                    let ((contender, system), after) = rest.split_first_mut().expect("the index is in range");
                    let other = before.first().or(after.first()).map(|(_, system)| &**system);
                    let mut conflicts = 0;
                    let sample = self.rig.retry(|rig| {
                        rig.sample(system, other, |leader, at_edge| self.load(row, leader, &mut conflicts, at_edge))
                    })?;
                    eprintln!("round {round}/{}, {row:?}, {}: {sample}", self.options.rounds, contender.name());
                    self.results.samples.entry((row, *contender)).or_default().push(sample);
                    if row == Row::Txn {
                        *self.results.conflicts.entry(*contender).or_default() += conflicts;
                    }
                    if matches!(row, Row::Put | Row::Txn | Row::ToolPut) {
                        let leader = self.rig.leader(system)?.address;
                        self.rig.runtime.block_on(async { EtcdClient::connect(leader).await?.compact().await })?;
                    }
                    self.rig.await_idle(system)?;
                }
            }
        }
        Ok(())
    }

    /// Runs the load of a row, and adds the number of failed comparisons to `conflicts`.
    fn load(&self, row: Row, leader: Leader, conflicts: &mut u64, at_edge: AtEdge<'_>) -> Result<Measured, BenchError> {
        let Bench { options, rig, values, .. } = self;
        let (keys, seed, [most, _, single]) = (options.keys, rig.seed(), CONCURRENCY_LEVELS);
        let [warm_up, measured] = [options.warm_up, options.seconds].map(Duration::from_secs_f64);
        let (span, random) = (Span::Timed { warm_up, measured }, Source::random(seed, keys));
        let generate = |api, level, source, at_edge: AtEdge<'_>| {
            generator::run(&leader.load(api, level), span, values, source, rig.interrupted, at_edge)
        };
        let run_tool = |workload: String, at_edge: AtEdge<'_>| {
            let program = options.tool.as_deref().expect("the rows of the tool need --tool");
            tool::run(rig, program, leader, &workload, options.tool_requests(), at_edge)
        };
        let client = || EtcdClient::connect(leader.address);
        match row {
            Row::Put => generate(Api::EtcdPut, most, random, at_edge),
            Row::Range => generate(Api::EtcdRange, most, random, at_edge),
            Row::Latency => generate(Api::EtcdPut, single, random, at_edge),
            Row::Txn => {
                let stored = || rig.runtime.block_on(async { client().await?.revisions(keys).await });
                let known = Arc::new(Revisions::new(stored()?));
                let measured = generate(Api::EtcdTxn, most, Source::updates(seed, Arc::clone(&known)), at_edge)?;
                if !stored()?.into_iter().eq((0..keys).map(|key| known.of(key))) {
                    return Err(BenchError::Failed("the stored revisions differ from those of the responses".into()));
                }
                *conflicts += known.conflicts.load(Ordering::Relaxed);
                Ok(measured)
            }
            Row::Page => rig.runtime.block_on(async { client().await?.page(values, keys, measured, at_edge).await }),
            Row::Watch => watch::run(leader.address, span, values, random, rig.interrupted, at_edge),
            Row::ToolPut => run_tool(
                format!("put --key-size={KEY_BYTES} --val-size={VALUE_BYTES} --key-space-size={keys}"),
                at_edge,
            ),
            Row::ToolRange => run_tool(format!("range {}", String::from_utf8_lossy(&key(0))), at_edge),
            Row::Memory => unreachable!("memory is not measured in rounds"),
        }
    }
}
