//! Tests of the ports, directories and resource files that `lockstep dev` rejects.

use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::process::{Command, Stdio};

use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::*;

#[test]
fn port_in_use_is_rejected() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let _taken = TcpListener::bind(("127.0.0.1", base + 11)).unwrap();
    let result = command(&dir, base, &[]).output().unwrap();
    assert_eq!(result.status.code(), Some(1));
    let expected = format!(
        "lockstep: port {} on 127.0.0.1 is in use; free it, or choose other ports with --port-base\n",
        base + 11
    );
    assert_eq!(String::from_utf8(result.stderr).unwrap(), expected);
}

#[test]
fn directory_in_use_is_rejected() {
    let dir = TempDir::new().unwrap();
    let mut dev = Dev::start(&dir, ports());
    dev.wait_for("ready after");
    let result = command(&dir, ports(), &[]).output().unwrap();
    assert_eq!(result.status.code(), Some(1));
    assert_eq!(
        String::from_utf8(result.stderr).unwrap(),
        "lockstep: another `lockstep dev` is using .lockstep/kv; stop it, or choose another directory with --data-dir\n"
    );
}

#[test]
fn unwritable_directory_is_rejected() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("file"), "in the way").unwrap();
    let result = command(&dir, ports(), &["--data-dir", "file/data"]).output().unwrap();
    assert_eq!(result.status.code(), Some(1));
    let text = String::from_utf8(result.stderr).unwrap();
    assert!(text.starts_with("lockstep: failed to create file/data: "), "{text}");
    assert!(text.ends_with("choose another directory with --data-dir\n"), "{text}");
}

#[test]
fn changed_replica_count_is_rejected() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    dev.signal(Signal::TERM);
    assert_eq!(dev.exit_code(), Some(0));

    let five = dir.path().join("five.yaml");
    fs::write(&five, fs::read_to_string(example()).unwrap().replace("replicas: 3", "replicas: 5")).unwrap();
    let result =
        Command::new(env!("CARGO_BIN_EXE_lockstep")).arg("dev").arg(&five).current_dir(dir.path()).output().unwrap();
    assert_eq!(result.status.code(), Some(1));
    let text = String::from_utf8(result.stderr).unwrap();
    assert_eq!(
        text,
        "lockstep: .lockstep/kv holds 3 replicas, but the resource specifies 5, and `lockstep dev` cannot scale a \
         service; set spec.replicas back to 3, choose another directory with --data-dir, or remove .lockstep/kv to \
         start a new service\n"
    );
}

#[test]
fn invalid_resource_is_rejected() {
    let dir = TempDir::new().unwrap();
    let two = dir.path().join("two.yaml");
    fs::write(&two, fs::read_to_string(example()).unwrap().replace("replicas: 3", "replicas: 2")).unwrap();
    let mut text = String::new();
    let mut child = Command::new(env!("CARGO_BIN_EXE_lockstep"))
        .arg("dev")
        .arg(&two)
        .current_dir(dir.path())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stderr.take().unwrap().read_to_string(&mut text).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(2));
    assert!(text.contains("two.yaml: spec.replicas: "), "{text}");
    assert!(!dir.path().join(".lockstep").exists());
}

#[test]
fn missing_file_is_a_usage_error() {
    let result = lockstep(&["dev", "/nowhere/kv.yaml"]);
    assert_eq!(result.status.code(), Some(2));
    let text = String::from_utf8(result.stderr).unwrap();
    assert_eq!(
        text,
        "lockstep: failed to read /nowhere/kv.yaml: No such file or directory (os error 2); omit the file to run the \
         default service\n"
    );
}

#[test]
fn damaged_metadata_file_is_regenerated() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    put(base, "colour", "blue");
    dev.signal(Signal::TERM);
    assert_eq!(dev.exit_code(), Some(0));
    for name in ["service.json", "genesis"] {
        let file = dir.path().join(".lockstep/kv").join(name);
        fs::write(&file, "{").unwrap();
        let result = command(&dir, base, &[]).output().unwrap();
        assert_eq!(result.status.code(), Some(1));
        let text = String::from_utf8(result.stderr).unwrap();
        let advice = format!("remove only this file (.lockstep/kv/{name}); it will be regenerated");
        assert!(text.contains(&advice), "{text}");
        fs::remove_file(&file).unwrap();
        let mut dev = Dev::start(&dir, base);
        dev.wait_for("ready after");
        assert_eq!(get(base, "colour"), "blue");
        dev.signal(Signal::TERM);
        assert_eq!(dev.exit_code(), Some(0));
        assert!(file.exists());
    }
    let smaller = dir.path().join("less.yaml");
    fs::write(&smaller, fs::read_to_string(example()).unwrap().replace("1Gi", "512Mi")).unwrap();
    let result = command_of(&smaller, &dir, base, &[]).output().unwrap();
    let text = String::from_utf8(result.stderr).unwrap();
    let expected = "the service in .lockstep/kv cannot be updated to this resource: spec.storage.size cannot shrink";
    assert!(text.contains(expected) && text.contains("revert the change"), "{text}");
}

#[test]
fn malformed_resource_is_rejected_with_its_line() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("three.yaml");
    let example = fs::read_to_string(example()).unwrap();
    for (replicas, expected) in [
        ("replicas: three", "line 7: spec.replicas is \"three\", but a whole number is expected"),
        ("replicas: [3", "invalid YAML"),
    ] {
        fs::write(&file, example.replace("replicas: 3", replicas)).unwrap();
        let result = command_of(&file, &dir, ports(), &[]).output().unwrap();
        assert_eq!(result.status.code(), Some(2));
        let text = String::from_utf8(result.stderr).unwrap();
        assert!(text.starts_with(&format!("lockstep: {}: ", file.display())) && text.contains(expected), "{text}");
    }
}
