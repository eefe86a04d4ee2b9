//! A missing image stops the rollout at the first pod. The service stays available and recovers when the spec is fixed.

use std::time::Duration;

use crate::client_pod::ClientPod;
use crate::cluster::items;
use crate::scope::Scope;
use crate::service::{READY_WITHIN, Service};
use crate::{Result, ensure, wait};

const BAD: &str = "  image: localhost/lockstep:absent\n  imagePullPolicy: Never\n";
const WITHIN: Duration = Duration::from_secs(40);
const WRITES: u64 = 100;

pub async fn run(scope: &Scope) -> Result {
    let service = Service::start(scope, "kv", 3).await?;
    let node = &scope.cluster.nodes().await?[0];
    let client = ClientPod::start(&service, "load", node).await?;
    let before = service.pods().await?;

    service.change(BAD).await?;
    let stuck = wait::until("the bad image in the Degraded condition", WITHIN, async || {
        let (status, reason, message) = service.condition("Degraded").await?;
        ensure!(status == "True" && reason == "PodsStuck", "Degraded is {status} ({reason}): {message}");
        ensure!(message.contains("cannot pull image localhost/lockstep:absent"), "it says {message:?}");
        Ok(before.iter().find(|pod| message.contains(&pod.name)).map(|pod| pod.name.clone()).unwrap_or_default())
    })
    .await?;
    let (available, _, message) = service.condition("Available").await?;
    ensure!(available == "True", "not available: {message}");
    client.until_more(WRITES, WITHIN).await?;
    let others = async || -> Result {
        for pod in service.pods().await?.iter().filter(|pod| pod.name != stuck) {
            let same = before.iter().any(|old| old.uid == pod.uid);
            ensure!(same && pod.ready, "{} was replaced or is not ready", pod.name);
        }
        Ok(())
    };
    others().await?;

    service.change("").await?;
    service.until_ready(READY_WITHIN).await?;
    // The corrected template equals the original one, so the other pods need no replacement.
    others().await?;
    client.until_more(WRITES, WITHIN).await?;
    client.stop().await.map(drop)
}

/// The only replica keeps running while an image or a setting fails its trial, and gets a template that passes.
pub async fn single(scope: &Scope) -> Result {
    let service = Service::start(scope, "kv", 1).await?;
    let before = service.pods().await?.remove(0).uid;
    let is_kept = async || -> Result {
        let pods = service.pods().await?;
        ensure!(pods.iter().any(|pod| pod.uid == before && pod.ready), "the only replica was replaced");
        Ok(())
    };
    for (bad, finding) in [
        (BAD, "cannot pull image localhost/lockstep:absent"),
        ("  pod: {resources: {requests: {cpu: 500}}}\n", "cannot be scheduled"),
    ] {
        service.change(bad).await?;
        wait::until(finding, WITHIN, async || {
            let (_, _, message) = service.condition("Ready").await?;
            ensure!(message.contains(finding), "Ready says {message:?}");
            Ok(())
        })
        .await?;
        is_kept().await?;
    }
    service.change("").await?;
    service.until_ready(READY_WITHIN).await?;
    is_kept().await?;

    service.change("  logLevel: debug\n").await?;
    service.until_ready(READY_WITHIN).await?;
    ensure!(is_kept().await.is_err(), "the replica has its old template");
    ensure!(items(&scope.get(&["pods"]).await?).len() == 1, "a trial pod is left");
    Ok(())
}
