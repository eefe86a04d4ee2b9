//! Tests the limits of the process that pulls code, against a faulty registry on loopback.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Output, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// The size at which the registry gives up, so that a missing limit fails the test and not the machine.
const ENDLESS: usize = 256 << 20;

fn start() -> Child {
    Command::new(env!("CARGO_BIN_EXE_lockstep-operator"))
        .arg("--internal-pull")
        .env("MIMALLOC_ARENA_RESERVE", "0")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Pulls from a registry that serves `manifest`, and an endless body in place of anything else.
fn pull(manifest: Option<Value>) -> Output {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let reference = format!("{}/bank:v1", listener.local_addr().unwrap());
    thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(respond(stream, manifest.as_ref()))));
    let mut child = start();
    let request = json!({"reference": reference, "sha256": vec![0; 32], "plainHttp": true});
    child.stdin.take().unwrap().write_all(request.to_string().as_bytes()).unwrap();
    child.wait_with_output().unwrap()
}

fn respond(mut stream: TcpStream, manifest: Option<&Value>) -> std::io::Result<()> {
    let head: Vec<String> =
        BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
    stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")?;
    match manifest {
        _ if path == "/v2/" => Ok(()),
        Some(manifest) if path.contains("/manifests/") => stream.write_all(manifest.to_string().as_bytes()),
        // The first byte makes a blob count as compressed, which saves the time to compress it.
        _ => (0..ENDLESS >> 16).try_for_each(|_| stream.write_all(&[0x1f; 1 << 16])),
    }
}

#[test]
fn memory_is_limited_before_the_pull_starts() {
    let (mut child, deadline) = (start(), Instant::now() + Duration::from_secs(60));
    loop {
        let limits = std::fs::read_to_string(format!("/proc/{}/limits", child.id())).unwrap();
        if limits.lines().any(|line| line.starts_with("Max data size") && line.contains(" 67108864 ")) {
            break;
        }
        assert!(Instant::now() < deadline, "{limits}");
        thread::sleep(Duration::from_millis(10));
    }
    // This closes its input, which ends it.
    child.wait().unwrap();
}

#[test]
fn endless_manifest_reaches_the_size_limit_before_the_memory_limit() {
    let output = pull(None);
    let problem: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert!(problem["message"].as_str().is_some_and(|it| it.contains("larger than 4 MiB")), "{problem}");
}

#[test]
fn blob_reaches_the_size_limit_before_the_memory_limit() {
    let layer = json!({"mediaType": "application/wasm", "digest": format!("sha256:{}", "0".repeat(64)), "size": 8});
    let output = pull(Some(json!({"schemaVersion": 2, "config": layer, "layers": [layer]})));
    let problem: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert_eq!(problem["cause"], "CodeTooLarge", "{problem}");
}
