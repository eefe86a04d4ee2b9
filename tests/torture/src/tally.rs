//! What a run did and saw, as a table for people and as a row of its ledger.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use lockstep_bench::BenchError;
use lockstep_tally::{Counts, Origin, Run};

use crate::plan::Fault;

/// No silent leader is replaced so soon: half of the election time.
const UNMISSED: Duration = Duration::from_millis(250);

/// What happened, in one group or in all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    /// Cycles in which replicas were killed.
    pub(crate) kills: u64,
    pub(crate) faults: BTreeMap<&'static str, u64>,
    pub(crate) histories: u64,
    pub(crate) operations: u64,
    pub(crate) unknown: u64,
    pub(crate) lost: u64,
    pub(crate) duplicated: u64,
    pub(crate) illegal: u64,
    pub(crate) undecided: u64,
    /// From the leader's death to the next acknowledged write that began after it.
    pub(crate) killed: Vec<Duration>,
    /// The same of a leader that was paused or cut off.
    pub(crate) silent: Vec<Duration>,
}

impl Tally {
    /// Counts a fault, once what came of it is judged.
    pub(crate) fn caused(&mut self, fault: Fault) {
        self.kills += u64::from(fault.kills());
        *self.faults.entry(fault.kind()).or_default() += 1;
    }

    /// Adds what another group did.
    pub(crate) fn add(&mut self, other: Tally) {
        self.kills += other.kills;
        for (kind, count) in other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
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

    /// An error if the faults that silence a leader do not: what does no harm proves nothing. Now and then the lead has moved on just before.
    pub(crate) fn check(&self) -> Result<(), BenchError> {
        let (unmissed, all) = (self.silent.iter().filter(|time| **time < UNMISSED).count(), self.silent.len());
        if unmissed > 2 + all / 20 {
            return Err(BenchError::Failed(format!("{unmissed} of {all} leaders that were silenced were not missed")));
        }
        Ok(())
    }

    fn figures(&self) -> [(&'static str, u64); 8] {
        [
            ("kill cycles", self.kills),
            ("operations", self.operations),
            ("writes lost", self.lost),
            ("writes duplicated", self.duplicated),
            ("writes whose outcome stayed unknown", self.unknown),
            ("histories", self.histories),
            ("histories not linearizable", self.illegal),
            ("keys that the checker could not decide", self.undecided),
        ]
    }

    fn faults(&self) -> Counts {
        self.faults.iter().map(|(kind, count)| (kind.to_string(), *count)).collect()
    }

    /// What is printed at the end of a run.
    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        let mut line = |what: &str, value: String| writeln!(text, "{what:<48} {value}").expect("a string takes all");
        line("faults", self.faults().to_string());
        self.figures().into_iter().for_each(|(what, count)| line(what, count.to_string()));
        line("leader killed to next write: p50; p99; longest", percentiles(&self.killed));
        line("leader silent to next write: p50; p99; longest", percentiles(&self.silent));
        text
    }

    /// What is kept of a run.
    pub(crate) fn row(&self, origin: Origin, seed: u64, took: Duration, failure: Option<String>) -> Run {
        Run {
            origin,
            seeds: seed..seed.saturating_add(1),
            seconds: took.as_secs(),
            figures: self.figures().into_iter().map(|(what, count)| (what.to_owned(), count)).collect(),
            faults: self.faults(),
            killed: histogram(&self.killed),
            silent: histogram(&self.silent),
            failure,
        }
    }
}

/// How often each number of milliseconds was seen, rounded up.
fn histogram(times: &[Duration]) -> Counts<u64> {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    sorted.iter().map(|time| (time.as_micros().div_ceil(1000) as u64, 1)).collect()
}

fn percentiles(times: &[Duration]) -> String {
    let histogram = histogram(times);
    let said = |percent| histogram.percentile(percent).map_or_else(|| "none".to_owned(), |time| format!("{time} ms"));
    [50, 99, 100].map(said).join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Whom;

    #[test]
    fn run_whose_silent_leaders_are_not_missed_fails() {
        let of = |unmissed| {
            let silent = (0..100).map(|number| Duration::from_millis(if number < unmissed { 5 } else { 700 }));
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
            one.caused(Fault::Kill(Whom::Leader));
            one.caused(Fault::Reset);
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
