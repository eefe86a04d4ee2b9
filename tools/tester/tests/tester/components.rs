//! Real WebAssembly components.

use std::sync::Arc;

use lockstep_guests::{failing_migration, global_counter, migrating_probe, probe};
use lockstep_tester::{CallKind, Cause, Report, Seeds, Subject};
use lockstep_types::{CodeLimits, FailureCode};
use lockstep_wasm::{Module, WasmMachine};
use serde_json::json;

use crate::machine::{options, parts, requests, text};

pub fn run(file: &[u8], against: Option<&[u8]>, script: &str) -> Report {
    let machine = WasmMachine::new(lockstep_wasm::Options::default());
    let load = |file| {
        let code = Module::from_file(file).expect("a component").code(CodeLimits::default());
        machine.load(&code).expect("the code compiles");
        code
    };
    let (code, mut options) = (load(file), options());
    (options.seeds, options.against) = (Seeds::Count(3), against.map(load));
    lockstep_tester::test(Arc::new(machine), &code, &requests(script), &options).expect("the test runs")
}

#[test]
fn honest_component_passes_and_shows_what_an_upgrade_changes() {
    let script = "increment; seed; reject no; timer t 50; @upgrade; seed; sequence; version; @wait 1s; time; variant; \
                  spin 5000; @query count; @query seed";
    let report = run(&migrating_probe(2), Some(&probe(1)), script);
    assert!(report.passed() && report.warnings.is_empty(), "{report}");
    let peak = report.peak.expect("a peak");
    assert!(peak.origin.line == Some(12) && peak.steps >= 5_000, "{peak:?}");
    let upgrade = report.upgrade.expect("a comparison");
    let changes: Vec<_> = upgrade.changes.iter().map(|change| (change.line, parts(&change.mismatches))).collect();
    assert_eq!(changes, [(11, vec![(Subject::Reply, text("1"), text("2"))])]);
    assert_eq!(upgrade.state_changes, []);
}

#[test]
fn counter_in_a_global_is_found() {
    let found = run(&global_counter(), None, "increment; @query count; increment").difference.expect("a difference");
    assert!(found.origin.line == Some(3) && matches!(found.cause, Cause::InstanceState { .. }), "{found:?}");
    let expected = [(Subject::Reply, text("1"), text("2")), (Subject::Key("counter".into()), text("1"), text("2"))];
    assert_eq!(parts(&found.mismatches), expected);
}

#[test]
fn traps_and_limits_are_problems_but_not_differences() {
    // The last request is "abort" with a message that is not UTF-8.
    let report = run(&probe(1), None, "trap; loop; recurse; grow; increment; @call-hex 61626f7274 20 ff");
    let codes: Vec<_> = report.problems.iter().map(|problem| problem.failure.code).collect();
    use FailureCode::{OutOfMemory, OutOfSteps, StackOverflow, Trapped};
    assert_eq!(codes, [Trapped, OutOfSteps, StackOverflow, OutOfMemory, Trapped]);
    assert_eq!(report.difference, None);
    assert_eq!(report.to_json()["problems"][4]["failure"], json!({"code": "trapped", "detail": {"hex": "ff"}}));
}

#[test]
fn failed_migration_is_reported_with_its_message() {
    let report = run(&failing_migration(1), None, "increment");
    assert_eq!(report.problems[0].origin.kind, CallKind::Migration);
    assert!(report.to_string().contains("migration refused"), "{report}");
}
