//! The canary: a build with a bug in it, which the ordinary run must find, else what it says of a build without one is worth
//! nothing. All planted bugs are hunted by `make planted`.

use std::path::Path;
use std::process::Command;

/// Seeds within which the bug must show. It shows in most of them.
const SEEDS: &str = "0..10";

/// Runs the command of a failure as it is printed, in a debug build. It must fail; gives what it says.
fn failure(command: &str) -> String {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut words = command.split_whitespace();
    let mut make = Command::new(words.next().expect("a program"));
    // Nothing of what the make that runs this test was told.
    for inherited in ["CARGO_ENCODED_RUSTFLAGS", "MAKEFLAGS", "LIFE", "SHRINK", "TRACE", "WITHOUT"] {
        make.env_remove(inherited);
    }
    let output =
        make.args(words).arg("PROFILE=dev").env("LC_ALL", "C").current_dir(workspace).output().expect("make runs");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{command} finds nothing; it said:\n{text}");
    // The exit code of make is the same for all that fails, also a build or a panic.
    assert!(text.trim_end().ends_with("Error 1"), "{command} does not end as a violation does:\n{text}");
    text
}

/// What a run says of the seed that failed: which it is, what it violates, and how it is run again.
fn verdict(text: &str) -> (&str, &str, &str) {
    let said = text.lines().find_map(|line| line.strip_prefix("seed ")?.split_once(" violates: "));
    let replay = text.lines().find_map(|line| line.strip_prefix("replay: "));
    let ((seed, violation), replay) = said.zip(replay).unwrap_or_else(|| panic!("no verdict in:\n{text}"));
    (seed, violation, replay)
}

fn property(violation: &str) -> &str {
    violation.split(':').next().expect("a property")
}

#[test]
fn planted_ack_before_sync_is_caught_and_its_run_made_smaller() {
    let text = failure(&format!("make simulate SEEDS={SEEDS} SHORT=1 PLANTED=ack-before-sync"));
    let (_, violation, replay) = verdict(&text);
    let expected = ["acknowledged is durable", "promised is durable"];
    assert!(expected.contains(&property(violation)), "another one was caught:\n{text}");

    let smaller = failure(&format!("{replay} SHRINK=1"));
    let (_, again, replay) = verdict(&smaller);
    assert_eq!(property(again), property(violation), "it fails in the same way");
    assert!(replay.split(',').count() > 5, "most of what happened is not needed: {replay}");
    assert_eq!(verdict(&failure(replay)), verdict(&smaller), "the command gives that very run");
}
