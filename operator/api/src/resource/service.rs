//! `spec.service`. The doc comments become the field descriptions in the CRD.

use std::collections::BTreeMap;

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use crate::rules;

/// Settings for the Service that clients connect to.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = rules::SERVICE_LABELS, validation = rules::SERVICE_ANNOTATIONS)]
#[x_kube(validation = rules::SERVICE_EXTERNAL, validation = rules::SERVICE_BALANCER)]
#[non_exhaustive]
pub struct ServiceSettings {
    /// ClusterIP (the default), NodePort or LoadBalancer. Set spec.tls.clients to Required before you expose the
    /// client port to a network that you do not trust.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = rules::SERVICE_TYPE)]
    pub type_: Option<String>,

    /// Additional annotations, such as those that configure a load balancer.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxProperties" = 32))]
    pub annotations: Option<BTreeMap<String, String>>,

    /// Additional labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxProperties" = 32))]
    pub labels: Option<BTreeMap<String, String>>,

    /// The port on each node, for the types NodePort and LoadBalancer. By default, Kubernetes chooses one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::NODE_PORT)]
    pub node_port: Option<i32>,

    /// Cluster or Local, for the types NodePort and LoadBalancer.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = rules::TRAFFIC_POLICY)]
    pub external_traffic_policy: Option<String>,

    /// The implementation of the load balancer. Kubernetes does not allow changing it while the type is LoadBalancer.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 317))]
    pub load_balancer_class: Option<String>,

    /// The networks, in CIDR notation, from which the load balancer accepts clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub load_balancer_source_ranges: Option<Vec<String>>,

    /// SingleStack (the default), PreferDualStack or RequireDualStack.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = rules::IP_FAMILY_POLICY)]
    pub ip_family_policy: Option<String>,

    /// The protocol that the port declares to meshes and gateways. Defaults to tcp if spec.tls is set, and to
    /// kubernetes.io/h2c otherwise. Use tcp in a mesh.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 317))]
    pub app_protocol: Option<String>,
}
