//! Per-key write counts of a load run, and their comparison with the keys' versions.

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use lockstep_client::ClientError;
use serde_json::json;

use super::{LoadOptions, Report, name};
use crate::latency::Latencies;

/// Statistics that all writers share.
#[derive(Debug)]
pub struct Stats(Mutex<Counts>);

#[derive(Debug)]
struct Counts {
    keys: Vec<KeyCounts>,
    errors: u64,
    last_error: Option<String>,
    started: Instant,
    ended: Option<Instant>,
    last_acknowledged: Instant,
    longest_gap: Duration,
    latencies: Latencies,
    /// The number of acknowledged writes at the last progress line.
    reported: u64,
}

/// The writes to one key. `executed` and `cancelled` count the `unknown` writes that have been resolved.
#[derive(Clone, Copy, Debug, Default)]
struct KeyCounts {
    acknowledged: u64,
    unknown: u64,
    executed: u64,
    cancelled: u64,
}

impl Stats {
    /// Creates empty statistics for `keys` keys.
    pub fn new(keys: u32) -> Self {
        let now = Instant::now();
        Stats(Mutex::new(Counts {
            keys: vec![KeyCounts::default(); keys as usize],
            errors: 0,
            last_error: None,
            started: now,
            ended: None,
            last_acknowledged: now,
            longest_gap: Duration::ZERO,
            latencies: Latencies::default(),
            reported: 0,
        }))
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().expect("writers do not panic while holding the lock")
    }

    pub(super) fn start(&self) {
        let mut counts = self.counts();
        counts.started = Instant::now();
        counts.last_acknowledged = counts.started;
    }

    pub(super) fn end(&self) {
        let mut counts = self.counts();
        let now = Instant::now();
        counts.ended = Some(now);
        counts.longest_gap = counts.longest_gap.max(now - counts.last_acknowledged);
    }

    pub(super) fn acknowledged(&self, key: u32, latency: Duration) {
        let mut counts = self.counts();
        counts.keys[key as usize].acknowledged += 1;
        let now = Instant::now();
        counts.longest_gap = counts.longest_gap.max(now - counts.last_acknowledged);
        counts.last_acknowledged = now;
        counts.latencies.add(latency);
    }

    pub(super) fn unknown(&self, key: u32) {
        self.counts().keys[key as usize].unknown += 1;
    }

    pub(super) fn resolved(&self, key: u32, executed: bool) {
        let mut counts = self.counts();
        let key = &mut counts.keys[key as usize];
        if executed {
            key.executed += 1;
        } else {
            key.cancelled += 1;
        }
    }

    pub(super) fn failed(&self, error: &ClientError) {
        let mut counts = self.counts();
        counts.errors += 1;
        counts.last_error = Some(error.to_string());
    }

    /// Builds the report by comparing each key's version with its counts. An unresolved write may or may not count.
    pub(super) fn report(&self, options: &LoadOptions, before: &[u64], after: &[u64]) -> Report {
        let counts = self.counts();
        let mut mismatches = Vec::new();
        for (index, ((key, before), after)) in (0..).zip(counts.keys.iter().zip(before).zip(after)) {
            let least = before + key.acknowledged + key.executed;
            let unresolved = key.unknown - key.executed - key.cancelled;
            let most = least + unresolved;
            if !(least..=most).contains(after) {
                let expected = if least == most { least.to_string() } else { format!("{least} to {most}") };
                let key = crate::text::one_line(name(options, index));
                mismatches.push(format!("key \"{key}\" has version {after}, expected {expected}"));
            }
        }

        let sum = |count: fn(&KeyCounts) -> u64| counts.keys.iter().map(count).sum::<u64>();
        let executed = sum(|key| key.executed);
        let cancelled = sum(|key| key.cancelled);
        let unknown = sum(|key| key.unknown);
        let ended = counts.ended.unwrap_or_else(Instant::now);
        let versions = after.iter().sum::<u64>().saturating_sub(before.iter().sum());
        let all_failed = versions == 0 && counts.errors + unknown > 0;
        Report {
            acknowledged: sum(|key| key.acknowledged),
            unknown,
            resolved_executed: executed,
            resolved_cancelled: cancelled,
            unresolved: unknown - executed - cancelled,
            errors: counts.errors,
            last_error: counts.last_error.clone(),
            longest_gap_ms: millis(counts.longest_gap),
            p50_ms: hundredths(counts.latencies.quantile(0.50)),
            p99_ms: hundredths(counts.latencies.quantile(0.99)),
            max_ms: counts.latencies.max(),
            elapsed_ms: millis(ended - counts.started),
            versions,
            verified: mismatches.is_empty() && !all_failed,
            mismatches,
        }
    }

    /// Returns the number of acknowledged writes.
    pub(super) fn acknowledged_count(&self) -> u64 {
        self.counts().keys.iter().map(|key| key.acknowledged).sum()
    }

    /// Returns a progress line as text.
    pub fn line(&self) -> String {
        let mut counts = self.counts();
        let (acknowledged, rate) = counts.progress();
        format!(
            "{:>5}s  {acknowledged} acknowledged  {rate}/s  {} unknown  {} errors  longest gap {} ms",
            counts.started.elapsed().as_secs(),
            counts.keys.iter().map(|key| key.unknown).sum::<u64>(),
            counts.errors,
            millis(counts.gap()),
        )
    }

    /// Returns a progress line as JSON.
    pub fn json(&self) -> String {
        let mut counts = self.counts();
        let (acknowledged, rate) = counts.progress();
        json!({
            "elapsedMs": millis(counts.started.elapsed()),
            "acknowledged": acknowledged,
            "rate": rate,
            "unknown": counts.keys.iter().map(|key| key.unknown).sum::<u64>(),
            "errors": counts.errors,
            "longestGapMs": millis(counts.gap()),
            "currentGapMs": millis(counts.last_acknowledged.elapsed()),
        })
        .to_string()
    }
}

impl Counts {
    /// Returns the number of acknowledged writes, in total and since the previous call.
    fn progress(&mut self) -> (u64, u64) {
        let acknowledged = self.keys.iter().map(|key| key.acknowledged).sum();
        let rate = acknowledged - self.reported;
        self.reported = acknowledged;
        (acknowledged, rate)
    }

    /// Returns the longest gap between acknowledgements, including the current one.
    fn gap(&self) -> Duration {
        self.longest_gap.max(self.last_acknowledged.elapsed())
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Rounds to two decimal places.
fn hundredths(millis: f64) -> f64 {
    (millis * 100.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> LoadOptions {
        LoadOptions {
            keys: 2,
            prefix: "k".into(),
            concurrency: 1,
            value_bytes: 0,
            duration: None,
            count: None,
            rate: 0,
            settle: Duration::ZERO,
        }
    }

    #[test]
    fn matching_versions_are_verified() {
        let stats = Stats::new(2);
        stats.acknowledged(0, Duration::from_millis(1));
        stats.unknown(1);
        stats.resolved(1, true);
        stats.unknown(1);
        stats.resolved(1, false);
        let report = stats.report(&options(), &[7, 0], &[8, 1]);
        assert!(report.verified, "{report:?}");
        assert_eq!((report.versions, report.unknown, report.unresolved), (2, 2, 0));
    }

    #[test]
    fn lost_write_is_a_mismatch() {
        let stats = Stats::new(2);
        stats.acknowledged(1, Duration::from_millis(1));
        let report = stats.report(&options(), &[0, 3], &[0, 3]);
        assert!(!report.verified);
        assert_eq!(report.mismatches, ["key \"k1\" has version 3, expected 4"]);
    }

    #[test]
    fn duplicate_does_not_cancel_out_a_loss() {
        let stats = Stats::new(2);
        stats.acknowledged(0, Duration::from_millis(1));
        stats.acknowledged(1, Duration::from_millis(1));
        assert!(!stats.report(&options(), &[0, 0], &[2, 0]).verified);
    }

    #[test]
    fn unresolved_write_allows_either_outcome() {
        let stats = Stats::new(2);
        stats.unknown(0);
        stats.acknowledged(1, Duration::from_millis(1));
        assert!(stats.report(&options(), &[0, 0], &[0, 1]).verified);
        assert!(stats.report(&options(), &[0, 0], &[1, 1]).verified);
        assert!(!stats.report(&options(), &[0, 0], &[2, 1]).verified);
    }

    #[test]
    fn run_without_an_executed_write_claims_no_success() {
        let stats = Stats::new(2);
        let text = || stats.report(&options(), &[3, 0], &[3, 0]).text();
        assert!(text().ends_with("\nnothing to verify: no write was sent"), "{}", text());
        stats.unknown(0);
        assert!(text().ends_with("\nnot verified: no write was executed: every write timed out"), "{}", text());
    }
}
