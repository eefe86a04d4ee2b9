//! The NetworkPolicy, which limits who can connect to the replicas. It does not restrict their own connections.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use lockstep_api::resource::DELIVERY_OF_LABEL;

use super::metadata::{label_selector, meta};
use super::pod::{CLIENT_PORT, METRICS_PORT, PEER_PORT};
use super::{web, with_hash};
use crate::model::object::MANAGER;
use crate::model::validate::Service;

/// Builds the policy if the spec asks for one. `operator` is the namespace of the operator's pods.
pub fn network_policy(service: &Service, operator: &str) -> Option<NetworkPolicy> {
    let settings = service.network_policy.clone()?;
    let pods = |selector| NetworkPolicyPeer { pod_selector: Some(selector), ..Default::default() };
    let replicas = pods(label_selector(service));
    let operator = NetworkPolicyPeer {
        namespace_selector: Some(label("kubernetes.io/metadata.name", operator)),
        ..pods(label("app.kubernetes.io/name", MANAGER))
    };
    let clients = [operator, replicas.clone(), pods(label("lockstep.dev/backup-of", &service.name))];
    let worker = (!service.destinations.is_empty()).then(|| pods(label(DELIVERY_OF_LABEL, &service.name)));
    let sources = [
        (PEER_PORT, vec![replicas]),
        (CLIENT_PORT, clients.into_iter().chain(worker).chain(settings.clients).collect()),
        (METRICS_PORT, settings.metrics),
    ];
    // A rule without sources would admit everybody.
    let ingress = sources.into_iter().filter(|(_, from)| !from.is_empty()).map(|(port, from)| rule(port, from));
    // The web port checks its callers itself, so it admits all sources by default.
    let ingress = ingress.chain(service.has_web_port().then(|| rule(web::PORT, settings.web)));
    // So do the ports of a site, which require certificates.
    let for_sites = [CLIENT_PORT, PEER_PORT].map(|port| rule(port, settings.sites.clone()));
    let ingress = ingress.chain(for_sites.into_iter().filter(|_| service.site.is_some()));
    let spec = NetworkPolicySpec {
        pod_selector: Some(label_selector(service)),
        policy_types: Some(vec!["Ingress".to_owned()]),
        ingress: Some(ingress.collect()),
        egress: None,
    };
    Some(*with_hash(NetworkPolicy { metadata: meta(service, service.name.clone()), spec: Some(spec) }))
}

fn label(key: &str, value: &str) -> LabelSelector {
    LabelSelector { match_labels: Some(BTreeMap::from([(key.to_owned(), value.to_owned())])), match_expressions: None }
}

fn rule(port: i32, from: Vec<NetworkPolicyPeer>) -> NetworkPolicyIngressRule {
    let port = NetworkPolicyPort { port: Some(IntOrString::Int(port)), protocol: Some("TCP".into()), end_port: None };
    NetworkPolicyIngressRule { from: Some(from).filter(|from| !from.is_empty()), ports: Some(vec![port]) }
}
