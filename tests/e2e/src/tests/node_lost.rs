//! A node fails permanently, together with its local volumes.
//!
//! Without `replaceAfter`, the Degraded condition explains the options. With it, the operator records on the claim when
//! the volume became unreachable, and later starts a new replica on another node. The test kills the operator in
//! between.

use std::time::{Duration, Instant};

use lockstep_client::Role;

use super::operator::kill;
use crate::client_pod::ClientPod;
use crate::cluster::{OPERATOR_NAMESPACE, items, text};
use crate::failure::Failure;
use crate::recovery::{Recoveries, Recovery, Target};
use crate::scope::Scope;
use crate::service::Service;
use crate::{Result, ensure, wait};

/// The value of `replaceAfter`.
const AFTER: &str = "20s";
const REPLACED_WITHIN: Duration = Duration::from_secs(150);
const WITHIN: Duration = Duration::from_secs(60);
const WRITES: u64 = 100;

pub async fn run(scope: &Scope, recoveries: &mut Recoveries) -> Result {
    let service = Service::start(scope, "kv", 3).await?;
    let operators = scope.cluster.get(&["pods", "--namespace", OPERATOR_NAMESPACE]).await?;
    let with_operator: Vec<_> = items(&operators).iter().map(|pod| text(pod, "/spec/nodeName")).collect();
    let pod = service.pods().await?.into_iter().find(|pod| !with_operator.contains(&pod.node));
    let pod = pod.ok_or_else(|| Failure("every replica is on the operator's node".to_owned()))?;
    let (lost, others): (Vec<_>, Vec<_>) =
        scope.cluster.nodes().await?.into_iter().partition(|node| node.name == pod.node);
    let before = service.status(&pod.name).await?;
    let client = ClientPod::start(&service, "load", &others[0]).await?;
    client.until_more(WRITES, WITHIN).await?;

    let start = Instant::now();
    scope.cluster.control(&["node", "kill", &lost[0].number.to_string()]).await?;
    wait::until("advice in the Degraded condition", WITHIN, async || {
        let (status, reason, message) = service.condition("Degraded").await?;
        let reported = message.contains("is not ready; if the node will not return, set spec.storage.replaceAfter");
        ensure!(status == "True" && reported, "Degraded is {status} ({reason}): {message}");
        Ok(())
    })
    .await?;
    let set = format!(r#"{{"spec":{{"storage":{{"replaceAfter":"{AFTER}"}}}}}}"#);
    scope.kubectl(&["patch", "replicatedservice", "kv", "--type", "merge", "--patch", &set]).await?;
    let claim = format!("data-{}", pod.name);
    wait::until("the annotation on the claim", WITHIN, async || {
        let claim = scope.get(&["persistentvolumeclaim", &claim]).await?;
        let note = text(&claim, "/metadata/annotations/lockstep.dev~1stranded");
        ensure!(note.contains(&pod.uid) && note.contains(&pod.node), "it says {note:?}");
        Ok(())
    })
    .await?;
    kill(scope).await?;
    wait::until(&format!("{} elsewhere", pod.name), REPLACED_WITHIN, async || {
        let now = service.pods().await?.into_iter().find(|now| now.name == pod.name);
        ensure!(now.is_some_and(|now| now.uid != pod.uid && now.node != pod.node), "it is not there");
        service.is_ready().await
    })
    .await?;
    let recovered = start.elapsed();

    let now = service.status(&pod.name).await?;
    let members = now.membership.as_ref().map(|known| known.configuration.clone());
    let voters =
        members.as_ref().map(|members| members.voters().values().copied().collect::<Vec<_>>()).unwrap_or_default();
    ensure!(now.replica != before.replica && voters.contains(&now.replica), "{} does not vote", now.replica);
    ensure!(voters.len() == 3 && !voters.contains(&before.replica), "voters are {voters:?}");
    client.until_more(WRITES, WITHIN).await?;
    let report = client.stop().await?;
    let target_role = if before.role == Role::Leader { Target::Leader } else { Target::Follower };
    let recovery = Recovery { fault: "node lost", target_role, place: pod.name, delayed: false, recovered, report };
    println!("        {recovery}");
    recoveries.add(recovery);
    Ok(())
}
