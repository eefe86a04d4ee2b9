//! Injects one kind of fault into each pod in turn and then into the leader, while a client writes continuously.

use std::time::{Duration, Instant};

use lockstep_client::ReplicaStatus;

use crate::client_pod::ClientPod;
use crate::cluster::Node;
use crate::failure::Failure;
use crate::recovery::{Fault, Recoveries, Recovery, Target};
use crate::scope::Scope;
use crate::service::{Pod, Service};
use crate::{Result, ensure, fail, wait};

/// Timeout for the service to become ready again.
const RECOVERS_WITHIN: Duration = Duration::from_secs(90);
/// Timeout for Kubernetes to notice a powered-off node, and for writes to resume without it.
const NOTICED_WITHIN: Duration = Duration::from_secs(30);
/// Timeout for a replica to return, which includes compiling its code.
const RESTARTS_WITHIN: Duration = Duration::from_secs(200);
/// The number of writes that must succeed before, during and after a fault.
const WRITES: u64 = 100;

pub async fn run(scope: &Scope, fault: Fault, recoveries: &mut Recoveries) -> Result {
    let targets = match fault {
        Fault::Deleted | Fault::Killed | Fault::NodeOff => &[Some("kv-0"), Some("kv-1"), Some("kv-2"), None][..],
        Fault::VolumeDestroyed => &[Some("kv-2"), None],
    };
    each(scope, fault, targets, recoveries).await
}

/// Other tests run at the same time, so the table of recoveries omits this one.
pub async fn replace_leader(scope: &Scope) -> Result {
    each(scope, Fault::VolumeDestroyed, &[None], &mut Recoveries::default()).await
}

async fn each(scope: &Scope, fault: Fault, targets: &[Option<&str>], recoveries: &mut Recoveries) -> Result {
    let service = Service::start(scope, "kv", 3).await?;
    for target in targets {
        recoveries.add(one(&service, fault, *target).await?);
    }
    service.until_equal(NOTICED_WITHIN).await.map(drop)
}

/// Injects the fault into the pod `target`, or into the leader if it is `None`.
async fn one(service: &Service, fault: Fault, target: Option<&str>) -> Result<Recovery> {
    let (leader, _) = wait::until("a leader", NOTICED_WITHIN, async || service.leader().await).await?;
    let name = target.unwrap_or(&leader.name);
    let pod = service.pods().await?.into_iter().find(|pod| pod.name == name);
    let pod = pod.ok_or_else(|| Failure(format!("there is no pod {name}")))?;
    let before = service.status(name).await?;
    let (own_node, other_node) = nodes(service, &pod).await?;
    let client_name = format!("load-{}", target.unwrap_or("leader"));
    // The client runs on another node so that it survives a power cut.
    let client = ClientPod::start(service, &client_name, &other_node).await?;
    client.until_more(WRITES, NOTICED_WITHIN).await?;

    let since = inject(service, fault, &pod, &own_node, &client).await?;
    let recovered = wait::until(&format!("{name} back"), RECOVERS_WITHIN, async || {
        let now = service.pods().await?.into_iter().find(|now| now.name == pod.name);
        ensure!(now.is_some_and(|now| now.restarted_since(&pod)), "the replica has not restarted yet");
        service.is_ready().await?;
        Ok(since.elapsed())
    })
    .await
    .map_err(|error| Failure(format!("{name} {fault}: {error}")))?;
    let status = service.status(name).await?;
    ensure!(status.is_ready(), "{name} is not ready: {status:?}");
    match fault {
        Fault::Deleted | Fault::Killed | Fault::NodeOff => {
            let same = status.replica == before.replica && status.boot > before.boot;
            ensure!(same, "{name} did not restart with the same identity: {status:?}");
        }
        Fault::VolumeDestroyed => replaced(service, &before, &status).await?,
    }

    client.until_more(WRITES, NOTICED_WITHIN).await?;
    let report = client.stop().await.map_err(|error| Failure(format!("{name} {fault}: {error}")))?;
    let delayed = fault == Fault::Killed && pod.restarts > 0;
    let target_role = if leader.uid == pod.uid { Target::Leader } else { Target::Follower };
    let recovery = Recovery { fault: fault.name(), target_role, place: pod.name, delayed, recovered, report };
    println!("        {recovery}");
    Ok(recovery)
}

/// Destroys the leader's volume, and waits until a new replica has replaced it.
pub async fn lose_leaders_volume(service: &Service) -> Result {
    let (leader, before) = wait::until("a leader", RESTARTS_WITHIN, async || service.leader().await).await?;
    let claim = format!("data-{}", leader.name);
    service.scope.kubectl(&["delete", "persistentvolumeclaim", &claim, "--wait=false"]).await?;
    service.scope.kubectl(&["delete", "pod", &leader.name, "--wait=false"]).await?;
    until_restarted(service, &leader).await?;
    replaced(service, &before, &service.status(&leader.name).await?).await
}

/// Waits until the replica in `pod` has restarted and the service is ready.
pub async fn until_restarted(service: &Service, pod: &Pod) -> Result {
    wait::until(&format!("{} back", pod.name), RESTARTS_WITHIN, async || {
        let now = service.pods().await?.into_iter().find(|now| now.name == pod.name);
        ensure!(now.is_some_and(|now| now.restarted_since(pod)), "the replica has not restarted yet");
        service.is_ready().await
    })
    .await
}

/// Fails unless a new identity has replaced the lost one as a voter, and the lost one is recorded as removed.
pub async fn replaced(service: &Service, before: &ReplicaStatus, now: &ReplicaStatus) -> Result {
    ensure!(now.replica != before.replica, "{} is back from a volume that was destroyed", now.replica);
    let Some(known) = &now.membership else { fail!("{} reports no membership", now.replica) };
    let members = &known.configuration;
    ensure!(members.voters().values().any(|id| *id == now.replica), "{} does not vote: {members}", now.replica);
    ensure!(members.removed().values().any(|id| *id == before.replica), "{} is not removed", before.replica);
    ensure!(members.voters().len() == service.replicas && members.standbys().is_empty(), "members are {members}");
    let resource = service.resource().await?;
    ensure!(resource["status"]["operation"].is_null(), "an operation is left: {}", resource["status"]["operation"]);
    Ok(())
}

/// Injects the fault and returns the time at which recovery starts.
async fn inject(service: &Service, fault: Fault, pod: &Pod, node: &Node, client: &ClientPod) -> Result<Instant> {
    let (scope, number) = (&service.scope, node.number.to_string());
    let mut since = Instant::now();
    match fault {
        Fault::Deleted => drop(scope.kubectl(&["delete", "pod", &pod.name, "--wait=false"]).await?),
        Fault::VolumeDestroyed => {
            let claim = format!("data-{}", pod.name);
            scope.kubectl(&["delete", "persistentvolumeclaim", &claim, "--wait=false"]).await?;
            scope.kubectl(&["delete", "pod", &pod.name, "--wait=false"]).await?;
        }
        Fault::Killed => {
            let name = format!("{}/{}", scope.namespace, pod.name);
            scope.cluster.control(&["signal", &name, "KILL"]).await?;
        }
        Fault::NodeOff => {
            scope.cluster.control(&["node", "kill", &number]).await?;
            let noticed = async || scope.cluster.node_is_ready(node, false).await;
            wait::until(&format!("{} noticed to be off", node.name), NOTICED_WITHIN, noticed).await?;
            client.until_more(WRITES, NOTICED_WITHIN).await?;
            since = Instant::now();
            scope.cluster.control(&["node", "start", &number]).await?;
        }
    }
    Ok(since)
}

/// Returns the pod's node and one other node.
async fn nodes(service: &Service, pod: &Pod) -> Result<(Node, Node)> {
    let (own, others): (Vec<_>, Vec<_>) =
        service.scope.cluster.nodes().await?.into_iter().partition(|node| node.name == pod.node);
    match (own.into_iter().next(), others.into_iter().next()) {
        (Some(own), Some(other)) => Ok((own, other)),
        _ => Err(Failure(format!("pod {} is on an unknown node {:?}", pod.name, pod.node))),
    }
}
