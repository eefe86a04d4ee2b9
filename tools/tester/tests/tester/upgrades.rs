//! The comparison with old code.

use lockstep_tester::{CallKind, Change, Error, Seeds, Subject, Value};

use crate::machine::{parts, text, try_run, upgrade};

fn lines(changes: &[Change]) -> Vec<usize> {
    changes.iter().map(|change| change.line).collect()
}

#[test]
fn extra_migration_does_not_change_the_context_of_a_line() {
    let report = upgrade("v1", "v2", "context; add 1; @upgrade; @query context; context; @wait 1s; context");
    let found = report.upgrade.as_ref().expect("a comparison");
    assert!(report.passed() && found.migrated, "{report}");
    assert_eq!((lines(&found.changes), lines(&found.state_changes)), (vec![], vec![]));
}

#[test]
fn changed_replies_and_events_are_listed_but_do_not_fail() {
    let report = upgrade("v1", "fee", "add 5; add 100; @upgrade; context; @query total");
    let found = report.upgrade.as_ref().expect("a comparison");
    assert!(report.passed(), "{report}");
    assert_eq!((lines(&found.changes), lines(&found.state_changes)), (vec![2, 5], vec![5]));
    let event = |payload: &'static str| Value::Event { topic: "added".into(), payload: payload.into() };
    let expected = [(Subject::Reply, text("105"), text("104")), (Subject::Event(1), event("100"), event("99"))];
    assert_eq!(parts(&found.changes[0].mismatches), expected);
}

#[test]
fn changed_event_of_a_timer_belongs_to_its_wait() {
    let found = upgrade("v1", "v2", "timer a; @upgrade; @wait 1s").upgrade.expect("a comparison");
    assert_eq!((lines(&found.changes), lines(&found.state_changes)), (vec![3], vec![]));
}

#[test]
fn new_format_needs_a_migration() {
    let script = "add 1; add 2; @query total; add 3; add 4";
    let report = upgrade("v1", "moved", script);
    let found = report.upgrade.as_ref().expect("a comparison");
    assert!(!report.passed() && found.misreads_state(), "{report}");
    assert_eq!((found.after_line, lines(&found.changes)), (Some(2), vec![]));
    assert_eq!(parts(&found.state_changes[0].mismatches), [(Subject::Reply, text("3"), text("0"))]);
    assert!(upgrade("v1", "moved-with-migration", script).passed());
}

#[test]
fn failures_on_old_state_are_marked() {
    for (new, kind) in [("picky", CallKind::Migration), ("moved-strict", CallKind::Request)] {
        let report = upgrade("v1", new, "add 1; add 2");
        let problems: Vec<_> = report.problems.iter().map(|found| (&found.origin.kind, found.after_upgrade)).collect();
        assert_eq!(problems, [(&kind, true)]);
        assert_eq!(report.upgrade.expect("a comparison").migrated, kind != CallKind::Migration);
    }
}

#[test]
fn faults_of_the_old_code_do_not_fail_the_new_code() {
    assert!(upgrade("warm", "v2", "global-reply; add 1; add 1").passed());
    assert!(matches!(try_run("v2", Some("broken"), Seeds::Auto, "add 1"), Err(Error::OldCode(_))));
}

#[test]
fn same_code_gets_a_warning() {
    let report = upgrade("v1", "v1", "add 1; add 1");
    assert_eq!((report.upgrade, report.warnings), (None, vec!["the old code is the same as the new code".into()]));
}
