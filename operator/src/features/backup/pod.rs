//! The pod that runs a [`Task`].
//!
//! It inherits the replicas' image, security context, resources and placement on nodes. It lacks their instance label,
//! so no Service, disruption budget or anti-affinity rule of the service selects it.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Affinity, Container, EnvVar, EnvVarSource, PodSpec, PodTemplateSpec, ResourceRequirements, SecretKeySelector,
    VolumeMount,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use lockstep_api::quantity::Amount;
use lockstep_api::resource::{BACKUP_OF_LABEL, S3Store};
use lockstep_types::FaultModel;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::task::{Task, VOLUME};
use crate::build::{self, CLIENT_PORT, TOKEN_KEY};
use crate::model::object::MANAGER;
use crate::model::validate::Service;

/// The name of the only container.
pub const CONTAINER: &str = "lockstep";

/// Returns the labels of the pods, and of the objects that create them.
pub fn labels(service: &Service) -> BTreeMap<String, String> {
    let labels = [
        ("app.kubernetes.io/name", "lockstep"),
        ("app.kubernetes.io/component", "backup"),
        ("app.kubernetes.io/managed-by", MANAGER),
        (BACKUP_OF_LABEL, service.name.as_str()),
    ];
    labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}

/// Builds the template of the pod that runs `task`.
pub fn template(service: &Service, task: &Task<'_>) -> PodTemplateSpec {
    let replica = build::pod_template(service).spec.unwrap_or_default();
    let inherited = replica.containers.into_iter().next().unwrap_or_default();
    let container = Container {
        name: CONTAINER.to_owned(),
        image: inherited.image,
        image_pull_policy: inherited.image_pull_policy,
        command: Some(vec!["/bin/lockstep".to_owned()]),
        args: Some(task.arguments()),
        resources: inherited.resources.map(|resources| resources_of(task, resources)),
        security_context: inherited.security_context,
        // An image that lacks the command writes no report.
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        ..Default::default()
    };
    let node_affinity = replica.affinity.and_then(|affinity| affinity.node_affinity);
    let mut pod = Builder(PodSpec {
        containers: vec![container],
        service_account_name: replica.service_account_name,
        automount_service_account_token: Some(false),
        enable_service_links: Some(false),
        security_context: replica.security_context,
        node_selector: replica.node_selector,
        tolerations: replica.tolerations,
        affinity: Some(Affinity { node_affinity, ..Default::default() }),
        priority_class_name: replica.priority_class_name,
        image_pull_secrets: replica.image_pull_secrets,
        ..Default::default()
    });
    pod.add_source(service, task);
    if task.calls_replicas() {
        pod.add_admin(service);
    }
    let mut all_labels = service.pod.labels.clone().unwrap_or_default();
    all_labels.extend(labels(service));
    let annotations = service.pod.annotations.clone();
    let metadata = ObjectMeta { labels: Some(all_labels), annotations, ..Default::default() };
    PodTemplateSpec { metadata: Some(metadata), spec: Some(pod.0) }
}

/// A command that holds a state gets the resources of a replica. The others keep its limits but reserve little.
fn resources_of(task: &Task<'_>, mut resources: ResourceRequirements) -> ResourceRequirements {
    for (name, small) in [("cpu", "50m"), ("memory", "128Mi")].into_iter().filter(|_| !task.holds_state()) {
        // Kubernetes takes the limit for an absent request.
        let reserved = resources.requests.iter().chain(&resources.limits).find_map(|amounts| amounts.get(name));
        if reserved.is_some_and(|reserved| Amount::parse(&reserved.0) > Amount::parse(small)) {
            resources.requests.get_or_insert_default().insert(name.to_owned(), Quantity(small.to_owned()));
        }
    }
    resources
}

/// Converts a literal to a Kubernetes type.
pub fn typed<T: DeserializeOwned>(literal: Value) -> T {
    serde_json::from_value(literal).expect("the literal fits the type")
}

/// A pod with one container.
struct Builder(PodSpec);

impl Builder {
    /// Gives the pod access to the task's store or surviving volume.
    fn add_source(&mut self, service: &Service, task: &Task<'_>) {
        if let Some(s3) = task.store().and_then(|store| store.s3.as_ref()) {
            self.add_s3(s3);
        }
        if let Some(volume) = task.store().and_then(|store| store.volume.as_ref()) {
            // Every command writes: a verification marks corrupt chunks, and a restore records which state it chose.
            self.add_claim(&volume.claim_name, false);
            // A volume that only one node can attach would otherwise block a Job while the archiver runs.
            let selector = json!({"matchLabels": {BACKUP_OF_LABEL: service.name}});
            let term = json!({"labelSelector": selector, "topologyKey": "kubernetes.io/hostname"});
            let preferred = json!([{"weight": 100, "podAffinityTerm": term}]);
            self.0.affinity.get_or_insert_default().pod_affinity =
                Some(typed(json!({"preferredDuringSchedulingIgnoredDuringExecution": preferred})));
        }
        if let Some(volume) = task.surviving_volume() {
            self.add_claim(&volume.claim_name, true);
            // With fsGroup, the kubelet or the storage driver may change the owner of the volume's files.
            let context = self.0.security_context.get_or_insert_default();
            context.fs_group_change_policy = None;
            if let Some(group) = context.fs_group.take() {
                context.supplemental_groups.get_or_insert_default().push(group);
            }
        }
    }

    fn add_s3(&mut self, s3: &S3Store) {
        for (key, optional) in
            [("AWS_ACCESS_KEY_ID", false), ("AWS_SECRET_ACCESS_KEY", false), ("AWS_SESSION_TOKEN", true)]
        {
            let (name, key) = (s3.credentials_secret.clone(), key.to_owned());
            let secret_key_ref = Some(SecretKeySelector { name, key: key.clone(), optional: Some(optional) });
            let value_from = Some(EnvVarSource { secret_key_ref, ..Default::default() });
            self.0.containers[0].env.get_or_insert_default().push(EnvVar { name: key, value: None, value_from });
        }
        let authority = s3.ca_config_map.as_ref().map(|map| {
            let source = json!({"name": map.name, "items": [{"key": map.key, "path": "ca.crt"}]});
            self.mount("s3-ca", "/etc/lockstep/s3", true, json!({"configMap": source}));
            "/etc/lockstep/s3/ca.crt".to_owned()
        });
        let settings = [
            ("AWS_ENDPOINT_URL", s3.endpoint.clone()),
            ("AWS_REGION", Some(s3.region.clone().unwrap_or_else(|| "us-east-1".to_owned()))),
            ("LOCKSTEP_S3_CA_FILE", authority),
        ];
        for (name, value) in settings.into_iter().filter(|(_, value)| value.is_some()) {
            let variable = EnvVar { name: name.to_owned(), value, value_from: None };
            self.0.containers[0].env.get_or_insert_default().push(variable);
        }
    }

    fn add_claim(&mut self, claim: &str, read_only: bool) {
        let source = json!({"persistentVolumeClaim": {"claimName": claim, "readOnly": read_only}});
        self.mount("volume", VOLUME, read_only, source);
    }

    /// Gives the pod the replicas' address and the admin's credentials.
    fn add_admin(&mut self, service: &Service) {
        self.add_option("endpoints", &format!("{}.{}.svc:{CLIENT_PORT}", service.peers_name(), service.namespace));
        // The default is meant for a person who waits. A Job should outlast a rollout.
        self.add_option("timeout", "2m");
        if let Some(genesis) = &service.recorded {
            self.add_option("service-id", &genesis.service.to_string());
        }
        match service.status.tls.as_ref().and_then(|tls| tls.admin_secret.as_ref()) {
            Some(secret) => {
                let directory = self.add_secret("tls", secret);
                self.add_option("tls", &directory);
            }
            None => {
                let directory = self.add_secret("admin", &service.token_name());
                self.add_option("admin-token-file", &format!("{directory}/{TOKEN_KEY}"));
            }
        }
        if service.fault_model == FaultModel::Byzantine {
            let directory = self.add_secret("admin-key", &service.admin_key_name());
            self.add_option("credentials", &directory);
        }
    }

    /// Mounts a Secret and returns its directory.
    fn add_secret(&mut self, name: &str, secret: &str) -> String {
        // The files belong to root and to fsGroup. Without that group, the process counts as "others".
        let has_group = self.0.security_context.as_ref().is_some_and(|context| context.fs_group.is_some());
        let (directory, mode) = (format!("/etc/lockstep/{name}"), if has_group { 0o440 } else { 0o444 });
        self.mount(name, &directory, true, json!({"secret": {"secretName": secret, "defaultMode": mode}}));
        directory
    }

    fn add_option(&mut self, name: &str, value: &str) {
        self.0.containers[0].args.get_or_insert_default().push(format!("--{name}={value}"));
    }

    fn mount(&mut self, name: &str, path: &str, read_only: bool, mut source: Value) {
        source["name"] = name.into();
        self.0.volumes.get_or_insert_default().push(typed(source));
        let (name, mount_path) = (name.to_owned(), path.to_owned());
        let mount = VolumeMount { name, mount_path, read_only: Some(read_only), ..Default::default() };
        self.0.containers[0].volume_mounts.get_or_insert_default().push(mount);
    }
}
