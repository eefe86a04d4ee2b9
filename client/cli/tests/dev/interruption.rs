//! Tests of commands that end early, because of a signal, a hung replica or a closed pipe.

use std::io::{self, BufRead, BufReader};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::thread;

use rustix::process::{Signal, kill_process};
use tempfile::TempDir;

use crate::support::*;

#[test]
fn interrupted_demo_reports_no_verification() {
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let dir = TempDir::new().unwrap();
        let mut demo = Dev::run(command(&dir, ports(), &["--demo"]).stderr(Stdio::piped()));
        demo.wait_for("writing with ");
        demo.signal(signal);
        assert_eq!(demo.errors(), "lockstep: interrupted before the writes were verified\n");
        assert_eq!(demo.exit_code(), Some(code));
    }
}

#[test]
#[ignore = "slow: tests/run units-long"]
fn long_case_demo_with_hung_replica_reports_it_and_fails() {
    let dir = TempDir::new().unwrap();
    let mut demo = Dev::run(command(&dir, ports(), &["--demo"]).stderr(Stdio::piped()));
    demo.wait_for("writing with ");
    kill_process(demo.children()[1], Signal::STOP).unwrap();
    let line = demo.wait_for("before the next kill");
    assert!(line.starts_with("waiting for r2 before the next kill: r2 is not responding"), "{line}");
    let line = demo.wait_for("FAIL: ");
    assert!(
        line.contains("timed out after 30s waiting for all replicas before the next kill: r2 is not responding (log: "),
        "{line}"
    );
    assert!(demo.errors().contains("r2 is not responding"));
    assert_eq!(demo.exit_code(), Some(1));
    let waits = demo.output.iter().filter(|line| line.starts_with("waiting for")).count();
    assert_eq!(waits, 1, "{:?}", demo.output);
}

/// Returns an address that leaves its first connection unanswered, and forwards the later ones to `port`.
fn slow_at_first(port: u16) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        let _unanswered = listener.accept().unwrap();
        for client in listener.incoming().flatten() {
            let replica = TcpStream::connect(("127.0.0.1", port)).unwrap();
            let upstream = (client.try_clone().unwrap(), replica.try_clone().unwrap());
            for (mut from, mut to) in [upstream, (replica, client)] {
                thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
    address
}

#[test]
fn commands_wait_for_a_slow_service_until_their_timeout() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    for command in [&["members", "list"][..], &["status"]] {
        let output = lockstep(&[command, &["--endpoints", &slow_at_first(base)]].concat());
        assert!(output.status.success(), "{command:?}: {output:?}");
    }
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = silent.local_addr().unwrap().to_string();
    let hurried = lockstep(&["members", "list", "--timeout", "300ms", "--endpoints", &endpoint]);
    assert_eq!(hurried.status.code(), Some(1));
}

#[test]
fn dev_exits_quietly_on_broken_pipe() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut command = command(&dir, base, &[]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut first = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut first).unwrap();
    assert!(first.starts_with("service kv: 3 replicas"), "{first}");
    let result = child.wait_with_output().unwrap();
    assert_eq!(String::from_utf8(result.stderr).unwrap(), "");
    assert_eq!(result.status.code(), Some(141));
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
}

#[test]
fn scan_exits_quietly_on_broken_pipe() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    put(base, "colour", "blue");
    let mut scan = Command::new(env!("CARGO_BIN_EXE_lockstep"));
    scan.args(["kv", "scan", "--endpoints", &format!("127.0.0.1:{base}")]);
    let mut child = scan.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(child.stdout.take());
    let result = child.wait_with_output().unwrap();
    assert_eq!((String::from_utf8(result.stderr).unwrap(), result.status.code()), (String::new(), Some(141)));
}
