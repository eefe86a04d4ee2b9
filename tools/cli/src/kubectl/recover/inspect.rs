//! Runs `lockstep recover --inspect` in one pod for each volume of a service. The [`survey`](super::survey) of
//! other sites runs in the same kind of pod.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec};
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, Resource, ResourceExt};
use lockstep_api::resource::{BACKUP_OF_LABEL, ReplicatedService};
use lockstep_backup::recover::{Inspection, VolumeReport};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, RecoverArgs, local_voters};
use crate::CliError;
use crate::kubectl::k8s::access::{Access, refused};
use crate::kubectl::k8s::gather::{self, REPLICA};

/// The name of the container, and the value of the component label.
pub const INSPECTION: &str = "inspection";
/// The time after which Kubernetes ends a pod, even if the plugin is gone.
const DEADLINE_SECONDS: i64 = 3600;

/// What a pod does.
pub struct Task<'a> {
    /// The part of the pod's name that says what it inspects.
    pub subject: String,
    /// The arguments of `lockstep`.
    pub arguments: &'a [&'a str],
    /// The source of the volume that the pod reads at `/volume`.
    pub volume: Value,
    /// The node on which the pod must run, if any.
    pub node: Option<String>,
}

/// A pod whose command has ended.
pub struct Ended {
    /// The name of the pod.
    pub pod: String,
    /// Its termination message.
    pub message: String,
}

/// Returns a report for each claim that the service has or should have. Its path is the name of the claim.
///
/// # Errors
/// Fails if the API server rejects a request. An unreadable volume is reported as unusable.
pub async fn volumes(
    access: &Access,
    service: &ReplicatedService,
    replicas: &[Pod],
    args: &RecoverArgs,
) -> Result<Vec<VolumeReport>, CliError> {
    let template = template(access, service).await?;
    let service_id = service.status.as_ref().and_then(|status| status.service_id.as_ref());

    let reports = claims(access, service).await?.into_iter().map(async |(claim_name, claim)| {
        let loss = match &claim {
            Some(claim) => why_lost(claim),
            None => Some("the claim does not exist"),
        };
        let found = match loss {
            Some(why) => Err(format!("lost; {why}")),
            None => {
                let pod = pod(service, &template, inspection_of(&claim_name, replicas), args)?;
                run(access, &pod, args).await?.and_then(|ended| parse_termination_message(&ended.message))
            }
        };
        Ok(match found {
            Ok(report) if report.error.is_none() && service_id.is_some_and(|id| *id != report.service) => {
                VolumeReport::unusable(claim_name, format!("it belongs to service {}", report.service))
            }
            Ok(mut report) => {
                report.path = claim_name;
                report
            }
            Err(why) => VolumeReport::unusable(claim_name, why),
        })
    });
    try_join_all(reports).await
}

/// Returns the template of the replicas' pods.
///
/// # Errors
/// Fails if the StatefulSet cannot be read.
pub async fn template(access: &Access, service: &ReplicatedService) -> Result<PodTemplateSpec, CliError> {
    let api: Api<StatefulSet> = Api::namespaced(access.client.clone(), &access.namespace);
    let set = api.get(&service.name_any()).await;
    let set = set.map_err(|error| refused("get statefulsets", &access.namespace, &error))?;
    Ok(set.spec.unwrap_or_default().template)
}

/// Returns the service's claims by name, and `None` for each that a voter should have. A claim that was created by hand
/// has no labels, so they are selected by name.
async fn claims(
    access: &Access,
    service: &ReplicatedService,
) -> Result<BTreeMap<String, Option<PersistentVolumeClaim>>, CliError> {
    let api: Api<PersistentVolumeClaim> = Api::namespaced(access.client.clone(), &access.namespace);
    let listed = api.list(&ListParams::default()).await;
    let listed = listed.map_err(|error| refused("list persistentvolumeclaims", &access.namespace, &error))?.items;
    let prefix = format!("data-{}-", service.name_any());
    let is_own = |name: &str| name.strip_prefix(&prefix).is_some_and(|ordinal| ordinal.parse::<u8>().is_ok());

    let mut claims = BTreeMap::new();
    for ordinal in 0..local_voters(service) {
        claims.insert(format!("{prefix}{ordinal}"), None);
    }
    for claim in listed {
        let name = claim.name_any();
        if is_own(&name) {
            claims.insert(name, Some(claim));
        }
    }
    Ok(claims)
}

/// Returns why no pod can read an existing claim, or `None` if one can.
fn why_lost(claim: &PersistentVolumeClaim) -> Option<&'static str> {
    if claim.metadata.deletion_timestamp.is_some() {
        return Some("the claim is being deleted, so no pod can mount it");
    }
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
    if phase != Some("Bound") {
        return Some("the claim has no volume");
    }
    None
}

/// Returns the task of inspecting `claim`.
fn inspection_of(claim: &str, replicas: &[Pod]) -> Task<'static> {
    // Most volumes can be attached to only one node.
    let mounting_pod = replicas.iter().find(|pod| format!("data-{}", pod.name_any()) == claim);
    let node = mounting_pod
        .filter(|pod| pod.metadata.deletion_timestamp.is_none())
        .and_then(|pod| pod.spec.as_ref()?.node_name.clone());
    Task {
        subject: claim.to_owned(),
        arguments: &["recover", "/volume", "--inspect", "--report=/dev/termination-log"],
        volume: json!({"persistentVolumeClaim": {"claimName": claim, "readOnly": true}}),
        node,
    }
}

/// Builds the pod for `task`, from the `template` of the replicas.
///
/// # Errors
/// Fails if the API's types have changed.
pub fn pod(
    service: &ReplicatedService,
    template: &PodTemplateSpec,
    task: Task<'_>,
    args: &RecoverArgs,
) -> Result<Pod, CliError> {
    let replica_spec = template.spec.clone().unwrap_or_default();
    let replica = replica_spec.containers.into_iter().find(|container| container.name == REPLICA).unwrap_or_default();
    // With fsGroup, the kubelet or the storage driver may change the owner of the volume's files.
    let mut context = replica_spec.security_context.unwrap_or_default();
    context.fs_group_change_policy = None;
    let groups = context.supplemental_groups.get_or_insert_default();
    if let Some(group) = context.fs_group.take() {
        groups.push(group);
    }

    let Task { subject, arguments, mut volume, node } = task;
    volume["name"] = "volume".into();
    let command = [&["/bin/lockstep"], arguments].concat();
    let node_selector = if node.is_none() { replica_spec.node_selector } else { None };

    let mut labels = service.spec.pod.as_ref().and_then(|pod| pod.labels.clone()).unwrap_or_default();
    labels.extend([
        ("app.kubernetes.io/component".into(), INSPECTION.into()),
        (BACKUP_OF_LABEL.into(), service.name_any()),
    ]);
    let pod = json!({
        "metadata": {
            "generateName": format!("inspect-{subject}-"),
            "labels": labels,
            "ownerReferences": Vec::from_iter(service.owner_ref(&())),
        },
        "spec": {
            "restartPolicy": "Never",
            "activeDeadlineSeconds": DEADLINE_SECONDS,
            "terminationGracePeriodSeconds": 1,
            "serviceAccountName": replica_spec.service_account_name,
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "securityContext": context,
            "nodeSelector": node_selector,
            "nodeName": node,
            "tolerations": replica_spec.tolerations,
            "priorityClassName": replica_spec.priority_class_name,
            "imagePullSecrets": replica_spec.image_pull_secrets,
            "containers": [{
                "name": INSPECTION,
                "image": args.image.clone().or(replica.image),
                "imagePullPolicy": replica.image_pull_policy,
                "command": command,
                // The node may have no room for the requests of a second replica.
                "resources": {
                    "requests": {"cpu": "10m", "memory": "32Mi"},
                    "limits": replica.resources.and_then(|resources| resources.limits),
                },
                "securityContext": replica.security_context,
                "terminationMessagePolicy": "FallbackToLogsOnError",
                "volumeMounts": [{"name": "volume", "mountPath": "/volume", "readOnly": true}],
            }],
            "volumes": [volume],
        },
    });
    serde_json::from_value(pod).map_err(CliError::failed)
}

/// Runs a pod to its end, or returns the reason why its command did not run.
///
/// # Errors
/// Fails if the API server rejects a request.
pub async fn run(access: &Access, pod: &Pod, args: &RecoverArgs) -> Result<Result<Ended, String>, CliError> {
    let api: Api<Pod> = Api::namespaced(access.client.clone(), &access.namespace);
    let created = api.create(&PostParams::default(), pod).await;
    let mut pod = created.map_err(|error| refused("create pods", &access.namespace, &error))?;
    let started = Instant::now();
    loop {
        if let Some(result) = outcome(&pod, started.elapsed() > args.timeout) {
            return Ok(result);
        }
        sleep(POLL_INTERVAL).await;
        match api.get_opt(&pod.name_any()).await.map_err(|error| refused("get pods", &access.namespace, &error))? {
            Some(found) => pod = found,
            None => return Ok(Err("the pod that inspects it was deleted; its node may be down".to_owned())),
        }
    }
}

/// Returns the result of a pod that has ended, or that `is_late` and has not started.
fn outcome(pod: &Pod, is_late: bool) -> Option<Result<Ended, String>> {
    let state = gather::container(pod, INSPECTION).and_then(|container| container.state.clone()).unwrap_or_default();
    if let Some(ended) = state.terminated {
        let message = ended.message.or(ended.reason).unwrap_or_default();
        return Some(Ok(Ended { pod: pod.name_any(), message }));
    }

    let status = pod.status.clone().unwrap_or_default();
    let has_failed = status.phase.as_deref() == Some("Failed");
    let has_timed_out = is_late && state.running.is_none();
    if !has_failed && !has_timed_out {
        return None;
    }
    let unscheduled = status.conditions.into_iter().flatten().find(|condition| condition.type_ == "PodScheduled");
    let waiting = state.waiting.and_then(|waiting| waiting.message.or(waiting.reason));
    let cause = status.message.or(waiting).or(unscheduled.and_then(|condition| condition.message));
    Some(Err(format!("no pod could read it: {}", cause.as_deref().unwrap_or("its node does not respond"))))
}

/// Reads the message of an inspection that has ended. It holds a report, an error in JSON, or the end of the log.
fn parse_termination_message(message: &str) -> Result<VolumeReport, String> {
    if let Ok(mut inspection) = serde_json::from_str::<Inspection>(message)
        && let Some(report) = inspection.volumes.pop()
    {
        return Ok(report);
    }
    let json: Value = serde_json::from_str(message).unwrap_or_default();
    Err(match json["error"].as_str() {
        Some(error) => format!("the inspection failed: {error}"),
        None if message.contains("unrecognized subcommand") => "the image is too old; pass --image".to_owned(),
        None => format!("the inspection failed: {}", message.trim()),
    })
}

/// Deletes the service's inspection pods, which would keep their claims from being deleted.
pub async fn remove_pods(access: &Access, service: &ReplicatedService) {
    let api: Api<Pod> = Api::namespaced(access.client.clone(), &access.namespace);
    let selector = format!("app.kubernetes.io/component={INSPECTION},{BACKUP_OF_LABEL}={}", service.name_any());
    let removed = async {
        for pod in api.list(&ListParams::default().labels(&selector)).await? {
            api.delete(&pod.name_any(), &DeleteParams::default()).await?;
        }
        Ok(())
    };
    if let Err(error) = removed.await {
        eprintln!("kubectl lockstep: failed to delete the pods with {selector}: {}", gather::api_message(&error));
    }
}
