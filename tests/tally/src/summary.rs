//! The result of a run, as Markdown.

use crate::{Counts, Origin, Run};

/// Returns the verdict and the tables of a run.
pub(crate) fn of(run: &Run) -> String {
    let Origin { commit, machine, .. } = &run.origin;
    let seeds = if run.seeds.end == run.seeds.start.saturating_add(1) {
        format!("Seed {}", run.seeds.start)
    } else {
        format!("Seeds {:?}", run.seeds)
    };
    let verdict = run.failure.as_ref().map_or_else(|| "passed".to_owned(), |reason| format!("**failed** ({reason})"));
    let mut lines = vec![
        format!("{seeds} {verdict} at commit {commit}, in {} seconds on\n{machine}.\n", grouped(run.seconds)),
        "| Figure | Count |\n|---|--:|".to_owned(),
    ];
    lines.extend(run.figures.0.iter().map(|(name, count)| format!("| {name} | {} |", grouped(*count))));
    lines.push(format!("| faults injected | {} |", grouped(run.faults.total())));
    lines.extend(failover(run));
    lines.join("\n")
}

/// Returns a table of failover times, or `None` if no times were recorded.
fn failover(run: &Run) -> Option<String> {
    let row = |fault: &str, histogram: &Counts<u64>| {
        let [p50, p99, max] = [50, 99, 100].map(|percent| histogram.percentile(percent).map(grouped));
        Some(format!("\n| leader {fault} | {} | {} | {} | {} |", grouped(histogram.total()), p50?, p99?, max?))
    };
    let rows: String =
        row("killed", &run.killed).into_iter().chain(row("paused or partitioned", &run.silent)).collect();
    (!rows.is_empty()).then(|| {
        format!(
            "\nMilliseconds until the next acknowledged write:\n\n\
             | Fault | Count | p50 | p99 | Max |\n|---|--:|--:|--:|--:|{rows}"
        )
    })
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

    #[test]
    fn result_names_its_commit_and_has_percentiles() {
        let row = "d\tc\ts\tm\t4..5\t90\tkills=1002; lost=0\tcut=1; full=2\t30=38; 20=60; 500=1; 40=1\t\tpassed";
        let expected = "Seed 4 passed at commit c, in 90 seconds on
m.

| Figure | Count |
|---|--:|
| kills | 1,002 |
| lost | 0 |
| faults injected | 3 |

Milliseconds until the next acknowledged write:

| Fault | Count | p50 | p99 | Max |
|---|--:|--:|--:|--:|
| leader killed | 100 | 20 | 40 | 500 |";
        assert_eq!(of(&Run::parse(row).unwrap()), expected);
    }

    #[test]
    fn failure_is_shown_with_its_reason() {
        let summary = of(&Run::parse("d\tc\ts\tm\t0..10\t1\tviolations=1\t\t\t\tseed 9").unwrap());
        assert!(summary.starts_with("Seeds 0..10 **failed** (seed 9) at commit c"), "{summary}");
    }
}
