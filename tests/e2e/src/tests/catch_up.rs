//! A lagging replica that is partitioned from the leader catches up from another follower's log.

use std::time::Duration;

use crate::client_pod::ClientPod;
use crate::cluster::Node;
use crate::scope::Scope;
use crate::service::{Pod, Service};
use crate::{Result, ensure, wait};

/// Writes that the replica misses.
const MISSED: u64 = 500;
const WITHIN: Duration = Duration::from_secs(30);

pub async fn run(scope: &Scope) -> Result {
    let service = Service::start(scope, "kv", 3).await?;
    let (leader, leader_status) = wait::until("a leader", WITHIN, async || service.leader().await).await?;
    let followers: Vec<Pod> = service.pods().await?.into_iter().filter(|pod| pod.uid != leader.uid).collect();
    ensure!(followers.len() == 2, "expected two followers of {}", leader.name);
    let (lagging, source) = (&followers[0], &followers[1]);
    let nodes: Vec<Node> = scope.cluster.nodes().await?.into_iter().filter(|node| node.name != lagging.node).collect();
    let client = ClientPod::start(&service, "load", &nodes[0]).await?;

    // Pause the replica so that it lags. Partition it from the leader before it resumes.
    let stopped_at = service.status(&lagging.name).await?.applied;
    let name = format!("{}/{}", scope.namespace, lagging.name);
    scope.cluster.control(&["signal", &name, "STOP"]).await?;
    client.until_more(MISSED, WITHIN).await?;
    scope.cluster.control(&["block", &lagging.ip, &leader.ip]).await?;
    let cut_at = service.status(&leader.name).await?.head;
    ensure!(cut_at > stopped_at, "nothing was written while {} was paused", lagging.name);
    client.until_more(MISSED, WITHIN).await?;
    let missed = service.status(&leader.name).await?.committed;
    scope.cluster.control(&["signal", &name, "CONT"]).await?;

    wait::until(&format!("{} at {missed} by way of {}", lagging.name, source.name), WITHIN, async || {
        let status = service.status(&lagging.name).await?;
        ensure!(status.applied >= missed, "it has executed up to {}; cut off at {cut_at}", status.applied);
        Ok(())
    })
    .await?;
    let status = service.status(&leader.name).await?;
    ensure!(
        status.view == leader_status.view,
        "the partitioned replica changed the view from {} to {}",
        leader_status.view,
        status.view
    );
    let report = client.stop().await?;
    scope.cluster.control(&["unblock", &lagging.ip, &leader.ip]).await?;
    let equal = service.until_equal(WITHIN).await?;
    let same = |pod: &Pod| pod.uid == lagging.uid && pod.restarts == lagging.restarts;
    ensure!(equal.iter().any(|(pod, _)| same(pod)), "{} restarted during the test", lagging.name);
    service.until_ready(WITHIN).await?;
    println!(
        "        {} paused at {stopped_at}, was partitioned from {} at {cut_at}, reached {missed} via {}; {} writes",
        lagging.name, leader.name, source.name, report.acknowledged
    );
    Ok(())
}
