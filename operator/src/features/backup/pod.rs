//! The pod that runs a [`Task`], with access to its store and, if it calls the replicas, the admin's credentials.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, PodSpec, PodTemplateSpec, SecretKeySelector};
use lockstep_api::resource::{BACKUP_OF_LABEL, S3Store, WorkloadIdentity};
use lockstep_types::FaultModel;
use serde_json::json;

use super::task::{Task, VOLUME};
use crate::build::command_pod::{self, CommandPod, typed};
use crate::model::consent::Shared;
use crate::model::restore;
use crate::model::validate::Service;

/// Returns the labels of the pods, and of the objects that create them.
pub fn labels(service: &Service) -> BTreeMap<String, String> {
    command_pod::labels(service, "backup", BACKUP_OF_LABEL)
}

/// Builds the template of the pod that runs `task`.
pub fn template(service: &Service, task: &Task<'_>) -> PodTemplateSpec {
    let mut pod = CommandPod::new(service, task.arguments());
    if !task.holds_state() {
        pod.reserve_little();
    }
    add_source(&mut pod, service, task);
    if matches!(task, Task::Restore(_)) && restore::is_from_own_store(service) {
        // An earlier image would reject the option.
        add_variables(&mut pod, &[("LOCKSTEP_FOLLOW_SUCCESSORS", Some("true"))]);
    }
    if matches!(task, Task::Search { .. }) {
        add_variables(&mut pod, &[("LOCKSTEP_BEFORE_FOUNDING", Some(&service.name))]);
    }
    if matches!(task, Task::Create { .. } | Task::Archive { .. }) && service.is_byzantine_site() {
        add_variables(&mut pod, &[("LOCKSTEP_TRUST_ENDPOINTS", Some("true"))]);
    }
    if task.calls_replicas() {
        add_admin(&mut pod, service);
    }
    if task.holds_state() {
        pod.mount("scratch", "/var/tmp", false, json!({"emptyDir": {}}));
    }
    pod.finish(service, labels(service))
}

/// Returns the claim or the Secret through which a pod of [`template`] reaches its store.
pub fn shared(pod: &PodSpec) -> Option<Shared<'_>> {
    let mut volumes = pod.volumes.iter().flatten();
    if let Some(claim) = volumes.find_map(|volume| volume.persistent_volume_claim.as_ref()) {
        return Some(Shared::Claim(&claim.claim_name));
    }
    let mut variables = pod.containers.iter().flat_map(|container| container.env.iter().flatten());
    let secret = variables.find_map(|variable| variable.value_from.as_ref()?.secret_key_ref.as_ref())?;
    Some(Shared::Secret(&secret.name))
}

/// Gives the pod access to the task's store or surviving volume.
fn add_source(pod: &mut CommandPod, service: &Service, task: &Task<'_>) {
    if let Some(s3) = task.store().and_then(|store| store.s3.as_ref()) {
        add_s3(pod, s3);
    }
    if let Some(volume) = task.store().and_then(|store| store.volume.as_ref()) {
        // Every command writes: a verification marks corrupt chunks, and a restore records which state it chose.
        add_claim(pod, &volume.claim_name, false);
        // A volume that only one node can attach would otherwise block a Job while the archiver runs.
        let selector = json!({"matchLabels": {BACKUP_OF_LABEL: service.name}});
        let term = json!({"labelSelector": selector, "topologyKey": "kubernetes.io/hostname"});
        let preferred = json!([{"weight": 100, "podAffinityTerm": term}]);
        pod.spec.affinity.get_or_insert_default().pod_affinity =
            Some(typed(json!({"preferredDuringSchedulingIgnoredDuringExecution": preferred})));
    }
    if let Some(volume) = task.surviving_volume() {
        add_claim(pod, &volume.claim_name, true);
        // With fsGroup, the kubelet or the storage driver may change the owner of the volume's files.
        let context = pod.spec.security_context.get_or_insert_default();
        context.fs_group_change_policy = None;
        if let Some(group) = context.fs_group.take() {
            context.supplemental_groups.get_or_insert_default().push(group);
        }
    }
}

fn add_s3(pod: &mut CommandPod, s3: &S3Store) {
    match &s3.workload_identity {
        Some(identity) => add_identity(pod, identity),
        None => add_keys(pod, &s3.credentials_secret),
    }
    let mut authority = None;
    if let Some(map) = &s3.ca_config_map {
        let source = json!({"name": map.name, "items": [{"key": map.key, "path": "ca.crt"}]});
        pod.mount("s3-ca", "/etc/lockstep/s3", true, json!({"configMap": source}));
        authority = Some("/etc/lockstep/s3/ca.crt");
    }
    let encryption = s3.encryption.as_ref();
    let uses_bucket_key = encryption.and_then(|encryption| encryption.bucket_key);
    let settings = [
        ("AWS_ENDPOINT_URL", s3.endpoint.as_deref()),
        ("AWS_REGION", Some(s3.region.as_deref().unwrap_or("us-east-1"))),
        ("LOCKSTEP_S3_CA_FILE", authority),
        ("LOCKSTEP_S3_VIRTUAL_HOSTED", s3.virtual_hosted.then_some("true")),
        ("LOCKSTEP_S3_ENCRYPTION", encryption.map(|encryption| encryption.algorithm.as_str())),
        ("LOCKSTEP_S3_KMS_KEY_ID", encryption.and_then(|encryption| encryption.kms_key_id.as_deref())),
        ("LOCKSTEP_S3_BUCKET_KEY", uses_bucket_key.map(|is_on| if is_on { "true" } else { "false" })),
    ];
    add_variables(pod, &settings);
    // An image of release 0.1.1 would ignore these variables, and upload without the encryption. It rejects the option.
    if s3.virtual_hosted || encryption.is_some() || s3.workload_identity.is_some() {
        pod.add_option("s3-settings", "2");
    }
}

fn add_keys(pod: &mut CommandPod, secret: &str) {
    let keys = [("AWS_ACCESS_KEY_ID", false), ("AWS_SECRET_ACCESS_KEY", false), ("AWS_SESSION_TOKEN", true)];
    for (key, is_optional) in keys {
        let selector = SecretKeySelector { name: secret.to_owned(), key: key.to_owned(), optional: Some(is_optional) };
        let source = EnvVarSource { secret_key_ref: Some(selector), ..Default::default() };
        let variable = EnvVar { name: key.to_owned(), value: None, value_from: Some(source) };
        pod.spec.containers[0].env.get_or_insert_default().push(variable);
    }
}

/// Mounts a token of the pod's ServiceAccount. The kubelet replaces the file before the token expires.
fn add_identity(pod: &mut CommandPod, identity: &WorkloadIdentity) {
    let audience = identity.audience.as_deref().unwrap_or("sts.amazonaws.com");
    let token = json!({"serviceAccountToken": {"audience": audience, "expirationSeconds": 3600, "path": "token"}});
    let source = json!({"projected": {"sources": [token], "defaultMode": pod.secret_mode()}});
    pod.mount("s3-identity", "/etc/lockstep/s3-identity", true, source);
    let settings = [
        ("LOCKSTEP_S3_WORKLOAD_IDENTITY", Some("true")),
        ("AWS_ROLE_ARN", Some(identity.role_arn.as_str())),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", Some("/etc/lockstep/s3-identity/token")),
        ("AWS_ENDPOINT_URL_STS", identity.sts_endpoint.as_deref()),
    ];
    add_variables(pod, &settings);
}

/// Adds the variables that have a value.
fn add_variables(pod: &mut CommandPod, settings: &[(&str, Option<&str>)]) {
    for (name, value) in settings.iter().filter(|(_, value)| value.is_some()) {
        let variable = EnvVar { name: (*name).to_owned(), value: value.map(str::to_owned), value_from: None };
        pod.spec.containers[0].env.get_or_insert_default().push(variable);
    }
}

fn add_claim(pod: &mut CommandPod, claim: &str, read_only: bool) {
    let source = json!({"persistentVolumeClaim": {"claimName": claim, "readOnly": read_only}});
    pod.mount("volume", VOLUME, read_only, source);
}

/// Gives the pod the replicas' address and the admin's credentials.
fn add_admin(pod: &mut CommandPod, service: &Service) {
    // The default timeout is meant for a person who waits. A Job should outlast a rollout.
    pod.add_replicas(service, "2m");
    match service.status.tls.as_ref().and_then(|tls| tls.admin_secret.as_ref()) {
        Some(secret) => pod.add_certificate(secret),
        None => pod.add_token(service),
    }
    if service.fault_model == FaultModel::Byzantine {
        let directory = pod.add_secret("admin-key", &service.admin_key_name());
        pod.add_option("credentials", &directory);
    }
}
