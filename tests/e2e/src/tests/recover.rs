//! Two of three volumes are destroyed, and `kubectl lockstep recover` starts a new service from the third.

use std::time::Duration;

use serde_json::Value;

use super::kubectl::Plugin;
use crate::client_pod::ClientPod;
use crate::cluster::{items, text};
use crate::scope::Scope;
use crate::service::{READY_WITHIN, Service};
use crate::{Result, ensure, wait};

const WITHIN: Duration = Duration::from_secs(60);

pub async fn run(scope: &Scope) -> Result {
    let (old, plugin) = (Service::start(scope, "kv", 3).await?, Plugin { scope });
    let client = ClientPod::start(&old, "load", &scope.cluster.nodes().await?[0]).await?;
    client.until_more(500, WITHIN).await?;
    let refused = plugin.run(&["recover", "-s", "kv", "--yes"]).await?;
    ensure!(!refused.ok && refused.err.contains("has a quorum"), "with a quorum, recover says {}", refused.err);
    client.stop().await?;
    // The survivor must have every write for the contents to be equal.
    old.until_equal(WITHIN).await?;
    let expected = contents(&old).await?;

    let survivor = old.pods().await?.remove(0);
    scope.kubectl(&["delete", "--wait=false", "pvc/data-kv-1", "pvc/data-kv-2", "pod/kv-1", "pod/kv-2"]).await?;
    wait::until("the loss of the quorum", WITHIN, async || {
        let ready: Vec<_> = old.pods().await?.into_iter().filter(|pod| pod.ready).map(|pod| pod.name).collect();
        let (status, reason, message) = old.condition("Degraded").await?;
        ensure!(ready.is_empty() && reason == "ReplicaLost", "{ready:?} are ready; Degraded is {status}: {message}");
        Ok(())
    })
    .await?;

    let unconfirmed = plugin.run(&["recover", "-s", "kv"]).await?;
    ensure!(!unconfirmed.ok && unconfirmed.err.contains("--yes"), "without a terminal: {}", unconfirmed.err);
    for part in ["The most advanced volume is data-kv-0", "data-kv-1: unusable", "data-kv-2: unusable", "may be lost"] {
        ensure!(unconfirmed.out.contains(part), "the explanation lacks {part:?}: {}", unconfirmed.out);
    }
    ensure!(items(&scope.get(&["replicatedservices"]).await?).len() == 1, "a service was created without consent");

    let output = plugin.succeed(&["recover", "-s", "kv", "--name", "kv2", "--yes"]).await?;
    ensure!(output.contains("kubectl scale replicatedservice kv "), "recover does not retire the old one: {output}");
    let new = Service { name: "kv2".to_owned(), ..old.clone() };
    new.until_ready(READY_WITHIN).await?;
    is_restored(&new, &text(&old.resource().await?, "/status/serviceId"), &expected).await?;
    ensure!(!old.pods().await?[0].restarted_since(&survivor), "the surviving replica was disturbed");

    // No pod of the recovery may keep the claim from being deleted.
    old.delete().await?;
    scope.kubectl(&["delete", "pvc", "--selector", &old.selector(), "--timeout=60s"]).await?;
    new.is_ready().await
}

/// Returns all keys of a service, with their values and versions.
pub async fn contents(service: &Service) -> Result<Value> {
    let plugin = Plugin { scope: &service.scope };
    let mut scan: Value =
        serde_json::from_str(&plugin.succeed(&["kv", "scan", "-s", &service.name, "-o", "json"]).await?)?;
    let is_whole = scan["next"].is_null() && scan["entries"].as_array().is_some_and(|entries| !entries.is_empty());
    ensure!(is_whole, "the scan of {} is empty or partial: {scan}", service.name);
    Ok(scan["entries"].take())
}

/// Fails unless `service` is a new service with the `expected` contents of the service `source`, and accepts writes.
pub async fn is_restored(service: &Service, source: &str, expected: &Value) -> Result {
    let found = contents(service).await?;
    ensure!(found == *expected, "the restored contents are {found}, not {expected}");
    wait::until("the source in the status", WITHIN, async || {
        let status = service.resource().await?["status"].take();
        let is_recorded = status["restore"]["phase"] == "Completed" && status["restore"]["sourceServiceId"] == source;
        ensure!(is_recorded && status["serviceId"] != source, "the status is {status}");
        Ok(())
    })
    .await?;
    let version = Plugin { scope: &service.scope }.succeed(&["kv", "put", "-s", &service.name, "new", "1"]).await?;
    ensure!(version.trim() == "1", "the first put of a key gives version {version:?}");
    Ok(())
}
