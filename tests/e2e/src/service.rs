//! Creates and inspects one `ReplicatedService`, through the Kubernetes API and through its replicas' admin API.

use std::time::Duration;

use futures::future::join_all;
use lockstep_client::{AdminClient, ReplicaStatus, Role, StatusReport};
use serde_json::Value;

use crate::cluster::{condition, items, number, text};
use crate::failure::Failure;
use crate::forward::Forward;
use crate::scope::Scope;
use crate::{Result, ensure, wait};

/// Timeout for a new service to become ready, including volume provisioning.
pub const READY_WITHIN: Duration = Duration::from_secs(60);
/// The port for client and admin calls.
pub const CLIENT_PORT: u16 = 7400;

/// A service under test.
#[derive(Clone, Debug)]
pub struct Service {
    /// The namespace of the service.
    pub scope: Scope,
    /// The name of the resource.
    pub name: String,
    /// The desired number of replicas.
    pub replicas: usize,
    /// Whether the service has the Byzantine fault model.
    pub is_byzantine: bool,
}

/// The fields of a pod that the tests use.
#[derive(Clone, Debug)]
pub struct Pod {
    /// The pod's name.
    pub name: String,
    /// The pod's UID.
    pub uid: String,
    /// The name of the node. It is empty until the pod is scheduled.
    pub node: String,
    /// The IP address. It is empty until one is assigned.
    pub ip: String,
    /// The restart count of the container.
    pub restarts: u64,
    /// Whether the pod is ready and not terminating.
    pub ready: bool,
}

impl Pod {
    /// Parses the JSON output of `kubectl get`.
    pub fn read(pod: &Value) -> Self {
        let ready = condition(pod, "Ready").is_some_and(|ready| ready["status"] == "True");
        Pod {
            name: text(pod, "/metadata/name"),
            uid: text(pod, "/metadata/uid"),
            node: text(pod, "/spec/nodeName"),
            ip: text(pod, "/status/podIP"),
            restarts: number(pod, "/status/containerStatuses/0/restartCount"),
            ready: ready && pod["metadata"]["deletionTimestamp"].is_null(),
        }
    }

    /// Whether the pod was replaced or its container restarted since `before`.
    pub fn restarted_since(&self, before: &Pod) -> bool {
        self.uid != before.uid || self.restarts > before.restarts
    }
}

/// Returns the manifest of a service. `more` is appended to the spec.
pub fn manifest(name: &str, replicas: usize, more: &str) -> String {
    format!(
        "apiVersion: lockstep.dev/v1alpha1
kind: ReplicatedService
metadata: {{name: {name}}}
spec:
  replicas: {replicas}
  faultModel: Crash
  stateMachine: {{builtin: KeyValue}}
  storage: {{size: 100Mi}}
{more}"
    )
}

impl Service {
    /// Applies a resource without waiting for it.
    pub async fn apply(scope: &Scope, name: &str, replicas: usize, more: &str) -> Result<Self> {
        let service = Service { scope: scope.clone(), name: name.to_owned(), replicas, is_byzantine: false };
        service.change(more).await?;
        Ok(service)
    }

    /// Applies a resource, and waits until it is ready.
    pub async fn start(scope: &Scope, name: &str, replicas: usize) -> Result<Self> {
        Self::start_with(scope, name, replicas, "").await
    }

    /// Like [`Self::start`], with `more` appended to the spec.
    pub async fn start_with(scope: &Scope, name: &str, replicas: usize, more: &str) -> Result<Self> {
        let service = Self::apply(scope, name, replicas, more).await?;
        service.until_ready(READY_WITHIN).await?;
        Ok(service)
    }

    /// Applies the resource again, with `more` in its spec.
    pub async fn change(&self, more: &str) -> Result {
        self.scope.apply(&self.manifest(more)).await
    }

    /// Returns the manifest of this service, with `more` in its spec.
    pub fn manifest(&self, more: &str) -> String {
        let model = if self.is_byzantine { "faultModel: Byzantine" } else { "faultModel: Crash" };
        manifest(&self.name, self.replicas, more).replace("faultModel: Crash", model)
    }

    /// Deletes the resource, and waits until its pods are gone.
    pub async fn delete(&self) -> Result {
        self.scope.kubectl(&["delete", "replicatedservice", &self.name]).await?;
        wait::until(&format!("the pods of {} gone", self.name), READY_WITHIN, async || {
            let left: Vec<_> = self.pods().await?.into_iter().map(|pod| pod.name).collect();
            ensure!(left.is_empty(), "there are still {left:?}");
            Ok(())
        })
        .await
    }

    /// Fetches the resource.
    pub async fn resource(&self) -> Result<Value> {
        self.scope.get(&["replicatedservice", &self.name]).await
    }

    /// The pods, in the order of their ordinals.
    pub async fn pods(&self) -> Result<Vec<Pod>> {
        let list = self.scope.get(&["pods", "--selector", &self.selector()]).await?;
        Ok(items(&list).iter().map(Pod::read).collect())
    }

    /// Waits until the resource reports Ready for its current generation and all pods are ready.
    pub async fn until_ready(&self, within: Duration) -> Result {
        wait::until(&format!("{} ready", self.name), within, async || self.is_ready().await).await
    }

    /// Fails with the reason if the service is not ready.
    pub async fn is_ready(&self) -> Result {
        let pods = self.pods().await?;
        let waiting: Vec<_> = pods.iter().filter(|pod| !pod.ready).map(|pod| pod.name.as_str()).collect();
        ensure!(pods.len() == self.replicas, "{} of {} pods are there", pods.len(), self.replicas);
        ensure!(waiting.is_empty(), "not ready: {waiting:?}");
        let resource = self.resource().await?;
        let ready = condition(&resource, "Ready").cloned().unwrap_or_default();
        ensure!(ready["status"] == "True", "Ready is {} ({}): {}", ready["status"], ready["reason"], ready["message"]);
        let (observed, generation) =
            (number(&resource, "/status/observedGeneration"), number(&resource, "/metadata/generation"));
        ensure!(observed == generation, "the status is of generation {observed}, not {generation}");
        let count = number(&resource, "/status/readyReplicas");
        ensure!(count as usize == self.replicas, "status.readyReplicas is {count}");
        Ok(())
    }

    /// Fetches the status of the replica in `pod`.
    pub async fn status(&self, pod: &str) -> Result<ReplicaStatus> {
        Ok(self.report(pod).await?.status)
    }

    /// Fetches the full status report of the replica in `pod`.
    pub async fn report(&self, pod: &str) -> Result<StatusReport> {
        let forward =
            Forward::open(&self.scope.cluster, &self.scope.namespace, &format!("pod/{pod}"), CLIENT_PORT).await?;
        Ok(AdminClient::connect(&forward.address, None)?.status_report().await?)
    }

    /// Returns the pod and status of each replica that responds.
    pub async fn statuses(&self) -> Result<Vec<(Pod, ReplicaStatus)>> {
        let pods = self.pods().await?;
        let answers = join_all(pods.iter().map(|pod| self.status(&pod.name))).await;
        Ok(pods.into_iter().zip(answers).filter_map(|(pod, answer)| Some((pod, answer.ok()?))).collect())
    }

    /// Returns the pod and status of the leader with the highest view.
    pub async fn leader(&self) -> Result<(Pod, ReplicaStatus)> {
        let leads = |found: &(Pod, ReplicaStatus)| found.1.role == Role::Leader;
        let statuses = self.statuses().await?;
        let leader = statuses.into_iter().filter(leads).max_by_key(|(_, status)| status.view);
        leader.ok_or_else(|| Failure(format!("no replica of {} reports that it is the leader", self.name)))
    }

    /// Waits until all replicas have the same head, applied height and digest.
    pub async fn until_equal(&self, within: Duration) -> Result<Vec<(Pod, ReplicaStatus)>> {
        wait::until(&format!("all replicas of {} equal", self.name), within, async || {
            let statuses = self.statuses().await?;
            ensure!(statuses.len() == self.replicas, "only {} replicas answer", statuses.len());
            let pointers: Vec<_> = statuses.iter().map(|(_, s)| (s.head.get(), s.applied.get(), s.digest)).collect();
            ensure!(pointers.iter().all(|pointer| *pointer == pointers[0]), "(head, applied, digest): {pointers:?}");
            Ok(statuses)
        })
        .await
    }

    /// The status, reason and message of a condition of the resource.
    pub async fn condition(&self, type_: &str) -> Result<(String, String, String)> {
        let found = condition(&self.resource().await?, type_).cloned().unwrap_or_default();
        Ok((text(&found, "/status"), text(&found, "/reason"), text(&found, "/message")))
    }

    /// Returns the related pod of each event with this reason, in chronological order.
    pub async fn events(&self, reason: &str) -> Result<Vec<String>> {
        let list = self.scope.get(&["events.events.k8s.io"]).await?;
        let about = |event: &&Value| text(event, "/regarding/name") == self.name && text(event, "/reason") == reason;
        let mut events: Vec<_> = items(&list)
            .iter()
            .filter(about)
            .map(|event| (text(event, "/eventTime"), text(event, "/related/name")))
            .collect();
        events.sort();
        Ok(events.into_iter().map(|(_, pod)| pod).collect())
    }

    /// Returns the label selector of the replica pods.
    pub fn selector(&self) -> String {
        format!("app.kubernetes.io/instance={},app.kubernetes.io/component=replica", self.name)
    }

    /// Returns the in-cluster address of the client Service.
    pub fn endpoint(&self) -> String {
        format!("{}.{}.svc:{CLIENT_PORT}", self.name, self.scope.namespace)
    }

    /// Returns the in-cluster address of the headless Service, which resolves to every replica.
    pub fn peers_endpoint(&self) -> String {
        format!("{}-peers.{}.svc:{CLIENT_PORT}", self.name, self.scope.namespace)
    }
}
