//! The example bank in Go keeps its total and applies each transfer once, while the leader is killed, a disk is lost
//! and the code is upgraded. The client is in [`teller`].

use std::time::Duration;
use std::{env, fs};

use super::faults::replaced;
use super::unary::CLIENT_IMAGE;
use crate::client_pod::pod;
use crate::cluster::text;
use crate::failure::Failure;
use crate::scope::Scope;
use crate::service::{Pod, Service};
use crate::wasm::Code;
use crate::{Result, ensure, teller, wait};

/// The variable in which `tests/e2e/run` passes the path of the bank's code.
const BANK: &str = "LOCKSTEP_BANK";
const CLIENT: &str = "teller";
const WITHIN: Duration = Duration::from_secs(200);
/// The number of transfers that must succeed between two steps.
const TRANSFERS: u64 = 100;

pub async fn run(scope: &Scope) -> Result {
    let first = Code(fs::read(env::var(BANK)?)?);
    let service = Service::apply_wasm(scope, "bank", 3, &first, "").await?;
    let message = service.until_code_reason("WaitingForUpload").await?;
    ensure!(message.contains("kubectl lockstep machine upload"), "the condition says {message:?}");
    service.upload(&first).await?;
    service.until_active(&first, 1).await?;
    service.until_ready(WITHIN).await?;

    let endpoints = format!("{},{}", service.peers_endpoint(), service.endpoint());
    scope.apply(&pod(CLIENT, CLIENT_IMAGE, &[teller::FLAG, &endpoints], "")).await?;
    until_more_transfers(scope).await?;

    let killed = kill_leader(&service).await?;
    until_restarted(&service, &killed).await?;
    until_more_transfers(scope).await?;

    lose_disk(&service).await?;
    until_more_transfers(scope).await?;

    upgrade(&service, &first.variant(2)).await?;

    // Going back needs no upload, and survives the loss of the leader.
    service.ask_for(&first, "").await?;
    let killed = kill_leader(&service).await?;
    service.until_active(&first, 3).await?;
    until_restarted(&service, &killed).await?;
    until_more_transfers(scope).await?;

    println!("        {} transfers, each applied once", stop_client(scope).await?);
    service.until_equal(WITHIN).await.map(drop)
}

async fn kill_leader(service: &Service) -> Result<Pod> {
    let (leader, _) = wait::until("a leader", WITHIN, async || service.leader().await).await?;
    let name = format!("{}/{}", service.scope.namespace, leader.name);
    service.scope.cluster.control(&["signal", &name, "KILL"]).await?;
    Ok(leader)
}

/// Destroys the leader's volume. Its replacement gets the code from the other replicas, because there is no source.
async fn lose_disk(service: &Service) -> Result {
    let (leader, before) = wait::until("a leader", WITHIN, async || service.leader().await).await?;
    let claim = format!("data-{}", leader.name);
    service.scope.kubectl(&["delete", "persistentvolumeclaim", &claim, "--wait=false"]).await?;
    service.scope.kubectl(&["delete", "pod", &leader.name, "--wait=false"]).await?;
    until_restarted(service, &leader).await?;
    replaced(service, &before, &service.status(&leader.name).await?).await
}

async fn upgrade(service: &Service, code: &Code) -> Result {
    let before = service.pods().await?;
    service.ask_for(code, "").await?;
    service.until_code_reason("WaitingForUpload").await?;
    service.upload(code).await?;
    service.until_active(code, 2).await?;
    until_more_transfers(&service.scope).await?;
    service.until_ready(WITHIN).await?;
    for (before, after) in before.iter().zip(service.pods().await?) {
        ensure!(!after.restarted_since(before), "the upgrade restarted {}", after.name);
    }
    let events = service.events("CodeActivated").await?.len();
    ensure!(events == 2, "two activations raised {events} events");
    Ok(())
}

async fn until_restarted(service: &Service, pod: &Pod) -> Result {
    wait::until(&format!("{} back", pod.name), WITHIN, async || {
        let now = service.pods().await?.into_iter().find(|now| now.name == pod.name);
        ensure!(now.is_some_and(|now| now.restarted_since(pod)), "the replica has not restarted yet");
        service.is_ready().await
    })
    .await
}

/// Returns the client's count of transfers. A client that has failed prints its error in place of the count.
async fn transfers(scope: &Scope) -> Result<u64> {
    let line = scope.kubectl(&["logs", CLIENT, "--tail", "1"]).await?;
    line.trim().parse().map_err(|_| Failure(format!("the client says {:?}", line.trim())))
}

async fn until_more_transfers(scope: &Scope) -> Result {
    let before = wait::until("the client's progress", WITHIN, async || transfers(scope).await).await?;
    wait::until("more transfers", WITHIN, async || {
        let now = transfers(scope).await?;
        ensure!(now > before + TRANSFERS, "only {now} after {before}");
        Ok(())
    })
    .await
}

/// Stops the client, and returns its number of transfers if all its checks have passed.
async fn stop_client(scope: &Scope) -> Result<u64> {
    scope.cluster.control(&["signal", &format!("{}/{CLIENT}", scope.namespace), "TERM"]).await?;
    let phase = wait::until("the end of the client", WITHIN, async || {
        let phase = text(&scope.get(&["pod", CLIENT]).await?, "/status/phase");
        ensure!(phase == "Succeeded" || phase == "Failed", "it is {phase}");
        Ok(phase)
    })
    .await?;
    let transfers = transfers(scope).await?;
    ensure!(phase == "Succeeded", "the client failed after {transfers} transfers");
    Ok(transfers)
}
