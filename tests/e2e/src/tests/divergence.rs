//! Divergence detection on a real cluster.
//!
//! A replica with a flipped bit is fenced at the exact block, reports the first differing key, and rebuilds its state
//! without losing its log or identity. A replica with a nondeterministic state machine stays fenced while the others
//! serve.

use std::time::Duration;

use lockstep_client::{Divergence, ReplicaStatus, StateDoubt};

use crate::client_pod::ClientPod;
use crate::forward::Forward;
use crate::scope::Scope;
use crate::service::{CLIENT_PORT, Pod, READY_WITHIN, Service, manifest};
use crate::unary::Unary;
use crate::{Result, ensure, fail, wait};

const WITHIN: Duration = Duration::from_secs(40);
/// The number of writes that must succeed after each fault.
const MORE: u64 = 200;

pub async fn run(scope: &Scope) -> Result {
    let service = Service { scope: scope.clone(), name: "kv".to_owned(), replicas: 3, is_byzantine: false };
    scope.apply(&manifest(&service.name, 3, "").replace("KeyValue", "KeyValueWithFaults")).await?;
    service.until_ready(READY_WITHIN).await?;
    let (leader, _) = wait::until("a leader", WITHIN, async || service.leader().await).await?;
    let Some(victim) = service.pods().await?.into_iter().find(|pod| pod.uid != leader.uid) else {
        fail!("no follower of {}", leader.name)
    };
    let before = service.status(&victim.name).await?;
    let nodes = scope.cluster.nodes().await?;
    let client = ClientPod::start(&service, "load", &nodes[0]).await?;

    // A single flipped bit disappears when the replica executes the block again.
    let key = put(&service, &leader, "once", &before).await?;
    let found = until(&service, &victim, StateDoubt::Over).await?;
    check_key(&found, &key)?;
    ensure!(found.exact, "the block is not exact: {}", found.text);
    reported(&service, "False", "StateRebuilt", &victim, &found).await?;
    service.until_ready(READY_WITHIN).await?;
    client.until_more(MORE, WITHIN).await?;

    // A nondeterministic state machine diverges again after every rebuild.
    let key = put(&service, &leader, "always", &before).await?;
    let found = until(&service, &victim, StateDoubt::FencedAgain).await?;
    reported(&service, "True", "StateDiverged", &victim, &found).await?;
    let found = wait::until("the key named", WITHIN, async || {
        let found = until(&service, &victim, StateDoubt::FencedAgain).await?;
        check_key(&found, &key)?;
        Ok(found)
    })
    .await?;
    client.until_more(MORE, WITHIN).await?;
    let pods = service.pods().await?;
    let ready: Vec<_> = pods.iter().filter(|pod| pod.ready).map(|pod| pod.name.as_str()).collect();
    ensure!(ready.len() == 2 && !ready.contains(&&*victim.name), "unexpected ready pods: {ready:?}");
    let after = service.status(&victim.name).await?;
    ensure!((after.replica, after.boot) == (before.replica, before.boot), "{} restarted", victim.name);
    ensure!(
        pods.iter().any(|pod| !pod.restarted_since(&victim) && pod.uid == victim.uid),
        "{} was replaced",
        victim.name
    );
    // A fenced replica still replicates the log.
    let head = service.status(&leader.name).await?.committed;
    wait::until("the fenced replica's log", WITHIN, async || {
        let status = service.status(&victim.name).await?;
        ensure!(
            status.head >= head && status.applied == found.block,
            "head {}, applied {}",
            status.head,
            status.applied
        );
        Ok(())
    })
    .await?;
    let report = client.stop().await?;
    println!("        {}: {}; {} writes acknowledged", victim.name, found.text, report.acknowledged);
    Ok(())
}

/// Writes the key that triggers a fault on the replica `victim`, and returns the key.
async fn put(service: &Service, through: &Pod, how: &str, victim: &ReplicaStatus) -> Result<String> {
    let Some(slot) = victim.slot else { fail!("{} has no slot", victim.replica) };
    let key = format!("fault/{how}/{slot}");
    let target = format!("pod/{}", through.name);
    let forward = Forward::open(&service.scope.cluster, &service.scope.namespace, &target, CLIENT_PORT).await?;
    Unary::connect(&forward.address).await?.put(&key, "value").await?;
    Ok(key)
}

async fn until(service: &Service, pod: &Pod, doubt: StateDoubt) -> Result<Divergence> {
    wait::until(&format!("{} {doubt:?}", pod.name), WITHIN, async || {
        let status = service.status(&pod.name).await?;
        match status.divergence {
            Some(found) if found.doubt == doubt => Ok(found),
            other => fail!("the divergence status is {other:?}"),
        }
    })
    .await
}

fn check_key(found: &Divergence, key: &str) -> Result {
    ensure!(found.key.as_deref() == Some(key.as_bytes()), "{key} is not named: {}", found.text);
    Ok(())
}

/// Waits until the Degraded condition names the pod and the block, and an event with the same reason exists.
async fn reported(service: &Service, status: &str, reason: &str, pod: &Pod, found: &Divergence) -> Result {
    wait::until(&format!("Degraded {status} by {reason}"), WITHIN, async || {
        let (now, why, message) = service.condition("Degraded").await?;
        ensure!(now == status && why == reason, "Degraded is {now} ({why}): {message}");
        let block = format!("block {}", found.block);
        ensure!(message.contains(&pod.name) && message.contains(&block), "{message:?}");
        ensure!(!service.events(reason).await?.is_empty(), "no event {reason}");
        Ok(())
    })
    .await
}
