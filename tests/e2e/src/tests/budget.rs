//! Evictions cannot take the quorum, neither through voters that are not ready nor through a pod with the replicas'
//! labels, which the conditions name.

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
    unready_voters(scope).await?;
    service.until_ready(WITHIN).await?;

    let client = ClientPod::start(&service, "lookalike", &scope.cluster.nodes().await?[0]).await?;
    scope.kubectl(&[&["label", "pod", "lookalike"], &LABELS[..]].concat()).await?;
    reported(&service, "ForeignPods", "pod lookalike").await?;
    one_eviction_is_allowed(scope, 3).await?;

    // A full copy of a replica's pod also has this label, so the budget selects it.
    scope.kubectl(&["label", "pod", "lookalike", "statefulset.kubernetes.io/pod-name=kv-0"]).await?;
    one_eviction_is_allowed(scope, 4).await?;
    client.stop().await.map(drop)
}

/// Freezes one voter, which may then go, and a second one, after which none may.
async fn unready_voters(scope: &Scope) -> Result {
    let signal = async |pod: &str, signal: &str| {
        scope.cluster.control(&["signal", &format!("{}/{pod}", scope.namespace), signal]).await
    };
    for (pod, may_go) in [("kv-2", true), ("kv-1", false)] {
        signal(pod, "STOP").await?;
        wait::until(&format!("{pod} missing from the budget"), WITHIN, async || {
            let healthy = number(&scope.get(&["poddisruptionbudget", "kv"]).await?, "/status/currentHealthy");
            ensure!(if may_go { healthy == 2 } else { healthy < 2 }, "{healthy} pods are healthy");
            Ok(())
        })
        .await?;
        let path = format!("/api/v1/namespaces/{}/pods/kv-2/eviction?dryRun=All", scope.namespace);
        let eviction = r#"{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "kv-2"}}"#;
        let output = scope.cluster.try_kubectl(&["create", "--raw", &path, "--filename", "-"], Some(eviction)).await?;
        ensure!(output.ok == may_go && (may_go || output.err.contains("disruption budget")), "{output:?}");
    }
    signal("kv-1", "CONT").await?;
    signal("kv-2", "CONT").await.map(drop)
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
