//! `lockstep status --watch`: refreshes the status until a signal ends the process.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use super::{StatusArgs, check, fetch, render};
use crate::CliError;
use crate::output::Output;

/// The minimum interval. A zero interval would panic or cause a busy loop.
const INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Prints the status immediately and then once per interval. An unavailable service does not end the watch.
///
/// # Errors
/// Fails if an endpoint is malformed or standard output is closed.
pub(super) async fn run(args: &StatusArgs) -> Result<(), CliError> {
    let redraws = std::io::stdout().is_terminal() && args.output.output == Output::Table;
    let mut ticks = interval(args.interval.max(INTERVAL_MIN));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let rows = fetch(args).await?;
        let text = render(args.output.output, &rows)?;
        let text = match args.output.output {
            Output::Table => with_timestamp(&text, check(args, &rows).err()),
            Output::Json => text,
            Output::Yaml => format!("---\n{text}"),
        };
        let text = if redraws { redrawn(&text) } else { text };
        let mut out = std::io::stdout().lock();
        out.write_all(text.as_bytes())?;
        out.flush()?;
    }
}

fn with_timestamp(table: &str, problem: Option<CliError>) -> String {
    let now = jiff::Timestamp::now().strftime("%Y-%m-%d %H:%M:%S UTC");
    let problem = problem.map(|error| format!("\n{error}\n")).unwrap_or_default();
    format!("{now}\n\n{table}{problem}\n")
}

/// Adds the escape codes that redraw the terminal with `text`. Each line and the area below are cleared after writing,
/// because clearing the screen first would flicker.
fn redrawn(text: &str) -> String {
    let lines: String = text.lines().map(|line| format!("{line}\x1b[K\n")).collect();
    format!("\x1b[H{lines}\x1b[J")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redraw_clears_after_writing() {
        assert_eq!(redrawn("a\nb\n"), "\x1b[Ha\x1b[K\nb\x1b[K\n\x1b[J");
    }

    #[test]
    fn error_is_shown_below_the_table() {
        let text = with_timestamp("HEADER\n", Some(CliError::failed("there is no leader")));
        assert!(text.ends_with(" UTC\n\nHEADER\n\nthere is no leader\n\n"), "{text}");
    }
}
