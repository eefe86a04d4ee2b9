//! cert-manager issues a service's certificates, and their CA changes its key under load, with no failed call.
//!
//! The steps are those of the manual. The test writes the trust bundle itself, as trust-manager would.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::rollout::ROLLOUT_TIMEOUT;
use super::tls::{prompting, put, refused};
use crate::client_pod::{ClientPod, SECRETS};
use crate::cluster::{condition, items, text, variable};
use crate::scope::Scope;
use crate::service::{CLIENT_PORT, Service};
use crate::{Result, ensure, wait};

const WITHIN: Duration = Duration::from_secs(40);
/// Covers the operator's interval between reads of the Secrets, and an update of the pods' files.
const LOADED_WITHIN: Duration = Duration::from_secs(120);
const WRITES: u64 = 100;
const TLS: &str = "clients: Required, secrets: {replica: replica, admin: admin}";
const OLD: &str = "ca-1";
const NEW: &str = "ca-2";

pub async fn run(scope: &Scope) -> Result {
    let _controller = start_controller(scope).await?;
    scope.apply(&object("Issuer", "self", json!({"selfSigned": {}}))).await?;
    create_ca(scope, OLD).await?;
    for (name, role) in [("replica", "replica"), ("admin", "admin"), ("app", "write"), ("stale", "write")] {
        issue(scope, name, role, OLD).await?;
    }
    let service = Service::start_with(scope, "kv", 3, &format!("  tls: {{{TLS}}}\n")).await?;
    publish(scope, &[OLD]).await?;
    let client = start_client(&service).await?;
    service.change(&format!("  tls: {{{TLS}, trustBundle: {{name: roots, key: roots.pem}}}}\n")).await?;
    wait::until("pods with the bundle", ROLLOUT_TIMEOUT, async || all_mount_the_bundle(&service).await).await?;
    until_trusted(&service, 1).await?;
    let before = service.pods().await?;

    create_ca(scope, NEW).await?;
    publish(scope, &[OLD, NEW]).await?;
    let both = until_trusted(&service, 2).await?;
    // This Secret is newer than the bundle, so the client's pod has both once the call succeeds.
    issue(scope, "late", "write", NEW).await?;
    prompting(scope, "a call with the new CA", LOADED_WITHIN, async || put(&service, &client, Some("late"), "a").await)
        .await?;

    replace_certificates(&service, &client).await?;
    put(&service, &client, Some("stale"), "b").await?;

    publish(scope, &[NEW]).await?;
    let last = until_trusted(&service, 1).await?;
    ensure!(last == both[1..], "the service trusts {last:?} of {both:?}");
    // The status shows a removal as soon as the operator knows it, which may be before the replicas do.
    let is_refused = async || refused(put(&service, &client, Some("stale"), "c").await, "TLS handshake failed");
    prompting(scope, "the refusal of the old CA", LOADED_WITHIN, is_refused).await?;
    plugin_reads(scope, "b").await?;

    client.until_more(WRITES, WITHIN).await?;
    let report = client.stop().await?;
    println!("        {} writes, longest gap {} ms", report.acknowledged, report.longest_gap_ms);
    let after = service.pods().await?;
    ensure!(after.iter().zip(&before).all(|(now, then)| !now.restarted_since(then)), "a pod restarted: {after:?}");
    let (degraded, reason, message) = service.condition("Degraded").await?;
    ensure!(degraded == "False", "Degraded is {degraded} ({reason}): {message}");
    Ok(())
}

/// Installs cert-manager's CRDs, and runs its controllers for this namespace until the result is dropped.
async fn start_controller(scope: &Scope) -> Result<Child> {
    let crds = variable("LOCKSTEP_CERT_MANAGER_CRDS")?;
    scope.cluster.kubectl(&["apply", "--server-side", "--filename", &crds]).await?;
    scope.cluster.kubectl(&["wait", "--for=condition=Established", "--filename", &crds]).await?;
    let logs = scope.cluster.repository.join("target/e2e-logs");
    std::fs::create_dir_all(&logs)?;
    let log = std::fs::File::create(logs.join("cert-manager.log"))?;
    let mut command = Command::new(variable("LOCKSTEP_CERT_MANAGER")?);
    Ok(command.arg(&scope.namespace).stderr(log).kill_on_drop(true).spawn()?)
}

fn object(kind: &str, name: &str, spec: Value) -> String {
    json!({"apiVersion": "cert-manager.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}).to_string()
}

/// Applies a Certificate whose Secret has the same name, and waits until that is written.
async fn certificate(scope: &Scope, name: &str, issuer: &str, mut spec: Value) -> Result {
    (spec["secretName"], spec["issuerRef"]) = (json!(name), json!({"name": issuer}));
    scope.apply(&object("Certificate", name, spec)).await?;
    wait::until(&format!("certificate {name} from {issuer}"), WITHIN, async || {
        let found = scope.get(&["certificates.cert-manager.io", name]).await?;
        let ready = condition(&found, "Ready").cloned().unwrap_or_default();
        let is_current = ready["observedGeneration"] == found["metadata"]["generation"];
        ensure!(is_current && ready["status"] == "True", "its status is {}", found["status"]);
        Ok(())
    })
    .await
}

/// Creates a CA and its Issuer. All have the same subject, as a CA has before and after a change of its key.
async fn create_ca(scope: &Scope, name: &str) -> Result {
    let spec = json!({"isCA": true, "commonName": "Shop CA", "duration": "8760h"});
    certificate(scope, name, "self", spec).await?;
    scope.apply(&object("Issuer", name, json!({"ca": {"secretName": name}}))).await
}

async fn issue(scope: &Scope, name: &str, role: &str, issuer: &str) -> Result {
    let mut usages = vec!["digital signature", "client auth"];
    usages.extend((role == "replica").then_some("server auth"));
    let uri = format!("lockstep://{}/kv/{role}", scope.namespace);
    let duration = if issuer == NEW { "48h" } else { "24h" };
    certificate(scope, name, issuer, json!({"uris": [uri], "usages": usages, "duration": duration})).await
}

/// Writes the certificates of these CAs into the bundle.
async fn publish(scope: &Scope, authorities: &[&str]) -> Result {
    let (mut pem, template) = (String::new(), r#"--output=go-template={{index .data "tls.crt" | base64decode}}"#);
    for name in authorities {
        pem += &scope.kubectl(&["get", "secret", name, template]).await?;
    }
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "roots"},
                     "data": {"roots.pem": pem}});
    scope.apply(&map.to_string()).await
}

/// Starts a load with the certificate `app`. The directory `only-new` has that of `late`, and trusts only its CA.
async fn start_client(service: &Service) -> Result<ClientPod> {
    let with_bundle = |name: &str| {
        let own = ["tls.crt", "tls.key"].map(|file| json!({"key": file, "path": file}));
        let secret = json!({"secret": {"name": name, "items": own, "optional": true}});
        let bundle = json!({"configMap": {"name": "roots", "items": [{"key": "roots.pem", "path": "ca.crt"}]}});
        json!({"name": name, "projected": {"sources": [secret, bundle]}})
    };
    let mut volumes = Vec::from(["app", "stale", "late"].map(with_bundle));
    volumes.push(json!({"name": "only-new", "secret": {"secretName": "late", "optional": true}}));
    let load = ["--concurrency", "4", "--rate", "400", "--tls", &format!("{SECRETS}/app")];
    let node = &service.scope.cluster.nodes().await?[0];
    ClientPod::start_with_volumes(service, "client", node, &load, volumes).await
}

async fn all_mount_the_bundle(service: &Service) -> Result {
    for pod in items(&service.scope.get(&["pods", "--selector", &service.selector()]).await?) {
        ensure!(pod["spec"]["volumes"].to_string().contains("roots.pem"), "{} lacks it", text(pod, "/metadata/name"));
    }
    service.is_ready().await
}

/// Moves the holders to the new CA one at a time, as separate renewals would, and waits until nobody needs the old one.
async fn replace_certificates(service: &Service, client: &ClientPod) -> Result {
    let scope = &service.scope;
    issue(scope, "replica", "replica", NEW).await?;
    for pod in service.pods().await? {
        let (endpoint, tls) = (format!("--endpoints={}:{CLIENT_PORT}", pod.ip), format!("--tls={SECRETS}/only-new"));
        let what = format!("the new certificate in {}", pod.name);
        prompting(scope, &what, LOADED_WITHIN, async || client.lockstep(&["kv", "get", "a", &endpoint, &tls]).await)
            .await?;
    }
    plugin_reads(scope, "a").await?;
    issue(scope, "app", "write", NEW).await?;
    issue(scope, "admin", "admin", NEW).await?;
    let renewed = text(&scope.get(&["certificates.cert-manager.io", "replica"]).await?, "/status/notAfter");
    prompting(scope, "the operator's new certificate", LOADED_WITHIN, async || {
        let expiry = text(&service.resource().await?, "/status/tls/notAfter");
        ensure!(expiry == renewed, "the first certificate expires at {expiry}, and not at {renewed}");
        Ok(())
    })
    .await
}

/// Waits until the operator and all replicas trust `count` CAs, and returns their fingerprints.
async fn until_trusted(service: &Service, count: usize) -> Result<Vec<Value>> {
    prompting(&service.scope, &format!("{count} trusted CAs"), LOADED_WITHIN, async || {
        let status = service.resource().await?["status"]["tls"].take();
        let trusted = status["trusted"].as_array().cloned().unwrap_or_default();
        ensure!(trusted.len() == count, "status.tls is {status}");
        Ok(trusted)
    })
    .await
}

async fn plugin_reads(scope: &Scope, key: &str) -> Result {
    scope.cluster.kubectl(&["lockstep", "--namespace", &scope.namespace, "kv", "get", key]).await.map(drop)
}
