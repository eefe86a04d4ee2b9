//! Tests of a service that starts, serves requests and stops.

use std::fs;
use std::process::Command;

use rustix::process::{Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::*;

#[test]
#[ignore = "slow: tests/run units-long"]
fn long_case_demo_without_a_file_passes_in_an_empty_directory() {
    let dir = TempDir::new().unwrap();
    let result = command_without_file(&dir, ports(), &["--demo", "--kills", "2"]).output().unwrap();
    let stdout = String::from_utf8(result.stdout).unwrap();
    let stderr = String::from_utf8(result.stderr).unwrap();
    assert!(result.status.success(), "{stdout}{stderr}");
    assert!(stdout.contains("\n1/2: killed r") && stdout.contains("\n2/2: killed r"), "{stdout}");
    let last = stdout.lines().last().unwrap();
    assert!(
        last.starts_with("PASS: ") && last.contains(" 2 leaders killed, 0 lost, 0 duplicated, longest gap "),
        "{last}"
    );
}

#[test]
fn default_service_shares_its_data_with_the_example() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::run(&mut command_without_file(&dir, base, &[]));
    assert_eq!(dev.next_line(), "service kv: 3 replicas, data in .lockstep/kv");
    dev.wait_for("ready after");
    put(base, "colour", "blue");
    dev.signal(Signal::INT);
    assert_eq!(dev.exit_code(), Some(0));

    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    assert_eq!(get(base, "colour"), "blue");
}

#[test]
fn restarted_dev_keeps_its_data() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    put(base, "colour", "blue");
    let genesis = fs::read(dir.path().join(".lockstep/kv/genesis")).unwrap();
    let replicas = dev.children();
    assert_eq!(replicas.len(), 3);
    dev.signal(Signal::INT);
    dev.wait_for("stopped; the data remains in .lockstep/kv");
    assert_eq!(dev.exit_code(), Some(0));
    assert!(!replicas.into_iter().any(is_alive));

    let mut dev = Dev::start(&dir, base);
    dev.wait_for("data in .lockstep/kv, from an earlier run");
    dev.wait_for("ready after");
    assert_eq!(get(base, "colour"), "blue");
    assert_eq!(fs::read(dir.path().join(".lockstep/kv/genesis")).unwrap(), genesis);
}

#[test]
fn kv_scan_and_txn_print_their_results() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    let endpoint = format!("127.0.0.1:{base}");
    let kv = |args: &[&str]| {
        let result = lockstep(&[&["kv", "--endpoints", &endpoint], args].concat());
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        (result.status.code(), text(result.stdout), text(result.stderr))
    };
    let nothing = String::new;
    let lock =
        ["txn", "--if", "lock=missing", "--then", "put lock 'it is me'", "--then", "put use/1 a", "--else", "get lock"];
    assert_eq!(kv(&lock), (Some(0), "put lock: version 1\nput use/1: version 1\n".to_owned(), nothing()));
    let refusal = "lockstep: a condition was not met; the --else operations were executed\n";
    assert_eq!(kv(&lock), (Some(3), "get lock: it is me\n".to_owned(), refusal.to_owned()));
    let more = [
        "txn",
        "--if",
        "lock=value:it is me",
        "--if",
        "use/1=exists",
        "--then",
        "put use/2 b",
        "--then",
        "put use/3 c",
    ];
    assert_eq!(kv(&more).0, Some(0));

    assert_eq!(kv(&["scan"]), (Some(0), "lock\tit is me\nuse/1\ta\nuse/2\tb\nuse/3\tc\n".to_owned(), nothing()));
    assert_eq!(
        kv(&["scan", "--prefix", "use/", "--limit", "2", "--keys-only"]),
        (Some(0), "use/1\nuse/2\n".to_owned(), "lockstep: more keys follow; continue with --from use/3\n".to_owned())
    );
    assert_eq!(
        kv(&["scan", "--from", "m", "--to", "use/2", "-o", "json"]),
        (Some(0), "{\"entries\":[{\"key\":\"use/1\",\"value\":\"a\",\"version\":1}]}\n".to_owned(), nothing())
    );
    let cas = ["cas", "none", "--expect-exists", "x"];
    assert_eq!(
        kv(&cas),
        (Some(3), nothing(), "lockstep: key \"none\" does not exist; nothing was written\n".to_owned())
    );
}

#[test]
fn killed_dev_leaves_no_replica_running() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    put(base, "colour", "blue");
    let replicas = dev.children();
    assert!(replicas.len() == 3 && replicas.iter().copied().all(is_alive));
    dev.signal(Signal::KILL);
    assert_eq!(dev.exit_code(), None);
    until("no replica runs", || (!replicas.iter().copied().any(is_alive)).then_some(()));

    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    assert_eq!(get(base, "colour"), "blue");
}

#[test]
fn exited_replica_is_restarted() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    let before = dev.children();
    kill_process(before[1], Signal::KILL).unwrap();
    let line = dev.wait_for(" exited ");
    assert!(line.ends_with("signal: 9 (SIGKILL)); restarting it"), "{line}");
    until("three replicas run", || (dev.children().len() == 3).then_some(()));
    put(base, "colour", "blue");
    assert_eq!(get(base + 10, "colour"), "blue");
}

#[test]
fn hung_replica_is_reported_once_and_recovers() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    let pid = dev.children()[1];
    kill_process(pid, Signal::STOP).unwrap();
    let line = dev.wait_for(" is not responding");
    let (time, message) = line.split_once(" UTC ").unwrap();
    assert_eq!(time.split(':').map(str::len).collect::<Vec<_>>(), [2, 2, 2], "{line}");
    let pid = pid.as_raw_nonzero();
    assert!(message.starts_with(&format!("r2 is not responding, but its process {pid} is running")), "{line}");
    assert!(message.contains(&format!("resume it with `kill -CONT {pid}`")), "{line}");
    put(base, "colour", "blue");
    kill_process(dev.children()[1], Signal::CONT).unwrap();
    dev.wait_for("UTC r2 is ready");
    assert_eq!(dev.output.iter().filter(|line| line.contains("is not responding")).count(), 1, "{:?}", dev.output);
}

#[test]
fn diverged_replica_is_reported() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let file = dir.path().join("faulty.yaml");
    fs::write(&file, fs::read_to_string(example()).unwrap().replace("KeyValue", "KeyValueWithFaults")).unwrap();
    let mut dev = Dev::start_of(&file, &dir, base);
    dev.wait_for("ready after");
    put(base, "fault/always/r2", "right");
    let line = dev.wait_for(" UTC r2 is fenced");
    assert!(line.contains("differs from that of a quorum"), "{line}");
    put(base, "colour", "blue");
}

#[test]
fn wrong_service_id_is_rejected_by_every_command() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    let endpoint = format!("127.0.0.1:{base}");
    let id = json(&dir, base, &["members", "list"])["service"].as_str().unwrap().to_owned();
    for command in [&["status"][..], &["why"], &["members", "list"], &["kv", "scan"]] {
        let of = |id: &str| lockstep(&[command, &["--service-id", id, "--endpoints", &endpoint]].concat());
        until("the correct ID is accepted", || of(&id).status.success().then_some(()));
        let refused = of(&"07".repeat(16));
        assert_eq!(refused.status.code(), Some(2), "{command:?}");
        assert!(String::from_utf8_lossy(&refused.stderr).contains("does not belong to service 0707"), "{refused:?}");
    }
}

#[test]
fn snapshot_is_taken_and_shown_in_status() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    put(base, "colour", "blue");
    let taken = json(&dir, base, &["snapshot"]);
    let height = taken["height"].as_u64().unwrap();
    let replicas = taken["replicas"].as_array().unwrap();
    // One replica reports that a quorum has the snapshot. The others may have been queried earlier or may respond
    // slowly.
    assert!(replicas.len() == 3 && replicas.iter().any(|row| row["has"] == true), "{taken}");
    until("all replicas show it", || {
        let rows = statuses(&dir, base)?;
        let shown = |row: &Value| row["snapshots"]["height"] == height && row["snapshots"]["agreedHeight"] == height;
        rows.iter().all(shown).then_some(())
    });
    let table = lockstep(&["status", "--endpoints", &format!("127.0.0.1:{base}")]);
    let table = String::from_utf8(table.stdout).unwrap();
    assert!(
        table.contains("SNAPSHOT") && !table.contains("storage problem") && !table.contains("low on disk"),
        "{table}"
    );

    let guess = ["snapshot", "--admin-token", "a guess", "--endpoints", &format!("127.0.0.1:{base}")];
    let refused = lockstep(&guess);
    assert_eq!(refused.status.code(), Some(1));
    let text = String::from_utf8(refused.stderr).unwrap();
    assert!(text.ends_with(" refused: invalid admin token\n"), "{text}");
}

#[test]
fn snapshot_settings_reach_the_replicas() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let file = dir.path().join("small.yaml");
    let small = "spec:\n  snapshots: {everyBytes: 4Ki, retainLogBytes: 1Mi}\n";
    fs::write(&file, fs::read_to_string(example()).unwrap().replace("spec:\n", small)).unwrap();
    let mut dev = Dev::start_of(&file, &dir, base);
    dev.wait_for("ready after");
    for pid in dev.children() {
        let command = fs::read_to_string(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).unwrap();
        assert!(command.contains("\0--retain-bytes=1048576\0"), "{command:?}");
    }
    put(base, "large", &"v".repeat(5000));
    until("all replicas show a snapshot", || {
        let rows = statuses(&dir, base)?;
        let shown = |row: &Value| row["snapshots"]["height"].as_u64().is_some_and(|height| height > 0);
        rows.iter().all(shown).then_some(())
    });
}

#[test]
fn snapshot_without_quorum_lists_what_was_tried() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    for pid in &dev.children()[1..] {
        kill_process(*pid, Signal::STOP).unwrap();
    }
    let token = dir.path().join(".lockstep/kv/admin-token");
    let endpoint = format!("127.0.0.1:{base}");
    let options = ["--admin-token-file", token.to_str().unwrap(), "--timeout", "3s", "--endpoints", &endpoint];
    let failed = lockstep(&[&["snapshot"], &options[..]].concat());
    assert_eq!(failed.status.code(), Some(1));
    let text = String::from_utf8(failed.stderr).unwrap();
    assert!(text.starts_with(&format!("lockstep: no replica accepted the request; tried {endpoint} (")), "{text}");
}

#[test]
fn large_value_is_read_from_file_or_stdin() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    let endpoint = format!("127.0.0.1:{base}");
    let file = dir.path().join("value");
    fs::write(&file, [b'a', 0, 0xff].repeat(300_000)).unwrap();
    let written = lockstep(&["kv", "put", "file", "--value-file", file.to_str().unwrap(), "--endpoints", &endpoint]);
    assert!(written.status.success(), "{}", String::from_utf8_lossy(&written.stderr));
    let mut put = Command::new(env!("CARGO_BIN_EXE_lockstep"));
    put.args(["kv", "cas", "stdin", "--expect-absent", "--value-file", "-", "--endpoints", &endpoint]);
    assert!(put.stdin(fs::File::open(&file).unwrap()).status().unwrap().success());
    for key in ["file", "stdin"] {
        let read = lockstep(&["kv", "get", key, "--endpoints", &endpoint]);
        assert_eq!(read.stdout.len(), 900_001, "{key}");
    }
    fs::write(&file, vec![b'a'; 1 << 20]).unwrap();
    let refused = lockstep(&["kv", "put", "file", "--value-file", file.to_str().unwrap(), "--endpoints", &endpoint]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("the limit is"), "{refused:?}");

    let other = ["kv", "get", "file", "--service-id", &"07".repeat(16), "--endpoints", &endpoint];
    let refused = lockstep(&other);
    assert_eq!(refused.status.code(), Some(2), "a wrong service ID fails without retries");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("does not belong to service 0707"), "{refused:?}");
}

#[test]
fn non_client_port_is_recognized() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    for (port, kind) in [(base + 1, "peers"), (base + 2, "metrics")] {
        let endpoint = format!("127.0.0.1:{port}");
        let hint = "this is not a Lockstep client port (defaults: 7400 clients, 7401 peers, 7402 metrics)";
        let status = lockstep(&["status", "--endpoints", &endpoint]);
        assert_eq!(status.status.code(), Some(1), "{kind}");
        let table = String::from_utf8(status.stdout).unwrap();
        assert!(table.contains(&format!("unreachable: {hint}")), "{kind}: {table}");
        let put = lockstep(&["kv", "put", "a", "b", "--timeout", "1s", "--endpoints", &endpoint]);
        assert_eq!(put.status.code(), Some(1), "{kind}");
        assert!(String::from_utf8(put.stderr).unwrap().contains(hint), "{kind}");
    }
}

#[test]
fn transfer_waits_for_a_leader() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    let frozen = &dev.children()[1..];
    frozen.iter().for_each(|pid| kill_process(*pid, Signal::STOP).unwrap());
    let transfer = |timeout: &str| {
        let endpoint = format!("127.0.0.1:{base}");
        let arguments = ["transfer", "--timeout", timeout, "--endpoints", &endpoint];
        crate::program().args(arguments).current_dir(dir.path()).output().unwrap()
    };
    until("the command has waited in vain for its whole timeout", || {
        let started = std::time::Instant::now();
        let has_no_leader = String::from_utf8_lossy(&transfer("4s").stderr).contains("there is no leader");
        (has_no_leader && started.elapsed().as_secs() >= 4).then_some(())
    });
    frozen.iter().for_each(|pid| kill_process(*pid, Signal::CONT).unwrap());
}

#[test]
fn status_without_quorum_fails() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    let status = || lockstep(&["status", "--timeout", "1s", "--endpoints", &format!("127.0.0.1:{base}")]);
    let before = status();
    assert!(before.status.success(), "{}", String::from_utf8_lossy(&before.stderr));
    for pid in &dev.children()[1..] {
        kill_process(*pid, Signal::STOP).unwrap();
    }
    let after = until("status fails", || Some(status()).filter(|result| result.status.code() == Some(1)));
    let stderr = String::from_utf8(after.stderr).unwrap();
    assert!(
        stderr.starts_with("lockstep: there is no leader: ") || stderr.contains(" of 3 voters, including itself, "),
        "{stderr}"
    );
    let table = String::from_utf8(after.stdout).unwrap();
    assert!(table.contains("ADDRESS "), "the table is still printed: {table}");
}
