//! The two Kubernetes Services: one for peer discovery and one for clients.

use k8s_openapi::api::core::v1::{Service as KubernetesService, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use lockstep_types::Genesis;

use super::metadata::meta;
use super::pod::{CLIENT_PORT, PEER_PORT};
use crate::model::object::{APPLIED_ANNOTATIONS, APPLIED_LABELS, selector};
use crate::model::validate::Service;

/// The port on which clients expect etcd.
const ETCD_PORT: i32 = 2379;

/// Builds the headless Service that gives each replica a stable DNS name. It includes pods that are not ready, because
/// replicas must find each other before any of them can become ready.
///
/// Its ports are declared as plain TCP. Peers and the operator dial pod addresses, which a mesh that routes HTTP/2 by
/// host name cannot deliver.
///
/// It lacks [`ETCD_PORT`]. A headless Service translates no ports, so each replica would need a second listener.
pub fn peers(service: &Service) -> KubernetesService {
    KubernetesService {
        metadata: meta(service, service.peers_name()),
        spec: Some(ServiceSpec {
            cluster_ip: Some("None".to_owned()),
            publish_not_ready_addresses: Some(true),
            selector: Some(selector(&service.name)),
            ports: Some(vec![port("peer", PEER_PORT, "tcp"), port("client", CLIENT_PORT, "tcp")]),
            ..Default::default()
        }),
        status: None,
    }
}

/// Builds the Service for clients. Any ready replica accepts any request.
pub fn clients(service: &Service) -> KubernetesService {
    let settings = service.network.clone();
    let mut metadata = meta(service, service.name.clone());
    metadata.labels.get_or_insert_default().extend(settings.labels.unwrap_or_default());
    metadata.annotations = settings.annotations;
    // The adoption of a restored Service needs to know which keys came from the resource.
    let records = [(APPLIED_LABELS, &service.network.labels), (APPLIED_ANNOTATIONS, &service.network.annotations)];
    for (record, map) in records {
        let keys: Vec<&str> = map.iter().flatten().map(|(key, _)| key.as_str()).collect();
        if !keys.is_empty() {
            metadata.annotations.get_or_insert_default().insert(record.to_owned(), keys.join(","));
        }
    }

    // A proxy that expects plaintext HTTP/2 would break the clients' TLS.
    let protocol = if service.tls.is_explicit { "tcp" } else { "kubernetes.io/h2c" };
    let client_port = port("client", CLIENT_PORT, settings.app_protocol.as_deref().unwrap_or(protocol));
    let mut ports = vec![ServicePort { node_port: settings.node_port, ..client_port.clone() }];
    let type_ = settings.type_.unwrap_or_else(|| "ClusterIP".to_owned());
    // Other types would open the port on the nodes or the load balancer, where a firewall rule or an annotation for
    // TLS may cover only the first port. An upgrade of the operator must not do that.
    if service.machine == Genesis::ETCD && type_ == "ClusterIP" {
        ports.push(ServicePort { name: Some("etcd-client".to_owned()), port: ETCD_PORT, ..client_port });
    }

    KubernetesService {
        metadata,
        spec: Some(ServiceSpec {
            type_: Some(type_),
            selector: Some(selector(&service.name)),
            ports: Some(ports),
            external_traffic_policy: settings.external_traffic_policy,
            load_balancer_class: settings.load_balancer_class,
            load_balancer_source_ranges: settings.load_balancer_source_ranges,
            ip_family_policy: settings.ip_family_policy,
            ..Default::default()
        }),
        status: None,
    }
}

pub(super) fn port(name: &str, number: i32, protocol: &str) -> ServicePort {
    ServicePort {
        name: Some(name.to_owned()),
        port: number,
        target_port: Some(IntOrString::String(name.to_owned())),
        protocol: Some("TCP".to_owned()),
        app_protocol: Some(protocol.to_owned()),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::validate::tests::{example, service};

    #[test]
    fn peer_service_is_headless_and_publishes_not_ready_addresses() {
        let spec = peers(&example()).spec.expect("a spec");
        assert_eq!(spec.cluster_ip.as_deref(), Some("None"));
        assert_eq!(spec.publish_not_ready_addresses, Some(true));
        assert!(spec.ports.expect("ports").iter().all(|port| port.app_protocol.as_deref() == Some("tcp")));
    }

    #[test]
    fn settings_reach_only_the_client_service() {
        let settings = "{type: LoadBalancer, nodePort: 30400, annotations: {a: b}, labels: {c: d}, appProtocol: tcp, \
                        externalTrafficPolicy: Local, loadBalancerClass: e, loadBalancerSourceRanges: [10.0.0.0/8], \
                        ipFamilyPolicy: PreferDualStack}";
        let service = service(&format!("{}\n  service: {settings}\n", include_str!("../../../examples/kv.yaml")));
        let built = serde_json::json!(clients(&service));
        for (pointer, expected) in [
            ("/metadata/annotations/a", "b"),
            ("/metadata/labels/c", "d"),
            ("/spec/type", "LoadBalancer"),
            ("/spec/ports/0/appProtocol", "tcp"),
            ("/spec/externalTrafficPolicy", "Local"),
            ("/spec/loadBalancerClass", "e"),
            ("/spec/loadBalancerSourceRanges/0", "10.0.0.0/8"),
            ("/spec/ipFamilyPolicy", "PreferDualStack"),
        ] {
            assert_eq!(built.pointer(pointer).and_then(|value| value.as_str()), Some(expected), "{pointer}");
        }
        assert_eq!(built["spec"]["ports"][0]["nodePort"], 30400);
        assert_eq!(peers(&service), peers(&example()));
    }

    #[test]
    fn client_service_with_tls_does_not_declare_plaintext() {
        let protocol = |service| serde_json::json!(clients(&service))["spec"]["ports"][0]["appProtocol"].clone();
        assert_eq!(
            [example(), crate::features::tls::fixtures::with_tls("{}")].map(protocol),
            ["kubernetes.io/h2c", "tcp"]
        );
    }

    #[test]
    fn etcds_port_leads_to_the_client_port_only_inside_the_cluster() {
        let etcd = |more: &str| service(&format!("{}  {more}\n", include_str!("../../../examples/etcd.yaml")));
        let ports = |built: KubernetesService| built.spec.and_then(|spec| spec.ports).expect("ports");
        for (more, protocol) in [("", "kubernetes.io/h2c"), ("tls: {}", "tcp")] {
            let client = port("client", 7400, protocol);
            let alias = ServicePort { name: Some("etcd-client".to_owned()), port: 2379, ..client.clone() };
            assert_eq!(ports(clients(&etcd(more))), [client, alias]);
        }
        for type_ in ["NodePort", "LoadBalancer"] {
            let built = clients(&etcd(&format!("service: {{type: {type_}}}")));
            assert_eq!(ports(built), [port("client", 7400, "kubernetes.io/h2c")], "{type_}");
        }
        assert_eq!(ports(peers(&etcd(""))), ports(peers(&example())));
    }

    #[test]
    fn client_service_exposes_only_the_client_port_of_ready_pods() {
        let spec = clients(&example()).spec.expect("a spec");
        assert_eq!(spec.publish_not_ready_addresses, None);
        let ports = spec.ports.expect("ports");
        assert_eq!(ports.iter().map(|port| port.port).collect::<Vec<_>>(), [7400]);
    }
}
