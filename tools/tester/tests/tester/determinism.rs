//! An honest machine passes under every schedule, and each kind of hidden state is traced to its line.

use lockstep_tester::{CallKind, Cause, Difference, Error, Seeds, Subject, Value};
use lockstep_types::FailureCode;
use proptest::prelude::*;

use crate::machine::{parts, run, text, try_run};

fn difference(script: &str) -> Difference {
    let report = run(script);
    assert!(!report.passed());
    report.difference.expect("a difference")
}

const HONEST: &[&str] = &[
    "add 1",
    "context",
    "unknown",
    "bump",
    "cached-write",
    "timer a",
    "timer b",
    "timer c",
    "steps 240000000",
    "@query total",
    "@query context",
    "@wait 400ms",
    "@wait 2d",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn honest_machine_never_differs(seed: u64, lines in prop::collection::vec(prop::sample::select(HONEST), 0..60)) {
        let script = [&["context"], &lines[..]].concat().join(";");
        let report = try_run("v2", Some("v1"), Seeds::One(seed), &script).expect("the test runs");
        prop_assert!(report.passed(), "{report}");
    }
}

#[test]
fn replicas_batch_crash_restore_and_retry() {
    let report = run(&["add 1"; 20].join(";"));
    let totals = report.totals;
    assert!(report.passed() && report.warnings.is_empty(), "{report}");
    assert_eq!((report.seeds, totals.replicas), (20, 60));
    assert!(totals.calls > 60 * 21 && totals.blocks < totals.calls, "{totals:?}");
    assert!(totals.retries > 0 && 0 < totals.restores && totals.restores < totals.crashes, "{totals:?}");
}

#[test]
fn long_file_gets_one_seed_and_exceeds_no_session_window() {
    let report = run(&["add 1"; 1_500].join(";"));
    assert!(report.passed(), "{report}");
    assert_eq!(report.seeds, 1);
}

#[test]
fn calls_that_would_overfill_a_block_are_not_a_difference() {
    let padded = format!("nothing {}", "x".repeat(700_000));
    let script = [&["large 1000000"; 10][..], &["steps 250000000"; 6], &[&*padded; 4]].concat().join(";");
    let report = try_run("v1", None, Seeds::One(1), &script).expect("the test runs");
    assert!(report.passed(), "{report}");
}

#[test]
fn global_in_a_reply_is_traced_to_its_line() {
    let found = difference("add 1; bump; @query total; global-reply; global-reply");
    assert_eq!((found.origin.line, &found.origin.text[..]), (Some(4), &b"@call global-reply"[..]));
    assert_eq!(parts(&found.mismatches), [(Subject::Reply, text("0"), text("1"))]);
    let Cause::InstanceState { earlier } = found.cause else { panic!("{:?}", found.cause) };
    assert_eq!(earlier.last().and_then(|call| call.line), Some(2));
}

#[test]
fn write_is_traced_to_its_line_although_all_replies_agree() {
    let found = difference("bump; add 1; global-key; add 1; add 1");
    assert_eq!(found.origin.line, Some(3));
    assert_eq!(parts(&found.mismatches), [(Subject::Key("k".into()), text("0"), text("1"))]);

    let found = difference("bump; add 5; global-delete; add 1");
    assert_eq!(found.origin.line, Some(3));
    assert_eq!(parts(&found.mismatches), [(Subject::Key("total".into()), text("5"), Value::Absent)]);
}

#[test]
fn events_and_timers_are_compared() {
    let event = |payload: &'static str| Value::Event { topic: "global".into(), payload: payload.into() };
    assert_eq!(parts(&difference("bump; global-event").mismatches), [(Subject::Event(2), event("0"), event("1"))]);
    let timer = (Subject::Timer("idle".into()), Value::Delay(0), Value::Delay(1));
    assert_eq!(parts(&difference("bump; global-timer").mismatches), [timer]);
}

#[test]
fn globals_of_queries_timers_and_the_migration_are_found() {
    assert_eq!(difference("add 1; @query global").origin.kind, CallKind::Query);

    let found = difference("timer g1; timer g2; @wait 1m");
    assert_eq!((found.origin.kind, found.origin.line), (CallKind::Timer("g2".into()), Some(3)));
    assert_eq!(difference("timer g1; @wait 1s; global-reply").origin.line, Some(3));

    let report = try_run("warm", None, Seeds::Auto, "global-reply").expect("the test runs");
    let Cause::InstanceState { earlier } = report.difference.expect("a difference").cause else { panic!() };
    assert_eq!(earlier[0].kind, CallKind::Migration);
}

#[test]
fn limits_and_outside_input_are_told_from_globals() {
    assert_eq!(difference("bump; leak").cause, Cause::MemoryLimit);
    assert_eq!(difference("bump; collect").cause, Cause::StepLimit);
    assert_eq!(difference("@wait 1s; add 1; @query total; entropy").cause, Cause::Nondeterminism);
}

#[test]
fn reported_seed_reproduces_the_difference() {
    let script = "add 1; bump; add 2; bump; @query total; global-key";
    let found = difference(script);
    let again = try_run("v1", None, Seeds::One(found.seed), script).expect("the test runs");
    assert_eq!(again.difference, Some(found));
    assert_eq!(run(script), run(script));
}

#[test]
fn each_failed_call_is_listed_once() {
    let report = run("unknown; trap oops; large 2000000; @query write; timer fail; @wait 1m");
    let problems = report.problems.iter().map(|problem| (problem.origin.line, problem.failure.code));
    let expected = [
        (Some(2), FailureCode::Trapped),
        (Some(3), FailureCode::ReplyTooLarge),
        (Some(4), FailureCode::ReadOnly),
        (Some(6), FailureCode::Rejected),
    ];
    assert_eq!(problems.collect::<Vec<_>>(), expected);
    assert_eq!((report.passed(), report.rejected, report.difference), (false, 1, None));
}

#[test]
fn failed_migration_ends_the_test() {
    let report = try_run("broken", Some("v1"), Seeds::Auto, "add 1").expect("the test runs");
    let kinds: Vec<_> = report.problems.iter().map(|problem| &problem.origin.kind).collect();
    assert_eq!(kinds, [&CallKind::Migration]);
    assert_eq!((report.passed(), report.seeds, report.upgrade), (false, 1, None));
}

#[test]
fn highest_step_count_names_its_line() {
    let peak = run("steps 10; steps 700; steps 30").peak.expect("a peak");
    assert_eq!((peak.steps, peak.origin.line), (700, Some(2)));
}

#[test]
fn weak_requests_get_a_warning() {
    let rejected = &run("unknown; unknown").warnings[0];
    assert!(rejected.starts_with("the machine rejected every request") && rejected.ends_with(": unknown request)"));
    assert!(run("unknown; add 1").warnings[0].starts_with("fewer than two requests succeeded"));
    assert!(run("add 1; @wait 1s; unknown; add 2").warnings[0].starts_with("a @wait separates all requests"));
    assert!(run("timer a; add 1; @wait 999ms").warnings[0].starts_with("the machine set timers, but none fired"));
    assert!(run("timer a; add 1; @wait 1s").warnings.is_empty());
}

#[test]
fn timer_that_repeats_forever_does_not_stall_a_long_wait() {
    let report = run("timer repeat; add 1; @wait 3650d; context");
    assert!(report.passed() && report.warnings[0].starts_with("line 3 "), "{report}");
}

#[test]
fn code_that_cannot_run_is_an_error() {
    assert!(matches!(try_run("unavailable", None, Seeds::Auto, "add 1"), Err(Error::Unavailable(_))));
    assert_eq!(try_run("", None, Seeds::Auto, "add 1"), Err(Error::InvalidCode));
}

#[test]
fn schedules_are_compared_and_run_during_a_wait() {
    let run = |script| try_run("application-with-deadlines", None, Seeds::Auto, script).expect("the test runs");
    let times = |cron: &str| Value::Schedule { cron: cron.into(), zone: "UTC".into() };
    let expected = (Subject::Schedule("daily".into()), times("0 9 * * *"), times("1 9 * * *"));
    assert_eq!(parts(&run("bump; global-schedule").difference.expect("a difference").mismatches), [expected]);
    let reports = ["global-schedule; @wait 8h59m", "global-schedule; @wait 9h"].map(run);
    assert_eq!(reports.map(|report| report.to_string().contains("schedules, but none ran")), [true, false]);
}
