//! The service of `examples/etcd.yaml` under the operator: through faults, and as the target of a migration.

use std::time::Duration;

use lockstep_etcd::pb;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::lease_client::LeaseClient;
use tonic::Code;
use tonic::transport::Channel;

use super::faults::{lose_leaders_volume, until_restarted};
use super::kubectl::Plugin;
use crate::cluster::text;
use crate::counting_pod::CountingPod;
use crate::etcd_client::{self, channel, put};
use crate::forward::Forward;
use crate::scope::Scope;
use crate::service::{CLIENT_PORT, READY_WITHIN, Service};
use crate::{Result, ensure, wait};

const EXAMPLE: &str = include_str!("../../../../examples/etcd.yaml");
const LEASE: i64 = 7;
const ETCD_PORT: u16 = 2379;

/// Applies the example with another name and size, and with `more` appended to its spec.
pub async fn apply(scope: &Scope, name: &str, replicas: usize, more: &str) -> Result<Service> {
    let manifest = EXAMPLE.replace("name: etcd", &format!("name: {name}"));
    scope.apply(&(manifest.replace("replicas: 3", &format!("replicas: {replicas}")) + more)).await?;
    Ok(Service { scope: scope.clone(), name: name.to_owned(), replicas, is_byzantine: false })
}

/// The client in [`etcd_client`] runs while the leader's pod is deleted, and while the next leader loses its volume.
pub async fn run(scope: &Scope) -> Result {
    let service = apply(scope, "etcd", 3, "").await?;
    service.until_ready(READY_WITHIN).await?;
    let forward = Forward::open(&scope.cluster, &scope.namespace, "service/etcd", ETCD_PORT).await?;
    let found = contents(&channel(format!("http://{}", forward.address))?).await?;
    ensure!(found == (1, Vec::new()), "port {ETCD_PORT} of the new service has the revision and keys {found:?}");
    drop(forward);

    let endpoint = format!("{}.{}.svc:{ETCD_PORT}", service.name, scope.namespace);
    let client = CountingPod::start(scope, "client", &[etcd_client::FLAG, &endpoint]).await?;
    client.until_more().await?;

    let (leader, _) = wait::until("a leader", READY_WITHIN, async || service.leader().await).await?;
    scope.kubectl(&["delete", "pod", &leader.name, "--wait=false"]).await?;
    until_restarted(&service, &leader).await?;
    client.until_more().await?;

    lose_leaders_volume(&service).await?;
    client.until_more().await?;

    // The client may have been connected to neither leader. Restarting every replica ends its stream for certain.
    for pod in service.pods().await? {
        scope.kubectl(&["delete", "pod", &pod.name, "--wait=false"]).await?;
        until_restarted(&service, &pod).await?;
    }
    client.until_more().await?;

    println!("        {} writes, each with one event", client.stop().await?);
    service.until_equal(READY_WITHIN).await.map(drop)
}

/// Follows the migration in `docs/guides/etcd.md`. Another service stands in for etcd.
pub async fn import(scope: &Scope) -> Result {
    let source = apply(scope, "old", 1, "").await?;
    let target = apply(scope, "etcd", 3, "  restore: {manual: true}\n").await?;
    source.until_ready(READY_WITHIN).await?;
    let (source_port, old) = connect(&source).await?;
    LeaseClient::new(old.clone()).lease_grant(pb::LeaseGrantRequest { id: LEASE, ttl: 3600 }).await?;
    for number in 0..30 {
        let lease = if number % 3 == 0 { LEASE } else { 0 };
        KvClient::new(old.clone()).put(put(&format!("key/{}", number % 20), &number.to_string(), lease)).await?;
    }
    let expected = contents(&old).await?;

    wait::until("the wait for the import", READY_WITHIN, async || {
        let (_, reason, message) = target.condition("Ready").await?;
        ensure!(reason == "Restoring" && message.contains("kubectl lockstep import etcd"), "{reason}: {message}");
        Ok(())
    })
    .await?;
    let (_target_port, new) = connect(&target).await?;
    let early = KvClient::new(new.clone()).put(put("early", "", 0)).await;
    let is_refused =
        |status: &tonic::Status| status.code() == Code::Unavailable && status.message().contains("restore");
    ensure!(early.as_ref().is_err_and(is_refused), "a put before the import gives {early:?}");

    let from = format!("http://{}", source_port.address);
    let output = Plugin { scope }.succeed(&["import", "etcd", "-s", "etcd", "--from", &from]).await?;
    ensure!(output.contains("(keys: 20, leases: 1)"), "the import prints {output:?}");
    target.until_ready(READY_WITHIN).await?;
    let phase = text(&target.resource().await?, "/status/restore/phase");
    ensure!(phase == "Completed", "the restore is {phase:?}");
    let found = wait::until("the imported keys", Duration::from_secs(10), async || contents(&new).await).await?;
    ensure!(found == expected, "the imported revision and keys are {found:?}, not {expected:?}");
    let written = KvClient::new(new).put(put("later", "", LEASE)).await?.into_inner().header;
    ensure!(written.is_some_and(|header| header.revision == expected.0 + 1), "the first put has {written:?}");

    let before = target.pods().await?;
    apply(scope, "etcd", 3, "").await?.until_ready(READY_WITHIN).await?;
    for (before, after) in before.iter().zip(target.pods().await?) {
        ensure!(!after.restarted_since(before), "removing spec.restore restarted {}", after.name);
    }
    Ok(())
}

/// Connects to the first replica. The channel works until the forward is dropped.
async fn connect(service: &Service) -> Result<(Forward, Channel)> {
    let (scope, pod) = (&service.scope, format!("pod/{}-0", service.name));
    let forward = Forward::open(&scope.cluster, &scope.namespace, &pod, CLIENT_PORT).await?;
    let channel = channel(format!("http://{}", forward.address))?;
    Ok((forward, channel))
}

/// Returns the revision and all keys.
async fn contents(channel: &Channel) -> Result<(i64, Vec<pb::KeyValue>)> {
    let request = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let response = KvClient::new(channel.clone()).range(request).await?.into_inner();
    Ok((response.header.map_or(0, |header| header.revision), response.kvs))
}
