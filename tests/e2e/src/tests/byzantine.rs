//! A Byzantine service keeps serving a client that verifies every reply, through faults, a rollout and scaling.
//! The operator also delivers WebAssembly code to one.

use std::time::{Duration, Instant};

use lockstep_guests::probe;

use super::faults::replaced;
use super::rollout::{TEMPLATE, all_replaced};
use super::sources::{config_map, create_config_map, serves};
use crate::client_pod::ClientPod;
use crate::cluster::{items, number, text};
use crate::scope::Scope;
use crate::service::Service;
use crate::wasm::Code;
use crate::{Result, ensure, wait};

/// Timeout for a restart, a replacement, a rollout or scaling.
pub const CHANGES_WITHIN: Duration = Duration::from_secs(180);
pub const WITHIN: Duration = Duration::from_secs(45);
/// The number of writes that must succeed after each step.
const WRITES: u64 = 20;
/// Every replica verifies each request and each vote, and the whole cluster shares a few cores.
const LOAD: [&str; 4] = ["--concurrency", "2", "--rate", "20"];

pub async fn run(scope: &Scope) -> Result {
    let (service, client) = start(scope).await?;

    let (leader, _) = wait::until("a leader", WITHIN, async || service.leader().await).await?;
    let began = Instant::now();
    scope.kubectl(&["delete", "pod", &leader.name, "--wait=false"]).await?;
    until_recreated(&service, &leader.name, &leader.uid).await?;
    served(&client, "the leader is back", began).await?;

    let (pod, before) = (service.pods().await?.swap_remove(2), service.status("kv-2").await?);
    let began = Instant::now();
    scope.kubectl(&["delete", "pvc/data-kv-2", "pod/kv-2", "--wait=false"]).await?;
    until_recreated(&service, &pod.name, &pod.uid).await?;
    wait::until("the old member removed", WITHIN, async || {
        replaced(&service, &before, &service.status("kv-2").await?).await
    })
    .await?;
    served(&client, "replaced a volume", began).await?;

    let (pods, began) = (service.pods().await?, Instant::now());
    service.change(&format!("{TEMPLATE}  quota: 8Mi\n")).await?;
    wait::until("the rollout", CHANGES_WITHIN, async || {
        all_replaced(&service, &pods).await?;
        service.is_ready().await
    })
    .await?;
    served(&client, "rolled", began).await?;
    wait::until("the quota of the spec", WITHIN, async || {
        let quota = service.report("kv-0").await?.usage.and_then(|usage| usage.quota_bytes);
        ensure!(quota == Some(8 << 20), "the quota is {quota:?}");
        Ok(())
    })
    .await?;

    finish(&service, client).await?;
    key_outlives_the_resource(&service).await
}

pub async fn scale(scope: &Scope) -> Result {
    let (mut service, client) = start(scope).await?;
    let original = service.pods().await?;
    for (wanted, quorum) in [(7, 5), (4, 3)] {
        let began = Instant::now();
        scope.kubectl(&["scale", "replicatedservice", "kv", &format!("--replicas={wanted}")]).await?;
        service.replicas = wanted;
        service.until_ready(CHANGES_WITHIN).await?;
        wait::until("the voters and their budget", WITHIN, async || {
            let members = service.status("kv-0").await?.membership.map(|known| known.configuration);
            let counts = members.map(|members| (members.voters().len(), members.standbys().len()));
            ensure!(counts == Some((wanted, 0)), "kv-0 knows (voters, standbys): {counts:?}");
            let budget = number(&scope.get(&["poddisruptionbudget", "kv"]).await?, "/spec/minAvailable");
            ensure!(budget == quorum, "minAvailable is {budget}");
            Ok(())
        })
        .await?;
        served(&client, &format!("scaled to {wanted}"), began).await?;
    }
    finish(&service, client).await?;
    let kept = service.pods().await?;
    ensure!(original.iter().zip(&kept).all(|(old, now)| old.uid == now.uid), "pods were replaced: {kept:?}");
    wait::until("deletion of the removed replicas' claims", WITHIN, async || {
        let claims = scope.get(&["persistentvolumeclaims"]).await?;
        ensure!(items(&claims).len() == 4, "there are {} claims", items(&claims).len());
        Ok(())
    })
    .await
}

pub async fn code(scope: &Scope) -> Result {
    let service = Service { scope: scope.clone(), name: "probe".to_owned(), replicas: 4, is_byzantine: true };
    let (first, second) = (Code(probe(1)), Code(probe(2)));
    create_config_map(scope, "first", &first.gzip()?).await?;
    service.ask_for(&first, &config_map("first")).await?;
    service.until_ready(CHANGES_WITHIN).await?;
    service.until_active(&first, 1).await?;
    serves(&service, "1").await?;

    service.ask_for(&second, "").await?;
    service.until_code_reason("WaitingForUpload").await?;
    service.upload(&second).await?;
    service.until_active(&second, 2).await?;
    serves(&service, "2").await?;
    service.until_ready(CHANGES_WITHIN).await?;
    service.until_equal(WITHIN).await.map(drop)
}

pub async fn start(scope: &Scope) -> Result<(Service, ClientPod)> {
    let service = Service { scope: scope.clone(), name: "kv".to_owned(), replicas: 4, is_byzantine: true };
    service.change("").await?;
    service.until_ready(CHANGES_WITHIN).await?;
    let node = &scope.cluster.nodes().await?[0];
    let client = ClientPod::start_with(&service, "load", node, &LOAD).await?;
    client.until_more(WRITES, WITHIN).await?;
    Ok((service, client))
}

/// Waits until the pod `name` has another UID and the service is ready.
pub async fn until_recreated(service: &Service, name: &str, uid: &str) -> Result {
    wait::until(&format!("{name} back"), CHANGES_WITHIN, async || {
        let is_new = service.pods().await?.iter().any(|pod| pod.name == name && pod.uid != uid);
        ensure!(is_new, "the pod has not been recreated yet");
        service.is_ready().await
    })
    .await
}

pub async fn served(client: &ClientPod, step: &str, began: Instant) -> Result {
    println!("        {step} after {:.1} s", began.elapsed().as_secs_f64());
    client.until_more(WRITES, WITHIN).await.map(drop)
}

/// Checks that every write was executed once, and that no correct replica was accused.
pub async fn finish(service: &Service, client: ClientPod) -> Result {
    let report = client.stop().await?;
    println!("        {} writes acknowledged, longest gap {} ms", report.acknowledged, report.longest_gap_ms);
    service.until_equal(WITHIN).await?;
    let (status, reason, message) = service.condition("ReplicaFaulty").await?;
    ensure!(status == "False", "ReplicaFaulty is {status:?} ({reason}): {message}");
    Ok(())
}

/// Deletes the resource and adopts its volumes, which needs the retained admin key.
async fn key_outlives_the_resource(service: &Service) -> Result {
    let id = text(&service.resource().await?, "/status/serviceId");
    let began = Instant::now();
    service.delete().await?;
    service.change(&format!("  serviceId: \"{id}\"\n")).await?;
    service.until_ready(CHANGES_WITHIN).await?;
    let adopted = text(&service.resource().await?, "/status/serviceId");
    ensure!(adopted == id, "the resource runs service {adopted}, not {id}");
    println!("        adopted after {:.1} s", began.elapsed().as_secs_f64());
    Ok(())
}
