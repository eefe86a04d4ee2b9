//! The samples of the Byzantine benchmark, its goals and its tables.

use std::collections::BTreeMap;

use super::{PIPELINED, ROWS, Row, Setup, UNPIPELINED};
use crate::failover::{Failovers, Fault};
use crate::report::{NOISE_MAX, goal_row, grouped, line, one_digit, percent, table, two_digits, whole};
use crate::samples::{Goal, Spread, Target};

/// One measurement under load.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) per_second: f64,
    pub(super) p50_millis: f64,
    pub(super) p99_millis: f64,
    /// The CPU time of all servers for each request.
    pub(super) server_micros: f64,
    /// The CPU time of the generator and its clients for each request.
    pub(super) client_micros: f64,
    /// The share of the machine's CPU time that other processes used.
    pub(super) elsewhere: f64,
}

/// All measurements of a run.
#[derive(Debug, Default)]
pub(crate) struct Results {
    rows: BTreeMap<Row, Vec<Sample>>,
    pub(super) failovers: Failovers,
    /// The errors that caused a measurement to be repeated.
    pub(super) repeated: Vec<String>,
}

impl Results {
    pub(super) fn add(&mut self, row: Row, sample: Sample) {
        self.rows.entry(row).or_default().push(sample);
    }

    /// Returns all tables as Markdown, preceded by a list of the `conditions`.
    pub(crate) fn text(&self, conditions: &[String]) -> String {
        let mut out = String::new();
        conditions.iter().for_each(|condition| line(&mut out, &format!("- {condition}")));
        self.repeated.iter().for_each(|why| line(&mut out, &format!("- A measurement was repeated: {why}")));
        let elsewhere = Spread::of(self.rows.values().flatten().map(|sample| sample.elsewhere));
        line(&mut out, &format!("- All other processes used {} of the machine's CPU time.", percent(elsewhere)));
        if elsewhere.median > NOISE_MAX {
            line(&mut out, "- **The machine was not quiet**: the figures and ratios below may be far off.");
        }
        line(&mut out, &self.failovers.outages());
        table(&mut out, &["goal", "target", "measured", ""], self.goals().into_iter().map(goal_row).collect());
        line(&mut out, "\nPuts. The ratio compares the rate with CometBFT's. CPU time is in µs for each request.\n");
        let head = ["in flight", "system", "requests/s", "ratio", "p50, ms", "p99, ms", "servers' CPU", "client's CPU"];
        table(&mut out, &head, ROWS.map(|row| self.cells(row)).to_vec());
        out
    }

    fn goals(&self) -> Vec<Goal> {
        let mut goals = Vec::new();
        let mut goal = |what: String, target, ratio| goals.push(Goal { what, target, ratio });
        let rates = [(Setup::Pipelined, PIPELINED[0], 4.0), (Setup::Unpipelined, UNPIPELINED, 1.3)];
        for (setup, in_flight, least) in rates {
            let ratio = self.ratio(Row { setup, in_flight }, Setup::CometBft, |sample| sample.per_second);
            let what = format!("{}, {} in flight: rate against CometBFT", setup.name(), grouped(in_flight as f64));
            goal(what, Target::AtLeast(least), ratio);
        }
        let degraded = Row { setup: Setup::OneDown, in_flight: PIPELINED[0] };
        let kept = self.ratio(degraded, Setup::Pipelined, |sample| sample.per_second);
        goal("one replica down: rate against four replicas".to_owned(), Target::AtLeast(0.8), kept);
        let outage = Spread::of([self.failovers.percentile(Fault::Kill, 99).as_secs_f64()]);
        goal("write outage after the leader is killed: p99 in seconds".to_owned(), Target::AtMost(1.0), outage);
        goals
    }

    fn spread(&self, row: Row, figure: fn(&Sample) -> f64) -> Spread {
        Spread::of(self.rows[&row].iter().map(figure))
    }

    /// Compares a row with another setup at the same load. Returns the ratio of the medians, and the range of the
    /// per-round ratios.
    fn ratio(&self, row: Row, setup: Setup, figure: fn(&Sample) -> f64) -> Spread {
        let base = Row { setup, ..row };
        let rounds = self.rows[&row].iter().zip(&self.rows[&base]).map(|(own, base)| figure(own) / figure(base));
        Spread { median: self.spread(row, figure).median / self.spread(base, figure).median, ..Spread::of(rounds) }
    }

    fn cells(&self, row: Row) -> Vec<String> {
        vec![
            grouped(row.in_flight as f64),
            row.setup.name().to_owned(),
            whole(self.spread(row, |sample| sample.per_second)),
            two_digits(self.ratio(row, Setup::CometBft, |sample| sample.per_second)),
            one_digit(self.spread(row, |sample| sample.p50_millis)),
            one_digit(self.spread(row, |sample| sample.p99_millis)),
            one_digit(self.spread(row, |sample| sample.server_micros)),
            one_digit(self.spread(row, |sample| sample.client_micros)),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover;

    /// Returns a run in which CometBFT commits as many requests per second as it has in flight.
    fn results(factor: f64, one_down: f64, outage_millis: u64) -> Results {
        let mut results = Results { failovers: failover::tests::of([5, outage_millis]), ..Results::default() };
        for row in ROWS {
            let times = match row.setup {
                Setup::Pipelined => factor,
                Setup::OneDown => one_down,
                Setup::Unpipelined => 2.0,
                Setup::CometBft => 1.0,
            };
            let (per_second, p50_millis) = (row.in_flight as f64 * times, 1000.0 / times);
            let (p99_millis, server_micros, client_micros, elsewhere) = (900.0, 30.0, 4.0, 0.01);
            results.add(row, Sample { per_second, p50_millis, p99_millis, server_micros, client_micros, elsewhere });
        }
        results
    }

    #[test]
    fn each_goal_is_met_up_to_its_bound() {
        let met = |results: Results| results.goals().iter().map(Goal::is_met).collect::<Vec<_>>();
        assert_eq!(met(results(4.0, 3.2, 1000)), [true; 4]);
        assert_eq!(met(results(3.9, 3.2, 1000)), [false, true, true, true]);
        assert_eq!(met(results(4.0, 3.1, 1001)), [true, true, false, false]);
    }

    #[test]
    fn each_row_is_compared_with_cometbft_at_the_same_load() {
        let results = results(10.0, 8.0, 1000);
        let cells = |setup, in_flight| results.cells(Row { setup, in_flight })[2..].join(" ");
        assert_eq!(cells(Setup::Unpipelined, UNPIPELINED), "512 2.00 500.0 900.0 30.0 4.0");
        assert_eq!(cells(Setup::Pipelined, PIPELINED[1]), "163,840 10.00 100.0 900.0 30.0 4.0");
    }
}
