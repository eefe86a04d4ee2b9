//! Tests of the plugin against services that have certificates.

use std::fs;
use std::path::Path;

use lockstep_client::tls::Certificates;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::api::{Cluster, Tls, serve};
use crate::support::*;
use crate::{cluster, kubectl, stdout_of};

#[track_caller]
fn fails(kubeconfig: &Path, line: &str, cause: &str) {
    let result = kubectl(kubeconfig, &line.split(' ').collect::<Vec<_>>());
    let stderr = String::from_utf8(result.stderr).unwrap();
    assert!(!result.status.success() && stderr.contains(cause), "{line}: {stderr}");
}

#[test]
fn plugin_uses_the_admin_secret_and_issues_credentials() {
    let (dir, base) = (TempDir::new().unwrap(), ports());
    let resource = dir.path().join("service.yaml");
    let mut service: Value = serde_saphyr::from_str(&fs::read_to_string(example()).unwrap()).unwrap();
    let entry = json!({"secretName": "app", "role": "write", "prefixes": ["a/"]});
    service["metadata"]["namespace"] = json!("apps");
    service["spec"]["tls"] = json!({"clientCertificates": [entry]});
    fs::write(&resource, service.to_string()).unwrap();
    let mut dev = Dev::start_of(&resource, &dir, base);
    dev.wait_for("ready after");
    let directory = dir.path().join(".lockstep/kv/tls");
    let trusting = |clients, may_read_secrets, bundle| {
        let tls = Tls { directory: directory.clone(), clients, may_read_secrets, bundle, applied: Default::default() };
        // The token is wrong, so an admin command succeeds only with the certificate.
        let cluster = Cluster { tls: Some(tls.clone()), token: "wrong".to_owned(), ..cluster(&dir, base, None) };
        (serve(dir.path(), cluster), tls.applied)
    };
    let with = |clients, may_read_secrets| trusting(clients, may_read_secrets, None);

    let (admin, applied) = with("Required", true);
    assert_eq!(stdout_of(&admin, &["put", "a/1", "b"]), "1\n");
    assert!(stdout_of(&admin, &["snapshot"]).contains("a quorum has it"));
    assert_eq!(stdout_of(&with("Optional", false).0, &["get", "a/1"]), "b\n");
    let (viewer, _) = with("Required", false);
    fails(
        &viewer,
        "get a/1",
        "requires TLS, but you are not allowed to get secrets/kv.lockstep-admin in namespace apps",
    );

    let bundle = |kind, key| trusting("Required", true, Some(json!({"kind": kind, "name": "roots", "key": key}))).0;
    for kind in ["ConfigMap", "Secret"] {
        assert!(stdout_of(&bundle(kind, kind), &["snapshot"]).contains("a quorum has it"));
    }
    fails(&bundle("ConfigMap", "typo"), "get a/1", "key typo of ConfigMap roots in namespace apps, does not exist");

    let copy = dir.path().join("copy").display().to_string();
    let text = stdout_of(&admin, &["credentials", "app", "--role", "write", "--prefix", "a/", "--output-dir", &copy]);
    assert!(text.contains("secretName: \"app\""), "{text}");
    let patch = applied.lock().unwrap().take().expect("the resource was patched");
    assert_eq!(patch["spec"], json!({"tls": {"clientCertificates": [entry]}}));
    let identity = Certificates::from_directory(&copy).unwrap().current().identity().to_string();
    assert_eq!(identity, "lockstep://apps/kv/write?prefix=a/");
    assert_eq!(stdout_of(&viewer, &["get", "a/1", "--tls", &copy]), "b\n");

    fails(&admin, "credentials kv-admin --role read", "Secret kv-admin already exists");
    fails(&admin, "credentials a/b --role read", "expected up to 253");
    fails(&serve(dir.path(), cluster(&dir, base, None)), "credentials app --role read", "set spec.tls first");
    assert_eq!(*applied.lock().unwrap(), None);
    fails(&admin, "credentials other --role read --timeout 0s", "the operator has not issued it");
}
