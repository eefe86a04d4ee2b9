//! Tests of `spec.quota` and the `quota` command.

use std::fs;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::*;

#[test]
fn quota_of_the_resource_is_applied_and_can_be_changed_and_removed() {
    let (dir, base) = (TempDir::new().unwrap(), ports());
    let (file, example) = (dir.path().join("quota.yaml"), fs::read_to_string(example()).unwrap());
    fs::write(&file, example.replace("replicas: 3", "replicas: 1\n  quota: 1Mi")).unwrap();
    let mut dev = Dev::start_of(&file, &dir, base);
    dev.wait_for("ready after");
    let quota = |args: &[&str], is_automatic: bool| {
        let shown = json(&dir, base, args);
        assert_eq!(shown["quotaAutomatic"], is_automatic, "{shown}");
        shown["quotaBytes"].clone()
    };
    assert_eq!(quota(&["quota"], false), 1 << 20);

    let (value, endpoint) = ("v".repeat(100_000), format!("127.0.0.1:{base}"));
    // A benchmark that does not fit must not leave the service at its quota.
    let bench = lockstep(&["bench", "--keys", "100000000", "--timeout", "1m", "--endpoints", &endpoint]);
    let text = String::from_utf8(bench.stderr).unwrap();
    assert!(bench.status.code() == Some(1) && text.contains("quota"), "{text}");
    assert_eq!(json(&dir, base, &["kv", "count"])["count"], 0, "{text}");

    (0..10).for_each(|key| put(base, &key.to_string(), &value));
    let refused = lockstep(&["kv", "put", "last", &value, "--endpoints", &endpoint]);
    let text = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && text.contains("quota"), "{text}");

    assert_eq!(quota(&["quota", "set", "2Mi"], false), 2 << 20);
    put(base, "last", &value);
    quota(&["quota", "set", "auto"], true);
    let retention = &json(&dir, base, &["quota", "retention", "--events", "150s"])["retention"];
    assert_eq!([&retention["keyPeriodSeconds"], &retention["eventPeriodSeconds"]], [86_400, 150]);

    // In the directory of `lockstep dev`, admin commands find the token.
    let beside_dev = |args: &[&str]| {
        let mut command = crate::program();
        command.args(args).args(["--endpoints", &endpoint, "--timeout", "1m"]).current_dir(dir.path());
        command.env("LOCKSTEP_ADMIN_TOKEN_FILE", "").env_remove("LOCKSTEP_ADMIN_TOKEN").output().unwrap()
    };
    for args in [&["snapshot"][..], &["quota", "set", "1Mi"]] {
        let output = beside_dev(args);
        assert!(output.status.success(), "{output:?}");
    }

    let load = beside_dev(&["load", "--count", "2"]);
    let text = String::from_utf8(load.stdout).unwrap();
    assert_eq!(load.status.code(), Some(1), "{text}");
    let verdict = text.lines().last().unwrap();
    assert!(verdict.starts_with("not verified: no write was executed: ") && verdict.contains("quota"), "{text}");

    dev.signal(Signal::TERM);
    dev.exit_code();
    fs::write(&file, example.replace("replicas: 3", "replicas: 1")).unwrap();
    let mut dev = Dev::start_of(&file, &dir, base);
    dev.wait_for("ready after");
    quota(&["quota"], true);
}
