//! The samples of the comparison on etcd's API, its goals and its tables.

use std::collections::BTreeMap;

use super::client::PAGE_KEYS;
use super::{Contender, Row};
use crate::process::Memory;
use crate::report::{goal_row, grouped, line, noise, table, two_digits, whole};
use crate::samples::{Goal, Sample, Spread, Target};
use crate::watch::WATCHERS;

/// The rows that have a goal, and the multiple of etcd's rate that each must reach.
const RATE_GOALS: [(Row, f64); 5] =
    [(Row::Put, 3.0), (Row::Txn, 3.0), (Row::Range, 2.0), (Row::Page, 1.0), (Row::Watch, 1.0)];

/// All measurements of a run.
#[derive(Debug, Default)]
pub(crate) struct Results {
    pub(super) keys: u64,
    pub(super) memory_keys: u64,
    pub(super) samples: BTreeMap<(Row, Contender), Vec<Sample>>,
    /// The number of transactions whose comparison failed.
    pub(super) conflicts: BTreeMap<Contender, u64>,
    pub(super) memory: BTreeMap<Contender, Memory>,
    /// The errors that caused a measurement to be repeated.
    pub(super) repeated: Vec<String>,
}

impl Results {
    /// Returns the tables as Markdown, preceded by a list of the `conditions`.
    pub(crate) fn text(&self, conditions: &[String]) -> String {
        let mut out = String::new();
        conditions.iter().for_each(|condition| line(&mut out, &format!("- {condition}")));
        self.repeated.iter().for_each(|why| line(&mut out, &format!("- A measurement was repeated: {why}")));
        noise(&mut out, self.samples.values().flatten());
        let conflicts: Vec<_> = self.conflicts.iter().map(|(on, count)| format!("{count} on {}", on.name())).collect();
        if !conflicts.is_empty() {
            line(&mut out, &format!("- Transactions whose comparison failed: {}.", conflicts.join(", ")));
        }
        let mut section = |title: &str, head: &[&str], rows: Vec<Vec<String>>| {
            if !rows.is_empty() {
                line(&mut out, title);
                table(&mut out, head, rows);
            }
        };
        let goals = self.goals().into_iter().map(goal_row).collect();
        section("", &["goal: ratio of Lockstep to etcd", "target", "measured", ""], goals);
        section(
            "\nRates and CPU time count requests, listed keys or delivered events. Latency is that of a request, of a \
             page, or\nfrom a put to its last watcher.\n",
            &["load", "system", "per second", "ratio", "p50, ms", "p99, ms", "servers' CPU, µs", "client's CPU, µs"],
            self.samples.iter().map(|((row, contender), samples)| self.cells(*row, *contender, samples)).collect(),
        );
        let memory = self.memory.iter().map(|(contender, memory)| {
            let [resident, anonymous] = [memory.resident, memory.anonymous].map(|bytes| grouped((bytes >> 20) as f64));
            vec![contender.name().to_owned(), resident, anonymous]
        });
        section("", &[&self.title(Row::Memory), "MiB", "of it anonymous, MiB"], memory.collect());
        out
    }

    fn title(&self, row: Row) -> String {
        match row {
            Row::Put => "Put, 1,024 in flight".to_owned(),
            Row::Txn => "Txn, 1,024 in flight".to_owned(),
            Row::Range => "linearizable Range, 1,024 in flight".to_owned(),
            Row::Latency => "Put, one in flight".to_owned(),
            Row::Page => format!("{} keys in pages of {PAGE_KEYS}", grouped(self.keys as f64)),
            Row::Watch => format!("events to {} watchers", grouped(WATCHERS as f64)),
            Row::ToolPut => "etcd's `benchmark put`".to_owned(),
            Row::ToolRange => "etcd's `benchmark range`".to_owned(),
            Row::Memory => format!("resident memory with {} keys", grouped(self.memory_keys as f64)),
        }
    }

    /// Compares a system's rate with etcd's, if both were measured.
    fn ratio(&self, row: Row, contender: Contender) -> Option<Spread> {
        let (own, etcd) = (self.samples.get(&(row, contender))?, self.samples.get(&(row, Contender::Etcd))?);
        Some(Spread::ratio(own, etcd, |sample| sample.per_second))
    }

    fn goals(&self) -> Vec<Goal> {
        let rates = RATE_GOALS.into_iter().filter_map(|(row, least)| {
            let (what, ratio) = (format!("{}: rate", self.title(row)), self.ratio(row, Contender::Lockstep)?);
            Some(Goal { what, target: Target::AtLeast(least), ratio })
        });
        let [lockstep, etcd] = Contender::ALL.map(|contender| self.memory.get(&contender));
        let memory = lockstep.zip(etcd).map(|(lockstep, etcd)| {
            let ratio = Spread::of([lockstep.resident as f64 / etcd.resident as f64]);
            Goal { what: self.title(Row::Memory), target: Target::AtMost(0.9), ratio }
        });
        rates.chain(memory).collect()
    }

    fn cells(&self, row: Row, contender: Contender, samples: &[Sample]) -> Vec<String> {
        let spread = |figure: fn(&Sample) -> f64| Spread::of(samples.iter().map(figure));
        let median = |figure| format!("{:.2}", spread(figure).median);
        vec![
            self.title(row),
            contender.name().to_owned(),
            whole(spread(|sample| sample.per_second)),
            self.ratio(row, contender).map(two_digits).unwrap_or_default(),
            median(|sample| sample.p50.as_secs_f64() * 1e3),
            median(|sample| sample.p99.as_secs_f64() * 1e3),
            median(|sample| sample.server_cpu.as_secs_f64() * 1e6),
            median(|sample| sample.client_cpu.as_secs_f64() * 1e6),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goal_is_judged_only_if_both_systems_were_measured() {
        let mut results = Results::default();
        let [lockstep, etcd] = Contender::ALL;
        for (row, contender, per_second) in [
            (Row::Put, lockstep, 30.0),
            (Row::Put, etcd, 10.0),
            (Row::Txn, lockstep, 29.0),
            (Row::Txn, etcd, 10.0),
            (Row::Range, lockstep, 50.0),
        ] {
            let sample = Sample { per_second, ..crate::samples::tests::samples(1.0).any() };
            results.samples.insert((row, contender), vec![sample]);
        }
        results.memory =
            [(lockstep, 11), (etcd, 10)].map(|(it, resident)| (it, Memory { resident, anonymous: 0 })).into();
        assert_eq!(results.goals().iter().map(Goal::is_met).collect::<Vec<_>>(), [true, false, false]);
        assert_eq!(results.text(&[]).matches("linearizable Range").count(), 1);
    }
}
