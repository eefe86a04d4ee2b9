//! A pod that runs a `lockstep` command beside the replicas, such as a backup or the delivery worker.
//!
//! It inherits the replicas' image, security context, resources and placement on nodes, once they are
//! [`proven`](crate::model::proven). It lacks their instance label, so no Service, disruption budget or anti-affinity
//! rule of the service selects it.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Affinity, Container, PodSpec, PodTemplateSpec, VolumeMount};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use lockstep_api::quantity::Amount;
use lockstep_api::resource::TrustBundle;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::tls::certificate_source;
use super::{CLIENT_PORT, TOKEN_KEY, pod_template};
use crate::model::command_pod::CONTAINER;
use crate::model::object::{MANAGER, with_user_labels};
use crate::model::validate::Service;

/// Returns the labels of such pods, and of the objects that create them. The label `of` names the service.
pub fn labels(service: &Service, component: &str, of: &str) -> BTreeMap<String, String> {
    let labels = [
        ("app.kubernetes.io/name", "lockstep"),
        ("app.kubernetes.io/component", component),
        ("app.kubernetes.io/managed-by", MANAGER),
        (of, service.name.as_str()),
    ];
    labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}

/// Converts a literal to a Kubernetes type.
pub fn typed<T: DeserializeOwned>(literal: Value) -> T {
    serde_json::from_value(literal).expect("the literal fits the type")
}

/// A pod with one container.
pub struct CommandPod {
    /// The pod as far as it has been built.
    pub spec: PodSpec,
    /// The trust bundle with which it would call the replicas.
    trust_bundle: Option<TrustBundle>,
}

impl CommandPod {
    /// Returns a pod that runs `lockstep` with these arguments, and has no credentials.
    pub fn new(service: &Service, arguments: Vec<String>) -> Self {
        let replica = pod_template(service).spec.unwrap_or_default();
        let inherited = replica.containers.into_iter().next().unwrap_or_default();
        let container = Container {
            name: CONTAINER.to_owned(),
            image: inherited.image,
            image_pull_policy: inherited.image_pull_policy,
            command: Some(vec!["/bin/lockstep".to_owned()]),
            args: Some(arguments),
            resources: inherited.resources,
            security_context: inherited.security_context,
            // An image that lacks the command writes no report.
            termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
            ..Default::default()
        };
        let node_affinity = replica.affinity.and_then(|affinity| affinity.node_affinity);
        let spec = PodSpec {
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
        };
        let trust_bundle = service.status.tls.as_ref().and_then(|tls| tls.trust_bundle.clone());
        CommandPod { spec, trust_bundle }
    }

    /// Keeps the limits of a replica, but lowers the requests to those of a command that holds no state.
    pub fn reserve_little(&mut self) {
        let Some(resources) = &mut self.spec.containers[0].resources else { return };
        for (name, small) in [("cpu", "50m"), ("memory", "128Mi")] {
            // Kubernetes takes the limit for an absent request.
            let reserved = resources.requests.iter().chain(&resources.limits).find_map(|amounts| amounts.get(name));
            if reserved.is_some_and(|reserved| Amount::parse(&reserved.0) > Amount::parse(small)) {
                resources.requests.get_or_insert_default().insert(name.to_owned(), Quantity(small.to_owned()));
            }
        }
    }

    /// Gives the pod the replicas' address, and the time for which it retries a call.
    pub fn add_replicas(&mut self, service: &Service, timeout: &str) {
        self.add_option("endpoints", &format!("{}.{}.svc:{CLIENT_PORT}", service.peers_name(), service.namespace));
        self.add_option("timeout", timeout);
        if let Some(genesis) = &service.recorded {
            self.add_option("service-id", &genesis.service.to_string());
        }
    }

    /// Gives the pod the certificate in `secret`.
    pub fn add_certificate(&mut self, secret: &str) {
        let directory = "/etc/lockstep/tls";
        let mode = Some(self.secret_mode());
        self.mount("tls", directory, true, certificate_source(secret, self.trust_bundle.as_ref(), mode));
        self.add_option("tls", directory);
    }

    /// Gives the pod the admin token.
    pub fn add_token(&mut self, service: &Service) {
        let directory = self.add_secret("admin", &service.token_name());
        self.add_option("admin-token-file", &format!("{directory}/{TOKEN_KEY}"));
    }

    /// Mounts a Secret and returns its directory.
    pub fn add_secret(&mut self, name: &str, secret: &str) -> String {
        let directory = format!("/etc/lockstep/{name}");
        let mode = self.secret_mode();
        self.mount(name, &directory, true, json!({"secret": {"secretName": secret, "defaultMode": mode}}));
        directory
    }

    /// Returns the permissions for the files of a Secret.
    pub fn secret_mode(&self) -> i32 {
        // The files belong to root and to fsGroup. Without that group, the process counts as "others".
        let has_group = self.spec.security_context.as_ref().is_some_and(|context| context.fs_group.is_some());
        if has_group { 0o440 } else { 0o444 }
    }

    /// Adds `--name=value` to the command.
    pub fn add_option(&mut self, name: &str, value: &str) {
        self.spec.containers[0].args.get_or_insert_default().push(format!("--{name}={value}"));
    }

    /// Adds the volume `name`, and mounts it at `path`.
    pub fn mount(&mut self, name: &str, path: &str, read_only: bool, mut source: Value) {
        source["name"] = name.into();
        self.spec.volumes.get_or_insert_default().push(typed(source));
        let mount = VolumeMount {
            name: name.to_owned(),
            mount_path: path.to_owned(),
            read_only: Some(read_only),
            ..Default::default()
        };
        self.spec.containers[0].volume_mounts.get_or_insert_default().push(mount);
    }

    /// Returns the template, with `labels` and those of `spec.labels` and `spec.pod`.
    pub fn finish(self, service: &Service, labels: BTreeMap<String, String>) -> PodTemplateSpec {
        let mut all_labels = with_user_labels(service, service.pod.labels.clone().unwrap_or_default());
        all_labels.extend(labels);
        let annotations = service.pod.annotations.clone();
        let metadata = ObjectMeta { labels: Some(all_labels), annotations, ..Default::default() };
        PodTemplateSpec { metadata: Some(metadata), spec: Some(self.spec) }
    }
}
