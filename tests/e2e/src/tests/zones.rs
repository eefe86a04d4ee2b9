//! A crowded zone is reported, and the leader moves to the preferred zone without a restart.

use std::time::Duration;

use crate::scope::Scope;
use crate::service::Service;
use crate::{Result, ensure, wait};

const ZONE: &str = "topology.kubernetes.io/zone";
/// The operator caches a node for a minute, and moves the leader of a service that has been steady for half of one.
const WITHIN: Duration = Duration::from_secs(150);

pub async fn run(scope: &Scope) -> Result {
    let outcome = with_zones(scope).await;
    // The other tests expect nodes without zones, even after a failure.
    outcome.and(scope.cluster.kubectl(&["label", "nodes", "--all", &format!("{ZONE}-")]).await.map(drop))
}

async fn with_zones(scope: &Scope) -> Result {
    let service = Service::start(scope, "kv", 3).await?;
    until_reason(&service, "Spread", "VotersSpread").await?;
    let (before, (leader, _)) = (service.pods().await?, service.leader().await?);
    for pod in &before {
        let zone = if pod.name == leader.name { "far" } else { "near" };
        scope.cluster.kubectl(&["label", "node", &pod.node, &format!("{ZONE}={zone}")]).await?;
    }
    service.change("  consensus: {preferredLeaderZone: near}").await?;
    until_reason(&service, "Spread", "VotersShareZone").await?;
    until_reason(&service, "LeaderInPreferredZone", "LeaderInZone").await?;

    ensure!(service.leader().await?.0.name != leader.name, "{} still leads", leader.name);
    for (pod, before) in service.pods().await?.iter().zip(&before) {
        ensure!(!pod.restarted_since(before), "{} was restarted", pod.name);
    }
    until_reason(&service, "Degraded", "AsExpected").await?;
    service.until_ready(WITHIN).await
}

async fn until_reason(service: &Service, type_: &str, reason: &str) -> Result {
    wait::polling_every(Duration::from_secs(1), &format!("the reason {reason}"), WITHIN, async || {
        let found = service.condition(type_).await?;
        ensure!(found.1 == reason, "{type_} is {found:?}");
        Ok(())
    })
    .await
}
