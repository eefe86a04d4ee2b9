//! Moves data between etcd and a service through snapshot files, and imports etcd's users.
//!
//! The `real_etcd_` tests run the programs that `LOCKSTEP_ETCD`, `LOCKSTEP_ETCDCTL` and `LOCKSTEP_ETCDUTL` name, which
//! `tests/run etcd` builds.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use lockstep_etcd::pb;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::maintenance_client::MaintenanceClient;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use tonic::transport::Endpoint;

use crate::backup::{Service, ok};
use crate::import::{all_keys, channel, etcd, import, put};
use crate::support::*;

const WAITING: &str = "  restore: {manual: true}\n";
const ROOT: &str = "--user=root:secret";
const APP: &str = "--user=app:password";

fn import_file(file: &Path, target: &Service, options: &[&str]) -> Command {
    let mut command = crate::program();
    command.args(["import", "etcd", "--from-file"]).arg(file).args(options);
    target.at(command)
}

#[track_caller]
fn fails(mut command: Command, cause: &str) {
    let output = command.output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && message.contains(cause), "{command:?}: {message}");
    assert!(message.contains("nothing was imported"), "{message}");
}

async fn snapshot(service: &Service) -> Vec<u8> {
    let response = MaintenanceClient::new(channel(service)).snapshot(pb::SnapshotRequest {}).await;
    let (mut pieces, mut file) = (response.unwrap().into_inner(), Vec::new());
    while let Some(piece) = pieces.message().await.unwrap() {
        file.extend(piece.blob);
    }
    file
}

#[tokio::test]
async fn bad_files_leave_the_service_ready_for_a_good_one() {
    let (source, mut target) = (etcd(""), etcd(&format!("{WAITING}  quota: 1Mi\n")));
    let revision = put(&source, "key", vec![1; 100], 0).await;
    let (good, keys) = (snapshot(&source).await, all_keys(&source).await);
    for index in 0..30 {
        put(&source, &format!("large/{index}"), vec![1; 500_000], 0).await;
    }
    let (path, mut flipped) = (target.dir.path().join("snapshot.db"), good.clone());
    flipped[10_000] ^= 1;
    fails(import_file(&path, &target, &[]), "No such file");
    fails(import_file(target.dir.path(), &target, &[]), "not a regular file");
    for (file, cause) in [
        (&b"text"[..], "neither a snapshot"),
        (b"", "it is empty"),
        (&good[..10_000], "truncated"),
        (&flipped, "SHA-256"),
        (&snapshot(&source).await, "of 31 keys exceed the service's quota of 1048576 bytes"),
    ] {
        fs::write(&path, file).unwrap();
        fails(import_file(&path, &target, &[]), cause);
    }
    fails(import(source.base, &target), "of 31 keys exceed the service's quota");

    fs::write(&path, good).unwrap();
    let imported = ok(import_file(&path, &target, &[]));
    assert!(imported["revision"] == revision && imported["complete"] == true, "{imported}");
    target.dev.wait_for("ready after");
    assert_eq!(all_keys(&target).await, keys);
    // The source has assigned the next revisions to other writes.
    let next = put(&target, "key", Vec::new(), 0).await;
    assert!(next > revision + 30 && imported["serviceRevision"] == next - 1, "{imported}");
}

#[tokio::test]
async fn file_with_authentication_gives_an_open_service_only_on_request() {
    let file = lockstep_tidy::root().join("replica/etcd/file/tests/data/etcd-3.4.16.snapshot");
    for (options, is_protected, users) in [(&[][..], true, 2), (&["--without-auth"], false, 0)] {
        let target = etcd(WAITING);
        let imported = ok(import_file(&file, &target, options));
        assert!(imported["authEnabled"] == is_protected && imported["users"] == users && imported["keys"] == 3);
        let read =
            KvClient::new(channel(&target)).range(pb::RangeRequest { key: "a".into(), ..Default::default() }).await;
        let refusal = read.err().map(|status| status.message().to_owned());
        assert_eq!(refusal.as_deref(), is_protected.then_some("etcdserver: user name is empty"));
    }
}

fn program(name: &str) -> Command {
    let variable = format!("LOCKSTEP_{}", name.to_uppercase());
    let mut command =
        Command::new(std::env::var_os(&variable).unwrap_or_else(|| panic!("{variable} must name {name}")));
    command.env_clear();
    command
}

/// Returns the standard output, or the standard error after a failure.
fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

/// Runs etcdctl with the words of a line.
fn try_ctl(port: u16, line: &str) -> Result<String, String> {
    let mut command = program("etcdctl");
    command.args([&format!("--endpoints=127.0.0.1:{port}"), "--dial-timeout=60s", "--command-timeout=60s"]);
    output(command.args(line.split_whitespace().map(|word| word.trim_matches('\''))))
}

#[track_caller]
fn ctl(port: u16, line: &str) -> String {
    try_ctl(port, line).unwrap_or_else(|error| panic!("{line}: {error}"))
}

/// Returns the revision and the keys that a read of all keys gives.
fn contents(port: u16, options: &str) -> (i64, Value) {
    let response: Value = serde_json::from_str(&ctl(port, &format!("get --from-key '' -w json {options}"))).unwrap();
    (response["header"]["revision"].as_i64().unwrap(), response["kvs"].clone())
}

/// Saves a snapshot, and returns it with the revision that etcdutl reports after its check of the database.
fn save(port: u16, dir: &TempDir, options: &str) -> (PathBuf, i64) {
    let path = dir.path().join("snapshot.db");
    ctl(port, &format!("snapshot save {} {options}", path.display()));
    let status = output(program("etcdutl").args(["snapshot", "status", "-w", "json"]).arg(&path)).unwrap();
    (path, serde_json::from_str::<Value>(&status).unwrap()["revision"].as_i64().unwrap())
}

fn protect(port: u16) {
    for line in [
        "user add root:secret",
        "role add root",
        "user grant-role root root",
        "user add app:password",
        "role add reader",
        "role grant-permission reader read --from-key ''",
        "user grant-role app reader",
        "auth enable",
    ] {
        ctl(port, line);
    }
}

/// Checks the passwords and the permissions of [`protect`].
fn assert_protected(port: u16) {
    for (line, cause) in [
        ("get a".to_owned(), "user name is empty"),
        ("get a --user=app:wrong".to_owned(), "authentication failed"),
        (format!("put a 1 {APP}"), "permission denied"),
    ] {
        let error = try_ctl(port, &line).expect_err(&line);
        assert!(error.contains(cause), "{line}: {error}");
    }
    ctl(port, &format!("get a {APP}"));
}

/// Real etcd with one member.
struct Etcd {
    child: Child,
    port: u16,
    dir: TempDir,
}

impl Etcd {
    /// Starts with an empty store, or restores a file with these options of etcdutl.
    fn start(restore: Option<(&Path, &[&str])>) -> Self {
        Etcd::start_in(TempDir::new().unwrap(), ports(), restore, &[])
    }

    /// Also listens for TLS two ports above, where the certificate `root.crt` stands for the user root.
    fn with_tls() -> Self {
        let (dir, port) = (TempDir::new().unwrap(), ports());
        let leaf = "-CA ca.crt -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
        for (name, options) in [("ca", ""), ("root", leaf)] {
            let line = format!(
                "req -x509 -newkey rsa:2048 -nodes -subj /CN={name} -keyout {name}.key -out {name}.crt {options}"
            );
            output(Command::new("openssl").args(line.split_whitespace()).current_dir(&dir)).unwrap();
        }
        let urls = format!("--listen-client-urls=http://127.0.0.1:{port},https://127.0.0.1:{}", port + 2);
        let options =
            [&urls, "--cert-file=root.crt", "--key-file=root.key", "--trusted-ca-file=ca.crt", "--client-cert-auth"];
        Etcd::start_in(dir, port, None, &options)
    }

    fn start_in(dir: TempDir, port: u16, restore: Option<(&Path, &[&str])>, options: &[&str]) -> Self {
        let [client_url, peer_url] = [port, port + 1].map(|port| format!("http://127.0.0.1:{port}"));
        let member = [
            format!("--data-dir={}", dir.path().join("data").display()),
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!("--initial-cluster=default={peer_url}"),
        ];
        if let Some((file, options)) = restore {
            output(program("etcdutl").args(["snapshot", "restore"]).arg(file).args(&member).args(options)).unwrap();
        }
        let child = program("etcd")
            .args(member)
            .args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url])
            .args(["--listen-peer-urls", &peer_url, "--heartbeat-interval=10", "--election-timeout=100"])
            .args(options)
            .current_dir(&dir)
            .stderr(File::create(dir.path().join("log")).unwrap())
            .spawn()
            .unwrap();
        let etcd = Etcd { child, port, dir };
        until("etcd listens", || std::net::TcpStream::connect(("127.0.0.1", port)).ok());
        until("etcd has a leader", || {
            try_ctl(port, "get a").map_or_else(|error| error.contains("user name"), |_| true).then_some(())
        });
        etcd
    }

    /// Stops the member, and returns its database.
    fn stop(&mut self) -> PathBuf {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        self.child.wait().unwrap();
        self.dir.path().join("data/member/snap/db")
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("--- log of etcd\n{}", fs::read_to_string(self.dir.path().join("log")).unwrap_or_default());
        }
    }
}

/// Writes keys in transactions of 100, with values from a few bytes to several pages.
async fn fill(port: u16, transactions: usize, value: u8) {
    let mut kv = KvClient::new(Endpoint::from_shared(format!("http://127.0.0.1:{port}")).unwrap().connect_lazy());
    for transaction in 0..transactions {
        let put = |index: usize| {
            let (key, bytes) = (format!("key/{index}/{transaction}"), if index == 0 { 9000 } else { 7 * index });
            let put = pb::PutRequest { key: key.into(), value: vec![value; bytes].into(), ..Default::default() };
            pb::RequestOp { request: Some(lockstep_etcd::Operation::RequestPut(put)) }
        };
        kv.txn(pb::TxnRequest { success: (0..100).map(put).collect(), ..Default::default() }).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs etcd: tests/run etcd"]
async fn real_etcd_gets_back_its_keys_and_leases_with_the_history_of_the_service() {
    let (original, service) = (Etcd::start(None), etcd(WAITING));
    fill(original.port, 20, 1).await;
    let lease = ctl(original.port, "lease grant 3600").split(' ').nth(1).unwrap().to_owned();
    for line in [&format!("put leased 1 --lease={lease}"), "del --prefix key/7", "compact 23 --physical"] {
        ctl(original.port, line);
    }
    let imported = ok(import_file(&save(original.port, &original.dir, "").0, &service, &["--keep-revisions"]));
    assert_eq!(
        [&imported["revision"], &imported["leases"], &imported["authEnabled"]],
        [&json!(23), &json!(1), &json!(false)]
    );
    assert!(contents(service.base, "") == contents(original.port, ""));

    fill(service.base, 10, 2).await;
    put(&service, "large", vec![3; 1_400_000], 0).await;
    for line in ["del --prefix key/1", "put key/1/0 again", "compact 30", "del large"] {
        ctl(service.base, line);
    }
    let (file, revision) = save(service.base, &service.dir, "");
    assert_eq!(revision, 37);
    let restored = Etcd::start(Some((&file, &[])));
    for revision in [0, 30, 31, 34, 35, 36] {
        let options = format!("--rev={revision}");
        assert!(contents(restored.port, &options) == contents(service.base, &options), "{options}");
    }
    assert!(try_ctl(restored.port, "get a --rev=29").unwrap_err().contains("compacted"));
    let lease = ctl(restored.port, &format!("lease timetolive --keys {lease}"));
    assert!(lease.contains("TTL(3600s)") && lease.contains("[leased]"), "{lease}");

    // A compaction makes bbolt merge and free the exported pages.
    for port in [service.base, restored.port] {
        for line in ["del key/2 key/9", "put key/1/0 last", "compact 39 --physical"] {
            ctl(port, line);
        }
    }
    assert!(contents(restored.port, "") == contents(service.base, ""));
    assert_eq!(save(restored.port, &restored.dir, "").1, 39);
}

#[test]
#[ignore = "needs etcd: tests/run etcd"]
fn real_etcd_keeps_a_revision_without_events_and_can_bump_it() {
    let (mut original, service) = (Etcd::start(None), etcd(WAITING));
    for line in ["put a 1", "put b 2", "del b", "compact 4 --physical"] {
        ctl(original.port, line);
    }
    let imported = ok(import_file(&original.stop(), &service, &[]));
    let (revision, keys) = contents(service.base, "");
    assert!(imported["revision"] == 4 && imported["serviceRevision"] == revision, "{imported}");
    let (file, reported) = save(service.base, &service.dir, "");
    assert_eq!(reported, revision);
    assert_eq!(contents(Etcd::start(Some((&file, &[]))).port, ""), (revision, keys.clone()));

    let bumped = Etcd::start(Some((&file, &["--bump-revision=100", "--mark-compacted"])));
    let second = etcd(WAITING);
    ok(import_file(&save(bumped.port, &bumped.dir, "").0, &second, &["--keep-revisions"]));
    assert_eq!(contents(second.base, ""), (revision + 100, keys));
}

#[test]
#[ignore = "needs etcd: tests/run etcd"]
fn real_etcd_and_the_service_accept_the_same_passwords() {
    let (original, service) = (Etcd::start(None), etcd(WAITING));
    ctl(original.port, "put a 1");
    protect(original.port);
    assert_protected(original.port);
    ok(import_file(&save(original.port, &original.dir, ROOT).0, &service, &["--keep-revisions"]));
    assert_protected(service.base);
    let refusal = try_ctl(service.base, &format!("snapshot save {}/denied {APP}", service.dir.path().display()));
    assert!(refusal.unwrap_err().contains("permission denied"));

    ctl(service.base, &format!("user add later:new {ROOT}"));
    ctl(service.base, &format!("user grant-role later reader {ROOT}"));
    let restored = Etcd::start(Some((&save(service.base, &service.dir, ROOT).0, &[])));
    assert_protected(restored.port);
    assert_eq!(contents(restored.port, "--user=later:new"), contents(original.port, APP));
}

#[test]
#[ignore = "needs etcd: tests/run etcd"]
fn real_etcd_with_authentication_gives_an_open_service_only_on_request() {
    let (source, [unprotected, protected, certified, open]) = (Etcd::with_tls(), [WAITING; 4].map(etcd));
    ctl(source.port, "put a 1");
    assert_eq!(ok(import(source.port, &unprotected))["authEnabled"], false);
    protect(source.port);
    let import_as = |user: &str, password: &str, target: &Service, options: &[&str]| {
        let mut command = import(source.port, target);
        command.args(["--from-user", user]).args(options).env("LOCKSTEP_FROM_PASSWORD", password);
        command
    };
    fails(
        import_as("app", "password", &protected, &[]),
        "role root may take a snapshot; nothing was imported; pass --without-auth",
    );
    assert_eq!(ok(import_as("root", "secret", &protected, &[]))["users"], 2);
    assert_protected(protected.base);

    let mut command = crate::program();
    command.args(["import", "etcd", "--from", &format!("https://127.0.0.1:{}", source.port + 2)]);
    for (option, file) in [("--from-cacert", "ca.crt"), ("--from-cert", "root.crt"), ("--from-key", "root.key")] {
        command.arg(option).arg(source.dir.path().join(file));
    }
    ok(certified.at(command));
    assert_protected(certified.base);

    ok(import_as("app", "password", &open, &["--without-auth"]));
    assert_eq!(contents(open.base, ""), contents(source.port, APP));
}
