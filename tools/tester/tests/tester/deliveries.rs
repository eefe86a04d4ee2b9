//! Attempts, deadlines and cancellations, in tests and in replays.

use lockstep_guests::{application, application_with_deadlines};
use lockstep_machine::Sandbox;
use lockstep_tester::{Report, Seeds, Subject, Value};
use lockstep_types::attempt::{AttemptId, Conclusion, Effect, Event};
use lockstep_types::control::Control;
use lockstep_types::outbox::{Declaration, Destination, HttpResponse};
use lockstep_types::{Command, FeatureLevel};
use serde_json::json;

use crate::components;
use crate::machine::{parts, try_run};
use crate::replay::Watched;

/// Returns how each delivery has ended.
fn ends(report: &Report) -> Vec<String> {
    assert!(report.passed() && report.warnings.is_empty(), "{report}");
    let text = report.to_string();
    text.lines().filter(|line| line.contains(" attempt")).map(|line| line.trim().to_owned()).collect()
}

#[test]
fn directives_decide_whether_a_failure_is_certain() {
    let script = "send bank - - 1; ".repeat(6)
        + "@answer bank 403; @lose bank; @answer bank 403; @lose bank; @answer bank 200; @answer bank 500; \
           @fail bank timeout; @fail-unsent bank refused";
    let report = components::run(&application_with_deadlines(), None, &script);
    let expected = [
        "status 403 after 1 attempt",
        "uncertain failure after 2 attempts: status 403, but an earlier attempt may have acted",
        "status 200 after 2 attempts",
        "uncertain failure after 1 attempt: status 500",
        "uncertain failure after 1 attempt: timeout",
        "certain failure after 1 attempt: refused",
    ];
    assert_eq!(ends(&report), expected);
    let answer = json!({"status": 0, "failure": "status 500", "uncertain": true, "attempts": 1, "lastStatus": 500});
    assert_eq!(report.to_json()["messages"][3]["answer"], answer);
}

#[test]
fn stopped_message_gets_no_attempt_and_fails_in_a_wait() {
    let script = "send bank - - 1; send bank - - 2; send bank - - 3; stop 1; deadline 2 1000; @lose bank; \
                  @answer bank/3 200; @wait 1s";
    let report = components::run(&application_with_deadlines(), None, script);
    let expired = "uncertain failure after 1 attempt: the deadline of the message has passed; the last error was: the \
                   response was lost";
    assert_eq!(ends(&report)[..2], ["certain failure after 0 attempts: the machine cancelled the message", expired]);
    assert!(report.to_string().contains("POST 2 [deadline: 1000 ms]\n"), "{report}");
}

#[test]
fn code_of_an_earlier_world_can_meet_a_lost_response() {
    let report = components::run(&application(), None, "increment; send bank - - 1; @lose bank; @answer bank 403");
    assert!(ends(&report)[0].starts_with("uncertain failure"), "{report}");
}

#[test]
fn upgrade_to_deadlines_leaves_open_messages_certain() {
    let script = "send bank - - 1; @upgrade; @answer bank 402; send bank - - 2; deadline 2 5";
    let upgrade = components::run(&application_with_deadlines(), Some(&application()), script).upgrade.unwrap();
    assert_eq!(upgrade.state_changes, []);
    let added = (Subject::Deadline(1), Value::Absent, Value::Deadline(2, Some(5)));
    assert_eq!(parts(&upgrade.changes.last().unwrap().mismatches)[1], added);
}

#[test]
fn replicas_compare_which_message_a_call_cancels() {
    let report = try_run("application-with-deadlines", None, Seeds::Auto, "bump; global-cancel").unwrap().to_string();
    let expected = "deadline 1\n      reference: message 0 cancelled\n      replica:   message 1 cancelled\n";
    assert!(report.contains(expected), "{report}");
}

/// The first message is refused after a lost response, and its handler fails once. The second one gets its response
/// after the deadline. The third one expires after a lost response, and the last is cancelled behind the second.
fn with_attempts(candidate: Option<&[u8]>) -> (serde_json::Value, String) {
    let mut watched = Watched::new(candidate);
    let declaration = Declaration::new(vec![Destination::new("pay", false)], Vec::new());
    watched.block(|service| service.raise_level(FeatureLevel::DEADLINES));
    watched.block(|service| service.control(&Control::Declare(declaration))).unwrap();
    watched.deploy(&application_with_deadlines());
    watched.calls(&["send pay - - a", "send pay - k b", "send pay - - c", "send pay - k d"]);
    watched.calls(&["deadline 2 500", "deadline 3 500", "stop 4", "put broken 1"]);
    let (sent, response) = (watched.block(|it| it.ready_messages()), |status| HttpResponse::new(status, vec![], "x"));
    let (attempt, lost) = (AttemptId { number: 1, nonce: 0 }, Conclusion::Retry("lost".into()));
    watched.block(|service| service.report(&sent[1], attempt, Event::begin(60_000)));
    watched.block(|service| service.attempt(&sent[2], Effect::Possible, lost.clone())).unwrap();
    watched.block(|service| service.attempt(&sent[0], Effect::Possible, lost)).unwrap();
    watched.block(|service| service.attempt(&sent[0], Effect::None, Conclusion::Refusal(response(403)))).unwrap();
    watched.calls(&["delete broken"]);
    let tick = |service: &mut Sandbox| service.block(&[Command::Tick { elapsed: 1_000_000 }]);
    (0..6).for_each(|_| drop(watched.block(tick)));
    let paid = Event::End(Effect::Possible, Conclusion::Result(response(200)));
    watched.block(|service| service.report(&sent[1], attempt, paid));
    watched.block(tick);
    assert_eq!(watched.block(|service| service.executor().view().outbox_status().backlogs), []);
    watched.finish()
}

#[test]
fn replay_shows_deadlines_and_the_details_of_answers() {
    let (found, _) = with_attempts(None);
    let calls = found["calls"].as_array().unwrap();
    let deadlines = Vec::from_iter(calls.iter().flat_map(|call| call["deadlines"].as_array().unwrap()));
    assert_eq!(deadlines[1..], [&json!({"id": 3, "delayMs": 500}), &json!({"id": 4, "delayMs": null})]);
    let answers = calls.iter().filter(|call| call["kind"] == "answer");
    let ends = answers.map(|call| json!([call["id"], call["answer"]["uncertain"], call["answer"]["lastStatus"]]));
    let expected = json!([[1, true, 403], [3, true, 0], [1, true, 403], [2, false, 200], [4, false, 0]]);
    assert_eq!(serde_json::Value::from_iter(ends), expected);
}

#[test]
fn rehearsal_gives_new_code_the_recorded_answers_at_the_recorded_times() {
    let (found, text) = with_attempts(Some(&application_with_deadlines()));
    let counts = ["differingCalls", "differingKeys", "newFailures"].map(|name| &found["rehearsal"][name]);
    assert_eq!(counts, [0; 3], "{text}");
}

#[test]
fn rehearsal_lists_a_missing_deadline() {
    let (_, text) = with_attempts(Some(&application()));
    assert!(text.contains("deadline 1\n      recorded:  message 2 in 500 ms\n      new code:  (none)\n"), "{text}");
}
