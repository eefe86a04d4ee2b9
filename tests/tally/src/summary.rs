//! The totals of a ledger, as Markdown.
//!
//! Passed and failed runs are summed in separate columns. The first column alone would always show zero violations,
//! because a run with a violation fails.

use std::collections::BTreeSet;

use crate::run::{distinct_seeds, next_seeds};
use crate::{Counts, Run};

/// Summarizes the runs of all commits. `deterministic` is the field of the same name in [`Ledger`](crate::Ledger).
pub(crate) fn of(runs: &[Run], deterministic: bool) -> String {
    let Some(last) = runs.last() else { return "No runs are recorded.".to_owned() };
    let commits: BTreeSet<&str> = runs.iter().map(|run| run.origin.commit.as_str()).collect();
    let (passed, failed): (Vec<&Run>, Vec<&Run>) = runs.iter().partition(|run| run.failure.is_none());
    let mut lines = vec![
        format!(
            "Commits tested: {}. Last run: commit {} on {}.\n",
            commits.len(),
            last.origin.commit,
            last.origin.machine
        ),
        "| Total | Passed runs | Failed runs |\n|---|--:|--:|".to_owned(),
    ];
    let mut row = |name: &str, total: &dyn Fn(&[&Run]) -> u64| {
        lines.push(format!("| {name} | {} | {} |", grouped(total(&passed)), grouped(total(&failed))));
    };
    row("runs", &|runs| runs.len() as u64);
    row("minutes", &|runs| runs.iter().map(|run| run.seconds).sum::<u64>() / 60);
    for (name, _) in &sum(runs, |run| &run.figures).0 {
        row(name, &|runs| runs.iter().map(|run| run.figures.get(name)).sum());
    }
    row("faults injected", &|runs| runs.iter().map(|run| run.faults.total()).sum());
    if deterministic {
        let unresolved = (0..runs.len()).filter(|index| is_unresolved(&runs[*index], &runs[index + 1..])).count();
        lines.push(format!(
            "\nDistinct seeds passed: {}. Failed runs whose seeds have not all passed at a later commit: {unresolved}.",
            grouped(distinct_seeds(runs))
        ));
    }
    lines.extend(failover(&passed));
    lines.join("\n")
}

/// Returns whether a run failed and some of its seeds have not passed since. A pass at the same commit does not
/// count, because nothing was fixed in between.
fn is_unresolved(run: &Run, later: &[Run]) -> bool {
    if run.failure.is_none() {
        return false;
    }
    let others: Vec<Run> = later.iter().filter(|other| other.origin.commit != run.origin.commit).cloned().collect();
    next_seeds(&others, run.seeds.start, 1).start < run.seeds.end
}

/// Returns a table of failover times, or `None` if no times were recorded.
///
/// Unlike counts, latencies of different code cannot be combined. The table therefore covers only the passed runs that
/// have the same source digest as the last one.
fn failover(passed: &[&Run]) -> Option<String> {
    let origin = &passed.last()?.origin;
    let runs = || passed.iter().copied().filter(|run| run.origin.source == origin.source);
    let row = |fault: &str, histogram: Counts<u64>| {
        let [p50, p99, max] = [50, 99, 100].map(|percent| histogram.percentile(percent).map(grouped));
        Some(format!("\n| leader {fault} | {} | {} | {} | {} |", grouped(histogram.total()), p50?, p99?, max?))
    };
    let killed = row("killed", sum(runs(), |run| &run.killed));
    let silent = row("paused or partitioned", sum(runs(), |run| &run.silent));
    let rows: String = killed.into_iter().chain(silent).collect();
    (!rows.is_empty()).then(|| {
        format!(
            "\nMilliseconds until the next acknowledged write, for the source code of commit {}:\n\n\
             | Fault | Count | p50 | p99 | Max |\n|---|--:|--:|--:|--:|{rows}",
            origin.commit
        )
    })
}

/// Adds up one cell of several runs.
fn sum<'a, K: Clone + PartialEq + 'a>(
    runs: impl IntoIterator<Item = &'a Run>,
    cell: impl Fn(&Run) -> &Counts<K>,
) -> Counts<K> {
    runs.into_iter().flat_map(|run| cell(run).0.iter().cloned()).collect()
}

/// Formats a number with thousands separators, as in `1,002,003`.
fn grouped(number: u64) -> String {
    match number / 1000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", grouped(thousands), number % 1000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn campaign((commit, seeds, result): (&str, &str, &str)) -> Run {
        Run::parse(&format!("d\t{commit}\tsource {commit}\tm\t{seeds}\t1\tseeds run=10\t\t\t\t{result}")).unwrap()
    }

    #[test]
    fn totals_span_all_sources_and_latencies_the_newest() {
        let runs = [
            "d1\tc1\told\tm\t0..1\t600\tkills=9\tcut=9\t999=500\t\tpassed",
            "d2\tc2\tnew\tm\t0..1\t90\tkills=1000; lost=0\tcut=1; full=2\t30=38; 20=60\t\tpassed",
            "d3\tc3\tnew\tm\t1..2\t30\tkills=2; lost=0\tslow=5; cut=3\t500=1; 40=1\t\tpassed",
            "d4\tc3\tnew\tm\t2..3\t60\tkills=4; lost=1\tcut=7\t9000=1\t\t1 lost",
        ];
        let expected = "Commits tested: 3. Last run: commit c3 on m.

| Total | Passed runs | Failed runs |
|---|--:|--:|
| runs | 3 | 1 |
| minutes | 12 | 1 |
| kills | 1,011 | 4 |
| lost | 0 | 1 |
| faults injected | 20 | 7 |

Milliseconds until the next acknowledged write, for the source code of commit c3:

| Fault | Count | p50 | p99 | Max |
|---|--:|--:|--:|--:|
| leader killed | 100 | 20 | 40 | 500 |";
        assert_eq!(of(&runs.map(|row| Run::parse(row).unwrap()), false), expected);
    }

    #[test]
    fn repeated_seeds_count_once_as_distinct() {
        let summary = of(&[("a", "0..10", "passed"), ("b", "5..15", "passed")].map(campaign), true);
        assert!(summary.contains("| seeds run | 20 | 0 |"), "{summary}");
        assert!(summary.contains("Distinct seeds passed: 15."), "{summary}");
    }

    #[test]
    fn failed_run_is_unresolved_until_all_its_seeds_pass_later() {
        let failed = ("a", "0..10", "seed 9");
        let (first, second) = (("b", "0..9", "passed"), ("b", "9..20", "passed"));
        for (rows, unresolved) in [
            (vec![failed, ("a", "0..10", "passed")], 1),
            (vec![failed, first], 1),
            (vec![first, second, failed], 1),
            (vec![failed, first, second], 0),
        ] {
            let runs: Vec<Run> = rows.iter().copied().map(campaign).collect();
            let summary = of(&runs, true);
            assert!(summary.contains(&format!("at a later commit: {unresolved}.")), "{rows:?}\n{summary}");
            assert!(summary.contains(&format!("| runs | {} | 1 |", runs.len() - 1)), "a failed run is always shown");
            assert!(!of(&runs, false).contains("seeds passed"), "a seed does not determine a torture run");
        }
    }
}
