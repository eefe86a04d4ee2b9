//! Keeps one Service for each local pod of a site.

use k8s_openapi::api::core::v1::Service as KubernetesService;
use kube::ResourceExt;
use kube::api::ListParams;

use crate::build::site::{SITE_OF, services};
use crate::cluster::error::Error;
use crate::cluster::namespace::Cluster;
use crate::model::object::Ownership;
use crate::model::observed::Observed;
use crate::model::observed::tls::TlsMode;
use crate::model::problem::Problem;
use crate::model::validate::Service;

/// Creates, updates and deletes the Services.
pub async fn reconcile(cluster: &Cluster<'_>, observed: &Observed) -> Result<(), Problem> {
    let service = cluster.service;
    let wanted = wanted(service, observed);
    let labelled = ListParams::default().labels(&format!("{SITE_OF}={}", service.name));
    let found = cluster.api::<KubernetesService>().list(&labelled).await;
    for found in found.map_err(Error::kube("failed to list Services"))? {
        let is_ours = matches!(Ownership::of(service, &found.metadata), Ownership::Ours | Ownership::Orphan);
        if is_ours && wanted.iter().all(|wanted| wanted.metadata.name != found.metadata.name) {
            cluster.delete::<KubernetesService>(&found.name_any()).await?;
        }
    }
    for wanted in wanted {
        cluster.keep_service(wanted, "spec.site").await?;
    }
    Ok(())
}

/// Returns the Services that should exist. There are none while a pod would let in callers without a certificate.
pub(super) fn wanted(service: &Service, observed: &Observed) -> Vec<KubernetesService> {
    let is_closed = |mode: Option<&TlsMode>| mode.is_some_and(|mode| mode.clients_required && mode.peers_required);
    let is_safe = observed.tls.template.as_ref().is_none_or(|mode| is_closed(Some(mode)))
        && observed.tls.pods.values().all(|pod| is_closed(pod.mode.as_ref()) && !pod.is_plaintext());
    // A stopped site keeps them, because a new load balancer may get another address.
    let pods = if service.is_stopped() { usize::MAX } else { observed.size.unwrap_or(0).max(service.replicas) };
    service.site.as_ref().filter(|_| is_safe).map(|site| services(service, site, pods)).unwrap_or_default()
}
