//! A PersistentVolumeClaim that is being deleted survives as long as its pod runs. The operator must not replace that
//! pod.

use std::time::Duration;

use super::rollout::{ROLLOUT_TIMEOUT, TEMPLATE};
use crate::cluster::text;
use crate::scope::Scope;
use crate::service::{Pod, Service};
use crate::{Result, ensure, wait};

const WITHIN: Duration = Duration::from_secs(40);

pub async fn run(scope: &Scope) -> Result {
    let service = Service::start(scope, "kv", 3).await?;
    let before = service.pods().await?;
    scope.kubectl(&["delete", "persistentvolumeclaim", "data-kv-2", "--wait=false"]).await?;
    refused(&service, "VolumeBeingDeleted", "leave pod kv-2 running").await?;

    let revision =
        async || -> Result<String> { Ok(text(&scope.get(&["statefulset", "kv"]).await?, "/status/updateRevision")) };
    let old = revision().await?;
    service.change(TEMPLATE).await?;
    wait::until("the changed template", WITHIN, async || {
        ensure!(revision().await? != old, "it is not there yet");
        Ok(())
    })
    .await?;
    refused(&service, "VolumeBeingDeleted", "no pod is replaced").await?;

    let same = |pod: &&Pod| before.iter().any(|old| old.uid == pod.uid);
    let now = service.pods().await?;
    let kept = now.iter().filter(same).count();
    ensure!(kept == 3, "only {kept} of the original pods are left");

    // Deleting the pod is the user's decision, and it releases the claim. The new pod has an empty volume and joins as
    // a new replica. The blocked rollout then continues.
    let lost = service.status("kv-2").await?.replica;
    scope.kubectl(&["delete", "pod", "kv-2", "--wait=false"]).await?;
    wait::until("a replacement for the lost replica", WITHIN, async || {
        let now = service.status("kv-2").await?;
        ensure!(now.replica != lost && now.is_ready(), "not yet: {:?}", now.not_ready);
        Ok(())
    })
    .await?;
    service.until_ready(ROLLOUT_TIMEOUT).await?;
    let left = service.pods().await?.iter().filter(same).count();
    ensure!(left == 0, "{left} pods still use the old template");
    Ok(())
}

async fn refused(service: &Service, reason: &str, part: &str) -> Result {
    wait::until(&format!("refusal {reason}"), WITHIN, async || {
        let (status, found, message) = service.condition("Degraded").await?;
        ensure!(status == "True" && found == reason, "Degraded is {status} ({found}): {message}");
        ensure!(message.contains(part), "no {part:?} in {message:?}");
        Ok(())
    })
    .await
}
