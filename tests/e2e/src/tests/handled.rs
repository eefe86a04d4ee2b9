//! A service keeps its data when its resource is orphaned, restored from a backup, stopped and reconfigured.

use std::time::Duration;

use serde_json::{Value, json};

use crate::cluster::{items, text};
use crate::scope::Scope;
use crate::service::Service;
use crate::{Result, ensure, wait};

const WITHIN: Duration = Duration::from_secs(90);
const LIMITED: &str = "  pod: {resources: {limits: {memory: 512Mi}}}\n";
const SETTINGS: &str = "  pod: {securityContext: {runAsUser: 65532, runAsGroup: 1000700000}}
  service: {type: NodePort, annotations: {example.com/balancer: internal}}
";
const OBJECTS: [&str; 6] =
    ["serviceaccount/kv", "secret/kv-admin", "service/kv", "service/kv-peers", "statefulset/kv", "pdb/kv"];

pub async fn run(scope: &Scope) -> Result {
    let service = Service::start_with(scope, "kv", 1, LIMITED).await?;
    scope.cluster.kubectl(&["lockstep", "--namespace", &scope.namespace, "kv", "put", "colour", "blue"]).await?;
    orphaned(&service).await?;
    restored(&service).await?;
    stopped_and_reconfigured(&service).await
}

async fn orphaned(service: &Service) -> Result {
    let before = service.pods().await?;
    service.scope.kubectl(&["delete", "replicatedservice", "kv", "--cascade=orphan"]).await?;
    service.change(LIMITED).await?;
    serves_its_data(service).await?;
    ensure!(service.pods().await?[0].uid == before[0].uid, "the adoption replaced the pod");
    Ok(())
}

/// Saves and recreates the objects as backup programs do: without status, UIDs and owners.
async fn restored(service: &Service) -> Result {
    let scope = &service.scope;
    let saved = scope.get(&[&OBJECTS[..], &["replicatedservice/kv"]].concat()).await?;
    scope.kubectl(&["delete", "replicatedservice", "kv", "--cascade=foreground"]).await?;
    wait::until("the deletion of the objects", WITHIN, async || {
        let left = scope
            .kubectl(&[&["get", "pod/kv-0", "--ignore-not-found", "--output=name"], &OBJECTS[..]].concat())
            .await?;
        ensure!(left.trim().is_empty(), "there is still {left}");
        Ok(())
    })
    .await?;
    let backup =
        json!({"apiVersion": "v1", "kind": "List", "items": items(&saved).iter().map(bare).collect::<Vec<_>>()});
    let created = scope.cluster.try_kubectl(&["create", "--filename", "-"], Some(&backup.to_string())).await?;
    ensure!(created.ok, "the restore fails: {}", created.err);
    serves_its_data(service).await?;

    let uid = text(&service.resource().await?, "/metadata/uid");
    for object in items(&scope.get(&OBJECTS).await?) {
        ensure!(text(object, "/metadata/ownerReferences/0/uid") == uid, "not adopted: {}", object["metadata"]);
    }
    Ok(())
}

fn bare(object: &Value) -> Value {
    let mut object = object.clone();
    object["status"].take();
    for field in ["uid", "resourceVersion", "ownerReferences", "creationTimestamp", "generation"] {
        object["metadata"].as_object_mut().expect("an object").remove(field);
    }
    if object["spec"]["clusterIP"].as_str().is_some_and(|address| address != "None") {
        (object["spec"]["clusterIP"], object["spec"]["clusterIPs"]) = (Value::Null, Value::Null);
    }
    object.as_object_mut().expect("an object").retain(|_, value| !value.is_null());
    object
}

async fn stopped_and_reconfigured(service: &Service) -> Result {
    let scope = &service.scope;
    scope.kubectl(&["scale", "replicatedservice", "kv", "--replicas=0"]).await?;
    wait::until("the stop", WITHIN, async || {
        let (status, reason, message) = service.condition("Degraded").await?;
        ensure!(status == "False" && reason == "Stopped", "Degraded is {status} ({reason}): {message}");
        Ok(())
    })
    .await?;
    ensure!(service.pods().await?.is_empty(), "a pod is left");

    // The user stays that of the image, because the test cluster's volumes ignore fsGroup.
    service.change(SETTINGS).await?;
    serves_its_data(service).await?;
    let pod = scope.get(&["pod", "kv-0"]).await?;
    let (ids, limits) = (&pod["spec"]["securityContext"], &pod["spec"]["containers"][0]["resources"]["limits"]);
    ensure!(ids["runAsGroup"] == 1_000_700_000 && ids["fsGroup"].is_null(), "{ids}");
    ensure!(limits.is_null(), "the restored StatefulSet keeps the limits {limits}");
    let clients = scope.get(&["service", "kv"]).await?;
    let annotation = &clients["metadata"]["annotations"]["example.com/balancer"];
    ensure!(clients["spec"]["type"] == "NodePort" && annotation == "internal", "{clients}");
    Ok(())
}

async fn serves_its_data(service: &Service) -> Result {
    service.until_ready(WITHIN).await?;
    let get = ["lockstep", "--namespace", &service.scope.namespace, "kv", "get", "colour"];
    let value = service.scope.cluster.kubectl(&get).await?;
    ensure!(value.trim() == "blue", "the value is {value:?}");
    Ok(())
}
