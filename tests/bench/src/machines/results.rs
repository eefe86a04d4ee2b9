//! The samples of the state machine benchmark, its goals and its tables.

use crate::process::Memory;
use crate::report::{NOISE_MAX, line, one_digit, percent, table, two_digits, whole};
use crate::samples::Spread;

/// The share of the built-in machine's rate that the Rust guest must reach.
const GUEST_RATE_MIN: f64 = 0.6;
/// The share of an older replica's rate that this commit must keep.
const KEPT_RATE_MIN: f64 = 0.95;
/// The MiB by which a replica without WebAssembly may exceed the released version.
const EXTRA_MEMORY_MAX: f64 = 10.0;

/// One measurement under load.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) per_second: f64,
    pub(super) p50_millis: f64,
    /// The CPU time of the three replicas for each request.
    pub(super) cpu_micros: f64,
    /// The share of the machine's CPU time that other processes used, including the idle services.
    pub(super) elsewhere: f64,
}

/// The measurements of one machine or version.
#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) name: &'static str,
    /// One sample for each round.
    pub(super) samples: Vec<Sample>,
    /// The memory of the largest replica before the first request, for each start.
    pub(super) empty: Vec<Memory>,
    /// The same after every key was written once.
    pub(super) filled: Vec<Memory>,
}

impl Row {
    pub(super) fn new(name: &'static str) -> Self {
        Row { name, samples: Vec::new(), empty: Vec::new(), filled: Vec::new() }
    }

    fn spread(&self, figure: impl Fn(&Sample) -> f64) -> Spread {
        Spread::of(self.samples.iter().map(figure))
    }

    /// Returns the ratio of the median rates, and the range of the per-round ratios.
    fn rate_against(&self, base: &Row) -> Spread {
        let rate = |sample: &Sample| sample.per_second;
        let rounds = Spread::of(self.samples.iter().zip(&base.samples).map(|(own, base)| rate(own) / rate(base)));
        Spread { median: self.spread(rate).median / base.spread(rate).median, ..rounds }
    }

    fn cells(&self, base: &Row) -> Vec<String> {
        vec![
            self.name.to_owned(),
            whole(self.spread(|sample| sample.per_second)),
            two_digits(self.rate_against(base)),
            one_digit(self.spread(|sample| sample.p50_millis)),
            one_digit(self.spread(|sample| sample.cpu_micros)),
            one_digit(Spread::of(self.empty.iter().map(mebibytes))),
            one_digit(Spread::of(self.filled.iter().map(mebibytes))),
        ]
    }
}

fn mebibytes(memory: &Memory) -> f64 {
    memory.resident as f64 / f64::from(1 << 20)
}

/// Returns the difference of the medians in MiB, and the range of the per-round differences.
fn extra_memory(own: &[Memory], base: &[Memory]) -> Spread {
    let median = |all: &[Memory]| Spread::of(all.iter().map(mebibytes)).median;
    let rounds = Spread::of(own.iter().zip(base).map(|(own, base)| mebibytes(own) - mebibytes(base)));
    Spread { median: median(own) - median(base), ..rounds }
}

/// All measurements of a run.
#[derive(Debug)]
pub(crate) struct Results {
    /// The built-in machine of the released version.
    pub(super) released: Row,
    /// The built-in machine of this commit, in the same rounds.
    pub(super) current: Row,
    /// A Rust guest for version 0.1.0 of the world, on the earlier replica and on that of this commit.
    pub(super) old_guest: [Row; 2],
    /// The built-in machine, the Rust guest, and then the other guests.
    pub(super) machines: Vec<Row>,
    /// The errors that caused a measurement to be repeated.
    pub(super) repeated: Vec<String>,
}

impl Results {
    /// Returns all tables as Markdown, preceded by a list of the `conditions`.
    pub(crate) fn text(&self, conditions: &[String]) -> String {
        let mut out = String::new();
        conditions.iter().for_each(|condition| line(&mut out, &format!("- {condition}")));
        self.repeated.iter().for_each(|why| line(&mut out, &format!("- A measurement was repeated: {why}")));
        let versions = [&self.released, &self.current];
        let samples = self.machines.iter().chain(versions).chain(&self.old_guest).flat_map(|row| &row.samples);
        let elsewhere = Spread::of(samples.map(|sample| sample.elsewhere));
        let share = percent(elsewhere);
        line(&mut out, &format!("- Idle services and all other processes used {share} of the machine's CPU time."));
        if elsewhere.median > NOISE_MAX {
            line(&mut out, "- **The machine was not quiet**: the figures and ratios below may be far off.");
        }
        out.push('\n');
        table(&mut out, &["goal", "target", "measured", ""], self.goals());
        for (title, rows) in [
            ("machine", self.machines.iter().collect()),
            ("built-in machine", versions.to_vec()),
            ("0.1.0 guest", self.old_guest.iter().collect()),
        ] {
            let columns = [
                title,
                "requests/s",
                "ratio",
                "p50, ms",
                "CPU of 3 servers, µs",
                "MiB when empty",
                "MiB with all keys",
            ];
            out.push('\n');
            table(&mut out, &columns, rows.iter().map(|row| row.cells(rows[0])).collect());
        }
        out
    }

    fn goals(&self) -> Vec<Vec<String>> {
        let verdict = |is_met| if is_met { "met" } else { "**missed**" }.to_owned();
        let rate = |what: &str, ratio: Spread, least: f64| {
            vec![what.to_owned(), format!("at least {least}"), two_digits(ratio), verdict(ratio.median >= least)]
        };
        let memory = |when: &str, extra: Spread| {
            let what = format!("built-in machine, {when}: MiB above the released version");
            vec![
                what,
                format!("at most {EXTRA_MEMORY_MAX}"),
                one_digit(extra),
                verdict(extra.median <= EXTRA_MEMORY_MAX),
            ]
        };
        let Results { released, current, old_guest: [earlier, now], machines, .. } = self;
        vec![
            rate(
                "Rust guest: rate against the built-in machine",
                machines[1].rate_against(&machines[0]),
                GUEST_RATE_MIN,
            ),
            rate("built-in machine: rate against the released version", current.rate_against(released), KEPT_RATE_MIN),
            memory("empty", extra_memory(&current.empty, &released.empty)),
            memory("all keys", extra_memory(&current.filled, &released.filled)),
            rate("0.1.0 guest: rate against the earlier commit", now.rate_against(earlier), KEPT_RATE_MIN),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &'static str, per_second: f64, empty: u64, filled: u64) -> Row {
        let sample = Sample { per_second, p50_millis: 9.0, cpu_micros: 16.0, elsewhere: 0.01 };
        let memory = |mebibytes: u64| vec![Memory { resident: mebibytes << 20, anonymous: 0 }];
        Row { name, samples: vec![sample], empty: memory(empty), filled: memory(filled) }
    }

    fn results(rust: f64, current: Row) -> Results {
        let machines = vec![row("built-in", 2000.0, 1, 2), row("Rust", rust, 3, 4), row("Go", 500.0, 5, 6)];
        let old_guest = [row("earlier commit", 1260.0, 3, 4), row("this commit", rust, 3, 4)];
        Results {
            old_guest,
            released: row("released version", 1000.0, 10, 60),
            current,
            machines,
            repeated: Vec::new(),
        }
    }

    #[test]
    fn each_goal_is_met_up_to_its_bound() {
        let missed = |results: Results| results.goals().iter().map(|goal| goal[3] != "met").collect::<Vec<_>>();
        assert_eq!(missed(results(1200.0, row("", 950.0, 20, 70))), [false; 5]);
        assert_eq!(missed(results(1190.0, row("", 950.0, 21, 50))), [true, false, true, false, true]);
        assert_eq!(missed(results(1200.0, row("", 940.0, 20, 71))), [false, true, false, true, false]);
    }

    #[test]
    fn each_table_compares_with_its_own_first_row() {
        let text = results(1500.0, row("this commit", 980.0, 12, 63)).text(&[]);
        let cells = |name: &str| {
            let line = text.lines().find(|line| line.starts_with(&format!("| {name} "))).expect("the row exists");
            line.split('|').map(str::trim).collect::<Vec<_>>()[2..8].join(" ")
        };
        assert_eq!(cells("Go"), "500 0.25 9.0 16.0 5.0 6.0");
        assert_eq!(cells("this commit"), "980 0.98 9.0 16.0 12.0 63.0");
    }
}
