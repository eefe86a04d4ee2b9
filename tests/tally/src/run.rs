//! One run, as a row with tabs between its cells.

use std::fmt;
use std::ops::Range;

use crate::Counts;

/// The last cell of a run in which nothing went wrong.
const PASSED: &str = "passed";

/// What was run, when and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The day on which it began, UTC.
    pub date: String,
    /// What was checked out, perhaps with changes.
    pub commit: String,
    /// Digest of the code under test, changes included. What was counted of another one counts no more.
    pub source: String,
    /// In a few words.
    pub machine: String,
}

/// What a run did and saw.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// What, when and where.
    pub origin: Origin,
    /// What its faults were drawn from.
    pub seeds: Range<u64>,
    /// How long it took.
    pub seconds: u64,
    /// Its results, such as can be added up.
    pub figures: Counts,
    /// What was done to the services.
    pub faults: Counts,
    /// How often it took so many milliseconds from a leader's death to the next acknowledged write.
    pub killed: Counts<u64>,
    /// The same of a leader that fell silent, with its connections open.
    pub silent: Counts<u64>,
    /// What went wrong. Its first line is kept.
    pub failure: Option<String>,
}

impl Run {
    pub(crate) fn parse(row: &str) -> Option<Run> {
        let cells: Vec<String> = row.splitn(11, '\t').map(str::to_owned).collect();
        let [date, commit, source, machine, seeds, seconds, figures, faults, killed, silent, ended] =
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
            failure: (ended != PASSED).then_some(ended),
        })
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Run { origin, seeds, seconds, figures, faults, killed, silent, failure } = self;
        let Origin { date, commit, source, machine } = origin;
        let ended = failure.as_deref().map_or(PASSED, |why| why.lines().next().unwrap_or_default());
        write!(f, "{date}\t{commit}\t{source}\t{machine}\t{seeds:?}\t{seconds}\t")?;
        write!(f, "{figures}\t{faults}\t{killed}\t{silent}\t{ended}")
    }
}

pub(crate) fn next_seed(runs: &[Run], source: &str) -> u64 {
    runs.iter().filter(|run| run.origin.source == source).map(|run| run.seeds.end).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW: &str = "d\tc\ts\tm\t10..20\t7\tlost=0\tkilled, twice=3; cut=1\t\t500=2\tpassed";

    #[test]
    fn run_is_read_as_it_was_written_and_a_damaged_one_refused() {
        let mut run = Run::parse(ROW).unwrap();
        assert_eq!((run.to_string().as_str(), &run.failure), (ROW, &None));
        run.failure = Some("1 lost\nsee the logs".to_owned());
        assert_eq!(Run::parse(&run.to_string()).unwrap().failure.as_deref(), Some("1 lost"));
        assert_eq!(Run::parse(&ROW.replace("lost=0", "lost")), None);
        assert_eq!(Run::parse(&ROW.replace("\tpassed", "")), None);
    }

    #[test]
    fn campaign_goes_on_where_the_last_one_stopped_until_the_source_changes() {
        let runs = [Run::parse(ROW).unwrap()];
        assert_eq!([next_seed(&runs, "s"), next_seed(&runs, "another")], [20, 0]);
    }
}
