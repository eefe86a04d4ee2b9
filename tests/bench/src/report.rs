//! Tables of what was measured, and the part of a document that is theirs.

use std::fmt::Write as _;

use crate::api::Api;
use crate::messages::Kind;
use crate::process::Memory;
use crate::samples::{FLIGHTS, Flight, Goal, Sample, Samples, Spread, Wanted, contenders, goals};

/// A part of a document that a run writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Beside etcd.
    Speed,
    /// The most important of it.
    Summary,
    /// How long a killed leader is missed.
    FailOver,
}

impl Part {
    /// What stands before and after it.
    fn marks(self) -> (&'static str, &'static str) {
        match self {
            Part::Speed => ("<!-- make bench: begin -->", "<!-- make bench: end -->"),
            Part::Summary => ("<!-- make bench, in short: begin -->", "<!-- make bench, in short: end -->"),
            Part::FailOver => ("<!-- make bench-failover: begin -->", "<!-- make bench-failover: end -->"),
        }
    }
}

/// Processor time that other processes may take before the results are in doubt.
const QUIET: f64 = 0.05;

/// All tables, as Markdown that can be read as it is. `conditions` go first, one a line.
pub(crate) fn tables(conditions: &[String], samples: &Samples) -> String {
    let mut out = String::new();
    for condition in conditions {
        line(&mut out, &format!("- {condition}"));
    }
    for repeated in &samples.repeated {
        line(&mut out, &format!("- A round was run again: {repeated}"));
    }
    let standing_by = samples.over_all(|sample| sample.other_system);
    let elsewhere = samples.over_all(|sample| sample.elsewhere);
    line(
        &mut out,
        &format!(
            "- Of the machine's processor time, the system that only stood by took {}, all other processes took {}.",
            percent(standing_by),
            percent(elsewhere)
        ),
    );
    if elsewhere.median > QUIET {
        line(&mut out, "- **The machine was not quiet**: what follows may be far off, ratios included.");
    }
    out.push('\n');
    table(&mut out, &["goal: Lockstep over etcd", "wanted", "measured", ""], goal_rows(samples));
    out.push('\n');
    for kind in [Kind::Put, Kind::Read] {
        line(&mut out, &format!("{}: requests a second, and latency of one in milliseconds.\n", heading(kind)));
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
        table(&mut out, &columns, rows(kind, |api, etcd, flight| speed(samples, api, etcd, flight)));
        out.push('\n');
    }
    for kind in [Kind::Put, Kind::Read] {
        line(&mut out, &format!("{}: what a request costs.\n", heading(kind)));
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
    line(
        &mut out,
        "Resident memory of the member that has most, MiB; after the semicolon without what files stand behind.\n",
    );
    table(&mut out, &["when", "Lockstep", "etcd", "ratio"], memory_rows(samples));
    out
}

/// What most want to know: speed with most in flight, and the latency of one alone.
pub(crate) fn summary(samples: &Samples) -> String {
    let mut rows = Vec::new();
    for kind in [Kind::Put, Kind::Read] {
        let (ours, etcd) = contenders(kind);
        let what = match kind {
            Kind::Put => "put",
            Kind::Read => "linearizable read",
        };
        let how = ["streaming", "unary"];
        let (most, alone) = (FLIGHTS[0], FLIGHTS[FLIGHTS.len() - 1]);
        for (api, how) in ours.into_iter().zip(how) {
            let per_second = |sample: &Sample| sample.per_second;
            rows.push(vec![
                format!("{what}, {how}, {} in flight", grouped(most.requests() as f64)),
                format!("{}/s", grouped(samples.spread(api, most, per_second).median)),
                format!("{}/s", grouped(samples.spread(etcd, most, per_second).median)),
                two_digits(samples.ratio(api, etcd, most, per_second)),
            ]);
        }
        for (api, how) in ours.into_iter().zip(how) {
            let millis = |sample: &Sample| sample.p50.as_secs_f64() * 1000.0;
            rows.push(vec![
                format!("{what}, {how}, alone: median latency"),
                format!("{:.2} ms", samples.spread(api, alone, millis).median),
                format!("{:.2} ms", samples.spread(etcd, alone, millis).median),
                two_digits(samples.ratio(api, etcd, alone, millis)),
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
    let row = |goal: Goal| {
        let wanted = match goal.wanted {
            Wanted::AtLeast(least) => format!("at least {least}"),
            Wanted::AtMost(most) => format!("at most {most}"),
        };
        let met = if goal.is_met() { "met" } else { "**missed**" };
        vec![goal.what, wanted, two_digits(goal.ratio), met.to_owned()]
    };
    goals(samples).into_iter().map(row).collect()
}

/// A row for each number in flight and each of our two calls: the unary one right below the streaming one.
fn rows(kind: Kind, row: impl Fn(Api, Api, Flight) -> Vec<String>) -> Vec<Vec<String>> {
    let (ours, etcd) = contenders(kind);
    FLIGHTS.iter().flat_map(|flight| ours.map(|api| row(api, etcd, *flight))).collect()
}

fn speed(samples: &Samples, api: Api, etcd: Api, flight: Flight) -> Vec<String> {
    let per_second = |sample: &Sample| sample.per_second;
    vec![
        grouped(flight.requests() as f64),
        api.name().to_owned(),
        etcd.name().to_owned(),
        whole(samples.spread(api, flight, per_second)),
        whole(samples.spread(etcd, flight, per_second)),
        two_digits(samples.ratio(api, etcd, flight, per_second)),
        latency(samples, api, flight),
        latency(samples, etcd, flight),
    ]
}

fn latency(samples: &Samples, api: Api, flight: Flight) -> String {
    let millis = |figure: fn(&Sample) -> f64| two_digits(samples.spread(api, flight, |sample| figure(sample) * 1000.0));
    format!("{}; {}", millis(|sample| sample.p50.as_secs_f64()), millis(|sample| sample.p99.as_secs_f64()))
}

fn cost_rows(samples: &Samples, kind: Kind) -> Vec<Vec<String>> {
    let ([streaming, unary], etcd) = contenders(kind);
    let mut rows = Vec::new();
    for flight in FLIGHTS {
        for api in [streaming, unary, etcd] {
            let system = if api.is_etcd() { "etcd" } else { "Lockstep" };
            let micros = |figure: fn(&Sample) -> f64| one_digit(samples.spread(api, flight, figure));
            rows.push(vec![
                grouped(flight.requests() as f64),
                format!("{system} {}", api.name()),
                micros(|sample| sample.server_cpu.as_secs_f64() * 1e6),
                micros(|sample| sample.client_cpu.as_secs_f64() * 1e6),
                whole(samples.spread(api, flight, |sample| sample.syncs_per_second)),
                whole(samples.spread(api, flight, |sample| sample.flushes_per_second)),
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
        let (ours, theirs) = pairs.iter().copied().unzip();
        vec![when.to_owned(), cell(ours), cell(theirs), ratio]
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

fn percent(spread: Spread) -> String {
    format!("{:.1} % (at most {:.1} %)", spread.median * 100.0, spread.max * 100.0)
}

fn spread_with(spread: Spread, number: impl Fn(f64) -> String) -> String {
    if spread.min == spread.max {
        return number(spread.median);
    }
    format!("{} ({}..{})", number(spread.median), number(spread.min), number(spread.max))
}

fn whole(spread: Spread) -> String {
    spread_with(spread, grouped)
}

fn one_digit(spread: Spread) -> String {
    spread_with(spread, |number| format!("{number:.1}"))
}

fn two_digits(spread: Spread) -> String {
    spread_with(spread, |number| format!("{number:.2}"))
}

/// A whole number with commas between thousands.
fn grouped(number: f64) -> String {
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

fn line(out: &mut String, text: &str) {
    writeln!(out, "{text}").expect("a string takes all");
}

/// A table whose columns are as wide as they must be.
fn table(out: &mut String, head: &[&str], rows: Vec<Vec<String>>) {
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

/// The document with `text` between the two marks of this part.
///
/// # Errors
/// The marks are not there, or not in order.
pub(crate) fn placed(document: &str, part: Part, text: &str) -> Result<String, String> {
    lockstep_tally::placed(document, part.marks(), text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::tests::samples;

    #[test]
    fn tables_have_the_unary_row_right_below_the_streaming_one() {
        let text = tables(&["one machine".to_owned()], &samples(4.0));
        let rows: Vec<&str> = text.lines().filter(|line| line.contains("| KV.Put, unary |")).collect();
        assert_eq!(rows.len(), 6, "{text}");
        for (row, flight) in rows.chunks(2).zip(["| 1,024 ", "| 64 ", "| 1 "]) {
            assert!(row[0].starts_with(flight) && row[1].starts_with(flight), "{text}");
            assert!(row[0].contains("Client.Exchange") && row[1].contains("KeyValue.Put"), "{text}");
        }
        let cells = "| 40,000 (38,000..42,000) | 10,000  | 4.00 (3.80..4.20) | 4.00 (3.80..4.20); 8.00 (7.60..8.40) | 1.00; 2.00";
        assert!(rows[0].contains(cells), "{}", rows[0]);
    }

    #[test]
    fn tables_say_of_each_goal_whether_it_is_met() {
        let text = tables(&[], &samples(4.0));
        let row = |what: &str| text.lines().find(|line| line.starts_with(&format!("| {what}"))).expect("it is there");
        assert!(row("put, streaming, 1024").contains("| at least 10 | 4.00 (3.80..4.20) | **missed** |"), "{text}");
        assert!(row("put, unary, 1024").contains("| at least 3  | 4.00 (3.80..4.20) | met        |"), "{text}");
        assert!(row("100,000 keys").contains("| 400; 200 | 100; 50  | 4.00; 4.00 |"), "{text}");
        assert!(row("after all rounds").contains("| 300; 150 | 400; 200 | 0.75; 0.75 |"), "{text}");
        assert!(row("resident memory").contains("| at most 0.7 | 4.00              | **missed** |"), "{text}");
    }

    #[test]
    fn tables_of_a_busy_machine_say_so() {
        let busy = |elsewhere| {
            let mut all = samples(4.0);
            for _ in 0..100 {
                let sample = Sample { elsewhere, ..all.any() };
                all.add(Api::EtcdPut, FLIGHTS[0], sample);
            }
            tables(&[], &all).contains("not quiet")
        };
        assert!(busy(0.3));
        assert!(!busy(0.03));
    }

    #[test]
    fn document_keeps_what_stands_around_the_marks() {
        for part in [Part::Speed, Part::FailOver] {
            let (begin, end) = part.marks();
            let document = format!("above\n{begin}\nold\n{end}\nbelow\n");
            let once = placed(&document, part, "new\n").expect("the marks are there");
            assert_eq!(once, format!("above\n{begin}\n\nnew\n\n{end}\nbelow\n"));
            assert_eq!(placed(&once, part, "new\n").expect("they still are"), once);
        }
    }

    #[test]
    fn document_without_marks_is_refused() {
        let (begin, end) = Part::Speed.marks();
        assert!(placed("text", Part::Speed, "new").is_err());
        assert!(placed(&format!("{end}\n{begin}\n"), Part::Speed, "new").is_err());
    }

    #[test]
    fn grouped_number_has_commas_between_thousands() {
        assert_eq!([0.4, 999.0, 1000.0, 1_234_567.0].map(grouped), ["0", "999", "1,000", "1,234,567"]);
    }
}
