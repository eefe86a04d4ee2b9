//! Runs the examples from every help text against a live service.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use clap::CommandFactory;
use lockstep_cli::Cli;
use tempfile::TempDir;

use crate::support::*;

/// Returns the example commands in all help texts.
fn examples(command: &clap::Command) -> Vec<String> {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let lines = text.lines().filter(|line| line.starts_with("  lockstep ")).map(|line| line.trim().to_owned());
    let shown = command.get_subcommands().filter(|inner| !inner.is_hide_set());
    lines.chain(shown.flat_map(examples)).collect()
}

/// Returns `false` for examples that start their own service, or need a fourth replica or another kind of service.
/// `help.rs` checks that those parse.
fn is_runnable(example: &str) -> bool {
    let excluded = [
        "lockstep dev",
        "lockstep members add ",
        "lockstep members promote ",
        "lockstep members replace ",
        "lockstep backup ",
        "lockstep bootstrap ",
        "lockstep import ",
        "lockstep key ",
        "lockstep council ",
        "lockstep gateway",
        "lockstep genesis",
        "lockstep receipt ",
        "lockstep recover .",
        "lockstep chain ",
        "lockstep evidence ",
        "lockstep machine ",
        "lockstep outbox",
        "lockstep state ",
        "lockstep timers",
        "lockstep schedules",
        "lockstep replay ",
        "lockstep console ",
        "lockstep deliver ",
        "lockstep call ",
        "lockstep query ",
        "lockstep watch",
        "lockstep token ",
        "lockstep web-config web.json --issuer ",
    ];
    !excluded.iter().any(|excluded| example.starts_with(excluded))
}

/// The phase of the examples that remove a member.
const LAST_PHASE: u8 = 3;

/// Returns the phase in which an example runs: writes first, removals last.
fn phase(example: &str) -> u8 {
    match example {
        _ if example.starts_with("lockstep kv put ") => 0,
        _ if example.starts_with("lockstep kv delete ") => 2,
        _ if example.starts_with("lockstep members remove ") => LAST_PHASE,
        _ => 1,
    }
}

#[test]
fn help_examples_work_against_a_service() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    fs::write(dir.path().join("photo.jpg"), [0xff, 0xd8, 0xff]).unwrap();
    fs::copy(lockstep_tidy::root().join("examples/kv.yaml"), dir.path().join("kv.yaml")).unwrap();
    let mut examples: Vec<String> = examples(&Cli::command()).into_iter().filter(|line| is_runnable(line)).collect();
    examples.sort_by_key(|example| phase(example));
    assert!(examples.len() > 20, "{examples:?}");
    for example in &examples {
        if phase(example) == LAST_PHASE {
            // After the leadership transfers, the members may still be reconnecting.
            until("all members are connected", || {
                let listed = json(&dir, base, &["members", "list"]);
                listed["members"].as_array().unwrap().iter().all(|member| member["connected"] == true).then_some(())
            });
        }
        let here = example.replace("127.0.0.1:7400", &format!("127.0.0.1:{base}"));
        let line = here.split_once(" > ").map_or(&*here, |(line, _)| line);
        let words = shlex::split(line).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep"));
        command.args(&words[1..]).current_dir(dir.path()).env("LOCKSTEP_ENDPOINTS", format!("127.0.0.1:{base}"));
        if words.iter().any(|word| word == "--watch") {
            assert_shows_two_tables(&mut command);
            continue;
        }
        let result = command.output().unwrap();
        // Exit code 3 is acceptable, because a key may not be in the state that an example assumes.
        let is_ok = result.status.success() || (result.status.code() == Some(3) && words[1] == "kv");
        assert!(is_ok, "{example}: {}", String::from_utf8_lossy(&result.stderr));
        assert!(!result.stdout.is_empty() || words[1] == "kv", "{example} printed nothing");
    }
}

fn assert_shows_two_tables(command: &mut Command) {
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    let tables: Vec<String> = lines.filter(|line| line.starts_with("ADDRESS ")).take(2).collect();
    assert_eq!(tables.len(), 2);
    // The pipe is now closed, so the command exits.
    assert_eq!(until("the watch exits", || child.try_wait().unwrap()).code(), Some(141));
}
