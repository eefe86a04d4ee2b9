//! What a site adds to the pod template, and the Services through which the other sites reach its pods.

use k8s_openapi::api::core::v1::{Service as KubernetesService, ServicePort, ServiceSpec};

use super::metadata::{POD_NAME_LABEL, meta};
use super::{network, with_hash};
use crate::model::object::selector;
use crate::model::site::{Site, host_and_port};
use crate::model::validate::Service;

/// The label of the Services. Its value is the name of the resource.
pub const SITE_OF: &str = "lockstep.dev/site-of";

/// Returns the peer addresses of the other sites. They are in the template, so that replicas which restart find each
/// other without an operator.
pub(super) fn remote_peers(site: &Site) -> impl Iterator<Item = String> {
    // A replica's peer port follows the client port in its address.
    site.remote_addresses()
        .map(|(_, address)| host_and_port(address))
        .map(|(host, port)| format!("{host}:{}", port + 1))
}

/// Returns the list from which each pod takes the address that it advertises.
pub(super) fn advertised(service: &Service, site: &Site) -> String {
    let pods = site.own_addresses().iter().enumerate();
    let entries: Vec<String> =
        pods.map(|(ordinal, address)| format!("{}={address}", service.pod_name(ordinal))).collect();
    entries.join(",")
}

/// Builds a Service for each of the first `pods` pods. It includes a pod that is not ready, which needs its peers in
/// order to become ready.
pub fn services(service: &Service, site: &Site, pods: usize) -> Vec<KubernetesService> {
    let settings = &site.service;
    let type_ = settings.type_.as_deref().unwrap_or("ClusterIP");
    let build = |(ordinal, address): (usize, &String)| {
        let (host, client_port) = host_and_port(address);
        let mut metadata = meta(service, format!("{}-site-{ordinal}", service.name));
        metadata.labels.get_or_insert_default().insert(SITE_OF.to_owned(), service.name.clone());
        let annotations = settings.annotations.iter().flatten();
        let annotations =
            annotations.map(|(key, value)| (key.clone(), value.replace("$(HOST)", host.trim_matches(['[', ']']))));
        metadata.annotations = Some(annotations.collect());
        let mut selector = selector(&service.name);
        selector.insert(POD_NAME_LABEL.to_owned(), service.pod_name(ordinal));
        let port = |name, number| ServicePort {
            node_port: (type_ == "NodePort").then_some(number),
            ..network::port(name, number, "tcp")
        };
        let spec = ServiceSpec {
            type_: Some(type_.to_owned()),
            selector: Some(selector),
            publish_not_ready_addresses: Some(true),
            ports: Some(vec![port("client", client_port), port("peer", client_port + 1)]),
            load_balancer_class: settings.load_balancer_class.clone(),
            load_balancer_source_ranges: settings.load_balancer_source_ranges.clone(),
            ..Default::default()
        };
        *with_hash(KubernetesService { metadata, spec: Some(spec), status: None })
    };
    site.own_addresses().iter().take(pods).enumerate().map(build).collect()
}
