//! Tests of `lockstep dev` with `spec.tls`, and of `lockstep certificate`.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Output;

use flate2::read::GzDecoder;
use lockstep_tls::Certificates;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::*;

const TLS: &str = "  tls: {clients: Required, clientCertificates: [{secretName: app, role: write, prefixes: [a/]}]}\n";

/// Runs a command line in `directory`.
fn run(directory: &Path, base: u16, line: &str) -> Output {
    let mut command = crate::program();
    command.args(line.split(' ')).current_dir(directory).env("LOCKSTEP_ENDPOINTS", format!("127.0.0.1:{base}"));
    command.output().unwrap()
}

#[track_caller]
fn succeeds(directory: &Path, base: u16, line: &str) -> String {
    let result = run(directory, base, line);
    assert!(result.status.success(), "{line}: {}", String::from_utf8_lossy(&result.stderr));
    String::from_utf8(result.stdout).unwrap()
}

#[track_caller]
fn fails(directory: &Path, base: u16, line: &str, code: i32, cause: &str) {
    let result = run(directory, base, line);
    let text = String::from_utf8([result.stdout, result.stderr].concat()).unwrap();
    assert!(result.status.code() == Some(code) && text.contains(cause), "{line}: {}: {text}", result.status);
}

#[test]
fn dev_requires_tls_and_commands_find_the_admin_certificate() {
    let (dir, elsewhere, base) = (TempDir::new().unwrap(), TempDir::new().unwrap(), ports());
    let (here, elsewhere, resource) = (dir.path(), elsewhere.path(), dir.path().join("service.yaml"));
    fs::write(&resource, fs::read_to_string(example()).unwrap() + TLS).unwrap();
    let mut dev = Dev::start_of(&resource, &dir, base);
    dev.wait_for("ready after");
    let tls = here.join(".lockstep/kv/tls").display().to_string();

    assert_eq!(succeeds(here, base, "put a/1 b"), "1\n");
    let status = until("the service is available", || Some(run(here, base, "status")).filter(|it| it.status.success()));
    assert!(String::from_utf8(status.stdout).unwrap().contains("TLS: clients required; peers required; cert"));
    assert_eq!(succeeds(elsewhere, base, &format!("get a/1 --tls {tls}/clients/app")), "b\n");
    assert!(succeeds(elsewhere, base, &format!("snapshot --tls {tls}/admin")).contains("a quorum has it"));
    let app = Certificates::from_directory(format!("{tls}/clients/app")).unwrap();
    assert_eq!(app.current().identity().to_string(), "lockstep://default/kv/write?prefix=a/");

    for (line, cause) in [
        ("put b/1 c", r#"permission denied: the key "b/1" is outside the certificate's prefixes ("a/")"#),
        ("kv scan", "the scan reaches beyond"),
        ("kv delete --prefix b/", "the scan reaches beyond"),
        ("snapshot", "has the role write, and this call needs the role admin"),
        ("transfer", "needs the role admin"),
        ("quota set 1Gi", "needs the role admin"),
        ("backup create --store store", "needs the role admin"),
    ] {
        fails(elsewhere, base, &format!("{line} --timeout 1m --tls {tls}/clients/app"), 4, cause);
    }
    succeeds(elsewhere, base, &format!("backup create --store store --timeout 1m --tls {tls}/admin"));
    let other_dir = TempDir::new().unwrap();
    let other_base = ports();
    let mut empty = Dev::run(&mut command_of(&resource, &other_dir, other_base, &["--await-restore"]));
    empty.wait_for("waiting to be restored");
    let writer = other_dir.path().join(".lockstep/kv/tls/clients/app").display().to_string();
    fails(elsewhere, other_base, &format!("backup restore --store store --timeout 1m --tls {writer}"), 4, "role admin");
    // The test would outlast its own limit if the command waited for this timeout.
    fails(elsewhere, other_base, "backup restore --store store --timeout 1h --admin-token any", 1, "check --tls");
    drop(empty);
    // A command that waited for its timeout would print another message.
    fails(elsewhere, base, "put a/1 c --timeout 1m", 1, "client certificate of its service); nothing was sent");
    fails(elsewhere, base, "status", 1, "client certificate of its service; check --tls");
    fails(elsewhere, base, "get a/1 --tls absent", 2, "cannot use the certificate in absent");
    succeeds(elsewhere, base, "certificate create-ca ca");
    succeeds(elsewhere, base, "certificate issue foreign --ca ca --name kv --role admin");
    fs::copy(format!("{tls}/admin/ca.crt"), elsewhere.join("foreign/ca.crt")).unwrap();
    fails(elsewhere, base, "why --tls foreign", 1, "rejected this certificate: it comes from an untrusted CA");

    fs::write(format!("{tls}/replica/tls.crt"), "damaged").unwrap();
    succeeds(here, base, "bundle --file bundle.tar.gz");
    let mut bundle = Vec::new();
    GzDecoder::new(File::open(here.join("bundle.tar.gz")).unwrap()).read_to_end(&mut bundle).unwrap();
    let bundle = String::from_utf8_lossy(&bundle);
    assert!(bundle.contains("\"plaintextClients\""));
    for holder in ["ca", "replica", "admin", "clients/app"] {
        let key = fs::read_to_string(format!("{tls}/{holder}/tls.key")).unwrap();
        assert!(key.lines().filter(|line| line.len() > 20).all(|line| !bundle.contains(line)), "{holder}");
    }

    // The next run repairs the replicas' files, and keeps the CA.
    let ca = fs::read(format!("{tls}/ca/tls.crt")).unwrap();
    dev.signal(rustix::process::Signal::INT);
    assert_eq!(dev.exit_code(), Some(0));
    let mut dev = Dev::start_of(&resource, &dir, base);
    dev.wait_for("ready after");
    assert_eq!(succeeds(here, base, "get a/1"), "b\n");
    assert_eq!(fs::read(format!("{tls}/admin/ca.crt")).unwrap(), ca);
}

#[test]
#[ignore = "slow: tests/run byzantine-cli"]
fn long_byzantine_demo_runs_over_tls() {
    let (dir, base) = (TempDir::new().unwrap(), ports_for(4));
    let resource = dir.path().join("service.yaml");
    fs::write(&resource, fs::read_to_string(example().with_file_name("byzantine.yaml")).unwrap() + TLS).unwrap();
    let mut dev = Dev::run(&mut command_of(&resource, &dir, base, &["--demo", "--kills", "1"]));
    dev.wait_for("caught: ");
    assert_eq!(dev.exit_code(), Some(0));
}

#[test]
fn certificate_command_renews_but_never_replaces_another_key() {
    let dir = TempDir::new().unwrap();
    let (here, issue) = (dir.path(), "certificate issue --ca ca --name shop/kv");
    succeeds(here, 1, "certificate create-ca ca");
    let issued = succeeds(here, 1, &format!("{issue} r --role replica --host kv.example -o json"));
    assert_eq!(serde_json::from_str::<Value>(&issued).unwrap()["identity"], "lockstep://shop/kv/replica");
    assert_eq!(fs::metadata(here.join("r/tls.key")).unwrap().permissions().mode() & 0o777, 0o600);
    let certificates = Certificates::from_directory(here.join("r")).unwrap();
    assert_eq!(certificates.current().certificate().hosts, ["kv.example"]);
    succeeds(here, 1, &format!("{issue} r --role replica"));
    assert!(certificates.reload().unwrap(), "the renewed certificate is usable");

    for (line, cause) in [
        ("certificate create-ca ca".to_owned(), "already holds a CA"),
        (format!("{issue} ca --role read"), "already holds a CA"),
        (format!("{issue} r --role read"), "already holds the certificate of lockstep://shop/kv/replica"),
        (format!("{issue} a --role admin --prefix a"), "only the roles read and write"),
        (format!("{issue} a --role read --lifetime 9999999h"), "expected 1s to 876000h"),
        ("certificate issue a --ca r --name kv --role read".to_owned(), "cannot use the CA in r"),
    ] {
        fails(here, 1, &line, 2, cause);
    }
}
