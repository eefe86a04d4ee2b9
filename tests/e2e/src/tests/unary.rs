//! Unary gRPC calls work through any replica, without the client library.

use std::time::Duration;

use crate::client_pod::pod;
use crate::cluster::{CLIENT_IMAGE, text};
use crate::forward::Forward;
use crate::scope::Scope;
use crate::service::{CLIENT_PORT, Service};
use crate::unary::{FLAG, Unary};
use crate::{Result, ensure, wait};

const PUTS: u64 = 100;
const WITHIN: Duration = Duration::from_secs(30);

pub async fn run(scope: &Scope) -> Result {
    let service = Service::start(scope, "kv", 3).await?;
    let arguments = [FLAG, &service.endpoint(), &PUTS.to_string()];
    scope.apply(&pod("unary", CLIENT_IMAGE, &arguments, "")).await?;

    // The second target shows that a follower forwards requests to the leader.
    let (leader, _) = service.leader().await?;
    let follower = service.pods().await?.into_iter().find(|pod| pod.uid != leader.uid);
    let follower = format!("pod/{}", follower.map(|pod| pod.name).unwrap_or_default());
    for target in [&format!("service/{}", service.name), &follower] {
        let forward = Forward::open(&scope.cluster, &scope.namespace, target, CLIENT_PORT).await?;
        let mut unary = Unary::connect(&forward.address).await?;
        for expected in 1..=PUTS {
            let version = unary.put(target, &format!("value {expected}")).await?;
            ensure!(version == expected, "put {expected} through {target} gives version {version}");
        }
        let value = unary.get(target).await?;
        ensure!(value == format!("value {PUTS}"), "get through {target} gives {value:?}");
    }

    wait::until("the end of the pod", WITHIN, async || {
        let phase = text(&scope.get(&["pod", "unary"]).await?, "/status/phase");
        ensure!(phase == "Succeeded" || phase == "Failed", "it is {phase}");
        Ok(())
    })
    .await?;
    let output = scope.kubectl(&["logs", "unary"]).await?;
    let phase = text(&scope.get(&["pod", "unary"]).await?, "/status/phase");
    ensure!(phase == "Succeeded", "through the Service: {}", output.trim());
    Ok(())
}
