//! Request counts and latencies of a benchmark, and the report that summarizes them.

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde::Serialize;

use super::Workload;
use crate::CliError;
use crate::latency::Latencies;
use crate::output::table::{Cell, Tone, render};

/// The type of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    Read,
    Write,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The request succeeded with this latency.
    Answered(Duration),
    /// The request failed and had no effect.
    Failed(String),
    /// The request may or may not have been executed.
    Unknown(String),
}

/// Statistics that all workers share.
#[derive(Debug)]
pub(super) struct Stats(Mutex<State>);

#[derive(Debug)]
struct State {
    started: Instant,
    ended: Option<Instant>,
    reads: Counts,
    writes: Counts,
    /// Latencies since the last progress line.
    recent: Latencies,
    last_error: Option<String>,
}

#[derive(Clone, Debug)]
struct Counts {
    sent: u64,
    errors: u64,
    unknown: u64,
    latencies: Latencies,
}

impl Counts {
    fn new() -> Self {
        Counts { sent: 0, errors: 0, unknown: 0, latencies: Latencies::default() }
    }

    fn plus(&self, other: &Counts) -> Counts {
        Counts {
            sent: self.sent + other.sent,
            errors: self.errors + other.errors,
            unknown: self.unknown + other.unknown,
            latencies: self.latencies.plus(&other.latencies),
        }
    }

    fn report(&self, elapsed: Duration) -> RequestStats {
        let answered = self.latencies.count();
        let at = |quantile| self.latencies.quantile(quantile);
        RequestStats {
            sent: self.sent,
            answered,
            errors: self.errors,
            unknown: self.unknown,
            unfinished: self.sent - answered - self.errors - self.unknown,
            per_second: (answered as f64 / elapsed.as_secs_f64().max(1e-3)).round(),
            p50_ms: at(0.50),
            p90_ms: at(0.90),
            p99_ms: at(0.99),
            p999_ms: at(0.999),
            max_ms: self.latencies.max(),
        }
    }
}

impl Stats {
    /// Creates empty statistics and starts the clock.
    pub(super) fn new() -> Self {
        let state = State {
            started: Instant::now(),
            ended: None,
            reads: Counts::new(),
            writes: Counts::new(),
            recent: Latencies::default(),
            last_error: None,
        };
        Stats(Mutex::new(state))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("workers do not panic while holding the lock")
    }

    /// Records that a request was sent.
    pub(super) fn sent(&self, kind: RequestKind) {
        self.state().counts_mut(kind).sent += 1;
    }

    /// Records the outcome of a request.
    pub(super) fn done(&self, kind: RequestKind, outcome: Outcome) {
        let mut state = self.state();
        match outcome {
            Outcome::Answered(latency) => {
                state.counts_mut(kind).latencies.add(latency);
                state.recent.add(latency);
            }
            Outcome::Failed(error) => {
                state.counts_mut(kind).errors += 1;
                state.last_error = Some(error);
            }
            Outcome::Unknown(error) => {
                state.counts_mut(kind).unknown += 1;
                state.last_error = Some(error);
            }
        }
    }

    /// Stops the clock. Responses to requests that were already sent still count.
    pub(super) fn end(&self) {
        self.state().ended = Some(Instant::now());
    }

    /// Returns the progress since the previous call.
    pub(super) fn progress(&self) -> ProgressLine {
        let mut state = self.state();
        let recent = std::mem::take(&mut state.recent);
        ProgressLine {
            elapsed_ms: u64::try_from(state.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            answered: recent.count(),
            p50_ms: recent.quantile(0.50),
            p99_ms: recent.quantile(0.99),
            errors: state.reads.errors + state.writes.errors,
            unknown: state.reads.unknown + state.writes.unknown,
        }
    }

    /// Returns the report for the whole run.
    pub(super) fn report(&self, workload: &Workload, interrupted: bool) -> Report {
        let state = self.state();
        let elapsed = state.ended.unwrap_or_else(Instant::now) - state.started;
        Report {
            clients: workload.clients,
            in_flight: workload.in_flight,
            value_size: workload.value_size,
            keys: workload.keys,
            read_share: workload.read_share,
            rate: workload.rate,
            elapsed_ms: u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
            interrupted,
            writes: state.writes.report(elapsed),
            reads: state.reads.report(elapsed),
            total: state.reads.plus(&state.writes).report(elapsed),
            last_error: state.last_error.clone(),
        }
    }
}

impl State {
    fn counts_mut(&mut self, kind: RequestKind) -> &mut Counts {
        match kind {
            RequestKind::Read => &mut self.reads,
            RequestKind::Write => &mut self.writes,
        }
    }
}

/// One progress line. `errors` and `unknown` are totals; the rest covers the time since the previous line.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ProgressLine {
    elapsed_ms: u64,
    answered: u64,
    p50_ms: f64,
    p99_ms: f64,
    errors: u64,
    unknown: u64,
}

impl ProgressLine {
    /// Formats the line as text.
    pub(super) fn text(self) -> String {
        let ProgressLine { elapsed_ms, answered, p50_ms, p99_ms, errors, unknown } = self;
        let seconds = elapsed_ms / 1_000;
        format!(
            "{seconds:>4} s  {answered}/s  p50 {p50_ms:.2} ms  p99 {p99_ms:.2} ms  {errors} errors  {unknown} unknown"
        )
    }
}

/// Statistics for one type of request. Latencies are in milliseconds and cover successful requests; they are 0 if there
/// were none.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RequestStats {
    sent: u64,
    answered: u64,
    errors: u64,
    unknown: u64,
    /// Requests that were still in flight when the benchmark stopped waiting.
    unfinished: u64,
    per_second: f64,
    p50_ms: f64,
    p90_ms: f64,
    p99_ms: f64,
    p999_ms: f64,
    max_ms: f64,
}

/// The parameters and results of a benchmark.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    clients: u32,
    in_flight: u32,
    value_size: u32,
    keys: u32,
    read_share: u32,
    rate: Option<u32>,
    elapsed_ms: u64,
    interrupted: bool,
    writes: RequestStats,
    reads: RequestStats,
    total: RequestStats,
    last_error: Option<String>,
}

const COLUMNS: usize = 10;
const HEADER: [&str; COLUMNS] =
    ["", "ANSWERED", "PER SECOND", "ERRORS", "UNKNOWN", "P50 MS", "P90 MS", "P99 MS", "P99.9 MS", "MAX MS"];

impl Report {
    /// Returns the duration of the measurement in seconds.
    pub(super) fn seconds(&self) -> f64 {
        self.elapsed_ms as f64 / 1e3
    }

    /// Formats the report as text, without a trailing newline.
    pub(super) fn text(&self, colours: bool) -> String {
        let rate = self.rate.map(|rate| format!(", rate {rate}/s")).unwrap_or_default();
        let mut text = format!(
            "clients {}, in flight per client {}, keys {}, value size {} bytes, reads {}%{rate}; ran for {:.1} s\n\n",
            self.clients,
            self.in_flight,
            self.keys,
            self.value_size,
            self.read_share,
            self.seconds()
        );
        let rows = [("writes", &self.writes), ("reads", &self.reads), ("total", &self.total)];
        let rows: Vec<_> = rows.into_iter().filter(|(_, requests)| requests.sent > 0).map(cells).collect();
        text += &render(HEADER, &rows, colours);
        if self.total.unfinished > 0 {
            text += &format!("\nstill in flight at the end (not counted): {}\n", self.total.unfinished);
        }
        if let Some(error) = &self.last_error {
            text += &format!("\nlast error: {error}\n");
        }
        text.trim_end().to_owned()
    }

    /// Checks that at least one request succeeded.
    ///
    /// # Errors
    /// Fails with the last request error if none did.
    pub(super) fn check(&self) -> Result<(), CliError> {
        if self.total.answered > 0 {
            return Ok(());
        }
        let error = self.last_error.as_deref().unwrap_or("no response within --duration");
        Err(CliError::Failed(format!("no request succeeded: {error}")))
    }
}

fn cells((name, requests): (&str, &RequestStats)) -> [Cell; COLUMNS] {
    let count = |count: u64, tone: Tone| Cell::new(count.to_string(), if count == 0 { Tone::Plain } else { tone });
    let time = |millis: f64| Cell::from(format!("{millis:.2}"));
    [
        name.into(),
        requests.answered.to_string().into(),
        format!("{:.0}", requests.per_second).into(),
        count(requests.errors, Tone::Bad),
        count(requests.unknown, Tone::Notable),
        time(requests.p50_ms),
        time(requests.p90_ms),
        time(requests.p99_ms),
        time(requests.p999_ms),
        time(requests.max_ms),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workload() -> Workload {
        Workload {
            clients: 2,
            in_flight: 3,
            value_size: 100,
            keys: 10,
            read_share: 50,
            duration: Duration::from_secs(1),
            rate: None,
        }
    }

    #[test]
    fn report_counts_add_up() {
        let stats = Stats::new();
        for micros in 1..=1000 {
            stats.sent(RequestKind::Write);
            stats.done(RequestKind::Write, Outcome::Answered(Duration::from_micros(micros * 1000)));
        }
        stats.sent(RequestKind::Write);
        stats.done(RequestKind::Write, Outcome::Unknown("no majority".to_owned()));
        stats.sent(RequestKind::Read);
        stats.done(RequestKind::Read, Outcome::Failed("no leader".to_owned()));
        stats.sent(RequestKind::Read);
        stats.end();
        let report = stats.report(&workload(), true);
        let RequestStats { sent, answered, errors, unknown, unfinished, .. } = report.total;
        assert_eq!((sent, answered, errors, unknown, unfinished), (1003, 1000, 1, 1, 1));
        let close = |found: f64, expected: f64| (found - expected).abs() <= expected * 0.002;
        let writes = &report.writes;
        assert!(
            close(writes.p50_ms, 500.0) && close(writes.p999_ms, 999.0) && close(writes.max_ms, 1000.0),
            "{writes:?}"
        );
        assert_eq!(report.reads.max_ms, 0.0);
        let text = report.text(false);
        assert!(
            text.contains("still in flight at the end (not counted): 1") && text.ends_with("last error: no leader"),
            "{text}"
        );
    }

    #[test]
    fn progress_counts_only_new_responses() {
        let stats = Stats::new();
        stats.sent(RequestKind::Read);
        stats.done(RequestKind::Read, Outcome::Answered(Duration::from_millis(2)));
        assert_eq!(stats.progress().answered, 1);
        assert_eq!(stats.progress().answered, 0);
    }

    #[test]
    fn report_without_successes_fails() {
        let stats = Stats::new();
        stats.sent(RequestKind::Read);
        stats.done(RequestKind::Read, Outcome::Failed("no leader".to_owned()));
        let failed = stats.report(&workload(), false).check().expect_err("no request succeeded");
        assert_eq!(failed.to_string(), "no request succeeded: no leader");
    }
}
