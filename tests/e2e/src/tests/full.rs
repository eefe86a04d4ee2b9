//! A service that fills a quota above its memory, or its volumes, recovers by deletes alone, and no replica restarts.

use std::time::Duration;

use lockstep_wire::v1;
use lockstep_wire::v1::key_value_client::KeyValueClient;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::cluster::Node;
use crate::failure::Failure;
use crate::forward::Forward;
use crate::scope::Scope;
use crate::service::{CLIENT_PORT, READY_WITHIN, Service, manifest};
use crate::tests::faults::lose_leaders_volume;
use crate::{Result, ensure, fail, wait};

const LARGE: &str = "  pod: {resources: {limits: {memory: 128Mi}}}\n  quota: 520Mi\n  retention: {events: 1h}\n";
/// The size of each small volume.
const VOLUME: &str = "100Mi";
/// More values of 1 MB than a small volume holds, and than any quota here does.
const OVERWRITES: u32 = 150;
const VALUES_MAX: u32 = 600;
const WITHIN: Duration = Duration::from_secs(60);

pub async fn run(scope: &Scope) -> Result {
    let nodes = scope.cluster.nodes().await?;
    let result = async {
        create_volumes(scope, &nodes).await?;
        disk(scope).await
    };
    let result = result.await;
    result.and(remove_volumes(scope, &nodes).await)
}

/// Fills four times the memory limit, and replaces the leader's volume.
pub async fn large(scope: &Scope) -> Result {
    let service = Service::start_with(scope, "memory", 3, LARGE).await?;
    let keys = Writer::connect(&service).await?.fill(0, "quota_exceeded").await?;
    ensure!((540..=545).contains(&keys), "a quota of 520Mi holds {keys} values of 1 MB");
    lose_leaders_volume(&service).await?;
    for pod in service.pods().await? {
        let usage = service.report(&pod.name).await?.usage.unwrap_or_default();
        let periods = usage.retention.unwrap_or_default().periods.seconds();
        ensure!(usage.on_disk == Some(true) && periods == (0, 3600), "{} reports {usage:?}", pod.name);
    }
    let mut writer = Writer::connect(&service).await?;
    for key in 0..keys {
        let read = writer.client.get(v1::GetRequest { key: key.to_string().into() }).await;
        let found = read.map_err(|status| Failure(format!("key {key} cannot be read: {status}")))?.into_inner();
        ensure!(found.value == value(key + 1), "key {key} has another value");
    }
    until_degraded(&service, "quota").await?;
    recover(&service, &mut writer, keys).await?;
    service.delete().await
}

async fn disk(scope: &Scope) -> Result {
    let storage = format!("size: {VOLUME}, storageClassName: {}", scope.namespace);
    let resource = |more: &str| manifest("disk", 3, more).replace("size: 100Mi", &storage);
    scope.apply(&resource("")).await?;
    let service = Service { scope: scope.clone(), name: "disk".to_owned(), replicas: 3, is_byzantine: false };
    service.until_ready(READY_WITHIN).await?;
    let mut writer = Writer::connect(&service).await?;

    // Within the automatic quota, the volumes take more overwrites than they could hold.
    let keys = writer.fill(0, "quota_exceeded").await?;
    for number in 0..OVERWRITES {
        writer.put(number % keys).await.map_err(|status| Failure(format!("overwrite {number} fails: {status}")))?;
    }

    // A quota above the volumes' size leaves only the disk reserve to protect them.
    scope.apply(&resource("  quota: 1Gi\n")).await?;
    wait::until("the new quota", WITHIN, async || writer.put(keys).await.map_err(|status| Failure(status.to_string())))
        .await?;
    let keys = writer.fill(keys + 1, "disk_full").await?;
    until_degraded(&service, "disk").await?;
    recover(&service, &mut writer, keys).await
}

/// Deletes all keys, and checks that writes work again on replicas that have never restarted.
async fn recover(service: &Service, writer: &mut Writer, keys: u32) -> Result {
    for key in 0..keys {
        let request = v1::DeleteRequest { key: key.to_string().into() };
        let deleted = writer.client.delete(request).await.map(|response| response.into_inner().deleted);
        ensure!(matches!(deleted, Ok(true)), "deleting key {key} gives {deleted:?}");
    }
    wait::until("a write", WITHIN, async || writer.put(0).await.map_err(|status| Failure(status.to_string()))).await?;
    wait::until("no problem", WITHIN, async || {
        let (status, reason, message) = service.condition("Degraded").await?;
        ensure!(status == "False", "Degraded is {status} ({reason}): {message}");
        Ok(())
    })
    .await?;
    for (pod, _) in service.until_equal(WITHIN).await? {
        ensure!(pod.restarts == 0, "{} restarted {} times", pod.name, pod.restarts);
    }
    Ok(())
}

async fn until_degraded(service: &Service, cause: &str) -> Result {
    wait::until(&format!("a condition that names the {cause}"), WITHIN, async || {
        let (status, reason, message) = service.condition("Degraded").await?;
        ensure!(status == "True" && message.contains(cause), "Degraded is {status} ({reason}): {message}");
        Ok(())
    })
    .await
}

fn value(count: u32) -> Vec<u8> {
    count.to_le_bytes().repeat(250_000)
}

/// A plain gRPC client of one replica.
struct Writer {
    client: KeyValueClient<Channel>,
    /// The number of values written so far.
    count: u32,
    _forward: Forward,
}

impl Writer {
    async fn connect(service: &Service) -> Result<Self> {
        let Scope { cluster, namespace } = &service.scope;
        let forward = Forward::open(cluster, namespace, &format!("pod/{}-0", service.name), CLIENT_PORT).await?;
        let endpoint = Channel::from_shared(format!("http://{}", forward.address));
        let channel = endpoint.map_err(|error| Failure(error.to_string()))?.connect_lazy();
        Ok(Writer { client: KeyValueClient::new(channel), count: 0, _forward: forward })
    }

    /// Writes 1 MB. Every value differs, so that snapshots cannot share their chunks.
    async fn put(&mut self, key: u32) -> std::result::Result<(), Status> {
        self.count += 1;
        let value = value(self.count).into();
        self.client.put(v1::PutRequest { key: key.to_string().into(), value }).await.map(drop)
    }

    /// Adds keys from `first` on until the service refuses one with `failure`, and returns that key.
    async fn fill(&mut self, first: u32, failure: &str) -> Result<u32> {
        for key in first..VALUES_MAX {
            let Err(status) = self.put(key).await else { continue };
            let is_expected = status.metadata().get("lockstep-failure").is_some_and(|code| code == failure);
            ensure!(status.code() == Code::ResourceExhausted && is_expected, "key {key} fails with {status}");
            return Ok(key);
        }
        fail!("the service accepted {VALUES_MAX} values of 1 MB")
    }
}

/// Creates a volume of its own size on each node. The default storage class does not enforce sizes.
async fn create_volumes(scope: &Scope, nodes: &[Node]) -> Result {
    let name = &scope.namespace;
    for Node { number, name: host } in nodes {
        let size = VOLUME.trim_end_matches('i');
        let mount = format!("mkdir -p /opt/{name} && mount -t tmpfs -o size={size},mode=0777 tmpfs /opt/{name}");
        scope.cluster.control(&["node", "exec", &number.to_string(), "sh", "-c", &mount]).await?;
        let volume = format!(
            "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {name}}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: PersistentVolume
metadata: {{name: {name}-{number}}}
spec:
  capacity: {{storage: {VOLUME}}}
  accessModes: [ReadWriteOnce]
  storageClassName: {name}
  local: {{path: /opt/{name}}}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{{matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [{host}]}}]}}]
"
        );
        scope.cluster.apply(&volume).await?;
    }
    Ok(())
}

/// Starts to remove the volumes. They go away with the namespace's claims.
async fn remove_volumes(scope: &Scope, nodes: &[Node]) -> Result {
    let name = &scope.namespace;
    for Node { number, .. } in nodes {
        let objects = [format!("persistentvolume/{name}-{number}"), format!("storageclass/{name}")];
        scope.cluster.kubectl(&["delete", &objects[0], &objects[1], "--wait=false", "--ignore-not-found"]).await?;
        scope.cluster.control(&["node", "exec", &number.to_string(), "umount", "-l", &format!("/opt/{name}")]).await?;
    }
    Ok(())
}
