//! An operator with permissions in a single namespace can bootstrap a service and roll it out.

use super::install;
use super::rollout::{ROLLOUT_TIMEOUT, TEMPLATE, all_replaced};
use crate::cluster::{OPERATOR_NAMESPACE, items, text};
use crate::scope::Scope;
use crate::service::Service;
use crate::{Result, ensure};

pub async fn run(scope: &Scope) -> Result {
    let outcome = alone(scope).await;
    // Reinstall the cluster-wide operator even after a failure, so that the namespace can be cleaned up.
    outcome.and(install(&scope.cluster, None).await)
}

async fn alone(scope: &Scope) -> Result {
    let cluster = &scope.cluster;
    install(cluster, Some(&scope.namespace)).await?;
    let pods = cluster.get(&["pods", "--namespace", OPERATOR_NAMESPACE]).await?;
    let account = items(&pods).first().map(|pod| text(pod, "/spec/serviceAccountName")).unwrap_or_default();
    let user = format!("system:serviceaccount:{OPERATOR_NAMESPACE}:{account}");
    for (namespace, expected) in [(scope.namespace.as_str(), "yes"), ("default", "no")] {
        for (verb, resource, part) in
            [("list", "replicatedservices", ""), ("create", "pods", "eviction"), ("get", "secrets", "")]
        {
            let part = format!("--subresource={part}");
            let asked = ["auth", "can-i", verb, resource, &part, "--namespace", namespace, "--as", &user];
            let output = cluster.try_kubectl(&asked, None).await?.out;
            ensure!(output.starts_with(expected), "can-i {verb} {resource} in {namespace}: {output}");
        }
    }

    let service = Service::start_with(scope, "kv", 3, "  consensus: {preferredLeaderZone: a}").await?;
    let zone = service.condition("LeaderInPreferredZone").await?;
    ensure!(zone.1 == "ZonesUnreadable", "LeaderInPreferredZone is {zone:?}");
    let before = service.pods().await?;
    service.change(TEMPLATE).await?;
    service.until_ready(ROLLOUT_TIMEOUT).await?;
    all_replaced(&service, &before).await
}
