//! A pod with the replicas' labels does not let evictions take the quorum, and the conditions name it.

use std::time::Duration;

use super::blocked::reported;
use crate::client_pod::ClientPod;
use crate::cluster::number;
use crate::scope::Scope;
use crate::service::Service;
use crate::{Result, ensure, wait};

const WITHIN: Duration = Duration::from_secs(60);
const LABELS: [&str; 3] =
    ["app.kubernetes.io/name=lockstep", "app.kubernetes.io/instance=kv", "app.kubernetes.io/component=replica"];

pub async fn run(scope: &Scope) -> Result {
    let service = Service::start(scope, "kv", 3).await?;
    let client = ClientPod::start(&service, "lookalike", &scope.cluster.nodes().await?[0]).await?;
    scope.kubectl(&[&["label", "pod", "lookalike"], &LABELS[..]].concat()).await?;
    reported(&service, "ForeignPods", "pod lookalike").await?;
    one_eviction_is_allowed(scope, 3).await?;

    // A full copy of a replica's pod also has this label, so the budget selects it.
    scope.kubectl(&["label", "pod", "lookalike", "statefulset.kubernetes.io/pod-name=kv-0"]).await?;
    one_eviction_is_allowed(scope, 4).await?;
    client.stop().await.map(drop)
}

async fn one_eviction_is_allowed(scope: &Scope, healthy: u64) -> Result {
    wait::until(&format!("one eviction of {healthy} healthy pods"), WITHIN, async || {
        let budget = scope.get(&["poddisruptionbudget", "kv"]).await?;
        let found = (number(&budget, "/status/currentHealthy"), number(&budget, "/status/disruptionsAllowed"));
        ensure!(found == (healthy, 1), "{}", budget["status"]);
        Ok(())
    })
    .await
}
