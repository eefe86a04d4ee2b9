//! A Byzantine service serves a client that verifies every reply, while one replica signs conflicting votes and forges
//! receipts. The operator and the plugin name that replica, and a new volume replaces it.

use std::time::Instant;

use serde_json::Value;
use tempfile::TempDir;

use super::byzantine::{CHANGES_WITHIN, WITHIN, finish, served, start, until_recreated};
use super::faults::replaced;
use super::kubectl::Plugin;
use crate::cluster::text;
use crate::scope::Scope;
use crate::service::{Pod, Service};
use crate::{Result, ensure, fail, wait};

/// The image from `tests/e2e/liar`.
const LIAR_IMAGE: &str = "localhost/lockstep-liar:dev";

pub async fn run(scope: &Scope) -> Result {
    let (service, client) = start(scope).await?;
    let plugin = Plugin { scope };

    let began = Instant::now();
    let liar = corrupt_follower(&service).await?;
    let before = wait::until("the liar's status", WITHIN, async || service.status(&liar.name).await).await?;
    until_reported(&service, &plugin, &liar).await?;
    served(&client, &format!("caught {}", liar.name), began).await?;
    check_proofs(&plugin, &before.replica.to_string()).await?;

    let began = Instant::now();
    delete_leader(&service, &plugin, &liar).await?;
    served(&client, "the leader is back", began).await?;

    // The new pod has the image of the StatefulSet.
    let (claim, pod, began) = (format!("pvc/data-{}", liar.name), format!("pod/{}", liar.name), Instant::now());
    until_why_advises(&plugin, &liar).await?;
    scope.kubectl(&["delete", &claim, &pod, "--wait=false"]).await?;
    until_recreated(&service, &liar.name, &liar.uid).await?;
    wait::until("the liar removed", WITHIN, async || {
        replaced(&service, &before, &service.status(&liar.name).await?).await?;
        let (status, reason, message) = service.condition("ReplicaFaulty").await?;
        ensure!(status == "False", "ReplicaFaulty is {status:?} ({reason}): {message}");
        Ok(())
    })
    .await?;
    served(&client, "replaced the liar", began).await?;

    let value = plugin.succeed(&["kv", "get", "owner"]).await?;
    ensure!(value.trim() == "alice", "get after the replacement gives {value:?}");
    finish(&service, client).await
}

/// Restarts a follower with the lying image. It keeps its pod, its volume and its key.
async fn corrupt_follower(service: &Service) -> Result<Pod> {
    let (leader, _) = wait::until("a leader", WITHIN, async || service.leader().await).await?;
    let Some(liar) = service.pods().await?.into_iter().rfind(|pod| pod.uid != leader.uid) else {
        fail!("no follower of {}", leader.name)
    };
    let (pod, image) = (format!("pod/{}", liar.name), format!("replica={LIAR_IMAGE}"));
    service.scope.kubectl(&["set", "image", &pod, &image]).await?;
    wait::until(&format!("{} lying", liar.name), CHANGES_WITHIN, async || {
        let log = service.scope.kubectl(&["logs", &liar.name]).await?;
        ensure!(log.contains("misbehaves on purpose"), "its log ends with {:?}", log.lines().last());
        Ok(())
    })
    .await?;
    Ok(liar)
}

/// Waits until the condition, an event and `why` report the evidence.
async fn until_reported(service: &Service, plugin: &Plugin<'_>, liar: &Pod) -> Result {
    wait::until("the evidence in the resource", CHANGES_WITHIN, async || {
        let (status, reason, message) = service.condition("ReplicaFaulty").await?;
        ensure!(status == "True" && reason == "ConflictingVotes", "ReplicaFaulty is {status:?} ({reason}): {message}");
        let accused = message.matches("signed conflicting votes").count();
        ensure!(accused == 1 && message.contains(&format!(" in {} ", liar.name)), "ReplicaFaulty says {message:?}");
        ensure!(!service.events(&reason).await?.is_empty(), "no event {reason}");
        Ok(())
    })
    .await?;
    until_why_advises(plugin, liar).await
}

/// Waits until `why` prints the command that replaces the liar. It does so only while the other voters are ready.
async fn until_why_advises(plugin: &Plugin<'_>, liar: &Pod) -> Result {
    let command = format!("delete pvc/data-{0} pod/{0} ", liar.name);
    wait::until("why advises the replacement", CHANGES_WITHIN, async || {
        let output = plugin.run(&["why", "-o", "json"]).await?;
        let diagnosis: Value = serde_json::from_str(&output.out).unwrap_or_default();
        let advises = |it: &Value| it["reason"] == "Equivocated" && text(it, "/command").contains(&command);
        let is_advised = diagnosis["findings"].as_array().is_some_and(|findings| findings.iter().any(advises));
        ensure!(is_advised, "why says {} {}", output.out, output.err);
        Ok(())
    })
    .await
}

/// Writes with a new key, and verifies the write's receipt and the evidence offline.
async fn check_proofs(plugin: &Plugin<'_>, liar: &str) -> Result {
    let folder = TempDir::new()?;
    let [app, receipt, evidence] =
        ["app", "receipt.json", "evidence.json"].map(|name| folder.path().join(name).display().to_string());
    let key = plugin.succeed(&["key", "create", &app]).await?;
    plugin.succeed(&["key", "add", &app]).await?;
    let keys = plugin.succeed(&["key", "list"]).await?;
    ensure!(keys == key, "key list prints {keys:?} after {key:?} was added");

    let version =
        plugin.succeed(&["kv", "put", "owner", "alice", "--credentials", &app, "--receipt", &receipt]).await?;
    ensure!(version.trim() == "1", "the first put of a key gives version {version:?}");
    let proven = plugin.succeed(&["receipt", "verify", &receipt, "--genesis", &app]).await?;
    let expected = "request    put \"owner\" \"alice\"\nreply      written as version 1\n";
    ensure!(proven.contains(expected), "receipt verify prints {proven}");

    plugin.succeed(&["evidence", "export", &evidence]).await?;
    let verified = plugin.succeed(&["evidence", "verify", &evidence, "--genesis", &app, "-o", "json"]).await?;
    let offences = serde_json::from_str::<Value>(&verified)?["evidence"].take();
    ensure!(offences[0]["replica"] == liar && offences[1].is_null(), "the evidence accuses {offences}, not {liar}");
    Ok(())
}

/// Deletes the pod of a correct leader, and waits for its return. Two of four replicas are faulty in the meantime, so
/// the service may pause, but it must not lose a write.
async fn delete_leader(service: &Service, plugin: &Plugin<'_>, liar: &Pod) -> Result {
    let leader = wait::until("a correct leader", CHANGES_WITHIN, async || {
        let (leader, _) = service.leader().await?;
        if leader.name == liar.name {
            fail!("the liar leads, and transfer says {:?}", plugin.run(&["transfer"]).await?)
        }
        Ok(leader)
    })
    .await?;
    service.scope.kubectl(&["delete", "pod", &leader.name, "--wait=false"]).await?;
    wait::until(&format!("{} back", leader.name), CHANGES_WITHIN, async || {
        let pods = service.pods().await?;
        let is_back = pods.iter().any(|pod| pod.name == leader.name && pod.uid != leader.uid && pod.ready);
        ensure!(is_back, "the pods are {pods:?}");
        Ok(())
    })
    .await
}
