//! Whatever blocks a pod or a claim appears in the conditions and in `why`, and a correction takes effect promptly.

use std::time::Duration;

use super::rollout::{ROLLOUT_TIMEOUT, TEMPLATE, all_replaced};
use crate::scope::Scope;
use crate::service::{Service, manifest};
use crate::{Result, ensure, wait};

/// Covers the operator's grace period for a missing pod and its polling interval.
const WITHIN: Duration = Duration::from_secs(90);

pub async fn run(scope: &Scope) -> Result {
    scope.apply(&manifest("kv", 1, "").replace("100Mi", "100Mi, storageClassName: standrad")).await?;
    let service = Service { scope: scope.clone(), name: "kv".to_owned(), replicas: 1, is_byzantine: false };
    reported(&service, "PodsStuck", "standrad").await?;

    // The class is corrected in place. The default resources set no limits, so this quota rejects the new pod.
    quota(scope, "limits.cpu=8").await?;
    service.change("").await?;
    reported(&service, "PodsRejected", "must specify limits.cpu").await?;
    scope.kubectl(&["delete", "resourcequota", "team"]).await?;
    service.until_ready(WITHIN).await?;

    let before = service.pods().await?;
    quota(scope, "limits.cpu=8").await?;
    service.change(TEMPLATE).await?;
    reported(&service, "PodsRejected", "pod kv-0 is kept").await?;
    let now = service.pods().await?;
    ensure!(now.iter().any(|pod| pod.uid == before[0].uid && pod.ready), "the healthy pod was evicted: {now:?}");

    // A quota without room for a second pod must not block the replacement of the first.
    scope.kubectl(&["patch", "resourcequota", "team", "--type=json", "--patch", ONE_POD]).await?;
    service.until_ready(ROLLOUT_TIMEOUT).await?;
    all_replaced(&service, &before).await
}

const ONE_POD: &str = r#"[{"op": "replace", "path": "/spec/hard", "value": {"pods": "1"}}]"#;

/// Creates a quota, and waits until it is enforced.
async fn quota(scope: &Scope, hard: &str) -> Result {
    scope.kubectl(&["create", "quota", "team", "--hard", hard]).await?;
    wait::until("the quota's status", WITHIN, async || {
        ensure!(scope.get(&["resourcequota", "team"]).await?["status"]["used"].is_object(), "it has none");
        Ok(())
    })
    .await
}

/// Waits until both the Degraded condition and `why` contain `cause`.
pub async fn reported(service: &Service, reason: &str, cause: &str) -> Result {
    wait::until(&format!("{reason} with {cause:?}"), WITHIN, async || {
        let (status, found, message) = service.condition("Degraded").await?;
        ensure!(status == "True" && found == reason && message.contains(cause), "{status} ({found}): {message}");
        let why = ["lockstep", "--namespace", &service.scope.namespace, "why"];
        let why = service.scope.cluster.try_kubectl(&why, None).await?;
        ensure!(!why.ok && why.out.contains(cause), "why says {} {}", why.out, why.err);
        ensure!(!why.out.contains("no action is needed"), "why says {}", why.out);
        Ok(())
    })
    .await
}
