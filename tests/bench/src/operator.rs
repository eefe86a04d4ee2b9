//! Reports the figures that the script `tests/bench/operator` has measured.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::BenchError;
use crate::chart::{Chart, Panel};
use crate::report::{goal_row, grouped, line, section};
use crate::samples::{Goal, Spread, Target};

/// The figures of a line, after the number of services.
const COLUMNS: [&str; 4] =
    ["peak memory, MB", "idle CPU, millicores", "until all have a status, s", "CPU until then, s"];
/// The number of services to which the goals apply.
const GOAL_SERVICES: f64 = 100.0;
/// The upper bounds of the first columns.
const GOALS: [f64; 2] = [30.0, 50.0];

/// The inputs of the report.
#[derive(Args)]
pub(crate) struct Options {
    /// The operator that was measured
    #[arg(long, value_name = "FILE")]
    pub(crate) operator: PathBuf,

    /// A file with a line for each number of services
    #[arg(long, value_name = "FILE")]
    figures: PathBuf,
}

/// Returns the report as Markdown. If there is a directory for `charts`, it draws one there and links it.
pub(crate) fn report(options: &Options, conditions: &[String], charts: Option<&Path>) -> Result<String, BenchError> {
    let failed = |why: String| BenchError::Failed(format!("{}: {why}", options.figures.display()));
    let text = fs::read_to_string(&options.figures).map_err(|error| failed(error.to_string()))?;
    let rows = parse(&text).ok_or_else(|| failed("expected lines of five numbers".to_owned()))?;
    let mut out = String::new();
    conditions.iter().for_each(|condition| line(&mut out, &format!("- {condition}")));
    let goals = rows.iter().filter(|(services, _)| *services == GOAL_SERVICES).flat_map(|(services, figures)| {
        GOALS.into_iter().zip(COLUMNS).zip(*figures).map(move |((most, column), figure)| {
            let what = format!("{column} with {services} services");
            goal_row(Goal { what, target: Target::AtMost(most), ratio: Spread::of([figure]) })
        })
    });
    section(&mut out, &["goal", "target", "measured", ""], goals.collect());
    if let Some(directory) = charts {
        let panel = |(column, title): (usize, &'static str)| {
            let points = rows.iter().map(|(services, figures)| (*services, figures[column])).collect();
            Panel { title, series: vec![(String::new(), points)] }
        };
        let panels = COLUMNS.into_iter().enumerate().map(panel).collect();
        let chart = Chart { name: "operator", across: "services", is_logarithmic: true, panels };
        line(&mut out, &format!("\n{}", chart.write(directory)?));
    }
    let cells = rows.iter().map(|(services, figures)| {
        [grouped(*services)].into_iter().chain(figures.map(|figure| format!("{figure:.1}"))).collect()
    });
    section(&mut out, &[&["services"][..], &COLUMNS].concat(), cells.collect());
    Ok(out)
}

fn parse(text: &str) -> Option<Vec<(f64, [f64; 4])>> {
    let row = |line: &str| {
        let numbers: Vec<f64> = line.split_whitespace().map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let (services, figures) = numbers.split_first()?;
        Some((*services, figures.try_into().ok()?))
    };
    text.lines().map(row).collect::<Option<Vec<_>>>().filter(|rows| !rows.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_lines_are_accepted() {
        assert_eq!(parse("10 15.5 1 2 0.3\n"), Some(vec![(10.0, [15.5, 1.0, 2.0, 0.3])]));
        assert_eq!(["", "10 15.5 1 2", "10 15.5 1 2 x"].map(parse), [None, None, None]);
    }
}
