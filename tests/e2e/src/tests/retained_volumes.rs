//! Volumes are retained when their resource is deleted. A new resource of the same name adopts them only if it names
//! their service id. With `onDelete: Delete`, volumes are deleted with the resource but not with the StatefulSet.

use std::time::Duration;

use serde_json::Value;

use crate::cluster::{OPERATOR_NAMESPACE, condition, items, text};
use crate::forward::Forward;
use crate::scope::Scope;
use crate::service::{CLIENT_PORT, READY_WITHIN, Service};
use crate::unary::Unary;
use crate::{Result, ensure, wait};

const REFUSED_WITHIN: Duration = Duration::from_secs(40);
const WITHIN: Duration = Duration::from_secs(30);

pub async fn run(scope: &Scope) -> Result {
    let service = Service::start(scope, "kv", 3).await?;
    let id = text(&service.resource().await?, "/status/serviceId");
    let version = connect(&service).await?.put("colour", "blue").await?;
    ensure!(version == 1, "the first put gives version {version}");

    service.delete().await?;
    let claims = scope.get(&["persistentvolumeclaims", "--selector", &service.selector()]).await?;
    ensure!(items(&claims).len() == 3, "{} claims of three are kept", items(&claims).len());

    // The API server admits this resource and the operator refuses it. The refusal must not block another service.
    service.change("").await?;
    let other = Service::apply(scope, "other", 1, "").await?;
    wait::until("the refusal over kept volumes", REFUSED_WITHIN, async || {
        let resource = service.resource().await?;
        let ready = condition(&resource, "Ready").cloned().unwrap_or_default();
        let degraded = condition(&resource, "Degraded").cloned().unwrap_or_default();
        ensure!(degraded["status"] == "True" && degraded["reason"] == "VolumesFromAnotherService", "{ready}");
        let message = text(&ready, "/message");
        for part in [&format!("spec.serviceId: \"{id}\""), "to adopt it", "to discard its data", "data-kv-0"] {
            ensure!(message.contains(part), "the message has no {part:?}: {message}");
        }
        Ok(())
    })
    .await?;
    other.until_ready(READY_WITHIN).await?;
    // No pod may run on the retained volumes yet, because the replicas would elect a leader and serve clients.
    let pods: Vec<_> = service.pods().await?.into_iter().map(|pod| pod.name).collect();
    ensure!(pods.is_empty(), "pods run on the retained volumes: {pods:?}");
    let refused = service.resource().await?;
    ensure!(
        refused["status"]["genesis"].is_null(),
        "a genesis was recorded despite retained volumes: {}",
        refused["status"]
    );

    service.change(&format!("  serviceId: \"{id}\"")).await?;
    service.until_ready(READY_WITHIN).await?;
    let adopted = text(&service.resource().await?, "/status/serviceId");
    ensure!(adopted == id, "service {adopted} instead of {id}");
    let value = connect(&service).await?.get("colour").await?;
    ensure!(value == "blue", "the adopted volumes hold {value:?}");
    deleted_only_with_resource(&service).await
}

async fn deleted_only_with_resource(service: &Service) -> Result {
    let set = r#"{"spec":{"storage":{"onDelete":"Delete"}}}"#;
    service.scope.kubectl(&["patch", "replicatedservice", "kv", "--type", "merge", "--patch", set]).await?;
    let claims = async || -> Result<Vec<Value>> {
        let claims = service.scope.get(&["persistentvolumeclaims", "--selector", &service.selector()]).await?;
        Ok(items(&claims).to_vec())
    };
    wait::until("claims owned by the resource", WITHIN, async || {
        let owners: Vec<_> =
            claims().await?.iter().map(|claim| text(claim, "/metadata/ownerReferences/0/kind")).collect();
        ensure!(owners == ["ReplicatedService"; 3], "their owners are {owners:?}");
        Ok(())
    })
    .await?;
    let before = service.pods().await?;
    service.scope.kubectl(&["delete", "statefulset", "kv"]).await?;
    wait::until("the pods of another StatefulSet", READY_WITHIN, async || {
        super::rollout::all_replaced(service, &before).await?;
        service.is_ready().await
    })
    .await?;
    let value = connect(service).await?.get("colour").await?;
    ensure!(value == "blue", "after the StatefulSet was deleted, the value is {value:?}");
    ensure!(has_metric(service).await?, "the operator has no metric for {}", service.name);
    service.delete().await?;
    wait::until("removal of the deleted service's metric", WITHIN, async || {
        ensure!(!has_metric(service).await?, "the operator still exports it");
        Ok(())
    })
    .await?;
    wait::until("no claims", WITHIN, async || {
        let left = claims().await?.len();
        ensure!(left == 0, "{left} are left");
        Ok(())
    })
    .await
}

/// Whether the operator exports the readiness of this service.
async fn has_metric(service: &Service) -> Result<bool> {
    let cluster = &service.scope.cluster;
    let pods = cluster.get(&["pods", "--namespace", OPERATOR_NAMESPACE]).await?;
    let operator = items(&pods).first().map(|pod| text(pod, "/metadata/name")).unwrap_or_default();
    let path = format!("/api/v1/namespaces/{OPERATOR_NAMESPACE}/pods/{operator}:8080/proxy/metrics");
    let page = cluster.kubectl(&["get", "--raw", &path]).await?;
    let labels = [&service.scope.namespace, &service.name].map(|value| format!("\"{value}\""));
    let mut series = page.lines().filter(|line| line.starts_with("lockstep_operator_resource_ready{"));
    Ok(series.any(|line| labels.iter().all(|label| line.contains(label))))
}

/// Opens a new connection, because the pods change during the test.
async fn connect(service: &Service) -> Result<Connected> {
    let target = format!("service/{}", service.name);
    let forward = Forward::open(&service.scope.cluster, &service.scope.namespace, &target, CLIENT_PORT).await?;
    let unary = Unary::connect(&forward.address).await?;
    Ok(Connected { unary, _forward: forward })
}

struct Connected {
    unary: Unary,
    _forward: Forward,
}

impl std::ops::Deref for Connected {
    type Target = Unary;
    fn deref(&self) -> &Unary {
        &self.unary
    }
}

impl std::ops::DerefMut for Connected {
    fn deref_mut(&mut self) -> &mut Unary {
        &mut self.unary
    }
}
