//! The results of the scaling run, and its goals, tables and charts.

use std::path::Path;

use super::Part;
use super::large::Large;
use super::limited::{self, Limited};
use super::recovery::{CatchUp, MEBIBYTE, RESTART_SECONDS_MAX, Restart, STEADY_LOAD};
use super::service::Overwrites;
use crate::BenchError;
use crate::chart::{Chart, Panel};
use crate::etcd::Contender;
use crate::report::{goal_row, grouped, line, noise, section};
use crate::samples::{Goal, Spread, Target};
use crate::workload::KEYS;

/// Numbers of keys, and the share of the rate with [`KEYS`] keys that each must keep.
const RATE_GOALS: [(u64, f64); 2] = [(1_000_000, 0.85), (10_000_000, 0.7)];
const AMPLIFICATION_MAX: f64 = 3.5;
const MEMORY_PER_KEY_MAX: f64 = 360.0;
/// The number of keys from which the goal for memory applies. With fewer, buffers distort the memory per key.
const LARGE_KEYS: u64 = 1_000_000;
const P99_GROWTH_MAX: f64 = 2.0;

/// One measurement in a series.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    pub(super) part: Part,
    /// The value of the quantity that the part varies.
    pub(super) position: u64,
    pub(super) contender: Contender,
    pub(super) overwrites: Overwrites,
    pub(super) memory_per_key: f64,
    /// The resident memory of the largest member after the overwrites.
    pub(super) resident: u64,
}

/// A column of a table, or a panel of a chart.
#[derive(Clone, Copy)]
struct Figure {
    title: &'static str,
    digits: usize,
    of: fn(&Point) -> f64,
}

const RATE: Figure = Figure { title: "puts per second", digits: 0, of: |it| it.overwrites.sample.per_second };
const P99: Figure = Figure { title: "p99, ms", digits: 1, of: |it| it.overwrites.sample.p99.as_secs_f64() * 1e3 };
const CPU: Figure =
    Figure { title: "servers' CPU, µs", digits: 1, of: |it| it.overwrites.sample.server_cpu.as_secs_f64() * 1e6 };
const DEVICE: Figure = Figure { title: "device bytes per value byte", digits: 2, of: |it| it.overwrites.amplification };
const DIRTIED: Figure = Figure { title: "`write_bytes` per value byte", digits: 2, of: |it| it.overwrites.dirtied };
const MEMORY: Figure = Figure { title: "bytes of memory per key", digits: 0, of: |it| it.memory_per_key };
const RESIDENT: Figure = Figure { title: "MiB after the load", digits: 0, of: |it| it.resident as f64 / MEBIBYTE };

/// A part that varies one quantity.
struct Sweep {
    part: Part,
    name: &'static str,
    quantity: &'static str,
    panels: &'static [Figure],
    /// The figures that only the table has.
    more: &'static [Figure],
}

const SWEEPS: [Sweep; 4] = [
    Sweep {
        part: Part::Keys,
        name: "keys",
        quantity: "keys",
        panels: &[RATE, P99, DEVICE, MEMORY],
        more: &[RESIDENT, DIRTIED],
    },
    Sweep { part: Part::Values, name: "values", quantity: "bytes of a value", panels: &[RATE, DEVICE], more: &[P99] },
    Sweep { part: Part::Clients, name: "clients", quantity: "requests in flight", panels: &[RATE, P99], more: &[] },
    Sweep { part: Part::Replicas, name: "replicas", quantity: "replicas", panels: &[RATE, P99], more: &[] },
];

/// All measurements of a run.
#[derive(Debug, Default)]
pub(crate) struct Results {
    pub(super) base_keys: u64,
    pub(super) recovery_keys: u64,
    pub(super) points: Vec<Point>,
    pub(super) restarts: Vec<Restart>,
    pub(super) catch_up: Option<CatchUp>,
    pub(super) memory_mib: u64,
    pub(super) limited: Vec<Limited>,
    pub(super) large: Option<Large>,
    /// The services that were not measured, each with the reason.
    pub(super) skipped: Vec<String>,
    pub(crate) failed: Vec<String>,
    /// The errors that caused a measurement to be repeated.
    pub(super) repeated: Vec<String>,
}

impl Results {
    /// Returns the report as Markdown. If there is a directory for `charts`, it draws them there and links them.
    pub(crate) fn text(&self, conditions: &[String], charts: Option<&Path>) -> Result<String, BenchError> {
        let mut out = String::new();
        conditions.iter().for_each(|condition| line(&mut out, &format!("- {condition}")));
        line(
            &mut out,
            &format!(
                "- Each figure is one run. A series has {} keys unless it varies them.",
                grouped(self.base_keys as f64)
            ),
        );
        self.repeated.iter().for_each(|why| line(&mut out, &format!("- A measurement was repeated: {why}")));
        self.skipped.iter().for_each(|what| line(&mut out, &format!("- Skipped {what}.")));
        self.failed.iter().for_each(|what| line(&mut out, &format!("- **Failed**: {what}")));
        noise(&mut out, self.points.iter().map(|point| &point.overwrites.sample));
        section(&mut out, &["goal", "target", "measured", ""], self.goals().into_iter().map(goal_row).collect());
        for sweep in &SWEEPS {
            let points: Vec<&Point> = self.points.iter().filter(|point| point.part == sweep.part).collect();
            if let Some(directory) = charts.filter(|_| !points.is_empty()) {
                line(&mut out, &format!("\n{}", sweep.chart(&points).write(directory)?));
            }
            sweep.table(&mut out, points);
        }
        let restarts = self.restarts.iter().map(|Restart { when, cpu, elapsed }| {
            vec![(*when).to_owned(), format!("{:.2}", cpu.as_secs_f64()), format!("{:.2}", elapsed.as_secs_f64())]
        });
        let title = format!("restart with {} keys", grouped(self.recovery_keys as f64));
        section(&mut out, &[&title, "CPU time, s", "until ready, s"], restarts.collect());
        let catch_up = self.catch_up.iter().map(|it| {
            let [bytes, rate, disk] = [it.bytes as f64, it.rate(), it.disk_rate].map(|bytes| grouped(bytes / MEBIBYTE));
            let [before, during] =
                [it.before, it.during].map(|it| format!("{:.2}; {:.1}", it.p99_millis, it.max_millis));
            vec![bytes, format!("{:.2}", it.elapsed.as_secs_f64()), rate, disk, before, during]
        });
        let before = format!("p99; max of {} puts/s before, ms", grouped(STEADY_LOAD.rate.into()));
        let head = ["catch-up, MiB", "seconds", "MiB/s", "disk, MiB/s", &before, "during it, ms"];
        section(&mut out, &head, catch_up.collect());
        limited::table(&mut out, &self.limited, self.memory_mib);
        if let Some(large) = &self.large {
            large.table(&mut out);
        }
        Ok(out)
    }

    /// Returns the goals whose figures were measured.
    fn goals(&self) -> Vec<Goal> {
        let mut goals = Vec::new();
        let mut goal = |what: String, target, figure| goals.push(Goal { what, target, ratio: Spread::of([figure]) });
        let sizes = || self.points.iter().filter(|it| it.part == Part::Keys && it.contender == Contender::Lockstep);
        let rate = |keys| sizes().find(|point| point.position == keys).map(RATE.of);
        let with = |keys: u64| format!("with {} keys", grouped(keys as f64));
        for (keys, least) in RATE_GOALS {
            if let Some((rate, base)) = rate(keys).zip(rate(KEYS)) {
                let what = format!("rate of overwrites {}, against {}", with(keys), grouped(KEYS as f64));
                goal(what, Target::AtLeast(least), rate / base);
            }
        }
        for (figure, most, keys_min) in [(DEVICE, AMPLIFICATION_MAX, 0), (MEMORY, MEMORY_PER_KEY_MAX, LARGE_KEYS)] {
            for point in sizes().filter(|point| point.position >= keys_min) {
                goal(format!("{} {}", figure.title, with(point.position)), Target::AtMost(most), (figure.of)(point));
            }
        }
        for Restart { when, elapsed, .. } in &self.restarts {
            let what = format!("seconds of a restart {}, {when}", with(self.recovery_keys));
            goal(what, Target::AtMost(RESTART_SECONDS_MAX), elapsed.as_secs_f64());
        }
        if let Some(it) = &self.catch_up {
            goal("catch-up: MiB per second".to_owned(), it.goal(), it.rate() / MEBIBYTE);
            let what = "catch-up: p99 of writes against that before".to_owned();
            goal(what, Target::AtMost(P99_GROWTH_MAX), it.during.p99_millis / it.before.p99_millis);
        }
        limited::goals(&self.limited, &mut goal);
        if let Some(large) = &self.large {
            large.goals(goal);
        }
        goals
    }
}

impl Sweep {
    fn chart(&self, points: &[&Point]) -> Chart {
        let panel = |figure: &Figure| {
            let series = Contender::ALL.map(|contender| {
                let own = points.iter().filter(|point| point.contender == contender);
                (contender.name().to_owned(), own.map(|point| (point.position as f64, (figure.of)(point))).collect())
            });
            Panel { title: figure.title, series: series.into() }
        };
        let (panels, is_logarithmic) = (self.panels.iter().map(panel).collect(), self.part != Part::Replicas);
        Chart { name: self.name, across: self.quantity, is_logarithmic, panels }
    }

    fn table(&self, out: &mut String, mut points: Vec<&Point>) {
        points.sort_by_key(|point| (point.position, point.contender));
        let figures = [self.panels, self.more, &[CPU]].concat();
        let cells = |point: &Point| {
            let numbers = figures.iter().map(|Figure { digits, of, .. }| match *digits {
                0 => grouped(of(point)),
                digits => format!("{:.digits$}", of(point)),
            });
            let Overwrites { elapsed, cycles, .. } = point.overwrites;
            let cycles = cycles.map(|cycles| format!("; {cycles}")).unwrap_or_default();
            let span = format!("{:.0}{cycles}", elapsed.as_secs_f64());
            [grouped(point.position as f64), point.contender.name().to_owned()]
                .into_iter()
                .chain(numbers)
                .chain([span])
                .collect()
        };
        let span = if self.part == Part::Clients { "seconds" } else { "seconds; cycles" };
        let head = [self.quantity, "system"].into_iter().chain(figures.iter().map(|it| it.title)).chain([span]);
        section(out, &head.collect::<Vec<_>>(), points.into_iter().map(cells).collect());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::samples::Sample;

    fn results() -> Results {
        let point = |(position, per_second, amplification)| {
            let sample = Sample { per_second, ..crate::samples::tests::samples(1.0).any() };
            let (elapsed, cycles) = (Duration::from_secs(5), Some(1));
            let overwrites = Overwrites { sample, elapsed, cycles, amplification, dirtied: 0.0 };
            let (part, contender) = (Part::Keys, Contender::Lockstep);
            Point { part, position, contender, overwrites, memory_per_key: 361.0, resident: 0 }
        };
        Results { points: [(KEYS, 100.0, 3.5), (1_000_000, 85.0, 3.6)].map(point).into(), ..Results::default() }
    }

    #[test]
    fn only_measured_goals_are_judged() {
        // The rate with a million keys, the device bytes of both sizes, and the memory of the larger one.
        assert_eq!(results().goals().iter().map(Goal::is_met).collect::<Vec<_>>(), [true, true, false, false]);
    }

    #[test]
    fn report_links_exactly_the_charts_that_it_draws() {
        assert!(!results().text(&[], None).expect("nothing is drawn").contains(".svg"));
        let folder = tempfile::tempdir().expect("a folder");
        let text = results().text(&[], Some(folder.path())).expect("the chart is drawn");
        assert_eq!(text.matches(".svg").count(), 1, "{text}");
        assert!(text.contains("(performance-keys.svg)") && folder.path().join("performance-keys.svg").exists());
    }
}
