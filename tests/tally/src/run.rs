//! One recorded run, stored as a row of tab-separated cells.

use std::fmt;
use std::ops::Range;

use crate::Counts;

/// The first line of a table.
pub(crate) const HEADER: &str = "date\tcommit\tsource\tmachine\tseeds\tseconds\tfigures\tfaults\t\
    leader killed (ms=count)\tleader unresponsive (ms=count)\tresult";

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
    /// Returns the seed with which a campaign continues. The seeds of a failed run are run again.
    pub(crate) fn next_seed(&self) -> u64 {
        if self.failure.is_none() { self.seeds.end } else { self.seeds.start }
    }

    /// Returns both runs as one, if they passed consecutive seeds with the same code on the same machine.
    pub(crate) fn extended_by(&self, next: &Run) -> Option<Run> {
        let passed = self.failure.is_none() && next.failure.is_none();
        let alike = self.origin.source == next.origin.source && self.origin.machine == next.origin.machine;
        (passed && alike && self.seeds.end == next.seeds.start).then(|| Run {
            origin: next.origin.clone(),
            seeds: self.seeds.start..next.seeds.end,
            seconds: self.seconds + next.seconds,
            figures: self.figures.plus(&next.figures),
            faults: self.faults.plus(&next.faults),
            killed: self.killed.plus(&next.killed),
            silent: self.silent.plus(&next.silent),
            failure: None,
        })
    }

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

    fn run(seeds: Range<u64>, failure: Option<&str>) -> Run {
        Run { seeds, failure: failure.map(str::to_owned), ..Run::parse(ROW).unwrap() }
    }

    #[test]
    fn campaign_continues_after_a_pass_and_repeats_a_failure() {
        assert_eq!(run(10..20, None).next_seed(), 20);
        assert_eq!(run(10..20, Some("seed 19")).next_seed(), 10);
    }

    #[test]
    fn only_consecutive_passes_of_the_same_code_add_up() {
        let (first, mut next) = (run(10..20, None), run(20..30, None));
        let both = "d\tc\ts\tm\t10..30\t14\tlost=0\tkilled, twice=6; cut=2\t\t500=4\tpassed";
        assert_eq!(first.extended_by(&next).unwrap().to_string(), both);
        assert_eq!(first.extended_by(&run(21..30, None)), None);
        assert_eq!(first.extended_by(&run(20..30, Some("seed 29"))), None);
        assert_eq!(run(10..20, Some("seed 19")).extended_by(&next), None);
        next.origin.source = "other".to_owned();
        assert_eq!(first.extended_by(&next), None);
    }
}
