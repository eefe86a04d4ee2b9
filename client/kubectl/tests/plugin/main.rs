//! Tests of `kubectl lockstep` against a fake API server that forwards to real replicas.

mod access;
mod api;
mod network;
#[allow(dead_code, reason = "the tests of `lockstep dev` use the rest")]
#[path = "../../../cli/tests/dev/support.rs"]
mod support;
mod tls;

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output};

use flate2::read::GzDecoder;
use lockstep_guests::probe;
use lockstep_wasm::Module;
use serde_json::Value;
use tempfile::TempDir;

use crate::api::{Cluster, serve};
use crate::support::*;

/// Returns a command that runs the plugin's binary as `lockstep`.
fn program() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kubectl-lockstep"));
    command.arg0("lockstep");
    command
}

fn kubectl(kubeconfig: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kubectl-lockstep"));
    // The plugin must ignore LOCKSTEP_ENDPOINTS, so point it at a closed port.
    command.env("LOCKSTEP_ENDPOINTS", "127.0.0.1:1").env("KUBECONFIG", kubeconfig);
    command.args(args).output().unwrap()
}

#[track_caller]
fn stdout_of(kubeconfig: &Path, args: &[&str]) -> String {
    let result = kubectl(kubeconfig, args);
    assert!(result.status.success(), "{args:?}: {}", String::from_utf8_lossy(&result.stderr));
    String::from_utf8(result.stdout).unwrap()
}

fn cluster(dir: &TempDir, base: u16, waiting_reason: Option<&'static str>) -> Cluster {
    let token = fs::read_to_string(dir.path().join(".lockstep/kv/admin-token")).unwrap().trim().to_owned();
    let log = format!("{{\"level\":\"INFO\"}}\na caller came with {token}\n");
    Cluster { base, token, code: None, credentials: None, log, waiting_reason, tls: None }
}

#[test]
fn plugin_signs_with_the_admin_secret() {
    let (dir, base) = (TempDir::new().unwrap(), ports_for(4));
    let resource = example().with_file_name("byzantine.yaml");
    let mut dev = Dev::run(&mut command_of(&resource, &dir, base, &["--data-dir", ".lockstep/kv"]));
    dev.wait_for("ready after");
    let credentials = Some(dir.path().join(".lockstep/kv/credentials"));
    let kubeconfig = serve(dir.path(), Cluster { credentials, ..cluster(&dir, base, None) });
    let app = dir.path().join("app").display().to_string();
    let key = stdout_of(&kubeconfig, &["key", "create", &app]);
    stdout_of(&kubeconfig, &["key", "add", key.trim()]);

    // With its own key, a user needs no Secret.
    let credentials = Some(dir.path().join("absent"));
    let without_secret = serve(dir.path(), Cluster { credentials, ..cluster(&dir, base, None) });
    assert_eq!(stdout_of(&without_secret, &["kv", "put", "a", "b", "--credentials", &app]), "1\n");
    let refused = String::from_utf8(kubectl(&without_secret, &["kv", "get", "a"]).stderr).unwrap();
    assert!(refused.contains("no admin credentials in Secret kv-admin-key"), "{refused}");
    assert!(stdout_of(&kubeconfig, &["chain", "show"]).starts_with("HEIGHT"));
}

#[test]
fn plugin_commands_work_through_port_forwarding() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    let kubeconfig = serve(dir.path(), cluster(&dir, base, None));

    let list = stdout_of(&kubeconfig, &["list"]);
    assert_eq!(list, "NAMESPACE  NAME  REPLICAS  LEADER  READY\napps       kv    3/3       kv-0    yes\n");
    let rows: Value = serde_json::from_str(&stdout_of(&kubeconfig, &["status", "-s", "kv", "-o", "json"])).unwrap();
    let addresses: Vec<&str> = rows.as_array().unwrap().iter().map(|row| row["address"].as_str().unwrap()).collect();
    let own: Vec<String> = (0..3).map(|ordinal| format!("kv-{ordinal}.kv-peers.apps.svc:7400")).collect();
    assert_eq!(addresses, own, "replicas are shown by their advertised addresses");
    assert_eq!(stdout_of(&kubeconfig, &["kv", "put", "colour", "blue"]), "1\n");
    assert_eq!(stdout_of(&kubeconfig, &["kv", "get", "colour"]), "blue\n");
    assert_eq!(stdout_of(&kubeconfig, &["-n", "apps", "--timeout", "1m", "put", "colours", "2"]), "1\n");
    assert_eq!(stdout_of(&kubeconfig, &["kv", "count", "--prefix", "colour"]), "2\n");
    assert_eq!(stdout_of(&kubeconfig, &["kv", "delete", "--prefix", "colour"]), "deleted 2 keys\n");
    assert!(stdout_of(&kubeconfig, &["snapshot"]).contains("a quorum has it"), "the token comes from the Secret");
    assert_eq!(stdout_of(&kubeconfig, &["why"]), "kv has no known problems\n");

    let wrong = kubectl(&kubeconfig, &["status", "-s", "vk"]);
    assert_eq!(wrong.status.code(), Some(2));
    let stderr = String::from_utf8(wrong.stderr).unwrap();
    assert_eq!(stderr, "kubectl lockstep: namespace apps has no ReplicatedService vk; available: kv\n");

    let kubeconfig = serve(dir.path(), cluster(&dir, base, Some("ImagePullBackOff")));
    let bad = kubectl(&kubeconfig, &["why"]);
    let text = String::from_utf8(bad.stdout).unwrap();
    assert_eq!((bad.status.code(), bad.stderr.as_slice()), (Some(1), &b""[..]));
    assert!(text.contains("1. kv-2: image localhost/lockstep:absent cannot be pulled"), "{text}");
    assert!(text.contains("kubectl edit replicatedservice kv -n apps"), "{text}");
}

#[test]
fn cluster_bundle_never_contains_the_token() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    let cluster = cluster(&dir, base, None);
    let token = cluster.token.clone();
    let kubeconfig = serve(dir.path(), cluster);
    let file = dir.path().join("bundle.tar.gz");
    let contents = stdout_of(&kubeconfig, &["bundle", "--file", &file.display().to_string()]);
    assert!(contents.contains("replicas/kv-0.log") && !contents.contains(&token), "{contents}");

    let mut tar = tar::Archive::new(GzDecoder::new(File::open(&file).unwrap()));
    let mut all = String::new();
    for entry in tar.entries().unwrap() {
        let mut entry = entry.unwrap();
        all += &format!("== {}\n", entry.path().unwrap().display());
        entry.read_to_string(&mut all).unwrap();
    }
    assert!(!all.contains(&token), "{all}");
    for wanted in [
        "a caller came with [redacted]",
        "== bundle/pods.yaml",
        "== bundle/replicas/kv-2.status.json",
        "== bundle/replicas/kv-1.metrics.txt",
        "# TYPE lockstep_",
        "== bundle/why.txt\nkv has no known problems",
    ] {
        assert!(all.contains(wanted), "no {wanted}: {all}");
    }
}

#[test]
fn upload_leaves_the_activation_to_the_operator() {
    let (dir, base) = (TempDir::new().unwrap(), ports());
    let [first, second] = [1, 2].map(|variant| {
        fs::write(dir.path().join(format!("{variant}.wasm")), probe(variant)).unwrap();
        Module::from_file(&probe(variant)).unwrap().id().to_string()
    });
    let resource = dir.path().join("service.yaml");
    let machine = format!("wasm: {{sha256: \"{first}\"}}");
    fs::write(&resource, fs::read_to_string(example()).unwrap().replace("builtin: KeyValue", &machine)).unwrap();
    let mut dev = Dev::start_of(&resource, &dir, base);
    dev.wait_for("ready after");
    let naming = |code: &str| serve(dir.path(), Cluster { code: Some(code.to_owned()), ..cluster(&dir, base, None) });
    let (kubeconfig, module) = (naming(&first), dir.path().join("2.wasm").display().to_string());

    let text = stdout_of(&kubeconfig, &["machine", "upload", &module]);
    assert!(text.contains(&format!("resource kv names code {first}, so the operator does not activate")), "{text}");
    assert!(text.contains("kubectl patch replicatedservice kv -n apps --type merge -p "), "{text}");
    let text = stdout_of(&naming(&second), &["machine", "upload", &module]);
    assert!(text.contains("resource kv names this code, so the operator activates it"), "{text}");
    assert!(text.contains("kubectl wait --for=condition=CodeActive replicatedservice/kv -n apps"), "{text}");
    assert_eq!(kubectl(&kubeconfig, &["machine", "activate", &second]).status.code(), Some(2));
    assert_eq!(stdout_of(&kubeconfig, &["query", "variant"]), "1\n");

    assert_eq!(stdout_of(&kubeconfig, &["call", "emit topic payload", "--idempotency-key", "k"]), "ok\n");
    assert_eq!(stdout_of(&kubeconfig, &["watch", "--after", "0", "--count", "1"]), "1\ttopic\tpayload\n");
    assert!(stdout_of(&kubeconfig, &["machine", "status"]).contains(&format!("resource names    {first}")));
}
