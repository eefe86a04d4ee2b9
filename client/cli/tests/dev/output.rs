//! Tests of the structured output formats and of `lockstep bench`.

use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::*;

/// Returns the field names in a value, recursively.
fn names(value: &Value) -> Vec<String> {
    match value {
        Value::Object(fields) => {
            fields.iter().flat_map(|(name, value)| [vec![name.clone()], names(value)].concat()).collect()
        }
        Value::Array(items) => items.iter().flat_map(names).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Vec::new(),
    }
}

#[test]
fn json_and_yaml_have_the_same_camel_case_fields() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    let yaml = |args: &[&str]| {
        let token = dir.path().join(".lockstep/kv/admin-token");
        let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep"));
        command.args(args).args(["-o", "yaml", "--endpoints", &format!("127.0.0.1:{base}")]);
        let result = command.env("LOCKSTEP_ADMIN_TOKEN_FILE", token).output().unwrap();
        assert!(result.status.success(), "{args:?}: {}", String::from_utf8_lossy(&result.stderr));
        serde_saphyr::from_str::<Value>(std::str::from_utf8(&result.stdout).unwrap()).unwrap()
    };
    for args in [
        &["kv", "put", "colour", "blue"][..],
        &["kv", "get", "colour"],
        &["kv", "scan"],
        &["kv", "txn", "--then", "get colour"],
        &["status"],
        &["members", "list"],
        &["snapshot"],
        &["transfer"],
        &["load", "--count", "20", "--progress", "none"],
        &["bench", "--duration", "200ms", "--progress", "none"],
    ] {
        let names_of = |value: &Value| names(value);
        let (json, yaml) = (names_of(&json(&dir, base, args)), names_of(&yaml(args)));
        assert!(!json.is_empty(), "{args:?}");
        assert_eq!(json, yaml, "{args:?}");
        let is_camel = |name: &String| name.chars().all(char::is_alphanumeric) && !name.starts_with(char::is_uppercase);
        assert!(json.iter().all(is_camel), "{args:?}: {json:?}");
    }
    let table = lockstep(&["status", "--endpoints", &format!("127.0.0.1:{base}"), "--output", "text"]);
    let table = String::from_utf8(table.stdout).unwrap();
    assert!(table.contains("ADDRESS ") && !table.contains('\u{1b}'), "a pipe gets no colours: {table}");
}

#[test]
fn bench_counts_add_up_and_leave_no_keys() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    json(&dir, base, &["kv", "put", "bench/00000", "mine"]);
    let args =
        ["bench", "--duration", "1s", "--clients", "2", "--in-flight", "4", "--keys", "200", "--progress", "none"];
    let found = json(&dir, base, &args);
    let number = |kind: &str, name: &str| found[kind][name].as_u64().unwrap();
    for kind in ["reads", "writes", "total"] {
        let ends = ["answered", "errors", "unknown", "unfinished"].map(|name| number(kind, name));
        assert_eq!(number(kind, "sent"), ends.iter().sum::<u64>(), "{found}");
        assert!(ends[0] > 0 && ends[1..] == [0, 0, 0], "{found}");
        let at = |name: &str| found[kind][name].as_f64().unwrap();
        assert!(0.0 < at("p50Ms") && at("p50Ms") <= at("p99Ms") && at("p99Ms") <= at("maxMs"), "{found}");
    }
    assert_eq!(number("reads", "answered") + number("writes", "answered"), number("total", "answered"));
    let elapsed = found["elapsedMs"].as_u64().unwrap();
    assert!((1000..5000).contains(&elapsed), "{found}");
    let keys =
        |prefix: &str| json(&dir, base, &["kv", "scan", "--prefix", prefix])["entries"].as_array().unwrap().len();
    // The user's own key under bench/ survives.
    assert_eq!(keys("bench/"), 1);
    assert_eq!(json(&dir, base, &["kv", "scan", "--prefix", "bench/"])["entries"][0]["value"], "mine");

    json(&dir, base, &["bench", "--duration", "200ms", "--keys", "7", "--rate", "100", "--keep", "--progress", "none"]);
    assert_eq!(keys("bench/"), 1 + 7);

    // The fill has more transactions than it keeps in flight.
    let args = ["bench", "--duration", "100ms", "--keys", "1100", "--read-share", "0", "--fill", "--keep"];
    json(&dir, base, &[&args[..], &["--progress", "none"]].concat());
    assert_eq!(keys("bench/"), 1 + 7 + 1100);
}

#[test]
fn interrupted_bench_prints_partial_results() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep"));
    command.args(["bench", "--duration", "1h", "--output", "json", "--endpoints", &format!("127.0.0.1:{base}")]);
    let mut bench = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The first progress line shows that the measurement has started.
    let mut progress = std::io::BufReader::new(bench.stderr.take().unwrap());
    let mut line = String::new();
    std::io::BufRead::read_line(&mut progress, &mut line).unwrap();
    assert!(line.contains("/s  p50 "), "{line}");
    kill_process(Pid::from_child(&bench), Signal::INT).unwrap();
    let result = bench.wait_with_output().unwrap();
    assert_eq!(result.status.code(), Some(130));
    let found: Value = serde_json::from_slice(&result.stdout).unwrap();
    assert!(found["interrupted"] == true && found["total"]["answered"].as_u64().unwrap() > 0, "{found}");
}
