//! Callers, messages and backfills.

use lockstep_guests::{application, probe, web};
use lockstep_tester::{CallKind, Error, Report, Seeds, Subject};
use serde_json::json;

use crate::components;
use crate::machine::{parts, text, try_run, upgrade};

fn run(script: &str) -> Report {
    components::run(&application(), None, script)
}

fn run_native(script: &str) -> Report {
    try_run("application", None, Seeds::Auto, script).expect("the test runs")
}

fn failed_calls(report: &Report) -> Vec<(CallKind, Option<usize>)> {
    report.problems.iter().map(|problem| (problem.origin.kind.clone(), problem.origin.line)).collect()
}

#[test]
fn callers_reach_requests_and_queries_also_after_an_upgrade() {
    let script = "@caller admin Ada L; caller; @upgrade; caller; @caller write bob; caller; @caller read eve; \
                  @query caller; @caller anonymous; caller";
    let report = components::run(&application(), Some(&probe(0)), script);
    assert!(report.passed() && report.totals.retries > 0, "{report}");
    let changes = report.upgrade.expect("a comparison").changes;
    let replies: Vec<_> = changes.iter().map(|change| change.mismatches[0].actual.clone()).collect();
    assert_eq!(replies, ["Ada L admin", "Ada L admin", "bob write", "eve read", " anonymous"].map(text));
}

#[test]
fn users_and_guests_reach_only_open_routes() {
    let script = r#"@caller user ada { "b": 1 }; {"me":0}; {"no":"increment"}; @query {"no":"count"}; @query {"me":0};
                    @caller user https://id.example#a#b; {"me":0}; @caller guest; {"me":0}; {"go":"caller"}"#;
    let report = components::run(&web(), Some(&application()), script);
    assert!(report.passed(), "{report}");
    let closed = "is refused: the state machine opens no such route to users or guests";
    let for_users = "line 9 is refused: the route is open only to users".to_owned();
    assert_eq!(report.warnings, [format!("line 3 {closed}"), format!("line 4 {closed}"), for_users]);
    let changes = report.upgrade.expect("a comparison").changes;
    let replies: Vec<_> = changes.iter().map(|change| change.mismatches[0].actual.clone()).collect();
    let ada = r#"urn:lockstep:test#ada user {"b":1}"#;
    assert_eq!(replies, [ada, ada, "https://id.example#a#b user {}", " guest"].map(text));
    assert_eq!(run("@caller guest; increment").warnings[0], format!("line 2 {closed}"), "code for an older interface");
}

#[test]
fn only_ready_messages_get_answers() {
    let report = run("send bank /a k 1; send bank /b k 2; send bank /c - 3; send bank /d - 4; @answer bank/2 200; \
                      @answer bank/3 200 yes; @fail bank timeout; @answer bank 404");
    assert!(report.passed(), "{report}");
    let answers: Vec<_> = report.messages.iter().map(|sent| sent.answer_line).collect();
    assert_eq!(answers, [Some(7), Some(8), Some(6), None]);
    assert_eq!(report.warnings, ["line 5 answers nothing, because no such message is ready"]);
    let first = "  bank/1 from the request on line 1, answered on line 7\n    POST /a 1 [order key: k] [tag: k]\n";
    assert!(report.to_string().contains(first), "{report}");
    assert_eq!(report.to_json()["messages"][2]["message"]["path"], json!("/c"));
}

#[test]
fn failed_answer_is_a_problem_and_is_retried() {
    let report = run("send bank - - 1; put broken 1; @answer bank 200; increment; @wait 6s");
    let answer = CallKind::Answer("bank".into(), 1);
    assert_eq!(failed_calls(&report), [(answer.clone(), Some(3)), (answer, Some(5))]);
    assert_eq!((report.difference, report.warnings), (None, vec![]));
}

#[test]
fn undeclared_destination_is_named() {
    assert!(run("send shop - - 1").to_string().contains(r#"cannot send: unknown destination "shop""#));
    let answered = try_run("application", None, Seeds::Auto, "add 1; @answer shop 200");
    assert_eq!(answered, Err(Error::UnknownDestination(2, "shop".into())));
}

#[test]
fn handlers_that_never_ran_get_a_warning() {
    let script = "put a 1; backfill all a; send bank - - 1";
    let [backfill, answer] = &run(script).warnings[..] else { panic!("{}", run(script)) };
    assert!(backfill.starts_with("the backfill all did not end") && answer.ends_with("@answer bank 200"));
    let report = run(&format!("{script}; @wait 1s; @answer bank 200"));
    assert!(report.passed() && report.warnings.is_empty(), "{report}");
}

#[test]
fn replicas_compare_messages_and_backfills() {
    let report = run_native("bump; global-message").to_string();
    assert!(report.contains("message 1\n      reference: bank PUT /n 0\n      replica:   bank PUT /n 1\n"), "{report}");
    let found = run_native("bump; global-backfill").difference.expect("a difference");
    assert_eq!(parts(&found.mismatches), [(Subject::Backfill("all".into()), text("0"), text("1"))]);
}

#[test]
fn upgrade_lists_new_messages() {
    let report = components::run(&application(), Some(&probe(0)), "increment; send bank - - 1; @answer bank 200");
    let changes = report.upgrade.expect("a comparison").changes;
    let subjects =
        changes.iter().flat_map(|change| change.mismatches.iter().map(|it| (change.line, it.subject.clone())));
    assert_eq!(Vec::from_iter(subjects), [(2, Subject::Reply), (2, Subject::Message(1)), (3, Subject::Event(1))]);
}

#[test]
fn backfill_does_not_change_the_context_of_a_line() {
    let report = upgrade("v1", "application-with-backfill", "@wait 1s; add 1; context; @upgrade; @wait 1s; context");
    assert!(report.passed() && report.warnings.is_empty(), "{report}");
    assert_eq!(report.upgrade.expect("a comparison").changes, []);
}

#[test]
fn failed_backfill_names_only_its_key() {
    let report = upgrade("v1", "application-with-backfill", "@wait 1s; global-key; @upgrade; @wait 1s");
    assert_eq!(failed_calls(&report), [(CallKind::Backfill("all".into(), Some("z".into())), Some(4))]);
    assert!(report.problems[0].after_upgrade);
}
