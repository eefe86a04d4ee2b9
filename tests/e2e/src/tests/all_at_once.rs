//! All replicas fail at the same moment under load, and the service recovers from their disks alone.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use lockstep_client::{Client, ClientOptions, Kv, ReplicaStatus};

use super::NODE_READY_WITHIN;
use crate::client_pod::{ClientPod, Report};
use crate::forward::Forward;
use crate::recovery::{Recoveries, Recovery, Target};
use crate::scope::Scope;
use crate::service::{CLIENT_PORT, Pod, Service};
use crate::{Result, ensure, fail, wait};

/// Timeout for recovery, including the 10 s back-off for a container that restarted before.
const RECOVERS_WITHIN: Duration = Duration::from_secs(90);
const WITHIN: Duration = Duration::from_secs(30);
/// The client's timeout. A call to a pod on a powered-off node never returns.
const ANSWERS_WITHIN: Duration = Duration::from_secs(5);
/// The number of writes that must succeed before and after each fault.
const WRITES: u64 = 100;
/// Load options with a timeout long enough for the client to wait out the outage.
const LONG_TIMEOUT: [&str; 6] = ["--concurrency", "4", "--rate", "400", "--timeout", "60s"];

/// A fault that is injected into all replicas.
#[derive(Clone, Copy, Debug)]
enum Outage {
    /// SIGKILL to every process.
    Killed,
    /// All pods are deleted.
    Deleted,
    /// All pods are deleted with `--force` and no grace period.
    Forced,
}

impl Outage {
    fn name(self) -> &'static str {
        match self {
            Outage::Killed => "killed",
            Outage::Deleted => "deleted",
            Outage::Forced => "forced",
        }
    }
}

pub async fn run(scope: &Scope, recoveries: &mut Recoveries) -> Result {
    let service = Service::start(scope, "kv", 3).await?;
    // The kill comes first, because Kubernetes restarts a container without back-off only the first time.
    for outage in [Outage::Killed, Outage::Deleted, Outage::Forced] {
        recoveries.add(one(&service, outage).await?);
    }
    recoveries.add(power_cut(&service).await?);
    service.until_equal(WITHIN).await.map(drop)
}

async fn one(service: &Service, outage: Outage) -> Result<Recovery> {
    let node = &service.scope.cluster.nodes().await?[0];
    let client = ClientPod::start_with(service, &format!("load-{}", outage.name()), node, &LONG_TIMEOUT).await?;
    client.until_more(WRITES, WITHIN).await?;
    let before = all(service).await?;
    let since = Instant::now();
    inject_all(service, outage, &before).await?;
    let recovered = until_recovered(service, &before, since).await?;
    client.until_more(WRITES, WITHIN).await?;
    let report = client.stop().await?;
    let delayed = matches!(outage, Outage::Killed) && before.iter().any(|(pod, _)| pod.restarts > 0);
    let place = "all pods".to_owned();
    let recovery = Recovery { fault: outage.name(), target_role: Target::All, place, delayed, recovered, report };
    println!("        {recovery}");
    Ok(recovery)
}

async fn inject_all(service: &Service, outage: Outage, before: &[(Pod, ReplicaStatus)]) -> Result {
    let scope = &service.scope;
    let selector = service.selector();
    let delete = ["delete", "pod", "--selector", &selector, "--wait=false"];
    match outage {
        Outage::Killed => {
            let names: Vec<_> = before.iter().map(|(pod, _)| format!("{}/{}", scope.namespace, pod.name)).collect();
            // Send the signals concurrently, so that no replica is back before the last one dies.
            let kills = names.iter().map(async |name| scope.cluster.control(&["signal", name, "KILL"]).await);
            try_join_all(kills).await.map(drop)
        }
        Outage::Deleted => scope.kubectl(&delete).await.map(drop),
        Outage::Forced => scope.kubectl(&[&delete[..], &["--grace-period=0", "--force"]].concat()).await.map(drop),
    }
}

/// Powers off all worker nodes at once. The client runs outside the cluster and counts its own writes.
async fn power_cut(service: &Service) -> Result<Recovery> {
    let scope = &service.scope;
    let (before, nodes) = (all(service).await?, scope.cluster.nodes().await?);
    let target = format!("service/{}", service.name);
    // Use a session, because a plain unary write may be executed twice when the leader fails.
    let connect = async || -> Result<(Forward, Kv)> {
        let forward = Forward::open(&scope.cluster, &scope.namespace, &target, CLIENT_PORT).await?;
        let options = ClientOptions::new([forward.address.as_str()]).with_timeout(ANSWERS_WITHIN);
        Ok((forward, Client::connect(options)?.kv()))
    };
    let (_forward, ledger) = connect().await?;
    let mut acknowledged = 0;
    while acknowledged < WRITES {
        acknowledged = ledger.put("ledger", "before").await?;
    }
    let write = async {
        let mut last = (acknowledged, Instant::now());
        while let Ok(version) = ledger.put("ledger", "before").await {
            last = (version, Instant::now());
        }
        last
    };
    let cut = async {
        for node in &nodes {
            scope.cluster.control(&["node", "kill", &node.number.to_string()]).await?;
        }
        Result::<()>::Ok(())
    };
    let ((acknowledged, last), cut) = futures::join!(write, cut);
    cut?;

    let since = Instant::now();
    for node in &nodes {
        scope.cluster.control(&["node", "start", &node.number.to_string()]).await?;
    }
    // These writes have an unknown outcome: the one in flight at power-off, and every failed attempt since.
    let (mut uncertain, mut gap) = (1, Duration::ZERO);
    let again = wait::until("a write after power-on", RECOVERS_WITHIN, async || {
        let (_forward, ledger) = connect().await?;
        uncertain += 1;
        let version = ledger.put("ledger", "after").await?;
        uncertain -= 1;
        gap = last.elapsed();
        Ok(version)
    })
    .await?;
    // The version shows that no acknowledged write was lost and none was executed twice.
    let unknown = match again.checked_sub(acknowledged + 1) {
        Some(unknown) if unknown <= uncertain => unknown,
        _ => fail!("{acknowledged} writes were acknowledged, {uncertain} are unknown, but the next version is {again}"),
    };
    let recovered = until_recovered(service, &before, since).await?;
    for node in &nodes {
        let ready = async || scope.cluster.node_is_ready(node, true).await;
        wait::until(&format!("node {} ready", node.name), NODE_READY_WITHIN, ready).await?;
    }
    let longest_gap_ms = u64::try_from(gap.as_millis()).unwrap_or(u64::MAX);
    let report = Report::from_counts(again - unknown, unknown, longest_gap_ms);
    let delayed = before.iter().any(|(pod, _)| pod.restarts > 0);
    let place = "all nodes".to_owned();
    let recovery = Recovery { fault: "node off", target_role: Target::All, place, delayed, recovered, report };
    println!("        {recovery}");
    Ok(recovery)
}

/// Waits until every replica responds, and returns the pods and their statuses.
async fn all(service: &Service) -> Result<Vec<(Pod, ReplicaStatus)>> {
    wait::until("an answer of every replica", WITHIN, async || {
        let statuses = service.statuses().await?;
        ensure!(statuses.len() == service.replicas, "only {} replicas answer", statuses.len());
        Ok(statuses)
    })
    .await
}

/// Waits until all replicas are ready. Checks that each kept its identity, restarted and entered a later view.
async fn until_recovered(service: &Service, before: &[(Pod, ReplicaStatus)], since: Instant) -> Result<Duration> {
    let recovered = wait::until("all replicas back", RECOVERS_WITHIN, async || {
        for pod in service.pods().await? {
            let old = before.iter().find(|(old, _)| old.name == pod.name);
            ensure!(old.is_some_and(|(old, _)| pod.restarted_since(old)), "{} has not restarted yet", pod.name);
        }
        service.is_ready().await?;
        Ok(since.elapsed())
    })
    .await?;
    for (pod, now) in all(service).await? {
        let old = before.iter().find(|(old, _)| old.name == pod.name).map(|(_, status)| status);
        let again = old.is_some_and(|old| old.replica == now.replica && old.boot < now.boot && old.view < now.view);
        ensure!(again, "{} did not restart with its identity in a later view: {now:?} after {old:?}", pod.name);
    }
    Ok(recovered)
}
