//! Under load, a plaintext service moves to required TLS and rotates its CA, and no call fails.

use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};

use super::rollout::ROLLOUT_TIMEOUT;
use crate::client_pod::{ClientPod, SECRETS};
use crate::cluster::{number, text};
use crate::scope::Scope;
use crate::service::{READY_WITHIN, Service};
use crate::{Result, ensure, fail, wait};

const WITHIN: Duration = Duration::from_secs(40);
/// Covers the overlap and two updates of the pods' files.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(240);
/// The interval at which the test prompts the kubelet to update the pods' files.
const PROMPT_INTERVAL: Duration = Duration::from_secs(3);
const WRITES: u64 = 100;
const CLIENTS: &str = "[{secretName: app, role: write}, {secretName: orders, role: write, prefixes: [orders/]}]";

pub async fn run(scope: &Scope) -> Result {
    let service = without_certificates(scope).await?;
    let node = &scope.cluster.nodes().await?[0];
    let plain = ClientPod::start(&service, "plain", node).await?;

    change(&service, "clients: Optional").await?;
    until_levels(&service, "Optional", "Required", 2 * ROLLOUT_TIMEOUT).await?;
    copy_secret(scope, "orders", "copied").await?;
    let load = ["--concurrency", "4", "--rate", "400", "--tls", &format!("{SECRETS}/app")];
    let secure = ClientPod::start_mounting(&service, "secure", node, &load, &["app", "orders", "copied"]).await?;
    plain.until_more(WRITES, WITHIN).await?;
    plain.stop().await?;

    change(&service, "clients: Required").await?;
    until_levels(&service, "Required", "Required", ROLLOUT_TIMEOUT).await?;
    refused(put(&service, &secure, None, "orders/1").await, "TLS")?;
    put(&service, &secure, Some("copied"), "orders/1").await?;

    rotate(&service).await?;
    refused(put(&service, &secure, Some("copied"), "orders/2").await, "TLS handshake failed")?;
    put(&service, &secure, Some("orders"), "orders/2").await?;
    refused(put(&service, &secure, Some("orders"), "carts/1").await, "prefix")?;
    scope.cluster.kubectl(&["lockstep", "--namespace", &scope.namespace, "kv", "get", "orders/2"]).await?;

    secure.until_more(WRITES, WITHIN).await?;
    let report = secure.stop().await?;
    println!("        {} writes over TLS, longest gap {} ms", report.acknowledged, report.longest_gap_ms);
    let (degraded, reason, message) = service.condition("Degraded").await?;
    ensure!(degraded == "False", "Degraded is {degraded} ({reason}): {message}");
    Ok(())
}

/// Starts a service as release 0.1.0 has left it. The operator keeps a StatefulSet that has no certificates as it is.
async fn without_certificates(scope: &Scope) -> Result<Service> {
    let stopped = Service::apply(scope, "kv", 0, "").await?;
    let volumes = async |count: usize| -> Result {
        let volumes = scope.get(&["statefulset", "kv"]).await?["spec"]["template"]["spec"]["volumes"].clone();
        ensure!(volumes.as_array().is_some_and(|all| all.len() == count), "its volumes are {volumes}");
        Ok(())
    };
    wait::until("a StatefulSet with certificates", WITHIN, async || volumes(2).await).await?;
    let container = json!({"name": "replica", "env": [{"name": "LOCKSTEP_TLS_DIR", "$patch": "delete"}]});
    let patch = json!({"spec": {"template": {"spec": {"containers": [container]}}}}).to_string();
    scope.kubectl(&["patch", "statefulset", "kv", "--patch", &patch]).await?;
    wait::until("a StatefulSet without certificates", WITHIN, async || volumes(1).await).await?;

    let service = Service { replicas: 3, ..stopped };
    service.change("").await?;
    until_levels(&service, "Plaintext", "Plaintext", READY_WITHIN).await?;
    Ok(service)
}

async fn change(service: &Service, fields: &str) -> Result {
    service.change(&format!("  tls: {{{fields}, caOverlap: 30s, clientCertificates: {CLIENTS}}}\n")).await
}

async fn until_levels(service: &Service, clients: &str, peers: &str, within: Duration) -> Result {
    wait::until(&format!("clients {clients} and peers {peers}"), within, async || {
        let status = service.resource().await?["status"]["tls"].clone();
        ensure!(status["clients"] == clients && status["peers"] == peers, "status.tls is {status}");
        service.is_ready().await
    })
    .await
}

/// Copies a Secret, as a client does that takes its files away. The operator does not renew the copy.
async fn copy_secret(scope: &Scope, from: &str, to: &str) -> Result {
    let data: Value = scope.get(&["secret", from]).await?["data"].clone();
    scope
        .apply(&json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": to}, "data": data}).to_string())
        .await
}

async fn rotate(service: &Service) -> Result {
    let (scope, before) = (&service.scope, service.pods().await?);
    change(service, "clients: Required, caGeneration: 2").await?;
    let start = Instant::now();
    prompting(scope, "the end of the rotation", ROTATION_TIMEOUT, async || {
        let resource = service.resource().await?;
        let waiting = text(&resource, "/status/tls/rotation");
        ensure!(number(&resource, "/status/tls/caGeneration") == 2, "the operator is {waiting:?}");
        Ok(())
    })
    .await?;
    println!("        rotated the CA in {:.1} s", start.elapsed().as_secs_f64());
    let after = service.pods().await?;
    ensure!(after.iter().zip(&before).all(|(now, then)| !now.restarted_since(then)), "a pod restarted: {after:?}");
    Ok(())
}

/// Waits for `check`. The kubelet updates a pod's files about once a minute, and whenever the pod changes.
pub(super) async fn prompting<T>(
    scope: &Scope,
    what: &str,
    within: Duration,
    mut check: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let mut prompted = Instant::now();
    wait::until(what, within, async || {
        if prompted.elapsed() >= PROMPT_INTERVAL {
            prompted = Instant::now();
            let annotation = format!("example.com/prompted={:?}", SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
            scope.kubectl(&["annotate", "pods", "--all", "--overwrite", &annotation]).await?;
        }
        check().await
    })
    .await
}

/// Writes a key from the client's pod, with the certificate in `secret` or in plaintext.
pub(super) async fn put(service: &Service, client: &ClientPod, secret: Option<&str>, key: &str) -> Result<String> {
    let (endpoint, tls) = (service.endpoint(), secret.map(|secret| format!("--tls={SECRETS}/{secret}")));
    let arguments = ["kv", "put", key, "value", "--endpoints", &endpoint].into_iter().chain(tls.as_deref());
    client.lockstep(&arguments.collect::<Vec<_>>()).await
}

pub(super) fn refused(result: Result<String>, cause: &str) -> Result {
    match result {
        Err(error) if error.to_string().contains(cause) => Ok(()),
        other => fail!("expected an error with {cause:?}, got {other:?}"),
    }
}
