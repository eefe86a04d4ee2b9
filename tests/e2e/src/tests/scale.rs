//! `kubectl scale` adds and removes replicas one at a time under load. The test kills the operator in both directions.

use std::time::{Duration, Instant};

use super::operator::kill;
use crate::client_pod::ClientPod;
use crate::cluster::number;
use crate::recovery::{Recoveries, Recovery, Target};
use crate::scope::Scope;
use crate::service::Service;
use crate::{Result, ensure, wait};

/// Timeout for scaling, including the back-off between restarts of the operator.
const SCALES_WITHIN: Duration = Duration::from_secs(150);
const WITHIN: Duration = Duration::from_secs(30);
/// The number of writes that must succeed before, between and after the two changes.
const WRITES: u64 = 100;

pub async fn run(scope: &Scope, recoveries: &mut Recoveries) -> Result {
    let mut service = Service::start(scope, "kv", 3).await?;
    let node = &scope.cluster.nodes().await?[0];
    let client = ClientPod::start(&service, "load", node).await?;
    client.until_more(WRITES, WITHIN).await?;
    let (original, began) = (service.pods().await?, Instant::now());

    for wanted in [5, 3] {
        let (start, before) = (Instant::now(), u64::try_from(service.replicas).expect("a few"));
        let replicas = format!("--replicas={wanted}");
        scope.kubectl(&["scale", "replicatedservice", "kv", &replicas]).await?;
        // The steps of scaling are less than a second apart.
        wait::until("the first change of voters", SCALES_WITHIN, async || {
            let voters = number(&service.resource().await?, "/status/voters");
            ensure!(voters != before, "there are still {voters}");
            Ok(())
        })
        .await?;
        kill(scope).await?;
        service.replicas = wanted;
        service.until_ready(SCALES_WITHIN).await?;
        println!("        scaled to {wanted} in {:.1} s", start.elapsed().as_secs_f64());
        client.until_more(WRITES, WITHIN).await?;
        check_members(&service).await?;
    }

    let (recovered, report) = (began.elapsed(), client.stop().await?);
    service.until_equal(WITHIN).await?;
    let (fault, place) = ("scaled", "3→5→3".to_owned());
    let recovery = Recovery { fault, target_role: Target::Resource, place, delayed: false, recovered, report };
    println!("        {recovery}");
    recoveries.add(recovery);
    let kept = service.pods().await?;
    let same = original.iter().filter(|pod| kept.iter().any(|now| now.uid == pod.uid)).count();
    ensure!(same == 3, "only {same} of the first three pods are the same: {kept:?}");
    wait::until("deletion of the removed replicas' claims", WITHIN, async || {
        let claims = scope.kubectl(&["get", "persistentvolumeclaims", "--output", "name"]).await?;
        ensure!(!claims.contains("data-kv-3") && !claims.contains("data-kv-4"), "there are {claims}");
        Ok(())
    })
    .await
}

/// Checks that the service has the desired number of voters and no standby, and that `status.replicas` follows.
async fn check_members(service: &Service) -> Result {
    let (pod, status) = service.leader().await?;
    let members = status.membership.map(|known| known.configuration);
    let (voters, standbys) =
        members.as_ref().map_or((0, 0), |members| (members.voters().len(), members.standbys().len()));
    ensure!((voters, standbys) == (service.replicas, 0), "{} knows {voters} voters, {standbys} standbys", pod.name);
    // The pod of a removed member needs a moment to terminate.
    wait::until("status.replicas as asked for", WITHIN, async || {
        let scaled = number(&service.resource().await?, "/status/replicas");
        ensure!(scaled as usize == service.replicas, "status.replicas is {scaled}");
        Ok(())
    })
    .await
}
