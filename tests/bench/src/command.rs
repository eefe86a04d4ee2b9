//! The subcommands, which are the measurements that have their own options.

use std::path::Path;

use clap::Subcommand;

use crate::report::Part;
use crate::rig::Rig;
use crate::{BenchError, Cli, delivery, etcd, machine_of, operator, scaling, soak, versions, write_part};

/// A measurement.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Send the same calls to Lockstep's Etcd machine and to etcd
    Etcd(etcd::Options),
    /// Vary the keys, the value size, the clients and the replicas, and measure restarts and a catch-up
    Scaling(scaling::Options),
    /// Run a large service under load, through snapshots, a leader kill and the replacement of a replica
    Soak(soak::Options),
    /// Measure the idle latency and the rate of the delivery worker
    Delivery(delivery::Options),
    /// Report the figures of tests/bench/operator
    Operator(operator::Options),
}

impl Command {
    /// Runs the measurement and writes its report. A run that completes with a failure is reported, and then fails.
    pub(crate) fn run(&self, cli: &Cli, rig: &Rig<'_>) -> Result<(), BenchError> {
        let conditions = |program: &Path, etcd: Option<&Path>| {
            let programs: Vec<&Path> = [program].into_iter().chain(etcd).collect();
            vec![machine_of(rig.folder), versions(&programs)]
        };
        let charts = cli.charts.as_deref().or_else(|| cli.report.as_deref()?.parent());
        let (part, text, failure) = match self {
            Command::Etcd(options) => {
                let conditions = [conditions(&cli.replica, options.etcd.as_deref()), vec![options.text()]].concat();
                (Part::Etcd, etcd::measure(options, &cli.replica, rig)?.text(&conditions), None)
            }
            Command::Scaling(options) => {
                let conditions = conditions(&cli.replica, options.etcd.as_deref());
                let results = scaling::measure(options, &cli.replica, rig)?;
                (Part::Scaling, results.text(&conditions, charts)?, results.failed.first().cloned())
            }
            Command::Soak(options) => {
                let conditions = conditions(&cli.replica, None);
                let results = soak::run(options, &cli.replica, rig)?;
                (Part::Soak, results.text(&conditions, charts)?, results.failure())
            }
            Command::Delivery(options) => {
                (Part::Delivery, delivery::measure(options, &cli.replica, &conditions(&cli.replica, None), rig)?, None)
            }
            Command::Operator(options) => {
                (Part::Operator, operator::report(options, &conditions(&options.operator, None), charts)?, None)
            }
        };
        print!("{text}");
        if let Some(file) = &cli.report {
            write_part(file, part, &text)?;
        }
        failure.map_or(Ok(()), |why| Err(BenchError::Failed(why)))
    }
}
