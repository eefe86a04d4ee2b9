//! What the runs of one source come to, in Markdown.

use std::collections::BTreeSet;

use crate::run::next_seeds;
use crate::{Counts, Origin, Run};

/// Of the runs that have the source of the last one. `replays`: as in [`Ledger`](crate::Ledger).
pub(crate) fn of(all: &[Run], replays: bool) -> String {
    let Some(Run { origin: Origin { source, date, commit, .. }, .. }) = all.last() else {
        return "Nothing is counted yet.".to_owned();
    };
    let is_replayed = |run: &&Run| replays && was_misjudged(run, all);
    let (replayed, runs): (Vec<&Run>, Vec<&Run>) =
        all.iter().filter(|run| run.origin.source == *source).partition(is_replayed);
    let machines: BTreeSet<&str> = runs.iter().map(|run| run.origin.machine.as_str()).collect();
    let machines = Vec::from_iter(machines).join("; ");
    let failed = runs.iter().filter(|run| run.failure.is_some()).count();
    let minutes = runs.iter().map(|run| run.seconds).sum::<u64>() / 60;
    let mut lines = vec![
        format!("Source `{source}`, last run on {date} at commit {commit}. Machine: {machines}.\n"),
        "| all runs of this source | |\n|---|--:|".to_owned(),
        format!("| runs; of which failed | {}; {failed} |", runs.len()),
    ];
    if !replayed.is_empty() {
        lines.push(format!(
            "| not counted: runs that failed, and passed once the simulator was corrected | {} |",
            replayed.len()
        ));
    }
    lines.push(format!("| minutes | {} |", grouped(minutes)));
    lines.extend(sum(&runs, |run| &run.figures).0.iter().map(|figure| format!("{}|", cells(figure))));
    lines.extend(recovery("killed, which its peers see at once", &sum(&runs, |run| &run.killed)));
    lines.extend(recovery("paused or cut off, and nobody told", &sum(&runs, |run| &run.silent)));
    lines.push("\n| fault | times | fault | times |\n|---|--:|---|--:|".to_owned());
    let faults = sum(&runs, |run| &run.faults).0;
    let (left, right) = faults.split_at(faults.len().div_ceil(2));
    for (row, fault) in left.iter().enumerate() {
        lines.push(format!("{}{}|", cells(fault), right.get(row).map_or_else(|| "| | ".to_owned(), cells)));
    }
    lines.join("\n")
}

/// Whether all seeds of a run that failed have passed with another commit. Luck with the same one proves nothing.
fn was_misjudged(run: &Run, all: &[Run]) -> bool {
    let others: Vec<Run> = all.iter().filter(|other| other.origin.commit != run.origin.commit).cloned().collect();
    run.failure.is_some() && next_seeds(&others, &run.origin.source, run.seeds.start, 1).start >= run.seeds.end
}

fn recovery(how: &str, histogram: &Counts<u64>) -> Option<String> {
    let [p50, p99, longest] = [50, 99, 100].map(|percent| histogram.percentile(percent).map(grouped));
    let what = format!("leader {how} ({} times) → next acknowledged write", grouped(histogram.total()));
    Some(format!("| {what}: p50; p99; longest | {}; {}; {} ms |", p50?, p99?, longest?))
}

fn sum<K: Clone + PartialEq>(runs: &[&Run], part: impl Fn(&Run) -> &Counts<K>) -> Counts<K> {
    runs.iter().flat_map(|run| part(run).0.iter().cloned()).collect()
}

fn cells((name, count): &(String, u64)) -> String {
    format!("| {name} | {} ", grouped(*count))
}

/// `1,002,003`.
fn grouped(number: u64) -> String {
    match number / 1000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", grouped(thousands), number % 1000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_adds_up_the_newest_source_and_takes_percentiles_over_all_of_its_runs() {
        let runs = [
            "d1\tc1\told\tm\t0..1\t600\tkills=9\tcut=9\t999=500\t\tpassed",
            "d2\tc2\tnew\tm\t0..1\t90\tkills=1000; lost=0\tcut=1; full=2\t30=38; 20=60\t\tpassed",
            "d3\tc3\tnew\tm\t1..2\t30\tkills=2; lost=1\tslow=5; cut=3\t500=1; 40=1\t\t1 lost",
        ];
        let expected = "Source `new`, last run on d3 at commit c3. Machine: m.

| all runs of this source | |
|---|--:|
| runs; of which failed | 2; 1 |
| minutes | 2 |
| kills | 1,002 |
| lost | 1 |
| leader killed, which its peers see at once (100 times) → next acknowledged write: p50; p99; longest | 20; 40; 500 ms |

| fault | times | fault | times |
|---|--:|---|--:|
| cut | 4 | slow | 5 |
| full | 2 | | |";
        assert_eq!(of(&runs.map(|row| Run::parse(row).unwrap()), false), expected);
    }

    #[test]
    fn failed_run_counts_until_all_of_its_seeds_have_passed() {
        let run =
            |(commit, seeds, ended)| Run::parse(&format!("d\t{commit}\ts\tm\t{seeds}\t1\t\t\t\t\t{ended}")).unwrap();
        let runs = [("a", "0..10", "seed 9"), ("b", "0..9", "passed"), ("b", "9..20", "passed")].map(run);
        assert!(
            of(&[runs[0].clone(), run(("a", "0..10", "passed"))], true).contains("failed | 2; 1 |"),
            "nothing was corrected"
        );
        assert!(of(&runs[..2], true).contains("failed | 2; 1 |"));
        assert!(of(&runs, true).contains("failed | 2; 0 |") && of(&runs, true).contains("corrected | 1 |"));
        assert!(of(&runs, false).contains("failed | 3; 1 |"), "real processes never do the same twice");
    }
}
