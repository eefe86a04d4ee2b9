//! The results of a run, as text for the terminal and as a row for `tests/tally/torture.tsv`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use lockstep_bench::BenchError;
use lockstep_tally::{Counts, Origin, Run};

use crate::plan::Fault;

/// Half of the election timeout. An unresponsive leader cannot be replaced faster than this.
const FAILOVER_MIN: Duration = Duration::from_millis(250);

/// The results of one group or of a whole run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    /// The number of faults that killed a replica.
    pub(crate) kills: u64,
    pub(crate) faults: BTreeMap<&'static str, u64>,
    /// The number of answers that were checked, by their source.
    checked: BTreeMap<&'static str, u64>,
    pub(crate) histories: u64,
    pub(crate) operations: u64,
    pub(crate) unknown: u64,
    pub(crate) lost: u64,
    pub(crate) duplicated: u64,
    pub(crate) illegal: u64,
    pub(crate) undecided: u64,
    /// For each killed leader, the time until a write that began after the kill was acknowledged.
    pub(crate) killed: Vec<Duration>,
    /// The same times for leaders that were paused or partitioned.
    pub(crate) silent: Vec<Duration>,
}

impl Tally {
    /// Counts a fault whose round has completed.
    pub(crate) fn injected(&mut self, fault: Fault) {
        self.kills += u64::from(fault.kills());
        *self.faults.entry(fault.kind()).or_default() += 1;
    }

    /// Counts checked answers. A source that stays at zero fails the run.
    pub(crate) fn checked(&mut self, source: &'static str, count: u64) {
        *self.checked.entry(source).or_default() += count;
    }

    /// Adds the results of another group.
    pub(crate) fn add(&mut self, other: Tally) {
        self.kills += other.kills;
        for (kind, count) in other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        other.checked.into_iter().for_each(|(source, count)| self.checked(source, count));
        self.histories += other.histories;
        self.operations += other.operations;
        self.unknown += other.unknown;
        self.lost += other.lost;
        self.duplicated += other.duplicated;
        self.illegal += other.illegal;
        self.undecided += other.undecided;
        self.killed.extend(other.killed);
        self.silent.extend(other.silent);
    }

    /// Fails if the test itself is not working: an API has never answered, or too many leader outages had no visible
    /// effect. A few of those are expected, because leadership sometimes moves just before the fault.
    pub(crate) fn check(&self) -> Result<(), BenchError> {
        if let Some((source, _)) = self.checked.iter().find(|(_, count)| **count == 0) {
            return Err(BenchError::Failed(format!("there were no {source}")));
        }
        let (too_fast, all) = (self.silent.iter().filter(|time| **time < FAILOVER_MIN).count(), self.silent.len());
        if too_fast > 2 + all / 20 {
            return Err(BenchError::Failed(format!(
                "{too_fast} of {all} leader outages did not interrupt writes; the fault injection is not working"
            )));
        }
        Ok(())
    }

    fn figures(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let totals = [
            ("kill cycles", self.kills),
            ("operations", self.operations),
            ("writes lost", self.lost),
            ("writes duplicated", self.duplicated),
            ("writes with an unknown outcome", self.unknown),
            ("histories", self.histories),
            ("histories not linearizable", self.illegal),
            ("keys undecided", self.undecided),
        ];
        totals.into_iter().chain(self.checked.clone())
    }

    fn faults(&self) -> Counts {
        self.faults.iter().map(|(kind, count)| (kind.to_string(), *count)).collect()
    }

    /// Returns the summary that is printed at the end of a run.
    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        let mut line =
            |name: &str, value: String| writeln!(text, "{name:<52} {value}").expect("writing to a string cannot fail");
        line("faults", self.faults().to_string());
        self.figures().for_each(|(name, count)| line(name, count.to_string()));
        line("leader killed to next write: p50; p99; longest", percentiles(&self.killed));
        line("leader unresponsive to next write: p50; p99; longest", percentiles(&self.silent));
        text
    }

    /// Returns the row that records this run.
    pub(crate) fn row(&self, origin: Origin, seed: u64, took: Duration, failure: Option<String>) -> Run {
        Run {
            origin,
            seeds: seed..seed.saturating_add(1),
            seconds: took.as_secs(),
            figures: self.figures().map(|(name, count)| (name.to_owned(), count)).collect(),
            faults: self.faults(),
            killed: histogram(&self.killed),
            silent: histogram(&self.silent),
            failure,
        }
    }
}

/// Returns a histogram of durations, rounded up to milliseconds.
fn histogram(times: &[Duration]) -> Counts<u64> {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    sorted.iter().map(|time| (time.as_micros().div_ceil(1000) as u64, 1)).collect()
}

fn percentiles(times: &[Duration]) -> String {
    let histogram = histogram(times);
    let format = |percent| histogram.percentile(percent).map_or_else(|| "none".to_owned(), |time| format!("{time} ms"));
    [50, 99, 100].map(format).join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Target;

    #[test]
    fn run_fails_if_leader_outages_have_no_effect() {
        let of = |too_fast| {
            let silent = (0..100).map(|number| Duration::from_millis(if number < too_fast { 5 } else { 700 }));
            Tally { silent: silent.collect(), ..Tally::default() }.check()
        };
        assert_eq!(of(2), Ok(()));
        assert!(of(25).is_err());
    }

    #[test]
    fn tallies_of_groups_add_up() {
        let mut all = Tally::default();
        for milliseconds in [30, 10, 20] {
            let mut one =
                Tally { operations: 5, killed: vec![Duration::from_millis(milliseconds)], ..Tally::default() };
            one.injected(Fault::Kill(Target::Leader));
            one.injected(Fault::Reset);
            all.add(one);
        }
        assert_eq!(
            (all.kills, all.operations, all.faults().to_string()),
            (3, 15, "leader killed=3; links reset=3".to_owned())
        );
        assert_eq!(percentiles(&all.killed), "20 ms; 30 ms; 30 ms");
        assert_eq!(percentiles(&all.silent), "none; none; none");
    }
}
