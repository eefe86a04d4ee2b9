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

/// See [`Ledger::next_seeds`](crate::Ledger::next_seeds). No seed of a run that failed has passed.
pub(crate) fn next_seeds(runs: &[Run], source: &str, mut from: u64, count: u64) -> Range<u64> {
    let passed =
        || runs.iter().filter(|run| run.origin.source == source && run.failure.is_none()).map(|run| &run.seeds);
    while let Some(seeds) = passed().find(|seeds| seeds.contains(&from)) {
        from = seeds.end;
    }
    let later = passed().map(|seeds| seeds.start).filter(|start| *start > from);
    from..later.fold(from.saturating_add(count), u64::min)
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
    fn campaign_takes_the_seeds_that_have_not_passed_with_its_source() {
        let passed = Run::parse(ROW).unwrap();
        let runs = [Run { seeds: 20..25, failure: Some("seed 24".to_owned()), ..passed.clone() }, passed];
        assert_eq!(next_seeds(&runs, "s", 0, 100), 0..10);
        assert_eq!(next_seeds(&runs, "s", 10, 100), 20..120);
        assert_eq!(next_seeds(&runs, "another", 0, 100), 0..100);
    }
}
