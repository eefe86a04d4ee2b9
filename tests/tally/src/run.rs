//! One recorded run, stored as a row of tab-separated cells.

use std::fmt;
use std::ops::Range;

use crate::Counts;

/// The last cell of a run that passed.
const PASSED: &str = "passed";

/// The code, date and machine of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The UTC date on which the run started.
    pub date: String,
    /// The commit that was checked out. The working tree may have had uncommitted changes.
    pub commit: String,
    /// A digest of the code under test, including uncommitted changes.
    pub source: String,
    /// A one-line description of the machine.
    pub machine: String,
}

/// The results of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The code, date and machine.
    pub origin: Origin,
    /// The seeds that it ran.
    pub seeds: Range<u64>,
    /// Its duration.
    pub seconds: u64,
    /// Its results. Each can be summed over runs.
    pub figures: Counts,
    /// The injected faults.
    pub faults: Counts,
    /// A histogram of the milliseconds from killing the leader to the next acknowledged write.
    pub killed: Counts<u64>,
    /// The same histogram for leaders that became unresponsive while their connections stayed open.
    pub silent: Counts<u64>,
    /// The reason why it failed. Only the first line is stored.
    pub failure: Option<String>,
}

impl Run {
    pub(crate) fn parse(row: &str) -> Option<Run> {
        let cells: Vec<String> = row.splitn(11, '\t').map(str::to_owned).collect();
        let [date, commit, source, machine, seeds, seconds, figures, faults, killed, silent, result] =
            cells.try_into().ok()?;
        let (from, to) = seeds.split_once("..")?;
        Some(Run {
            origin: Origin { date, commit, source, machine },
            seeds: from.parse().ok()?..to.parse().ok()?,
            seconds: seconds.parse().ok()?,
            figures: Counts::parse(&figures)?,
            faults: Counts::parse(&faults)?,
            killed: Counts::parse(&killed)?,
            silent: Counts::parse(&silent)?,
            failure: (result != PASSED).then_some(result),
        })
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Run { origin, seeds, seconds, figures, faults, killed, silent, failure } = self;
        let Origin { date, commit, source, machine } = origin;
        let result = failure.as_deref().map_or(PASSED, |reason| reason.lines().next().unwrap_or_default());
        write!(f, "{date}\t{commit}\t{source}\t{machine}\t{seeds:?}\t{seconds}\t")?;
        write!(f, "{figures}\t{faults}\t{killed}\t{silent}\t{result}")
    }
}

/// Returns the seed ranges of the runs that passed. A failed run covers none of its seeds, so they are run again.
fn passed_seeds(runs: &[Run]) -> impl Iterator<Item = &Range<u64>> {
    runs.iter().filter(|run| run.failure.is_none()).map(|run| &run.seeds)
}

/// See [`Ledger::next_seeds`](crate::Ledger::next_seeds).
pub(crate) fn next_seeds(runs: &[Run], mut from: u64, count: u64) -> Range<u64> {
    while let Some(seeds) = passed_seeds(runs).find(|seeds| seeds.contains(&from)) {
        from = seeds.end;
    }
    let later = passed_seeds(runs).map(|seeds| seeds.start).filter(|start| *start > from);
    from..later.fold(from.saturating_add(count), u64::min)
}

/// Returns the number of different seeds that have passed. A seed that is in several runs counts once.
pub(crate) fn distinct_seeds(runs: &[Run]) -> u64 {
    let mut ranges: Vec<&Range<u64>> = passed_seeds(runs).collect();
    ranges.sort_unstable_by_key(|seeds| seeds.start);
    let (mut count, mut counted_to) = (0, 0);
    for seeds in ranges {
        count += seeds.end.saturating_sub(seeds.start.max(counted_to));
        counted_to = counted_to.max(seeds.end);
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW: &str = "d\tc\ts\tm\t10..20\t7\tlost=0\tkilled, twice=3; cut=1\t\t500=2\tpassed";

    #[test]
    fn row_round_trips_and_a_malformed_one_is_refused() {
        let mut run = Run::parse(ROW).unwrap();
        assert_eq!((run.to_string().as_str(), &run.failure), (ROW, &None));
        run.failure = Some("1 lost\nsee the logs".to_owned());
        assert_eq!(Run::parse(&run.to_string()).unwrap().failure.as_deref(), Some("1 lost"));
        assert_eq!(Run::parse(&ROW.replace("lost=0", "lost")), None);
        assert_eq!(Run::parse(&ROW.replace("\tpassed", "")), None);
    }

    /// Returns a run with a commit and a source digest of its own.
    fn run(seeds: Range<u64>, failure: Option<&str>) -> Run {
        let mut run = Run::parse(ROW).unwrap();
        (run.origin.commit, run.origin.source) = (format!("commit {seeds:?}"), format!("source {seeds:?}"));
        Run { seeds, failure: failure.map(str::to_owned), ..run }
    }

    #[test]
    fn next_seeds_skip_passed_runs_of_all_commits() {
        let runs = [run(15..30, None), run(10..20, None), run(50..60, None)];
        assert_eq!(next_seeds(&runs, 0, 100), 0..10);
        assert_eq!(next_seeds(&runs, 10, 5), 30..35);
        assert_eq!(next_seeds(&runs, 10, 100), 30..50);
        assert_eq!(next_seeds(&runs, 50, 100), 60..160);
    }

    #[test]
    fn next_seeds_repeat_a_failed_run() {
        let runs = [run(20..25, Some("seed 24")), run(10..20, None)];
        assert_eq!(next_seeds(&runs, 10, 100), 20..120);
    }

    #[test]
    fn distinct_seeds_count_overlaps_once_and_omit_failed_runs() {
        let passed = [15..30, 10..20, 12..14, 10..20, 50..60].map(|seeds| run(seeds, None));
        assert_eq!(distinct_seeds(&passed), 30);
        assert_eq!(distinct_seeds(&[run(0..10, None), run(5..100, Some("seed 99"))]), 10);
        assert_eq!(distinct_seeds(&[]), 0);
    }
}
