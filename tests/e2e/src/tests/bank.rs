//! The example bank in Go keeps its total and applies each transfer once, while the leader is killed, a disk is lost
//! and the code is upgraded. The client is in [`teller`].

use std::fs;
use std::time::Duration;

use super::faults::{lose_leaders_volume, until_restarted};
use crate::counting_pod::CountingPod;
use crate::scope::Scope;
use crate::service::{Pod, Service};
use crate::wasm::Code;
use crate::{Result, ensure, teller, wait};

const WITHIN: Duration = Duration::from_secs(200);
/// Limits the rate, because the whole cluster shares a few cores.
const PAUSE: Duration = Duration::from_millis(20);

/// Deploys the bank, and starts a client that pauses between transfers.
pub async fn start(scope: &Scope, pause: Duration) -> Result<(Service, Code, CountingPod)> {
    let first = Code(fs::read(&scope.cluster.bank)?);
    let service = Service::apply_wasm(scope, "bank", 3, &first, "").await?;
    let message = service.until_code_reason("WaitingForUpload").await?;
    ensure!(message.contains("kubectl lockstep machine upload"), "the condition says {message:?}");
    service.upload(&first).await?;
    service.until_active(&first, 1).await?;
    service.until_ready(WITHIN).await?;

    let endpoints = format!("{},{}", service.peers_endpoint(), service.endpoint());
    let client =
        CountingPod::start(scope, "teller", &[teller::FLAG, &endpoints, &pause.as_millis().to_string()]).await?;
    client.until_more().await?;
    Ok((service, first, client))
}

pub async fn run(scope: &Scope) -> Result {
    let (service, first, client) = start(scope, PAUSE).await?;

    let killed = kill_leader(&service).await?;
    until_restarted(&service, &killed).await?;
    client.until_more().await?;

    // The replacement gets the code from the other replicas, because there is no source.
    lose_leaders_volume(&service).await?;
    client.until_more().await?;

    upgrade(&service, &client, &first.variant(2)).await?;

    // Going back needs no upload, and survives the loss of the leader.
    service.ask_for(&first, "").await?;
    let killed = kill_leader(&service).await?;
    service.until_active(&first, 3).await?;
    until_restarted(&service, &killed).await?;
    client.until_more().await?;

    println!("        {} transfers, each applied once", client.stop().await?);
    service.until_equal(WITHIN).await.map(drop)
}

pub async fn kill_leader(service: &Service) -> Result<Pod> {
    let (leader, _) = wait::until("a leader", WITHIN, async || service.leader().await).await?;
    let name = format!("{}/{}", service.scope.namespace, leader.name);
    service.scope.cluster.control(&["signal", &name, "KILL"]).await?;
    Ok(leader)
}

async fn upgrade(service: &Service, client: &CountingPod, code: &Code) -> Result {
    let before = service.pods().await?;
    service.ask_for(code, "").await?;
    service.until_code_reason("WaitingForUpload").await?;
    service.upload(code).await?;
    service.until_active(code, 2).await?;
    client.until_more().await?;
    service.until_ready(WITHIN).await?;
    for (before, after) in before.iter().zip(service.pods().await?) {
        ensure!(!after.restarted_since(before), "the upgrade restarted {}", after.name);
    }
    let events = service.events("CodeActivated").await?.len();
    ensure!(events == 2, "two activations raised {events} events");
    Ok(())
}
