//! Measures what TLS costs: streaming puts with required TLS on the client and peer ports, against plaintext.

use std::fs;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

use lockstep_tls::{Authority, Certificates, Identity, Role, ServiceName, TlsError, Validity};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::api::Api;
use crate::generator::{self, Edge, Load, Measured, Span};
use crate::machines::order;
use crate::report::{NOISE_MAX, line, one_digit, percent, table, two_digits, whole};
use crate::rounds::io;
use crate::samples::{CONCURRENCY_LEVELS, Spread};
use crate::systems::System;
use crate::workload::{KEYS, Source, Values};
use crate::{BenchError, machine, readback};

/// The share of the plaintext rate that TLS must reach.
const RATE_MIN: f64 = 0.85;
/// The names of the rows, in the order of the services.
const ROWS: [&str; 2] = ["plaintext", "TLS"];

/// The program to run and the sizes of the measurements.
pub(crate) struct Plan<'a> {
    pub(crate) replica: &'a Path,
    pub(crate) rounds: u32,
    pub(crate) warm_up: Duration,
    pub(crate) measured: Duration,
}

impl Plan<'_> {
    /// Describes the rounds.
    pub(crate) fn text(&self) -> String {
        format!(
            "{} interleaved rounds on {KEYS} keys; each measures both rows for {} s after a warm-up of {} s. Figures \
             are medians, with min..max in parentheses.",
            self.rounds,
            self.measured.as_secs_f64(),
            self.warm_up.as_secs_f64()
        )
    }
}

/// One measurement under load.
#[derive(Clone, Copy, Debug)]
struct Sample {
    per_second: f64,
    p50_millis: f64,
    /// The CPU time of the three replicas for each request.
    cpu_micros: f64,
    /// The share of the machine's CPU time that other processes used, including the idle service.
    elsewhere: f64,
}

/// The samples of each of the [`ROWS`].
#[derive(Debug, Default)]
pub(crate) struct Results([Vec<Sample>; 2]);

/// Runs both services, with their data under `folder`. They take turns under load.
pub(crate) fn measure(plan: &Plan<'_>, folder: &Path, interrupted: &AtomicBool) -> Result<Results, BenchError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(io)?;
    let bench = Bench { interrupted, runtime, values: Values::new() };
    let (plain, secure) = (TempDir::new_in(folder).map_err(io)?, TempDir::new_in(folder).map_err(io)?);
    let mut systems = [
        System::lockstep(plan.replica, plain.path(), &bench.runtime, interrupted)?,
        System::with_tls(plan.replica, 1, secure.path(), &bench.runtime, interrupted)?,
    ];
    for system in &mut systems {
        bench.load(system, Span::All, Source::each(KEYS))?;
    }
    let (span, mut results) = (Span::Timed { warm_up: plan.warm_up, measured: plan.measured }, Results::default());
    for round in 1..=plan.rounds {
        for index in order(round, ROWS.len()) {
            let sample = bench.load(&mut systems[index], span, Source::random(round.into(), KEYS))?;
            eprintln!(
                "round {round}, {}: {:.0}/s, server CPU {:.1} µs",
                ROWS[index], sample.per_second, sample.cpu_micros
            );
            results.0[index].push(sample);
        }
    }
    for system in &systems {
        let client = system.connect(&bench.runtime, lockstep_client::TIMEOUT)?;
        bench.runtime.block_on(readback::check_with(client, &bench.values, KEYS))?;
    }
    Ok(results)
}

/// Creates a CA, writes the replicas' certificate into `directory`, and returns an admin's.
pub(crate) fn issue(directory: &Path) -> Result<Certificates, BenchError> {
    let failed = |error: TlsError| BenchError::Failed(format!("failed to issue certificates: {error}"));
    let validity = Validity::starting(SystemTime::now(), Duration::from_hours(168));
    let authority = Authority::generate(validity).map_err(failed)?;
    let service = ServiceName::new("bench", "kv").expect("both are DNS labels");
    let issue = |identity| authority.issue_files(&identity, &[], validity).map_err(failed);
    fs::create_dir_all(directory).map_err(io)?;
    for (name, content) in issue(Identity::replica(service.clone()))?.files() {
        fs::write(directory.join(name), content).map_err(io)?;
    }
    Certificates::from_pem(issue(Identity::client(service, Role::Admin))?).map_err(failed)
}

struct Bench<'a> {
    interrupted: &'a AtomicBool,
    runtime: Runtime,
    values: Values,
}

impl Bench<'_> {
    fn load(&self, system: &mut System, span: Span, source: Source) -> Result<Sample, BenchError> {
        let (level, address) = (CONCURRENCY_LEVELS[0], system.leader(self.interrupted)?);
        let (api, service) = (Api::StreamPut, system.service);
        let load = Load { api, address, service, connections: level.connections, in_flight_each: level.each };
        let mut edges = Vec::new();
        let mut at_edge = |_: Edge| -> Result<(), BenchError> {
            edges.push((system.cpu()?, machine::busy().map_err(io)?));
            Ok(())
        };
        let Measured { completed, elapsed, cpu, p50, .. } = generator::run_over(
            system.routes.tls(),
            &load,
            span,
            &self.values,
            source,
            self.interrupted,
            &mut at_edge,
        )?;
        if system.leader(self.interrupted)? != address {
            return Err(BenchError::Failed("the leader changed during the measurement".to_owned()));
        }
        let [from, to] = edges[..] else { panic!("a run has two edges") };
        let (servers, busy) = (to.0 - from.0, to.1 - from.1);
        let processors = std::thread::available_parallelism().map_err(io)?.get() as f64;
        Ok(Sample {
            per_second: completed as f64 / elapsed.as_secs_f64(),
            p50_millis: p50.as_secs_f64() * 1e3,
            cpu_micros: servers.as_secs_f64() * 1e6 / completed as f64,
            elsewhere: busy.saturating_sub(servers + cpu).as_secs_f64() / elapsed.as_secs_f64() / processors,
        })
    }
}

impl Results {
    /// Returns the tables as Markdown, preceded by a list of the `conditions`.
    pub(crate) fn text(&self, conditions: &[String]) -> String {
        let mut out = String::new();
        conditions.iter().for_each(|condition| line(&mut out, &format!("- {condition}")));
        let elsewhere = Spread::of(self.0.iter().flatten().map(|sample| sample.elsewhere));
        let share = percent(elsewhere);
        line(&mut out, &format!("- The idle service and all other processes used {share} of the machine's CPU time."));
        if elsewhere.median > NOISE_MAX {
            line(&mut out, "- **The machine was not quiet**: the figures and ratios below may be far off.");
        }
        let ratio = self.ratio();
        let verdict = if ratio.median >= RATE_MIN { "met" } else { "**missed**" };
        let goal = ["TLS: rate against plaintext", &format!("at least {RATE_MIN}"), &two_digits(ratio), verdict];
        out.push('\n');
        table(&mut out, &["goal", "target", "measured", ""], vec![goal.map(str::to_owned).to_vec()]);
        let cells = |(name, samples): (&str, &Vec<Sample>)| {
            let spread = |figure: fn(&Sample) -> f64| Spread::of(samples.iter().map(figure));
            let (p50, cpu) = (spread(|sample| sample.p50_millis), spread(|sample| sample.cpu_micros));
            vec![name.to_owned(), whole(spread(|sample| sample.per_second)), one_digit(p50), one_digit(cpu)]
        };
        out.push('\n');
        let columns = ["client and peer ports", "requests/s", "p50, ms", "CPU of 3 servers, µs"];
        table(&mut out, &columns, ROWS.into_iter().zip(&self.0).map(cells).collect());
        out
    }

    /// Returns the ratio of the median rates, and the range of the per-round ratios.
    fn ratio(&self) -> Spread {
        let [plain, tls] = &self.0;
        let median = |samples: &[Sample]| Spread::of(samples.iter().map(|sample| sample.per_second)).median;
        let rounds = Spread::of(tls.iter().zip(plain).map(|(tls, plain)| tls.per_second / plain.per_second));
        Spread { median: median(tls) / median(plain), ..rounds }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goal_is_judged_by_the_ratio_of_the_medians() {
        let sample = |per_second| Sample { per_second, p50_millis: 1.0, cpu_micros: 1.0, elsewhere: 0.0 };
        let text = |tls: [f64; 3]| Results([[100.0; 3].map(sample).to_vec(), tls.map(sample).to_vec()]).text(&[]);
        let (met, missed) = (text([10.0, 86.0, 90.0]), text([80.0, 84.0, 200.0]));
        assert!(met.contains("0.86 (0.10..0.90)") && !met.contains("missed"), "{met}");
        assert!(missed.contains("**missed**"), "{missed}");
    }
}
