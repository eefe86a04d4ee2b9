//! `spec.site` and `status.sites`. The doc comments become the field descriptions in the CRD.

use std::collections::BTreeMap;

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::rules::{self, site};

/// The port of an address that names none.
const CLIENT_PORT: u16 = 7400;

/// This resource's part in a service that spans several clusters.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct SiteSettings {
    /// The name of this site in sites. Immutable.
    #[schemars(length(max = 64))]
    #[x_kube(validation = site::NAME, validation = site::NAME_FIXED)]
    pub name: String,

    /// All sites, which must be the same in each resource. The first one founds the service. The first one that has a
    /// ready voter and is not leaving applies the code and the quota, and delivers messages. A change restarts the
    /// replicas one at a time.
    #[schemars(length(max = 8))]
    #[x_kube(validation = site::SITES, validation = site::ADDRESSES_UNIQUE)]
    pub sites: Vec<Site>,

    /// If true, this site hands its votes to the others, and then deletes its pods and volume claims. It waits unless
    /// the other sites ask for a valid number of voters together.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,

    /// For a Byzantine service, the genesis.json that all sites have agreed on. `lockstep council found` prints it. The
    /// replicas wait until it is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 4096))]
    pub genesis: Option<String>,

    /// Settings for the Services NAME-site-0, NAME-site-1 and so on, each of which exposes one pod to the other sites.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<SiteService>,
}

/// A cluster that runs some of the replicas.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Site {
    /// The name of the site.
    #[schemars(length(max = 64))]
    #[x_kube(validation = site::NAME)]
    pub name: String,

    /// The address at which all sites reach each pod, in the order of the ordinals, as HOST or HOST:PORT. The port,
    /// 7400 by default, leads to the pod's client port, and the next one to its peer port. Nothing in between may
    /// terminate TLS.
    #[schemars(length(max = 7), inner(length(max = 260)))]
    #[x_kube(validation = site::ADDRESSES)]
    pub addresses: Vec<String>,
}

impl Site {
    /// Returns the host and the client port of each address. An IPv6 address keeps its brackets.
    pub fn endpoints(&self) -> impl Iterator<Item = (&str, u16)> {
        self.addresses.iter().map(|address| {
            let with_port = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
            with_port.unwrap_or((address, CLIENT_PORT))
        })
    }
}

/// Settings for the Services that expose the pods of a site.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = rules::SERVICE_ANNOTATIONS, validation = rules::SERVICE_BALANCER)]
#[non_exhaustive]
pub struct SiteService {
    /// ClusterIP (the default), for a gateway or a network that joins the clusters; LoadBalancer; or NodePort, which
    /// takes its node ports from the pod's address.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = rules::SERVICE_TYPE)]
    pub type_: Option<String>,

    /// Additional annotations. In a value, $(HOST) stands for the host of the pod's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxProperties" = 32))]
    pub annotations: Option<BTreeMap<String, String>>,

    /// The implementation of the load balancer.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 317))]
    pub load_balancer_class: Option<String>,

    /// The networks, in CIDR notation, from which the load balancers accept connections.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub load_balancer_source_ranges: Option<Vec<String>>,
}

/// A site, as this resource's operator sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct SiteStatus {
    /// The name of the site.
    pub name: String,
    /// True if one of its replicas responds.
    #[serde(default)]
    pub reachable: bool,
    /// The number of its voters.
    #[serde(default)]
    pub voters: i32,
    /// The number of those that are ready.
    #[serde(default)]
    pub ready_voters: i32,
    /// True if it asked for no voters when it last responded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,
    /// True for the site that applies the code and the quota, and delivers messages.
    #[serde(default)]
    pub primary: bool,
    /// The ids of the replicas of this resource's own site, in a Byzantine service.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replica_ids: Vec<String>,
    /// The public key with which that site's operator, backups and kubectl plugin sign their requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_key: Option<String>,
}
