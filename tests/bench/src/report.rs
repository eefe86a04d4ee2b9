//! Markdown tables of the results, and their insertion into marked sections of a document.

use std::fmt::Write as _;

use crate::api::Api;
use crate::messages::Kind;
use crate::process::Memory;
use crate::samples::{CONCURRENCY_LEVELS, Concurrency, Goal, Sample, Samples, Spread, Target, contenders, goals};

/// A generated section of a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The comparison with etcd.
    Speed,
    /// The headline figures of the comparison.
    Summary,
    /// The failover measurement.
    FailOver,
    /// The WebAssembly machines, and the comparison with the released version.
    Machines,
    /// The delivery worker.
    Delivery,
    /// The comparison of the Byzantine model with CometBFT.
    Byzantine,
    /// The comparison of TLS with plaintext.
    Tls,
    /// The cost of backups.
    Backup,
    /// The comparison of the Etcd machine with etcd.
    Etcd,
    /// The scaling run.
    Scaling,
    /// The soak run.
    Soak,
    /// The operator with many services.
    Operator,
}

impl Part {
    /// Returns the comments that begin and end the section.
    fn markers(self) -> (&'static str, &'static str) {
        match self {
            Part::Speed => ("<!-- make bench: begin -->", "<!-- make bench: end -->"),
            Part::Summary => ("<!-- make bench, in short: begin -->", "<!-- make bench, in short: end -->"),
            Part::FailOver => ("<!-- make bench-failover: begin -->", "<!-- make bench-failover: end -->"),
            Part::Machines => ("<!-- make bench-machines: begin -->", "<!-- make bench-machines: end -->"),
            Part::Delivery => ("<!-- tests/bench/delivery: begin -->", "<!-- tests/bench/delivery: end -->"),
            Part::Tls => ("<!-- make bench-tls: begin -->", "<!-- make bench-tls: end -->"),
            Part::Backup => ("<!-- make bench-backup: begin -->", "<!-- make bench-backup: end -->"),
            Part::Etcd => ("<!-- make bench-etcd: begin -->", "<!-- make bench-etcd: end -->"),
            Part::Scaling => ("<!-- make bench-scaling: begin -->", "<!-- make bench-scaling: end -->"),
            Part::Soak => ("<!-- make soak: begin -->", "<!-- make soak: end -->"),
            Part::Operator => ("<!-- make bench-operator: begin -->", "<!-- make bench-operator: end -->"),
            Part::Byzantine => ("<!-- make bench-byzantine: begin -->", "<!-- make bench-byzantine: end -->"),
        }
    }
}

/// The share of CPU time that other processes may use before the results are flagged as unreliable.
pub(crate) const NOISE_MAX: f64 = 0.05;

/// Returns all tables as aligned Markdown, preceded by a list of the `conditions`.
pub(crate) fn tables(conditions: &[String], samples: &Samples) -> String {
    let mut out = String::new();
    for condition in conditions {
        line(&mut out, &format!("- {condition}"));
    }
    for repeated in &samples.repeated {
        line(&mut out, &format!("- A measurement was repeated: {repeated}"));
    }
    noise(&mut out, samples.all());
    out.push('\n');
    table(&mut out, &["goal: ratio of Lockstep to etcd", "target", "measured", ""], goal_rows(samples));
    out.push('\n');
    for kind in [Kind::Put, Kind::Read] {
        line(&mut out, &format!("{}: requests per second, and latency in milliseconds.\n", heading(kind)));
        let columns = [
            "in flight",
            "Lockstep's API",
            "etcd's API",
            "Lockstep /s",
            "etcd /s",
            "ratio",
            "Lockstep p50; p99",
            "etcd p50; p99",
        ];
        table(&mut out, &columns, rows(kind, |api, etcd, level| speed(samples, api, etcd, level)));
        out.push('\n');
    }
    for kind in [Kind::Put, Kind::Read] {
        line(&mut out, &format!("{}: cost per request.\n", heading(kind)));
        let columns = [
            "in flight",
            "API",
            "CPU of 3 servers, µs",
            "CPU of the generator, µs",
            "syncs/s of the servers",
            "flushes/s of the disk",
        ];
        table(&mut out, &columns, cost_rows(samples, kind));
        out.push('\n');
    }
    line(&mut out, "Resident memory of the largest member in MiB; after the semicolon, anonymous memory only.\n");
    table(&mut out, &["when", "Lockstep", "etcd", "ratio"], memory_rows(samples));
    out
}

/// Appends list items about the CPU time that was used beside the measured system, if there are samples.
pub(crate) fn noise<'a>(out: &mut String, samples: impl Iterator<Item = &'a Sample>) {
    let (idle, elsewhere): (Vec<f64>, Vec<f64>) = samples.map(|sample| (sample.other_system, sample.elsewhere)).unzip();
    if idle.is_empty() {
        return;
    }
    let (idle, elsewhere) = (Spread::of(idle), Spread::of(elsewhere));
    let others = percent(elsewhere);
    let text = if idle.max > 0.0 {
        format!(
            "The idle system used {} of the machine's CPU time, and all other processes used {others}",
            percent(idle)
        )
    } else {
        format!("All other processes used {others} of the machine's CPU time")
    };
    line(out, &format!("- {text}."));
    if elsewhere.median > NOISE_MAX {
        line(out, "- **The machine was not quiet**: the figures and ratios below may be far off.");
    }
}

/// Returns the headline table: the rates at the highest concurrency, and with one request in flight.
/// It has only the unary calls, because etcd has no others.
pub(crate) fn summary(samples: &Samples) -> String {
    let mut rows = Vec::new();
    for kind in [Kind::Put, Kind::Read] {
        let ([_, api], etcd) = contenders(kind);
        let what = match kind {
            Kind::Put => "put",
            Kind::Read => "linearizable read",
        };
        let (most, single) = (CONCURRENCY_LEVELS[0], CONCURRENCY_LEVELS[CONCURRENCY_LEVELS.len() - 1]);
        let per_second = |sample: &Sample| sample.per_second;
        // Rates throughout, so that a higher ratio is always better.
        for level in [most, single] {
            rows.push(vec![
                format!("{what}, unary, {} in flight", grouped(level.requests() as f64)),
                format!("{}/s", grouped(samples.spread(api, level, per_second).median)),
                format!("{}/s", grouped(samples.spread(etcd, level, per_second).median)),
                two_digits(samples.ratio(api, etcd, level, per_second)),
            ]);
        }
    }
    let mut out = String::new();
    table(&mut out, &["three replicas, one machine", "Lockstep", "etcd", "ratio"], rows);
    out
}

fn heading(kind: Kind) -> &'static str {
    match kind {
        Kind::Put => "Puts",
        Kind::Read => "Linearizable reads",
    }
}

fn goal_rows(samples: &Samples) -> Vec<Vec<String>> {
    goals(samples).into_iter().map(goal_row).collect()
}

/// Returns a goal's name, target, measured value and verdict.
pub(crate) fn goal_row(goal: Goal) -> Vec<String> {
    let target = match goal.target {
        Target::AtLeast(least) => format!("at least {least}"),
        Target::AtMost(most) => format!("at most {most}"),
    };
    let met = if goal.is_met() { "met" } else { "**missed**" };
    vec![goal.what, target, two_digits(goal.ratio), met.to_owned()]
}

/// Returns a row for each concurrency level and each of Lockstep's two APIs, streaming first.
fn rows(kind: Kind, row: impl Fn(Api, Api, Concurrency) -> Vec<String>) -> Vec<Vec<String>> {
    let (lockstep, etcd) = contenders(kind);
    CONCURRENCY_LEVELS.iter().flat_map(|level| lockstep.map(|api| row(api, etcd, *level))).collect()
}

fn speed(samples: &Samples, api: Api, etcd: Api, level: Concurrency) -> Vec<String> {
    let per_second = |sample: &Sample| sample.per_second;
    vec![
        grouped(level.requests() as f64),
        api.name().to_owned(),
        etcd.name().to_owned(),
        whole(samples.spread(api, level, per_second)),
        whole(samples.spread(etcd, level, per_second)),
        two_digits(samples.ratio(api, etcd, level, per_second)),
        latency(samples, api, level),
        latency(samples, etcd, level),
    ]
}

fn latency(samples: &Samples, api: Api, level: Concurrency) -> String {
    let millis = |figure: fn(&Sample) -> f64| two_digits(samples.spread(api, level, |sample| figure(sample) * 1000.0));
    format!("{}; {}", millis(|sample| sample.p50.as_secs_f64()), millis(|sample| sample.p99.as_secs_f64()))
}

fn cost_rows(samples: &Samples, kind: Kind) -> Vec<Vec<String>> {
    let ([streaming, unary], etcd) = contenders(kind);
    let mut rows = Vec::new();
    for level in CONCURRENCY_LEVELS {
        for api in [streaming, unary, etcd] {
            let system = if api.is_etcd() { "etcd" } else { "Lockstep" };
            let micros = |figure: fn(&Sample) -> f64| one_digit(samples.spread(api, level, figure));
            rows.push(vec![
                grouped(level.requests() as f64),
                format!("{system} {}", api.name()),
                micros(|sample| sample.server_cpu.as_secs_f64() * 1e6),
                micros(|sample| sample.client_cpu.as_secs_f64() * 1e6),
                whole(samples.spread(api, level, |sample| sample.syncs_per_second)),
                whole(samples.spread(api, level, |sample| sample.flushes_per_second)),
            ]);
        }
    }
    rows
}

fn memory_rows(samples: &Samples) -> Vec<Vec<String>> {
    let mebibytes = |values: Vec<u64>| Spread::of(values.into_iter().map(|bytes| bytes as f64 / f64::from(1 << 20)));
    let row = |when: &str, pairs: &[(Memory, Memory)], ratio: String| {
        let cell = |all: Vec<Memory>| {
            let anonymous = mebibytes(all.iter().map(|memory| memory.anonymous).collect());
            let resident = mebibytes(all.iter().map(|memory| memory.resident).collect());
            format!("{}; {:.0}", whole(resident), anonymous.median)
        };
        let (lockstep, etcd) = pairs.iter().copied().unzip();
        vec![when.to_owned(), cell(lockstep), cell(etcd), ratio]
    };
    let ratio = format!(
        "{}; {:.2}",
        two_digits(samples.memory_ratio(|memory| memory.resident)),
        samples.memory_ratio(|memory| memory.anonymous).median
    );
    let mut rows = vec![row("100,000 keys written once", &samples.memory, ratio)];
    if let Some(pair) = samples.memory_at_end {
        let over = |figure: fn(&Memory) -> u64| figure(&pair.0) as f64 / figure(&pair.1) as f64;
        let ratio = format!("{:.2}; {:.2}", over(|memory| memory.resident), over(|memory| memory.anonymous));
        rows.push(row("after all rounds", &[pair], ratio));
    }
    rows
}

pub(crate) fn percent(spread: Spread) -> String {
    format!("{:.1} % (at most {:.1} %)", spread.median * 100.0, spread.max * 100.0)
}

fn spread_with(spread: Spread, number: impl Fn(f64) -> String) -> String {
    if spread.min == spread.max {
        return number(spread.median);
    }
    format!("{} ({}..{})", number(spread.median), number(spread.min), number(spread.max))
}

pub(crate) fn whole(spread: Spread) -> String {
    spread_with(spread, grouped)
}

pub(crate) fn one_digit(spread: Spread) -> String {
    spread_with(spread, |number| format!("{number:.1}"))
}

pub(crate) fn two_digits(spread: Spread) -> String {
    spread_with(spread, |number| format!("{number:.2}"))
}

/// Formats a rounded number with thousands separators.
pub(crate) fn grouped(number: f64) -> String {
    let digits = format!("{number:.0}");
    let mut out = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

pub(crate) fn line(out: &mut String, text: &str) {
    writeln!(out, "{text}").expect("writing to a String cannot fail");
}

/// Appends an empty line and a table, unless the table has no rows.
pub(crate) fn section(out: &mut String, head: &[&str], rows: Vec<Vec<String>>) {
    if !rows.is_empty() {
        out.push('\n');
        table(out, head, rows);
    }
}

/// Appends a Markdown table with aligned columns.
pub(crate) fn table(out: &mut String, head: &[&str], rows: Vec<Vec<String>>) {
    let head: Vec<String> = head.iter().map(|cell| (*cell).to_owned()).collect();
    let mut widths = vec![3; head.len()];
    for row in std::iter::once(&head).chain(&rows) {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    let mut put = |row: &[String]| {
        let cells: Vec<String> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        line(out, &format!("| {} |", cells.join(" | ")));
    };
    put(&head);
    put(&widths.iter().map(|width| "-".repeat(*width)).collect::<Vec<_>>());
    for row in &rows {
        put(row);
    }
}

/// Returns the document with `text` between the markers of `part`.
///
/// # Errors
/// The markers are missing or in the wrong order.
pub(crate) fn placed(document: &str, part: Part, text: &str) -> Result<String, String> {
    lockstep_tally::replace_section(document, part.markers(), text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::tests::samples;

    #[test]
    fn unary_row_follows_the_streaming_row() {
        let text = tables(&["one machine".to_owned()], &samples(4.0));
        let rows: Vec<&str> = text.lines().filter(|line| line.contains("| KV.Put, unary |")).collect();
        assert_eq!(rows.len(), 6, "{text}");
        for (row, level) in rows.chunks(2).zip(["| 1,024 ", "| 64 ", "| 1 "]) {
            assert!(row[0].starts_with(level) && row[1].starts_with(level), "{text}");
            assert!(row[0].contains("Client.Exchange") && row[1].contains("KeyValue.Put"), "{text}");
        }
        let cells = "| 40,000 (38,000..42,000) | 10,000  | 4.00 (3.80..4.20) \
                     | 4.00 (3.80..4.20); 8.00 (7.60..8.40) | 1.00; 2.00";
        assert!(rows[0].contains(cells), "{}", rows[0]);
    }

    #[test]
    fn goals_are_marked_met_or_missed() {
        let text = tables(&[], &samples(4.0));
        let row =
            |what: &str| text.lines().find(|line| line.starts_with(&format!("| {what}"))).expect("the row exists");
        assert!(row("put, streaming, 1024").contains("| at least 11  | 4.00 (3.80..4.20) | **missed** |"), "{text}");
        assert!(
            row("linearizable read, unary, 1024").contains("| at least 3.5 | 4.00 (3.80..4.20) | met        |"),
            "{text}"
        );
        assert!(row("100,000 keys").contains("| 400; 200 | 100; 50  | 4.00; 4.00 |"), "{text}");
        assert!(row("after all rounds").contains("| 300; 150 | 400; 200 | 0.75; 0.75 |"), "{text}");
        assert!(row("resident memory").contains("| at most 0.7  | 4.00              | **missed** |"), "{text}");
    }

    #[test]
    fn busy_machine_is_flagged() {
        let busy = |elsewhere| {
            let mut all = samples(4.0);
            for _ in 0..100 {
                let sample = Sample { elsewhere, ..all.any() };
                all.add(Api::EtcdPut, CONCURRENCY_LEVELS[0], sample);
            }
            tables(&[], &all).contains("not quiet")
        };
        assert!(busy(0.3));
        assert!(!busy(0.03));
    }

    #[test]
    fn text_outside_the_markers_is_kept() {
        for part in [Part::Speed, Part::FailOver, Part::Machines, Part::Byzantine] {
            let (begin, end) = part.markers();
            let document = format!("above\n{begin}\nold\n{end}\nbelow\n");
            let once = placed(&document, part, "new\n").expect("the markers exist");
            assert_eq!(once, format!("above\n{begin}\n\nnew\n\n{end}\nbelow\n"));
            assert_eq!(placed(&once, part, "new\n").expect("the markers are kept"), once);
        }
    }

    #[test]
    fn document_without_markers_is_rejected() {
        let (begin, end) = Part::Speed.markers();
        assert!(placed("text", Part::Speed, "new").is_err());
        assert!(placed(&format!("{end}\n{begin}\n"), Part::Speed, "new").is_err());
    }

    #[test]
    fn grouped_number_has_commas_between_thousands() {
        assert_eq!([0.4, 999.0, 1000.0, 1_234_567.0].map(grouped), ["0", "999", "1,000", "1,234,567"]);
    }
}
