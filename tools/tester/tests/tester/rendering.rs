//! The text and the JSON of a report.

use serde_json::json;

use crate::machine::{run, upgrade};

#[test]
fn difference_names_the_line_the_key_the_cause_and_the_seed() {
    let text = run("bump; global-key").to_string();
    let expected = "
A replica differs from the reference run in the request on line 2:
  @call global-key
    key k
      reference: 0
      replica:   1
Likely cause: state in a global variable or a random number generator. Keep it in the store.
";
    assert!(text.contains(expected) && text.ends_with("Reproduce it with --seed 1.\n\nFAILED\n"), "{text}");
}

#[test]
fn long_values_are_shown_where_they_differ() {
    let text = run(&format!("bump; global-reply {}", "é".repeat(5_000))).to_string();
    assert!(text.contains("éé0 (10001 bytes)\n") && text.contains("éé1 (10001 bytes)\n"), "{text}");
    assert!(text.len() < 1_500 && !text.contains("\\x"), "{text}");
}

#[test]
fn control_characters_do_not_reach_the_terminal() {
    let text = run("trap \x1b[2J\u{202e}\x07; bump; global-reply \x1b[2J\u{202e}").to_string();
    assert!(text.contains(r"replica:   \u{1b}[2J\u{202e}1"), "{text}");
    assert!(text.chars().all(|character| character == '\n' || character.is_ascii_graphic() || character == ' '));
}

#[test]
fn long_lists_are_shortened_only_in_the_text() {
    let report = run(&["trap"; 25].join(";"));
    assert!(report.to_string().contains("and 5 more"));
    assert_eq!(report.to_json()["problems"].as_array().map(Vec::len), Some(25));
}

#[test]
fn json_has_the_difference() {
    let json = run("bump; global-key").to_json();
    assert_eq!((&json["passed"], &json["difference"]["cause"]), (&json!(false), &json!("instance_state")));
    assert_eq!(json["difference"]["call"], json!({"kind": "request", "line": 2, "text": "@call global-key"}));
    assert_eq!(
        json["difference"]["mismatches"],
        json!([{"subject": "key", "key": "k", "expected": "0", "actual": "1"}])
    );
}

#[test]
fn upgrade_shows_both_values() {
    let report = upgrade("v1", "moved", "add 3; @query total");
    let expected = "
The new code changes no reply, event or message.

Upgrade after line 1: the migration succeeded, but the old state changes 1 line:
  line 2: @query total
    reply
      own state: 3
      old state: 0
Likely cause: the new code misreads the old code's state. Convert it in the migration.
";
    assert!(report.to_string().contains(expected), "{report}");
    let change = json!({"line": 2, "text": "@query total", "mismatches": [{"subject": "reply", "expected": "3", "actual": "0"}]});
    assert_eq!(report.to_json()["upgrade"]["stateChanges"], json!([change]));
}
