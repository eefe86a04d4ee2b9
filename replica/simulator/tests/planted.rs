//! Follows a planted bug from the simulator's report through the printed command that replays and shrinks it.
//!
//! This needs the build of `make planted`. In `make test`, the controls of `seeds.rs` show that the checkers can fail.

use std::path::Path;
use std::process::Command;

/// The seeds within which the bug must be found. Most of them find it.
const SEEDS: &str = "0..10";

/// Runs a replay command, asserts that it reports a violation, and returns its standard error.
fn failure(command: &str) -> String {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut arguments = command.split_whitespace();
    let mut make = Command::new(arguments.next().expect("the command is not empty"));
    // Do not inherit settings from the `make` that runs this test.
    for inherited in
        ["CARGO_ENCODED_RUSTFLAGS", "MAKEFLAGS", "BYZANTINE", "COLLUDE", "ETCD", "LIFE", "SHRINK", "TRACE", "WITHOUT"]
    {
        make.env_remove(inherited);
    }
    make.args(arguments).env("LC_ALL", "C");
    let output = make.current_dir(workspace).output().expect("make runs");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{command} found no violation; its output was:\n{text}");
    // `make` has one exit code for every failure, including a build error or a panic. Its last line gives the
    // simulator's own code.
    assert!(text.trim_end().ends_with("Error 1"), "{command} failed, but not with a violation:\n{text}");
    text
}

/// Extracts the failing seed, the violation and the replay command from the output of a run.
fn verdict(text: &str) -> (&str, &str, &str) {
    let reported = text.lines().find_map(|line| line.strip_prefix("seed ")?.split_once(" violates: "));
    let replay = text.lines().find_map(|line| line.strip_prefix("replay: "));
    let ((seed, violation), replay) =
        reported.zip(replay).unwrap_or_else(|| panic!("no violation is reported in:\n{text}"));
    (seed, violation, replay)
}

fn property(violation: &str) -> &str {
    violation.split(':').next().expect("a violation starts with its property")
}

#[test]
#[ignore = "needs a build of its own: tests/run planted"]
fn planted_ack_before_sync_is_found_and_shrunk() {
    let text = failure(&format!("make simulate SEEDS={SEEDS} SHORT=1 PLANTED=ack-before-sync"));
    let (_, violation, replay) = verdict(&text);
    let expected = ["acknowledged blocks are durable", "votes are durable"];
    assert!(expected.contains(&property(violation)), "an unexpected property was violated:\n{text}");

    let smaller = failure(&format!("{replay} SHRINK=1"));
    let (_, again, replay) = verdict(&smaller);
    assert_eq!(property(again), property(violation), "the shrunk run violates the same property");
    assert!(replay.split(',').count() > 5, "shrinking removes more than five features: {replay}");
    assert_eq!(verdict(&failure(replay)), verdict(&smaller), "the replay command reproduces the shrunk run");
}
